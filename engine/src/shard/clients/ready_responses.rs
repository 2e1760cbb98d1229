//! Responses to submissions of the shard's own connections.
//!
//! A submitter completes calls deep inside a turn, where the connections are out of reach, and it follows its group to
//! another shard. So its callbacks leave their responses here, and the connection's shard sends them before its turn ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::replies::Callback;
use super::submissions::submit_response;
use crate::api::outcome::{Committed, ExecutedBatch};
use crate::api::submit::SubmitError;
use crate::protocol::bundles::join_tag;
use crate::protocol::message::Response;
use crate::protocol::submissions::{Answer, SubmitResponse};
use crate::shard::context::request_address::RequestAddress;

/// A state machine's result of up to this size may share a response. Even a whole bundle of them is below every limit.
const SHARED_ANSWER_BYTES_MAX: usize = 1 << 10;

#[derive(Debug)]
pub(super) struct ReadyResponse {
    pub(super) address: RequestAddress,
    pub(super) response: Response,
}

#[derive(Debug, Default)]
pub(super) struct ReadyResponses {
    responses: Mutex<Vec<ReadyResponse>>,
    /// Spares most turns the lock.
    has_any: AtomicBool,
}

impl ReadyResponses {
    pub(super) fn callback(self: &Arc<Self>, address: RequestAddress) -> Callback<Response> {
        let ready = Arc::clone(self);
        Box::new(move |response| ready.push(ReadyResponse { address, response }))
    }

    pub(super) fn bundle_replies(
        self: &Arc<Self>,
        bundle: RequestAddress,
    ) -> impl Iterator<Item = BundleReply> + use<> {
        let ready = Arc::clone(self);
        (0..).map(move |position| BundleReply { ready: Arc::clone(&ready), address: bundle.in_bundle(position) })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<ReadyResponse>> {
        self.responses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, response: ReadyResponse) {
        let mut responses = self.lock();
        responses.push(response);
        self.has_any.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(super) fn take(&self) -> Vec<ReadyResponse> {
        let mut responses = self.lock();
        self.has_any.store(false, Ordering::Relaxed);
        std::mem::take(&mut responses)
    }
}

/// The way back for the outcome of one submission of a [bundle](crate::protocol::bundles).
pub(crate) struct BundleReply {
    ready: Arc<ReadyResponses>,
    address: RequestAddress,
}

impl BundleReply {
    pub(crate) fn fail(self, error: SubmitError) {
        self.respond_alone(Err(error));
    }

    /// Joins the last ready response if that ends just before this submission, both in the bundle and in the slot. The
    /// client can then tell each submission's position and result by counting.
    pub(crate) fn succeed(self, committed: Committed, answer: Option<Vec<u8>>) {
        if answer.as_ref().is_none_or(|answer| answer.len() <= SHARED_ANSWER_BYTES_MAX)
            && let Some(last) = self.ready.lock().last_mut()
            && let Response::Submit(SubmitResponse::Executed(earlier, answers)) = &mut last.response
            && last.address.connection == self.address.connection
            && join_tag(last.address.request, answers.len()) == self.address.request
            && earlier.slot == committed.slot
            && earlier.first_index + u64::from(earlier.count) == committed.first_index
        {
            earlier.count += 1;
            answers.push(answer.map_or(Answer::None, Answer::Bytes));
            return;
        }
        self.respond_alone(Ok(ExecutedBatch { committed, answers: vec![answer] }));
    }

    fn respond_alone(self, outcome: Result<ExecutedBatch, SubmitError>) {
        let Self { ready, address } = self;
        ready.push(ReadyResponse { address, response: submit_response(outcome) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::bundles::split_tag;

    #[test]
    fn only_neighbours_in_the_bundle_and_in_the_slot_share_a_response() {
        let ready = Arc::new(ReadyResponses::default());
        let at = |slot, first_index| Committed { slot, first_index, count: 1 };
        let mut replies = ready.bundle_replies(RequestAddress { connection: 1, request: 7 });
        let mut next = || replies.next().unwrap();
        next().succeed(at(1, 10), None);
        next().succeed(at(1, 11), Some(vec![1]));
        let passed_over = next();
        next().succeed(at(1, 12), None);
        next().succeed(at(1, 14), None);
        next().succeed(at(2, 15), None);
        next().succeed(at(2, 16), Some(vec![0; SHARED_ANSWER_BYTES_MAX + 1]));
        ready.bundle_replies(RequestAddress { connection: 2, request: 7 }).nth(7).unwrap().succeed(at(2, 17), None);
        passed_over.fail(SubmitError::IdReused);

        let covered = Vec::from_iter(ready.take().iter().map(|ready| match &ready.response {
            Response::Submit(SubmitResponse::Executed(committed, _)) => {
                (split_tag(ready.address.request).1, committed.count)
            }
            _ => (split_tag(ready.address.request).1, 0),
        }));
        assert_eq!(covered, [(0, 2), (3, 1), (4, 1), (5, 1), (6, 1), (7, 1), (2, 0)]);
    }
}

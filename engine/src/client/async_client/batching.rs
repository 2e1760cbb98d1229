//! Merges a group's concurrent calls without a request id into batches. Each id costs the group a deduplication entry,
//! so the calls in a batch share one of the client's own.
//!
//! A group has a few *senders*. Each is a client id with at most one batch under way. Full batches on a long link get
//! further senders.
//!
//! Calls with a request id wait here too, and leave in [bundles](crate::protocol::bundles).

use std::collections::VecDeque;
use std::time::Duration;

use super::CallError;
use super::call::Call;
use super::request::{Request, Sender};
use crate::api::outcome::GroupId;
use crate::api::request_id::{OWN_CLIENT_PREFIX, RequestId};
use crate::client::flow::{Depth, MERGED_BYTES_MAX};
use crate::protocol::bundles::SUBMISSIONS_MAX;
use crate::protocol::submissions::Answer;
use crate::random::random_u128;

const SENDERS: usize = 4;
const SENDERS_MAX: usize = 64;
/// The estimated size of a state machine's result when none has been observed.
const UNKNOWN_ANSWER_BYTES: usize = 64 << 10;
/// The lower bound of that estimate.
const ANSWER_BYTES_MIN: usize = 2 << 10;
/// Limits the estimated total size of the results of entries that are sent together. A node has room for many times as
/// much.
const EXPECTED_ANSWERS_BYTES_MAX: usize = 1 << 20;

/// The room that entries need on a connection.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) request_bytes: usize,
    pub(super) response_bytes: usize,
}

impl std::ops::Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            request_bytes: self.request_bytes + other.request_bytes,
            response_bytes: self.response_bytes + other.response_bytes,
        }
    }
}

pub(super) struct Batcher {
    /// The calls that are not in a request yet: those without an id, and those with one.
    calls: VecDeque<Call>,
    keyed_calls: VecDeque<Call>,
    /// The last request ids of the senders without a batch.
    idle_senders: Vec<RequestId>,
    busy_senders: usize,
    depth: Depth,
    batch_bytes: usize,
    /// The estimated size of a state machine's result: a decaying maximum.
    answer_bytes: usize,
    /// The largest result since that estimate was updated.
    observed_bytes: Option<usize>,
}

impl Batcher {
    pub(super) fn new() -> Self {
        Self {
            calls: VecDeque::new(),
            keyed_calls: VecDeque::new(),
            idle_senders: Vec::new(),
            busy_senders: 0,
            depth: Depth::new(SENDERS..=SENDERS_MAX),
            batch_bytes: MERGED_BYTES_MAX,
            answer_bytes: UNKNOWN_ANSWER_BYTES,
            observed_bytes: None,
        }
    }

    pub(super) fn push(&mut self, call: Call) {
        if call.id.is_some() {
            self.keyed_calls.push_back(call);
        } else {
            self.calls.push_back(call);
        }
    }

    /// Takes back the calls of a batch that was refused. The node does not say which entry it rejected, so they continue
    /// in batches of half the size.
    pub(super) fn bisect(&mut self, calls: Vec<Call>) {
        let half = calls.len().div_ceil(2);
        for mut call in calls.into_iter().rev() {
            call.batch_calls_max = half;
            self.calls.push_front(call);
        }
    }

    /// The next batch, if there are calls and a sender.
    pub(super) fn next_batch(&mut self, now_ns: u64) -> Option<Request> {
        // Large results need the connection's whole window, so they get no further senders.
        let senders_max = if self.answer_bytes == ANSWER_BYTES_MIN { self.depth.get() } else { SENDERS };
        if self.calls.is_empty() || self.busy_senders >= senders_max {
            return None;
        }
        let count = self.calls_that_fit(&self.calls);
        let is_full = count < self.calls.len();
        // Only a full batch gets one of the further senders.
        if self.busy_senders >= SENDERS && !is_full {
            return None;
        }
        let id = self.idle_senders.pop().unwrap_or_else(new_own_id);
        let sender = Sender { id, ahead: self.busy_senders, since_ns: now_ns };
        self.busy_senders += 1;
        Some(Request::batch(self.calls.drain(..count).collect(), sender))
    }

    /// The next requests with callers' ids: as many as may be sent together.
    pub(super) fn next_keyed(&mut self) -> Vec<Request> {
        let mut left = self.calls_that_fit(&self.keyed_calls).min(SUBMISSIONS_MAX);
        let mut requests = Vec::new();
        while left > 0 {
            let count = self.keyed_calls.range(..left).take_while(|call| call.suits_bundle()).count().max(1);
            requests.push(Request::keyed(self.keyed_calls.drain(..count).collect()));
            left -= count;
        }
        requests
    }

    /// How many of the first calls may be sent together.
    fn calls_that_fit(&self, calls: &VecDeque<Call>) -> usize {
        let mut load = Load::default();
        let mut calls_max = usize::MAX;
        for (count, call) in calls.iter().enumerate() {
            load = load + self.load_of_call(call);
            calls_max = calls_max.min(call.batch_calls_max);
            let exceeds_limit = count >= calls_max || !self.fits(load);
            // The first call is always taken, so a call above the limits is sent alone.
            if count > 0 && exceeds_limit {
                return count;
            }
        }
        calls.len()
    }

    /// Frees the sender of a request that has ended, if the request is a batch.
    pub(super) fn release(&mut self, request: &Request) {
        if let Some(sender) = request.sender() {
            self.busy_senders -= 1;
            self.idle_senders.push(sender.id);
        }
    }

    fn load_of_call(&self, call: &Call) -> Load {
        Load { request_bytes: call.entries.body_bytes(), response_bytes: call.entries.len() * self.answer_bytes }
    }

    pub(super) fn load_of(&self, request: &Request) -> Load {
        let mut load = Load::default();
        for call in request.calls() {
            load = load + self.load_of_call(call);
        }
        // Further senders fill a long link. Results may exceed a connection's outbox: a shard has eight times as much room.
        if request.sender().is_some_and(|sender| sender.ahead >= SENDERS) {
            load.response_bytes /= 8;
        }
        load
    }

    /// Whether this much may be sent together.
    pub(super) fn fits(&self, load: Load) -> bool {
        load.request_bytes <= self.batch_bytes && load.response_bytes <= EXPECTED_ANSWERS_BYTES_MAX
    }

    pub(super) fn on_committed(&mut self, request: &Request, answers: &[Answer], now_ns: u64) {
        let size = |answer: &Answer| match answer {
            Answer::Omitted => EXPECTED_ANSWERS_BYTES_MAX,
            answer => answer.bytes().len().min(EXPECTED_ANSWERS_BYTES_MAX),
        };
        self.observed_bytes = self.observed_bytes.max(answers.iter().map(size).max());
        if let Some(Sender { ahead, since_ns, .. }) = request.sender() {
            self.depth.on_response(ahead, Duration::from_nanos(now_ns - since_ns));
        }
    }

    /// Updates the limits after the responses that have arrived together. `batch_bytes` suits their connection.
    pub(super) fn adapt(&mut self, batch_bytes: usize) {
        if let Some(observed_bytes) = self.observed_bytes.take() {
            self.answer_bytes = observed_bytes.max(self.answer_bytes / 4 * 3).max(ANSWER_BYTES_MIN);
            self.batch_bytes = batch_bytes;
        }
    }

    /// Removes the calls that have timed out or were abandoned, and returns the earliest deadline of the others.
    pub(super) fn expire(&mut self, group: GroupId, now_ns: u64) -> Option<u64> {
        for calls in [&mut self.calls, &mut self.keyed_calls] {
            calls.retain_mut(|call| {
                call.close_if_abandoned();
                if call.deadline_ns() <= now_ns {
                    call.finish(Err(CallError::timed_out(group)));
                }
                call.is_open()
            });
            calls.shrink_to(2 * calls.len());
        }
        self.calls.iter().chain(&self.keyed_calls).map(Call::deadline_ns).min()
    }
}

fn new_own_id() -> RequestId {
    let client = u128::from(OWN_CLIENT_PREFIX) << 64 | u128::from(random_u128() as u64);
    RequestId { client, sequence: 0 }
}

/// A sender's next request id. When its sequence numbers are used up, it continues as another client.
pub(super) fn next_own_id(last: RequestId) -> RequestId {
    assert!(last.is_clients_own(), "a caller's id never changes");
    match last.sequence.checked_add(1) {
        Some(sequence) => RequestId { sequence, ..last },
        None => new_own_id(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_senders_ids_increase_and_stay_the_clients_own() {
        let first = new_own_id();
        assert_eq!(next_own_id(first), RequestId { sequence: 1, ..first });
        let wrapped = next_own_id(RequestId { sequence: u32::MAX, ..first });
        assert!(wrapped.is_clients_own() && wrapped.client != first.client);
        assert!(!RequestId { client: OWN_CLIENT_PREFIX.into(), sequence: 0 }.is_clients_own());
    }
}

//! Collects calls of `propose`, `submit` and `submit_once` with one short entry, so that they cross to the shard's thread together.
//!
//! Callers append to the open batch. The mailbox's channel carries one token for each batch, and the shard turns each
//! *run* of calls to one group into one request.
//!
//! Invariant: a call never overtakes an earlier message. Any other message closes the open batch.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::api::batch::Entries;
use crate::api::limits::MAILBOX_MAX;
use crate::api::outcome::{Executed, GroupId, Outcome, ProposeError};
use crate::api::request_id::RequestId;
use crate::api::responses::{Response, Responses};
use crate::api::submit::SubmitError;
use crate::node::handle::alarms::{Alarm, AlarmSet};
use crate::node::handle::pending::GRACE;
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::WriteRequest;
use crate::shard::writes::forwarding::submission::{Submission, SubmitReply};

/// A future that is kept holds the memory of its whole batch's responses.
const CALLS_MAX: usize = 128;
const BYTES_MAX: usize = 32 << 10;
/// The calls of a run share one time, which is off by at most this much.
const RUN_SPAN_NS: u64 = 100_000;
/// Likewise, the submissions of a batch share one alarm.
const ALARM_SPAN_NS: u64 = 20_000_000;
const SPARES_MAX: usize = 32;

type Submitted = Result<Executed, SubmitError>;

/// The outcome of a kind of call.
pub(crate) trait CallKind: Sized + Send + 'static {
    /// The batch's responses for this kind; `None` if a call with this time cannot join them.
    fn responses(batch: &mut CallBatch, time_ns: u64, alarms: AlarmSet) -> Option<&Arc<Responses<Self>>>;
    const IS_SUBMIT: bool;
}

impl CallKind for Outcome {
    const IS_SUBMIT: bool = false;

    fn responses(batch: &mut CallBatch, _: u64, _: AlarmSet) -> Option<&Arc<Responses<Self>>> {
        Some(batch.proposed.get_or_insert_with(|| Responses::new(|| Err(ProposeError::Unknown), batch.expected_calls)))
    }
}

impl CallKind for Submitted {
    const IS_SUBMIT: bool = true;

    fn responses(batch: &mut CallBatch, deadline_ns: u64, alarms: AlarmSet) -> Option<&Arc<Responses<Self>>> {
        let Submissions { responses, first_deadline_ns } = batch.submitted.get_or_insert_with(|| {
            let responses = Responses::new(|| Err(SubmitError::Unknown), batch.expected_calls);
            let expiry_ns = deadline_ns.saturating_add(GRACE.as_nanos() as u64);
            responses.expire_by(|waker| Alarm::set_in(alarms, expiry_ns, waker));
            Submissions { responses, first_deadline_ns: deadline_ns }
        });
        if first_deadline_ns.abs_diff(deadline_ns) < ALARM_SPAN_NS { Some(responses) } else { None }
    }
}

/// A call with one short entry.
#[derive(Clone, Copy)]
pub(crate) struct ShortCall<'a> {
    pub(crate) group: GroupId,
    pub(crate) entry: &'a [u8],
    /// When a proposal was made, or a submission's deadline.
    pub(crate) time_ns: u64,
    pub(crate) id: Option<RequestId>,
}

struct Run {
    group: GroupId,
    is_submit: bool,
    /// Of the first call: when a proposal was made, or a submission's deadline.
    time_ns: u64,
    calls: u32,
    /// A call with an id is a run by itself.
    id: Option<RequestId>,
}

#[derive(Default)]
pub(crate) struct CallBatch {
    entries: Entries,
    runs: Vec<Run>,
    expected_calls: usize,
    proposed: Option<Arc<Responses<Outcome>>>,
    submitted: Option<Submissions>,
}

/// The responses to a batch's submissions, which share the first submission's alarm.
struct Submissions {
    responses: Arc<Responses<Submitted>>,
    first_deadline_ns: u64,
}

impl CallBatch {
    fn add<T: CallKind>(
        &mut self,
        ShortCall { group, entry, time_ns, id }: ShortCall<'_>,
        alarms: AlarmSet,
    ) -> Option<Response<T>> {
        let number = self.entries.len();
        if number >= CALLS_MAX || self.entries.bytes.len() + entry.len() > BYTES_MAX {
            return None;
        }
        let response = T::responses(self, time_ns, alarms)?.response(number);
        self.entries.append_one(entry);
        match self.runs.last_mut() {
            Some(run)
                if (run.group, run.is_submit) == (group, T::IS_SUBMIT)
                    && run.id.is_none()
                    && id.is_none()
                    && run.time_ns.abs_diff(time_ns) < RUN_SPAN_NS =>
            {
                run.calls += 1
            }
            _ => self.runs.push(Run { group, is_submit: T::IS_SUBMIT, time_ns, calls: 1, id }),
        }
        Some(response)
    }

    /// Each run's group, and whether it has submissions.
    pub(crate) fn groups(&self) -> impl Iterator<Item = (GroupId, bool)> {
        self.runs.iter().map(|run| (run.group, run.is_submit))
    }

    /// Empties the batch. The entries are copied, so that no buffer is allocated on one core and freed on another.
    #[inline]
    pub(crate) fn drain(&mut self, mut take: impl FnMut(GroupId, ShardRequest)) {
        let proposed = self.proposed.take();
        let submitted = self.submitted.take();
        let mut numbers = 0..0;
        for Run { group, is_submit, time_ns, calls, id } in self.runs.drain(..) {
            numbers = numbers.end..numbers.end + calls;
            let entries = self.entries.slice(numbers.start as usize..numbers.end as usize);
            let request = if is_submit {
                let Submissions { responses, .. } = submitted.as_ref().expect("a run has responses");
                let reply = SubmitReply::Each(responses.responder(numbers.clone()));
                let deadline_ns = time_ns.saturating_add(if calls > 1 { RUN_SPAN_NS } else { 0 });
                ShardRequest::Submit(Submission::new(entries, deadline_ns, reply).with_id(id))
            } else {
                let responses = proposed.as_ref().expect("a run has responses");
                ShardRequest::Write(WriteRequest::propose_each(entries, time_ns, responses.responder(numbers.clone())))
            };
            take(group, request);
        }
        self.entries.clear();
    }
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<CallBatch>,
    calls: usize,
    spares: Vec<CallBatch>,
    /// The size of the newest batch, which predicts that of the next.
    last_calls: usize,
}

/// On cache lines of its own, which the shard touches only once for each batch.
#[derive(Default)]
#[repr(align(128))]
pub(super) struct CallBatches {
    queue: Mutex<Queue>,
    /// Whether the newest batch's token is the last message in the channel.
    is_open: AtomicBool,
    /// The shard cancels most of its batches' alarms, so it must not share them with another shard.
    alarms: AlarmSet,
}

impl CallBatches {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no holder panics")
    }

    /// Adds a call, unless too many are waiting or `post_token` fails.
    pub(super) fn add<T: CallKind>(
        &self,
        call: ShortCall<'_>,
        post_token: impl FnOnce() -> bool,
    ) -> Option<Response<T>> {
        let Queue { batches, calls, spares, last_calls } = &mut *self.lock();
        if *calls >= MAILBOX_MAX {
            return None;
        }
        let response = if let Some(batch) = batches.back_mut()
            && self.is_open.load(Ordering::SeqCst)
            && let Some(response) = batch.add(call, self.alarms)
        {
            response
        } else {
            // Opened first, so that any message behind the token closes the batch.
            self.is_open.store(true, Ordering::SeqCst);
            if !post_token() {
                self.close();
                return None;
            }
            let mut batch =
                CallBatch { expected_calls: std::mem::take(last_calls), ..spares.pop().unwrap_or_default() };
            let response = batch.add(call, self.alarms).expect("an empty batch has room");
            batches.push_back(batch);
            response
        };
        *calls += 1;
        *last_calls += 1;
        Some(response)
    }

    /// Another message has been posted.
    pub(super) fn close(&self) {
        if self.is_open.load(Ordering::SeqCst) {
            self.is_open.store(false, Ordering::SeqCst);
        }
    }

    /// Passes a token's batch on to be drained, and returns the number of its calls. `spare` keeps its buffers until the next call.
    pub(super) fn take(&self, spare: &mut Option<CallBatch>, drain: impl FnOnce(&mut CallBatch)) -> usize {
        let mut queue = self.lock();
        let batch = queue.batches.pop_front().expect("each token has a batch");
        let calls = batch.entries.len();
        queue.calls -= calls;
        if queue.spares.len() < SPARES_MAX
            && let Some(spare) = spare.take()
        {
            queue.spares.push(spare);
        }
        drop(queue);
        drain(spare.insert(batch));
        calls
    }
}

//! Apply threads and submissions, for a simulator.

use super::SimShard;
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::machine::StateMachine;
use crate::api::outcome::{Executed, GroupId, Outcome, ProposeError};
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
use crate::api::request_id::RequestId;
use crate::api::responses::{Responder, Responses};
use crate::api::submit::SubmitError;
use crate::shard::apply::delivery::ApplyScheduler;
use crate::shard::clients::ClientLiveness;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::events::OnEvent;
use crate::shard::driver::Job;
use crate::shard::reads::read_index::IndexReadReply;
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::WriteRequest;
use crate::shard::writes::forwarding::submission::{Submission, SubmitReply};

/// A job for an apply thread.
pub struct SimJob(pub(super) Job);

impl SimJob {
    /// The group whose state machine the job holds.
    pub fn group(&self) -> GroupId {
        self.0.group()
    }
}

impl SimShard {
    /// Runs state machines in jobs; call it before `start`. Each may queue `queue_bytes`, and all together four times
    /// that.
    pub fn use_apply_threads(&mut self, queue_bytes: usize) {
        self.shard.set_apply_scheduler(ApplyScheduler::on_threads_with_limits(queue_bytes, 4 * queue_bytes));
    }

    /// Like [`Options::events`](crate::Options::events).
    pub fn set_listener(&mut self, listener: OnEvent) {
        self.shard.set_listener(listener);
    }

    /// Runs one of this shard's jobs, and returns the state machine to the shard.
    pub fn run_job(&mut self, job: SimJob) {
        self.shard.on_job_done(job.0.run());
    }

    /// Like [`Handle::submit`](crate::Handle::submit), or with an id like [`Handle::submit_once`](crate::Handle::submit_once).
    pub fn submit(
        &mut self,
        group: GroupId,
        id: Option<RequestId>,
        entries: Entries,
        timeout_ns: u64,
        reply: impl FnOnce(Result<Executed, SubmitError>) + Send + 'static,
    ) {
        self.submit_bound((group, &SimBinding(Binding::default())), id, entries, timeout_ns, reply);
    }

    /// Like [`SimShard::query`], but also passes the read index or the error.
    pub fn query_point(
        &mut self,
        group: GroupId,
        consistency: Consistency,
        wait_ns: u64,
        look: impl FnOnce(Result<(ReadPoint, Option<&dyn StateMachine>), ReadError>) + Send + 'static,
    ) {
        let reply = IndexReadReply::Query(Box::new(look));
        self.shard.on_request(
            group,
            ShardRequest::ReadPoint { consistency, wait_ns, client: ClientLiveness::default(), reply },
        );
    }
}

fn calls<T: Send + 'static>(count: usize, fallback: fn() -> T) -> (Responder<T>, Vec<impl Future<Output = T> + Unpin>) {
    let responses = Responses::new(fallback, count);
    let future = |number| {
        let mut response = responses.response(number);
        std::future::poll_fn(move |context| response.poll(context.waker()))
    };
    (responses.responder(0..count as u32), (0..count).map(future).collect())
}

/// Binds several calls to the group that the first of them finds.
#[derive(Clone, Debug)]
pub struct SimBinding(Binding);

impl SimBinding {
    /// Binds to the group with this uid.
    pub fn to(uid: u128) -> Self {
        Self(Binding::to(uid))
    }
}

impl Default for SimBinding {
    fn default() -> Self {
        Self(Binding::on_first_use())
    }
}

impl SimShard {
    /// The id that `new_request_id` returns when the log of a group ends at `next_index`.
    ///
    /// # Panics
    /// If the node knows no such group.
    pub fn new_request_id(&self, group: GroupId, next_index: u64, random: u64) -> RequestId {
        let probe = self.shard.probe();
        let uid = probe.groups.current_uid(group, probe.cx).expect("the node knows the group");
        RequestId::dated(uid, next_index, random)
    }

    /// Like [`SimShard::submit`], for a client that may repeat the request at another node.
    pub fn submit_bound(
        &mut self,
        (group, binding): (GroupId, &SimBinding),
        id: Option<RequestId>,
        entries: Entries,
        timeout_ns: u64,
        reply: impl FnOnce(Result<Executed, SubmitError>) + Send + 'static,
    ) {
        let deadline_ns = self.shard.probe().cx.now_ns + timeout_ns;
        let submission = Submission::new(entries, deadline_ns, SubmitReply::One(Box::new(reply)));
        self.shard.on_request(
            group,
            ShardRequest::Submit(submission.with_id(id.map(RequestId::marked)).with_binding(binding.0.clone())),
        );
    }

    /// One call of `propose` for each entry, which the mailbox has merged into one request.
    pub fn propose_each(
        &mut self,
        group: GroupId,
        entries: Entries,
    ) -> Vec<impl Future<Output = Outcome> + Unpin + use<>> {
        let (callers, outcomes) = calls(entries.len(), || Err(ProposeError::Unknown));
        let submitted_ns = self.shard.probe().cx.now_ns;
        self.shard.on_request(group, ShardRequest::Write(WriteRequest::propose_each(entries, submitted_ns, callers)));
        outcomes
    }

    /// Like [`SimShard::propose_each`], for `submit`.
    pub fn submit_each(
        &mut self,
        group: GroupId,
        entries: Entries,
        timeout_ns: u64,
    ) -> Vec<impl Future<Output = Result<Executed, SubmitError>> + Unpin + use<>> {
        let (callers, outcomes) = calls(entries.len(), || Err(SubmitError::Unknown));
        let deadline_ns = self.shard.probe().cx.now_ns + timeout_ns;
        self.shard
            .on_request(group, ShardRequest::Submit(Submission::new(entries, deadline_ns, SubmitReply::Each(callers))));
        outcomes
    }

    /// One read of a [`Subscription`](crate::Subscription).
    pub fn tail(
        &mut self,
        (group, binding): (GroupId, &SimBinding),
        from_index: u64,
        wait_ns: u64,
        reply: impl FnOnce(Result<CommittedEntries, ReadError>) + Send + 'static,
    ) {
        let client = ClientLiveness::default();
        let reply = ReplyTo::Callback(Box::new(reply));
        self.shard.on_request(
            group,
            ShardRequest::Read {
                binding: binding.0.clone(),
                from_index,
                bytes_max: 1 << 10,
                wait_ns,
                waited_ns: 0,
                whole: true,
                client,
                reply,
            },
        );
    }
}

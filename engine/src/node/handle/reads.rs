//! Reading the log and querying state machines.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::log::WRITERS;
use super::pending::{expiry_ns, pending};
use super::{Handle, Pending, answered, callback, nanoseconds, read_error};
use crate::api::binding::Binding;
use crate::api::error::Error;
use crate::api::limits::{MAIL_BYTES_UNCOUNTED, READ_BYTES_MAX};
use crate::api::machine::StateMachine;
use crate::api::oneshot::Completer;
use crate::api::outcome::GroupId;
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
use crate::api::shard_map::Target;
use crate::client::flow::ATTEMPT_TIMEOUT;
use crate::clock::now_ns;
use crate::shard::clients::ClientLiveness;
use crate::shard::group::apply_job::AtReadIndex;
use crate::shard::reads::read_index::IndexReadReply;
use crate::shard::request::ShardRequest;
use crate::shard::requests::queries::run_query;

/// A read's `wait` is for new entries, and may be zero. Reading existing entries from a busy disk takes longer.
const READ_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// # Reading
impl Handle {
    /// Reads the entries that this node has applied, from `from_index` on: up to about 1 MiB, or a single larger entry.
    /// If there are none yet, it long-polls for up to `wait`, then returns an empty result. If the shard does not
    /// respond within `wait`, or 10 s if that is longer, the read fails with [`ReadError::TimedOut`].
    ///
    /// A witness, or a node without a replica of the group, reads from the leader.
    pub fn read(
        &self,
        group: GroupId,
        from_index: u64,
        wait: Duration,
    ) -> Pending<Result<CommittedEntries, ReadError>> {
        self.read_bound(group, Binding::default(), from_index, wait)
    }

    pub(super) fn read_bound(
        &self,
        group: GroupId,
        binding: Binding,
        from_index: u64,
        wait: Duration,
    ) -> Pending<Result<CommittedEntries, ReadError>> {
        let posted = self.request(Target::Group(group), Err(ReadError::Stopping), |reply| ShardRequest::Read {
            binding,
            from_index: from_index.max(1),
            bytes_max: READ_BYTES_MAX,
            wait_ns: nanoseconds(wait),
            waited_ns: 0,
            whole: true,
            client: ClientLiveness::default(),
            reply: reply.into(),
        });
        posted
            .unwrap_or_else(|rejection| answered(Err(read_error(rejection))))
            .or_after(wait.max(READ_TIMEOUT_MIN), || Err(ReadError::TimedOut))
    }

    /// ReadIndex: waits until this node, leader or not, has applied all entries that `consistency` requires. Call it
    /// before a linearizable read of data that the state machine stores externally.
    pub fn read_index(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
    ) -> Pending<Result<ReadPoint, ReadError>> {
        self.read_point(group, consistency, timeout, |completer| IndexReadReply::Callback(callback(completer)))
    }

    /// Runs a closure on this node's state machine of the group, once all entries that `consistency` requires are
    /// applied. It runs on the same thread as `apply`, between two calls of it: on the shard's thread it must not
    /// block, on an [apply thread](crate::Options::apply_threads) it may.
    ///
    /// `timeout` includes the wait for an apply thread and the closure itself. A closure that has not started when the
    /// query times out never runs.
    ///
    /// # Panics
    /// A panic of the closure continues in the caller that awaits the result. The node keeps running.
    pub fn query<M: StateMachine, T: Send + 'static>(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
        query: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<Result<T, ReadError>> {
        let expiry_ns = expiry_ns(timeout);
        let read = move |answer: AtReadIndex<'_>| {
            if expiry_ns <= now_ns() {
                return Err(ReadError::TimedOut);
            }
            let (_, machine) = answer?;
            let machine = machine.and_then(|machine| (machine as &dyn std::any::Any).downcast_ref::<M>());
            machine.map(query).ok_or(ReadError::NoMachine)
        };
        self.read_point(group, consistency, timeout, |completer| {
            // The closure only borrows the state machine, so its panic cannot leave an entry half applied.
            IndexReadReply::Query(Box::new(|answer| match catch_unwind(AssertUnwindSafe(|| read(answer))) {
                Ok(result) => completer.complete(result),
                Err(panic) => completer.pass_panic(panic),
            }))
        })
    }

    /// Passes a request to [`StateMachine::query_bytes`], and returns the response. This node need not have a replica:
    /// then, and at a witness, the leader serves the query. The request and the response may each have 1 MiB. A query is
    /// repeated if an attempt takes more than 5 s.
    ///
    /// # Errors
    /// | kind | cause |
    /// |---|---|
    /// | `Refused` | the state machine has returned an error, whose text follows |
    /// | `Other` | the state machine has panicked, and the panic's text follows |
    /// | `Invalid` | the group has no state machine, or one without that method |
    /// | `TooLarge` | the request or the response exceeds its limit |
    /// | `NotFound` | there is no such group |
    /// | `Unavailable`, `Overloaded` | no replica has served the query in time |
    pub fn query_bytes(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
        request: &[u8],
    ) -> Pending<Result<Vec<u8>, Error>> {
        let log_call = move |handle: &Self, timeout, request: &[u8]| {
            handle.open_log(group).with_timeout(timeout).query(consistency, request)
        };
        if request.len() <= MAIL_BYTES_UNCOUNTED {
            // Only a query that this node's replica fails to serve takes the detour through the writers' thread.
            let handle = self.clone();
            let writers = WRITERS.get();
            let request = request.to_vec();
            let expiry_ns = expiry_ns(timeout);
            let deadline_ns = now_ns().saturating_add(nanoseconds(timeout));
            let posted = self.request_direct(Target::Group(group), Err(ReadError::Stopping.into()), |completer| {
                let reply = IndexReadReply::Query(Box::new(move |read| match read {
                    _ if expiry_ns <= now_ns() => completer.complete(Err(ReadError::TimedOut.into())),
                    Ok((_, machine)) => completer.complete(run_query(machine, &request).map_err(Error::from)),
                    Err(_) => {
                        let call =
                            log_call(&handle, Duration::from_nanos(deadline_ns.saturating_sub(now_ns())), &request);
                        writers.spawn(async { completer.complete(call.await) });
                    }
                }));
                let wait_ns = nanoseconds(timeout.min(ATTEMPT_TIMEOUT));
                ShardRequest::ReadPoint { consistency, wait_ns, client: ClientLiveness::default(), reply }
            });
            if let Ok(response) = posted {
                return response.or_after(timeout, || Err(ReadError::TimedOut.into()));
            }
        }
        self.call_log(group, timeout, log_call(self, timeout, request))
    }

    /// Runs a read of the group's [log](Handle::open_log) on the writers' thread.
    pub(super) fn call_log<T: Send + 'static>(
        &self,
        group: GroupId,
        timeout: Duration,
        call: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Pending<Result<T, Error>> {
        let (completer, response) = pending(Err(ReadError::Stopping.into()));
        WRITERS.get().spawn(async { completer.complete(call.await) });
        response.served_by(self.sender(group).shard()).or_after(timeout, || Err(ReadError::TimedOut.into()))
    }

    fn read_point<T: Send + 'static>(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
        reply_by: impl FnOnce(Completer<Result<T, ReadError>>) -> IndexReadReply,
    ) -> Pending<Result<T, ReadError>> {
        let wait_ns = nanoseconds(timeout);
        let client = ClientLiveness::default();
        let posted = self.request_direct(Target::Group(group), Err(ReadError::Stopping), |completer| {
            ShardRequest::ReadPoint { consistency, wait_ns, client, reply: reply_by(completer) }
        });
        posted
            .unwrap_or_else(|rejection| answered(Err(read_error(rejection))))
            .or_after(timeout, || Err(ReadError::TimedOut))
    }
}

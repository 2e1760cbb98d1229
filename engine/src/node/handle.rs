//! [`Handle`], the API for using a node from any thread. Its methods are grouped by topic in the submodules.

// Rustdoc shows the methods in the order of these modules. The blank lines keep rustfmt from sorting them.
mod submit;

mod reads;
mod subscription;

mod log;
mod propose;
mod session;

mod groups;
mod leaders;
mod membership;
mod placement;
mod retention;

mod calls;

pub(super) mod alarms;
pub(super) mod pending;

use std::future::Future;
use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use synod_transport::net::keepalive;

use crate::api::oneshot::Completer;
use crate::api::outcome::{GroupId, NodeId, Outcome, Overload, ProposeError, Rejection};
use crate::api::reads::ReadError;
use crate::api::shard_map::Target;
use crate::api::shard_table::ShardTable;
use crate::client::budget::Budget;
use crate::data_dir::pins::Pins;
use crate::monitoring::reports::{Report, Reports};
use crate::node::calls::Calls;
use crate::node::descriptors::DescriptorReserve;
use crate::node::mailbox::{CallKind, Mail, MailSender, ShortCall};
use crate::node::shard_stream::{Serve, ShardStream};
use crate::shard::clients::replies::Callback;
use crate::shard::request::ShardRequest;
use crate::shard::requests::producers::LocalShard;
use crate::state::large::LargeBudget;

pub use pending::Pending;
use pending::{answered, pending};
pub use propose::Proposer;
pub use session::Session;
pub use subscription::Subscription;

/// The polling interval while waiting for a leader, or for a group that is migrating to another shard.
const POLL_PAUSE: Duration = Duration::from_millis(5);

/// A handle to a running node, for use from any thread or async task. Cheap to clone.
///
/// Most programs need only these calls. `query`, `read_index` and `info` need a replica of the group; the rest
/// work at any node.
///
/// | to | call |
/// |---|---|
/// | write | [`submit`](Self::submit) |
/// | write for a client that may retry | [`new_request_id`](Self::new_request_id), [`submit_once`](Self::submit_once) |
/// | read | [`query`](Self::query), or [`read_index`](Self::read_index) before you read your own storage |
/// | follow the log | [`subscribe`](Self::subscribe) |
/// | append in order, fence a writer, import existing data | [`open_log`](Self::open_log) |
/// | have more logs | [`create_group`](Self::create_group), [`drop_group`](Self::drop_group) |
/// | add, replace or remove a node | [`change_nodes`](Self::change_nodes) |
/// | show a status page | [`info`](Self::info) |
///
/// Their errors convert into [`Error`](crate::Error), which says whether [to retry](crate::Error::is_retryable).
///
/// A call with a `timeout` ends within about half a second after it, even if a state machine or a shard is blocked.
#[derive(Clone)]
pub struct Handle {
    senders: Arc<[MailSender]>,
    node: NodeId,
    large: LargeBudget,
    writers: Budget,
    shard_table: Arc<ShardTable>,
    pins: Arc<Pins>,
    pub(super) reports: Arc<Reports>,
    pub(super) descriptors: Arc<DescriptorReserve>,
    pub(super) calls: Arc<Calls>,
}

/// A duration in nanoseconds, saturating at `u64::MAX`, which means forever.
fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The read error for a rejected request.
fn read_error(rejection: Rejection) -> ReadError {
    match rejection {
        Rejection::Stopping => ReadError::Stopping,
        _ => ReadError::Overloaded,
    }
}

/// # This node and its shards
impl Handle {
    pub(crate) fn new(
        senders: Vec<MailSender>,
        node: NodeId,
        shard_table: Arc<ShardTable>,
        large: LargeBudget,
        pins: Arc<Pins>,
    ) -> Self {
        Self {
            senders: senders.into(),
            node,
            shard_table,
            large,
            writers: Budget::new(),
            pins,
            reports: Arc::default(),
            descriptors: Arc::default(),
            calls: Arc::default(),
        }
    }

    /// Publishes the embedding program's problems and gauges alongside the node's own, replacing the last report from
    /// this `source`. Only [`Report::unready`] affects the node's readiness.
    pub fn report(&self, source: &'static str, report: Report) {
        self.reports.set(source, report);
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// How many shards this node has.
    pub fn shards(&self) -> usize {
        self.senders.len()
    }

    fn sender(&self, group: GroupId) -> &MailSender {
        &self.senders[self.shard_table.shard(group)]
    }

    /// Posts a request to a shard. If the shard drops it, as when it stops, the response is the fallback value `lost`.
    fn request<T: Send + 'static>(
        &self,
        target: Target,
        lost: T,
        request: impl FnOnce(Callback<T>) -> ShardRequest,
    ) -> Result<Pending<T>, Rejection> {
        self.request_direct(target, lost, |completer| request(callback(completer)))
    }

    /// Proposes or submits a short entry together with other callers' entries.
    fn call_batched<T, E: From<Rejection>>(&self, call: ShortCall<'_>) -> Pending<Result<T, E>>
    where
        Result<T, E>: CallKind,
    {
        let sender = self.sender(call.group);
        match sender.call(call) {
            Ok(response) => Pending::shared(response).served_by(sender.shard()),
            Err(rejection) => answered(Err(rejection.into())),
        }
    }

    /// Like [`Self::request`], without the allocation for a callback.
    fn request_direct<T>(
        &self,
        target: Target,
        lost: T,
        request: impl FnOnce(Completer<T>) -> ShardRequest,
    ) -> Result<Pending<T>, Rejection> {
        let (completer, pending) = pending(lost);
        let sender = &self.senders[self.shard_table.shard_for(target)];
        sender.deliver(Mail::Request(target, request(completer)))?;
        Ok(pending.served_by(sender.shard()))
    }

    /// Like [`Self::request`], but returns a rejection as the response's error.
    fn request_or_reject<T: Send + 'static, E: From<Rejection> + Send + 'static>(
        &self,
        target: Target,
        lost: E,
        request: impl FnOnce(Callback<Result<T, E>>) -> ShardRequest,
    ) -> Pending<Result<T, E>> {
        self.request(target, Err(lost), request).unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }

    /// Like [`Self::request`], but a rejected request also resolves to the fallback value `lost`.
    fn request_or<T: Clone + Send + 'static>(
        &self,
        group: GroupId,
        lost: T,
        request: impl FnOnce(Callback<T>) -> ShardRequest,
    ) -> Pending<T> {
        self.request(Target::Group(group), lost.clone(), request).unwrap_or_else(|_| answered(lost))
    }

    /// Sleeps for one polling interval on the timer of a group's shard. Resolves to false if the shard rejects the
    /// request.
    fn pause(&self, group: GroupId) -> Pending<bool> {
        self.request_or(group, false, |reply| ShardRequest::Sleep { wait_ns: nanoseconds(POLL_PAUSE), reply })
    }

    /// Runs a closure on the thread of a group's shard, for instance to attach a [`Producer`](crate::shard_local::Producer). It must not
    /// block.
    ///
    /// # Errors
    /// When the shard's mailbox is full or the node is stopping.
    pub fn on_shard<T: Send + 'static>(
        &self,
        group: GroupId,
        run: impl FnOnce(&mut LocalShard<'_>) -> T + Send + 'static,
    ) -> Result<T, Rejection> {
        let sender = self.sender(group);
        let (completer, pending) = pending(None);
        sender.deliver(Mail::Run(Box::new(move |shard| completer.complete(Some(run(shard))))))?;
        pending.served_by(sender.shard()).wait().ok_or(Rejection::Stopping)
    }

    /// Admits a TCP connection that your own server has just accepted, and enables keepalive on it.
    ///
    /// # Errors
    /// [`QuotaExceeded`](io::ErrorKind::QuotaExceeded) if the node needs the process's remaining file descriptors for
    /// its WALs, checkpoints and peers; or a socket error. Close the connection before you accept the next one.
    pub fn admit_client(&self, socket: &impl AsFd) -> io::Result<()> {
        self.descriptors.check(socket)?;
        keepalive::enable(socket)
    }

    /// Serves your own connection on a shard's thread. `shard` is taken modulo [`Handle::shards`], so a counter spreads
    /// connections over all shards. Requests for that shard's groups then wake no other thread. For a Unix socket, pass
    /// `OwnedFd::from(socket).into()`.
    ///
    /// The task may await anything, such as a [`Pending`], but must not block: [`Pending::wait`] and blocking calls
    /// such as [`Handle::info`] panic. The task is dropped when the node stops; a panic ends only the task.
    ///
    /// ```no_run
    /// # fn accept(listener: std::net::TcpListener, handle: synod::Handle) -> Result<(), Box<dyn std::error::Error>> {
    /// for (number, stream) in listener.incoming().enumerate() {
    ///     let own = handle.clone();
    ///     handle.serve_on_shard(number, stream?, async move |mut client| {
    ///         let mut bytes = [0; 1024];
    ///         while let Ok(read @ 1..) = client.read(&mut bytes).await {
    ///             let outcome = own.propose(1, &bytes[..read]).await;
    ///             let _ = client.write_all(format!("{outcome:?}\n").as_bytes()).await;
    ///         }
    ///     })?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the shard's mailbox is full, the node is stopping, or the connection is not
    /// [admitted](Self::admit_client). The connection is closed then.
    pub fn serve_on_shard<F: Future<Output = ()> + 'static>(
        &self,
        shard: usize,
        stream: TcpStream,
        serve: impl FnOnce(ShardStream) -> F + Send + 'static,
    ) -> Result<(), Rejection> {
        self.admit_client(&stream).map_err(|_| Overload::Shard.rejection())?;
        let serve: Serve = Box::new(|stream| Box::pin(serve(stream)));
        self.senders[shard % self.shards()].deliver(Mail::Serve { stream, serve })
    }

    /// Lets the producers of a group's shard propose now instead of at the next tick.
    pub fn wake(&self, group: GroupId) {
        let _ = self.sender(group).send(Mail::Wake);
    }
}

fn callback<T: Send + 'static>(completer: Completer<T>) -> Callback<T> {
    Box::new(|answer| completer.complete(answer))
}

/// Wraps the response in `Some`, for a request whose fallback value `None` means that the shard dropped the request.
fn wrap_in_some<T: 'static>(reply: Callback<Option<T>>) -> Callback<T> {
    Box::new(|answer| reply(Some(answer)))
}

fn refused(rejection: Rejection) -> Pending<Outcome> {
    answered(Err(ProposeError::Rejected(rejection)))
}

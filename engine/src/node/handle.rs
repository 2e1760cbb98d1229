//! Using a node from any thread: proposing, reading, asking.

mod calls;
mod leaders;
pub(super) mod pending;
mod placement;
mod session;
mod submit;
mod subscription;

use std::future::Future;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::api::batch::Entries;
use crate::api::groups::{GroupChange, GroupError, GroupOutcome, MadeGroup};
use crate::api::keep::Keep;
use crate::api::limits::READ_BYTES_MAX;
use crate::api::machine::StateMachine;
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::oneshot::Completer;
use crate::api::outcome::{
    Committed, Epoch, Executed, ExecutedBatch, GroupId, NodeId, Outcome, ProposeError, Rejection, TransferError,
};
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
use crate::api::shard_map::{Placement, Target};
use crate::client::log_requests::{LogInfo, LogReply, LogRequest, ReaderPlace};
use crate::clock::now_ns;
use crate::config::Member;
use crate::config::introductions::{IntroduceError, IntroduceOutcome, Introduction};
use crate::data_dir::pins::{NotedPin, Pins, Placing};
use crate::monitoring::reports::{Report, Reports};
use crate::node::calls::Calls;
use crate::node::mailbox::{InlineProposal, Mail, Post};
use crate::node::shard_stream::{Serve, ShardStream};
use crate::shard::group::Reply;
use crate::shard::pins::PlaceStep;
use crate::shard::points::{AtPoint, PointReply};
use crate::shard::producers::LocalShard;
use crate::shard::reads::Asker;
use crate::shard::request::{Callback, ShardRequest};
use crate::shard::sessions::Ask;
use crate::state::large::LargeBudget;

pub use pending::Pending;
use pending::{answered, pending};
pub use session::Session;
pub use subscription::Subscription;

static NEXT_PROPOSER: AtomicU64 = AtomicU64::new(1);
/// How long a caller waits before it asks again: for a leader, or for a group that is being moved to another shard.
const POLL_PAUSE: Duration = Duration::from_millis(5);
const NOT_TAKEN: &str = "the node is stopping, or too much is asked of it at once";

/// A node, for use from any thread or async task. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    posts: Arc<[Post]>,
    node: NodeId,
    large: LargeBudget,
    placement: Arc<Placement>,
    pins: Arc<Pins>,
    pub(super) reports: Arc<Reports>,
    pub(super) calls: Arc<Calls>,
}

/// A duration in nanoseconds; one too long to count means for ever.
fn nanoseconds(of: Duration) -> u64 {
    u64::try_from(of.as_nanos()).unwrap_or(u64::MAX)
}

/// The read error for a request that was not taken.
fn unread(rejection: Rejection) -> ReadError {
    match rejection {
        Rejection::Stopping => ReadError::Stopping,
        _ => ReadError::Overloaded,
    }
}

impl Handle {
    pub(crate) fn new(
        posts: Vec<Post>,
        node: NodeId,
        placement: Arc<Placement>,
        large: LargeBudget,
        pins: Arc<Pins>,
    ) -> Self {
        Self { posts: posts.into(), node, placement, large, pins, reports: Arc::default(), calls: Arc::default() }
    }

    /// Shows the problems and gauges of a part of the embedding program with the node's own, in place of the last report of
    /// this `source`. They do not change whether the node is ready.
    pub fn report(&self, source: &'static str, report: Report) {
        self.reports.set(source, report);
    }

    /// This node's number.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// How many shards this node has.
    pub fn shards(&self) -> usize {
        self.posts.len()
    }

    fn post(&self, group: GroupId) -> &Post {
        &self.posts[self.placement.shard(group)]
    }

    /// Asks a shard. If the shard drops the request without an answer, as it does when it stops, the answer is `lost`.
    fn ask<T: Send + 'static>(
        &self,
        target: Target,
        lost: T,
        request: impl FnOnce(Callback<T>) -> ShardRequest,
    ) -> Result<Pending<T>, Rejection> {
        self.ask_directly(target, lost, |completer| request(callback(completer)))
    }

    /// Like [`Self::ask`], without the allocation for a callback.
    fn ask_directly<T>(
        &self,
        target: Target,
        lost: T,
        request: impl FnOnce(Completer<T>) -> ShardRequest,
    ) -> Result<Pending<T>, Rejection> {
        let (completer, pending) = pending(lost);
        let post = &self.posts[self.placement.shard_for(target)];
        post.deliver(Mail::Ask(target, request(completer)))?;
        Ok(pending.answered_by(post.shard()))
    }

    /// Like [`Self::ask`], but a request that the shard does not take is answered with the rejection.
    fn ask_told<T: Send + 'static, E: From<Rejection> + Send + 'static>(
        &self,
        target: Target,
        lost: E,
        request: impl FnOnce(Callback<Result<T, E>>) -> ShardRequest,
    ) -> Pending<Result<T, E>> {
        self.ask(target, Err(lost), request).unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }

    /// Like [`Self::ask`], but a request that the shard does not take gets the same answer as one that it drops.
    fn ask_or<T: Clone + Send + 'static>(
        &self,
        group: GroupId,
        lost: T,
        request: impl FnOnce(Callback<T>) -> ShardRequest,
    ) -> Pending<T> {
        self.ask(Target::Group(group), lost.clone(), request).unwrap_or_else(|_| answered(lost))
    }

    /// Proposes one entry, of at most 64 MiB. When the future gives `Ok`, the entry is committed, and applied on this node.
    pub fn propose(&self, group: GroupId, entry: &[u8]) -> Pending<Outcome> {
        if !InlineProposal::fits(entry) {
            return match Entries::one(entry) {
                Ok(entries) => self.propose_batch(group, entries),
                Err(_) => refused(Rejection::TooLarge),
            };
        }
        let (completer, pending) = pending(Err(ProposeError::Unknown));
        let post = &self.posts[self.placement.shard(group)];
        let posted = post.propose(InlineProposal::new(group, entry, now_ns(), completer));
        posted.map_or_else(refused, |()| pending.answered_by(post.shard()))
    }

    /// Proposes entries that take effect together, in order, at consecutive indexes.
    pub fn propose_batch(&self, group: GroupId, entries: Entries) -> Pending<Outcome> {
        self.propose_with(group, entries, None, None, Reply::Awaited).unwrap_or_else(refused)
    }

    /// Proposes entries in a session opened earlier ([`Handle::open_session`], [`Session::id`]), for callers who number their
    /// entries themselves: `sequence` is the number of the first entry, counted from 1. A batch that the session has already
    /// committed is answered with its position, however often it is repeated; so it is safe to repeat a proposal whose
    /// outcome is unknown. A number that is no session's id gives [`ProposeError::SessionExpired`], and the sequence 0
    /// [`ProposeError::OutOfSession`].
    pub fn propose_in_session(
        &self,
        group: GroupId,
        session: u64,
        sequence: u64,
        entries: Entries,
    ) -> Pending<Outcome> {
        if let Err(error) = session::check_numbers(session, sequence) {
            return answered(Err(error));
        }
        self.propose_with(group, entries, Some((session, sequence)), None, Reply::Awaited).unwrap_or_else(refused)
    }

    fn propose_with<T: Send + 'static>(
        &self,
        group: GroupId,
        entries: Entries,
        session: Option<(u64, u64)>,
        handle: Option<(u64, Epoch)>,
        reply_by: impl FnOnce(Completer<Result<T, ProposeError>>) -> Reply,
    ) -> Result<Pending<Result<T, ProposeError>>, Rejection> {
        if entries.is_empty() {
            return Err(Rejection::TooLarge);
        }
        let (permit, submitted_ns) = (self.large.admit(&entries)?, now_ns());
        self.ask_directly(Target::Group(group), Err(ProposeError::Unknown), |reply| ShardRequest::Propose {
            entries,
            session,
            handle,
            submitted_ns,
            permit,
            reply: reply_by(reply),
        })
    }

    /// Proposes one entry, of at most 64 MiB, and returns what the group's state machine on this node answered to it
    /// ([`CommittedBatch::answer`](crate::CommittedBatch::answer)), as soon as it is committed and applied here.
    ///
    /// The outcome may be unknown if the leader changes; [`Handle::submit`] finds it out.
    pub fn execute(&self, group: GroupId, entry: &[u8]) -> Pending<Result<Executed, ProposeError>> {
        let entries = Entries::one(entry).map_err(|_| Rejection::TooLarge);
        let sent = entries
            .and_then(|entries| self.propose_with(group, entries, None, None, |to| Reply::Executed(callback(to))));
        sent.unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }

    /// Like [`Handle::execute`], for entries that take effect together, in order, at consecutive indexes. Many small entries cost
    /// much less this way than one by one.
    pub fn execute_batch(&self, group: GroupId, entries: Entries) -> Pending<Result<ExecutedBatch, ProposeError>> {
        let sent = self.propose_with(group, entries, None, None, |to| Reply::ExecutedBatch(callback(to)));
        sent.unwrap_or_else(|rejection| answered(Err(rejection.into())))
    }

    /// A proposer whose proposals are committed in order or not at all. It is tied to the current epoch of this node's
    /// leadership: after a refusal, or when the epoch ends, it refuses everything, and you need a new one.
    ///
    /// # Errors
    /// When this node does not lead the group.
    pub fn proposer(&self, group: GroupId) -> Result<Proposer, Rejection> {
        let asked = self.ask(Target::Group(group), None, |reply| ShardRequest::Epoch { reply })?;
        let epoch = asked.wait().ok_or(Rejection::NotLeader { leader: self.leader(group) })?;
        let number = NEXT_PROPOSER.fetch_add(1, Ordering::Relaxed);
        Ok(Proposer { handle: self.clone(), group, epoch, number, closed: false })
    }

    /// Who votes in a group, or in a directory ([`directory_group`](crate::directory_group)), as this node knows it; `None`
    /// when it has no such group or is stopping.
    pub fn membership(&self, group: GroupId) -> Option<Membership> {
        let lost = Err(Rejection::Stopping);
        self.ask_or(group, lost, |reply| ShardRequest::Membership { reply: reply.into() }).wait().ok()
    }

    /// Changes who votes in a group, or in a directory ([`directory_group`](crate::directory_group)), that this node leads,
    /// provided its voters are still those of `version`. A node that is added must catch up first; `timeout` covers that and
    /// the change together.
    pub fn change_membership(
        &self,
        group: GroupId,
        version: u64,
        change: MembershipChange,
        timeout: Duration,
    ) -> Pending<MembershipOutcome> {
        let wait_ns = nanoseconds(timeout);
        self.ask_told(Target::Group(group), MembershipError::Unknown, |reply| ShardRequest::ChangeMembership {
            version,
            change,
            wait_ns,
            reply: reply.into(),
        })
    }

    /// Introduces a node to this one, and so to the whole cluster: from now on the nodes accept or dial it as if their
    /// configs named it, even after a restart. It has no vote until it is given one: see
    /// [`Handle::change_membership`]. The outcome is reported once this node has stored the introduction durably; the others
    /// learn of it as soon as they are connected to a node that knows it.
    ///
    /// Introducing a node again does no harm, on any node. A new address means that the node has moved there: introduce it at
    /// a node that knows the earlier introduction ([`Handle::introductions`]), or at all nodes. Otherwise both introductions
    /// may get the same version, and then the greater address wins.
    pub fn introduce(&self, member: Member) -> Pending<IntroduceOutcome> {
        self.introduce_as(member, false)
    }

    /// Like [`Handle::introduce`], for a node that is a witness by its own config.
    pub fn introduce_witness(&self, member: Member) -> Pending<IntroduceOutcome> {
        self.introduce_as(member, true)
    }

    fn introduce_as(&self, member: Member, witness: bool) -> Pending<IntroduceOutcome> {
        let request = |reply| ShardRequest::Introduce { member, witness, reply };
        self.ask_told(Target::Shard(0), IntroduceError::Unknown, request)
    }

    /// The nodes that were introduced, by number, as this node knows them; `None` when it is stopping. If the config
    /// names a node as well, it takes precedence over this list.
    pub fn introductions(&self) -> Option<Vec<Introduction>> {
        self.ask(Target::Shard(0), None, |reply| ShardRequest::Introductions { reply: some(reply).into() }).ok()?.wait()
    }

    /// Creates a group with this number, which must be above those of the config, with a replica on every node. Ask
    /// the leader of the shard's directory: any other node names that leader in its refusal.
    pub fn create_group(&self, group: GroupId, timeout: Duration) -> Pending<GroupOutcome> {
        self.create_group_with_quorum(group, 0, timeout)
    }

    /// Like [`Handle::create_group`], for a group in which `phase_2` voters choose a value from the start; 0 means a
    /// majority. [`MembershipChange::Quorum`] explains what that implies.
    pub fn create_group_with_quorum(&self, group: GroupId, phase_2: u16, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Create(group, phase_2), timeout)
    }

    /// Drops a group that was created at run time or [placed](crate::placement). Once this is ordered the group takes no more proposals; its last slot is
    /// chosen, and then every node deletes what it has of the group. Its number is free again when this gives `Ok`. Ask the
    /// same node as for [`Handle::create_group`].
    pub fn drop_group(&self, group: GroupId, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Drop(group, None), timeout)
    }

    /// Moves a group to another shard on every node, so that another core does its work. Shards are counted from 0. By
    /// default a group is on the shard whose number is its own modulo the number of shards; one created at run time is on the
    /// shard of its directory. When this gives `Ok`, the order is durable and the same for all nodes. Each node then moves
    /// the group by itself, with all its data. Meanwhile the group is unavailable on that node, for as long as it takes to
    /// copy its part of the log. See [`Handle::shard_of`] and [`Event::GroupMoved`](crate::Event::GroupMoved). Ask the same
    /// node as for [`Handle::create_group`]. A group that is [placed on nodes](crate::placement) stays on its default shard,
    /// and gives [`GroupError::Busy`]. So does every group while nodes have different numbers of shards.
    pub fn place_group(&self, group: GroupId, shard: usize, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Place(group, shard), timeout)
    }

    /// The shard of this node that a group is on now, counted from 0.
    pub fn shard_of(&self, group: GroupId) -> usize {
        self.placement.shard(group)
    }

    fn change_groups(&self, change: GroupChange, timeout: Duration) -> Pending<GroupOutcome> {
        let wait_ns = nanoseconds(timeout);
        self.ask_told(Target::Directory(change.group()), GroupError::Unknown, |reply| ShardRequest::ChangeGroups {
            change,
            wait_ns,
            reply: reply.into(),
        })
    }

    /// The groups that were created at run time, as this node knows them, by number.
    ///
    /// # Errors
    /// When the node has too many requests waiting, or is stopping.
    pub fn made_groups(&self) -> Result<Vec<MadeGroup>, Rejection> {
        let mut groups = Vec::new();
        for shard in 0..self.posts.len() {
            let request = |reply| ShardRequest::Groups { after: None, reply: some(reply).into() };
            groups.extend(self.ask(Target::Shard(shard), None, request)?.wait().ok_or(Rejection::Stopping)?);
        }
        groups.sort_unstable_by_key(|made: &MadeGroup| made.group);
        Ok(groups)
    }

    /// Reads committed entries from `from_index` on, as this node has applied them: about a mebibyte at most, except that a
    /// larger entry comes alone. If there are none yet, it waits for up to `wait`, then returns none.
    pub fn read(
        &self,
        group: GroupId,
        from_index: u64,
        wait: Duration,
    ) -> Pending<Result<CommittedEntries, ReadError>> {
        let asked = self.ask(Target::Group(group), Err(ReadError::Stopping), |reply| ShardRequest::Read {
            from_index: from_index.max(1),
            bytes_max: READ_BYTES_MAX,
            wait_ns: nanoseconds(wait),
            whole: true,
            asker: Asker::default(),
            reply: reply.into(),
        });
        asked.unwrap_or_else(|rejection| answered(Err(unread(rejection))))
    }

    /// Waits until this node, whether leader or not, has applied everything that the consistency requires. A linearizable
    /// read of data that the state machine keeps elsewhere starts with this.
    pub fn read_index(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
    ) -> Pending<Result<ReadPoint, ReadError>> {
        self.read_point(group, consistency, timeout, PointReply::Callback)
    }

    /// Runs a closure on the group's state machine on this node, as soon as everything that the consistency requires is
    /// applied. It runs where `apply` does, between two applies: on the shard's thread it must not block, on an
    /// [apply thread](crate::Options::apply_threads) it may.
    pub fn query<M: StateMachine, T: Send + 'static>(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
        query: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<Result<T, ReadError>> {
        let read = move |answer: AtPoint<'_>| {
            let machine = answer?.1.and_then(|machine| (machine as &dyn std::any::Any).downcast_ref::<M>());
            machine.map(query).ok_or(ReadError::NoMachine)
        };
        self.read_point(group, consistency, timeout, |reply| PointReply::Query(Box::new(|answer| reply(read(answer)))))
    }

    /// Hands a group that this node leads over to another node. Once that node has nearly caught up, proposals wait, for at
    /// most 5 s; when it has taken over, they are refused with [`Rejection::NotLeader`]. The new leader keeps the group until
    /// another node takes the lead, or until the group's preferred node restarts: that one then gets it back.
    pub fn transfer(&self, group: GroupId, to: NodeId, timeout: Duration) -> Pending<Result<(), TransferError>> {
        let timeout_ns = nanoseconds(timeout);
        self.ask_or(group, Err(TransferError::Stopping), |reply| ShardRequest::Transfer {
            to,
            timeout_ns,
            reply: reply.into(),
        })
    }

    /// Gives up a group's leadership; the voters elect a leader, which may be this node again. Gives false if this node does
    /// not lead.
    pub fn resign(&self, group: GroupId) -> Pending<bool> {
        self.ask_or(group, false, |reply| ShardRequest::Resign { reply })
    }

    fn read_point<T: Send + 'static>(
        &self,
        group: GroupId,
        consistency: Consistency,
        timeout: Duration,
        reply_by: impl FnOnce(Callback<Result<T, ReadError>>) -> PointReply,
    ) -> Pending<Result<T, ReadError>> {
        let (wait_ns, asker) = (nanoseconds(timeout), Asker::default());
        let asked = self.ask(Target::Group(group), Err(ReadError::Stopping), |reply| ShardRequest::ReadPoint {
            consistency,
            wait_ns,
            asker,
            reply: reply_by(reply),
        });
        asked.unwrap_or_else(|rejection| answered(Err(unread(rejection))))
    }

    /// Waits a moment on the clock of a group's shard. Gives false if the shard cannot.
    fn pause(&self, group: GroupId) -> Pending<bool> {
        self.ask_or(group, false, |reply| ShardRequest::Sleep { wait_ns: nanoseconds(POLL_PAUSE), reply })
    }

    /// Makes the group's state machine take a checkpoint now. Once the newest checkpoint is durable, gives the index it
    /// covers, or else why there is none.
    pub fn checkpoint(&self, group: GroupId) -> Pending<Result<u64, String>> {
        self.ask_or(group, Err(NOT_TAKEN.into()), |reply| ShardRequest::Checkpoint { reply })
    }

    /// Keeps this node's log of a group from `index` on for a reader with this name, for at most `age` unless it is pinned
    /// again. After a restart of the node the pin holds for another `age` from then on, until this reader renews or removes
    /// it. A pinned log grows, and in the end the node refuses proposals.
    ///
    /// # Errors
    /// When the log begins after `index`, too many readers have pinned it, or the pin cannot be stored on disk: in that case
    /// it holds until the node stops.
    pub fn pin(&self, group: GroupId, name: &str, index: u64, age: Duration) -> Result<(), String> {
        let (age_ns, index) = (nanoseconds(age), index.max(1));
        let noted = NotedPin { group, name: name.to_owned(), index, age_ns };
        let name = name.to_owned();
        self.order(group, |reply| ShardRequest::Pin { name, index: Some((index, age_ns)), reply })?;
        self.pins.note(noted).map_err(|error| format!("the pin is lost when the node stops: {error}"))
    }

    /// A reader no longer needs the log.
    ///
    /// # Errors
    /// When there is no such group, the node is stopping, or the change cannot be stored on disk: in that case the pin
    /// returns with the next start.
    pub fn unpin(&self, group: GroupId, name: &str) -> Result<(), String> {
        let reader = name.to_owned();
        self.order(group, |reply| ShardRequest::Pin { name: reader, index: None, reply })?;
        self.pins.forget(group, name).map_err(|error| format!("the pin comes back when the node starts: {error}"))
    }

    /// Sets how a group's log keeps its entries from now on, on all nodes. This node must lead the group. It is safe to
    /// repeat.
    pub fn keep_log(&self, group: GroupId, keep: Keep) -> Pending<Outcome> {
        self.ask_in_session(group, Ask::Keep(keep), |committed| committed)
    }

    /// What this node's log holds of a group; `None` when there is no such group.
    ///
    /// # Errors
    /// When the group is being moved to another shard, the node has too many requests waiting, or it is stopping.
    pub fn log(&self, group: GroupId) -> Result<Option<LogInfo>, ReadError> {
        match self.ask_of_log(LogRequest::Logs { group, after: 0 })? {
            LogReply::Logs { logs } => Ok(logs.first().copied()),
            reply => unreachable!("a shard answers what it is asked: {reply:?}"),
        }
    }

    /// The readers of a group whose places this node stores: see [`Handle::place_reader`].
    ///
    /// # Errors
    /// The same as for [`Handle::log`].
    pub fn readers(&self, group: GroupId) -> Result<Vec<ReaderPlace>, ReadError> {
        match self.ask_of_log(LogRequest::Readers { group, after: 0 })? {
            LogReply::Readers { readers } => Ok(readers),
            reply => unreachable!("a shard answers what it is asked: {reply:?}"),
        }
    }

    fn ask_of_log(&self, asked: LogRequest) -> Result<LogReply, ReadError> {
        let target = Target::Group(asked.group());
        let pending = self.ask(target, Err(ReadError::Stopping), |reply| ShardRequest::Log { asked, reply });
        pending.map_err(unread)?.wait()
    }

    /// Stores the place of a reader: `index` is the first entry that it has not read. This node keeps its log from there on,
    /// even over restarts, until the place is set again or dropped: unlike a pin ([`Handle::pin`]), it never expires. The
    /// future gives `Ok` once the place is durable, which takes up to half a second when places change all the time.
    ///
    /// It fails when the name is not valid (1 to 256 bytes, no control characters), when the log has too many readers, or
    /// when the place cannot be stored.
    pub fn place_reader(&self, group: GroupId, name: &str, index: u64) -> Pending<Result<(), String>> {
        self.take_placing(group, name, Some(index))
    }

    /// Forgets the place of a reader, if there is one.
    pub fn drop_reader(&self, group: GroupId, name: &str) -> Pending<Result<(), String>> {
        self.take_placing(group, name, None)
    }

    fn take_placing(&self, group: GroupId, name: &str, index: Option<u64>) -> Pending<Result<(), String>> {
        let (completer, pending) = pending(Err("the node is stopping".into()));
        let reply = Box::new(|answer| completer.complete(answer));
        self.pins.take(Placing { group, name: name.to_owned(), index, reply });
        pending
    }

    /// Stores readers' places as they come in, until the node stops.
    pub(crate) fn set_places(&self) {
        self.forget_lost_places();
        while let Some(placings) = self.pins.next_placings() {
            let mut held = Vec::new();
            for placing in placings {
                match self.step_place(&placing, placing.index.map_or(PlaceStep::Drop, PlaceStep::Hold)) {
                    Ok(uid) => held.push((uid, placing)),
                    Err(reason) => (placing.reply)(Err(reason)),
                }
            }
            let places = held.iter().map(|(uid, of)| (of.group, *uid, &*of.name, of.index));
            let noted = self.pins.place(places).map_err(|error| format!("the place cannot be written down: {error}"));
            for (_, placing) in held {
                let done = match placing.index {
                    Some(index) if noted.is_ok() => self.step_place(&placing, PlaceStep::MoveOn(index)).map(drop),
                    _ => noted.clone(),
                };
                (placing.reply)(done);
            }
        }
    }

    fn step_place(&self, of: &Placing, step: PlaceStep) -> Result<u128, String> {
        let (group, name) = (of.group, of.name.clone());
        self.order(group, |reply| ShardRequest::PlaceReader { name, step, reply })
    }

    /// Places in dropped groups do no harm, but would pile up.
    fn forget_lost_places(&self) {
        let mut places = self.pins.all();
        places.retain(|pin| {
            pin.is_place() && self.log(pin.group).is_ok_and(|log| log.is_none_or(|log| !pin.is_of(log.uid)))
        });
        if let Err(error) = self.pins.place(places.iter().map(|pin| (pin.group, 0, &*pin.name, None))) {
            tracing::warn!(%error, "readers' places in groups that are gone are still written down");
        }
    }

    /// Frees what this node's log holds of a group before the entry `before`, beyond what it would free by itself, and gives
    /// the index at which the log then begins. That may be lower than `before`, because the log is freed a segment at a time,
    /// and a segment holds entries of all the shard's groups. Where entries can only go once a checkpoint covers them, one is
    /// taken.
    ///
    /// # Errors
    /// When a reader has pinned earlier entries, when trimming is paused, when the log ends before that entry, or when
    /// something still prevents it after `timeout`; whatever was freed by then stays freed.
    pub fn trim(&self, group: GroupId, before: u64, timeout: Duration) -> Pending<Result<u64, String>> {
        let wait_ns = nanoseconds(timeout);
        self.ask_or(group, Err(NOT_TAKEN.into()), |reply| ShardRequest::Trim { before, wait_ns, reply: reply.into() })
    }

    /// Pauses the trimming of this node's log of a group, or resumes it.
    ///
    /// # Errors
    /// When there is no such group, or the node is stopping.
    pub fn pause_trimming(&self, group: GroupId, paused: bool) -> Result<(), String> {
        self.order(group, |reply| ShardRequest::PauseTrimming { paused, reply })
    }

    fn order<T: Clone + Send + 'static>(
        &self,
        group: GroupId,
        request: impl FnOnce(Callback<Result<T, String>>) -> ShardRequest,
    ) -> Result<T, String> {
        self.ask_or(group, Err(NOT_TAKEN.into()), request).wait()
    }

    /// Runs a closure on the thread of a group's shard, for instance to attach a [`Producer`](crate::Producer). It must not
    /// block.
    ///
    /// # Errors
    /// When the shard's mailbox is full or the node is stopping.
    pub fn on_shard<T: Send + 'static>(
        &self,
        group: GroupId,
        run: impl FnOnce(&mut LocalShard<'_>) -> T + Send + 'static,
    ) -> Result<T, Rejection> {
        let (post, (completer, pending)) = (self.post(group), pending(None));
        post.deliver(Mail::Run(Box::new(move |shard| completer.complete(Some(run(shard))))))?;
        pending.answered_by(post.shard()).wait().ok_or(Rejection::Stopping)
    }

    /// Serves a connection of your own on a shard's thread. `shard` counts modulo [`Handle::shards`], so a counter spreads
    /// connections over all of them. Requests for that shard's groups then wake no other thread.
    ///
    /// The task may await anything, such as a [`Pending`]. It must not block: to wait for the node by [`Pending::wait`], or by
    /// a call such as [`Handle::info`], panics. It is dropped when the node stops; a panic ends only the task.
    ///
    /// # Errors
    /// When the shard's mailbox is full or the node is stopping. The connection is closed then.
    pub fn serve_on_shard<F: Future<Output = ()> + 'static>(
        &self,
        shard: usize,
        stream: TcpStream,
        serve: impl FnOnce(ShardStream) -> F + Send + 'static,
    ) -> Result<(), Rejection> {
        let serve: Serve = Box::new(|stream| Box::pin(serve(stream)));
        self.posts[shard % self.shards()].deliver(Mail::Serve { stream, serve })
    }

    /// Lets the producers of a group's shard propose now instead of at the next tick.
    pub fn wake(&self, group: GroupId) {
        let _ = self.post(group).send(Mail::Wake);
    }
}

fn callback<T: Send + 'static>(completer: Completer<T>) -> Callback<T> {
    Box::new(|answer| completer.complete(answer))
}

/// For a request whose answer is `None` if it is lost.
fn some<T: 'static>(reply: Callback<Option<T>>) -> Callback<T> {
    Box::new(|answer| reply(Some(answer)))
}

fn refused(rejection: Rejection) -> Pending<Outcome> {
    answered(Err(ProposeError::Rejected(rejection)))
}

/// Proposes in order or not at all; see [`Handle::proposer`].
pub struct Proposer {
    handle: Handle,
    group: GroupId,
    epoch: Epoch,
    number: u64,
    /// A proposal was refused before it reached the shard, which does not know of it.
    closed: bool,
}

impl Proposer {
    /// The epoch that it is tied to.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Proposes entries, to be committed after everything that this proposer has proposed before.
    pub fn propose(&mut self, entries: Entries) -> Pending<Outcome> {
        if self.closed {
            return refused(Rejection::HandleClosed);
        }
        let proposed =
            self.handle.propose_with(self.group, entries, None, Some((self.number, self.epoch)), Reply::Awaited);
        self.closed = proposed.is_err();
        proposed.unwrap_or_else(refused)
    }
}

impl Committed {
    /// The index of the last of the entries.
    pub fn last_index(&self) -> u64 {
        self.first_index + u64::from(self.count) - 1
    }
}

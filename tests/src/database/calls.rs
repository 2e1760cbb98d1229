//! The database's calls, and the promises about their outcomes:
//!
//! - Every call ends by its timeout, unless a state machine blocks the shard.
//! - An acknowledged write is at its reported index, with its own response. A rejected write is nowhere.
//! - A linearizable read sees all writes that were acknowledged before it began.
//! - A subscription yields the entries of one group, in order.
//! - After an acknowledged create, no node calls the group unknown before a write's timeout.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::Duration;

use synod::error::{ProposeError, Rejection};
use synod::placement::PlacementCommand;
use synod::simulation::{SimBinding, SimShard};
use synod::{CommittedEntries, Consistency, Entries, Executed, GroupId, ReadError, RequestId, SubmitError};

use super::cluster::{At, Cluster, PART_BYTES};
use super::features::Feature;
use super::machine::{Machine, Row, row_of};
use crate::shards::MS;

/// An idle shard checks timeouts once per tick.
const LATE_NS_MAX: u64 = 110 * MS;
/// A read's timeout is for new entries. `Handle::read` allows this long for existing ones, which may need a repair or
/// be on other nodes;
/// `Subscription::next` returns on time, and leaves the read in flight.
const REPAIR_NS_MAX: u64 = 10_000 * MS;

#[derive(Debug)]
enum Response {
    Written(Write, Result<Executed, SubmitError>),
    /// The group's uid and its number of rows.
    Queried(Option<(u128, u64)>),
    Tailed(Subscription, Result<CommittedEntries, ReadError>),
    Created(bool),
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    row: Row,
    /// Another call has the same request id.
    is_repeated: bool,
    /// The group exists until the next drop is requested.
    expects_group: bool,
}

#[derive(Debug)]
struct Subscription {
    binding: SimBinding,
    next_index: u64,
    last_row: Option<Row>,
}

#[derive(Debug)]
struct Call {
    name: &'static str,
    node: usize,
    boot: u64,
    id: GroupId,
    deadline_ns: u64,
    /// The end of the timeout on the node's clock.
    local_deadline_ns: u64,
    /// When the call began: the number of acknowledged writes, and of requests to drop the group.
    acknowledged: usize,
    drops: u64,
}

type Respond = Box<dyn FnOnce(Response) + Send>;

pub(super) struct Calls {
    open: BTreeMap<u64, Call>,
    /// The last number of a call or a row.
    number: u64,
    sender: mpsc::Sender<(u64, Response)>,
    responses: mpsc::Receiver<(u64, Response)>,
    /// The acknowledged rows with their indexes, in the order of their acknowledgements.
    acknowledged: Vec<(Row, u64)>,
    answered: BTreeSet<Row>,
    rejected: Vec<Row>,
    /// The subscribers that are between two reads, with node and group.
    paused: Vec<(usize, GroupId, Subscription)>,
    /// Each row that a subscription has yielded, with its index and the row before it.
    yielded: Vec<(Row, u64, Option<Row>)>,
    /// The rows with which subscriptions to sealed logs have ended.
    last_rows: Vec<Row>,
    /// The groups whose creation was acknowledged, and which nobody has tried to drop since.
    created: BTreeSet<GroupId>,
    drops: BTreeMap<GroupId, u64>,
}

impl Calls {
    pub(super) fn new() -> Self {
        let (sender, responses) = mpsc::channel();
        Self {
            open: BTreeMap::new(),
            number: 0,
            sender,
            responses,
            acknowledged: Vec::new(),
            answered: BTreeSet::new(),
            rejected: Vec::new(),
            paused: Vec::new(),
            yielded: Vec::new(),
            last_rows: Vec::new(),
            created: BTreeSet::new(),
            drops: BTreeMap::new(),
        }
    }

    fn drops(&self, id: GroupId) -> u64 {
        self.drops.get(&id).copied().unwrap_or(0)
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    pub(super) fn are_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether a write has succeeded with the state machine's response, or the leader says that the log is closed.
    pub(super) fn is_answered(&self, row: Row) -> bool {
        self.answered.contains(&row)
    }

    /// Makes a call with a random timeout, if the shard runs.
    fn call(
        &mut self,
        cluster: &mut Cluster,
        (name, at, id): (&'static str, At, GroupId),
        call: impl FnOnce(&mut SimShard, u64, Respond),
    ) {
        if !cluster.runs(at) {
            return;
        }
        let (number, sender) = (self.next_number(), self.sender.clone());
        let timeout_ns = cluster.failover_ns() * [1, 3, 8][cluster.below(3) as usize];
        let may_be_remote = || cluster.allows(Feature::Placement) || cluster.allows(Feature::ReplicaMoves);
        let repair_ns =
            if name == "subscribe" && (cluster.has_rotted(at.0) || may_be_remote()) { REPAIR_NS_MAX } else { 0 };
        let (deadline_ns, boot) = (cluster.now_ns + timeout_ns.max(repair_ns), cluster.boot(at.0));
        let (acknowledged, drops) = (self.acknowledged.len(), self.drops(id));
        tracing::debug!(ms = cluster.now_ms(), number, node = at.0 + 1, id, name);
        let local_deadline_ns = cluster.clock_ns(at.0) + timeout_ns;
        self.open
            .insert(number, Call { name, node: at.0, boot, id, deadline_ns, local_deadline_ns, acknowledged, drops });
        let respond = Box::new(move |response| drop(sender.send((number, response))));
        cluster.with_shard(at, |shard| call(shard, timeout_ns, respond));
    }

    /// Submits a new row at the nodes. More than one node needs a request id.
    pub(super) fn submit(&mut self, cluster: &mut Cluster, nodes: &[usize], id: GroupId, has_request_id: bool) -> Row {
        let (row, is_repeated, binding) = (self.next_number(), nodes.len() > 1, SimBinding::default());
        let write = Write { row, is_repeated, expects_group: !is_repeated && self.created.contains(&id) };
        let request_id =
            has_request_id.then(|| RequestId { client: row.into(), sequence: 1 }.remembered_for(Duration::ZERO));
        let copies = if row % 32 == 1 && cluster.allows(Feature::LargeEntries) {
            PART_BYTES / 2
        } else if cluster.allows(Feature::Compression) && row % 2 == 0 {
            32
        } else {
            1
        };
        for node in nodes {
            let entries = Entries::one(&row.to_le_bytes().repeat(copies)).expect("it is small");
            self.call(cluster, ("submit", cluster.host_of(*node, id), id), |shard, timeout_ns, respond| {
                let reply = move |outcome| respond(Response::Written(write, outcome));
                if is_repeated {
                    shard.submit_bound((id, &binding), request_id, entries, timeout_ns, reply);
                } else {
                    shard.submit(id, request_id, entries, timeout_ns, reply);
                }
            });
        }
        row
    }

    /// Proposes an entry of `bytes`. The call has no timeout, but must end once the faults do.
    pub(super) fn execute(&mut self, cluster: &mut Cluster, at: At, id: GroupId, bytes: usize) {
        let write = Write { row: self.next_number(), is_repeated: false, expects_group: false };
        let entries = Entries::one(&write.row.to_le_bytes().repeat(bytes / 8)).expect("it is small");
        let error = |error| match error {
            ProposeError::Rejected(rejection) => SubmitError::Rejected(rejection),
            _ => SubmitError::Unknown,
        };
        self.call(cluster, ("execute", at, id), |shard, _, respond| {
            shard.execute(id, entries, move |outcome| respond(Response::Written(write, outcome.map_err(error))));
        });
        self.clear_last_deadline();
    }

    fn clear_last_deadline(&mut self) {
        self.open.entry(self.number).and_modify(|call| call.deadline_ns = u64::MAX);
    }

    pub(super) fn read(&mut self, cluster: &mut Cluster, node: usize, id: GroupId) {
        let at = cluster.host_of(node, id);
        self.call(cluster, ("read_index", at, id), |shard, timeout_ns, respond| {
            shard.read_index(id, Consistency::Linearizable, timeout_ns, |_| respond(Response::Other));
        });
        self.call(cluster, ("query", at, id), |shard, timeout_ns, respond| {
            shard.query(id, Consistency::Linearizable, timeout_ns, |machine| {
                let machine = machine.and_then(|machine| (machine as &dyn Any).downcast_ref());
                respond(Response::Queried(machine.map(Machine::query)));
            });
        });
        // The shard cannot recall a query from an apply thread: there the handle enforces the timeout.
        if cluster.runs(at) && cluster.allows(Feature::ApplyThreads) {
            self.clear_last_deadline();
        }
    }

    pub(super) fn subscribe(&mut self, cluster: &mut Cluster, node: usize, id: GroupId) {
        self.tail(cluster, node, id, Subscription { binding: SimBinding::default(), next_index: 1, last_row: None });
    }

    fn tail(&mut self, cluster: &mut Cluster, node: usize, id: GroupId, subscription: Subscription) {
        let (binding, from) = (subscription.binding.clone(), subscription.next_index);
        self.call(cluster, ("subscribe", cluster.host_of(node, id), id), |shard, timeout_ns, respond| {
            shard.tail((id, &binding), from, timeout_ns, |entries| respond(Response::Tailed(subscription, entries)));
        });
        // The shard cannot recall a read from the disk: there the handle enforces the timeout.
        if cluster.runs(cluster.host_of(node, id)) && cluster.allows(Feature::SlowDisks) {
            self.clear_last_deadline();
        }
    }

    /// Lets one of the subscribers that are between two reads go on.
    pub(super) fn resume_subscriber(&mut self, cluster: &mut Cluster) {
        if !self.paused.is_empty() {
            let (node, id, subscription) = self.paused.swap_remove(cluster.below(self.paused.len() as u64) as usize);
            self.tail(cluster, node, id, subscription);
        }
    }

    pub(super) fn create(&mut self, cluster: &mut Cluster, at: At, id: GroupId) {
        self.call(cluster, ("create", at, id), |shard, timeout_ns, respond| {
            shard.change_groups(
                id,
                Some(0),
                timeout_ns,
                Box::new(|outcome| respond(Response::Created(outcome.is_ok()))),
            );
        });
    }

    pub(super) fn drop_group(&mut self, cluster: &mut Cluster, at: At, id: GroupId) {
        self.created.remove(&id);
        *self.drops.entry(id).or_default() += 1;
        self.call(cluster, ("drop", at, id), |shard, timeout_ns, respond| {
            shard.change_groups(id, None, timeout_ns, Box::new(|_| respond(Response::Other)));
        });
    }

    pub(super) fn place(&mut self, cluster: &mut Cluster, at: At, id: GroupId, order: &PlacementCommand) {
        tracing::debug!(?order);
        let creates = matches!(order, PlacementCommand::Create { .. });
        self.call(cluster, ("place", at, id), |shard, timeout_ns, respond| {
            shard.order(order, timeout_ns, move |outcome| respond(Response::Created(creates && outcome.is_ok())));
        });
    }

    pub(super) fn migrate(&mut self, cluster: &mut Cluster, at: At, id: GroupId, to: usize) {
        self.call(cluster, ("migrate", at, id), |shard, timeout_ns, respond| {
            shard.place_group(id, to, timeout_ns, Box::new(|_| respond(Response::Other)));
        });
    }

    pub(super) fn transfer(&mut self, cluster: &mut Cluster, at: At, id: GroupId, to: usize) {
        self.call(cluster, ("transfer", at, id), |shard, timeout_ns, respond| {
            shard.transfer(id, to as u64 + 1, timeout_ns, |_| respond(Response::Other));
        });
    }

    /// Checks the new responses, and the calls that have none.
    pub(super) fn check(&mut self, cluster: &mut Cluster) {
        while let Ok((number, response)) = self.responses.try_recv() {
            let call = self.open.remove(&number).expect("a call has one response");
            tracing::debug!(ms = cluster.now_ms(), number, ?response);
            self.on_response(cluster, &call, response);
        }
        self.open.retain(|_, call| call.boot == cluster.boot(call.node));
        for (number, call) in &self.open {
            let may_fill_hole = call.name == "subscribe" && cluster.has_restored(call.node);
            let late_ns = if may_fill_hole { REPAIR_NS_MAX } else { LATE_NS_MAX };
            let due_ns = call.deadline_ns.max(cluster.blocked_until_ns(call.node)).saturating_add(late_ns);
            assert!(cluster.now_ns <= due_ns, "{} misses its timeout: call {number}, {call:?}", call.name);
        }
    }

    fn on_response(&mut self, cluster: &mut Cluster, call: &Call, response: Response) {
        let is_undropped = call.drops == self.drops(call.id);
        match response {
            Response::Written(Write { row, .. }, Ok(Executed { committed, answer })) => {
                // `execute` has no response if its replica skipped the entry by a checkpoint.
                let is_own = answer
                    .map_or(call.name == "execute" || cluster.shared.lock().is_bare(call.id), |answer| {
                        row_of(&answer) == row
                    });
                assert!(is_own, "row {row} does not get its response: {call:?}");
                self.acknowledged.push((row, committed.first_index));
                self.answered.insert(row);
            }
            Response::Written(write, Err(SubmitError::AnswerLost(Some(committed)))) => {
                self.acknowledged.push((write.row, committed.first_index));
            }
            Response::Written(write, Err(SubmitError::Rejected(rejection))) => {
                let exists =
                    write.expects_group && is_undropped && cluster.clock_ns(call.node) < call.local_deadline_ns;
                assert!(!exists || rejection != Rejection::UnknownGroup, "unknown after its creation: {call:?}");
                self.rejected.extend((!write.is_repeated).then_some(write.row));
            }
            Response::Written(Write { row, .. }, Err(SubmitError::Fenced | SubmitError::Sealed)) => {
                self.rejected.push(row);
                self.answered.insert(row);
            }
            Response::Queried(Some((uid, rows))) => {
                let database = cluster.shared.lock();
                for (row, index) in &self.acknowledged[..call.acknowledged] {
                    let is_missed = *index > rows && database.position(*row) == Some((uid, *index));
                    assert!(!is_missed, "stale read: row {row} is missing in {call:?}");
                }
            }
            Response::Tailed(mut subscription, result) => {
                match result {
                    Ok(read) => {
                        for row in read.entries.iter().map(row_of) {
                            self.yielded.push((row, subscription.next_index, subscription.last_row.replace(row)));
                            subscription.next_index += 1;
                        }
                        if read.ends_log() {
                            return self.last_rows.extend(read.entries.iter().last().map(row_of));
                        }
                    }
                    Err(ReadError::Trimmed { first_index }) => subscription.next_index = first_index,
                    Err(ReadError::Moving | ReadError::TimedOut) => {}
                    Err(_) => return,
                }
                self.paused.push((call.node, call.id, subscription));
            }
            Response::Created(true) if is_undropped => {
                self.created.insert(call.id);
                // Only an empty group can be restored.
                if !cluster.allows(Feature::Restores) {
                    (0..cluster.nodes()).for_each(|node| _ = self.submit(cluster, &[node], call.id, false));
                }
            }
            Response::Written(..) | Response::Queried(None) | Response::Created(_) | Response::Other => {}
        }
    }

    /// Compares all outcomes with the groups' histories. A group may be dropped before any state machine has applied its
    /// last rows, so a row need not have a position.
    pub(super) fn check_histories(&self, cluster: &Cluster) {
        let database = cluster.shared.lock();
        let yielded = self.yielded.iter().map(|(row, index, _)| (*row, *index));
        for (row, index) in self.acknowledged.iter().copied().chain(yielded) {
            assert!(
                database.position(row).is_none_or(|(_, found)| found == index),
                "row {row} is not at index {index}"
            );
        }
        for (uid, index) in self.last_rows.iter().filter_map(|row| database.position(*row)) {
            assert_eq!(database.history(uid).len() as u64, index, "a subscription ends before its log");
        }
        for row in &self.rejected {
            assert_eq!(database.position(*row), None, "row {row} was rejected");
        }
        for (row, _, before) in &self.yielded {
            if let Some(((uid, _), (earlier, _))) =
                database.position(*row).zip(before.and_then(|row| database.position(row)))
            {
                assert_eq!(uid, earlier, "spliced subscription: row {row} follows {before:?} of another group");
            }
        }
    }
}

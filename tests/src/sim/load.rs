//! The workload: closed-loop clients that propose at the presumed leader and record the outcomes in the history.

use std::sync::{Arc, Mutex};

use synod::error::{ProposeError, Rejection};
use synod::limits::POSITIONS_MAX;
use synod::propose::{Epoch, Outcome};
use synod::simulation::SimShard;
use synod::{Entries, Executed, GroupId, NodeId, RequestId, SubmitError};

use super::machine::answer_to;
use super::observe::{Observer, entry_of, payload};
use super::plan::{MS, Plan, S, pick};
use super::reads::Reads;
use crate::check::history::{self, AppendId};
use crate::disk::Dice;

/// How many committed session batches a client keeps for retries: more than a group remembers positions for.
const COMMITTED_MAX: usize = 10;
/// The approximate maximum number of parts of a large entry.
pub(super) const PARTS: usize = 12;
/// The client's request timeout.
const TIMEOUT_NS: u64 = 3 * S;

/// How long a client retries a request id, which may be much longer than the group remembers it.
const RETRY_NS: u64 = 10 * S;

/// How a client proposes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    /// Each proposal is independent.
    Plain,
    /// In a session, one at a time, each retried until its outcome is known.
    Session,
    /// Through an ordered handle.
    Ordered,
    /// Submitted at any node, which forwards to the leader.
    Submitted,
}

/// A proposal in flight.
#[derive(Clone, Debug)]
struct Proposal {
    ticket: u64,
    mode: Mode,
    group: GroupId,
    /// Its operation in the history; `None` for a retry of a proposal that is already committed.
    append: Option<AppendId>,
    /// The node that it was sent to.
    node: usize,
    entry: Vec<u8>,
    since_ns: u64,
    /// Its sequence number, in a session.
    sequence: u64,
    /// Set for a retry of a committed proposal: the original index.
    committed_at: Option<u64>,
    /// Set if it has a request id: the time of the first attempt.
    identified_ns: Option<u64>,
    request_id: Option<RequestId>,
}

impl Proposal {
    /// Whether a request is retried now. Where ids expire soon, every other one waits until the group may have forgotten it.
    fn is_due(&self, plan: &Plan, now_ns: u64) -> bool {
        let is_late = plan.id_seconds * S < RETRY_NS && payload(&self.entry).is_multiple_of(2);
        !is_late || self.since_ns + plan.id_seconds * S * 5 / 4 <= now_ns
    }
}

/// The state of a client's session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SessionState {
    None,
    /// An open request is in flight.
    Opening {
        ticket: u64,
        node: usize,
        since_ns: u64,
    },
    /// Open, with this session id.
    Open(u64),
}

#[derive(Debug)]
struct Client {
    mode: Mode,
    /// The group of its session or ordered handle. Other clients pick a random group each time.
    group: GroupId,
    /// The presumed leader of each group.
    leaders: Vec<usize>,
    in_flight: Vec<Proposal>,
    /// A session proposal with an unknown outcome, to be retried.
    retry: Option<Proposal>,
    sequence: u64,
    session: SessionState,
    /// The tickets of session proposals that have timed out.
    overdue: Vec<u64>,
    /// A late response to an overdue ticket has reported that the session expired.
    has_heard_expiry: bool,
    /// The last committed batches of its session: sequence, index, entry.
    settled: Vec<(u64, u64, Vec<u8>)>,
    /// Its ordered handle: id, epoch, and the node that issued it.
    handle: Option<(u64, Epoch, usize)>,
    /// Groups that the client also appends to at random, outside its session or handle.
    probes: Vec<GroupId>,
    /// Requests with ids that are due for a retry.
    requests: Vec<Proposal>,
}

/// A ticket and the outcome that a shard reported for it.
pub type Response = (u64, Outcome);

/// All clients.
#[derive(Debug)]
pub struct Load {
    clients: Vec<Client>,
    responses: Arc<Mutex<Vec<Response>>>,
    next_ticket: u64,
    next_payload: u64,
    next_handle: u64,
    unknown: u64,
    /// Each batch that was sent in a session: its group, and the length of the group's log at that time.
    session_batches: Vec<(GroupId, u64)>,
    /// The read workload.
    pub reads: Reads,
    /// Outcome counts, by name.
    pub outcomes: std::collections::BTreeMap<&'static str, u64>,
}

/// The result of one client step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The client sent a request to this node, for this group.
    Proposed(usize, GroupId),
    /// The client sent nothing.
    Waits,
}

impl Load {
    /// The clients of a plan.
    pub fn new(plan: &Plan, dice: &mut Dice) -> Self {
        let ways = [Mode::Plain, Mode::Plain, Mode::Session, Mode::Ordered];
        let client = |_| Client {
            mode: ways[dice.below(ways.len())],
            group: 1 + dice.below(plan.groups as usize) as u64,
            leaders: (0..plan.groups).map(|_| dice.below(plan.nodes)).collect(),
            in_flight: Vec::new(),
            retry: None,
            sequence: 0,
            session: SessionState::None,
            overdue: Vec::new(),
            has_heard_expiry: false,
            settled: Vec::new(),
            handle: None,
            probes: Vec::new(),
            requests: Vec::new(),
        };
        Self {
            clients: (0..plan.clients).map(client).collect(),
            responses: Arc::default(),
            next_ticket: 1,
            next_payload: 1,
            next_handle: 1,
            unknown: 0,
            session_batches: Vec::new(),
            reads: Reads::new(plan.groups),
            outcomes: Default::default(),
        }
    }

    /// Spreads all groups over the clients as extra targets, so that each group gets appends.
    pub fn probe(&mut self, plan: &Plan) {
        for group in 1..=plan.groups {
            self.clients[group as usize % plan.clients].probes.push(group);
        }
    }

    /// Makes this group the only extra target: a slow client that picks among many groups may miss one for a long time.
    pub fn probe_only(&mut self, group: GroupId) {
        self.clients.iter_mut().for_each(|client| client.probes = vec![group]);
    }

    /// Stops retrying the batches that are committed so far.
    pub fn forget_committed(&mut self) {
        self.clients.iter_mut().for_each(|client| client.settled.clear());
    }

    /// Whether a client has an entry of more than `bytes` in flight, or may retry one.
    pub fn has_entry_over(&self, bytes: usize) -> bool {
        self.clients.iter().any(|client| {
            client.in_flight.iter().chain(&client.retry).any(|proposal| proposal.entry.len() > bytes)
                || client.settled.iter().any(|(.., entry)| entry.len() > bytes)
        })
    }

    /// Lets a client propose if its window allows. `shard` returns a group's shard on a running node.
    pub fn step<'a>(
        &mut self,
        at: usize,
        now_ns: u64,
        plan: &Plan,
        dice: &mut Dice,
        observer: &mut Observer,
        shard: impl FnOnce(usize, GroupId) -> Option<&'a mut SimShard>,
    ) -> Result<Step, String> {
        let client = &mut self.clients[at];
        // Half of the steps probe a group that may have no other client.
        let probe = if dice.below(2) == 0 || client.probes.is_empty() {
            None
        } else {
            Some(client.probes[dice.below(client.probes.len())])
        };
        let mode = if probe.is_some() { Mode::Plain } else { client.mode };
        // Probes are not submitted: at a node that was given up they would wait for the timeout, and too few would
        // commit.
        let may_submit = mode == Mode::Plain && probe.is_none() && plan.submit_percent > 0;
        let submits = may_submit && (dice.below(100) as u64) < plan.submit_percent;
        let mode = if submits { Mode::Submitted } else { mode };
        let window = if mode == Mode::Session { 1 } else { plan.window };
        if client.in_flight.iter().filter(|proposal| proposal.mode == mode).count() >= window {
            let oldest = client.in_flight.iter().min_by_key(|proposal| proposal.since_ns).expect("the window is not 0");
            if oldest.since_ns + TIMEOUT_NS < now_ns {
                // The response may never come: time out with an unknown outcome.
                let ticket = oldest.ticket;
                client.overdue.extend((oldest.mode == Mode::Session).then_some(ticket));
                self.resolve(ticket, Err(ProposeError::Unknown), None, now_ns, plan, dice, observer);
            }
            return Ok(Step::Waits);
        }
        for late in client.requests.extract_if(.., |of| of.identified_ns.is_some_and(|ns| ns + RETRY_NS < now_ns)) {
            late.append.into_iter().for_each(|of| observer.appended(late.group, now_ns, of, history::Outcome::Unknown));
        }
        let repeated = client.requests.iter().rposition(|request| submits && request.is_due(plan, now_ns));
        let repeated_in = repeated.map(|at| client.requests[at].group);
        let group = match (probe.or(repeated_in), mode) {
            (Some(group), _) => group,
            (None, Mode::Plain | Mode::Submitted) => 1 + dice.below(plan.groups as usize) as u64,
            (None, Mode::Session | Mode::Ordered) => client.group,
        };
        // Occasionally tries a random node instead of the presumed leader.
        let presumed_leader = &mut client.leaders[group as usize - 1];
        if dice.below(16) == 0 {
            *presumed_leader = dice.below(plan.nodes);
        }
        let handle = client.handle.filter(|_| mode == Mode::Ordered);
        let node = if submits { dice.below(plan.nodes) } else { handle.map_or(*presumed_leader, |(.., node)| node) };
        let Some(shard) = shard(node, group) else {
            *presumed_leader = dice.below(plan.nodes);
            client.handle = None;
            return Ok(Step::Waits);
        };
        let mut session = None;
        if mode == Mode::Session {
            match client.session {
                SessionState::Open(id) => session = Some(id),
                SessionState::Opening { since_ns, .. } if now_ns <= since_ns + TIMEOUT_NS => return Ok(Step::Waits),
                SessionState::None | SessionState::Opening { .. } => {
                    let (ticket, responses) = (self.next_ticket, Arc::clone(&self.responses));
                    self.next_ticket += 1;
                    client.session = SessionState::Opening { ticket, node, since_ns: now_ns };
                    shard.open_session(group, move |outcome| {
                        responses.lock().expect("no holder panics").push((ticket, outcome));
                    });
                    return Ok(Step::Proposed(node, group));
                }
            }
        }
        if mode == Mode::Ordered && client.handle.is_none() {
            let Some(epoch) = shard.epoch(group) else {
                *presumed_leader = dice.below(plan.nodes);
                return Ok(Step::Waits);
            };
            client.handle = Some((self.next_handle, epoch, node));
            self.next_handle += 1;
        }
        let handle = client.handle.filter(|_| mode == Mode::Ordered).map(|(handle, epoch, _)| (handle, epoch));
        let repeats =
            mode == Mode::Session && client.retry.is_none() && !client.settled.is_empty() && dice.below(12) == 0;
        let proposal =
            match client.retry.take_if(|_| mode == Mode::Session).or_else(|| Some(client.requests.remove(repeated?))) {
                Some(proposal) => Proposal { node, ticket: self.next_ticket, since_ns: now_ns, ..proposal },
                None if repeats => {
                    let (sequence, index, entry) = client.settled[dice.below(client.settled.len())].clone();
                    let (ticket, committed_at) = (self.next_ticket, Some(index));
                    Proposal {
                        ticket,
                        mode,
                        group,
                        append: None,
                        node,
                        entry,
                        since_ns: now_ns,
                        sequence,
                        committed_at,
                        identified_ns: None,
                        request_id: None,
                    }
                }
                None => {
                    let payload = self.next_payload;
                    self.next_payload += 1;
                    // `submit` does not accept multi-part entries.
                    let is_large = plan.part_bytes > 0 && (dice.below(100) as u64) < plan.large_percent && !submits;
                    let bytes = if is_large {
                        2 * plan.part_bytes + 1 + dice.below(PARTS * plan.part_bytes)
                    } else {
                        8 + dice.below(plan.entry_bytes_max)
                    };
                    let entry = entry_of(payload, bytes);
                    let named = handle.map(|(handle, _)| handle as u32);
                    let append = observer.history(group).append(now_ns, at as u32, named, payload);
                    let append = Some(append.map_err(|full| full.to_string())?);
                    client.sequence += u64::from(mode == Mode::Session);
                    let (ticket, sequence) = (self.next_ticket, client.sequence);
                    let has_id = submits && plan.id_percent > 0 && (dice.below(100) as u64) < plan.id_percent;
                    let (since_ns, identified_ns) = (now_ns, has_id.then_some(now_ns));
                    Proposal {
                        ticket,
                        mode,
                        group,
                        append,
                        node,
                        entry,
                        since_ns,
                        sequence,
                        committed_at: None,
                        identified_ns,
                        request_id: has_id.then(|| shard.new_request_id(group, observer.log_len(group) + 1, payload)),
                    }
                }
            };
        self.next_ticket += 1;
        let (ticket, responses) = (proposal.ticket, Arc::clone(&self.responses));
        let session = session.map(|id| (id, proposal.sequence));
        self.session_batches.extend(session.map(|_| (group, observer.log_len(group))));
        let entries = Entries::one(&proposal.entry).expect("it is small");
        let respond = move |outcome| responses.lock().expect("no holder panics").push((ticket, outcome));
        if submits {
            let (entry, timeout_ns) = (proposal.entry.clone(), pick(dice, &[20 * MS, S, 2 * S]));
            let id = proposal.request_id;
            shard.submit(group, id, entries, timeout_ns, move |submitted| respond(as_outcome(&entry, submitted)));
        } else {
            shard.propose(group, entries, session, handle, respond);
        }
        client.in_flight.push(proposal);
        Ok(Step::Proposed(node, group))
    }

    /// The number of appends acknowledged as committed.
    pub fn acknowledged(&self) -> u64 {
        ["committed", "duplicate"].iter().filter_map(|name| self.outcomes.get(name)).sum()
    }

    /// The number of proposals that were reported as unknown, or were in flight when their node exited.
    pub fn unknown(&self) -> u64 {
        self.unknown
    }

    /// How many session batches were sent to a group after `index` was committed. Retries and batches of expired
    /// sessions take WAL space without adding an entry.
    pub fn session_batches_after(&self, group: GroupId, index: u64) -> u64 {
        self.session_batches.iter().filter(|(of, length)| *of == group && *length >= index).count() as u64
    }

    /// Processes the outcomes reported since the last call. `applied` returns a group's applied index on the reporting
    /// node.
    pub fn take_outcomes(
        &mut self,
        now_ns: u64,
        plan: &Plan,
        dice: &mut Dice,
        observer: &mut Observer,
        applied: impl Fn(GroupId) -> u64,
    ) {
        let responses = std::mem::take(&mut *self.responses.lock().expect("no holder panics"));
        for (ticket, outcome) in responses {
            self.unknown += u64::from(outcome == Err(ProposeError::Unknown));
            if outcome == Err(ProposeError::SessionExpired)
                && let Some(proposal) = self.in_flight(ticket)
            {
                observer.expired(proposal.group, payload(&proposal.entry), applied(proposal.group));
            }
            if outcome == Err(ProposeError::SessionExpired) {
                self.clients.iter_mut().for_each(|client| client.has_heard_expiry |= client.overdue.contains(&ticket));
            }
            let leader = match outcome {
                Err(ProposeError::Rejected(Rejection::NotLeader { leader })) => leader,
                _ => None,
            };
            self.resolve(ticket, outcome, leader, now_ns, plan, dice, observer);
        }
    }

    fn in_flight(&self, ticket: u64) -> Option<&Proposal> {
        self.clients.iter().flat_map(|client| &client.in_flight).find(|proposal| proposal.ticket == ticket)
    }

    /// Resolves the requests in flight at an exited node as unknown.
    pub fn node_ended(&mut self, node: usize, now_ns: u64, plan: &Plan, dice: &mut Dice, observer: &mut Observer) {
        self.reads.node_ended(node);
        // The callbacks of a shard that is gone are never called.
        self.responses.lock().expect("no holder panics").clear();
        let of_node = |client: &Client| -> Vec<u64> {
            client.in_flight.iter().filter(|proposal| proposal.node == node).map(|proposal| proposal.ticket).collect()
        };
        let tickets: Vec<u64> = self.clients.iter().flat_map(of_node).collect();
        self.unknown += tickets.len() as u64;
        for ticket in tickets {
            self.resolve(ticket, Err(ProposeError::Unknown), None, now_ns, plan, dice, observer);
        }
        for client in &mut self.clients {
            if matches!(client.session, SessionState::Opening { node: of, .. } if of == node) {
                client.session = SessionState::None;
            }
        }
    }

    /// Handles the response to a request to open a session.
    fn on_session_opened(
        &mut self,
        ticket: u64,
        outcome: Outcome,
        leader: Option<NodeId>,
        plan: &Plan,
        dice: &mut Dice,
    ) {
        let is_asking =
            |client: &&mut Client| matches!(client.session, SessionState::Opening { ticket: of, .. } if of == ticket);
        let Some(client) = self.clients.iter_mut().find(is_asking) else { return };
        client.session = match outcome {
            Ok(opened) => {
                *self.outcomes.entry("session opened").or_default() += 1;
                (client.sequence, client.settled) = (0, Vec::new());
                (client.overdue, client.has_heard_expiry) = (Vec::new(), false);
                SessionState::Open(opened.slot)
            }
            Err(_) => {
                client.leaders[client.group as usize - 1] = match leader {
                    Some(node) => node as usize - 1,
                    None => dice.below(plan.nodes),
                };
                SessionState::None
            }
        };
    }

    /// Occasionally abandons the client's session, or closes it without waiting for the outcome. A client with a
    /// pending proposal keeps its session.
    pub fn maybe_leave<'a>(
        &mut self,
        at: usize,
        dice: &mut Dice,
        shard: impl FnOnce(usize, GroupId) -> Option<&'a mut SimShard>,
    ) -> Option<(usize, GroupId)> {
        let client = &mut self.clients[at];
        let SessionState::Open(id) = client.session else { return None };
        if client.retry.is_some()
            || client.in_flight.iter().any(|proposal| proposal.mode == Mode::Session)
            || dice.below(20) > 0
        {
            return None;
        }
        let (group, choice) = (client.group, dice.below(3));
        if choice < 2 {
            client.session = SessionState::None;
        }
        if choice == 0 {
            return None;
        }
        let node = client.leaders[group as usize - 1];
        shard(node, group)?.close_session(group, id, |_| ());
        *self.outcomes.entry("session closed").or_default() += 1;
        Some((node, group))
    }

    #[allow(clippy::too_many_arguments)]
    fn resolve(
        &mut self,
        ticket: u64,
        outcome: Outcome,
        leader: Option<NodeId>,
        now_ns: u64,
        plan: &Plan,
        dice: &mut Dice,
        observer: &mut Observer,
    ) {
        let found = self.clients.iter_mut().find_map(|client| {
            let at = client.in_flight.iter().position(|proposal| proposal.ticket == ticket)?;
            let proposal = client.in_flight.remove(at);
            Some((client, proposal))
        });
        let Some((client, proposal)) = found else {
            return self.on_session_opened(ticket, outcome, leader, plan, dice);
        };
        let (name, noted) = match outcome {
            Ok(committed) => ("committed", history::Outcome::Committed { index: committed.first_index }),
            Err(ProposeError::Duplicate) => ("duplicate", history::Outcome::Duplicate),
            Err(ProposeError::Rejected(Rejection::Overloaded { .. })) => ("overloaded", history::Outcome::Rejected),
            Err(ProposeError::Rejected(_)) => ("rejected", history::Outcome::Rejected),
            Err(ProposeError::Superseded) => ("superseded", history::Outcome::Superseded),
            Err(ProposeError::OutOfSession) => ("out of session", history::Outcome::Unknown),
            Err(ProposeError::SessionExpired) => ("session expired", history::Outcome::Unknown),
            Err(ProposeError::Unknown) => ("unknown", history::Outcome::Unknown),
            Err(error) => panic!("the simulator does not model this outcome: {error:?}"),
        };
        let name = if proposal.committed_at.is_some() { "said again" } else { name };
        if proposal.mode == Mode::Submitted {
            let name = if name == "duplicate" { "submitted, answer lost" } else { "submitted" };
            *self.outcomes.entry(name).or_default() += 1;
        }
        *self.outcomes.entry(name).or_default() += 1;
        let Proposal { node, group, mode, since_ns, .. } = proposal;
        tracing::trace!(node = node + 1, group, ?mode, since_ns, now_ns, ?outcome, "a proposal has ended");
        if let Some(wrong) = client.wrong(&proposal, outcome) {
            let (group, entry) = (proposal.group, payload(&proposal.entry));
            let proposal = Proposal { entry: Vec::new(), ..proposal.clone() };
            observer.wrong(format!("group {group}: payload {entry}, {proposal:?} in {:?}: {wrong}", client.session));
        }
        if let Ok(committed) = outcome {
            self.reads.acknowledged(proposal.group, committed.first_index);
            let is_applied = observer.position(proposal.node, proposal.group) >= committed.first_index;
            if plan.apply_ns > 0 && !plan.is_witness(proposal.node) && !is_applied {
                observer.wrong(format!("group {}: {committed:?} is reported before it is applied", proposal.group));
            }
        }
        if outcome.is_err() {
            // A client may send more through an ordered handle before it sees the rejection.
            if proposal.mode == Mode::Ordered && dice.below(3) > 0 {
                client.handle = None;
            }
            client.leaders[proposal.group as usize - 1] = match leader {
                Some(node) => node as usize - 1,
                None => dice.below(plan.nodes),
            };
        }
        let expired = outcome == Err(ProposeError::SessionExpired);
        let is_open = !matches!(outcome, Ok(_) | Err(ProposeError::Duplicate));
        let is_repeated = proposal.identified_ns.is_some_and(|first_ns| first_ns < proposal.since_ns);
        if proposal.identified_ns.is_some() && outcome == Err(ProposeError::OutOfSession) {
            // The id has expired. An earlier attempt may have taken effect, so the outcome stays unknown.
        } else if proposal.identified_ns.is_some() && proposal.append.is_some() && is_open {
            // A rejection applies to one attempt only, so it is final only for the first attempt.
            if is_repeated || outcome == Err(ProposeError::Unknown) {
                return client.requests.push(proposal);
            }
        } else if let (Some(_), Ok(committed)) = (proposal.identified_ns, outcome)
            && dice.below(4) == 0
        {
            client.requests.push(Proposal {
                append: None,
                committed_at: Some(committed.first_index),
                ..proposal.clone()
            });
        }
        let Some(append) = proposal.append else {
            if expired {
                client.session = SessionState::None;
            }
            return;
        };
        let settled = matches!(outcome, Ok(_) | Err(ProposeError::Duplicate));
        // After `SessionExpired` a client may still retry: the proposal can no longer take effect.
        let gives_up = expired && dice.below(3) == 0;
        // An entry may always take longer than the client's timeout. Retrying it forever would starve the group's other
        // clients.
        let is_in_vain =
            proposal.mode == Mode::Session && client.has_heard_expiry && outcome == Err(ProposeError::Unknown);
        let gives_up = gives_up || is_in_vain;
        if proposal.mode == Mode::Session && !settled && !gives_up {
            client.retry = Some(proposal);
            return;
        }
        observer.appended(proposal.group, now_ns, append, noted);
        if gives_up {
            client.session = SessionState::None;
        } else if let (Mode::Session, Ok(committed)) = (proposal.mode, outcome) {
            client.settled.push((proposal.sequence, committed.first_index, proposal.entry));
            if client.settled.len() > COMMITTED_MAX {
                client.settled.remove(0);
            }
        }
    }
}

/// # Panics
/// If the response differs from the one that the state machines compute.
fn as_outcome(entry: &[u8], submitted: Result<Executed, SubmitError>) -> Outcome {
    match submitted {
        Ok(Executed { committed, answer }) => {
            assert_eq!(answer, Some(answer_to(committed.first_index, entry)), "the answer to a submitted entry");
            Ok(committed)
        }
        Err(SubmitError::Rejected(rejection)) => Err(rejection.into()),
        Err(SubmitError::AnswerLost(_)) => Err(ProposeError::Duplicate),
        Err(SubmitError::IdExpired) => Err(ProposeError::OutOfSession),
        Err(SubmitError::Unknown) => Err(ProposeError::Unknown),
        Err(error) => panic!("{error}"),
    }
}

impl Client {
    /// Checks the outcome of a session batch or a retried request, and describes any violation.
    fn wrong(&self, proposal: &Proposal, outcome: Outcome) -> Option<String> {
        let behind = self.sequence - proposal.sequence.min(self.sequence);
        let known = behind < POSITIONS_MAX as u64;
        match (outcome, proposal.committed_at) {
            (Ok(committed), Some(index)) if committed.first_index != index => {
                Some(format!("it was committed at index {index}, not at {}", committed.first_index))
            }
            _ if proposal.mode != Mode::Session => None,
            (Err(ProposeError::OutOfSession), _) => Some("it follows what was committed".into()),
            (Ok(_), Some(_)) if !known => Some("so old a position is not remembered".into()),
            (Err(ProposeError::Duplicate), _) if known => Some("its position is remembered".into()),
            _ => None,
        }
    }
}

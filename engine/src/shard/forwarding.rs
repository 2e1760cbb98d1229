//! Forwards entries submitted at any node to the leader: `docs/internals/forwarding.md`.
//!
//! Each group has a [`submitter`] that sends batches to the leader, deduplicated by its own session or by [request
//! ids](identified). Each transmission of a batch is an *attempt*, and the leader's reply is its *verdict*. The state
//! machine's responses come from the local replica or, without one, from replicas that watch the session ([`serving`]).
//! This file finds the leader and sends and receives the messages.
//!
//! Invariants:
//! - Any message may be lost. A loss delays a submission or loses its response, but never applies it twice.
//! - `Forwarding::bytes` is the sum over all submitters.

mod identified;
pub(crate) mod serving;
pub(crate) mod submission;
pub(crate) mod submitter;

use std::collections::{BTreeMap, BTreeSet};

use synod_transport::frame::append_frame_with;
use synod_transport::outbox::Chunk;

use self::submission::Submission;
use self::submitter::{Route, Submitter};
use super::Shard;
use crate::api::batch::Entries;
use crate::api::limits::{GROUP_QUEUE_BYTES_MAX, PEER_OUTBOX_BYTES_MAX, SHARD_QUEUE_BYTES_MAX};
use crate::api::outcome::{GroupId, NodeId, Overload, Rejection};
use crate::api::submit::SubmitError;
use crate::codec::wire::Malformed;
use crate::codec::wire::forwarding::{FORWARDING, ForwardMessage, Position, Verdict, unpack_answers};
use crate::state::placements::Assignment;

/// Timeout for a verdict, after which the attempt is retried, and for state machine responses from other nodes.
const RESPONSE_NS: u64 = 1_000_000_000;
/// Interval between leader lookups on a node that follows no leader.
const LOCATE_NS: u64 = 20_000_000;

/// The node that a submitter runs on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    Here,
    /// The peer on this connection. Not a node id, because a restarted peer reuses attempt numbers.
    Peer(u64),
}

/// A group and a submitter number. Submitter 0 takes new submissions. The others migrated from another shard, and are
/// dropped once drained.
type Key = (GroupId, u64);

#[derive(Default)]
pub(crate) struct Forwarding {
    submitters: BTreeMap<Key, Submitter>,
    /// The submitters that have submissions, and the submitters to step in this turn.
    active: BTreeSet<Key>,
    due: BTreeSet<Key>,
    bytes: usize,
    /// The last number assigned to an attempt or a submitter.
    number: u64,
    /// Verdicts on this shard's own attempts.
    verdicts: Vec<(GroupId, u64, Verdict)>,
    /// The number of callers completed in this turn, and the creation time of the last completed batch.
    answered: (u32, u64),
    /// The session that a peer watches, by group and connection.
    watches: BTreeMap<(GroupId, u64), u64>,
}

impl Forwarding {
    pub(super) fn is_busy(&self) -> bool {
        !self.active.is_empty()
    }

    pub(super) fn wants_turn(&self) -> bool {
        !self.due.is_empty() || !self.verdicts.is_empty()
    }

    /// Memory used by submissions.
    #[cfg(feature = "simulation")]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The groups with outstanding submissions.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.active.iter().map(|(group, _)| *group)
    }

    pub(super) fn take_answered(&mut self) -> (u32, u64) {
        std::mem::take(&mut self.answered)
    }

    /// Schedules all active submitters, to check for timeouts and leader changes.
    pub(super) fn tick(&mut self) {
        debug_assert_eq!(self.bytes, self.submitters.values().map(Submitter::bytes).sum::<usize>());
        self.due.extend(&self.active);
    }

    pub(super) fn forget_connection(&mut self, connection: u64) {
        self.watches.retain(|(_, of), _| *of != connection);
    }

    /// Passes an event to all of a group's submitters, and schedules them.
    fn notify(&mut self, group: GroupId, mut event: impl FnMut(&mut Submitter)) {
        for (key, submitter) in self.submitters.range_mut((group, 0)..=(group, u64::MAX)) {
            self.bytes -= submitter.bytes();
            event(submitter);
            self.bytes += submitter.bytes();
            self.due.insert(*key);
        }
    }

    fn on_answers(&mut self, group: GroupId, batch: (u64, u64), position: Position, mut answers: Vec<Option<Vec<u8>>>) {
        let mut answered = self.answered;
        self.notify(group, |submitter| {
            if let Some((callers, made_ns)) = submitter.on_answers(batch, position, &mut answers) {
                answered = (answered.0 + callers, made_ns);
            }
        });
        self.answered = answered;
    }

    /// The submitter, if any, that awaits the responses to a batch applied here.
    fn watcher_of(&mut self, group: GroupId, session: u64, sequence: u64, position: Position) -> Option<Origin> {
        let keys = (group, 0)..=(group, u64::MAX);
        if self.submitters.range_mut(keys.clone()).any(|(_, of)| of.on_chosen(session, sequence, position)) {
            return Some(Origin::Here);
        }
        self.watches.range(keys).find(|(_, of)| **of == session).map(|((_, connection), _)| Origin::Peer(*connection))
    }

    /// Takes over the submitter of a group that migrated from another shard.
    pub(super) fn adopt(&mut self, group: GroupId, mut submitter: Submitter) {
        self.number += 1;
        submitter.note_moved();
        self.bytes += submitter.bytes();
        assert!(!self.submitters.contains_key(&(group, self.number)));
        self.submitters.insert((group, self.number), submitter);
        self.active.insert((group, self.number));
    }

    /// Fails all submissions because the node is stopping.
    pub(super) fn fail_all(&mut self) {
        self.submitters.values_mut().for_each(|submitter| submitter.fail_all(Rejection::Stopping.into()));
        *self = Self { number: self.number, ..Self::default() };
    }
}

impl Shard {
    pub(super) fn submit_entries(&mut self, group: GroupId, mut submission: Submission) {
        let config = &self.made.maker.config;
        let idle_ns = config.session_idle_seconds.saturating_mul(1_000_000_000);
        if submission.id.is_some() {
            // A retry must not arrive after the group has expired the request id.
            let last_ns = self.now_ns.saturating_add(config.request_id_seconds.saturating_mul(500_000_000));
            submission.deadline_ns = submission.deadline_ns.min(last_ns);
        }
        let Forwarding { submitters, active, due, bytes, .. } = &mut self.forwarding;
        let submitter = submitters.entry((group, 0)).or_default();
        if submitter.is_idle() {
            active.insert((group, 0));
        }
        due.insert((group, 0));
        if self.stopping {
            submission.fail(Rejection::Stopping.into());
        } else if submitter.bytes() + submission.bytes() > GROUP_QUEUE_BYTES_MAX {
            submission.fail(Overload::Group.rejection().into());
        } else if *bytes + submission.bytes() > SHARD_QUEUE_BYTES_MAX {
            submission.fail(Overload::Memory.rejection().into());
        } else {
            *bytes += submission.bytes();
            submitter.push(submission, self.now_ns, idle_ns);
        }
    }

    /// Sends the attempts that are due. Called once per turn.
    pub(super) fn step_submitters(&mut self) {
        let now_ns = self.now_ns;
        for (group, attempt, verdict) in std::mem::take(&mut self.forwarding.verdicts) {
            self.forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
        }
        if self.proposals.refill.wait(now_ns).is_some() {
            return;
        }
        for key in std::mem::take(&mut self.forwarding.due) {
            let Some(mut submitter) = self.forwarding.submitters.remove(&key) else { continue };
            self.forwarding.bytes -= submitter.bytes();
            let (group, home) = (key.0, self.placement.shard(key.0));
            if home != self.shard.0 && self.groups.find(group).is_none() {
                self.forwarding.active.remove(&key);
                if !submitter.is_idle() {
                    self.pass_submitter(group, home, submitter);
                }
                continue;
            }
            self.step_submitter(group, &mut submitter);
            debug_assert!(!submitter.is_idle() || submitter.bytes() == 0);
            if submitter.is_idle() {
                self.forwarding.active.remove(&key);
            }
            if !submitter.is_idle() || key.1 == 0 && submitter.session().is_some() {
                self.forwarding.bytes += submitter.bytes();
                self.forwarding.submitters.insert(key, submitter);
            }
        }
    }

    fn step_submitter(&mut self, group: GroupId, submitter: &mut Submitter) {
        let (now_ns, timeout_ns) = (self.now_ns, self.timeouts.scaled(RESPONSE_NS));
        if self.groups.find(group).is_none() && self.not_here(group) == Rejection::UnknownGroup {
            return submitter.fail_all(Rejection::UnknownGroup.into());
        }
        let at = self.groups.find(group).filter(|_| !self.is_witness());
        submitter.identified.finish(
            |committed| at.is_none_or(|at| self.has_applied(at, committed)),
            |committed| self.recall_answers(at?, committed),
        );
        let copy = at.map(|at| &self.groups[at]);
        let (has_copy, votes) = (copy.is_some(), copy.is_some_and(|copy| copy.replica.votes()));
        submitter.end_lost(|session, sequence, since_ns| match copy {
            Some(copy) => copy.apply.sessions.has_committed(session ^ copy.kind.session_mark(), sequence, 1),
            None => since_ns + timeout_ns <= now_ns,
        });
        submitter.expire(now_ns);
        if submitter.is_idle() {
            return;
        }
        // During a replica move, the local replica may be removed before it applies a batch, or skip the batch by
        // restoring a checkpoint.
        let is_moving = self.assignment_of(group).is_some_and(|assignment| !(votes && assignment.wants(self.node)));
        if !has_copy || is_moving {
            self.have_watched(group, submitter);
        }
        let route = match self.route(group, submitter) {
            Some(Ok(route)) => route,
            Some(Err(error)) => return submitter.fail_queue(error),
            None => return submitter.note_no_route(),
        };
        // Leave half of the outbox for replication.
        while route.peer.is_none_or(|(peer, _)| self.peers[peer].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2)
            && let Some((attempt, entries)) =
                submitter.next_attempt(route, self.forwarding.number + 1, now_ns, timeout_ns)
        {
            self.forwarding.number += 1;
            match route.peer {
                Some((peer, _)) => self.send_forwarding_with(peer, group, &ForwardMessage::Propose(attempt), &entries),
                None => self.take_attempt(Origin::Here, group, attempt, entries),
            }
        }
    }

    /// The group's assignment to nodes in the local catalog, if it has one.
    pub(super) fn assignment_of(&self, group: GroupId) -> Option<&Assignment> {
        self.directory_of(group).and_then(|(_, directory)| directory.assignment(group))
    }

    /// The nodes that the group is assigned to.
    pub(super) fn holders_of(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        self.assignment_of(group).into_iter().flat_map(|assignment| assignment.holders()).map(|holder| holder.node)
    }

    /// The peers that have a replica of a group, whether this node has one or not.
    fn replicas_of(&self, group: GroupId) -> Vec<usize> {
        match (self.groups.find(group), self.directory_of(group)) {
            (Some(at), _) => self.sharers(at),
            (None, Some((place, _))) => self.holders_of(group).filter_map(|node| self.peer_on(place, node)).collect(),
            (None, None) => Vec::new(),
        }
    }

    /// Asks the connected replicas to report the responses for a submitter's session.
    fn have_watched(&mut self, group: GroupId, submitter: &mut Submitter) {
        let Some(session) = submitter.session() else { return };
        let connection = |peer: usize| {
            let of = &self.peers[peer];
            Some((peer, of.connection.filter(|_| of.fitness.takes_forwarding())?))
        };
        let connected: Vec<(usize, u64)> = self.replicas_of(group).into_iter().filter_map(connection).collect();
        for (peer, _) in connected.iter().filter(|(_, connection)| !submitter.watching.contains(connection)) {
            self.send_forwarding(*peer, group, &ForwardMessage::Watch { session });
        }
        submitter.watching = connected.into_iter().map(|(_, connection)| connection).collect();
    }

    /// The route to the group's leader, if known. A voter knows its leader; any other node asks the replicas.
    fn route(&mut self, group: GroupId, submitter: &mut Submitter) -> Option<Result<Route, SubmitError>> {
        if let Some(epoch) = self.leads_at(group) {
            return Some(Ok(Route { peer: None, epoch }));
        }
        let (peer, epoch) = match self.groups.find(group).filter(|at| self.groups[*at].replica.votes()) {
            Some(at) => {
                let ballot = self.groups[at].replica.leader()?;
                (self.peer_of(at, ballot.member)?, ballot.pack())
            }
            None => self.locate(group, submitter)?,
        };
        let of = &self.peers[peer];
        let connection = of.connection.filter(|_| of.is_up())?;
        let route = Route { peer: Some((peer, connection)), epoch };
        self.is_upgraded(peer).map(|is| if is { Ok(route) } else { Err(SubmitError::NeedsUpgrade(of.node)) })
    }

    /// Whether the peer supports forwarding (releases after 3b0b169). `None` until its first heartbeat on the
    /// connection.
    pub(super) fn is_upgraded(&self, peer: usize) -> Option<bool> {
        let of = &self.peers[peer];
        let is_upgraded = of.fitness.takes_forwarding();
        (is_upgraded || of.is_up() && of.beat_sent_ns > 0).then_some(is_upgraded)
    }

    fn locate(&mut self, group: GroupId, submitter: &mut Submitter) -> Option<(usize, u64)> {
        let replicas = self.replicas_of(group);
        let is_on = |peer: &&usize, node| self.peers[**peer].node == node && self.peers[**peer].is_up();
        if let Some((node, epoch)) = submitter.located
            && let Some(peer) = replicas.iter().find(|peer| is_on(peer, node))
        {
            return Some((*peer, epoch));
        }
        if self.now_ns >= submitter.locate_ns {
            (submitter.located, submitter.locate_ns) = (None, self.now_ns + LOCATE_NS);
            for peer in replicas {
                self.need(self.peers[peer].place, true);
                self.send_forwarding(peer, group, &ForwardMessage::Locate);
            }
        }
        None
    }

    fn peer_with(&self, connection: u64) -> Option<usize> {
        self.peers.iter().position(|peer| peer.connection == Some(connection))
    }

    /// Sends a message without payload, if the peer supports forwarding.
    pub(super) fn send_forwarding(&mut self, peer: usize, group: GroupId, message: &ForwardMessage) {
        if self.peers[peer].fitness.takes_forwarding() {
            let mut body = Vec::new();
            message.append(group, &Entries::new(), &mut body);
            self.push_frame(peer, FORWARDING, &body);
        }
    }

    /// Queues a message with entries or responses as bulk data. Drops the message if the outbox is full.
    fn send_forwarding_with(&mut self, peer: usize, group: GroupId, message: &ForwardMessage, tail: &Entries) {
        let (mut frame, now_us) = (Vec::with_capacity(tail.body_bytes() + 128), self.now_us());
        append_frame_with(&mut frame, FORWARDING, 0, |out| message.append(group, tail, out));
        let _ = self.peers[peer].outbox.push_bulk([Chunk::Owned(frame)], now_us);
    }

    pub(super) fn on_forwarding(&mut self, peer: usize, connection: u64, body: &[u8]) -> Result<(), Malformed> {
        let (group, message, tail) = ForwardMessage::decode(body)?;
        let (now_ns, node) = (self.now_ns, self.peers[peer].node);
        let at = self.groups.find(group).filter(|at| self.is_counterpart(*at, &self.peers[peer]));
        match message {
            ForwardMessage::Interest => at.into_iter().for_each(|at| {
                self.note_interest(at, peer);
                self.hint_now(at, peer);
            }),
            ForwardMessage::Locate => {
                if let Some(epoch) = self.leads_at(group) {
                    self.send_forwarding(peer, group, &ForwardMessage::Leads { epoch });
                }
            }
            ForwardMessage::Leads { epoch } => self.forwarding.notify(group, |submitter| {
                submitter.located = submitter.located.filter(|(_, known)| *known > epoch).or(Some((node, epoch)));
            }),
            ForwardMessage::Propose(attempt) => {
                at.into_iter().for_each(|at| self.note_interest(at, peer));
                self.take_attempt(Origin::Peer(connection), group, attempt, tail);
            }
            ForwardMessage::Outcome { attempt, verdict } => {
                self.forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
            }
            ForwardMessage::Watch { session } => {
                // A replica of an assigned group may be moving to this node.
                if at.is_some() || self.holders_of(group).next().is_some() {
                    self.forwarding.watches.insert((group, connection), session);
                }
            }
            ForwardMessage::Applied { session, sequence, position } => {
                self.forwarding.on_answers(group, (session, sequence), position, unpack_answers(&tail));
            }
        }
        Ok(())
    }
}

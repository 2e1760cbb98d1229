//! ReadIndex and lease reads: finds the index that a replica must have applied before it serves a read.
//!
//! A leader that holds a lease serves a linearizable read at once. Without a lease, it waits until a quorum has
//! confirmed its ballot in a round that started after the read arrived. One round serves all waiting groups and reads,
//! with one message per peer and turn. A follower requests the read index from its leader, and waits until it has
//! applied that index.
//!
//! Invariants:
//! - Reads are served after all inputs of a turn, using a clock sampled after the last input.
//! - A leader issues a read index only once its epoch start is chosen, and the index covers all slots it knows are
//!   chosen.
//! - A response counts only for reads that arrived before its request was sent.
//! - `waiting` counts the reads of all groups, and is at most `POINT_READS_MAX`.

use crate::api::reads::{Consistency, ReadPoint};
use crate::state::group_idx::GroupIdx;
use synod_core::Ballot;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use super::reads::Asker;
use crate::api::limits::POINT_READS_MAX;
use crate::api::machine::StateMachine;
use crate::api::outcome::{Epoch, GroupId};
use crate::api::reads::ReadError;
use crate::client::protocol::ReplyV1;
use crate::codec::wire::Malformed;
use crate::codec::wire::points::{self, LIST_ENTRIES_MAX, ListEntry, ListHeader};
use crate::marks::{Mark, mark};

/// A request without a response is resent after this long.
const ASK_AGAIN_NS: u64 = 50_000_000;
/// How long a leader keeps a follower's request. The follower retries anyway.
const FORWARDED_NS: u64 = 1_000_000_000;

/// The argument of a query: the read index, and the state machine as of that index.
pub(crate) type AtPoint<'a> = Result<(ReadPoint, Option<&'a dyn StateMachine>), ReadError>;

/// The return address of a read.
pub(crate) enum PointReply {
    /// A client's request: connection and request id.
    Client(u64, u64),
    /// A follower: its connection, and its request number.
    Peer(u64, u64),
    /// A caller that needs only the read index.
    Callback(Box<dyn FnOnce(Result<ReadPoint, ReadError>) + Send>),
    /// A closure that reads the state machine.
    Query(Box<dyn FnOnce(AtPoint<'_>) + Send>),
}

/// The request that a read is waiting on.
#[derive(Clone, Copy, Debug)]
enum Asked {
    Nobody,
    /// A confirmation round: the leader's ballot, the round number, and when it was last sent.
    Voters(Ballot, u64, u64),
    /// A ReadIndex request to the leader: the request number, and when it was last sent.
    Leader(u64, u64),
}

/// A waiting read.
pub(crate) struct PointRead {
    consistency: Consistency,
    until_ns: u64,
    asked: Asked,
    /// The read index, and the ballot of the leader that issued it.
    target: Option<(u64, Ballot)>,
    asker: Asker,
    reply: PointReply,
}

impl PointRead {
    pub(crate) fn new(consistency: Consistency, until_ns: u64, asker: Asker, reply: PointReply) -> Self {
        Self { consistency, until_ns, asked: Asked::Nobody, target: None, asker, reply }
    }
}

/// All waiting reads of a shard.
#[derive(Debug)]
pub(crate) struct Points {
    /// The groups with waiting reads.
    groups: Vec<GroupIdx>,
    waiting: usize,
    /// The number of the next confirmation round or ReadIndex request.
    next: u64,
    /// The groups in the next confirmation round, and whether each also requests a lease promise.
    round: Vec<(GroupIdx, bool)>,
    /// ReadIndex requests to send: the peer, the group, and whether the leader must confirm with a quorum.
    forward: Vec<(usize, GroupIdx, bool)>,
}

impl Default for Points {
    fn default() -> Self {
        Self { groups: Vec::new(), waiting: 0, next: 1, round: Vec::new(), forward: Vec::new() }
    }
}

impl Points {
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }
}

impl Shard {
    /// Queues a read, to be served at the end of this turn at the earliest.
    pub(crate) fn read_point(&mut self, id: GroupId, read: PointRead) {
        let refused = match self.groups.find(id) {
            None => self.not_readable_here(id),
            Some(_) if self.stopping => ReadError::Stopping,
            Some(_) if self.is_witness() => ReadError::Witness,
            Some(_) if self.points.waiting >= POINT_READS_MAX => ReadError::Overloaded,
            Some(at) => return self.wait_for_point(at, read),
        };
        self.answer_point(None, read.reply, Err(refused));
    }

    fn wait_for_point(&mut self, at: GroupIdx, mut read: PointRead) {
        if self.made.maker.config.quorum_reads && read.consistency == Consistency::Linearizable {
            read.consistency = Consistency::Quorum;
        }
        let reads = &mut self.groups[at].points;
        if reads.is_empty() {
            self.points.groups.push(at);
        }
        reads.push(read);
        debug_assert!(self.points.waiting < POINT_READS_MAX);
        self.points.waiting += 1;
        self.show_interest(at);
    }

    /// Serves the reads that are ready. Runs after all inputs of the turn, and after applying the slots that they
    /// chose.
    pub(super) fn serve_points(&mut self) {
        for at in std::mem::take(&mut self.points.groups) {
            self.serve_points_of(at);
            if !self.groups[at].points.is_empty() {
                self.points.groups.push(at);
            }
        }
        debug_assert_eq!(self.points.groups.is_empty(), self.points.waiting == 0);
    }

    /// On the leader, assigns a read index to reads covered by the lease or a confirmed round. Returns whether any read
    /// used the lease.
    fn set_targets(&self, at: GroupIdx, reads: &mut [PointRead]) -> bool {
        let group = &self.groups[at];
        let Some(ballot) = group.replica.epoch().filter(|_| group.apply.slot == group.replica.log().chosen()) else {
            return false;
        };
        let (leased, confirmed, mut by_lease) = (self.holds_lease(at), self.confirmed_round(at), false);
        for read in reads.iter_mut().filter(|read| read.target.is_none()) {
            match (read.consistency, read.asked) {
                (Consistency::Stale | Consistency::AtLeast(_), _) => continue,
                (Consistency::Linearizable, _) if leased => {
                    mark(Mark::LeaseRead);
                    by_lease = true;
                }
                (_, Asked::Voters(at_ballot, round, _))
                    if at_ballot == ballot && (round <= confirmed || is(Bug::OlderRoundsConfirm) && confirmed > 0) =>
                {
                    mark(Mark::QuorumRead);
                }
                _ => continue,
            }
            read.target = Some((group.apply.next_index - 1, ballot));
        }
        by_lease
    }

    fn serve_points_of(&mut self, at: GroupIdx) {
        let now_ns = self.now_ns;
        let mut reads = std::mem::take(&mut self.groups[at].points);
        debug_assert!(reads.len() <= self.points.waiting);
        let by_lease = self.set_targets(at, &mut reads);
        let group = &self.groups[at];
        let applied = group.apply.next_index - 1;
        // An entry counts as applied only once the state machine has applied it.
        let machine_next =
            if is_any(AnyBug::ReadsOutrunApplyThreads) { group.machine_next } else { group.applied_next() };
        let ready = if group.has_machine() { applied.min(machine_next - 1) } else { applied };
        // A frozen group must not start an apply job.
        let holds_queries = group.is_machine_lent() || group.still && self.feeding.has_threads();
        let away = group.checkpoints.away;
        let point = |index, ballot: Option<Ballot>| ReadPoint { index, epoch: ballot.map(Epoch) };
        let servable = |read: &PointRead| match (&read.reply, read.consistency) {
            // The follower waits for its own state machine.
            (PointReply::Peer(..), _) => read.target.map(|(index, ballot)| point(index, Some(ballot))),
            // A checkpoint is being restored, so the state machine's data is unreadable, even in external storage.
            _ if away => None,
            (PointReply::Query(_), _) if holds_queries => None,
            (_, Consistency::Stale) => Some(point(ready, None)),
            (_, Consistency::AtLeast(index)) => (index <= ready).then(|| point(ready, None)),
            _ => read.target.filter(|(index, _)| *index <= ready).map(|(_, ballot)| point(ready, Some(ballot))),
        };
        let mut answered = Vec::new();
        let mut expired = Vec::new();
        let is_over = |read: &PointRead| read.until_ns <= now_ns || read.asker.is_gone();
        for read in reads.extract_if(.., |read| servable(read).is_some() || is_over(read)) {
            match servable(&read) {
                Some(point) => answered.push((read.reply, point)),
                None => expired.push(read),
            }
        }
        self.points.waiting -= answered.len() + expired.len();
        self.ask_point(at, &mut reads, by_lease);
        debug_assert!(self.groups[at].points.is_empty(), "no read arrives while reads are served");
        self.groups[at].points = reads;
        for (reply, point) in answered {
            self.answer_point(Some(at), reply, Ok(point));
        }
        for read in expired {
            mark(Mark::PointReadExpired);
            let is_led = self.leader_of(at).is_some() || !self.who_may_lead(at).is_empty();
            let error = if is_led || read.consistency == Consistency::Stale {
                ReadError::TimedOut
            } else {
                ReadError::NotLeader { leader: None }
            };
            self.answer_point(None, read.reply, Err(error));
        }
    }

    /// Schedules the requests that waiting reads need: a confirmation round on the leader, otherwise a ReadIndex
    /// request.
    fn ask_point(&mut self, at: GroupIdx, reads: &mut [PointRead], by_lease: bool) {
        let (now_ns, number) = (self.now_ns, self.points.next);
        let needs = |read: &PointRead| {
            read.target.is_none() && matches!(read.consistency, Consistency::Linearizable | Consistency::Quorum)
        };
        let stale = |since: u64| since + ASK_AGAIN_NS <= now_ns;
        if let Some(ballot) = self.groups[at].replica.epoch() {
            let mut due = false;
            let mut binds = by_lease;
            for read in reads.iter_mut().filter(|read| needs(read)) {
                binds |= read.consistency == Consistency::Linearizable;
                match &mut read.asked {
                    // Keep the round number: a later round also confirms an earlier read.
                    Asked::Voters(of, _, since) if *of == ballot => {
                        if stale(*since) {
                            *since = now_ns;
                            due = true;
                        }
                    }
                    asked => {
                        *asked = Asked::Voters(ballot, number, now_ns);
                        due = true;
                    }
                }
            }
            binds &= self.may_lease(at);
            if binds && let Some(tenure) = self.tenure(at) {
                // Renew a lease in use before the voters' promises expire.
                if due || tenure.bind_asked_ns + super::support::BINDING_NS / 2 <= now_ns {
                    tenure.bind_asked_ns = now_ns;
                    due = true;
                }
            }
            if due {
                self.points.round.push((at, binds));
            }
            return;
        }
        let to = self.who_may_lead(at);
        if to.is_empty() {
            return;
        }
        let (mut due, mut quorum) = (false, false);
        for read in reads.iter_mut().filter(|read| needs(read)) {
            if matches!(read.reply, PointReply::Peer(..)) {
                // The requesting follower finds the new leader itself.
                continue;
            }
            quorum |= read.consistency == Consistency::Quorum;
            match &mut read.asked {
                Asked::Leader(_, since) => {
                    if stale(*since) {
                        *since = now_ns;
                        due = true;
                    }
                }
                asked => {
                    *asked = Asked::Leader(number, now_ns);
                    due = true;
                }
            }
        }
        if due {
            mark(Mark::PointForwarded);
            self.points.forward.extend(to.into_iter().map(|peer| (peer, at, quorum)));
        }
    }

    /// The peers to send a ReadIndex request to. A voter uses its leader. A non-voter follows no leader and asks all
    /// replicas; only the leader responds.
    fn who_may_lead(&self, at: GroupIdx) -> Vec<usize> {
        let replica = &self.groups[at].replica;
        if replica.votes() {
            return replica.leader().and_then(|ballot| self.peer_of(at, ballot.member)).into_iter().collect();
        }
        self.sharers(at).into_iter().filter(|peer| self.peers[*peer].connection.is_some()).collect()
    }

    /// Sends this turn's requests: one message per peer and kind.
    pub(super) fn send_points(&mut self) {
        if self.points.round.is_empty() && self.points.forward.is_empty() {
            return;
        }
        let header = ListHeader { number: self.points.next, sent_ns: self.now_ns, epoch: 0 };
        self.points.next += 1;
        let round = std::mem::take(&mut self.points.round);
        let entry = |(at, bind): &(GroupIdx, bool)| {
            let group = &self.groups[*at];
            let ballot = group.replica.epoch()?;
            Some((*at, ListEntry { uid: group.names.uid, ballot, number: u64::from(*bind) }))
        };
        let round: Vec<(GroupIdx, ListEntry)> = round.iter().filter_map(entry).collect();
        for peer in 0..self.peers.len() {
            let entries: Vec<ListEntry> =
                round.iter().filter(|(at, _)| self.shares(*at, peer)).map(|(_, entry)| *entry).collect();
            self.push_list(peer, points::ROUND, &header, &entries);
        }
        let forward = std::mem::take(&mut self.points.forward);
        for peer in 0..self.peers.len() {
            let of_peer = forward.iter().filter(|(to, ..)| *to == peer);
            let entry = |(_, at, quorum): &(usize, GroupIdx, bool)| ListEntry {
                uid: self.groups[*at].names.uid,
                ballot: Ballot::ZERO,
                number: u64::from(*quorum),
            };
            let entries: Vec<ListEntry> = of_peer.map(entry).collect();
            self.push_list(peer, points::POINTS, &header, &entries);
        }
    }

    fn push_list(&mut self, peer: usize, kind: u8, header: &ListHeader, entries: &[ListEntry]) {
        for entries in entries.chunks(LIST_ENTRIES_MAX) {
            self.push_frame(peer, kind, &points::encode(header, entries));
        }
    }

    // ---- peers ----

    /// Handles a confirmation or ReadIndex message from a peer.
    pub(super) fn on_list(&mut self, peer: usize, kind: u8, body: &[u8]) -> Result<(), Malformed> {
        let (header, entries) = points::decode(body)?;
        match kind {
            points::ROUND => self.on_round(peer, header, entries),
            points::ROUND_ANSWER => self.on_round_answer(peer, header, entries),
            points::POINTS => self.on_points(peer, header, entries),
            points::POINTS_ANSWER => self.on_points_answer(peer, header, entries),
            _ => return Err(Malformed("the kind of list")),
        }
        Ok(())
    }

    /// Confirms to a leader which of its ballots this node still has promised.
    fn on_round(&mut self, peer: usize, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        if !self.may_vote() {
            return;
        }
        let mut answers = Vec::new();
        for entry in entries {
            if let Some(at) = self.groups.find_uid(entry.uid)
                && let Some(bound) = self.confirm(at, peer, entry.ballot, entry.number == 1)
            {
                answers.push(ListEntry { number: u64::from(bound), ..entry });
            }
        }
        let header = ListHeader { epoch: self.support_epoch(peer), ..header };
        self.push_list(peer, points::ROUND_ANSWER, &header, &answers);
    }

    fn on_round_answer(&mut self, peer: usize, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        for entry in entries {
            let Some(at) = self.groups.find_uid(entry.uid) else { continue };
            if header.number < self.points.next && self.address(at, peer).learner_peer().is_none() {
                let bound = (entry.number == 1 && header.epoch > 0).then_some(header.epoch);
                self.confirmed(at, peer, entry.ballot, (header.number, header.sent_ns), bound);
            }
        }
    }

    /// Handles a follower's ReadIndex requests.
    fn on_points(&mut self, peer: usize, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        // Respond on this connection only: a restarted peer reuses request numbers.
        let Some(connection) = self.peers[peer].connection else { return };
        for entry in entries {
            let Some(at) = self.groups.find_uid(entry.uid) else { continue };
            // No response is needed: the follower retries, possibly with another node.
            if self.leader_of(at) != Some(self.node) || self.points.waiting >= POINT_READS_MAX || self.stopping {
                continue;
            }
            let consistency = if entry.number == 1 { Consistency::Quorum } else { Consistency::Linearizable };
            let reply = PointReply::Peer(connection, header.number);
            self.wait_for_point(at, PointRead::new(consistency, self.now_ns + FORWARDED_NS, Asker::default(), reply));
        }
    }

    /// Handles a ReadIndex response, which serves all reads that were waiting when the request was sent.
    fn on_points_answer(&mut self, peer: usize, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        if header.number >= self.points.next {
            return;
        }
        for entry in entries {
            let Some(at) = self.groups.find_uid(entry.uid) else { continue };
            for read in &mut self.groups[at].points {
                if let Asked::Leader(number, _) = read.asked
                    && number <= header.number
                    && read.target.is_none()
                {
                    read.target = Some((entry.number, entry.ballot));
                }
            }
            if self.groups[at].apply.next_index <= entry.number {
                // A voter receives the missing entries anyway, but a non-voter would not fetch them until later.
                let leader = self.address(at, peer);
                self.act(at, &[], |r, out| r.learn_now(leader, out));
            }
        }
    }

    // ---- responses ----

    fn answer_point(&mut self, at: Option<GroupIdx>, reply: PointReply, answer: Result<ReadPoint, ReadError>) {
        match reply {
            PointReply::Callback(reply) => reply(answer),
            PointReply::Query(query) => match (at.filter(|at| self.groups[*at].machine.is_some()), answer) {
                (Some(at), Ok(point)) if self.feeding.has_threads() => self.queue_query(at, (point, query)),
                (at, answer) => {
                    let machine = at.and_then(|at| self.groups[at].machine.as_deref());
                    query(answer.map(|point| (point, machine)));
                }
            },
            PointReply::Client(connection, request) => {
                self.reply(connection, request, &answer.into());
            }
            PointReply::Peer(connection, number) => {
                let peer = self.peers.iter().position(|peer| peer.connection == Some(connection));
                if let (Some(peer), Some(at), Ok(ReadPoint { index, epoch: Some(Epoch(ballot)) })) = (peer, at, answer)
                {
                    let header = ListHeader { number, ..ListHeader::default() };
                    let entry = ListEntry { uid: self.groups[at].names.uid, ballot, number: index };
                    self.push_list(peer, points::POINTS_ANSWER, &header, &[entry]);
                    // The follower may not know yet that the read index is chosen.
                    self.hint_now(at, peer);
                }
            }
        }
    }

    /// Fails the reads of a removed group.
    pub(super) fn forget_points(&mut self, at: GroupIdx, error: &ReadError) {
        self.points.groups.retain(|of| *of != at);
        self.points.round.retain(|(of, _)| *of != at);
        self.points.forward.retain(|(_, of, _)| *of != at);
        for read in std::mem::take(&mut self.groups[at].points) {
            self.points.waiting -= 1;
            self.answer_point(None, read.reply, Err(error.clone()));
        }
    }

    /// Fails all reads because the node is stopping.
    pub(super) fn fail_points(&mut self) {
        for at in std::mem::take(&mut self.points.groups) {
            for read in std::mem::take(&mut self.groups[at].points) {
                self.points.waiting -= 1;
                self.answer_point(None, read.reply, Err(ReadError::Stopping));
            }
        }
        debug_assert_eq!(self.points.waiting, 0);
    }
}

impl From<Result<ReadPoint, ReadError>> for ReplyV1 {
    fn from(answer: Result<ReadPoint, ReadError>) -> Self {
        match answer {
            Ok(ReadPoint { index, epoch }) => Self::Point { index, epoch: epoch.map_or(0, Epoch::number) },
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

#[cfg(test)]
mod tests;

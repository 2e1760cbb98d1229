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

use synod_core::Ballot;
use synod_core::planted::{Bug, is};

use super::Reads;
use crate::api::limits::POINT_READS_MAX;
use crate::api::machine::StateMachine;
use crate::api::outcome::Epoch;
use crate::api::reads::{Consistency, ReadError, ReadPoint};
use crate::client::protocol::ReplyV1;
use crate::codec::wire::points;
use crate::codec::wire::points::{LIST_ENTRIES_MAX, ListEntry, ListHeader};
use crate::marks::{Mark, mark};
use crate::shard::clients::Asker;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::leadership::Leadership;
use crate::shard::leadership::leases::{confirm, confirmed, confirmed_round, may_lease, tenure};
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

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
pub(crate) enum Asked {
    Nobody,
    /// A confirmation round: the leader's ballot, the round number, and when it was last sent.
    Voters(Ballot, u64, u64),
    /// A ReadIndex request to the leader: the request number, and when it was last sent.
    Leader(u64, u64),
}

/// A waiting read.
pub(crate) struct PointRead {
    pub(super) consistency: Consistency,
    pub(super) until_ns: u64,
    pub(super) asked: Asked,
    /// The read index, and the ballot of the leader that issued it.
    pub(super) target: Option<(u64, Ballot)>,
    pub(super) asker: Asker,
    pub(super) reply: PointReply,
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
    pub(super) groups: Vec<GroupIdx>,
    pub(super) waiting: usize,
    /// The number of the next confirmation round or ReadIndex request.
    pub(super) next: u64,
    /// The groups in the next confirmation round, and whether each also requests a lease promise.
    pub(super) round: Vec<(GroupIdx, bool)>,
    /// ReadIndex requests to send: the peer, the group, and whether the leader must confirm with a quorum.
    pub(super) forward: Vec<(usize, GroupIdx, bool)>,
}

impl Default for Points {
    fn default() -> Self {
        Self { groups: Vec::new(), waiting: 0, next: 1, round: Vec::new(), forward: Vec::new() }
    }
}

impl Points {
    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }
}

impl Reads {
    pub(super) fn wait_for_point(
        &mut self,
        at: GroupIdx,
        mut read: PointRead,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        if cx.config.quorum_reads && read.consistency == Consistency::Linearizable {
            read.consistency = Consistency::Quorum;
        }
        let reads = &mut groups[at].reads.points;
        if reads.is_empty() {
            self.points.groups.push(at);
        }
        reads.push(read);
        debug_assert!(self.points.waiting < POINT_READS_MAX);
        self.points.waiting += 1;
        self.show_interest(at, cx, groups, peers);
    }

    /// Schedules the requests that waiting reads need: a confirmation round on the leader, otherwise a ReadIndex
    /// request.
    pub(super) fn ask_point(
        &mut self,
        at: GroupIdx,
        reads: &mut [PointRead],
        by_lease: bool,
        cx: &Context,
        groups: &mut Groups,
        peers: &Peers,
    ) {
        let (now_ns, number) = (cx.now_ns, self.points.next);
        let needs = |read: &PointRead| {
            read.target.is_none() && matches!(read.consistency, Consistency::Linearizable | Consistency::Quorum)
        };
        let stale = |since: u64| since + ASK_AGAIN_NS <= now_ns;
        if let Some(ballot) = groups[at].replica.epoch() {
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
            binds &= may_lease(&mut groups[at], peers);
            if binds && let Some(tenure) = tenure(&mut groups[at], peers) {
                // Renew a lease in use before the voters' promises expire.
                due = tenure.ask_to_bind(due, now_ns);
            }
            if due {
                self.points.round.push((at, binds));
            }
            return;
        }
        let to = who_may_lead(&groups[at], peers);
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

    /// Sends this turn's requests: one message per peer and kind.
    pub(crate) fn send_points(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        if self.points.round.is_empty() && self.points.forward.is_empty() {
            return;
        }
        let header = ListHeader { number: self.points.next, sent_ns: cx.now_ns, epoch: 0 };
        self.points.next += 1;
        let round = std::mem::take(&mut self.points.round);
        let entry = |(at, bind): &(GroupIdx, bool)| {
            let group = &groups[*at];
            let ballot = group.replica.epoch()?;
            Some((*at, ListEntry { uid: group.names.uid, ballot, number: u64::from(*bind) }))
        };
        let round: Vec<(GroupIdx, ListEntry)> = round.iter().filter_map(entry).collect();
        for peer in 0..peers.len() {
            let entries: Vec<ListEntry> =
                round.iter().filter(|(at, _)| peers.shares(&groups[*at], peer)).map(|(_, entry)| *entry).collect();
            push_list(peer, points::ROUND, &header, &entries, cx, peers);
        }
        let forward = std::mem::take(&mut self.points.forward);
        for peer in 0..peers.len() {
            let of_peer = forward.iter().filter(|(to, ..)| *to == peer);
            let entry = |(_, at, quorum): &(usize, GroupIdx, bool)| ListEntry {
                uid: groups[*at].names.uid,
                ballot: Ballot::ZERO,
                number: u64::from(*quorum),
            };
            let entries: Vec<ListEntry> = of_peer.map(entry).collect();
            push_list(peer, points::POINTS, &header, &entries, cx, peers);
        }
    }

    pub(super) fn on_round_answer(
        &self,
        peer: usize,
        header: ListHeader,
        entries: impl Iterator<Item = ListEntry>,
        cx: &Context,
        groups: &mut Groups,
        peers: &Peers,
    ) {
        for entry in entries {
            let Some(at) = groups.find_uid(entry.uid) else { continue };
            if header.number < self.points.next && peers.address(&groups[at], peer).learner_peer().is_none() {
                let bound = (entry.number == 1 && header.epoch > 0).then_some(header.epoch);
                confirmed(&mut groups[at], peer, entry.ballot, (header.number, header.sent_ns), bound, cx, peers);
            }
        }
    }

    /// Handles a follower's ReadIndex requests.
    pub(super) fn on_points(
        &mut self,
        peer: usize,
        header: ListHeader,
        entries: impl Iterator<Item = ListEntry>,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        // Respond on this connection only: a restarted peer reuses request numbers.
        let Some(connection) = peers[peer].connection else { return };
        for entry in entries {
            let Some(at) = groups.find_uid(entry.uid) else { continue };
            // No response is needed: the follower retries, possibly with another node.
            if groups[at].leader_of() != Some(cx.node) || self.points.waiting >= POINT_READS_MAX || cx.stopping {
                continue;
            }
            let consistency = if entry.number == 1 { Consistency::Quorum } else { Consistency::Linearizable };
            let reply = PointReply::Peer(connection, header.number);
            self.wait_for_point(
                at,
                PointRead::new(consistency, cx.now_ns + FORWARDED_NS, Asker::default(), reply),
                cx,
                groups,
                peers,
            );
        }
    }
}

/// On the leader, assigns a read index to reads covered by the lease or a confirmed round. Returns whether any read
/// used the lease.
pub(super) fn set_targets(
    group: &Group,
    reads: &mut [PointRead],
    cx: &Context,
    peers: &Peers,
    leadership: &Leadership,
) -> bool {
    let Some(ballot) = group.replica.epoch().filter(|_| group.apply.slot == group.replica.log().chosen()) else {
        return false;
    };
    let (leased, confirmed, mut by_lease) =
        (leadership.holds_lease(group, cx, peers), confirmed_round(group, peers), false);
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

/// The peers to send a ReadIndex request to. A voter uses its leader. A non-voter follows no leader and asks all
/// replicas; only the leader responds.
pub(super) fn who_may_lead(group: &Group, peers: &Peers) -> Vec<usize> {
    let replica = &group.replica;
    if replica.votes() {
        return replica.leader().and_then(|ballot| peers.peer_of(group, ballot.member)).into_iter().collect();
    }
    peers.sharers(group).into_iter().filter(|peer| peers[*peer].connection.is_some()).collect()
}

pub(super) fn push_list(
    peer: usize,
    kind: u8,
    header: &ListHeader,
    entries: &[ListEntry],
    cx: &Context,
    peers: &mut Peers,
) {
    for entries in entries.chunks(LIST_ENTRIES_MAX) {
        peers.push_frame(peer, kind, &points::encode(header, entries), cx);
    }
}

/// Confirms to a leader which of its ballots this node still has promised.
pub(super) fn on_round(
    peer: usize,
    header: ListHeader,
    entries: impl Iterator<Item = ListEntry>,
    cx: &Context,
    groups: &mut Groups,
    peers: &mut Peers,
    storage: &mut Storage,
) {
    if !storage.may_vote(cx, peers) {
        return;
    }
    let mut answers = Vec::new();
    for entry in entries {
        if let Some(at) = groups.find_uid(entry.uid)
            && let Some(bound) = confirm(&mut groups[at], peer, entry.ballot, entry.number == 1, cx, peers, storage)
        {
            answers.push(ListEntry { number: u64::from(bound), ..entry });
        }
    }
    let header = ListHeader { epoch: peers.support_epoch(peer, cx), ..header };
    push_list(peer, points::ROUND_ANSWER, &header, &answers, cx, peers);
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

//! Transfers the leadership of a group whose state machine has stalled on this node, but not on another voter.
//!
//! Outcomes and `before_propose` wait for the leader's state machine, so its stall stops writes at all nodes. Each
//! replica samples its *apply delay*: for how long its state machine has been working on, or waiting for, the work that
//! was pending at one moment. Long delays are reported to the group's other replicas. The verdict is relative: if all
//! state machines are slow, another leader would not help.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_core::Ballot;

use crate::api::outcome::NodeId;
use crate::clock::time_text;
use crate::codec::wire::Malformed;
use crate::codec::wire::read_index::{self, APPLY_DELAYS, LIST_ENTRIES_MAX, ListEntry, ListHeader};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::leadership::Leadership;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// A state machine with this apply delay is stalled.
const STALLED_NS: u64 = 2_000_000_000;
/// At this apply delay the node is not ready. Much longer, since a slow batch would take all nodes out of service at once.
const HUNG_NS: u64 = 10_000_000_000;
/// A stalled leader's apply delay must be more than this many times its successor's.
const FACTOR: u64 = 4;
/// An apply delay is first reported at this length, then whenever it has doubled, and at least every `STALLED_NS`.
const REPORTED_NS: u64 = STALLED_NS / FACTOR;
/// How long a report counts. A slow state machine must not look fast just because its next job has only begun.
const REMEMBERED_NS: u64 = 10_000_000_000;
/// Sampling is spread over this many maintenance ticks, so that many groups delay no commit.
const SWEEP_TICKS: usize = 12;
const SWEEP_GROUPS_MIN: usize = 64;
/// The minimum interval between warnings.
const WARN_NS: u64 = 60_000_000_000;

/// The work that a state machine had pending at one moment.
struct Sample {
    uid: u128,
    since_ns: u64,
    next_index: u64,
    job: Option<u64>,
    /// The apply delay at which the next report is due.
    report_at_ns: u64,
}

impl Sample {
    fn new(group: &Group, since_ns: u64) -> Self {
        let uid = group.ids.uid;
        let next_index = group.apply.next_index;
        let job = group.job_in_flight();
        Self { uid, since_ns, next_index, job, report_at_ns: REPORTED_NS }
    }

    fn is_pending(&self, group: &Group) -> bool {
        let is_away = group.checkpoints.restoring || (self.job.is_some() && self.job == group.job_in_flight());
        self.uid == group.ids.uid && group.role.has_machine() && (is_away || group.applied_next() < self.next_index)
    }
}

struct Report {
    delay_ns: u64,
    until_ns: u64,
}

/// The apply delays of a shard's groups, on this node and on the others.
#[derive(Default)]
pub(super) struct ApplyDelays {
    samples: BTreeMap<GroupIdx, Sample>,
    /// The longest recent delay, by group uid and node.
    reports: BTreeMap<(u128, NodeId), Report>,
    /// The position of the next group to sample.
    cursor: usize,
    warn_ns: u64,
}

impl ApplyDelays {
    /// Samples a group. Returns its apply delay if a report is due.
    fn sample(&mut self, idx: GroupIdx, group: &Group, now_ns: u64) -> Option<u64> {
        if let Some(sample) = self.samples.get_mut(&idx)
            && sample.is_pending(group)
        {
            let delay_ns = now_ns.saturating_sub(sample.since_ns);
            if delay_ns < sample.report_at_ns {
                return None;
            }
            sample.report_at_ns = delay_ns + delay_ns.min(STALLED_NS);
            return Some(delay_ns);
        }
        let sample = Sample::new(group, now_ns);
        if sample.is_pending(group) {
            self.samples.insert(idx, sample);
        } else {
            self.samples.remove(&idx);
        }
        None
    }

    fn record(&mut self, uid: u128, node: NodeId, delay_ns: u64, now_ns: u64) {
        // Shorter delays keep a report alive only while they are comparable.
        if delay_ns >= self.reported_ns(uid, node) / 2 {
            self.reports.insert((uid, node), Report { delay_ns, until_ns: now_ns + REMEMBERED_NS });
        }
    }

    fn reported_ns(&self, uid: u128, node: NodeId) -> u64 {
        self.reports.get(&(uid, node)).map_or(0, |report| report.delay_ns)
    }

    /// The apply delay of the group's state machine, if it is stalled.
    pub(super) fn stalled_ns(&self, idx: GroupIdx, group: &Group, cx: &Context) -> Option<u64> {
        let sample = self.samples.get(&idx).filter(|sample| sample.is_pending(group))?;
        let delay_ns = cx.now_ns.saturating_sub(sample.since_ns);
        if delay_ns >= cx.timeouts.scaled(STALLED_NS) { Some(delay_ns) } else { None }
    }

    /// Whether a peer's state machine is known to be much faster than one that has stalled for `stalled_ns`.
    pub(super) fn outpaces(&self, group: &Group, peer: &Peer, stalled_ns: u64) -> bool {
        self.reported_ns(group.ids.uid, peer.node) < stalled_ns / FACTOR
    }

    /// Whether a node's state machine is so much slower than this node's that it might soon return the leadership.
    pub(super) fn is_slower(&self, group: &Group, node: NodeId, cx: &Context) -> bool {
        let own_ns = self.reported_ns(group.ids.uid, cx.node);
        let other_ns = self.reported_ns(group.ids.uid, node);
        other_ns >= (STALLED_NS / 2).max(FACTOR / 2 * own_ns)
    }
}

impl Leadership {
    /// Samples some groups, reports their delays, and transfers the stalled ones. Called on each maintenance tick.
    pub(crate) fn watch_machines(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        let delays = &mut self.transfers.apply_delays;
        if delays.cursor >= groups.len() {
            delays.cursor = 0;
            delays.samples.retain(|idx, _| !groups[*idx].is_vacant());
            delays.reports.retain(|_, report| cx.now_ns < report.until_ns);
        }
        let start = delays.cursor;
        delays.cursor += groups.len().div_ceil(SWEEP_TICKS).clamp(SWEEP_GROUPS_MIN, LIST_ENTRIES_MAX);
        let mut lists: BTreeMap<PeerIdx, Vec<ListEntry>> = BTreeMap::new();
        for position in start..delays.cursor.min(groups.len()) {
            let idx = groups.index_at(position);
            let delays = &mut self.transfers.apply_delays;
            let group = &groups[idx];
            if let Some(delay_ns) = delays.sample(idx, group, cx.now_ns) {
                delays.record(group.ids.uid, cx.node, delay_ns, cx.now_ns);
                let entry = ListEntry { uid: group.ids.uid, ballot: Ballot::ZERO, number: delay_ns };
                for peer in peers.replica_peers(group) {
                    lists.entry(peer).or_default().push(entry);
                }
            }
            let Some(stalled_ns) = delays.stalled_ns(idx, group, cx) else { continue };
            if !group.replica.leads() {
                continue;
            }
            if cx.now_ns >= delays.warn_ns {
                delays.warn_ns = cx.now_ns + WARN_NS;
                tracing::warn!(
                    group = group.ids.id,
                    "writes have waited {} for the leader's state machine: a voter with a faster one takes over, if \
                     there is any",
                    time_text(Duration::from_nanos(stalled_ns))
                );
            }
            if !cx.stopping {
                self.transfer_to_successor(idx, cx, groups, peers);
            }
        }
        for (peer, list) in lists {
            peers.push_wire_frame(peer, APPLY_DELAYS, &read_index::encode(&ListHeader::default(), &list));
        }
    }

    /// Whether a group's state machine has been stalled for so long that this node should get no clients.
    pub(crate) fn is_machine_hung(&self, idx: GroupIdx, cx: &Context, groups: &Groups) -> bool {
        self.transfers.apply_delays.stalled_ns(idx, &groups[idx], cx).is_some_and(|delay_ns| delay_ns >= HUNG_NS)
    }

    /// Handles another node's report of its apply delays.
    pub(crate) fn on_apply_delays(
        &mut self,
        node: NodeId,
        body: &[u8],
        cx: &Context,
        groups: &Groups,
    ) -> Result<(), Malformed> {
        let (_header, entries) = read_index::decode(body)?;
        for entry in entries {
            if groups.find_uid(entry.uid).is_some() {
                self.transfers.apply_delays.record(entry.uid, node, entry.number, cx.now_ns);
            }
        }
        Ok(())
    }
}

//! Divergence detection: replicas compare the chained checksums of the slots that they have applied.
//!
//! Record checksums detect disk corruption, but not two replicas with different values in one slot, as a memory fault
//! or a bug can cause. So the leader broadcasts its chained checksum every [`CHECKSUM_INTERVAL_SLOTS`] slots and when
//! the group quiesces. A replica responds only on a mismatch, by broadcasting its own checksum. A replica that differs
//! from the majority of voters stops before it serves more diverged data.
//!
//! Invariants:
//! - Only checksums of applied, and therefore chosen, slots are sent.
//! - A replica stops only if a majority of voters sent one checksum for a slot that it has applied, and its own
//!   differs.

use synod_core::Slot;

use super::CatchUp;
use crate::codec::wire;
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::state::peer_idx::PeerIdx;

const CHECKSUM_INTERVAL_SLOTS: u64 = 1024;
/// Own checksums to retain: by the time a checksum arrives, this replica may have applied further slots.
const CHECKSUMS_RETAINED: usize = 2;

/// The chained checksum after a slot.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct SlotChecksum {
    slot: Slot,
    chain: u32,
}

/// A peer's checksum that has not been matched locally.
#[derive(Clone, Copy, Debug)]
struct PeerChecksum {
    peer: PeerIdx,
    sum: SlotChecksum,
    /// The mismatch has been logged.
    reported: bool,
}

/// A replica's state for divergence detection.
#[derive(Debug, Default)]
pub(crate) struct DivergenceCheck {
    /// This replica's latest checksums, newest first.
    own_checksums: [SlotChecksum; CHECKSUMS_RETAINED],
    /// Each peer's latest checksum, if it mismatches or its slot is not applied here yet.
    peer_checksums: Vec<PeerChecksum>,
    /// The last slot whose checksum was broadcast.
    broadcast_slot: Slot,
}

impl DivergenceCheck {
    fn record(&mut self, sum: SlotChecksum) {
        if at_slot(&self.own_checksums, sum.slot).is_none() {
            self.own_checksums.rotate_right(1);
            self.own_checksums[0] = sum;
        }
    }

    /// Discards matching peer checksums. Returns this replica's checksum for the highest slot with a mismatch.
    fn compare(&mut self, applied: Slot) -> Option<SlotChecksum> {
        // A slot that is applied, but whose checksum is no longer retained, is too old to compare.
        self.peer_checksums.retain(|PeerChecksum { sum, .. }| {
            at_slot(&self.own_checksums, sum.slot).map_or(sum.slot > applied, |own| own != *sum)
        });
        self.peer_checksums
            .iter()
            .filter_map(|remote| at_slot(&self.own_checksums, remote.sum.slot))
            .max_by_key(|own| own.slot)
    }
}

fn at_slot(sums: &[SlotChecksum], slot: Slot) -> Option<SlotChecksum> {
    sums.iter().copied().find(|sum| sum.slot == slot)
}

impl CatchUp {
    /// The most unmatched peer checksums of any group.
    #[cfg(feature = "simulation")]
    pub(crate) fn most_peer_checksums(&self) -> usize {
        self.divergence.values().map(|check| check.peer_checksums.len()).max().unwrap_or(0)
    }

    /// Called after each applied slot.
    #[inline(always)]
    pub(crate) fn record_checksum(&mut self, group: &mut Group, cx: &mut Context, peers: &mut Peers) {
        let sum = SlotChecksum { slot: group.apply.slot, chain: group.apply.chain };
        let is_awaited = group.has_peer_checksums
            && self.divergence[group.idx].peer_checksums.iter().any(|remote| remote.sum.slot == sum.slot);
        if is_awaited || sum.slot.0.is_multiple_of(CHECKSUM_INTERVAL_SLOTS) {
            self.divergence[group.idx].record(sum);
            if group.replica.leads() && sum.slot.0.is_multiple_of(CHECKSUM_INTERVAL_SLOTS) {
                self.broadcast_checksum(group, sum, peers);
            }
            self.compare_checksums(group, cx, peers);
        }
    }

    /// Broadcasts the leader's checksum when its group goes idle.
    pub(crate) fn broadcast_final_checksum(&mut self, group: &Group, peers: &mut Peers) {
        let sum = SlotChecksum { slot: group.apply.slot, chain: group.apply.chain };
        if group.replica.leads() && sum.slot == group.replica.log().chosen() {
            self.divergence[group.idx].record(sum);
            self.broadcast_checksum(group, sum, peers);
        }
    }

    /// Sends a checksum to the group's other replicas, at most once per slot.
    fn broadcast_checksum(&mut self, group: &Group, sum: SlotChecksum, peers: &mut Peers) {
        debug_assert!(sum.slot <= group.apply.slot, "only checksums of applied slots are sent");
        if self.divergence[group.idx].broadcast_slot >= sum.slot {
            return;
        }
        self.divergence[group.idx].broadcast_slot = sum.slot;
        let uid = group.ids.uid;
        for peer in peers.replica_peers(group) {
            peers[peer].push_control(|out| wire::append_applied(out, uid, sum.slot, sum.chain));
        }
    }

    /// Handles a peer's checksum after `slot`.
    pub(crate) fn on_peer_checksum(
        &mut self,
        group: &mut Group,
        peer: PeerIdx,
        slot: Slot,
        chain: u32,
        cx: &mut Context,
        peers: &mut Peers,
    ) {
        let check = &mut self.divergence[group.idx];
        let reported = check.peer_checksums.iter().any(|remote| remote.peer == peer && remote.reported);
        check.peer_checksums.retain(|remote| remote.peer != peer);
        check.peer_checksums.push(PeerChecksum { peer, sum: SlotChecksum { slot, chain }, reported });
        if group.apply.slot == slot {
            check.record(SlotChecksum { slot, chain: group.apply.chain });
        }
        self.compare_checksums(group, cx, peers);
    }

    fn compare_checksums(&mut self, group: &mut Group, cx: &mut Context, peers: &mut Peers) {
        if let Some(own) = self.divergence[group.idx].compare(group.apply.slot) {
            self.broadcast_checksum(group, own, peers);
            self.on_divergence(group, own, cx, peers);
        }
        group.has_peer_checksums = !self.divergence[group.idx].peer_checksums.is_empty();
    }

    /// Reports a mismatch, and stops the shard if a majority of voters agree on another checksum.
    fn on_divergence(&mut self, group: &Group, own: SlotChecksum, cx: &mut Context, peers: &Peers) {
        let remotes = &mut self.divergence[group.idx].peer_checksums;
        let id = group.ids.id;
        let configuration = group.replica.configuration();
        let is_voter = |remote: &&PeerChecksum| configuration.voter(peers.member_id_of(group, remote.peer)).is_some();
        let from_voters: Vec<&PeerChecksum> =
            remotes.iter().filter(|remote| remote.sum.slot == own.slot).filter(is_voter).collect();
        let voters_with = |chain| from_voters.iter().filter(|remote| remote.sum.chain == chain).count();
        let largest = from_voters.iter().map(|remote| voters_with(remote.sum.chain)).max().unwrap_or(0);
        if largest * 2 > configuration.voters.len() {
            cx.fail(format!(
                "group {id}: the state applied up to slot {} is not what most voters have, so this node's memory or \
                 disk has corrupted it: restart the node, and if the error recurs, replace its data directory with \
                 `synod init --replace`",
                own.slot.0
            ));
        }
        for remote in remotes.iter_mut().filter(|remote| remote.sum.slot == own.slot && !remote.reported) {
            remote.reported = true;
            let node = peers[remote.peer].node;
            let slot = own.slot.0;
            tracing::error!(group = id, node, slot, "replicas have diverged: a peer's checksum differs");
            cx.emit_event(Event::ReplicasDiffer { group: id, slot, node });
        }
    }
}

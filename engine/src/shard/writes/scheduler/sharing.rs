//! Isolation: shares a shard's disk and links between its groups (`docs/internals/flow_control.md`).
//!
//! Once proposed, a slot passes outboxes, sockets and WALs in order, behind the slots of all other groups. So the only
//! place to schedule is the groups' queues. *Light* groups, which have few bytes waiting, go first. *Bulk* groups share
//! the rest by bytes (start-time fair queueing), and leave their backlog in their queues while a light group is active.
//! Within a quota per frame, the Accepts of both classes [overtake](super::overtaking) the WAL frame that will hold them, so
//! that every replica has its next frame ready when its disk becomes free.
//!
//! Invariants:
//! - A light group never waits for the budget.
//! - Without an active light group, no group waits here.

use super::budget::{Budget, Path, Ticket};
use super::overtaking::Overtaking;
use crate::api::limits::{BATCH_BYTES_MAX, WINDOW_SLOTS};
use crate::shard::group::Group;
use crate::shard::groups::column::Column;
use crate::shard::peers::Peers;
use crate::shard::writes::proposals::GroupProposals;
use crate::state::group_idx::GroupIdx;

/// A group with more bytes than this, queued and in flight, is a bulk group.
const LIGHT_BYTES_MAX: usize = 32 << 10;
/// How long a group's class is remembered.
const REMEMBERED_NS: u64 = 1_000_000_000;
/// Beside a light group, batches are cut at this size, which still amortizes a slot.
pub(super) const QUANTUM_BYTES: usize = 64 << 10;

/// A group's standing among the groups of its shard.
#[derive(Default, Debug)]
struct Share {
    /// The shard's [virtual time](Sharing::clock) at which the group's last bulk slot ends.
    served_until: u64,
    /// Until then a small slot is only the end of a backlog, and does not make the group light.
    bulk_until_ns: u64,
}

#[derive(Default, Debug)]
pub(crate) struct Sharing {
    /// Virtual time: the bytes that a bulk group has been served if it always had a backlog.
    clock: u64,
    bulk_until_ns: u64,
    /// Another light write until then begins the isolation. A single one would gain nothing from it.
    repeat_until_ns: u64,
    light_until_ns: u64,
    /// Until then another node leads a bulk group.
    contended_until_ns: u64,
    shares: Column<Share>,
    pub(super) budget: Budget,
    pub(super) overtaking: Overtaking,
}

pub(crate) fn is_light(group: &Group, proposals: &GroupProposals) -> bool {
    proposals.open_bytes + group.replica.unchosen_bytes() as usize <= LIGHT_BYTES_MAX
}

impl Sharing {
    /// For a bulk group, its rank: the lowest goes first. `None` for a light group.
    pub(crate) fn bulk_rank(&mut self, group: &Group, proposals: &GroupProposals, now_ns: u64) -> Option<u64> {
        if is_light(group, proposals) {
            return None;
        }
        self.bulk_until_ns = now_ns + REMEMBERED_NS;
        self.shares[group.idx].bulk_until_ns = self.bulk_until_ns;
        Some(self.shares[group.idx].served_until.max(self.clock))
    }

    /// A batch of `bytes` enters the WAL. Another node may lead its group, which uses the same disks and links.
    pub(crate) fn on_accepted(&mut self, group: &Group, bytes: usize, now_ns: u64) {
        if bytes > LIGHT_BYTES_MAX {
            self.bulk_until_ns = now_ns + REMEMBERED_NS;
            self.shares[group.idx].bulk_until_ns = self.bulk_until_ns;
            if !group.replica.leads() {
                self.contended_until_ns = self.bulk_until_ns;
            }
        } else if now_ns < self.bulk_until_ns && now_ns >= self.shares[group.idx].bulk_until_ns {
            if now_ns < self.repeat_until_ns {
                self.light_until_ns = now_ns + REMEMBERED_NS;
            }
            self.repeat_until_ns = now_ns + REMEMBERED_NS;
        }
    }

    /// Whether light groups and bulk groups are active, on any node.
    pub(super) fn is_isolating(&self, now_ns: u64) -> bool {
        now_ns < self.light_until_ns
    }

    /// Whether another node leads a bulk group.
    pub(crate) fn is_contended(&self, now_ns: u64) -> bool {
        now_ns < self.contended_until_ns
    }

    /// Whether Accepts may be sent ahead of the `open` frames. Other leaders' bulk can fill these for seconds of writing,
    /// so even a single light slot passes it.
    pub(super) fn may_overtake(&self, open: usize, now_ns: u64) -> bool {
        self.is_isolating(now_ns) || open > 1 && self.is_contended(now_ns)
    }

    /// A frame takes half of the budget, so that one is filled while the other is written. With uneven frames, most
    /// light slots would arrive during the longer ones.
    fn is_bulk_quota_used(&self) -> bool {
        2 * self.overtaking.bulk_bytes() >= self.budget.bytes()
    }

    /// Passes on the latencies of the disk and the links. A probe would wait behind another leader's bulk, and the two
    /// leaders would raise each other's base without end. So beside such a leader, an estimate limits the base.
    pub(super) fn adapt(&mut self, typical_ns: u64, shortest_ns: u64, peers: &Peers, now_ns: u64) {
        let estimate_ns = || {
            let round_trips = peers.iter().filter(|peer| peer.is_up()).map(|peer| peer.link.shortest_ns());
            round_trips.max().unwrap_or(0) + 2 * shortest_ns
        };
        self.budget.path = Path { write_ns: typical_ns, base_ns_max: self.is_contended(now_ns).then(estimate_ns) };
    }

    /// The size at which batches are cut for the sake of light groups.
    pub(super) fn batch_bytes_max(&self, now_ns: u64) -> usize {
        if !self.is_isolating(now_ns) {
            return BATCH_BYTES_MAX;
        }
        // On a long link, one group's slots must be able to hold the whole budget.
        (2 * self.budget.bytes() / WINDOW_SLOTS as usize).clamp(QUANTUM_BYTES, BATCH_BYTES_MAX)
    }

    /// Whether all bulk groups must wait.
    pub(crate) fn holds_bulk(&self, now_ns: u64) -> bool {
        self.is_isolating(now_ns) && (self.is_bulk_quota_used() || self.budget.is_used_up(now_ns))
    }

    /// Whether a bulk group may propose a slot.
    pub(crate) fn admits(&mut self, proposals: &GroupProposals, now_ns: u64) -> bool {
        !self.is_isolating(now_ns)
            || self.budget.admits(proposals.in_flight.is_empty(), now_ns) && !self.is_bulk_quota_used()
    }

    /// Accounts for a slot of `bytes`, given its group's [rank](Self::bulk_rank).
    pub(crate) fn on_proposed(&mut self, idx: GroupIdx, rank: Option<u64>, bytes: usize, now_ns: u64) -> Ticket {
        self.overtaking.on_proposed(bytes, rank.is_some());
        let Some(rank) = rank else { return self.budget.light_ticket() };
        let charge = bytes as u64;
        self.clock = self.clock.max(rank);
        self.shares[idx].served_until = rank + charge;
        self.budget.bulk_ticket(bytes, self.is_isolating(now_ns), now_ns)
    }
}

//! Tracks which leaders reject proposals for lack of space. Only the leader knows that its WAL is full, so its
//! heartbeats carry flags. Otherwise followers would report being ready for writes that all fail.

use std::cell::Cell;

use crate::api::keep::Keep;
use crate::codec::wire::condition::{REFUSES_OTHERS, REFUSES_UNTIL_TRIMMED};
use crate::shard::Shard;
use crate::shard::pulse::HEARTBEAT_NS;
use crate::state::group_idx::GroupIdx;

/// The cached flags and their expiry time. Computing the flags scans all groups.
#[derive(Default)]
pub(super) struct Refusals(Cell<(u8, u64)>);

impl Shard {
    /// The heartbeat flags: the retention classes of the groups that this shard leads and has no space for.
    pub(in crate::shard) fn refusal_flags(&self) -> u8 {
        if self.full_for_ns() == 0 {
            return 0;
        }
        let Refusals(cached) = &self.measures.refusals;
        if self.now_ns >= cached.get().1 {
            let is_refused = |at: &GroupIdx| {
                let group = &self.groups[*at];
                group.kind.is_visible() && group.replica.leads() && self.lack_of_room(*at).is_some()
            };
            let refused = self.groups.indexes().filter(is_refused);
            cached.set((refused.fold(0, |flags, at| flags | self.refusal_flag(at)), self.next_sweep_ns(HEARTBEAT_NS)));
        }
        cached.get().0
    }

    /// Whether the group's leader is another node that has no space for its proposals.
    pub(super) fn leader_refuses(&self, at: GroupIdx) -> bool {
        let leader = self.leader_of(at).and_then(|node| self.peer_on(at, node));
        leader.is_some_and(|peer| self.peers[peer].fitness.refusals() & self.refusal_flag(at) != 0)
    }

    fn refusal_flag(&self, at: GroupIdx) -> u8 {
        match self.keep_of(&self.groups[at]) {
            Some(Keep::UntilTrimmed) => REFUSES_UNTIL_TRIMMED,
            _ => REFUSES_OTHERS,
        }
    }
}

//! Tracks which leaders reject proposals for lack of space. Only the leader knows that its WAL is full, so its
//! heartbeats carry flags. Otherwise followers would report being ready for writes that all fail.

use std::cell::Cell;

use super::Leadership;
use super::heartbeats::HEARTBEAT_NS;
use crate::api::keep::Retention;
use crate::codec::wire::condition::{REFUSES_OTHERS, REFUSES_UNTIL_TRIMMED};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::storage::retention::retention_policy;
use crate::shard::writes::Writes;

/// The cached out-of-space flags for heartbeats, and their expiry time. Computing them scans all groups.
#[derive(Default)]
pub(crate) struct Refusals {
    flags: Cell<u8>,
    expires_ns: Cell<u64>,
}

impl Leadership {
    /// Out-of-space flags for heartbeats: the retention classes of the groups led here that have no space.
    pub(super) fn refusal_flags(&self, cx: &Context, groups: &Groups, storage: &Storage, writes: &Writes) -> u8 {
        if storage.space.full_for_ns(cx) == 0 {
            return 0;
        }
        let cached = &self.refusals;
        if cx.now_ns >= cached.expires_ns.get() {
            let is_refused = |group: &&Group| {
                group.kind.is_user_group()
                    && group.replica.leads()
                    && storage.space.overload_for(group, writes.admitted_bytes(), cx, &storage.wal).is_some()
            };
            let flags = groups.iter().filter(is_refused).fold(0, |flags, group| flags | refusal_flag(group, cx));
            cached.flags.set(flags);
            cached.expires_ns.set(groups.next_sweep_ns(HEARTBEAT_NS, cx));
        }
        cached.flags.get()
    }
}

/// Whether the group's leader is another node that has no space for its proposals.
pub(crate) fn leader_refuses(group: &Group, cx: &Context, peers: &Peers) -> bool {
    let leader = group.leader_node().and_then(|node| peers.peer_on(group, node));
    leader.is_some_and(|peer| peers[peer].fitness.refusals() & refusal_flag(group, cx) != 0)
}

fn refusal_flag(group: &Group, cx: &Context) -> u8 {
    match retention_policy(group, cx) {
        Some(Retention::UntilTrimmed) => REFUSES_UNTIL_TRIMMED,
        _ => REFUSES_OTHERS,
    }
}

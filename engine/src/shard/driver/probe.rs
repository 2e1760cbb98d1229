//! The simulators' access to a shard: checkers read its state, and a few switches reach rare code paths.

use crate::api::limits::PEER_OUTBOX_BYTES_MAX;
use crate::shard::Shard;
use crate::shard::catalog::Catalog;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::leadership::Leadership;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::PeerOutbox;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

/// A read-only view of a shard.
pub(crate) struct Probe<'a> {
    pub(crate) cx: &'a Context,
    pub(crate) catalog: &'a Catalog,
    pub(crate) groups: &'a Groups,
    pub(crate) peers: &'a Peers,
    pub(crate) storage: &'a Storage,
    pub(crate) leadership: &'a Leadership,
}

impl Shard {
    pub(crate) fn probe(&self) -> Probe<'_> {
        let Self { cx, catalog, groups, peers, storage, leadership, .. } = self;
        Probe { cx, catalog, groups, peers, storage, leadership }
    }

    /// The names of the structures that hold state of dynamic groups.
    pub(crate) fn memory_of_dynamic_groups(&mut self) -> Vec<&'static str> {
        let config = &self.cx.config;
        let statics = self.cx.shard_map.groups;
        let mut overrides = self.peers.iter().flat_map(|peer| peer.identity().replica_ids.named().map(|(uid, _)| uid));
        let mut incarnations = self
            .peers
            .iter()
            .filter(|peer| peer.connection.is_some())
            .flat_map(|peer| peer.identity().incarnations.keys());
        let mut indexed = self
            .storage
            .wal
            .writer()
            .segments()
            .flat_map(|segment| self.storage.wal.index().segment_slots(segment.generation));
        let uses = [
            ("groups", self.groups.user_groups().any(|group| group.ids.id > statics)),
            ("migrated groups", !self.cx.shard_table.migrated_dynamic_groups().is_empty()),
            ("forwarding", self.writes.forwarding.last_group() > Some(statics)),
            ("peers' replica ids", overrides.any(|uid| config.is_dynamic_uid(uid))),
            ("peers' incarnations", incarnations.any(|uid| config.is_dynamic_uid(*uid))),
            ("the WAL's index", indexed.any(|(uid, _)| config.is_dynamic_uid(uid))),
        ];
        uses.into_iter().filter_map(|(name, is_used)| is_used.then_some(name)).collect()
    }

    /// Enables the code paths for thousands of groups.
    pub(crate) fn crowd(&mut self) {
        self.leadership.force_many_groups();
        self.groups.many = 0;
    }

    /// Lowers the limits on elections and outboxes.
    pub(crate) fn tighten(&mut self) {
        self.leadership.limit_elections(1);
        for peer in self.peers.iter_mut() {
            peer.outbox = PeerOutbox::new(PEER_OUTBOX_BYTES_MAX / 2);
        }
    }

    /// Corrupts a group's chained checksum, as a memory fault would.
    pub(crate) fn spoil_chain(&mut self, idx: GroupIdx) {
        self.groups[idx].apply.chain ^= 1;
    }
}

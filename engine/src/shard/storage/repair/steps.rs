//! The repair steps that involve other components: peers, state machines, checkpoints and readers.

use synod_core::{Message, Slot};
use synod_wal::record::RecordHeader;

use super::damage::GroupDamage;
use super::fetch::other_voters;
use super::{GroupRepair, RepairState};
use crate::api::outcome::GroupId;
use crate::codec::wire::{self, Incoming, REPAIR_REQUEST_BYTES, ValueFields, kind};
use crate::protocol::texts::NO_GOOD_COPY;
use crate::protocol::v1::ReplyV1;
use crate::shard::Shard;
use crate::shard::storage::retention::{TrimBlocker, retention_policy};
use crate::shard::storage::sole_copies;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// How many groups send requests in one tick. Each response can take a MiB of a peer's outbox.
const SEARCHES_PER_TICK: usize = 4;

impl Shard {
    /// Takes over the damage that recovery found, by group uid. `generation` is the newest damaged segment.
    pub(crate) fn begin_repairs(&mut self, generation: u64, found: Vec<(u128, GroupDamage)>) {
        let Self { cx, groups, storage, .. } = self;
        for (uid, mut damage) in found {
            let idx = groups.find_uid(uid).expect("the group was recovered");
            if retention_policy(&groups[idx], cx).is_none() {
                damage.start = None;
            }
            if let Some(start) = &mut damage.start
                && start.follows_gap
                && storage.misses_retained_entries(idx, cx, groups)
            {
                start.is_evident = true;
            }
            if !damage.is_empty() {
                storage.repairs.groups.insert(idx, GroupRepair { damage, ..GroupRepair::default() });
            }
        }
        storage.repairs.damaged_through = generation;
        storage.repairs.needs_summaries = true;
        cx.counters.damage.wal.found += storage.repairs.count().max(1);
    }

    /// Advances the repairs. Called on every tick.
    pub(crate) fn step_repairs(&mut self) {
        if self.cx.counters.damage.wal.found == 0 {
            return;
        }
        if std::mem::take(&mut self.storage.repairs.needs_summaries) {
            // With summaries after the damage, the next recovery keeps the votes whatever the damage hides.
            self.storage.summaries.summarize_all(&self.groups);
        }
        let repairs = self.storage.repairs.groups.iter().filter(|(idx, _)| !self.groups[**idx].frozen);
        let mut repairs: Vec<_> = repairs.map(|(idx, repair)| (repair.search.due_ns(), *idx)).collect();
        repairs.sort_unstable();
        for (position, (_, idx)) in repairs.into_iter().enumerate() {
            self.step_repair(idx, position < SEARCHES_PER_TICK);
            self.resume_replay(idx);
        }
        for read in std::mem::take(&mut self.storage.repairs.waiting) {
            if let ReadPurpose::Part { group, response: ReplyV1::Part { index, part, .. }, client, reply, .. } = read {
                self.read_part(self.groups[group].ids.id, index, part, client, reply);
            }
        }
        let storage = &mut self.storage;
        let counts = &mut self.cx.counters.damage.wal;
        let unrepaired = storage.repairs.count();
        counts.found = counts.found.max(counts.repaired + unrepaired);
        counts.repaired = counts.found - unrepaired;
        let is_open = storage.wal.writer().open_generation() == Some(storage.repairs.damaged_through);
        if is_open && storage.repairs.is_purging_damage(&storage.wal) && storage.wal.writer().spares_ready() > 1 {
            storage.wal.seal_segment();
        }
    }

    fn step_repair(&mut self, idx: GroupIdx, may_search: bool) {
        let Self { cx, groups, peers, storage, catch_up, .. } = self;
        // An empty entry keeps the damaged segments from counting as repaired meanwhile.
        let mut repair = std::mem::take(storage.repairs.groups.get_mut(&idx).expect("the group is being repaired"));
        let had_damage = repair.damage.count() > 0;
        // A trim gives up the entries before the start of the log.
        repair.damage.start.take_if(|lost| lost.end.next_index <= groups[idx].released_index());
        storage.use_replacements(&mut repair, &mut groups[idx], cx);
        if may_search && repair.search.due_ns() <= cx.now_ns && repair.appended.is_empty() {
            storage.repairs.replace_start(idx, &mut repair, &groups[idx], cx, &mut storage.wal);
            storage.repairs.search_copies(idx, &mut repair, &groups[idx], cx, peers, &mut storage.wal, &storage.space);
            if repair.search.state() == RepairState::Failed
                && storage.trim_damage(&repair, &mut groups[idx], cx) == Some(TrimBlocker::StateMachine)
            {
                // The state machine may hold the last good copy.
                catch_up.schedule_checkpoint(&mut groups[idx], cx);
            }
        }
        if had_damage && repair.damage.count() == 0 {
            tracing::info!(group = groups[idx].ids.id, "the group's damaged WAL records are repaired");
        }
        if repair.damage.is_empty() && repair.appended.is_empty() {
            storage.repairs.groups.remove(&idx);
            storage.compaction.end_pause();
            storage.scan.schedule();
        } else {
            storage.repairs.groups.insert(idx, repair);
        }
    }

    /// Continues a replay that has reached a damaged record, or turns to a checkpoint if the repair is overdue.
    fn resume_replay(&mut self, idx: GroupIdx) {
        let Self { cx, groups, peers, storage, applier, .. } = self;
        let group = &mut groups[idx];
        if !group.retention.replay_awaits_repair {
            return;
        }
        let index = group.delivery.machine_next;
        let state =
            if index < group.apply.next_index { storage.repairs.repair_of_entry(idx, index, group) } else { None };
        match state {
            Some(RepairState::Pending) => {}
            // A dropped group has no voters either, but nobody needs its entries.
            Some(RepairState::Failed)
                if other_voters(group, cx).is_empty() && !group.replica.configuration().is_end() =>
            {
                cx.fail(cannot_replay(group.ids.id, index));
            }
            Some(_) => group.checkpoints.needs_fetch = group.role.has_checkpoints(),
            None => {
                group.retention.replay_awaits_repair = false;
                if index >= group.first_index() {
                    group.checkpoints.needs_fetch = false;
                }
                applier.replay_to_machine(idx, cx, groups, peers, storage);
            }
        }
    }

    /// Handles the requests and responses of repairs. Returns whether the record is of no concern to the replica.
    pub(crate) fn on_repair_record(
        &mut self,
        idx: GroupIdx,
        peer: PeerIdx,
        incoming: &Incoming,
        header: &RecordHeader,
        body: &[u8],
    ) -> bool {
        if let Incoming::Message(Message::LearnRequest { from, bytes: REPAIR_REQUEST_BYTES }) = incoming {
            self.serve_repair(idx, peer, *from);
            return true;
        }
        if !self.storage.repairs.groups.contains_key(&idx)
            || self.peers.replica_of(&self.groups[idx], peer).is_witness()
        {
            return false;
        }
        let group = &self.groups[idx];
        let node = self.peers[peer].node;
        match incoming {
            Incoming::Message(Message::Learned { slot, .. }) => {
                if *slot == Slot(1) {
                    self.storage.repairs.offer_start(idx, node, &ApplyState::default());
                }
                self.storage.repairs.offer_copy(idx, header, body, group, &mut self.storage.wal, &self.storage.space);
            }
            Incoming::State(state) => self.storage.repairs.offer_start(idx, node, state),
            Incoming::Damaged(slot) => self.storage.repairs.offer_damaged_copy(
                idx,
                *slot,
                body,
                group,
                &mut self.storage.wal,
                &self.storage.space,
            ),
            Incoming::Doubtful => self.storage.repairs.offer_doubtful(
                idx,
                header,
                body,
                group,
                &mut self.storage.wal,
                &self.storage.space,
            ),
            _ => return false,
        }
        group.replica.learning_source().is_none()
    }

    /// Responds to a repair's request. An unchosen value is sent too: the peer may be the only replica that knows it to
    /// be chosen.
    fn serve_repair(&mut self, idx: GroupIdx, peer: PeerIdx, slot: Slot) {
        let group = &self.groups[idx];
        if slot == Slot::ZERO || self.cx.is_witness() {
            return;
        }
        if slot <= group.replica.log().chosen() {
            self.serve_learn(idx, peer, slot, REPAIR_REQUEST_BYTES as usize);
        } else if let Some(entry) = group.replica.log().get(slot) {
            let mut record = Vec::new();
            let value = self.peers.value_for_peer(group, peer, &entry.value);
            let fields = ValueFields { slot, ballot: entry.accepted, first: Slot::ZERO, chosen: Slot::ZERO };
            wire::append_value(
                &mut record,
                &wire::value_header(kind::DOUBTFUL, group.ids.uid, &fields, &value),
                &value,
            );
            self.peers.send_records(peer, record);
        }
    }

    /// Responds to a repair's request for a slot that this replica has trimmed, or must repair too.
    pub(crate) fn decline_repair(&mut self, idx: GroupIdx, peer: PeerIdx, slot: Slot) {
        let Self { cx, groups, peers, storage, .. } = self;
        let group = &groups[idx];
        let start = group.retention.reclaimed_to;
        let damage = storage.repairs.groups.get(&idx).map(|repair| &repair.damage);
        let doubtful = damage.filter(|damage| damage.is_in_span(slot)).and_then(|damage| damage.candidates.get(&slot));
        if let Some(remains) = storage.repairs.remains(idx, slot) {
            let mut record = Vec::new();
            wire::append_damaged(&mut record, group.ids.uid, slot, &remains.body);
            peers.send_records(peer, record);
        } else if let Some(doubtful) = doubtful
            && !doubtful.is_chosen
            && !peers.replica_of(group, peer).is_witness()
        {
            storage.wal.read_disk(vec![doubtful.location.record()], ReadPurpose::Doubtful { group: idx, peer });
        } else if slot <= start
            && !damage.is_some_and(GroupDamage::has_lost_start)
            && retention_policy(group, cx).is_some()
            && let Some(anchor) = group.anchor_at(start)
            && anchor.sequence <= storage.wal.writer().durable_through()
        {
            storage.wal.read_disk(vec![anchor.location], ReadPurpose::BaseState { group: idx, peer, or_newest: false });
        }
    }

    /// Handles a lagging replica's request for a slot that awaits repair. Returns whether the request is handled,
    /// which may mean no response: the peer then asks another replica. Otherwise the slot counts as trimmed.
    pub(crate) fn serve_damaged_slot(&mut self, idx: GroupIdx, peer: PeerIdx, slot: Slot) -> bool {
        let Self { cx, groups, peers, storage, .. } = self;
        let group = &groups[idx];
        let Some(state) = storage.repairs.repair_of_slots(idx, slot.0..slot.0 + 1, group) else { return false };
        // A checkpoint can replace the entries of such a group, so the peer waits only for a quick repair.
        if retention_policy(group, cx).is_none() {
            return state == RepairState::Pending;
        }
        // Entries that only the log has are skipped only once no replica can have them. A state machine without
        // checkpoints cannot skip any.
        if state == RepairState::Failed
            && !group.role.has_machine()
            && let Some(anchor) =
                group.retention.anchors.first_durable_from(slot, storage.wal.writer().durable_through())
        {
            let location = anchor.location;
            let first_index = anchor.next_index;
            // The peer's log will begin after the damage, so this node may be the last with the earlier entries.
            sole_copies::record(&mut groups[idx], first_index, cx, peers);
            storage.wal.read_disk(vec![location], ReadPurpose::BaseState { group: idx, peer, or_newest: false });
        }
        true
    }
}

/// The fatal error for a state machine that needs a lost entry. Unlike a reader, it gains nothing from a trim.
fn cannot_replay(group: GroupId, index: u64) -> String {
    format!(
        "group {group} cannot be replayed: the WAL record of index {index} is damaged on this node, and {NO_GOOD_COPY}. \
         Restore the segment file from a backup, or give the state machine data that is past the damage, from another \
         node. To give up the entries from there on, run `synod repair --damaged-too --end-at-damage`"
    )
}

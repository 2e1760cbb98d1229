//! The repair steps that involve other components: peers, state machines, checkpoints and readers.

use synod_core::{Message, Slot};
use synod_wal::record::RecordHeader;

use super::damage::{GroupDamage, LostStart};
use super::fetch::request_copy;
use super::{GroupRepair, RepairState};
use crate::api::limits::WINDOW_SLOTS;
use crate::api::outcome::GroupId;
use crate::codec::wire::{self, Incoming, REPAIR_REQUEST_BYTES, ValueFields, kind};
use crate::protocol::texts::NO_GOOD_COPY;
use crate::protocol::v1::ReplyV1;
use crate::shard::Shard;
use crate::shard::catch_up::serve::send_state_from;
use crate::shard::storage::copies::{other_voters, send_holdings};
use crate::shard::storage::cursor_sharing;
use crate::shard::storage::retention::{TrimBlocker, policy_covers};
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::state::cursors::LateStarts;
use crate::state::group_idx::GroupIdx;
use crate::state::holdings::Holdings;
use crate::state::peer_idx::PeerIdx;
use crate::state::ranges::IndexRanges;
use crate::state::span::Candidates;

/// How many groups send requests in one tick. Each response can take a MiB of a peer's outbox.
const SEARCHES_PER_TICK: usize = 4;

impl Shard {
    /// Takes over the damage that recovery found, by group uid. `generation` is the newest damaged segment.
    pub(crate) fn begin_repairs(&mut self, generation: u64, found: Vec<(u128, GroupDamage)>) {
        let Self { cx, groups, storage, .. } = self;
        let window = storage.space.retention_window(groups, &storage.wal);
        for (uid, mut damage) in found {
            let idx = groups.find_uid(uid).expect("the group was recovered");
            let group = &mut groups[idx];
            // A start that looks intact may be a peer's. It is not if this replica has had values before it; otherwise
            // only another replica's log can tell.
            let had_earlier =
                damage.candidates.range(..=group.retention.reclaimed_to).any(|(_, value)| value.is_chosen);
            let may_be_lost = |start| start == LostStart::Likely || had_earlier || !other_voters(group, cx).is_empty();
            let has_lost_start =
                damage.start.take().is_some_and(may_be_lost) && policy_covers(group, group.log_start(), window, cx);
            if has_lost_start {
                group.reopen_start(&damage.candidates, cx, &mut storage.wal);
            }
            if !damage.is_empty() || !group.retention.holes.is_empty() {
                let mut repair = GroupRepair { damage, remains_through: generation, ..GroupRepair::default() };
                repair.count_needed_holes(group);
                storage.repairs.groups.insert(idx, repair);
            }
        }
        storage.repairs.damaged_through = generation;
        storage.repairs.needs_summaries = true;
        cx.counters.damage.wal.found += storage.repairs.count().max(1);
    }

    /// Starts to fill the holes that recovery found.
    pub(crate) fn watch_holes(&mut self) {
        for group in self.groups.iter() {
            self.storage.repairs.watch(group);
        }
    }

    /// Takes the word of a node of release 0.1.3 that logs begin after its damage.
    pub(crate) fn on_late_starts(&mut self, idx: GroupIdx, starts: LateStarts) {
        let group = &mut self.groups[idx];
        if group.retention.pins.shared.late_starts != starts {
            group.retention.pins.shared.late_starts.0.extend(starts.0);
            cursor_sharing::persist(group, &mut self.cx);
            self.reopen_late_start(idx);
        }
    }

    /// Gives a log a hole at its start, if release 0.1.3 has begun it after a peer's damage.
    pub(crate) fn reopen_late_start(&mut self, idx: GroupIdx) {
        let group = &mut self.groups[idx];
        let first_index = group.first_index();
        let is_late =
            group.retention.pins.shared.late_starts.explain(first_index) && group.released_index() < first_index;
        if is_late && group.role.retains_entries() && group.retention.holes.is_empty() && !group.frozen {
            group.reopen_start(&Candidates::new(), &mut self.cx, &mut self.storage.wal);
            self.storage.repairs.watch(group);
        }
    }

    /// Advances the repairs. Called on every tick.
    pub(crate) fn step_repairs(&mut self) {
        if self.cx.counters.damage.wal.found == 0 && self.storage.repairs.groups.is_empty() {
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
        let Self { cx, groups, peers, storage, .. } = self;
        let mut repair = std::mem::take(storage.repairs.groups.get_mut(&idx).expect("the group is being repaired"));
        repair.use_replacements(&mut groups[idx], cx, &mut storage.wal);
        if may_search && repair.search.due_ns() <= cx.now_ns && repair.appended.is_empty() {
            storage.repairs.search_copies(&mut repair, &groups[idx], cx, peers, &mut storage.wal);
            repair.judge_holes(&groups[idx], cx, peers);
            if repair.search.state() > RepairState::Pending && repair.appended.is_empty() {
                self.give_up_on(idx, &mut repair);
            }
            repair.count_needed_holes(&self.groups[idx]);
        }
        let Self { groups, storage, .. } = self;
        let is_overdue = repair.search.state() > RepairState::Pending;
        groups[idx].retention.unrepaired =
            if is_overdue { repair.damage.slots().collect() } else { IndexRanges::default() };
        if repair.damage.is_empty() && groups[idx].retention.holes.is_empty() && repair.appended.is_empty() {
            tracing::info!(
                group = groups[idx].ids.id,
                "the group's damaged WAL records are repaired, and its log has no holes"
            );
            storage.repairs.groups.remove(&idx);
            storage.compaction.end_pause();
            storage.scan.schedule();
        } else {
            storage.repairs.groups.insert(idx, repair);
        }
    }

    /// Keeps the values that no replica has sent in time from holding up anything else.
    fn give_up_on(&mut self, idx: GroupIdx, repair: &mut GroupRepair) {
        let Self { cx, groups, storage, catch_up, .. } = self;
        let is_space_needed = storage.space.is_over_disk_budget(&storage.wal) || storage.has_trim_request(idx);
        let group = &mut groups[idx];
        if group.trim_first_hole(cx, &mut storage.wal) {
            // The next step forgets the damage that the log no longer includes.
            return;
        }
        let mut is_final = false;
        if repair.search.state() == RepairState::Failed {
            match repair.trim_past_lacking(group, cx, &mut storage.wal) {
                None => return,
                // The state machine may hold the last good copy.
                Some(TrimBlocker::StateMachine) if group.role.has_checkpoints() => {
                    catch_up.schedule_checkpoint(group, cx)
                }
                Some(_) => is_final = true,
            }
        }
        // A replica that returns may make use of the remains, so they stay unless they are in the way.
        let is_in_the_way = repair.search.is_slow() && is_space_needed || repair.holds_up_migration;
        if (is_final || is_in_the_way) && group.role.has_entries() && !repair.damage.is_empty() {
            repair.write_off(storage.repairs.damaged_through, group, cx, &mut storage.wal);
            storage.compaction.end_pause();
            storage.scan.schedule();
        }
    }

    /// Responds to a replica that lacks entries, or needs to know whether this one has any that it lacks.
    pub(crate) fn serve_wanted(&mut self, idx: GroupIdx, peer: PeerIdx, slots: &IndexRanges) {
        let group = &self.groups[idx];
        if group.role.has_entries() {
            send_holdings(group, peer, &mut self.peers);
            self.storage.repairs.serve_copies(group, peer, slots, &mut self.peers, &mut self.storage.wal);
        }
    }

    pub(crate) fn on_holdings(&mut self, idx: GroupIdx, peer: PeerIdx, floor: u64, holdings: Holdings) {
        let group = &mut self.groups[idx];
        group.retention.peers.raise_floor(floor);
        group.retention.peers.on_report(self.peers[peer].node, holdings, self.cx.now_ns);
        if let Some(repair) = self.storage.repairs.groups.get_mut(&idx) {
            repair.judge_holes(group, &self.cx, &self.peers);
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
            Incoming::Message(Message::Learned { .. }) => {
                self.storage.repairs.offer_copy(idx, header, body, group, &mut self.storage.wal);
            }
            // Compaction may be copying the same value without its index.
            Incoming::Copy
                if self.storage.compaction.is_active()
                    && self.storage.wal.index().get(header.uid, wire::record_slot(header).0).is_some() => {}
            Incoming::Copy => self.storage.repairs.offer_for_hole(node, header, body, group, &mut self.storage.wal),
            Incoming::Damaged(slot) => {
                self.storage.repairs.offer_damaged_copy(idx, *slot, body, group, &mut self.storage.wal)
            }
            Incoming::Doubtful => self.storage.repairs.offer_doubtful(idx, header, body, group, &mut self.storage.wal),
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

    /// Responds to a repair's request for a slot that this replica must repair too, or has trimmed: release 0.1.3 then
    /// needs the state at the start of the log.
    pub(crate) fn decline_repair(&mut self, idx: GroupIdx, peer: PeerIdx, slot: Slot) {
        let Self { groups, peers, storage, .. } = self;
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
            && !peers[peer].greeting.knows_holes
            && group.role.retains_entries()
            && let Some(anchor) = group.anchor_at(start)
            && anchor.sequence <= storage.wal.writer().durable_through()
        {
            storage.wal.read_disk(vec![anchor.location], ReadPurpose::BaseState { group: idx, peer, or_newest: false });
        }
    }

    /// Handles a lagging replica's request for a slot that this replica lacks. Returns whether the request is handled,
    /// which may mean no response: the peer then asks another replica. Otherwise the slot counts as trimmed.
    pub(crate) fn serve_damaged_slot(&mut self, idx: GroupIdx, peer: PeerIdx, slot: Slot) -> bool {
        let Self { groups, peers, storage, .. } = self;
        let group = &groups[idx];
        let Some(state) = storage.repairs.repair_of_slots(idx, slot.0..slot.0 + 1, group) else { return false };
        // A checkpoint or an apply state can replace the entries, so the peer waits only for a quick repair.
        if state == RepairState::Pending || !group.role.retains_entries() || peers.replica_of(group, peer).is_witness()
        {
            return state == RepairState::Pending;
        }
        // Release 0.1.3 would discard the entries before the hole.
        if peers[peer].greeting.knows_holes {
            // The peer's votes may be the last good copies, and the state ends them. So they are requested first.
            let damage = storage.repairs.groups.get(&idx).map(|repair| &repair.damage);
            for from in (slot.0..slot.0 + WINDOW_SLOTS).map(Slot).filter(|at| damage.is_some_and(|all| all.lacks(*at)))
            {
                request_copy(group, peer, from, peers);
            }
            send_state_from(group, slot, peer, peers, &mut storage.wal);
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

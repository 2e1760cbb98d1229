//! The search for the values that a replica lacks: in memory, on a second read, or at the group's other replicas.

use synod_core::{Message, Slot};
use synod_wal::record::RecordHeader;

use super::damage::{BorrowedValue, OwnedRecord, splice};
use super::status::possible_holders;
use super::unindexed::{Uncountable, read_unindexed};
use super::{AppendedReplacement, GroupRepair, RepairState, Replacement};
use crate::codec::persist::{kept_header, relearned_header};
use crate::codec::wire::holes::{RANGES_MAX, wanted_record};
use crate::codec::wire::{self, REPAIR_REQUEST_BYTES, record_slot, value_with};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::peers::Peers;
use crate::shard::storage::repair::Repairs;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::frames::TrackedRecord;
use crate::shard::storage::wal::ledger::Purpose;
use crate::shard::storage::wal::records::split_record;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::{BATCH, BATCH_STUB, PART, PART_STUB, PayloadLocation};
use crate::state::peer_idx::PeerIdx;
use crate::state::span::header_of;

/// The interval between two rounds of requests.
const ROUND_NS: u64 = 250_000_000;
/// A repair is overdue after this many rounds without progress.
const OVERDUE_ROUNDS: u32 = 12;
/// A repair has failed after this many such rounds in which all other voters and leaving replicas were reachable.
const FAILED_ROUNDS: u32 = 20;
/// After this many rounds, the interval grows to [`SLOW_ROUND_NS`].
const FAST_ROUNDS: u32 = 40;
const SLOW_ROUND_NS: u64 = 2_000_000_000;
/// The rounds between two attempts to [count](super::unindexed) the entries of holes.
const COUNTING_ROUNDS: u32 = 16;
/// The limit on the bytes of peers' doubtful values that a group holds in memory.
const BORROWED_BYTES_MAX: usize = 8 << 20;

/// A group's requests since its repair last made progress.
#[derive(Default)]
pub(super) struct Search {
    due_ns: u64,
    /// Requests rotate through the slots, so that one without any copy does not block the others.
    next: Slot,
    rounds: u32,
    rounds_with_all_voters: u32,
    /// All that is lacking are holes, and all replicas have reported that they lack those entries too.
    is_hopeless: bool,
    pub(super) uncountable: Uncountable,
}

impl From<Slot> for Search {
    fn from(next: Slot) -> Self {
        Self { next, ..Self::default() }
    }
}

impl Search {
    pub(super) fn state(&self) -> RepairState {
        if self.is_hopeless || self.rounds_with_all_voters >= FAILED_ROUNDS {
            RepairState::Failed
        } else if self.rounds >= OVERDUE_ROUNDS {
            RepairState::Overdue
        } else {
            RepairState::Pending
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        self.rounds >= FAST_ROUNDS
    }

    pub(super) fn due_ns(&self) -> u64 {
        self.due_ns
    }

    /// Takes into account that a replica has reported its holdings.
    pub(super) fn set_hopeless(&mut self, is_hopeless: bool) {
        self.is_hopeless = is_hopeless;
    }
}

/// Asks a peer for its value in a slot, whether or not it knows that to be chosen.
pub(super) fn request_copy(group: &Group, peer: PeerIdx, slot: Slot, peers: &mut Peers) {
    let request = Message::LearnRequest { from: slot, bytes: REPAIR_REQUEST_BYTES };
    peers[peer].push_control(|out| wire::append_message(out, group.ids.uid, &request));
}

impl Repairs {
    /// Runs one round of a group's search for good copies.
    pub(super) fn search_copies(
        &mut self,
        repair: &mut GroupRepair,
        group: &Group,
        cx: &Context,
        peers: &mut Peers,
        wal: &mut Wal,
    ) {
        for OwnedRecord { header, body } in repair.damage.take_confirmed() {
            self.append_replacement(repair, &header, &body, group, wal);
        }
        for slot in Vec::from_iter(repair.damage.values.keys().copied()) {
            self.copy_from_memory(repair, slot, group, wal);
        }
        let GroupRepair { damage, search, .. } = &mut *repair;
        let uid = group.ids.uid;
        let mut sources = peers.replica_peers(group);
        sources.retain(|peer| peers[*peer].connection.is_some() && !peers.replica_of(group, *peer).is_witness());
        // A replica that has yet to learn the voters cannot tell whether it has asked all of them.
        let configuration = group.replica.configuration();
        let knows_voters = !configuration.voters.is_empty() || configuration.is_end();
        let holders = possible_holders(group, cx, peers);
        let has_all = |sources: &[PeerIdx]| {
            knows_voters && holders.iter().all(|node| sources.iter().any(|peer| peers[*peer].node == *node))
        };
        if !has_all(&sources) {
            search.rounds_with_all_voters = 0;
        }
        // A round with a late heartbeat does not count. It undoes no others, or a lossy link would keep the search open.
        sources.retain(|peer| peers[*peer].is_up());
        let reaches_all = has_all(&sources);
        if reaches_all {
            search.rounds_with_all_voters = search.rounds_with_all_voters.saturating_add(1);
        }
        search.rounds = search.rounds.saturating_add(1);
        search.due_ns = cx.now_ns + if search.is_slow() { SLOW_ROUND_NS } else { ROUND_NS };
        // Doubtful values come last: they are usually confirmed once the missing ones have arrived.
        let missing = damage.next_missing(search.next).or_else(|| damage.next_missing(Slot::ZERO));
        let first = damage.next_lacking(Slot::ZERO);
        let slot = missing.or_else(|| damage.next_lacking(search.next)).or(first);
        // The first slot keeps readers from the slots after it.
        let first = first.filter(|first| search.rounds > 1 && Some(*first) != slot);
        search.next = slot.map_or(Slot::ZERO, Slot::next);
        if let Some(slot) = slot
            && reaches_all
            && search.rounds_with_all_voters == FAILED_ROUNDS
        {
            tracing::error!(group = group.ids.id, %slot, "no replica has a good copy of a damaged WAL record");
        }
        let requested = slot.filter(|slot| !repair.appended.contains_key(slot));
        // The fault may be transient.
        let is_reading =
            |purpose: &ReadPurpose| matches!(purpose, ReadPurpose::Reread { group: idx } if *idx == group.idx);
        if let Some(damaged) = requested.and_then(|slot| repair.damage.values.get(&slot))
            && !wal.reads().any(is_reading)
        {
            wal.read_disk(vec![damaged.location], ReadPurpose::Reread { group: group.idx });
        }
        // A peer's copies come first: they take no read of a whole hole.
        if repair.damage.is_empty() && repair.search.rounds % COUNTING_ROUNDS == 2 {
            read_unindexed(group, &repair.search.uncountable, wal);
        }
        // While values arrive, one replica is enough. More holes than a request names are asked for in turns.
        let supplier = if repair.search.rounds == 1 { repair.supplier.take() } else { None };
        let holes = group.retention.holes.iter();
        let passed = (repair.search.rounds as usize - 1) % holes.len().div_ceil(RANGES_MAX).max(1) * RANGES_MAX;
        for peer in sources {
            if peers[peer].greeting.knows_holes && group.role.has_entries() {
                let count = if supplier.is_none_or(|node| node == peers[peer].node) { RANGES_MAX } else { 0 };
                peers.send_records(peer, wanted_record(uid, holes.clone().skip(passed).take(count)));
            }
            for from in [requested, first].into_iter().flatten() {
                request_copy(group, peer, from, peers);
            }
        }
    }

    /// Replaces a damaged value, if this node's memory has a good copy.
    fn copy_from_memory(&mut self, repair: &mut GroupRepair, slot: Slot, group: &Group, wal: &mut Wal) {
        let mut record = Vec::new();
        if wal.memory_full() {
            return;
        } else if let Some(entry) = group.replica.log().get(slot) {
            wire::append_learned(&mut record, group.ids.uid, slot, slot, Slot::ZERO, &entry.value);
        } else if let Some(OwnedRecord { header, body }) = repair.damage.values[&slot].good_copy() {
            wire::append_record(&mut record, header, &[body]);
        } else {
            return;
        }
        let (header, body) = split_record(&record).expect("the record was just encoded");
        self.append_replacement(repair, &header, body, group, wal);
    }

    /// Appends a verified record of a chosen value, if its slot awaits repair.
    fn append_replacement(
        &mut self,
        repair: &mut GroupRepair,
        header: &RecordHeader,
        body: &[u8],
        group: &Group,
        wal: &mut Wal,
    ) {
        let learned = relearned_header(header);
        let slot = record_slot(header);
        let other_forms = if group.replica.is_witness() { [BATCH, PART] } else { [BATCH_STUB, PART_STUB] };
        let is_wanted = header.uid == group.ids.uid
            && slot > group.retention.reclaimed_to
            && repair.damage.lacks(slot)
            && !repair.appended.contains_key(&slot)
            && !other_forms.contains(&header.flags);
        if !is_wanted || group.frozen || wal.memory_full() {
            return;
        }
        let Some(grant) = wal.grant(Purpose::Control, || 0) else { return };
        let Ok(value) = value_with(header, body, PayloadLocation::Stub).map(header_of) else { return };
        // The damaged record may be a compaction copy, which only another copy can stand in for. A copy needs the
        // value's index, which is unknown in a span; compaction copies a span's slots anew.
        let header = if repair.damage.is_in_span(slot) { learned } else { kept_header(&learned, group.index_at(slot)) };
        wal.append_tracked(&grant, group.idx, TrackedRecord::Replacement { slot }, &header, body);
        repair.appended.insert(slot, AppendedReplacement { replacement: Replacement::Damaged(value), submitted: None });
    }

    /// Offers a verified record of a chosen value to the group's repair, if there is one.
    pub(crate) fn offer_copy(
        &mut self,
        idx: GroupIdx,
        header: &RecordHeader,
        body: &[u8],
        group: &Group,
        wal: &mut Wal,
    ) {
        if let Some(mut repair) = self.groups.remove(&idx) {
            self.append_replacement(&mut repair, header, body, group, wal);
            self.groups.insert(idx, repair);
        }
    }

    /// Offers a peer's damaged copy of a slot's batch.
    pub(super) fn offer_damaged_copy(&mut self, idx: GroupIdx, slot: Slot, other: &[u8], group: &Group, wal: &mut Wal) {
        if let Some(own) = self.remains(idx, slot)
            && let Some(body) = splice(&own.body, other, own.header.body_crc)
        {
            let header = own.header;
            self.offer_copy(idx, &header, &body, group, wal);
        }
    }

    /// Offers the record of a value that a peer does not know to be chosen.
    pub(super) fn offer_doubtful(
        &mut self,
        idx: GroupIdx,
        header: &RecordHeader,
        body: &[u8],
        group: &Group,
        wal: &mut Wal,
    ) {
        let Some(GroupRepair { damage, search, .. }) = self.groups.get_mut(&idx) else { return };
        let slot = wire::record_slot(header);
        let borrowed_bytes = damage.borrowed.values().map(|borrowed| borrowed.record.body.len()).sum::<usize>();
        // This replica knows that its damaged value is chosen, so the same value from a peer is a good copy.
        if damage.values.get(&slot).is_some_and(|damaged| damaged.is_in(header)) {
            return self.offer_copy(idx, header, body, group, wal);
        }
        let Ok(value) = value_with(header, body, PayloadLocation::Stub).map(header_of) else { return };
        let is_useful = damage.is_in_span(slot)
            && damage.candidates.get(&slot).is_none_or(|own| !own.is_chosen && own.value != value);
        if !is_useful || borrowed_bytes >= BORROWED_BYTES_MAX {
            return;
        }
        let record = OwnedRecord { header: *header, body: body.to_vec() };
        let is_new = damage.borrowed.insert(slot, BorrowedValue { value, record }).is_none();
        if is_new {
            search.due_ns = 0;
            search.rounds = search.rounds.saturating_sub(1);
            search.rounds_with_all_voters = 0;
        }
    }

    /// The header and the damaged body of a slot's record, if recovery has kept them.
    pub(super) fn remains(&self, idx: GroupIdx, slot: Slot) -> Option<&OwnedRecord> {
        self.groups.get(&idx)?.damage.values.get(&slot)?.remains.as_ref()
    }
}

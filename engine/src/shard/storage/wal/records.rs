//! Appends the replicas' records to WAL frames, and submits the frames.
//!
//! An Accept is encoded once: the WAL, the peers' outboxes and the cache share its bytes in the frame.

use std::rc::Rc;

use synod_core::{Body, MemberId, Message, Record, RecordSeq, Slot};
use synod_wal::frame::RecordSpan;
use synod_wal::index::SlotLocation;
use synod_wal::ops::RecordPlace;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader};

use super::Wal;
use super::cache::{CachedFrame, CachedValue};
use super::frames::{FramedValue, InFlightFrame, LastRecord, OpenFrame, PendingSend, TrackedRecord, TrackedSpan};
use super::ledger::Grant;
use super::position::WalPosition;
use crate::codec::persist::{base_of, base_record, birth_header, incarnation_header, interim_header, record_header};
use crate::codec::wire;
use crate::codec::wire::{kind, record_slot};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::stored::{GroupRecords, Reappended};
use crate::shard::groups::Groups;
use crate::shard::groups::prefetch::{FAR, NEAR, PrefetchFor, fetch};
use crate::shard::peers::Peers;
use crate::shard::peers::peer::RecordChunk;
use crate::state::anchors::{LogPosition, padding};
use crate::state::apply::ApplyState;
use crate::state::configuration;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::has_user_entries;
use crate::state::payload::{Payload, header_at};
use crate::state::peer_idx::PeerIdx;

/// Splits a record read from the WAL into its header and body.
pub(crate) fn split_record(record: &[u8]) -> Option<(RecordHeader, &[u8])> {
    let header = RecordHeader::decode(record).ok()?;
    Some((header, record.get(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + header.body_len as usize)?))
}

/// Like [`split_record`], for a record that holds a Paxos value. A compaction copy is returned as a learned one.
pub(crate) fn split_value_record(record: &[u8]) -> Option<(RecordHeader, &[u8])> {
    let (header, body) = split_record(record)?;
    match header.kind {
        kind::ACCEPT | kind::LEARNED => Some((header, body)),
        kind::KEPT => {
            let [slot, ballot, origin, _, chosen, client, sequence] = header.numbers;
            let numbers = [slot, ballot, origin, 0, chosen, client, sequence];
            Some((RecordHeader { kind: kind::LEARNED, numbers, ..header }, body))
        }
        _ => None,
    }
}

/// A frame that was passed to the disk.
pub(crate) struct SubmittedFrame {
    pub(crate) bytes: usize,
    pub(crate) has_votes: bool,
    pub(crate) landed: Vec<LandedRecord>,
}

/// A tracked record in a submitted frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LandedRecord {
    pub(crate) idx: GroupIdx,
    pub(crate) record: TrackedRecord,
    pub(crate) location: RecordPlace,
    /// The sequence number of the frame.
    pub(crate) sequence: u64,
    /// The group's count of WAL bytes before the record.
    pub(crate) written: u64,
}

impl LandedRecord {
    fn new(tracked: &TrackedSpan, frame_start: WalPosition, sequence: u64, groups: &Groups) -> Self {
        let TrackedSpan { idx, record, span } = *tracked;
        let WalPosition { generation, offset } = frame_start;
        let location = RecordPlace { generation, offset: offset + u64::from(span.start), bytes: span.end - span.start };
        Self { idx, record, location, sequence, written: groups[idx].records.written }
    }
}

impl Wal {
    /// Appends a record to the open WAL frame, which from then on holds the record's batch.
    pub(crate) fn persist(
        &mut self,
        grant: &Grant,
        (seq, chosen, record): (RecordSeq, Slot, &Record<Payload>),
        received: &[u8],
        cx: &mut Context,
        group: &mut Group,
    ) {
        let idx = group.idx;
        let last = LastRecord { group: idx, seq, is_awaited: group.replica.awaits_durable() };
        if let Record::Installed { .. } = record {
            self.guard_state(&group.apply, cx);
            let (header, body) = group.summary_record();
            let (open, span) = self.frames.push(grant, &header, &[&body]);
            open.track(idx, group.anchor(), span);
            group.records.on_appended(last, open);
            return;
        }
        let header = record_header(group.ids.uid, chosen, record);
        let (Record::Accept { slot, value, .. } | Record::Learned { slot, value }) = record else {
            let (open, _) = self.frames.push(grant, &header, &[]);
            group.records.on_appended(last, open);
            return;
        };
        let mut append = |body: &[&[u8]]| {
            let (payload, _) = self.append_value(grant, last, &mut group.records, &header, body, cx);
            payload
        };
        let copy = match &value.body {
            Body::Noop | Body::EpochStart => {
                append(&[]);
                return;
            }
            Body::Configuration(configuration) => {
                append(&[&configuration::encode(configuration)]);
                return;
            }
            Body::Batch(_) if value.is_stub() => {
                append(&[&wire::stub_body(value).expect("it is a stub")]);
                return;
            }
            // A new leader re-proposes a value that was just re-appended. A frame cannot be read while it grows.
            Body::Batch(batch @ Payload::Framed(frame, _)) if !frame.is_sealed() => {
                append(&[&batch.with_body(<[u8]>::to_vec)])
            }
            Body::Batch(batch) => batch.with_parts(received, append),
        };
        group.replica.relocate(*slot, value.origin, copy);
    }

    /// Appends the record of a Paxos value to the open WAL frame. Returns a handle, in case the value is a batch.
    #[inline(always)]
    pub(crate) fn append_value(
        &mut self,
        grant: &Grant,
        last: LastRecord,
        records: &mut GroupRecords,
        header: &RecordHeader,
        body: &[&[u8]],
        cx: &mut Context,
    ) -> (Payload, RecordSpan) {
        self.guard_value(records, header, body, cx);
        let (open, span) = self.frames.push(grant, header, body);
        let slot = record_slot(header);
        open.values.push(records.on_value(last.group, header, span));
        if slot <= records.last_recorded {
            let lowest = records.reappended.map_or(slot, |earlier| earlier.lowest.min(slot));
            records.reappended = Some(Reappended { lowest, last_frame: open.id });
        } else {
            records.last_recorded = slot;
        }
        records.on_appended(last, open);
        (Payload::Framed(Rc::clone(&open.frame), span.start), span)
    }

    /// Appends a record, which is reported as [landed](LandedRecord) with its frame. Returns the frame's id.
    pub(crate) fn append_tracked(
        &mut self,
        grant: &Grant,
        idx: GroupIdx,
        record: TrackedRecord,
        header: &RecordHeader,
        body: &[u8],
    ) -> u64 {
        let (open, span) = self.frames.push(grant, header, &[body]);
        open.track(idx, record, span);
        open.id
    }

    /// Appends a group's summary after all the records it covers. Returns the id of its WAL frame.
    pub(crate) fn push_summary(&mut self, group: &Group) -> u64 {
        let (header, body) = group.summary_record();
        self.append_tracked(&self.ledger.grant_state(), group.idx, group.anchor(), &header, &body)
    }

    /// Appends the base at which a log begins after a hole that nobody needs.
    pub(crate) fn push_log_start(&mut self, group: &Group, start: LogPosition) {
        let LogPosition { slot, next_index, written } = start;
        let (header, body) = base_record(group.ids.uid, &ApplyState::unknown(slot, next_index), false);
        let tracked = TrackedRecord::Start { slot, next_index, written };
        self.append_tracked(&self.ledger.grant_state(), group.idx, tracked, &header, &body);
    }

    /// Like [`Self::push_summary`], for an [interim summary](interim_header).
    pub(crate) fn push_interim_summary(&mut self, grant: &Grant, group: &Group) -> u64 {
        let (header, body) = group.summary_record();
        self.frames.push_redundant(grant, &interim_header(header), &body)
    }

    /// Announces the bytes of the records that are appended next; 0 once they are.
    pub(crate) fn expect_records(&mut self, bytes: usize) {
        self.frames.expected_bytes = bytes;
    }

    /// Sends the record that was appended last.
    #[inline]
    pub(crate) fn send_appended(&mut self, peer: PeerIdx, span: RecordSpan) {
        let open = self.frames.open.back_mut().expect("a frame has the record");
        open.send(peer, RecordChunk::Shared(Rc::clone(&open.frame), span.start, span.end));
    }

    /// Sends an Accept. If its batch is in a WAL frame, the outbox references the frame instead of copying it.
    pub(crate) fn send_accept(
        &mut self,
        group: &mut Group,
        to: MemberId,
        message: Message<Payload>,
        peers: &mut Peers,
    ) {
        let Message::Accept { slot, ballot, first, value, .. } = &message else {
            unreachable!("it takes only Accepts")
        };
        // The record in the frame may be from an earlier ballot, so it is sent only if its slot, ballot, origin and
        // first slot are those of this Accept.
        let chunk = if let Some(Body::Batch(Payload::Framed(frame, start))) =
            group.replica.log().get(*slot).map(|entry| &entry.value.body)
            && let header = header_at(frame, *start)
            && header.numbers[..4] == [slot.0, ballot.pack(), value.origin.pack(), first.0]
            && !value.is_stub()
        {
            RecordChunk::Shared(Rc::clone(frame), *start, start + header.record_bytes() as u32)
        } else {
            let mut record = Vec::new();
            wire::append_message(&mut record, group.ids.uid, &message);
            RecordChunk::Owned(record)
        };
        let Some(peer) = peers.peer_of(group, to) else {
            // The voter's node has never connected, or now runs a different replica.
            return group.replica.disconnected(to);
        };
        // An open WAL frame cannot be sent yet, and later Accepts must not overtake it.
        if let Some(open) = self.frames.open.back_mut() {
            open.send(peer, chunk);
        } else if !peers[peer].push_bulk(chunk) {
            group.replica.disconnected(to);
        }
    }

    /// Sends copies of the Accepts that wait in the open frames.
    pub(crate) fn send_accepts_ahead(&mut self, groups: &mut Groups, peers: &mut Peers) {
        for open in &mut self.frames.open {
            let copies =
                open.sends.drain(..).map(|PendingSend { peer, chunk }| PendingSend { peer, chunk: chunk.into_owned() });
            send_accepts(copies, &open.values, groups, peers);
        }
    }

    /// Whether the open segment takes the oldest open frame. If not, the WAL opens the next segment.
    pub(crate) fn make_room_for_frame(&mut self) -> bool {
        let bytes = self.frames.open.front().map_or(0, |open| open.frame.with_bytes(<[u8]>::len));
        self.writer.make_room(bytes, &mut self.disk_ops)
    }

    /// Submits the oldest open frame to the disk, sends its Accepts, and adds its values to the index and the cache.
    /// `alone`: nothing else waits for the shard's thread, so the write may block it.
    pub(crate) fn submit_oldest(
        &mut self,
        alone: bool,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) -> SubmittedFrame {
        let mut open = self.frames.open.pop_front().expect("a frame is open");
        self.wal_end.unmarked_since_ns = if open.is_essential { Some(cx.now_ns) } else { None };
        let has_votes = !open.waiters.last_records.is_empty();
        let used = open.frame.with_bytes(<[u8]>::len) as u64;
        let (sequence, generation, offset) = self.writer.append(Rc::clone(&open.frame), alone, &mut self.disk_ops);
        self.enter_frame(open.control_bytes(used));
        let frame_start = WalPosition { generation, offset };
        let sealed = open.frame.sealed_bytes();
        let header_of = |value: &FramedValue| RecordHeader::decode_unchecked(&sealed[value.start as usize..]);
        let padding = padding(sealed.len() as u64, used, open.values.iter().filter(|value| value.is_counted).count());
        let mut cached = CachedFrame::with_capacity(open.values.len());
        // In WAL order, so that an anchor counts exactly the values before it.
        let mut tracked = open.tracked.iter().peekable();
        let mut landed = Vec::new();
        for (step, value) in open.values.iter().enumerate() {
            if let Some(far) = open.values.get(step + FAR) {
                groups.prefetch(PrefetchFor::Record, far.group);
                self.index.visit_row(far.index_row, fetch);
                let near = &open.values[step + NEAR];
                self.index.visit_location(near.index_row, record_slot(&header_of(near)).0, fetch);
            }
            while let Some(record) = tracked.next_if(|record| record.span.start < value.start) {
                landed.push(LandedRecord::new(record, frame_start, sequence, groups));
            }
            let group = &mut groups[value.group];
            let header = header_of(value);
            let RecordHeader { uid, numbers: [slot, ballot, ..], .. } = header;
            let offset = offset + u64::from(value.start);
            let record = &sealed[value.start as usize..][..header.record_bytes()];
            let location = SlotLocation { generation, offset, bytes: record.len() as u32, ballot };
            self.index.insert_at(&mut group.records.index_row, uid, slot, location);
            self.scattered.offer(WalPosition { generation, offset }, record, self.memory.cache_bytes);
            if value.is_counted {
                group.records.written += record.len() as u64 + padding;
            }
            // A removed or still migrating group has no values in memory.
            if !group.is_vacant() {
                cached.push(CachedValue { idx: value.group, slot: Slot(slot) });
            }
        }
        for record in tracked {
            landed.push(LandedRecord::new(record, frame_start, sequence, groups));
        }
        self.cached.push_back(cached);
        send_accepts(open.sends.drain(..), &open.values, groups, peers);
        let frame = InFlightFrame {
            id: open.id,
            sequence,
            is_essential: open.is_essential,
            bytes: used,
            submitted_ns: cx.now_ns,
            waiters: open.waiters,
        };
        self.frames.in_flight.push_back(frame);
        open.values.clear();
        self.frames.spare.values = open.values;
        self.frames.spare.sends = open.sends;
        SubmittedFrame { bytes: used as usize, has_votes, landed }
    }

    /// Removes the oldest frame in flight, if the WAL is durable up to it.
    pub(crate) fn pop_durable(&mut self, through: u64) -> Option<InFlightFrame> {
        assert!(through <= self.writer.durable_through(), "votes are released only by durable frames");
        let in_flight = &mut self.frames.in_flight;
        if in_flight.front()?.sequence > through {
            return None;
        }
        let frame = in_flight.pop_front()?;
        assert!(in_flight.front().is_none_or(|next| next.id == frame.id + 1), "frames complete in id order");
        if frame.is_essential {
            self.wal_end.essential = frame.sequence;
        } else {
            // The shard is idle.
            self.superblock.schedule();
        }
        Some(frame)
    }

    /// Appends a record of a group that migrates to this shard. Returns the id of its frame.
    pub(crate) fn append_migrated(
        &mut self,
        grant: &Grant,
        group: &mut Group,
        header: &RecordHeader,
        body: &[u8],
    ) -> u64 {
        let base = if header.kind == kind::BASE { base_of(header, body) } else { None };
        let (open, span) = self.frames.push(grant, header, &[body]);
        if let Some((ApplyState { slot, next_index, .. }, _)) = base {
            open.track(group.idx, TrackedRecord::State { slot, next_index }, span);
        }
        if matches!(header.kind, kind::ACCEPT | kind::LEARNED | kind::KEPT) {
            open.values.push(group.records.on_value(group.idx, header, span));
        }
        open.id
    }

    /// Writes an empty frame, to measure how long a sync takes.
    pub(crate) fn probe_disk(&mut self, grant: &Grant) {
        self.frames.push_marker(grant);
    }

    /// Records a group's applied slot as chosen, and returns the WAL frame. The values precede it in the WAL.
    pub(crate) fn persist_applied_slot(&mut self, group: &Group) -> u64 {
        let header = record_header(group.ids.uid, group.apply.slot, &Record::Chosen);
        let (open, _) = self.frames.push(&self.ledger.grant_state(), &header, &[]);
        open.id
    }

    /// Records that a replica incarnation has no records so far, and returns the WAL frame.
    pub(crate) fn persist_birth(&mut self, uid: u128, incarnation: u64) -> u64 {
        let (open, _) = self.frames.push(&self.ledger.grant_state(), &birth_header(uid, incarnation), &[]);
        open.id
    }

    /// Records that a new incarnation of a replica begins, so that recovery ignores the records of earlier ones.
    pub(crate) fn persist_incarnation(&mut self, uid: u128, incarnation: u64) {
        self.frames.push(&self.ledger.grant_state(), &incarnation_header(uid, incarnation), &[]);
    }
}

/// Queues the Accepts of a WAL frame with these `values`.
fn send_accepts(
    sends: impl Iterator<Item = PendingSend>,
    values: &[FramedValue],
    groups: &mut Groups,
    peers: &mut Peers,
) {
    for PendingSend { peer, chunk } in sends {
        if !peers[peer].push_bulk(chunk) {
            // Rare: the peer is disconnected or its outbox is full. Pause replication until it reconnects.
            for FramedValue { group, .. } in values {
                let member = peers.member_id_of(&groups[*group], peer);
                groups[*group].replica.disconnected(member);
            }
        }
    }
}

impl Group {
    /// The anchor (a possible start of the group's log) for a summary written now.
    pub(super) fn anchor(&self) -> TrackedRecord {
        TrackedRecord::State { slot: self.apply.entry_boundary(), next_index: self.apply.next_index }
    }
}

impl GroupRecords {
    #[inline(always)]
    fn on_value(&mut self, group: GroupIdx, header: &RecordHeader, span: RecordSpan) -> FramedValue {
        let RecordHeader { flags, numbers: [slot, .., client, _], .. } = *header;
        let is_counted = has_user_entries(flags, client) && Slot(slot) > self.counted;
        if is_counted {
            self.counted = Slot(slot);
        }
        FramedValue { group, start: span.start, index_row: self.index_row, is_counted }
    }

    #[inline(always)]
    fn on_appended(&mut self, record: LastRecord, open: &mut OpenFrame) {
        debug_assert!(record.seq > self.durable, "a new record cannot be durable already");
        match open.waiters.last_records.last_mut() {
            Some(last) if last.group == record.group => *last = record,
            _ => open.waiters.last_records.push(record),
        }
        self.appended = record.seq;
        self.last_frame = open.id;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::opened;
    use crate::state::payload::BATCH;

    #[test]
    fn an_anchor_counts_the_values_before_it_in_its_frame_and_no_others() {
        let mut shard = opened();
        let idx = shard.groups.find(1).unwrap();
        let (uid, before) = (shard.groups[idx].ids.uid, shard.groups[idx].records.written);
        let append = |shard: &mut crate::shard::Shard, slot| {
            let (numbers, body) = ([slot, 0, 0, 0, 0, 0, 0], [7; 1000]);
            let header = RecordHeader { kind: kind::LEARNED, flags: BATCH, numbers, ..incarnation_header(uid, 0) };
            let header = RecordHeader { body_len: 1000, body_crc: synod_wal::record::body_crc(&[&body]), ..header };
            let grant = shard.storage.wal.ledger.grant_sequel();
            shard.storage.wal.append_migrated(&grant, &mut shard.groups[idx], &header, &body);
        };
        append(&mut shard, 1);
        shard.groups[idx].apply.slot = Slot(1);
        shard.storage.wal.push_summary(&shard.groups[idx]);
        append(&mut shard, 2);
        shard.storage.submit_frame(false, &shard.cx, &mut shard.groups, &mut shard.peers);

        let group = &shard.groups[idx];
        let anchor = group.retention.anchors.at(Slot(1)).unwrap();
        assert!(anchor.written >= before + 1000);
        assert_eq!(anchor.written - before, group.records.written - anchor.written);
    }
}

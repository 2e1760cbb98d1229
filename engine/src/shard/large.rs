//! Large entries: split into parts when proposed, and reassembled for state machines and readers.
//!
//! An entry's parts occupy consecutive slots, so the group's later proposals wait until all parts are proposed. Other
//! groups do not wait: a group has only a few parts in flight, and parts get only a small share of each WAL frame.
//! Parts are evicted from memory like any value. Reassembly reads them from memory or from the WAL, a few parts per
//! turn and a few entries at a time.
//!
//! Invariants:
//! - If the last part of an entry is never proposed, the entry never takes effect, and its proposer gets an error.
//! - All parts of an entry are proposed in order, at one ballot.
//! - A state machine receives an entry complete and in log order, or not at all.
//! - A group's deferred outcomes are delivered in the order in which they were deferred.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use synod_core::{Ballot, Body, Slot};
use synod_wal::ops::{DiskError, RecordPlace};
use synod_wal::record::body_crc;

use super::group::{OpenBatch, Pending, Reply, Run};
use super::reads::{Purpose, ReadRequest};
use super::{Shard, read_back};
use crate::api::batch::Entries;
use crate::api::limits::{
    GATHER_PARTS_PER_TURN, GATHERS_MAX, LARGE_ENTRIES_MAX, LARGE_READS_MAX, PARTS_IN_FLIGHT_MAX, PARTS_MAX,
};
use crate::api::outcome::{GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::client::protocol::ReplyV1;
use crate::marks::{Mark, mark};
use crate::metrics::{RecordWeighted, SlotTimes};
use crate::shard::request::ReplyTo;
use crate::state::group_idx::GroupIdx;
use crate::state::large::{Cutting, LargeBudget, LargePermit, PartOf};
use crate::state::payload::{BatchHeader, PART, Payload, Place};
use crate::state::sessions::command::is_session;

/// A large entry that waits in a group's queue until all its parts are proposed.
#[derive(Debug)]
pub(crate) struct LargeEntry {
    bytes: Rc<Vec<u8>>,
    part_bytes: usize,
    /// The number of the next part.
    next: u16,
    /// The ballot at which the earlier parts were proposed.
    origin: Option<Ballot>,
    _permit: Option<LargePermit>,
    /// The reference count tracks the number of queued large entries in the shard.
    _counted: Rc<()>,
}

impl LargeEntry {
    /// The bytes charged to the queue: the size of one part.
    pub(super) fn weight(&self) -> usize {
        self.part_bytes.min(self.bytes.len())
    }

    /// Whether any part was proposed.
    pub(super) fn has_begun(&self) -> bool {
        self.origin.is_some()
    }

    fn count(&self) -> u16 {
        self.bytes.len().div_ceil(self.part_bytes) as u16
    }

    /// The byte range of the next part.
    fn range(&self) -> Range<usize> {
        let start = usize::from(self.next) * self.part_bytes;
        start..(start + self.part_bytes).min(self.bytes.len())
    }
}

/// A large entry that is being reassembled.
#[derive(Debug)]
pub(super) struct Gather {
    number: u64,
    group: GroupIdx,
    index: u64,
    first: Slot,
    last: Slot,
    /// The slot of the next part.
    next: Slot,
    bytes: Vec<u8>,
    /// A disk read is in flight.
    reading: bool,
    goal: Goal,
}

/// The consumer of a reassembled entry.
enum Goal {
    Machine,
    Reader(ReadRequest),
}

impl std::fmt::Debug for Goal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Machine => "Machine",
            Self::Reader(_) => "Reader",
        })
    }
}

/// The result of one reassembly step.
enum Step {
    Waits,
    Done,
    /// The entry was trimmed, or a checkpoint was restored over it.
    Gone,
    /// A part is missing from the WAL index.
    Lost,
}

/// The large entries of a shard.
#[derive(Debug, Default)]
pub(crate) struct Large {
    pub(crate) cutting: Cutting,
    /// Shared by all shards of the node.
    pub(crate) budget: LargeBudget,
    counted: Rc<()>,
    /// Only the first `GATHERS_MAX` make progress.
    gathers: VecDeque<Gather>,
    next_gather: u64,
    /// The last turn stopped at [`GATHER_PARTS_PER_TURN`], so the next one has work even without an event.
    goes_on: bool,
    /// Groups with outcomes deferred until the state machine catches up. May include groups that have none left.
    holding: Vec<GroupIdx>,
}

impl Large {
    pub(super) fn new(cutting: Cutting) -> Self {
        Self { cutting, ..Self::default() }
    }

    /// Drops all reassemblies.
    pub(super) fn abandon(&mut self) {
        self.gathers.clear();
        self.holding.clear();
        self.goes_on = false;
    }

    /// The number of reassemblies, running or queued.
    pub(super) fn gathers(&self) -> usize {
        self.gathers.len()
    }

    /// Whether the next turn can continue a reassembly without waiting for an event.
    pub(super) fn goes_on(&self) -> bool {
        self.goes_on
    }

    /// The number of groups with deferred outcomes.
    pub(super) fn holding(&self) -> usize {
        self.holding.len()
    }

    /// The number of large entries that are not fully proposed yet.
    pub(super) fn waiting(&self) -> usize {
        Rc::strong_count(&self.counted) - 1
    }
}

impl Shard {
    // ---- proposing ----

    /// Like [`Shard::propose`], for user entries: runs the `before_propose` hook, and splits a large entry.
    pub(crate) fn propose_any(
        &mut self,
        at: GroupIdx,
        mut entries: Entries,
        session: Option<(u64, u64)>,
        mut run: Run,
        permit: Option<LargePermit>,
    ) -> Result<(), (Run, Rejection)> {
        if self.groups[at].prepares && !self.is_repeated(at, session, entries.len()) {
            if let Err(rejection) = self.admit(at, 0, run.submitted_ns) {
                return Err((run, rejection));
            }
            match self.prepare(at, &entries) {
                Ok(Some(prepared)) => entries = prepared,
                Ok(None) => {}
                Err(rejection) => {
                    if let (Reply::Forwarded(forwarded), Rejection::Refused) = (&mut run.reply, rejection) {
                        forwarded.refused = self.refused_positions(at, &entries);
                    }
                    return Err((run, rejection));
                }
            }
        }
        if self.large.cutting.cuts(&entries) {
            self.propose_large(at, entries, session, run, permit)
        } else {
            self.propose(at, &entries, session, run)
        }
    }

    /// Whether these entries are already committed in their session. A retry must learn their position, even if
    /// `before_propose` would now reject them.
    fn is_repeated(&self, at: GroupIdx, session: Option<(u64, u64)>, entries: usize) -> bool {
        let sessions = &self.groups[at].apply.sessions;
        self.session_here(at, session).is_some_and(|(id, sequence)| sessions.has_committed(id, sequence, entries))
    }

    /// Queues an entry that must be split.
    pub(super) fn propose_large(
        &mut self,
        at: GroupIdx,
        entries: Entries,
        session: Option<(u64, u64)>,
        run: Run,
        permit: Option<LargePermit>,
    ) -> Result<(), (Run, Rejection)> {
        assert_eq!(entries.len(), 1, "a large entry has a batch to itself");
        let Cutting { part_bytes, .. } = self.large.cutting;
        let refused = match self.admit(at, part_bytes, run.submitted_ns) {
            Err(rejection) => Some(rejection),
            Ok(()) if entries.bytes.len().div_ceil(part_bytes) > PARTS_MAX => Some(Rejection::TooLarge),
            Ok(()) if self.large.waiting() >= LARGE_ENTRIES_MAX => Some(self.overloaded(Overload::Large)),
            Ok(()) => None,
        };
        if let Some(rejection) = refused {
            return Err((run, rejection));
        }
        mark(Mark::LargeEntry);
        self.phases.queue.record_weighted(self.now_ns.saturating_sub(run.submitted_ns), 1);
        let large = LargeEntry {
            bytes: Rc::new(entries.bytes),
            part_bytes,
            next: 0,
            origin: None,
            _permit: permit,
            _counted: Rc::clone(&self.large.counted),
        };
        let weight = large.weight();
        let session = self.session_here(at, session);
        let batch = OpenBatch {
            runs: [run].into(),
            session,
            opened_ns: self.now_ns,
            large: Some(Box::new(large)),
            ..Default::default()
        };
        self.groups[at].open.push_back(batch);
        self.note_dirty(at, weight);
        Ok(())
    }

    /// Converts a session id between the client's form and the log's. An id from an earlier group with the same number
    /// maps to no existing session.
    pub(super) fn session_here(&self, at: GroupIdx, session: Option<(u64, u64)>) -> Option<(u64, u64)> {
        session.map(|(id, sequence)| {
            let mark = if is_session(id) { self.groups[at].kind.session_mark() } else { 0 };
            (id ^ mark, sequence)
        })
    }

    /// Aborts large entries that were started in an earlier epoch, and so can never take effect. Also rejects all
    /// batches queued behind them.
    pub(super) fn cut_short(&mut self) {
        let cut: Vec<GroupIdx> = self.proposals.dirty.iter().copied().filter(|at| self.is_cut_short(*at)).collect();
        for at in cut {
            let rejection = self.overloaded(Overload::Group);
            self.reject_open(at, rejection);
        }
    }

    fn is_cut_short(&self, at: GroupIdx) -> bool {
        let group = &self.groups[at];
        let large = group.open.front().and_then(|batch| batch.large.as_ref());
        large.is_some_and(|large| large.origin.is_some_and(|origin| group.replica.epoch() != Some(origin)))
    }

    /// Whether the next part of a group's large entry has to wait.
    pub(super) fn part_waits(&self, at: GroupIdx) -> bool {
        self.groups[at].pending.len() >= PARTS_IN_FLIGHT_MAX || self.is_cut_short(at)
    }

    /// Proposes the next part of the large entry at the head of a group's queue.
    pub(super) fn close_part(&mut self, at: GroupIdx) {
        let now_ns = self.now_ns;
        let group = &mut self.groups[at];
        let origin = group.replica.epoch().expect("only a leader proposes");
        let batch = group.open.front_mut().expect("a large entry is first in the queue");
        let large = batch.large.as_mut().expect("a large entry is first in the queue");
        let (part, range) = (PartOf { number: large.next, count: large.count() }, large.range());
        assert!(part.number < part.count && !range.is_empty());
        assert_eq!(large.origin, (part.number > 0).then_some(origin), "all parts have one ballot");
        assert!(group.pending.len() < PARTS_IN_FLIGHT_MAX);
        large.next += 1;
        large.origin = Some(origin);
        let (client, sequence) = batch.session.unwrap_or((0, 0));
        let header = BatchHeader {
            entries: 1,
            bytes: range.len() as u32,
            crc: body_crc(&[&large.bytes[range.clone()]]),
            client,
            sequence,
            part: Some(part),
        };
        let bytes = range.len();
        let payload = Payload::new(header, Place::Part(Rc::clone(&large.bytes), range));
        let (opened, mut runs) = (batch.opened_ns, Default::default());
        if part.is_last() {
            runs = std::mem::take(&mut batch.runs);
            let weight = large.weight();
            group.open.pop_front();
            group.open_bytes -= weight;
            self.proposals.dirty_bytes -= weight;
        }
        let slot = group.replica.log().last().next();
        let times = SlotTimes { opened, closed: now_ns, ..SlotTimes::default() };
        self.proposals.slots += 1;
        self.proposals.slot_bytes += bytes;
        self.proposals.rounds.add(now_ns);
        let entries = u32::from(part.is_last());
        group.pending.push_back(Pending { slot, origin, runs, entries, bytes, acks: 0, times });
        self.act(at, &[], |r, out| {
            r.propose(payload, out);
        });
    }

    // ---- outcomes ----

    /// Queues a run's outcome for delivery in this turn, or defers it until the state machine has caught up.
    pub(super) fn note_outcome(&mut self, at: GroupIdx, run: Run, outcome: Outcome) {
        let index = self.groups[at].apply.next_index - 1;
        let awaits = self.awaits_machine(at, index);
        let group = &mut self.groups[at];
        if group.held.is_empty() && !awaits {
            self.proposals.completions.push((run, at, outcome));
            return;
        }
        mark(Mark::OutcomeHeld);
        if group.held.is_empty() {
            self.large.holding.push(at);
        }
        group.held.push_back((index, run, outcome));
    }

    /// Queues a run's failure behind the group's deferred outcomes.
    pub(super) fn note_failure(&mut self, at: GroupIdx, run: Run, error: ProposeError) {
        let group = &mut self.groups[at];
        match group.held.back() {
            Some((index, ..)) => {
                let index = *index;
                group.held.push_back((index, run, Err(error)));
            }
            None => self.proposals.completions.push((run, at, Err(error))),
        }
    }

    /// Releases the deferred outcomes of state machines that have caught up.
    pub(super) fn release_held(&mut self) {
        let mut holding = std::mem::take(&mut self.large.holding);
        holding.retain(|at| {
            let held = &self.groups[*at].held;
            let count = held.partition_point(|(index, ..)| !self.awaits_machine(*at, *index));
            let held = &mut self.groups[*at].held;
            self.proposals.completions.extend(held.drain(..count).map(|(_, run, outcome)| (run, *at, outcome)));
            !held.is_empty()
        });
        holding.append(&mut self.large.holding);
        self.large.holding = holding;
    }

    // ---- reassembly ----

    /// Starts reassembling the entry at position `place` in the group's `indexes`, for the state machine.
    pub(super) fn gather_for_machine(&mut self, at: GroupIdx, place: usize) {
        let group = &mut self.groups[at];
        assert!(!group.feeding, "a group has one replay at a time");
        group.feeding = true;
        group.gathers_from = Some(group.indexes[place].0);
        self.gather(at, place, Goal::Machine);
    }

    /// Like [`Shard::reassemble_for_machine`], for a reader.
    pub(super) fn gather_for_reader(&mut self, at: GroupIdx, place: usize, request: ReadRequest) {
        let readers = self.large.gathers.iter().filter(|gather| matches!(gather.goal, Goal::Reader(_))).count();
        if readers >= LARGE_READS_MAX {
            return self.answer(request.reply, Err(ReadError::Overloaded));
        }
        mark(Mark::LargeRead);
        self.gather(at, place, Goal::Reader(request));
    }

    fn gather(&mut self, at: GroupIdx, place: usize, goal: Goal) {
        let group = &self.groups[at];
        let (first, index) = group.indexes[place];
        let last = Slot(first.0 + group.indexes.slots(first) - 1);
        debug_assert!(first < last, "a large entry has several parts");
        let number = self.large.next_gather;
        self.large.next_gather += 1;
        let (bytes, reading) = (Vec::new(), false);
        self.large.gathers.push_back(Gather {
            number,
            group: at,
            index,
            first,
            last,
            next: first,
            bytes,
            reading,
            goal,
        });
    }

    /// Advances the reassemblies. Called once per turn.
    pub(super) fn step_gathers(&mut self) {
        let (mut place, mut parts) = (0, GATHER_PARTS_PER_TURN);
        self.large.goes_on = false;
        while place < GATHERS_MAX
            && let Some(mut gather) = self.large.gathers.remove(place)
        {
            let step = self.step_gather(&mut gather, &mut parts);
            match step {
                Step::Waits => {
                    self.large.gathers.insert(place, gather);
                    place += 1;
                }
                Step::Done => self.gathered(gather),
                Step::Gone => self.give_up(gather, None),
                Step::Lost => {
                    self.give_up(gather, Some("a part of a large entry is missing from the WAL index".into()))
                }
            }
            if self.fatal.is_some() {
                return;
            }
        }
    }

    fn step_gather(&mut self, gather: &mut Gather, parts: &mut usize) -> Step {
        let group = &self.groups[gather.group];
        let at = group.indexes.partition_point(|(slot, _)| *slot < gather.first);
        if group.indexes.get(at) != Some(&(gather.first, gather.index)) {
            return if gather.reading { Step::Waits } else { Step::Gone };
        }
        while !gather.reading && gather.next <= gather.last {
            if *parts == 0 {
                self.large.goes_on = true;
                return Step::Waits;
            }
            let log = group.replica.log();
            if gather.next > log.floor() {
                let entry = log.get(gather.next).expect("chosen slots above the floor are in memory");
                let Body::Batch(payload) = &entry.value.body else { unreachable!("parts are batches") };
                payload.with_body(|body| gather.bytes.extend_from_slice(body));
                gather.next = gather.next.next();
                *parts -= 1;
                continue;
            }
            // Slots above the floor may not be on disk yet.
            let end = gather.last.min(log.floor()).min(Slot(gather.next.0 + GATHER_PARTS_PER_TURN as u64 - 1));
            let places = (gather.next.0..=end.0).map(|slot| self.index.get(group.names.uid, slot));
            let Some(places) = places.map(|place| Some(place?.record())).collect::<Option<Vec<RecordPlace>>>() else {
                return Step::Lost;
            };
            mark(Mark::LargeFromLog);
            gather.reading = true;
            self.read_disk(places, Purpose::Gather { group: gather.group, number: gather.number });
            return Step::Waits;
        }
        if gather.reading { Step::Waits } else { Step::Done }
    }

    /// Appends parts that were read from the WAL.
    pub(super) fn on_gather_read(&mut self, number: u64, result: Vec<Result<Vec<u8>, DiskError>>) {
        let Some(place) = self.large.gathers.iter().position(|gather| gather.number == number) else { return };
        let gather = &mut self.large.gathers[place];
        assert!(gather.reading);
        gather.reading = false;
        for record in result {
            let part = record.map_err(|error| error.to_string()).and_then(|record| {
                part_of(&record, gather.next).map(<[u8]>::to_vec).ok_or("a record does not match the WAL index".into())
            });
            match part {
                Ok(part) => {
                    gather.bytes.extend_from_slice(&part);
                    gather.next = gather.next.next();
                }
                Err(reason) => {
                    let gather = self.large.gathers.remove(place).expect("the position is valid");
                    return self.give_up(gather, Some(reason));
                }
            }
        }
    }

    /// Delivers a reassembled entry.
    fn gathered(&mut self, gather: Gather) {
        assert!(!gather.reading && gather.next > gather.last, "only complete entries are delivered");
        let Gather { group: at, index, last, bytes, goal, .. } = gather;
        let group = &mut self.groups[at];
        match goal {
            Goal::Machine => {
                mark(Mark::LargeHandedOver);
                (group.feeding, group.gathers_from) = (false, None);
                self.hand_over_large(at, last, index, bytes);
                self.feed_machine(at);
            }
            Goal::Reader(request) => {
                let next_index = group.apply.next_index;
                let entries = Entries { ends: smallvec::smallvec![bytes.len() as u32], bytes };
                let answer = CommittedEntries { first_index: index, entries, next_index, parts: 0 };
                self.answer(request.reply, Ok(answer));
            }
        }
    }

    /// Aborts a reassembly. Without a `reason`, the entry was trimmed or replaced by a checkpoint.
    fn give_up(&mut self, gather: Gather, reason: Option<String>) {
        let at = gather.group;
        let group = &mut self.groups[at];
        match (gather.goal, reason) {
            (Goal::Machine, Some(reason)) => {
                self.fatal = Some(format!("group {} cannot be replayed: {reason}", group.names.id));
            }
            (Goal::Machine, None) => {
                // The state machine has restored, or will restore, a checkpoint that covers the entry.
                (group.feeding, group.gathers_from) = (false, None);
                self.feed_machine(at);
            }
            (Goal::Reader(request), Some(reason)) => self.answer(request.reply, Err(ReadError::Disk(reason))),
            (Goal::Reader(request), None) => {
                let first_index = group.first_index();
                self.answer(request.reply, Err(ReadError::Trimmed { first_index }));
            }
        }
    }

    /// Cancels the reassemblies of a removed group, and releases its deferred outcomes.
    pub(super) fn forget_large(&mut self, at: GroupIdx, error: &ReadError) {
        let (of, others) = std::mem::take(&mut self.large.gathers).into_iter().partition(|gather| gather.group == at);
        self.large.gathers = others;
        let of: VecDeque<Gather> = of;
        for gather in of {
            if let Goal::Reader(request) = gather.goal {
                self.answer(request.reply, Err(error.clone()));
            }
        }
        self.large.holding.retain(|of| *of != at);
        let held = std::mem::take(&mut self.groups[at].held);
        self.proposals.completions.extend(held.into_iter().map(|(_, run, outcome)| (run, at, outcome)));
    }

    // ---- single parts, for clients ----

    /// Reads one part of the large entry at an index.
    pub(crate) fn read_part(&mut self, id: GroupId, index: u64, part: u32, reply: ReplyTo<ReplyV1>) {
        let failed = |text: &str| ReplyV1::Failed { text: text.into() };
        let Some(at) = self.groups.find(id) else {
            return self.answer(reply, failed(&self.not_readable_here(id).to_string()));
        };
        let group = &self.groups[at];
        let (first_index, next_index) = (group.first_index(), group.apply.next_index);
        if index < first_index {
            return self.answer(reply, ReplyV1::Trimmed { first_index });
        }
        let place = group.indexes.partition_point(|(_, first)| *first < index);
        let large = group.indexes.get(place).filter(|(_, first)| *first == index);
        let Some((first, slots)) = large.map(|(first, _)| (*first, group.indexes.slots(*first))) else {
            return self.answer(reply, failed("there is no large entry at this index"));
        };
        if u64::from(part) >= slots || slots == 1 {
            return self.answer(reply, failed("the entry has no such part"));
        }
        let slot = Slot(first.0 + u64::from(part));
        let answer = |bytes| ReplyV1::Part { index, part, parts: slots as u32, next_index, bytes };
        let log = group.replica.log();
        if slot > log.floor() {
            let entry = log.get(slot).expect("chosen slots above the floor are in memory");
            let Body::Batch(payload) = &entry.value.body else { unreachable!("parts are batches") };
            let answer = answer(payload.with_body(<[u8]>::to_vec));
            return self.answer(reply, answer);
        }
        match self.index.get(group.names.uid, slot.0) {
            Some(place) => {
                let answer = answer(Vec::new());
                self.read_disk(vec![place.record()], Purpose::Part { group: at, slot, answer, reply });
            }
            None => self.answer(reply, ReplyV1::Trimmed { first_index: index + 1 }),
        }
    }

    /// Responds with a part that was read from the WAL.
    pub(super) fn on_part_read(
        &mut self,
        slot: Slot,
        answer: ReplyV1,
        reply: ReplyTo<ReplyV1>,
        result: Vec<Result<Vec<u8>, DiskError>>,
    ) {
        let wrong = || ReadError::Disk("a record does not match the WAL index".into());
        let body = match result.into_iter().next() {
            Some(Ok(record)) => part_of(&record, slot).map(<[u8]>::to_vec).ok_or_else(wrong),
            Some(Err(error)) => Err(ReadError::Disk(error.to_string())),
            None => Err(wrong()),
        };
        let answer = match (body, answer) {
            (Ok(bytes), ReplyV1::Part { index, part, parts, next_index, .. }) => {
                ReplyV1::Part { index, part, parts, next_index, bytes }
            }
            (Ok(_), answer) => answer,
            (Err(error), _) => ReplyV1::Failed { text: error.to_string() },
        };
        self.answer(reply, answer);
    }
}

/// The payload of a WAL record, if the record is the part in `slot`.
fn part_of(record: &[u8], slot: Slot) -> Option<&[u8]> {
    let (header, body) = read_back(record)?;
    (header.flags == PART && header.numbers[0] == slot.0).then_some(body)
}

//! A group's client sessions, for deduplication. Only log entries open and end them, so all replicas agree.
//!
//! The table is part of the apply state, so it has no I/O and no clock. A session's id is the slot that opened it, so
//! ids are never reused. Within a session only the next sequence number takes effect. Earlier ones are duplicates, and
//! get their original position while it is cached. An ended session stays unknown permanently.
//!
//! Limits: [`SESSIONS_MAX`] sessions; the positions of the last [`POSITIONS_MAX`] batches per session; and
//! [`EARLIER_POSITIONS_MAX`] positions in total besides each session's last. A session with one position encodes to
//! about 12 bytes, at most 56; the table to at most [`SESSIONS_BYTES_MAX`](crate::api::limits::SESSIONS_BYTES_MAX).

mod codec;
pub(crate) mod command;
pub(crate) mod ids;

use std::collections::{BTreeMap, VecDeque};
use std::ptr::from_ref;

use smallvec::SmallVec;
use synod_core::Slot;

use crate::api::limits::{EARLIER_POSITIONS_MAX, POSITIONS_MAX, SESSIONS_MAX};
use crate::marks::{Mark, mark};
use command::Command;
use ids::{SequenceNumber, SessionId};

/// The upper bound of sequence numbers, slots and indexes, so that increments never overflow.
pub(crate) const NUMBER_MAX: u64 = i64::MAX as u64;

/// The log position at which a session's batch took effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The batch's entry count. Its sequence numbers are derived from this and the later batches' counts.
    entries: u64,
    slot: u64,
    first_index: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Session {
    id: SessionId,
    /// The last sequence number that took effect; 0 before the first.
    last: SequenceNumber,
    /// The slot of the session's last use: open, append or retry. A slot uses at most one session.
    used: u64,
    /// The log positions of the session's latest batches, oldest first; the newest ends at sequence `last`.
    positions: VecDeque<Position>,
}

/// The result of checking a batch against its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SequenceCheck {
    /// The batch has the next sequence number, and takes effect.
    Next,
    /// The batch already took effect, at this slot and first index if they are still cached.
    Duplicate(Option<(Slot, u64)>),
    /// The sequence number is out of order.
    Gap,
    /// The session has ended or never existed.
    Unknown,
}

/// All client sessions of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sessions {
    /// Sorted. A new session has the highest id, so it is appended. Most groups have one, their leader's.
    by_id: SmallVec<Session, 1>,
    /// Session ids by slot, for all cached batch positions except each session's last. Empty unless there are
    /// enough sessions to exceed the limit on those positions.
    earlier: BTreeMap<u64, SessionId>,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn contains(&self, id: SessionId) -> bool {
        self.find(id).is_ok()
    }

    /// The position of a session in `by_id`, or where it belongs.
    fn find(&self, id: SessionId) -> Result<usize, usize> {
        self.by_id.binary_search_by_key(&id, |session| session.id)
    }

    fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.find(id).ok().map(|position| &mut self.by_id[position])
    }

    /// For prefetching: reports the address and size of the memory that a session's next batch likely needs first.
    pub(crate) fn visit_heap(&self, visit: impl Fn(*const u8, usize)) {
        match &self.by_id[..] {
            [] => {}
            [only] => {
                if let Some(last) = only.positions.back() {
                    visit(from_ref(last).cast(), 2 * size_of_val(last));
                }
            }
            [first, ..] => visit(from_ref(first).cast(), 3 * size_of_val(first)),
        }
    }

    /// Whether any session was last used in this slot or before.
    pub(crate) fn any_idle_since(&self, slot: Slot) -> bool {
        self.by_id.iter().any(|session| session.used <= slot.0)
    }

    /// The slot of a session's last use.
    pub(crate) fn last_use(&self, id: SessionId) -> Option<Slot> {
        self.find(id).ok().map(|position| Slot(self.by_id[position].used))
    }

    /// Whether a session has committed `entries` entries from `sequence` on.
    pub(crate) fn has_committed(&self, id: SessionId, sequence: SequenceNumber, entries: usize) -> bool {
        let end = SequenceNumber(sequence.0.saturating_add(entries as u64 - 1));
        self.find(id).is_ok_and(|position| end <= self.by_id[position].last)
    }

    /// A session's next sequence number, unless the session is unknown or has a batch at `index` or later.
    pub(crate) fn next_sequence_at(&self, id: SessionId, index: u64) -> Option<SequenceNumber> {
        let session = &self.by_id[self.find(id).ok()?];
        match session.positions.back() {
            Some(last) if last.first_index >= index => None,
            _ => Some(session.last.next()),
        }
    }

    /// Applies the session command chosen in `slot`.
    pub(crate) fn command(&mut self, slot: Slot, command: Command) {
        match command {
            Command::Open { sessions_max } => {
                let room = sessions_max.clamp(1, SESSIONS_MAX as u64) as usize - 1;
                while self.len() > room
                    && let Some(oldest) = self.by_id.iter().min_by_key(|session| session.used)
                {
                    mark(Mark::SessionDisplaced);
                    self.end(oldest.id);
                }
                self.insert(Session {
                    id: SessionId(slot.0),
                    last: SequenceNumber::ZERO,
                    used: slot.0,
                    positions: VecDeque::new(),
                });
            }
            Command::Close { session } => self.end(session),
            Command::Expire { unused_since } => {
                let unused = self.by_id.iter().filter(|session| session.used <= unused_since.0);
                for id in Vec::from_iter(unused.rev().map(|session| session.id)) {
                    mark(Mark::SessionExpired);
                    self.end(id);
                }
            }
            Command::Keep(_) | Command::ForgetRequests { .. } | Command::ForgetRequestsBefore { .. } => {}
        }
        self.index_positions();
    }

    fn insert(&mut self, session: Session) {
        match self.find(session.id) {
            Ok(position) => self.by_id[position] = session,
            Err(position) => self.by_id.insert(position, session),
        }
    }

    /// Whether the sessions together could exceed [`EARLIER_POSITIONS_MAX`], so that `earlier` is needed.
    fn are_many(&self) -> bool {
        self.len() * (POSITIONS_MAX - 1) > EARLIER_POSITIONS_MAX
    }

    /// Builds or drops `earlier`, after the number of sessions has changed.
    fn index_positions(&mut self) {
        if !self.are_many() {
            self.earlier.clear();
        } else if self.earlier.is_empty() {
            for Session { id, positions, .. } in &self.by_id {
                self.earlier.extend(positions.iter().rev().skip(1).map(|position| (position.slot, *id)));
            }
        }
    }

    /// Checks and records the batch in `slot`, which has `entries` entries from `sequence` on. If it takes effect, its
    /// first entry gets `first_index`.
    pub(crate) fn append(
        &mut self,
        id: SessionId,
        sequence: SequenceNumber,
        entries: u32,
        slot: Slot,
        first_index: u64,
    ) -> SequenceCheck {
        let Some(session) = self.get_mut(id) else { return SequenceCheck::Unknown };
        session.used = slot.0;
        let end = match sequence.0.checked_add(u64::from(entries) - 1) {
            Some(end) if sequence.0 > 0 && end <= NUMBER_MAX => SequenceNumber(end),
            _ => return SequenceCheck::Gap,
        };
        // Exactly once and in order: only the next sequence number takes effect, and `last` then moves past the batch.
        if sequence == session.last.next() {
            session.last = end;
            self.remember(id, Position { entries: u64::from(entries), slot: slot.0, first_index });
            SequenceCheck::Next
        } else if end <= session.last {
            SequenceCheck::Duplicate(session.position_of(sequence, end))
        } else {
            SequenceCheck::Gap
        }
    }

    /// Caches the position of a session's newest batch, and evicts old positions beyond the limits.
    fn remember(&mut self, id: SessionId, position: Position) {
        let are_many = self.are_many();
        let found = self.find(id).expect("the caller has it");
        let session = &mut self.by_id[found];
        if are_many && let Some(previous) = session.positions.back() {
            self.earlier.insert(previous.slot, id);
        }
        if session.positions.len() == POSITIONS_MAX
            && let Some(oldest) = session.positions.pop_front()
        {
            self.earlier.remove(&oldest.slot);
        }
        session.positions.push_back(position);
        if self.earlier.len() > EARLIER_POSITIONS_MAX
            && let Some((_, id)) = self.earlier.pop_first()
            && let Some(session) = self.get_mut(id)
        {
            // The oldest position of all is also the oldest of its session.
            session.positions.pop_front();
        }
    }

    fn end(&mut self, id: SessionId) {
        let Ok(found) = self.find(id) else { return };
        for position in self.by_id.remove(found).positions {
            self.earlier.remove(&position.slot);
        }
    }
}

impl Session {
    /// The slot and first index of the sequence numbers `first..=last`, if a single cached batch contains them all.
    fn position_of(&self, first: SequenceNumber, last: SequenceNumber) -> Option<(Slot, u64)> {
        let mut end = self.last.0;
        for position in self.positions.iter().rev() {
            let start = end.checked_sub(position.entries)? + 1;
            if start <= first.0 && last.0 <= end {
                return Some((Slot(position.slot), position.first_index + (first.0 - start)));
            }
            end = start - 1;
        }
        None
    }
}

#[cfg(test)]
mod tests;

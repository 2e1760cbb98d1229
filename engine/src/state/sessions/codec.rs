//! The encoding of sessions: compact, since every summary of a group contains them.
//!
//! `[sessions u64][bytes u64]`, then the bytes, zero-padded to a multiple of 8. A session is a sequence of LEB128
//! varints: its id minus the previous id; its last sequence number; the state's slot minus the slot of its last use;
//! the number of positions, which follow newest first. A position is: its entry count; its slot, counted back from the
//! last use or the next newer position; its first index, counted back from the state's next index or the newer
//! position's.

use std::collections::{BTreeSet, VecDeque};

use synod_core::Slot;

use super::ids::{SequenceNumber, SessionId};
use super::{NUMBER_MAX, Position, Session, Sessions};
use crate::api::limits::{EARLIER_POSITIONS_MAX, POSITIONS_MAX, SESSIONS_BYTES_MAX, SESSIONS_MAX};
use crate::bytes::Reader;

impl Sessions {
    /// Appends the encoded session table, for an apply state at `slot` whose next index is `next_index`.
    pub(crate) fn encode(&self, slot: Slot, next_index: u64, out: &mut Vec<u8>) {
        let mut bytes = Vec::new();
        let mut id_before = 0;
        for session in &self.by_id {
            put_varint(&mut bytes, session.id.0 - id_before);
            id_before = session.id.0;
            put_varint(&mut bytes, session.last.0);
            put_varint(&mut bytes, slot.0 - session.used);
            put_varint(&mut bytes, session.positions.len() as u64);
            let mut newer_slot = session.used;
            let mut newer_index = next_index;
            for position in session.positions.iter().rev() {
                put_varint(&mut bytes, position.entries);
                put_varint(&mut bytes, newer_slot - position.slot);
                put_varint(&mut bytes, newer_index - position.first_index);
                newer_slot = position.slot;
                newer_index = position.first_index;
            }
        }
        out.extend_from_slice(&(self.by_id.len() as u64).to_le_bytes());
        out.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        out.extend_from_slice(&bytes);
    }

    /// The inverse of [`Sessions::encode`]; `None` if the table is invalid for this slot and next index.
    pub(crate) fn decode(slot: Slot, next_index: u64, numbers: &mut dyn Iterator<Item = u64>) -> Option<Self> {
        let count = numbers.next()?;
        let length = numbers.next()?;
        if count > SESSIONS_MAX as u64 || length > SESSIONS_BYTES_MAX as u64 {
            return None;
        }
        // Do not preallocate: the declared length is untrusted.
        let mut bytes = Vec::new();
        for _ in 0..length.div_ceil(8) {
            bytes.extend_from_slice(&numbers.next()?.to_le_bytes());
        }
        let (bytes, padding) = bytes.split_at(length as usize);
        if padding.iter().any(|byte| *byte != 0) {
            return None;
        }
        let mut reader = Reader::new(bytes);
        let mut sessions = Self::default();
        let mut slots = BTreeSet::new();
        let mut uses = BTreeSet::new();
        let mut id = 0_u64;
        for _ in 0..count {
            id = id.checked_add(take_varint(&mut reader)?).filter(|next| *next > id)?;
            let session = Session::decode(SessionId(id), slot, next_index, &mut reader)?;
            let oldest = session.positions.front().map_or(session.used, |position| position.slot);
            // A session's id is the slot that opened it, so all uses come later.
            if session.used < id || (!session.positions.is_empty() && oldest <= id) {
                return None;
            }
            if !session.positions.iter().all(|position| slots.insert(position.slot)) || !uses.insert(session.used) {
                return None;
            }
            sessions.by_id.push(session);
        }
        sessions.index_positions();
        (reader.is_empty() && sessions.earlier.len() <= EARLIER_POSITIONS_MAX).then_some(sessions)
    }
}

impl Session {
    fn decode(id: SessionId, slot: Slot, next_index: u64, reader: &mut Reader<'_>) -> Option<Self> {
        let last = take_varint(reader)?;
        let used = slot.0.checked_sub(take_varint(reader)?)?;
        let count = take_varint(reader)?;
        if count > POSITIONS_MAX as u64 || (count == 0) != (last == 0) {
            return None;
        }
        let mut positions = VecDeque::new();
        let mut newer_slot = used;
        let mut newer_index = next_index;
        let mut left = last;
        for number in 0..count {
            let entries = take_varint(reader)?;
            let back = take_varint(reader)?;
            // Only the newest position may be in the slot that it counts back from, which is that of the last use.
            if back == 0 && number > 0 {
                return None;
            }
            let position_slot = newer_slot.checked_sub(back)?;
            let first_index = newer_index.checked_sub(take_varint(reader)?)?;
            // A batch's entries precede those of the newer batch, and each has a sequence number.
            if entries == 0 || entries > newer_index - first_index || first_index == 0 {
                return None;
            }
            left = left.checked_sub(entries)?;
            positions.push_front(Position { entries, slot: position_slot, first_index });
            newer_slot = position_slot;
            newer_index = first_index;
        }
        Some(Self { id, last: SequenceNumber(last), used, positions })
    }
}

/// Appends a varint.
fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Reads a varint, accepting only the canonical form that [`put_varint`] writes.
fn take_varint(reader: &mut Reader<'_>) -> Option<u64> {
    let mut number = 0;
    for shift in (0..63).step_by(7) {
        let byte = reader.u8()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            debug_assert!(number <= NUMBER_MAX);
            return (byte > 0 || shift == 0).then_some(number);
        }
    }
    None
}

//! The ledger decides whether a record may be appended. `docs/internals/space.md` says why it cannot deadlock.
//!
//! It counts only the *room* in segments that are already allocated, because other programs can take the disk's free
//! space. When the disk may give no further segment, that room is divided, from the last byte up:
//!
//! | bytes | are left to |
//! |---|---|
//! | two margins | a start, and the summaries of a trim |
//! | up to the reserve, less a margin | compaction |
//! | a margin | control records |
//! | the rest | data |
//!
//! Invariant: every record is appended with a [`Grant`], and only this file makes one.

use super::Wal;
use super::pressure::{Pressure, RESERVED_SEGMENTS};
use crate::api::outcome::Overload;

/// How long a disk counts as short of space after it was full, regardless of its free space, which ignores quotas.
const SHORT_AFTER_FULL_NS: u64 = 60_000_000_000;
/// The margin of a simulated WAL's tiny segments would not last for one election, at a page per frame.
const CONTROL_BYTES_MIN: u64 = 128 << 10;
/// More than a disk that is short of space grants.
pub(crate) const ANY_BYTES: u64 = u64::MAX / 4;

/// What a record is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// This shard's entries. `is_contended`: waiting would only leave the room to other leaders' bulk.
    Proposal { is_contended: bool },
    /// Another leader's entries.
    Value,
    /// The rest of a large entry. Half of one could never be trimmed.
    LaterPart,
    /// Records that no commit waits for: values for holes, an arriving group, a probe of the disk.
    Backfill,
    /// Pages of remembered requests.
    Requests,
    /// Entries that an election writes again.
    Adopted,
    /// Promises, commands that free space, installed states, and replacements of damaged records.
    Control,
    /// Records that only limit what damage could hide.
    Redundancy,
    /// Copies of the oldest segment's live records.
    Compaction,
}

/// The ledger's permission to append.
#[derive(Debug)]
pub(crate) struct Grant {
    is_control: bool,
}

impl Grant {
    /// Whether the records count against the allowance for control records.
    pub(crate) fn is_control(&self) -> bool {
        self.is_control
    }
}

#[derive(Default, Debug)]
pub(crate) struct Ledger {
    /// The room that data leaves: for a pass of compaction over the whole WAL, and a margin for control records.
    reserve_bytes: u64,
    /// The control records, with their padding, since the room has last held the reserve.
    control_bytes: u64,
    /// The last measurement of the disk's free space.
    free_bytes: Option<u64>,
    /// Whether the disk might not hold all the WAL frames that fit in memory.
    is_low_on_space: bool,
    /// The disk was full, and counts as short of space until this time.
    short_until_ns: Option<u64>,
}

impl Ledger {
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.is_low_on_space
    }

    /// Whether the disk is known to have less free space.
    pub(crate) fn disk_lacks(&self, bytes: u64) -> bool {
        self.free_bytes.is_some_and(|free| free < bytes)
    }

    /// Whether data must leave the reserve. With ample space, queueing it for the next segment is cheaper.
    fn is_short(&self) -> bool {
        self.is_low_on_space || self.short_until_ns.is_some()
    }

    /// For the records that a step of a replica adds to a granted one: a won election's, or a commit index. There are no
    /// more of them than the granted records bring about.
    pub(crate) fn grant_sequel(&self) -> Grant {
        Grant { is_control: true }
    }

    /// For the records without which a segment could not be reclaimed, or a start would misread the WAL: summaries, and
    /// the marks of incarnations and formats.
    pub(super) fn grant_state(&self) -> Grant {
        Grant { is_control: false }
    }
}

impl Wal {
    /// Permits records for a purpose, if its allowance has room for `bytes`. Those are only counted when space is short.
    #[inline]
    pub(crate) fn grant(&self, purpose: Purpose, bytes: impl FnOnce() -> u64) -> Option<Grant> {
        let is_control = matches!(purpose, Purpose::Adopted | Purpose::Control | Purpose::Redundancy);
        self.allows(purpose, bytes).then_some(Grant { is_control })
    }

    #[inline]
    fn allows(&self, purpose: Purpose, bytes: impl FnOnce() -> u64) -> bool {
        let Self { writer, ledger, .. } = self;
        match purpose {
            // Leaders stop a margin earlier, so that their followers take the values in flight.
            Purpose::Proposal { .. } if ledger.is_short() => self.fits_data(|| self.margin_bytes() + bytes()),
            Purpose::Proposal { is_contended } => is_contended || writer.has_reserve(self.frames.open_bytes() as u64),
            Purpose::Value => !self.is_beyond_limit() && self.fits_data(bytes),
            Purpose::LaterPart => self.fits_data(bytes),
            Purpose::Backfill => !self.is_full() && self.fits_data(bytes),
            Purpose::Requests => !self.is_disk_full(),
            // A node without any room for control records could not even learn that the entries' group is dropped.
            Purpose::Adopted => !self.may_get_no_segment() || self.fits_control(bytes() + self.margin_bytes() / 4),
            Purpose::Control => !self.may_get_no_segment() || self.fits_control(bytes()),
            // The rest of the margin is for votes.
            Purpose::Redundancy => {
                !self.may_get_no_segment() || self.fits_control(2 * bytes() + self.margin_bytes() / 2)
            }
            // The segments of a full disk are filled to their ends.
            Purpose::Compaction => {
                !self.is_disk_full()
                    || bytes() <= writer.room_bytes() + (writer.spares_ready() * writer.frame_bytes_max()) as u64
            }
        }
    }

    fn fits_data(&self, bytes: impl FnOnce() -> u64) -> bool {
        !self.ledger.is_short() || self.has_room(self.ledger.reserve_bytes + bytes())
    }

    /// Control records get their margin even if the disk has filled before the reserve was allocated.
    fn fits_control(&self, bytes: u64) -> bool {
        let margin = self.margin_bytes();
        let leaves_compaction_room = self.has_room(self.ledger.reserve_bytes.saturating_sub(margin) + bytes);
        (leaves_compaction_room || self.ledger.control_bytes + bytes < margin.max(CONTROL_BYTES_MIN))
            && self.has_room(2 * margin + bytes)
    }

    /// Whether the allocated segments take this much after the open frames.
    fn has_room(&self, bytes: u64) -> bool {
        self.writer.room_bytes() >= bytes + self.frames.open_bytes() as u64
    }

    fn margin_bytes(&self) -> u64 {
        self.writer.segment_capacity() / 4
    }

    /// Whether a segment could not be allocated.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.writer.out_of_space().is_some()
    }

    /// Whether the disk is full, or so nearly full that the preallocations in flight may fail.
    pub(crate) fn may_get_no_segment(&self) -> bool {
        self.is_disk_full() || self.ledger.disk_lacks(self.writer.segment_bytes())
    }

    /// What a value of `bytes` and the open frames will add to the index, if the last segments must hold it twice. While
    /// further segments come, a follower that counted this would only drop values in vain.
    pub(crate) fn unindexed_bytes(&self, bytes: u32) -> u64 {
        if !self.may_get_no_segment() {
            return 0;
        }
        // The spare segments hold only a margin beyond the reserve.
        self.frames.open_bytes() as u64 + u64::from(bytes).min(self.margin_bytes())
    }

    /// Whether the values that leaders had in flight at the limit have had their room too.
    fn is_beyond_limit(&self) -> bool {
        self.writer.bytes_live() > self.writer.bytes_max() + RESERVED_SEGMENTS * self.writer.segment_bytes()
            || self.index_bytes() > 3 * self.index_bytes_max
    }

    /// The limit for which the shard rejects all proposals, if any.
    pub(crate) fn overload(&self) -> Option<Overload> {
        if self.is_disk_full() {
            Some(Overload::Disk)
        } else if self.writer.bytes_over_limit() {
            Some(Overload::Log)
        } else if self.index_pressure() == Pressure::Full {
            Some(Overload::Index)
        } else {
            None
        }
    }

    /// The bytes that the disk has for new replicas. Rounded down to six bits, so that other programs' files seldom change
    /// it.
    pub(crate) fn disk_room(&self) -> u64 {
        let capacity = self.writer.segment_capacity();
        let segments = self.ledger.free_bytes.unwrap_or(u64::MAX) / self.writer.segment_bytes();
        let free = (segments * capacity).saturating_add(self.writer.room_bytes());
        // The reserve grows with the WAL: by a 32nd, by one segment's values, and to a whole number of segments.
        let room = free.saturating_sub(self.ledger.reserve_bytes + self.margin_bytes() + 2 * capacity) / 33 * 32;
        room & u64::MAX << room.checked_ilog2().unwrap_or(0).saturating_sub(5)
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Enters the control records of a frame that was submitted.
    #[inline]
    pub(super) fn enter_frame(&mut self, control_bytes: u64) {
        let is_in_reserve = self.may_get_no_segment() && !self.has_room(self.ledger.reserve_bytes);
        self.ledger.control_bytes = if is_in_reserve { self.ledger.control_bytes + control_bytes } else { 0 };
    }

    /// Sets the room that a pass of compaction needs, and keeps enough spare segments for it.
    pub(crate) fn reserve_for_compaction(&mut self, bytes: u64) {
        self.ledger.reserve_bytes = bytes + self.margin_bytes();
        let segments = (self.ledger.reserve_bytes + self.margin_bytes()).div_ceil(self.writer.segment_capacity());
        self.writer.set_spare_segments(segments as usize, &mut self.disk_ops);
    }

    /// Enters the free space of a disk that `shards` share. A follower can fill its spare segments before the next
    /// preallocation fails, so data must leave the reserve earlier.
    pub(crate) fn enter_free_space(&mut self, bytes: u64, shards: usize) {
        let segments = (self.memory.pool_bytes() as u64).div_ceil(self.writer.segment_capacity()) + 1;
        let needed = segments * self.writer.segment_bytes() * shards as u64;
        self.ledger.free_bytes = Some(bytes);
        self.ledger.is_low_on_space = bytes < needed;
    }

    /// Called on each tick, and when the disk becomes full.
    pub(crate) fn remember_full_disk(&mut self, now_ns: u64) {
        if self.is_disk_full() {
            self.ledger.short_until_ns = Some(now_ns + SHORT_AFTER_FULL_NS);
        }
        self.ledger.short_until_ns.take_if(|until_ns| *until_ns <= now_ns);
    }

    /// The size of the files that the ledger counts on: the live segments and the ready spares.
    #[cfg(feature = "simulation")]
    pub(crate) fn allocated_bytes(&self) -> u64 {
        self.writer.segments().map(|segment| segment.segment_bytes).sum::<u64>()
            + self.writer.spares_ready() as u64 * self.writer.segment_bytes()
    }
}

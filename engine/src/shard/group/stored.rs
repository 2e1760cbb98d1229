//! The extent of a group's log in the WAL: its newest records, its start, and the pins that hold that start.

use std::cell::Cell;
use std::collections::BTreeMap;

use synod_core::{RecordSeq, Slot};
use synod_wal::index::RowHint;

use super::peer_holdings::PeerHoldings;
use crate::api::formats::Formats;
use crate::api::machine::StateMachine;
use crate::state::anchors::{Anchors, WRITTEN_AT_START};
use crate::state::compacted::Copied;
use crate::state::cursors::SharedCursors;
use crate::state::holes::Holes;
use crate::state::indexes::Indexes;
use crate::state::ranges::IndexRanges;

/// The part of a group's log that the WAL holds when the group starts on a shard.
#[derive(Default)]
pub(crate) struct LogExtent {
    pub(crate) indexes: Indexes,
    /// The WAL holds the slots after this one.
    pub(crate) reclaimed_to: Slot,
    pub(crate) holes: Holes,
    /// The retention floor that the last summary has recorded with the holes.
    pub(crate) floor: u64,
}

/// Slots that were appended again, in WAL frames that may not be durable.
#[derive(Clone, Copy)]
pub(crate) struct Reappended {
    pub(crate) lowest: Slot,
    /// The id of the last such frame.
    pub(crate) last_frame: u64,
}

/// Which of a group's records are appended, and which are durable.
#[derive(Default)]
#[repr(C)]
pub(crate) struct GroupRecords {
    pub(crate) appended: RecordSeq,
    pub(crate) durable: RecordSeq,
    /// WAL bytes used by the group's values up to slot `counted`, as [`Anchor::written`](crate::state::anchors::Anchor)
    /// counts them.
    pub(crate) written: u64,
    pub(crate) counted: Slot,
    /// The id of the WAL frame with the group's last record.
    pub(crate) last_frame: u64,
    /// The highest slot with a WAL record.
    pub(crate) last_recorded: Slot,
    /// A re-appended value cannot be read back until its frame is durable.
    pub(crate) reappended: Option<Reappended>,
    /// The state machine's on-disk formats that no entry has needed since startup, if there are any.
    pub(crate) unused_formats: Option<Box<Formats>>,
    pub(crate) index_row: RowHint,
    /// By how many times the last read from the WAL grew in decompression. It sizes the next read.
    pub(crate) expansion: u8,
}

impl GroupRecords {
    /// The record state of a group whose log ends at slot `last`.
    pub(crate) fn new(last: Slot, machine: Option<&dyn StateMachine>) -> Self {
        let unused_formats = machine.map(StateMachine::formats).filter(|formats| !formats.is_empty()).map(Box::new);
        Self { written: WRITTEN_AT_START, counted: last, last_recorded: last, unused_formats, ..Self::default() }
    }

    pub(crate) fn are_durable(&self) -> bool {
        debug_assert!(self.durable <= self.appended);
        self.durable == self.appended
    }

    pub(crate) fn set_durable(&mut self, seq: RecordSeq) {
        assert!(seq <= self.appended, "a record that was never appended cannot be durable");
        debug_assert!(seq >= self.durable, "records become durable in sequence order");
        self.durable = seq;
    }

    /// Continues the count of WAL bytes where recovery ended.
    pub(crate) fn resume(&mut self, written: u64, counted: Slot) {
        self.written = written;
        self.counted = counted;
    }
}

/// How far a group's log was read, and which entries were deleted unread.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct UnreadEntries {
    /// All entries before this index were read on this node.
    pub(crate) next: u64,
    /// The entries that were deleted unread since the last report.
    pub(crate) lost: LostEntries,
    pub(crate) reported_ns: u64,
}

/// A half-open range of indexes; zeros for none.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct LostEntries {
    pub(crate) first: u64,
    pub(crate) end: u64,
}

/// A result of `last_old_copy`, with the arguments for which it holds.
#[derive(Clone, Copy)]
pub(crate) struct OldCopy {
    pub(crate) generation: u64,
    pub(crate) to: Slot,
    pub(crate) last: Slot,
}

/// The end of a group's log at one time.
#[derive(Clone, Copy)]
pub(crate) struct EndSample {
    pub(crate) next_index: u64,
    pub(crate) taken_ns: u64,
}

/// Where a group's log begins in the WAL, and what keeps it from being trimmed.
#[derive(Default)]
pub(crate) struct GroupRetention {
    /// Slots up to and including this one have been removed from the WAL.
    pub(crate) reclaimed_to: Slot,
    pub(crate) holes: Holes,
    /// While a peer's state is being installed after a hole: the last slot before that hole.
    pub(crate) kept: Option<Slot>,
    pub(crate) peers: PeerHoldings,
    /// The damaged slots whose repair is overdue. Until then, their remains may be of use to a peer's repair.
    pub(crate) unrepaired: IndexRanges,
    /// Where the group's log can begin: at summaries (`anchors`), and before compaction copies (`bases`).
    pub(crate) anchors: Anchors,
    pub(crate) bases: Anchors,
    pub(crate) copied: Copied,
    /// Caches `last_old_copy`.
    pub(crate) old_copy: Cell<Option<OldCopy>>,
    /// Segments before this generation hold no records of the group.
    pub(crate) first_generation: u64,
    /// Entries before this index were trimmed on request and may be reclaimed.
    pub(crate) trim_index: u64,
    /// Tracks entries that were reclaimed without being read.
    pub(crate) unread: UnreadEntries,
    /// Readers' pins, by name. Each retains the log from an index on.
    pub(crate) pins: Pins,
    /// The next sample is taken once the archive has reached this one.
    pub(crate) archive_lag: Option<EndSample>,
    /// The generation of the segment whose unchosen values were last re-appended.
    pub(crate) rewritten_for: u64,
    /// The state machine's next entry is in a damaged record.
    pub(crate) replay_awaits_repair: bool,
}

impl GroupRetention {
    pub(crate) fn new(reclaimed_to: Slot, holes: Holes, floor: u64) -> Self {
        let mut retention = Self { reclaimed_to, holes, ..Self::default() };
        retention.peers.raise_floor(floor);
        retention
    }

    /// Restores the anchors and copies that recovery found.
    pub(crate) fn resume(&mut self, anchors: Anchors, bases: Anchors, copied: Copied) {
        self.anchors = anchors;
        self.bases = bases;
        self.copied = copied;
    }

    /// Records that a reader has requested this index.
    pub(crate) fn record_read(&mut self, index: u64) {
        self.unread.next = self.unread.next.max(index);
    }
}

/// A reader's claim on a group's log from `index` on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pin {
    pub(crate) index: u64,
    /// When the pin expires unless renewed; `None` for a reader's cursor, which never expires.
    pub(crate) until_ns: Option<u64>,
    /// False for a reader's new cursor until it is durable.
    pub(crate) is_durable: bool,
    pub(crate) is_hold: bool,
}

/// What keeps a group's log from being trimmed on this node.
#[derive(Default)]
pub(crate) struct Pins {
    pub(crate) by_name: BTreeMap<String, Pin>,
    pub(crate) shared: SharedCursors,
}

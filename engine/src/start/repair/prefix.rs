//! The *prefix* of a merged log: the slots before the apply state from which the repaired node replays it.
//!
//! These slots cannot be replayed in one piece, so they keep the indexes that a run or a record gives them.

use std::ops::{Range, RangeInclusive};

use synod_core::Slot;

use crate::state::apply::ApplyState;

/// Consecutive chosen slots whose indexes are known.
pub(super) struct Stretch {
    /// The slot before the first, and the last.
    pub(super) after: Slot,
    pub(super) last: Slot,
    pub(super) indexes: Range<u64>,
    /// The slots with entries: first slot, slot count, first index.
    pub(super) readable: Vec<(Slot, u64, u64)>,
    /// The indexes of the entries in damaged records.
    pub(super) lost: Vec<Range<u64>>,
    /// The apply state before the first slot, if it is known.
    pub(super) start: Option<ApplyState>,
}

#[derive(Default)]
pub(crate) struct Prefix {
    /// The slots with entries: first slot, slot count, first index. A hole's first slot stands in for its entries.
    pub(crate) readable: Vec<(Slot, u64, u64)>,
    /// The slots that no WAL has a record for, or whose entries' indexes are unknown.
    pub(crate) holes: Vec<RangeInclusive<Slot>>,
    /// The known apply states, in slot order. Each can be replayed up to the next hole.
    pub(crate) starts: Vec<ApplyState>,
}

/// A prefix, and how it came about.
pub(super) struct Joined {
    pub(super) prefix: Prefix,
    /// The slot after which the log begins.
    pub(super) gone: Slot,
    /// The indexes whose entries are lost.
    pub(super) lost: Vec<Range<u64>>,
}

impl Joined {
    fn after(gone: Slot) -> Self {
        Self { prefix: Prefix::default(), gone, lost: Vec::new() }
    }
}

/// Joins stretches, given in slot order, up to the state `base`. The slots between two of them are a hole, unless they
/// have values and no entries. Without `keeps_holes`, the log begins after the last hole.
pub(super) fn join(
    stretches: Vec<Stretch>,
    base: &ApplyState,
    keeps_holes: bool,
    has_value: impl Fn(Slot) -> bool,
) -> Joined {
    let mut joined = Joined::after(stretches.first().map_or(base.slot, |first| first.after));
    let mut stretches = stretches.into_iter().peekable();
    while let Some(Stretch { last, indexes, readable, lost, start, .. }) = stretches.next() {
        joined.prefix.readable.extend(readable);
        joined.prefix.starts.extend(start);
        joined.lost.extend(lost);
        let (next_after, next_index) =
            stretches.peek().map_or((base.slot, base.next_index), |next| (next.after, next.indexes.start));
        if indexes.end == next_index && (last.0 + 1..=next_after.0).map(Slot).all(&has_value) {
            continue;
        }
        // Indexes that contradict each other leave no slot to stand in for the entries between.
        if !keeps_holes || next_index < indexes.end || last == next_after {
            joined = Joined::after(next_after);
            continue;
        }
        joined.prefix.holes.push(last.next()..=next_after);
        if indexes.end < next_index {
            joined.prefix.readable.push((last.next(), 1, indexes.end));
            joined.lost.push(indexes.end..next_index);
        }
    }
    joined
}

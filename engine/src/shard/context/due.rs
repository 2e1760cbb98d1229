//! The parts of a shard that have work for the turn.
//!
//! A commit needs neither part. One word tells its turns so, which spares them a look at each part's queues in cold memory.
//!
//! Invariant: a part that has work is marked. Code that gives a part work marks the part, and only the turn clears a mark.
//! Builds with debug assertions, and so the simulator, check that in every turn.

use std::cell::Cell;

#[derive(Clone, Copy)]
pub(crate) enum Part {
    /// Changes of catalogs and placements, commands for groups, and lookups.
    Catalog = 1,
    /// Streams, and reads that wait for memory or for their index.
    Reads = 2,
}

/// A `Cell`, because most code may only read the shard's context.
#[derive(Default)]
pub(crate) struct Due(Cell<u8>);

impl Due {
    pub(crate) fn mark(&self, part: Part) {
        self.0.set(self.0.get() | part as u8);
    }

    pub(crate) fn clear(&self, part: Part) {
        self.0.set(self.0.get() & !(part as u8));
    }

    pub(crate) fn has(&self, part: Part) -> bool {
        self.0.get() & part as u8 != 0
    }
}

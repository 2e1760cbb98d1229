//! Decides which unsynced changes survive a crash: randomly from a seed, or by enumeration.
//!
//! Invariant: decisions are made in a fixed order, directory changes first, so a crash is reproducible.

/// The unit of atomic writes, except for a sector torn by a power cut.
pub const SECTOR_BYTES: usize = 512;

/// The state of one sector of an unsynced write after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The sector has its old content.
    Old,
    /// The sector was written.
    New,
    /// Only this many leading bytes were written.
    Torn(usize),
}

/// A sector of an unsynced write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sector {
    /// The number of the unsynced write, from 0: by file, then in the order in which writes reached the file.
    pub write: usize,
    /// The sector's number within that write, from 0.
    pub index: usize,
    /// How many sectors that write has.
    pub count: usize,
}

/// Decides which unsynced changes survive a crash.
pub trait CrashChoice {
    /// Whether the next unsynced change, to the directory or to a file's size, survives.
    fn change(&mut self) -> bool;
    /// The fate of a sector.
    fn sector(&mut self, sector: Sector) -> Fate;
}

/// A seeded random number generator (splitmix64) that gives the same numbers on every platform.
#[derive(Debug, Clone)]
pub struct Dice {
    state: u64,
}

impl Dice {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    /// The next 64 bits.
    pub fn roll(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.state;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// A number below `end`.
    ///
    /// # Panics
    /// If `end` is zero.
    pub fn below(&mut self, end: usize) -> usize {
        assert!(0 < end, "there is no number below zero");
        (self.roll() % end as u64) as usize
    }
}

/// Each change and each sector survives with probability 1/2. One in eight surviving sectors is torn.
impl CrashChoice for Dice {
    fn change(&mut self) -> bool {
        self.roll() & 1 == 0
    }

    fn sector(&mut self, _: Sector) -> Fate {
        match self.below(16) {
            0..8 => Fate::Old,
            8..15 => Fate::New,
            _ => Fate::Torn(self.below(SECTOR_BYTES)),
        }
    }
}

/// Everything persists, or nothing.
impl CrashChoice for bool {
    fn change(&mut self) -> bool {
        *self
    }

    fn sector(&mut self, _: Sector) -> Fate {
        if *self { Fate::New } else { Fate::Old }
    }
}

/// Bit masks of what survives, lowest bit first: at most 64 sectors over all writes, and 64 changes.
#[derive(Debug, Clone, Copy)]
pub struct Subset {
    /// The sectors that persist.
    pub sectors: u64,
    /// The changes that persist.
    pub changes: u64,
}

impl CrashChoice for Subset {
    fn change(&mut self) -> bool {
        let happened = self.changes & 1 == 1;
        self.changes >>= 1;
        happened
    }

    fn sector(&mut self, _: Sector) -> Fate {
        let new = self.sectors & 1 == 1;
        self.sectors >>= 1;
        if new { Fate::New } else { Fate::Old }
    }
}

/// All changes persist, and so does a prefix of one write. The other writes either all persist or are all lost.
#[derive(Debug, Clone, Copy)]
pub struct Prefix {
    /// The number of the torn write.
    pub write: usize,
    /// The length of the prefix.
    pub bytes: usize,
    /// Whether the other writes persist.
    pub others: bool,
}

impl CrashChoice for Prefix {
    fn change(&mut self) -> bool {
        true
    }

    fn sector(&mut self, sector: Sector) -> Fate {
        if sector.write != self.write {
            return if self.others { Fate::New } else { Fate::Old };
        }
        match self.bytes.saturating_sub(sector.index * SECTOR_BYTES) {
            0 => Fate::Old,
            bytes if bytes < SECTOR_BYTES => Fate::Torn(bytes),
            _ => Fate::New,
        }
    }
}

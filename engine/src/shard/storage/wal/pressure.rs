//! How close the WAL is to its limits.

use super::Wal;

/// Segments reserved for values in flight and compaction copies.
pub(crate) const RESERVED_SEGMENTS: u64 = 4;

/// How close a shard is to the nearest of its limits: `wal_mib_max`, twice `index_mib`, and the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Pressure {
    Low,
    /// Above half: entries are no longer kept merely to spare a peer a checkpoint transfer.
    Medium,
    /// Above three quarters: holds end, and compaction runs without pauses.
    High,
    /// Proposals are rejected.
    Full,
}

impl Pressure {
    fn of(used: u64, limit: u64) -> Self {
        match used {
            _ if used <= limit / 2 => Self::Low,
            _ if used <= limit / 4 * 3 => Self::Medium,
            _ if used <= limit => Self::High,
            _ => Self::Full,
        }
    }
}

impl Wal {
    pub(crate) fn pressure(&self) -> Pressure {
        if self.is_full() {
            return Pressure::Full;
        }
        Pressure::of(self.writer.bytes_live(), self.writer.bytes_max()).max(self.index_pressure())
    }

    pub(crate) fn index_pressure(&self) -> Pressure {
        Pressure::of(self.index_bytes() as u64, 2 * self.index_bytes_max as u64)
    }

    /// Whether the shard rejects all proposals for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.overload().is_some()
    }

    /// Whether the WAL or its index has reached its configured limit.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.writer.bytes_over_limit() || self.index_pressure() == Pressure::Full
    }
}

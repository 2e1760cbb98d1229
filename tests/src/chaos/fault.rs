//! Counts of the injected faults.

use std::collections::BTreeMap;
use std::fmt;

/// The faults of a run.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// How many were planned.
    pub planned: u64,
    /// How many happened.
    pub done: u64,
    /// How often each kind happened; killing two at once counts once here, and twice in `done`.
    pub kinds: BTreeMap<&'static str, u64>,
}

impl Faults {
    /// Records a fault of this kind, and adds `count` to `done`.
    pub(super) fn happened(&mut self, kind: &'static str, count: u64) {
        self.done += count;
        *self.kinds.entry(kind).or_default() += 1;
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} planned", self.done, self.planned)?;
        for (at, (kind, times)) in self.kinds.iter().enumerate() {
            write!(f, "{} {times} x {kind}", if at == 0 { ":" } else { "," })?;
        }
        Ok(())
    }
}

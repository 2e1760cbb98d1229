//! Spaces a move's changes of voters.
//!
//! A change stops the group's writes and ends the leader's epoch. A forwarded write has to learn the next epoch and then
//! reach the leader, so changes without a pause would block such writes for the whole move.

/// A change that took longer has probably waited for a failed node, and says little about the network.
const PAUSE_MAX_NS: u64 = 2_000_000_000;

#[derive(Clone, Copy)]
struct Change {
    /// The version of the configuration that the change replaces.
    version: u64,
    began_ns: u64,
}

#[derive(Default)]
pub(crate) struct MovePacer {
    change: Option<Change>,
    resume_ns: u64,
}

impl MovePacer {
    /// Records a proposed change of the configuration with this version. A retry keeps the first attempt's time.
    pub(crate) fn on_change(&mut self, version: u64, now_ns: u64) {
        self.change.get_or_insert(Change { version, began_ns: now_ns });
    }

    /// Whether the leader of the configuration with this version may propose a change. Each change is followed by a
    /// pause of its own duration, which grows with the round trip and the load, as a forwarded write's latency does.
    pub(crate) fn allows_change(&mut self, version: u64, now_ns: u64) -> bool {
        if let Some(ended) = self.change.take_if(|change| change.version < version) {
            self.resume_ns = now_ns + (now_ns - ended.began_ns).min(PAUSE_MAX_NS);
        }
        now_ns >= self.resume_ns
    }
}

//! Timers for async callers, which may run on any executor.

use std::collections::BTreeMap;

use crate::api::limits::POINT_READS_MAX;
use crate::shard::clients::replies::Callback;

/// Orders the timers by deadline. The unique number separates timers with the same deadline.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    until_ns: u64,
    number: u64,
}

/// The callbacks that wait for their deadlines.
#[derive(Default)]
pub(crate) struct Sleepers {
    waiting: BTreeMap<TimerKey, Callback<bool>>,
    number: u64,
}

impl Sleepers {
    pub(crate) fn has_timers(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Calls `reply` with true on the first tick at or after `until_ns`, or with false at once if there are too many
    /// timers.
    pub(crate) fn add(&mut self, until_ns: u64, reply: Callback<bool>) {
        if self.waiting.len() >= POINT_READS_MAX {
            return reply(false);
        }
        self.number += 1;
        self.waiting.insert(TimerKey { until_ns, number: self.number }, reply);
    }

    pub(crate) fn wake(&mut self, now_ns: u64) {
        while let Some(first) = self.waiting.first_entry()
            && first.key().until_ns <= now_ns
        {
            let reply = first.remove();
            reply(true);
        }
    }
}

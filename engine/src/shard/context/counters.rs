//! A shard's counters, for [`monitoring`](crate::monitoring).

use std::collections::BTreeMap;

use hdrhistogram::Histogram;

use crate::api::outcome::{ProposeError, Rejection};
use crate::metrics::histogram;
use crate::monitoring::damage::Damage;

/// Metric labels for failed proposals. All are exported from the start: a rate needs a 0 before the first failure.
const REASONS: [&str; 6] = ["not_leader", "overloaded", "refused", "session", "superseded", "unknown"];

/// Counters since the shard started.
pub(crate) struct ShardCounters {
    pub(crate) started_ns: u64,
    /// The time from submitting a WAL frame until it is durable, in nanoseconds.
    pub(crate) log_sync: Histogram<u64>,
    pub(crate) leader_changes: u64,
    /// Entries with an outcome, and the failed ones by reason.
    pub(crate) proposals: u64,
    pub(crate) failed: BTreeMap<&'static str, u64>,
    pub(crate) damage: Damage,
}

impl Default for ShardCounters {
    fn default() -> Self {
        let failed = REASONS.map(|reason| (reason, 0)).into();
        Self {
            started_ns: 0,
            log_sync: histogram(),
            leader_changes: 0,
            proposals: 0,
            failed,
            damage: Damage::default(),
        }
    }
}

impl ShardCounters {
    /// Counts the outcome of `entries` proposed entries.
    pub(crate) fn count(&mut self, entries: u32, error: Option<ProposeError>) {
        self.proposals += u64::from(entries);
        let reason = match error {
            None | Some(ProposeError::Duplicate) => return,
            Some(ProposeError::Rejected(Rejection::NotLeader { .. })) => "not_leader",
            Some(ProposeError::Rejected(Rejection::Overloaded { .. })) => "overloaded",
            Some(ProposeError::Rejected(_)) => "refused",
            Some(ProposeError::OutOfSession | ProposeError::SessionExpired) => "session",
            Some(ProposeError::Superseded) => "superseded",
            Some(ProposeError::Unknown) => "unknown",
        };
        *self.failed.entry(reason).or_default() += u64::from(entries);
    }
}

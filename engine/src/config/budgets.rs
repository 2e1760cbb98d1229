//! The memory budgets that follow from a node's config (`docs/internals/flow_control.md`).

use super::Config;
use crate::api::limits::{CLIENT_OUTBOX_BYTES_MAX, LARGE_BYTES_MAX, MESSAGE_BYTES_MAX, MIB};

impl Config {
    /// A shard's budget for its client connections, in each direction. One full outbox must not exhaust it.
    pub(crate) fn connection_bytes(&self) -> usize {
        self.buffer_share(64 << 20).max(2 * CLIENT_OUTBOX_BYTES_MAX)
    }

    /// The node's budget for large entries. The largest one always fits.
    pub(crate) fn large_bytes(&self) -> usize {
        self.buffer_share(LARGE_BYTES_MAX).saturating_mul(self.shards).clamp(MESSAGE_BYTES_MAX, LARGE_BYTES_MAX)
    }

    /// The sum of the node's budgets. Submitted and proposed large entries have one each. An index whose entries are
    /// still needed grows to twice `index_mib`.
    pub(crate) fn budgets_mib(&self) -> u64 {
        let connections_mib = 2 * (self.connection_bytes() >> 20);
        let shard = self.buffer_mib + self.cache_mib + 2 * self.index_mib + self.request_id_mib + connections_mib;
        self.shards as u64 * shard as u64 + 2 * self.large_bytes() as u64 / MIB
    }
}

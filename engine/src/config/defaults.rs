//! Default values of the keys in `node.toml`.

use crate::api::limits::{APPLY_QUEUES_BYTES_MAX, REPLACED_BYTES_MAX, SHARD_QUEUE_BYTES_MAX, UNAPPLIED_BYTES_MAX};

pub(super) fn capacity() -> u16 {
    100
}
pub(super) fn groups() -> u64 {
    1
}
pub(super) fn shards() -> usize {
    1
}
pub(super) fn retain_mib() -> u64 {
    1024
}
pub(super) fn wal_mib_max() -> u64 {
    4096
}
pub(super) fn segment_mib() -> u64 {
    64
}
pub(super) fn spare_segments() -> usize {
    2
}
pub(super) fn cache_mib() -> usize {
    64
}
pub(super) fn index_mib() -> usize {
    128
}
pub(super) fn batch_entries_max() -> usize {
    crate::api::limits::BATCH_ENTRIES_MAX
}
pub(super) fn leader_timeout_ms() -> u64 {
    super::LEADER_TIMEOUT_MS_MIN
}
pub(super) fn is_default_leader_timeout_ms(ms: &u64) -> bool {
    *ms == leader_timeout_ms()
}
pub(super) fn quorum_reads() -> bool {
    true
}
pub(super) fn request_id_seconds() -> u64 {
    60
}
pub(super) fn is_default_request_id_seconds(seconds: &u64) -> bool {
    *seconds == request_id_seconds()
}
pub(super) fn request_id_mib() -> usize {
    256
}
pub(super) fn is_default_request_id_mib(mib: &usize) -> bool {
    *mib == request_id_mib()
}
pub(super) fn queue_ms_max() -> u64 {
    2000
}
pub(super) fn sessions_max() -> usize {
    crate::api::limits::SESSIONS_MAX
}
pub(super) fn session_idle_seconds() -> u64 {
    3600
}
pub(super) fn clock_drift_percent() -> u64 {
    10
}
pub(super) fn checkpoint_entries() -> u64 {
    1_000_000
}
pub(super) fn checkpoint_mib() -> u64 {
    256
}
pub(super) fn checkpoint_seconds() -> u64 {
    3600
}
pub(super) fn catch_up_mib_per_second() -> u64 {
    64
}
pub(super) fn learn_mib_per_second() -> u64 {
    64
}
pub(super) fn scrub_mib_per_second() -> u64 {
    1
}
pub(super) fn is_default_scrub_mib_per_second(mib: &u64) -> bool {
    *mib == scrub_mib_per_second()
}

/// Proposals and submissions have a queue each.
pub(super) fn buffer_mib() -> usize {
    (2 * SHARD_QUEUE_BYTES_MAX + UNAPPLIED_BYTES_MAX + REPLACED_BYTES_MAX + APPLY_QUEUES_BYTES_MAX) >> 20
}

pub(super) fn is_default_buffer_mib(mib: &usize) -> bool {
    *mib == buffer_mib()
}

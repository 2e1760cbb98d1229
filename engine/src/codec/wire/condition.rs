//! A shard's report on its fitness to lead, which every heartbeat carries.
//!
//! Earlier releases send a WAL sequence number in this field, and never read it. A sequence never has the top bit set.

use crate::api::outcome::NodeId;

const PRESENT: u64 = 1 << 63;
const FORWARDS_UIDS: u64 = 1 << 62;
const WIDE_WINDOWS: u64 = 1 << 61;
const COMPRESSION: u64 = 1 << 60;
const SUSPECT: u64 = 1 << 32;
const SLOW: u64 = 1 << 33;
const LEAVING: u64 = 1 << 34;
const CONSENTS_TO_SHUTDOWN: u64 = 1 << 35;
const FORWARDING: u64 = 1 << 36;
const ALL_HAVE_WRITERS: u64 = 1 << 37;
const SHARED_REQUESTS: u64 = 1 << 38;
const APPLY_DELAYS: u64 = 1 << 39;
const REFUSALS_SHIFT: u32 = 40;
const LOG_CALLS: u64 = 1 << 42;
const WAL_FULL: u64 = 1 << 43;
const UNREACHABLE_SHIFT: u32 = 44;

/// Flags of [`Condition::refusals`]: groups with `until_trimmed` retention, and all other groups.
pub(crate) const REFUSES_UNTIL_TRIMMED: u8 = 1;
pub(crate) const REFUSES_OTHERS: u8 = 2;

/// An approximate set of nodes: ids that are equal modulo 16 share a bit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NodeFilter(u16);

impl NodeFilter {
    pub(crate) fn may_contain(self, node: NodeId) -> bool {
        self.0 & Self::from_iter([node]).0 != 0
    }
}

impl FromIterator<NodeId> for NodeFilter {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        Self(nodes.into_iter().fold(0, |bits, node| bits | 1 << (node % u64::from(u16::BITS))))
    }
}

/// The releases that brought features which every replica must understand.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Release {
    /// bb8ef8d or 3b0b169.
    #[default]
    Early,
    /// 4b983c3: forwarding, request ids, and checkpoints on demand.
    Forwarding,
    /// 3e7a3fe: log calls, archives and compression.
    Writers,
    /// The release after 252f41d: requests that share a slot, responses of any size, and sharding keys for migrated groups.
    SharedRequests,
}

impl Release {
    pub(crate) const CURRENT: Self = Self::SharedRequests;
    /// The first release that finds a migrated group on a node with another shard count.
    pub(crate) const SHARDING_KEYS: Self = Self::SharedRequests;
    /// The first release whose replicas exchange their readers' cursors.
    pub(crate) const SHARED_CURSORS: Self = Self::SharedRequests;
    /// The first release that tells later nodes the cluster's initial members.
    pub(crate) const INITIAL_MEMBERS: Self = Self::SharedRequests;
    /// The first release that returns a group to a replica that cannot migrate.
    pub(crate) const STRANDED_REPLICAS: Self = Self::SharedRequests;

    /// A later release counts as the current one.
    pub(crate) fn of_number(number: u8) -> Self {
        match number {
            0 => Self::Early,
            1 => Self::Forwarding,
            2 => Self::Writers,
            _ => Self::CURRENT,
        }
    }
}

/// How a shard's disk compares with the disks of its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DiskSpeed {
    #[default]
    Normal,
    /// Much slower, but only recently. Idle peers write probes, so that the comparison uses fresh measurements.
    Suspect,
    /// Much slower: the shard should not lead.
    Slow,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Condition {
    /// The sender accepts a group's uid in a forwarding frame.
    pub(crate) forwards_uids: bool,
    /// The sender's outboxes hold the wider windows of long links.
    pub(crate) wide_windows: bool,
    /// The sender reads compressed batches.
    pub(crate) compression: bool,
    /// The sender accepts [log calls](super::log_calls) and fragments, and applies their batches.
    pub(crate) log_calls: bool,
    /// The sender has the features of [`Release::SharedRequests`].
    pub(crate) shared_requests: bool,
    /// The typical latency of a durable write to the sender's WAL, in microseconds; 0 before the first write.
    pub(crate) sync_us: u32,
    pub(crate) disk: DiskSpeed,
    /// The sender is about to stop.
    pub(crate) leaving: bool,
    /// The sender knows that the receiver is about to stop, and has nothing in flight that needs the receiver.
    pub(crate) consents_to_shutdown: bool,
    /// The kinds of groups that the sender leads and is out of space for.
    pub(crate) refusals: u8,
    /// The nodes that the sender needs and cannot reach.
    pub(crate) unreachable: NodeFilter,
    /// The sender accepts [forwarding](super::forwarding) frames.
    pub(crate) forwarding: bool,
    /// The sender sends and accepts [reports of apply delays](super::read_index::APPLY_DELAYS).
    pub(crate) apply_delays: bool,
    /// The release that all nodes have reached, as far as the sender knows. The wire has no room for a later one than
    /// [`Release::Writers`].
    pub(crate) cluster_release: Release,
    /// The sender's WAL or its index is at its limit.
    pub(crate) wal_full: bool,
}

impl Condition {
    /// The sender's release.
    pub(crate) fn release(self) -> Release {
        match (self.forwarding, self.log_calls && self.compression) {
            (false, _) => Release::Early,
            (true, false) => Release::Forwarding,
            (true, true) if !self.shared_requests => Release::Writers,
            (true, true) => Release::SharedRequests,
        }
    }

    pub(super) fn pack(self) -> u64 {
        let disk = match self.disk {
            DiskSpeed::Normal => 0,
            DiskSpeed::Suspect => SUSPECT,
            DiskSpeed::Slow => SLOW,
        };
        let flag = |is_set: bool, bit: u64| if is_set { bit } else { 0 };
        let refusals = u64::from(self.refusals) << REFUSALS_SHIFT;
        PRESENT
            | flag(self.forwards_uids, FORWARDS_UIDS)
            | flag(self.wide_windows, WIDE_WINDOWS)
            | flag(self.compression, COMPRESSION)
            | flag(self.log_calls, LOG_CALLS)
            | flag(self.shared_requests, SHARED_REQUESTS)
            | u64::from(self.sync_us)
            | refusals
            | u64::from(self.unreachable.0) << UNREACHABLE_SHIFT
            | disk
            | flag(self.leaving, LEAVING)
            | flag(self.consents_to_shutdown, CONSENTS_TO_SHUTDOWN)
            | flag(self.forwarding, FORWARDING)
            | flag(self.apply_delays, APPLY_DELAYS)
            | flag(self.wal_full, WAL_FULL)
            | flag(self.cluster_release >= Release::Writers, ALL_HAVE_WRITERS)
    }

    /// Returns `None` for an earlier release's value.
    pub(super) fn unpack(number: u64) -> Option<Self> {
        let has = |bit: u64| number & bit != 0;
        if !has(PRESENT) {
            return None;
        }
        let disk = match (has(SLOW), has(SUSPECT)) {
            (true, _) => DiskSpeed::Slow,
            (false, true) => DiskSpeed::Suspect,
            (false, false) => DiskSpeed::Normal,
        };
        let refusals = (number >> REFUSALS_SHIFT) as u8 & (REFUSES_UNTIL_TRIMMED | REFUSES_OTHERS);
        Some(Self {
            forwards_uids: has(FORWARDS_UIDS),
            wide_windows: has(WIDE_WINDOWS),
            compression: has(COMPRESSION),
            log_calls: has(LOG_CALLS),
            shared_requests: has(SHARED_REQUESTS),
            sync_us: number as u32,
            disk,
            leaving: has(LEAVING),
            consents_to_shutdown: has(CONSENTS_TO_SHUTDOWN),
            refusals,
            unreachable: NodeFilter((number >> UNREACHABLE_SHIFT) as u16),
            forwarding: has(FORWARDING),
            apply_delays: has(APPLY_DELAYS),
            cluster_release: if has(ALL_HAVE_WRITERS) { Release::Writers } else { Release::Early },
            wal_full: has(WAL_FULL),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_keeps_its_bits_and_a_log_sequence_is_none() {
        let golden = [
            (Condition::default(), 0x8000_0000_0000_0000),
            (Condition { unreachable: NodeFilter::from_iter([1, 31]), ..Condition::default() }, 0x8800_2000_0000_0000),
            (Condition { apply_delays: true, ..Condition::default() }, 0x8000_0080_0000_0000),
            (Condition { wide_windows: true, ..Condition::default() }, 0xa000_0000_0000_0000),
            (Condition { compression: true, ..Condition::default() }, 0x9000_0000_0000_0000),
            (Condition { log_calls: true, ..Condition::default() }, 0x8000_0400_0000_0000),
            (Condition { shared_requests: true, ..Condition::default() }, 0x8000_0040_0000_0000),
            (
                Condition {
                    cluster_release: Release::Writers,
                    wal_full: true,
                    sync_us: 7,
                    disk: DiskSpeed::Suspect,
                    leaving: true,
                    consents_to_shutdown: false,
                    refusals: 1,
                    unreachable: NodeFilter::default(),
                    forwarding: false,
                    forwards_uids: false,
                    wide_windows: false,
                    compression: false,
                    log_calls: false,
                    shared_requests: false,
                    apply_delays: false,
                },
                0x8000_0925_0000_0007,
            ),
            (
                Condition {
                    cluster_release: Release::Early,
                    wal_full: false,
                    sync_us: u32::MAX,
                    disk: DiskSpeed::Slow,
                    leaving: false,
                    consents_to_shutdown: true,
                    refusals: 2,
                    unreachable: NodeFilter::default(),
                    forwarding: true,
                    forwards_uids: true,
                    wide_windows: false,
                    compression: false,
                    log_calls: false,
                    shared_requests: false,
                    apply_delays: false,
                },
                0xc000_021a_ffff_ffff,
            ),
        ];
        for (condition, number) in golden {
            assert_eq!(condition.pack(), number);
            assert_eq!(Condition::unpack(number), Some(condition));
        }
        assert_eq!(Condition::unpack(0x000f_0000_1234), None);
    }
}

//! A shard's report on its fitness to lead, which every heartbeat carries.

use crate::api::outcome::NodeId;

/// Always set: release 0.1.3 reads these bits as the sender's capabilities, and uses no feature without its bit.
const CAPABILITIES: u64 = 0xf000_04f0_0000_0000;
const SUSPECT: u64 = 1 << 32;
const SLOW: u64 = 1 << 33;
const LEAVING: u64 = 1 << 34;
const CONSENTS_TO_SHUTDOWN: u64 = 1 << 35;
const REFUSALS_SHIFT: u32 = 40;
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
    /// The time-weighted mean latency of a durable write to the sender's WAL, in microseconds; 0 before the first write.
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
    /// The sender's WAL or its index is at its limit.
    pub(crate) wal_full: bool,
}

impl Condition {
    pub(super) fn pack(self) -> u64 {
        let disk = match self.disk {
            DiskSpeed::Normal => 0,
            DiskSpeed::Suspect => SUSPECT,
            DiskSpeed::Slow => SLOW,
        };
        let flag = |is_set: bool, bit: u64| if is_set { bit } else { 0 };
        let refusals = u64::from(self.refusals) << REFUSALS_SHIFT;
        CAPABILITIES
            | u64::from(self.sync_us)
            | refusals
            | u64::from(self.unreachable.0) << UNREACHABLE_SHIFT
            | disk
            | flag(self.leaving, LEAVING)
            | flag(self.consents_to_shutdown, CONSENTS_TO_SHUTDOWN)
            | flag(self.wal_full, WAL_FULL)
    }

    pub(super) fn unpack(number: u64) -> Self {
        let has = |bit: u64| number & bit != 0;
        let disk = match (has(SLOW), has(SUSPECT)) {
            (true, _) => DiskSpeed::Slow,
            (false, true) => DiskSpeed::Suspect,
            (false, false) => DiskSpeed::Normal,
        };
        Self {
            sync_us: number as u32,
            disk,
            leaving: has(LEAVING),
            consents_to_shutdown: has(CONSENTS_TO_SHUTDOWN),
            refusals: (number >> REFUSALS_SHIFT) as u8 & (REFUSES_UNTIL_TRIMMED | REFUSES_OTHERS),
            unreachable: NodeFilter((number >> UNREACHABLE_SHIFT) as u16),
            wal_full: has(WAL_FULL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_keeps_its_bits() {
        let healthy = Condition::default();
        let golden = [
            (healthy, 0xf000_04f0_0000_0000),
            (Condition { unreachable: NodeFilter::from_iter([1, 31]), ..healthy }, 0xf800_24f0_0000_0000),
            (
                Condition {
                    wal_full: true,
                    sync_us: 7,
                    disk: DiskSpeed::Suspect,
                    leaving: true,
                    refusals: 1,
                    ..healthy
                },
                0xf000_0df5_0000_0007,
            ),
            (
                Condition {
                    sync_us: u32::MAX,
                    disk: DiskSpeed::Slow,
                    consents_to_shutdown: true,
                    refusals: 2,
                    ..healthy
                },
                0xf000_06fa_ffff_ffff,
            ),
        ];
        for (condition, number) in golden {
            assert_eq!(condition.pack(), number);
            assert_eq!(Condition::unpack(number), condition);
        }
    }
}

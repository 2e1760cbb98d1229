//! The end of a reply to a hello.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use zerocopy::little_endian::{U16, U32, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::founders::{Founders, FoundersLayout};

pub(super) const FACTS_BYTES: usize = 96;

/// The bytes of [`ClusterFacts`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct FactsLayout {
    groups: U32,
    phase_2: U16,
    /// 0 if there is no address.
    sought_port: U16,
    /// An IPv4 address is mapped to IPv6.
    sought_ip: U128,
    /// 1 for true.
    dialer_is_witness: U32,
    founders: FoundersLayout,
}

const _: () = assert!(size_of::<FactsLayout>() == FACTS_BYTES);

/// A listener's knowledge of its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterFacts {
    /// The number of static groups.
    pub groups: u32,
    /// The initial phase-2 quorum size of the groups; 0 for a majority.
    pub phase_2: u16,
    /// Whether the listener knows the dialer's node as a witness.
    pub dialer_is_witness: bool,
    /// The cluster's founders; empty if the listener knows none.
    pub founders: Founders,
    /// Where the hello's [sought node](super::Extension::sought_node) is connected from, with its port.
    pub sought_at: Option<SocketAddr>,
}

impl ClusterFacts {
    pub(super) fn encode(&self) -> [u8; FACTS_BYTES] {
        let mut bytes = [0; FACTS_BYTES];
        let layout = FactsLayout::mut_from_bytes(&mut bytes).expect("the layout has this size");
        layout.groups.set(self.groups);
        layout.phase_2.set(self.phase_2);
        if let Some(address) = self.sought_at {
            let ip = match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            layout.sought_port.set(address.port());
            layout.sought_ip.set(ip.to_bits());
        }
        layout.dialer_is_witness.set(self.dialer_is_witness.into());
        layout.founders = self.founders.encode();
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (layout, _) = FactsLayout::ref_from_prefix(bytes).ok()?;
        let ip = Ipv6Addr::from_bits(layout.sought_ip.get()).to_canonical();
        let port = layout.sought_port.get();
        Some(Self {
            groups: layout.groups.get(),
            phase_2: layout.phase_2.get(),
            dialer_is_witness: layout.dialer_is_witness.get() == 1,
            founders: Founders::decode(&layout.founders),
            sought_at: (port > 0).then_some(SocketAddr::new(ip, port)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_survive_their_encoding() {
        for address in [None, Some("10.0.0.7:7000"), Some("[fd00::7]:7000")] {
            let sought_at = address.map(|address| address.parse().unwrap());
            let facts = ClusterFacts {
                groups: 4,
                phase_2: 2,
                dialer_is_witness: true,
                founders: Founders::new([9, 3], true),
                sought_at,
            };
            assert_eq!(ClusterFacts::decode(&facts.encode()), Some(facts));
            assert_eq!(ClusterFacts::decode(&facts.encode()[1..]), None);
        }
    }
}

//! The end of a reply to a hello, which earlier releases neither send nor read.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::founders::{FOUNDERS_BYTES, Founders};
use crate::bytes::{get_u16, get_u32, get_u128, put_u16, put_u32, put_u128};

const AT_GROUPS: usize = 0;
const AT_PHASE_2: usize = 4;
const AT_SOUGHT_PORT: usize = 6;
const AT_SOUGHT_IP: usize = 8;
const AT_DIALER_IS_WITNESS: usize = 24;
const AT_FOUNDERS: usize = 28;
pub(super) const FACTS_BYTES: usize = AT_FOUNDERS + FOUNDERS_BYTES;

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
        put_u32(&mut bytes, AT_GROUPS, self.groups);
        put_u16(&mut bytes, AT_PHASE_2, self.phase_2);
        if let Some(address) = self.sought_at {
            let ip = match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            put_u16(&mut bytes, AT_SOUGHT_PORT, address.port());
            put_u128(&mut bytes, AT_SOUGHT_IP, ip.to_bits());
        }
        put_u32(&mut bytes, AT_DIALER_IS_WITNESS, self.dialer_is_witness.into());
        self.founders.put(&mut bytes, AT_FOUNDERS);
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..FACTS_BYTES)?;
        let ip = Ipv6Addr::from_bits(get_u128(bytes, AT_SOUGHT_IP)).to_canonical();
        let port = get_u16(bytes, AT_SOUGHT_PORT);
        Some(Self {
            groups: get_u32(bytes, AT_GROUPS),
            phase_2: get_u16(bytes, AT_PHASE_2),
            dialer_is_witness: get_u32(bytes, AT_DIALER_IS_WITNESS) == 1,
            founders: Founders::get(bytes, AT_FOUNDERS),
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

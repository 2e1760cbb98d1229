//! The list of registered nodes, as sent to peers and stored in the data directory; see
//! `docs/internals/wire_format.md`. The encoding is canonical: decoding and encoding again gives the same bytes.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};

use super::Malformed;
use crate::api::limits::INTRODUCED_MAX;
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, canonical};

/// Wire frame kind: the registered nodes that the sender knows.
pub(crate) const REGISTRATIONS: u8 = 50;

/// The encoded size of a node: its id, address and witness flag.
pub(crate) const NODE_BYTES: usize = 32;
pub(crate) const ENTRY_BYTES: usize = NODE_BYTES + 8;
const WITNESS: u16 = 1;

pub(crate) fn append_node(out: &mut Vec<u8>, member: Member, witness: bool) {
    let address = canonical(member.address);
    let (ip, scope) = match address {
        SocketAddr::V4(v4) => (v4.ip().to_ipv6_mapped(), 0),
        SocketAddr::V6(v6) => (*v6.ip(), v6.scope_id()),
    };
    out.extend_from_slice(&member.node.to_le_bytes());
    out.extend_from_slice(&ip.octets());
    out.extend_from_slice(&scope.to_le_bytes());
    out.extend_from_slice(&address.port().to_le_bytes());
    out.extend_from_slice(&(if witness { WITNESS } else { 0 }).to_le_bytes());
}

/// Decodes a node and its witness flag, without checking that the id and address are usable.
pub(crate) fn decode_node(bytes: &[u8; NODE_BYTES]) -> Result<(Member, bool), Malformed> {
    let (node, rest) = bytes.split_first_chunk::<8>().expect("it is longer");
    let (octets, rest) = rest.split_first_chunk::<16>().expect("it is longer");
    let (scope, rest) = rest.split_first_chunk::<4>().expect("it is longer");
    let ip = Ipv6Addr::from(*octets);
    let scope = u32::from_le_bytes(*scope);
    let port = u16::from_le_bytes([rest[0], rest[1]]);
    let address = match ip.to_canonical() {
        IpAddr::V4(_) if scope != 0 => return Err(Malformed("the scope of an address")),
        IpAddr::V4(v4) => SocketAddr::from((v4, port)),
        IpAddr::V6(v6) => SocketAddrV6::new(v6, port, 0, scope).into(),
    };
    let flags = u16::from_le_bytes([rest[2], rest[3]]);
    if flags > WITNESS {
        return Err(Malformed("the kind of a node"));
    }
    Ok((Member { node: u64::from_le_bytes(*node), address }, flags == WITNESS))
}

/// Encodes a frame's body.
pub(crate) fn encode(list: &[NodeRegistration]) -> Vec<u8> {
    let mut out = Vec::with_capacity(list.len() * ENTRY_BYTES);
    for NodeRegistration { node, address, witness, version } in list {
        append_node(&mut out, Member { node: *node, address: *address }, *witness);
        out.extend_from_slice(&version.to_le_bytes());
    }
    out
}

/// Decodes a frame's body. Each node must be valid, and the ids strictly increasing.
pub(crate) fn decode(body: &[u8]) -> Result<Vec<NodeRegistration>, Malformed> {
    let (entries, rest) = body.as_chunks::<ENTRY_BYTES>();
    if !rest.is_empty() || entries.len() > INTRODUCED_MAX {
        return Err(Malformed("the length of a list of introductions"));
    }
    let entry = |bytes: &[u8; ENTRY_BYTES]| {
        let (node_bytes, version) = bytes.split_first_chunk::<NODE_BYTES>().expect("it is longer");
        let (Member { node, address }, witness) = decode_node(node_bytes)?;
        let version = u64::from_le_bytes(version.try_into().expect("eight bytes"));
        let is_valid = node > 0 && version > 0 && address.port() > 0 && !address.ip().is_unspecified();
        is_valid.then_some(NodeRegistration { node, address, witness, version }).ok_or(Malformed("an introduction"))
    };
    let list = entries.iter().map(entry).collect::<Result<Vec<_>, _>>()?;
    if list.windows(2).any(|pair| pair[0].node >= pair[1].node) {
        return Err(Malformed("the order of introductions"));
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn list() -> Vec<NodeRegistration> {
        let of = |node, address: &str, witness| {
            let address = address.parse().unwrap();
            NodeRegistration { node, address, witness, version: 10 + node }
        };
        vec![of(4, "127.0.0.1:258", false), of(5, "[fe80::2%3]:7", true), of(9, "[::1]:7009", false)]
    }

    #[test]
    fn lists_come_back_and_their_bytes_stay() {
        let bytes = encode(&list());
        assert_eq!(decode(&bytes).unwrap(), list());
        let mut golden = vec![0; 2 * ENTRY_BYTES];
        for (at, byte) in [(0, 4), (18, 0xff), (19, 0xff), (20, 127), (23, 1), (28, 2), (29, 1), (32, 14)] {
            golden[at] = byte;
        }
        for (at, byte) in [(0, 5), (8, 0xfe), (9, 0x80), (23, 2), (24, 3), (28, 7), (30, 1), (32, 15)] {
            golden[ENTRY_BYTES + at] = byte;
        }
        assert_eq!(bytes[..2 * ENTRY_BYTES], golden);
        assert_eq!(decode(&[]).unwrap(), []);
    }

    #[test]
    fn what_no_node_says_is_refused() {
        let check = |change: &dyn Fn(&mut Vec<u8>), word: &str| {
            let mut bytes = encode(&list());
            change(&mut bytes);
            let error = decode(&bytes).unwrap_err().to_string();
            assert!(error.contains(word), "{error} should name {word}");
        };
        check(&|bytes| bytes.truncate(79), "length");
        check(&|bytes| bytes.resize((INTRODUCED_MAX + 1) * ENTRY_BYTES, 1), "length");
        check(&|bytes| bytes[0] = 0, "an introduction");
        check(&|bytes| bytes[32] = 0, "an introduction");
        check(&|bytes| bytes[28..30].fill(0), "an introduction");
        check(&|bytes| bytes[20..24].fill(0), "an introduction");
        check(&|bytes| bytes[24] = 1, "scope");
        check(&|bytes| bytes[30] = 2, "kind");
        check(&|bytes| bytes[0] = 5, "order");
        check(&|bytes| bytes[0] = 6, "order");
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&body);
        }
    }
}

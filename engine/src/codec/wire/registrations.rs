//! The list of registered nodes, as sent to peers and stored in the data directory; see
//! `docs/internals/wire_format.md`. The encoding is canonical: decoding and encoding again gives the same bytes.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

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

/// The bytes of a node.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct NodeLayout {
    node: U64,
    /// An IPv6 address, or an IPv4 address mapped to one.
    ip: [u8; 16],
    /// The IPv6 scope id; 0 for IPv4.
    scope: U32,
    port: U16,
    /// 0 or [`WITNESS`].
    flags: U16,
}

const _: () = assert!(size_of::<NodeLayout>() == NODE_BYTES);

/// The bytes of a [`NodeRegistration`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct EntryLayout {
    /// A [`NodeLayout`].
    node: [u8; NODE_BYTES],
    version: U64,
}

const _: () = assert!(size_of::<EntryLayout>() == ENTRY_BYTES);

pub(crate) fn encode_node(member: Member, witness: bool) -> [u8; NODE_BYTES] {
    let address = canonical(member.address);
    let (ip, scope) = match address {
        SocketAddr::V4(v4) => (v4.ip().to_ipv6_mapped(), 0),
        SocketAddr::V6(v6) => (*v6.ip(), v6.scope_id()),
    };
    let flags = if witness { WITNESS } else { 0 };
    let layout = NodeLayout {
        node: member.node.into(),
        ip: ip.octets(),
        scope: scope.into(),
        port: address.port().into(),
        flags: flags.into(),
    };
    zerocopy::transmute!(layout)
}

/// Decodes a node and its witness flag, without checking that the id and address are usable.
pub(crate) fn decode_node(bytes: &[u8; NODE_BYTES]) -> Result<(Member, bool), Malformed> {
    let layout: &NodeLayout = zerocopy::transmute_ref!(bytes);
    let ip = Ipv6Addr::from(layout.ip);
    let scope = layout.scope.get();
    let port = layout.port.get();
    let address = match ip.to_canonical() {
        IpAddr::V4(_) if scope != 0 => return Err(Malformed("the scope of an address")),
        IpAddr::V4(v4) => SocketAddr::from((v4, port)),
        IpAddr::V6(v6) => SocketAddrV6::new(v6, port, 0, scope).into(),
    };
    let flags = layout.flags.get();
    if flags > WITNESS {
        return Err(Malformed("the kind of a node"));
    }
    Ok((Member { node: layout.node.get(), address }, flags == WITNESS))
}

/// Encodes a frame's body.
pub(crate) fn encode(list: &[NodeRegistration]) -> Vec<u8> {
    let mut out = Vec::with_capacity(list.len() * ENTRY_BYTES);
    for NodeRegistration { node, address, witness, version } in list {
        let node = encode_node(Member { node: *node, address: *address }, *witness);
        out.extend_from_slice(EntryLayout { node, version: (*version).into() }.as_bytes());
    }
    out
}

/// Decodes a frame's body. Each node must be valid, and the ids strictly increasing.
pub(crate) fn decode(body: &[u8]) -> Result<Vec<NodeRegistration>, Malformed> {
    let entries = match <[EntryLayout]>::ref_from_bytes(body) {
        Ok(entries) if entries.len() <= INTRODUCED_MAX => entries,
        _ => return Err(Malformed("the length of a list of introductions")),
    };
    let mut list = Vec::new();
    for entry in entries {
        let (Member { node, address }, witness) = decode_node(&entry.node)?;
        let version = entry.version.get();
        let is_valid = node > 0 && version > 0 && address.port() > 0 && !address.ip().is_unspecified();
        if !is_valid {
            return Err(Malformed("an introduction"));
        }
        list.push(NodeRegistration { node, address, witness, version });
    }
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

//! ReadIndex messages, batched over many groups: a leader's confirmation round, a follower's ReadIndex request, and the
//! response to each. They share one layout with reports of apply delays; see `docs/internals/wire_format.md`.

use synod_core::Ballot;
use zerocopy::little_endian::{U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::Malformed;

/// Wire frame kind: a leader asks a voter to confirm its ballots, and requests lease promises.
pub(crate) const ROUND: u8 = 40;
/// Wire frame kind: a voter lists the ballots that it confirms.
pub(crate) const ROUND_RESPONSE: u8 = 41;
/// Wire frame kind: a follower requests read indexes.
pub(crate) const READ_INDEX: u8 = 42;
/// Wire frame kind: the leader's read indexes.
pub(crate) const READ_INDEX_RESPONSE: u8 = 43;
/// Wire frame kind: a replica's long apply delays, in nanoseconds. Sent only to peers whose
/// [condition](super::condition) advertises support.
pub(crate) const APPLY_DELAYS: u8 = 44;

/// The maximum entries per frame. The rest wait for the next turn.
pub(crate) const LIST_ENTRIES_MAX: usize = 16 << 10;
const HEADER_BYTES: usize = 24;
const ENTRY_BYTES: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ListHeader {
    /// The request number, echoed in the response.
    pub(crate) number: u64,
    /// The requester's clock, echoed in the response.
    pub(crate) sent_ns: u64,
    /// In a voter's response: the id of its lease grant, or 0.
    pub(crate) grant_id: u64,
}

/// One group's entry in a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ListEntry {
    pub(crate) uid: u128,
    /// The leader's ballot; zero in a ReadIndex request.
    pub(crate) ballot: Ballot,
    /// By frame kind: whether a lease promise is requested, or made; whether a quorum must confirm; the read index.
    pub(crate) number: u64,
}

/// The bytes of a [`ListHeader`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct HeaderLayout {
    number: U64,
    sent_ns: U64,
    grant_id: U64,
}

const _: () = assert!(size_of::<HeaderLayout>() == HEADER_BYTES);

/// The bytes of a [`ListEntry`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct EntryLayout {
    uid: U128,
    ballot: U64,
    number: U64,
}

const _: () = assert!(size_of::<EntryLayout>() == ENTRY_BYTES);

/// Encodes a frame's body.
pub(crate) fn encode(header: &ListHeader, entries: &[ListEntry]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + entries.len() * ENTRY_BYTES);
    let header =
        HeaderLayout { number: header.number.into(), sent_ns: header.sent_ns.into(), grant_id: header.grant_id.into() };
    out.extend_from_slice(header.as_bytes());
    for entry in entries {
        let entry =
            EntryLayout { uid: entry.uid.into(), ballot: entry.ballot.pack().into(), number: entry.number.into() };
        out.extend_from_slice(entry.as_bytes());
    }
    out
}

/// Decodes a frame's body.
pub(crate) fn decode(body: &[u8]) -> Result<(ListHeader, impl Iterator<Item = ListEntry> + '_), Malformed> {
    let (header, entries) = HeaderLayout::ref_from_prefix(body).map_err(|_| Malformed("the head of a list"))?;
    let entries = match <[EntryLayout]>::ref_from_bytes(entries) {
        Ok(entries) if entries.len() <= LIST_ENTRIES_MAX => entries,
        _ => return Err(Malformed("the length of a list")),
    };
    let header =
        ListHeader { number: header.number.get(), sent_ns: header.sent_ns.get(), grant_id: header.grant_id.get() };
    let entries = entries.iter().map(|entry| ListEntry {
        uid: entry.uid.get(),
        ballot: Ballot::unpack(entry.ballot.get()),
        number: entry.number.get(),
    });
    Ok((header, entries))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use synod_core::MemberId;

    use super::*;

    #[test]
    fn lists_come_back_and_their_bytes_stay() {
        let header = ListHeader { number: 1, sent_ns: 2, grant_id: 3 };
        let entry = ListEntry { uid: 4, ballot: Ballot::new(5, MemberId(6)), number: 7 };
        let bytes = encode(&header, &[entry, entry]);
        let (decoded, entries) = decode(&bytes).unwrap();
        assert_eq!((decoded, entries.collect::<Vec<_>>()), (header, vec![entry, entry]));
        let mut golden = vec![0; HEADER_BYTES + ENTRY_BYTES];
        for (at, byte) in [(0, 1), (8, 2), (16, 3), (24, 4), (40, 6), (42, 5), (48, 7)] {
            golden[at] = byte;
        }
        assert_eq!(bytes[..HEADER_BYTES + ENTRY_BYTES], golden);
        assert!(decode(&bytes[1..]).is_err());
        assert!(decode(&vec![0; HEADER_BYTES + (LIST_ENTRIES_MAX + 1) * ENTRY_BYTES]).is_err());
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&body).map(|(_, entries)| entries.count());
        }
    }
}

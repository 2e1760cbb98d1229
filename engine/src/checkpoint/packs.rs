//! Packs: small checkpoints of several groups in one file, which all become durable with a single sync.
//!
//! Invariants: a pack is written once and never changed. Each member has its own header, so corruption of one does not
//! affect the others. The header does not cover the checkpoint's content, which has its own checksums.

use std::io;

use crc32c::crc32c;
use zerocopy::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

const MAGIC: [u8; 8] = *b"SYNODPCK";
pub(crate) const VERSION: u32 = 1;
/// The size and alignment of a member's header.
pub(crate) const HEADER_BYTES: usize = 64;
/// The read size when scanning for members.
const PIECE_BYTES: usize = 64 << 10;

/// The bytes of a member's header.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct HeaderLayout {
    magic: [u8; 8],
    version: U32,
    /// Covers the header, with zeros in this field.
    crc: U32,
    uid: U128,
    slot: U64,
    /// The size of the checkpoint, without padding.
    bytes: U64,
    /// Written as zeros.
    unused: [u8; 16],
}

const _: () = assert!(size_of::<HeaderLayout>() == HEADER_BYTES);

impl HeaderLayout {
    fn compute_crc(&self) -> u32 {
        crc32c(Self { crc: U32::ZERO, ..*self }.as_bytes())
    }
}

/// A checkpoint in a pack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Member {
    pub(crate) uid: u128,
    pub(crate) slot: u64,
    /// The offset of the checkpoint in the pack, after the member's header.
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

pub(crate) fn pack_name(number: u64) -> String {
    format!("{number:016x}.pack")
}

/// Parses a pack's number from its file name.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".pack").filter(|number| number.len() == 16)?;
    u64::from_str_radix(number, 16).ok()
}

/// Appends a checkpoint's bytes to a pack.
pub(crate) fn append(pack: &mut Vec<u8>, uid: u128, slot: u64, checkpoint: &[u8]) -> Member {
    let mut header = HeaderLayout {
        magic: MAGIC,
        version: VERSION.into(),
        crc: U32::ZERO,
        uid: uid.into(),
        slot: slot.into(),
        bytes: (checkpoint.len() as u64).into(),
        unused: [0; 16],
    };
    header.crc = header.compute_crc().into();
    pack.extend_from_slice(header.as_bytes());
    let member = Member { uid, slot, offset: pack.len() as u64, bytes: checkpoint.len() as u64 };
    pack.extend_from_slice(checkpoint);
    pack.resize(pack.len().next_multiple_of(HEADER_BYTES), 0);
    member
}

/// Decodes a member's header, which ends at `offset`.
pub(super) fn member(header: &[u8], offset: u64) -> Option<Member> {
    let header = HeaderLayout::ref_from_bytes(header).ok()?;
    let is_known = header.magic == MAGIC && header.version.get() == VERSION;
    if !is_known || header.compute_crc() != header.crc.get() {
        return None;
    }
    Some(Member { uid: header.uid.get(), slot: header.slot.get(), offset, bytes: header.bytes.get() })
}

/// Scans a pack of `len` bytes for members, through `read(offset, bytes)`. Skips corrupt headers.
pub(crate) fn members(len: u64, mut read: impl FnMut(u64, usize) -> io::Result<Vec<u8>>) -> io::Result<Vec<Member>> {
    let mut found = Vec::new();
    let mut offset = 0;
    let mut piece = Vec::new();
    let mut piece_offset = 0;
    while offset + HEADER_BYTES as u64 <= len {
        let is_in_piece = piece_offset <= offset && offset + HEADER_BYTES as u64 <= piece_offset + piece.len() as u64;
        if !is_in_piece {
            piece = read(offset, PIECE_BYTES)?;
            piece_offset = offset;
            if piece.len() < HEADER_BYTES {
                break; // The file was truncated meanwhile.
            }
        }
        let start = (offset - piece_offset) as usize;
        offset += HEADER_BYTES as u64;
        if let Some(member) = member(&piece[start..start + HEADER_BYTES], offset)
            && member.bytes <= len - offset
        {
            offset += member.bytes.next_multiple_of(HEADER_BYTES as u64);
            found.push(member);
        }
    }
    Ok(found)
}

/// Whether a pack of `len` bytes consists of these members. Any other bytes are a checkpoint of an unknown group.
pub(super) fn is_complete(len: u64, members: &[Member]) -> bool {
    let stored = |member: &Member| HEADER_BYTES as u64 + member.bytes.next_multiple_of(HEADER_BYTES as u64);
    !members.is_empty() && members.iter().map(stored).sum::<u64>() == len
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn find(pack: &[u8]) -> Vec<Member> {
        let read = |offset: u64, bytes: usize| {
            let start = (offset as usize).min(pack.len());
            Ok(pack[start..pack.len().min(start + bytes)].to_vec())
        };
        members(pack.len() as u64, read).unwrap()
    }

    fn pack(lengths: &[usize]) -> (Vec<u8>, Vec<Member>) {
        let mut pack = Vec::new();
        let members = lengths.iter().zip(1..).map(|(len, at)| append(&mut pack, at, 10 * at as u64, &vec![9; *len]));
        let members = members.collect();
        (pack, members)
    }

    #[test]
    fn names_are_found_again() {
        assert_eq!(number_of(&pack_name(0xab)), Some(0xab));
        for name in ["ab.pack", "00000000000000ab.checkpoint", "zz000000000000ab.pack", ".pack"] {
            assert_eq!(number_of(name), None, "{name}");
        }
    }

    #[test]
    fn damage_to_one_member_costs_no_other() {
        let (bytes, all) = pack(&[100, 70_000, 0, 5]);
        assert_eq!(find(&bytes), all);
        for (at, member) in all.iter().enumerate() {
            let mut damaged = bytes.clone();
            damaged[member.offset as usize - 30] ^= 1;
            let rest: Vec<Member> =
                all.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, of)| *of).collect();
            assert_eq!(find(&damaged), rest);
        }
    }

    #[test]
    fn a_pack_that_was_cut_has_its_first_members() {
        let (bytes, all) = pack(&[100, 1000, 5]);
        for len in 0..bytes.len() {
            let whole = all.iter().filter(|member| member.offset + member.bytes <= len as u64).count();
            assert_eq!(find(&bytes[..len]), all[..whole], "{len} bytes");
        }
    }

    proptest! {
        /// Whatever the bytes are, members lie within them and do not overlap.
        #[test]
        fn any_bytes_are_searched(
            lengths in prop::collection::vec(0usize..300, 0..5),
            noise in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..20),
        ) {
            let (mut bytes, _) = pack(&lengths);
            if !bytes.is_empty() {
                for (at, byte) in noise {
                    let at = at.index(bytes.len());
                    bytes[at] = byte;
                }
            }
            let mut end = 0;
            for member in find(&bytes) {
                prop_assert!(member.offset >= end && member.offset + member.bytes <= bytes.len() as u64);
                end = member.offset + member.bytes;
            }
        }
    }
}

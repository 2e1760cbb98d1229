//! A datagram: one small control frame sent by UDP, which avoids head-of-line blocking on the connection.
//!
//! Invariants:
//! - A decoded datagram is fully validated, and decoding allocates nothing.
//! - A datagram has at most [`DATAGRAM_BYTES_MAX`] bytes, so that it is never fragmented.
//!
//! [`lane`](crate::lane) handles loss, duplication and reordering. The checksum detects corruption; the token
//! identifies the sender.

use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The first four bytes of every datagram, "SYND".
pub const DATAGRAM_MAGIC: u32 = u32::from_le_bytes(*b"SYND");
/// The version of the datagram's layout.
pub const DATAGRAM_VERSION: u16 = 1;
/// The longest datagram, in bytes.
pub const DATAGRAM_BYTES_MAX: usize = 1200;
/// Bytes before the body.
pub const DATAGRAM_HEADER_BYTES: usize = 32;
/// The longest body, in bytes.
pub const DATAGRAM_BODY_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - DATAGRAM_HEADER_BYTES - CRC_BYTES;

/// The size of the checksum after the body.
const CRC_BYTES: usize = 4;

/// The bytes before the body of a [`Datagram`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct DatagramLayout {
    magic: U32,
    version: U16,
    kind: u8,
    /// Must be zero.
    reserved: u8,
    sequence: U64,
    token: U128,
}

const _: () = assert!(size_of::<DatagramLayout>() == DATAGRAM_HEADER_BYTES);

/// Why bytes are not a datagram. They are simply dropped, since anybody can send to the port.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DatagramError {
    /// Truncated, or longer than [`DATAGRAM_BYTES_MAX`].
    #[error("{0} bytes are too few or too many for a datagram")]
    Length(usize),
    /// Not a Synod datagram.
    #[error("datagram magic is {0:#010x}, not {DATAGRAM_MAGIC:#010x}")]
    Magic(u32),
    /// An unknown format version.
    #[error("datagram version is {0}, this program speaks {DATAGRAM_VERSION}: run the same release at both ends")]
    Version(u16),
    /// Corrupted in transit.
    #[error("datagram checksum is {found:#010x}, computed {computed:#010x}")]
    Crc {
        /// The checksum in the datagram.
        found: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// A reserved field is set, or the sequence is zero.
    #[error("a datagram has a reserved field set or a zero sequence: run the same release at both ends")]
    Fields,
}

/// A UDP heartbeat or its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Datagram<'a> {
    /// The wire frame kind that the body would have on the TCP connection.
    pub kind: u8,
    /// The sender's count of datagrams sent beside this TCP connection, from 1.
    pub sequence: u64,
    /// The random token that the receiver issued over the TCP connection; it identifies the sender.
    pub token: u128,
    /// The message's bytes.
    pub body: &'a [u8],
}

impl<'a> Datagram<'a> {
    /// Encodes the datagram: header, body and checksum.
    ///
    /// # Panics
    /// When the body is longer than [`DATAGRAM_BODY_BYTES_MAX`], or the sequence is 0.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.body.len() <= DATAGRAM_BODY_BYTES_MAX, "a body of {} bytes", self.body.len());
        assert!(self.sequence > 0, "sequences begin at 1");
        let mut bytes = vec![0; DATAGRAM_HEADER_BYTES];
        let layout = DatagramLayout::mut_from_bytes(&mut bytes).expect("the layout has the header's size");
        layout.magic.set(DATAGRAM_MAGIC);
        layout.version.set(DATAGRAM_VERSION);
        layout.kind = self.kind;
        layout.sequence.set(self.sequence);
        layout.token.set(self.token);
        bytes.extend_from_slice(self.body);
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads a whole datagram.
    ///
    /// # Errors
    /// When these bytes are not a datagram.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DatagramError> {
        if !(DATAGRAM_HEADER_BYTES + CRC_BYTES..=DATAGRAM_BYTES_MAX).contains(&bytes.len()) {
            return Err(DatagramError::Length(bytes.len()));
        }
        let (summed, crc) = bytes.split_last_chunk::<CRC_BYTES>().expect("the length was checked");
        let (layout, body) = DatagramLayout::ref_from_prefix(summed).expect("the length was checked");
        let magic = layout.magic.get();
        if magic != DATAGRAM_MAGIC {
            return Err(DatagramError::Magic(magic));
        }
        // Checked before the checksum, which another version may store elsewhere.
        let version = layout.version.get();
        if version != DATAGRAM_VERSION {
            return Err(DatagramError::Version(version));
        }
        let found = u32::from_le_bytes(*crc);
        let computed = crc32c::crc32c(summed);
        if found != computed {
            return Err(DatagramError::Crc { found, computed });
        }
        let sequence = layout.sequence.get();
        if layout.reserved != 0 || sequence == 0 {
            return Err(DatagramError::Fields);
        }
        Ok(Self { kind: layout.kind, sequence, token: layout.token.get(), body })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SPECIMEN: Datagram<'static> = Datagram { kind: 5, sequence: 0x0102, token: 7 << 64 | 9, body: b"synod" };

    #[test]
    fn fields_lie_where_the_format_says() {
        let bytes = SPECIMEN.encode();
        #[rustfmt::skip]
        let golden = [
            b'S', b'Y', b'N', b'D',  1, 0,  5,  0,
            2, 1, 0, 0, 0, 0, 0, 0,
            9, 0, 0, 0, 0, 0, 0, 0,
            7, 0, 0, 0, 0, 0, 0, 0,
            b's', b'y', b'n', b'o', b'd',
        ];
        assert_eq!(bytes[..37], golden);
        assert_eq!(bytes[37..], crc32c::crc32c(&golden).to_le_bytes());
        assert_eq!(Datagram::decode(&bytes), Ok(SPECIMEN));
    }

    /// A datagram in which byte `at` is changed and the checksum corrected.
    fn with(at: usize, byte: u8) -> Vec<u8> {
        let mut bytes = SPECIMEN.encode();
        bytes[at] = byte;
        let end = bytes.len() - CRC_BYTES;
        let crc = crc32c::crc32c(&bytes[..end]);
        bytes[end..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    #[test]
    fn each_broken_field_has_its_own_error() {
        assert!(matches!(Datagram::decode(&with(0, 0)), Err(DatagramError::Magic(_))));
        assert_eq!(Datagram::decode(&with(4, 2)), Err(DatagramError::Version(2)));
        assert_eq!(Datagram::decode(&with(7, 1)), Err(DatagramError::Fields));
        let without_sequence = Datagram { sequence: 1, ..SPECIMEN }.encode();
        assert!(Datagram::decode(&without_sequence).is_ok());
        let mut bytes = without_sequence;
        bytes[std::mem::offset_of!(DatagramLayout, sequence)] = 0;
        let end = bytes.len() - CRC_BYTES;
        let crc = crc32c::crc32c(&bytes[..end]);
        bytes[end..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Datagram::decode(&bytes), Err(DatagramError::Fields));
        assert_eq!(Datagram::decode(&SPECIMEN.encode()[..35]), Err(DatagramError::Length(35)));
        assert_eq!(Datagram::decode(&[0; DATAGRAM_BYTES_MAX + 1]), Err(DatagramError::Length(DATAGRAM_BYTES_MAX + 1)));
    }

    #[test]
    fn every_bit_counts() {
        let bytes = SPECIMEN.encode();
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Datagram::decode(&damaged).is_err(), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn datagrams_come_back(
            kind in any::<u8>(), sequence in 1u64.., token in any::<u128>(),
            body in prop::collection::vec(any::<u8>(), 0..=DATAGRAM_BODY_BYTES_MAX),
        ) {
            let datagram = Datagram { kind, sequence, token, body: &body };
            let bytes = datagram.encode();
            prop_assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
            prop_assert_eq!(Datagram::decode(&bytes), Ok(datagram));
        }

        #[test]
        fn random_bytes_never_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 0..2 * DATAGRAM_BYTES_MAX), starts in any::<bool>(),
        ) {
            if starts && bytes.len() >= 6 {
                bytes[..6].copy_from_slice(b"SYND\x01\x00");
            }
            prop_assert!(Datagram::decode(&bytes).is_err(), "a checksum is not met by chance");
        }
    }
}

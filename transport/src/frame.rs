//! The wire frame: a 32-byte header, a body, and zero padding to a multiple of 16.
//!
//! Invariants:
//! - A decoded header is fully validated, so later code never rechecks it.
//! - A frame is a multiple of 16 bytes long, so bodies in an aligned buffer are aligned to 16.
//! - The body's length is checked against the limit before memory is allocated for it.
//!
//! Kinds are opaque here, except for [`KIND_HELLO`] and [`KIND_HELLO_REPLY`].

mod decoder;

pub use decoder::{Decoder, Frame};

use std::mem::offset_of;

use crc_fast::crc32_iscsi;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The first four bytes of every frame, "SYNW".
pub const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"SYNW");
/// The version of the frame's layout. The versions of the messages inside are negotiated in the hello.
pub const FRAME_VERSION: u16 = 1;
/// The size of a wire frame's header.
pub const FRAME_HEADER_BYTES: usize = 32;
/// The longest body, in bytes.
pub const FRAME_BODY_BYTES_MAX: u32 = 2 << 20;
/// Frames and bodies start at multiples of this many bytes.
pub const FRAME_ALIGN: usize = 16;

/// The kind of the first frame on each connection, sent by the dialer.
pub const KIND_HELLO: u8 = 1;
/// The kind of the listener's reply to the hello.
pub const KIND_HELLO_REPLY: u8 = 2;

/// Flag for a body that carries its own checksums: `body_crc` is 0 and ignored.
pub const FLAG_SELF_CHECKED: u8 = 1;

const _: () = assert!(FRAME_HEADER_BYTES.is_multiple_of(FRAME_ALIGN));
const _: () = assert!((FRAME_BODY_BYTES_MAX as usize).is_multiple_of(FRAME_ALIGN));

/// Why bytes are not a frame. The connection that sent them must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// Fewer bytes than a header has.
    #[error("{0} bytes are not a frame header of {FRAME_HEADER_BYTES}: read more of the stream first")]
    TooShort(usize),
    /// Not a Synod frame.
    #[error(
        "frame magic is {0:#010x}, not {FRAME_MAGIC:#010x}: the other end is not a Synod node or client; check the address"
    )]
    Magic(u32),
    /// An unknown format version.
    #[error("frame version is {0}, this program speaks {FRAME_VERSION}: run the same release at both ends")]
    Version(u16),
    /// The header was corrupted in transit.
    #[error("header checksum is {found:#010x}, computed {computed:#010x}: corrupted in transit; reconnect")]
    HeaderCrc {
        /// The checksum in the header.
        found: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// A flag that this program does not know.
    #[error("frame flags {0:#04x} hold unknown bits: run the same release at both ends")]
    Flags(u8),
    /// A field that must be zero is not.
    #[error("a reserved field of the frame header is not zero: run the same release at both ends")]
    Reserved,
    /// The body is longer than this connection allows.
    #[error("body of {len} bytes, the limit is {max}: send less at once")]
    TooLong {
        /// The length in the header, in bytes.
        len: u32,
        /// The limit, in bytes.
        max: u32,
    },
    /// The body was corrupted in transit.
    #[error("body checksum is {computed:#010x}, the header says {found:#010x}: corrupted in transit; reconnect")]
    BodyCrc {
        /// The checksum in the header.
        found: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// The bytes between the body and the next frame are not zero.
    #[error(
        "the padding after a body is not zero: the other end encodes frames incorrectly; run the same release at both ends"
    )]
    Padding,
}

/// A wire frame's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// The kind of the body. Kinds from 3 up are defined by the users of this crate.
    pub kind: u8,
    /// [`FLAG_SELF_CHECKED`] or 0.
    pub flags: u8,
    /// Bytes of the body without padding.
    pub body_len: u32,
    /// CRC32C of the body, or 0 when it carries its own checksums.
    pub body_crc: u32,
    /// Opaque to this crate; for example a request id.
    pub tag: u64,
}

/// The bytes of a [`FrameHeader`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct FrameLayout {
    magic: U32,
    version: U16,
    kind: u8,
    flags: u8,
    body_len: U32,
    body_crc: U32,
    tag: U64,
    /// Must be zero.
    reserved: U32,
    /// Covers all the fields above.
    header_crc: U32,
}

const _: () = assert!(size_of::<FrameLayout>() == FRAME_HEADER_BYTES);

impl FrameLayout {
    #[inline]
    fn compute_crc(&self) -> u32 {
        crc32_iscsi(&self.as_bytes()[..offset_of!(Self, header_crc)])
    }
}

impl FrameHeader {
    /// The header of `body`, whose checksum is computed here.
    ///
    /// # Panics
    /// When the body is longer than [`FRAME_BODY_BYTES_MAX`].
    #[must_use]
    pub fn of_body(kind: u8, tag: u64, body: &[u8]) -> Self {
        Self { kind, flags: 0, body_len: checked_body_len(body.len()), body_crc: crc32_iscsi(body), tag }
    }

    /// The header of a body of `body_len` bytes that carries its own checksums, and so needs no second one.
    ///
    /// # Panics
    /// When the body is longer than [`FRAME_BODY_BYTES_MAX`].
    #[must_use]
    pub fn of_self_checked(kind: u8, tag: u64, body_len: usize) -> Self {
        Self { kind, flags: FLAG_SELF_CHECKED, body_len: checked_body_len(body_len), body_crc: 0, tag }
    }

    /// Bytes of the whole frame: header, body and padding.
    #[must_use]
    pub fn frame_bytes(&self) -> usize {
        FRAME_HEADER_BYTES + padded_len(self.body_len as usize)
    }

    /// Encodes the header, with its checksum.
    ///
    /// # Panics
    /// If [`decode`](Self::decode) would reject the header.
    #[must_use]
    pub fn encode(&self) -> [u8; FRAME_HEADER_BYTES] {
        assert!(self.body_len <= FRAME_BODY_BYTES_MAX, "body of {} bytes", self.body_len);
        assert!(self.flags & !FLAG_SELF_CHECKED == 0, "flags {:#04x}", self.flags);
        assert!(self.flags & FLAG_SELF_CHECKED == 0 || self.body_crc == 0);
        let mut bytes = [0; FRAME_HEADER_BYTES];
        let layout = FrameLayout::mut_from_bytes(&mut bytes).expect("the layout has the header's size");
        layout.magic.set(FRAME_MAGIC);
        layout.version.set(FRAME_VERSION);
        layout.kind = self.kind;
        layout.flags = self.flags;
        layout.body_len.set(self.body_len);
        layout.body_crc.set(self.body_crc);
        layout.tag.set(self.tag);
        let crc = layout.compute_crc();
        layout.header_crc.set(crc);
        bytes
    }

    /// Reads the header at the start of `bytes`.
    ///
    /// # Errors
    /// If `bytes` does not start with a valid header.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let Ok((layout, _)) = FrameLayout::ref_from_prefix(bytes) else {
            return Err(FrameError::TooShort(bytes.len()));
        };
        let magic = layout.magic.get();
        if magic != FRAME_MAGIC {
            return Err(FrameError::Magic(magic));
        }
        // Checked before the checksum, which another version may store elsewhere.
        let version = layout.version.get();
        if version != FRAME_VERSION {
            return Err(FrameError::Version(version));
        }
        let found = layout.header_crc.get();
        let computed = layout.compute_crc();
        if found != computed {
            return Err(FrameError::HeaderCrc { found, computed });
        }
        let header = Self {
            kind: layout.kind,
            flags: layout.flags,
            body_len: layout.body_len.get(),
            body_crc: layout.body_crc.get(),
            tag: layout.tag.get(),
        };
        if header.flags & !FLAG_SELF_CHECKED != 0 {
            return Err(FrameError::Flags(header.flags));
        }
        if layout.reserved.get() != 0 || (header.is_self_checked() && header.body_crc != 0) {
            return Err(FrameError::Reserved);
        }
        header.check_len(FRAME_BODY_BYTES_MAX)?;
        Ok(header)
    }

    /// Whether the body carries its own checksums.
    #[must_use]
    pub fn is_self_checked(&self) -> bool {
        self.flags & FLAG_SELF_CHECKED != 0
    }

    pub(crate) fn check_len(&self, max: u32) -> Result<(), FrameError> {
        if self.body_len <= max { Ok(()) } else { Err(FrameError::TooLong { len: self.body_len, max }) }
    }

    /// Verifies the body's checksum and the padding.
    pub(crate) fn check_body(&self, body_and_padding: &[u8]) -> Result<(), FrameError> {
        assert!(body_and_padding.len() == padded_len(self.body_len as usize));
        let (body, padding) = body_and_padding.split_at(self.body_len as usize);
        if !self.is_self_checked() {
            let computed = crc32_iscsi(body);
            if computed != self.body_crc {
                return Err(FrameError::BodyCrc { found: self.body_crc, computed });
            }
        }
        if padding.iter().all(|&byte| byte == 0) { Ok(()) } else { Err(FrameError::Padding) }
    }
}

/// `len` rounded up to include the padding, in bytes.
#[must_use]
pub const fn padded_len(len: usize) -> usize {
    len.next_multiple_of(FRAME_ALIGN)
}

/// Encodes one wire frame: header, body and padding.
///
/// # Panics
/// When the body is longer than [`FRAME_BODY_BYTES_MAX`].
#[must_use]
pub fn encode_frame(kind: u8, tag: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(FRAME_HEADER_BYTES + padded_len(body.len()));
    append_frame(&mut out, kind, tag, body);
    out
}

/// Appends one whole frame to `out`.
///
/// # Panics
/// When the body is longer than [`FRAME_BODY_BYTES_MAX`].
pub fn append_frame(out: &mut Vec<u8>, kind: u8, tag: u64, body: &[u8]) {
    append_frame_with(out, kind, tag, |out| out.extend_from_slice(body));
}

/// Appends one whole frame to `out`; `fill` appends the body in place, without a copy.
///
/// # Panics
/// When the body is longer than [`FRAME_BODY_BYTES_MAX`], or `fill` shortens `out`.
pub fn append_frame_with(out: &mut Vec<u8>, kind: u8, tag: u64, fill: impl FnOnce(&mut Vec<u8>)) {
    let header_at = out.len();
    let body_at = header_at + FRAME_HEADER_BYTES;
    out.resize(body_at, 0);
    fill(out);
    assert!(body_at <= out.len(), "`fill` must not shorten the buffer");
    let header = FrameHeader::of_body(kind, tag, &out[body_at..]);
    out[header_at..body_at].copy_from_slice(&header.encode());
    out.resize(header_at + header.frame_bytes(), 0);
}

fn checked_body_len(len: usize) -> u32 {
    assert!(
        len <= FRAME_BODY_BYTES_MAX as usize,
        "a body of {len} bytes, at most {FRAME_BODY_BYTES_MAX} fit in a frame"
    );
    len as u32
}

#[cfg(test)]
mod tests;

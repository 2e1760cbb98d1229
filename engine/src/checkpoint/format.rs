//! The checkpoint file format; see the tables in `docs/internals/checkpoints.md`. A file is a *head* (header, apply
//! state and optional extension), data chunks, and a trailer.
//!
//! Invariants: a file is accepted only if all its parts are intact and nothing follows the trailer. A chunk's checksum
//! is seeded with its number, so chunks cannot be swapped. Lengths are checked before any allocation.

use std::io::{self, Read, Write};

use crc32c::crc32c;
use serde::{Deserialize, Serialize};
use synod_wal::crc32c_append;
use zerocopy::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::manifest::Manifest;
use crate::api::backup::CheckpointFile;
use crate::state::apply::ApplyState;
use crate::state::sessions::NUMBER_MAX;
use crate::state::varint;

const MAGIC: [u8; 8] = *b"SYNODCKP";
/// The version of a file without an extension.
pub(crate) const VERSION: u32 = 5;
/// The version of a file whose head has an [`Extension`].
pub(crate) const EXTENDED_VERSION: u32 = 6;
const HEADER_BYTES: usize = 96;
pub(super) const CHUNK_HEADER_BYTES: usize = 8;
/// The data bytes per chunk. The last chunk may be shorter.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
const TRAILER_BYTES: usize = 32;
/// The maximum size of an apply state. A thousand sessions and fifteen voters need far less.
const STATE_BYTES_MAX: usize = 1 << 20;
/// The maximum size of an extension: enough for about 100,000 file names.
pub(super) const EXTENSION_BYTES_MAX: usize = 4 << 20;
pub(crate) const HEAD_BYTES_MAX: usize = HEADER_BYTES + STATE_BYTES_MAX + EXTENSION_BYTES_MAX;
/// The most input that [`Decoder::take_chunk`] reads.
pub(crate) const NEXT_CHUNK_BYTES_MAX: usize = CHUNK_HEADER_BYTES + CHUNK_BYTES;

/// The first bytes of a file. The apply state and the extension follow.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct HeaderLayout {
    magic: [u8; 8],
    version: U32,
    /// Covers the whole head, with zeros in this field.
    crc: U32,
    cluster: U128,
    uid: U128,
    /// The last slot and the last index of the apply state.
    slot: U64,
    index: U64,
    state_bytes: U32,
    /// Counts only with [`EXTENDED_VERSION`].
    extension_bytes: U32,
    /// Written as zeros.
    unused: [u8; 24],
}

const _: () = assert!(size_of::<HeaderLayout>() == HEADER_BYTES);

impl HeaderLayout {
    /// `rest` is the head after the header.
    fn compute_crc(&self, rest: &[u8]) -> u32 {
        let without_crc = Self { crc: U32::ZERO, ..*self };
        crc32c_append(crc32c(without_crc.as_bytes()), rest)
    }
}

/// The bytes before the data of a chunk.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct ChunkHeaderLayout {
    /// The size of the data; 0 in the trailer.
    len: U32,
    /// See [`chunk_crc`].
    crc: U32,
}

const _: () = assert!(size_of::<ChunkHeaderLayout>() == CHUNK_HEADER_BYTES);

/// The bytes of the [`Totals`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct TotalsLayout {
    chunks: U64,
    bytes: U64,
    /// Covers the data of all chunks.
    crc: U32,
    /// Must be zeros.
    unused: [u8; 4],
}

const _: () = assert!(size_of::<TotalsLayout>() == 24);

/// The last bytes of a file.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct TrailerLayout {
    /// Its checksum covers `totals`.
    header: ChunkHeaderLayout,
    totals: TotalsLayout,
}

const _: () = assert!(size_of::<TrailerLayout>() == TRAILER_BYTES);

/// The size and the id of a complete file: see [`CheckpointInfo`](super::CheckpointInfo).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SizeAndId {
    pub(crate) bytes: u64,
    pub(crate) id: u64,
}

/// Everything in a file before the first chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    pub(crate) cluster: u128,
    pub(crate) uid: u128,
    pub(crate) state: ApplyState,
    pub(crate) extension: Extension,
}

/// Optional fields of a head. A checkpoint without them stays readable by earlier releases.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Extension {
    /// How many entries the state machine was ahead of the apply state.
    pub(crate) ahead: u64,
    /// If set, the data is these files, concatenated.
    pub(crate) files: Option<Manifest>,
}

/// What the first bytes of a file say about the size of its head.
pub(super) enum HeadSize {
    /// The header is incomplete.
    Unknown,
    /// The head has no extension, or its sizes exceed the limits.
    NotExtended,
    /// The head has an extension, and this many bytes in all.
    Extended(usize),
}

pub(super) fn head_size(bytes: &[u8]) -> HeadSize {
    let Ok((header, _)) = HeaderLayout::ref_from_prefix(bytes) else { return HeadSize::Unknown };
    let state_bytes = header.state_bytes.get() as usize;
    let extension_bytes = header.extension_bytes.get() as usize;
    let is_within_limits = state_bytes <= STATE_BYTES_MAX && extension_bytes <= EXTENSION_BYTES_MAX;
    if header.version.get() == EXTENDED_VERSION && is_within_limits {
        HeadSize::Extended(HEADER_BYTES + state_bytes + extension_bytes)
    } else {
        HeadSize::NotExtended
    }
}

impl Extension {
    /// Whether an encoder can have written this extension. An empty extension is never written.
    fn is_valid(&self) -> bool {
        *self != Self::default() && self.ahead <= NUMBER_MAX && self.files.as_ref().is_none_or(Manifest::is_valid)
    }
}

/// Why a checkpoint cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the disk works, but has lost a part of it: {0}")]
    Lost(io::Error),
    #[error("it is no checkpoint")]
    Magic,
    #[error(
        "it has version {0}, and this release reads versions {VERSION} and {EXTENDED_VERSION}: run the release that wrote it"
    )]
    Version(u32),
    #[error("its header is damaged")]
    Header,
    #[error("it belongs to another cluster")]
    Cluster,
    #[error("it belongs to another group")]
    Group,
    #[error("it stands in the place of another slot")]
    Slot,
    #[error("chunk {0} is damaged")]
    Chunk(u64),
    #[error("it is cut off behind chunk {0}")]
    Truncated(u64),
    #[error("its end does not fit its content")]
    End,
    #[error("something follows its end")]
    TrailingBytes,
}

impl FormatError {
    /// Whether the checkpoint is permanently lost. Errors from permissions, memory, file descriptors or an unavailable
    /// disk do not count: the file may be intact, and may be the only copy of the state.
    pub(crate) fn is_damage(&self) -> bool {
        let Self::Io(error) = self else { return true };
        matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
    }
}

impl Head {
    pub(crate) fn new(cluster: u128, uid: u128, state: ApplyState) -> Self {
        Self { cluster, uid, state, extension: Extension::default() }
    }

    /// `None` if the list is invalid or too long.
    pub(crate) fn with_files(mut self, files: Option<Vec<CheckpointFile>>) -> Option<Self> {
        self.extension.files = files.map(|entries| Manifest { entries });
        let fits = varint::encode(&self.extension).len() <= EXTENSION_BYTES_MAX;
        if fits && self.extension.files.as_ref().is_none_or(Manifest::is_valid) { Some(self) } else { None }
    }

    pub(crate) fn files(&self) -> Option<&[CheckpointFile]> {
        Some(&self.extension.files.as_ref()?.entries)
    }

    pub(crate) fn is_extended(&self) -> bool {
        self.extension != Extension::default()
    }

    /// The index of the last entry that the state machine had applied.
    pub(crate) fn machine_index(&self) -> u64 {
        self.state.next_index - 1 + self.extension.ahead
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; HEADER_BYTES];
        self.state.encode(&mut out);
        let state_bytes = (out.len() - HEADER_BYTES) as u32;
        let extension = if self.is_extended() { varint::encode(&self.extension) } else { Vec::new() };
        out.extend_from_slice(&extension);
        let version = if self.is_extended() { EXTENDED_VERSION } else { VERSION };
        let mut header = HeaderLayout {
            magic: MAGIC,
            version: version.into(),
            crc: U32::ZERO,
            cluster: self.cluster.into(),
            uid: self.uid.into(),
            slot: self.state.slot.0.into(),
            index: (self.state.next_index - 1).into(),
            state_bytes: state_bytes.into(),
            extension_bytes: (extension.len() as u32).into(),
            unused: [0; 24],
        };
        header.crc = header.compute_crc(&out[HEADER_BYTES..]).into();
        out[..HEADER_BYTES].copy_from_slice(header.as_bytes());
        out
    }

    /// Returns the head and its checksum.
    pub(super) fn decode(input: &mut dyn Read) -> Result<(Self, u32), FormatError> {
        let mut header = HeaderLayout::new_zeroed();
        if !fill(input, header.as_mut_bytes())? || header.magic != MAGIC {
            return Err(FormatError::Magic);
        }
        let version = header.version.get();
        if version != VERSION && version != EXTENDED_VERSION {
            return Err(FormatError::Version(version));
        }
        let state_bytes = header.state_bytes.get() as usize;
        let extension_bytes = if version == VERSION { 0 } else { header.extension_bytes.get() as usize };
        if state_bytes > STATE_BYTES_MAX || !state_bytes.is_multiple_of(8) || extension_bytes > EXTENSION_BYTES_MAX {
            return Err(FormatError::Header);
        }
        // Grow the buffer only as bytes arrive, so that a corrupt length cannot cause a large allocation.
        let rest_bytes = state_bytes + extension_bytes;
        let mut rest = Vec::new();
        if (&mut *input).take(rest_bytes as u64).read_to_end(&mut rest)? < rest_bytes {
            return Err(FormatError::Header);
        }
        let crc = header.crc.get();
        if header.compute_crc(&rest) != crc {
            return Err(FormatError::Header);
        }
        let (state, extension) = rest.split_at(state_bytes);
        let extension = match version {
            VERSION => Extension::default(),
            _ => varint::decode(extension).filter(Extension::is_valid).ok_or(FormatError::Header)?,
        };
        let state = ApplyState::decode_bytes(state).ok_or(FormatError::Header)?;
        if state.slot.0 != header.slot.get() || state.next_index - 1 != header.index.get() {
            return Err(FormatError::Header);
        }
        Ok((Self { cluster: header.cluster.get(), uid: header.uid.get(), state, extension }, crc))
    }
}

/// Fills `bytes`, or returns false if the input ends first.
fn fill(input: &mut dyn Read, bytes: &mut [u8]) -> io::Result<bool> {
    match input.read_exact(bytes) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// The checksum covers the chunk's number, so a chunk in another position does not verify.
fn chunk_crc(number: u64, bytes: &[u8]) -> u32 {
    crc32c_append(crc32c(&number.to_le_bytes()), bytes)
}

/// Running totals over the chunks so far, which make up the trailer.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    chunks: u64,
    bytes: u64,
    crc: u32,
}

impl Totals {
    fn add(&mut self, bytes: &[u8]) {
        self.chunks += 1;
        self.bytes += bytes.len() as u64;
        self.crc = crc32c_append(self.crc, bytes);
    }

    fn trailer(&self) -> TrailerLayout {
        let totals =
            TotalsLayout { chunks: self.chunks.into(), bytes: self.bytes.into(), crc: self.crc.into(), unused: [0; 4] };
        let header = ChunkHeaderLayout { len: U32::ZERO, crc: chunk_crc(self.chunks, totals.as_bytes()).into() };
        TrailerLayout { header, totals }
    }

    /// The checkpoint's id.
    fn id(&self, header_crc: u32) -> u64 {
        u64::from(header_crc) << 32 | u64::from(crc32c_append(self.crc, &self.bytes.to_le_bytes()))
    }
}

type Output<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// Turns data into chunks and a trailer, which do not depend on the head.
#[derive(Default)]
pub(crate) struct Chunker {
    chunk: Vec<u8>,
    totals: Totals,
}

impl Chunker {
    fn write(&mut self, bytes: &[u8], out: Output<'_>) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.chunk.resize(CHUNK_HEADER_BYTES, 0);
        }
        let room = CHUNK_HEADER_BYTES + CHUNK_BYTES - self.chunk.len();
        let taken = bytes.len().min(room);
        self.chunk.extend_from_slice(&bytes[..taken]);
        if taken == room {
            self.flush_chunk(out)?;
        }
        Ok(taken)
    }

    fn flush_chunk(&mut self, out: Output<'_>) -> io::Result<()> {
        if self.chunk.len() > CHUNK_HEADER_BYTES {
            let data = &self.chunk[CHUNK_HEADER_BYTES..];
            let len = data.len() as u32;
            let crc = chunk_crc(self.totals.chunks, data);
            self.totals.add(data);
            let header = ChunkHeaderLayout { len: len.into(), crc: crc.into() };
            self.chunk[..CHUNK_HEADER_BYTES].copy_from_slice(header.as_bytes());
            out(&self.chunk)?;
        }
        self.chunk.clear();
        Ok(())
    }

    fn finish(&mut self, out: Output<'_>) -> io::Result<()> {
        self.flush_chunk(out)?;
        out(self.totals.trailer().as_bytes())
    }

    pub(crate) fn append_to(&mut self, out: &mut Vec<u8>, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let taken = self.write(bytes, &mut |chunk| out.write_all(chunk)).expect("a vector takes all bytes");
            bytes = &bytes[taken..];
        }
    }

    pub(crate) fn finish_to(&mut self, out: &mut Vec<u8>) {
        self.finish(&mut |chunk| out.write_all(chunk)).expect("a vector takes all bytes");
    }
}

/// Writes a checkpoint's file.
pub(crate) struct Encoder<'a> {
    out: Output<'a>,
    header_crc: u32,
    head_bytes: u64,
    chunker: Chunker,
}

impl<'a> Encoder<'a> {
    /// Writes the head to `out`.
    pub(crate) fn new(head: &Head, out: Output<'a>) -> io::Result<Self> {
        let head = head.encode();
        out(&head)?;
        let (header, _) = HeaderLayout::ref_from_prefix(&head).expect("a head begins with a header");
        Ok(Self { out, header_crc: header.crc.get(), head_bytes: head.len() as u64, chunker: Chunker::default() })
    }

    /// Writes the trailer. Returns the file size and the checkpoint's id.
    pub(crate) fn finish(mut self) -> io::Result<SizeAndId> {
        self.chunker.finish(self.out)?;
        let totals = self.chunker.totals;
        let bytes = self.head_bytes + totals.chunks * CHUNK_HEADER_BYTES as u64 + totals.bytes + TRAILER_BYTES as u64;
        Ok(SizeAndId { bytes, id: totals.id(self.header_crc) })
    }
}

impl Write for Encoder<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.chunker.write(bytes, self.out)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a checkpoint's data, and verifies each chunk.
pub(crate) struct Decoder<R> {
    input: R,
    pub(crate) head: Head,
    header_crc: u32,
    chunk: Vec<u8>,
    taken: usize,
    totals: Totals,
    ended: bool,
    /// The length of the file's verified prefix.
    intact: u64,
    /// The error that has ended [`Read`].
    failure: Option<FormatError>,
}

impl<R: Read> Decoder<R> {
    /// Reads the head, and checks that it belongs to this cluster and group.
    pub(crate) fn open(input: R, cluster: u128, uid: u128) -> Result<Self, FormatError> {
        match Self::new(input)? {
            decoder if decoder.head.cluster != cluster => Err(FormatError::Cluster),
            decoder if decoder.head.uid != uid => Err(FormatError::Group),
            decoder => Ok(decoder),
        }
    }

    /// Reads the head.
    pub(crate) fn new(mut input: R) -> Result<Self, FormatError> {
        let (head, header_crc) = Head::decode(&mut input)?;
        let intact = head.encode().len() as u64;
        let chunk = Vec::new();
        let totals = Totals::default();
        Ok(Self { input, head, header_crc, chunk, taken: 0, totals, ended: false, intact, failure: None })
    }

    /// The length of the file's verified prefix.
    pub(crate) fn intact(&self) -> u64 {
        self.intact
    }

    pub(crate) fn input(&mut self) -> &mut R {
        &mut self.input
    }

    /// The data of the next chunk, or `None` after the trailer.
    pub(crate) fn take_chunk(&mut self) -> Result<Option<&[u8]>, FormatError> {
        let has_ended = self.check_more(1)?;
        if has_ended { Ok(None) } else { Ok(Some(&self.chunk)) }
    }

    /// Why a read has failed, whatever the reader has made of the error.
    pub(super) fn into_failure(self) -> Option<FormatError> {
        self.failure
    }

    /// Verifies at least `bytes` more, or the rest of the file. Returns whether the file has ended.
    pub(super) fn check_more(&mut self, bytes: u64) -> Result<bool, FormatError> {
        let end = self.intact.saturating_add(bytes);
        while !self.ended && self.intact < end {
            self.next_chunk()?;
        }
        Ok(self.ended)
    }

    /// Reads the next chunk, or the trailer.
    fn next_chunk(&mut self) -> Result<(), FormatError> {
        let number = self.totals.chunks;
        let mut header = ChunkHeaderLayout::new_zeroed();
        if !fill(&mut self.input, header.as_mut_bytes())? {
            return Err(FormatError::Truncated(number));
        }
        let len = header.len.get() as usize;
        self.taken = 0;
        if len == 0 {
            self.chunk.clear();
            return self.check_trailer(header);
        }
        if len > CHUNK_BYTES {
            return Err(FormatError::Chunk(number));
        }
        self.chunk.resize(len, 0);
        if !fill(&mut self.input, &mut self.chunk)? {
            return Err(FormatError::Truncated(number));
        }
        if chunk_crc(number, &self.chunk) != header.crc.get() {
            return Err(FormatError::Chunk(number));
        }
        self.totals.add(&self.chunk);
        self.intact += (CHUNK_HEADER_BYTES + len) as u64;
        Ok(())
    }

    /// Reads and verifies the trailer that begins with `header`, and checks that the file ends there.
    fn check_trailer(&mut self, header: ChunkHeaderLayout) -> Result<(), FormatError> {
        let mut trailer = TrailerLayout { header, totals: TotalsLayout::new_zeroed() };
        if !fill(&mut self.input, trailer.totals.as_mut_bytes())? {
            return Err(FormatError::Truncated(self.totals.chunks));
        }
        if trailer.as_bytes() != self.totals.trailer().as_bytes() {
            return Err(FormatError::End);
        }
        if fill(&mut self.input, &mut [0])? {
            return Err(FormatError::TrailingBytes);
        }
        if self.head.extension.files.as_ref().is_some_and(|files| files.bytes() != self.totals.bytes) {
            return Err(FormatError::End);
        }
        self.intact += TRAILER_BYTES as u64;
        self.ended = true;
        Ok(())
    }

    /// Reads and verifies the rest of the file. Returns the file size and the checkpoint's id.
    pub(crate) fn check_rest(&mut self) -> Result<SizeAndId, FormatError> {
        while !self.ended {
            self.next_chunk()?;
        }
        Ok(SizeAndId { bytes: self.intact, id: self.totals.id(self.header_crc) })
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.taken == self.chunk.len() && !self.ended && self.failure.is_none() {
            self.failure = self.next_chunk().err();
        }
        if let Some(error) = &self.failure {
            return Err(io::Error::new(io::ErrorKind::InvalidData, error.to_string()));
        }
        let bytes = out.len().min(self.chunk.len() - self.taken);
        out[..bytes].copy_from_slice(&self.chunk[self.taken..self.taken + bytes]);
        self.taken += bytes;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file(uid: u128, data: &[u8]) -> (Vec<u8>, u64) {
        let head = Head::new(3, uid, ApplyState::default());
        let mut bytes = Vec::new();
        let mut out = |piece: &[u8]| {
            bytes.extend_from_slice(piece);
            Ok(())
        };
        let mut encoder = Encoder::new(&head, &mut out).unwrap();
        encoder.write_all(data).unwrap();
        let SizeAndId { bytes: len, id } = encoder.finish().unwrap();
        assert_eq!(len, bytes.len() as u64);
        (bytes, id)
    }

    fn check(bytes: &[u8]) -> Result<SizeAndId, FormatError> {
        Decoder::open(bytes, 3, 7)?.check_rest()
    }

    #[test]
    fn what_was_written_comes_back() {
        for len in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let data: Vec<u8> = (0..len).map(|at| (at / 7) as u8).collect();
            let (bytes, id) = file(7, &data);
            assert_eq!(check(&bytes).unwrap(), SizeAndId { bytes: bytes.len() as u64, id });
            let mut read = Vec::new();
            Decoder::open(&bytes[..], 3, 7).unwrap().read_to_end(&mut read).unwrap();
            assert_eq!(read, data);
        }
    }

    #[test]
    fn every_altered_bit_and_every_cut_is_found() {
        let (bytes, _) = file(7, b"a few bytes of state");
        for bit in 0..bytes.len() * 8 {
            let mut altered = bytes.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            assert!(check(&altered).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(check(&bytes[..len]).is_err(), "cut to {len}");
        }
        assert!(matches!(check(&[&bytes[..], &[0]].concat()), Err(FormatError::TrailingBytes)));
    }

    #[test]
    fn a_chunk_cannot_take_the_place_of_another() {
        let data = [[1; CHUNK_BYTES], [2; CHUNK_BYTES]].concat();
        let (mut bytes, _) = file(7, &data);
        let chunk = CHUNK_HEADER_BYTES + CHUNK_BYTES;
        let start = bytes.len() - TRAILER_BYTES - 2 * chunk;
        bytes[start..start + 2 * chunk].rotate_left(chunk);
        assert!(matches!(check(&bytes), Err(FormatError::Chunk(0))));
    }

    #[test]
    fn a_checkpoint_of_another_group_or_cluster_is_refused() {
        let (bytes, _) = file(8, b"state");
        assert!(matches!(check(&bytes), Err(FormatError::Group)));
        assert!(matches!(Decoder::open(&bytes[..], 4, 8), Err(FormatError::Cluster)));
    }

    #[test]
    fn another_version_is_refused_by_name() {
        let (mut bytes, _) = file(7, b"state");
        bytes[8] = 9;
        assert!(check(&bytes).unwrap_err().to_string().contains("version 9"));
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), intact in any::<bool>()) {
            let (mut file, _) = file(7, b"state");
            if intact {
                file.extend_from_slice(&bytes);
            } else {
                file.splice(10.., bytes);
            }
            prop_assert!(check(&file).is_err() || (intact && file.len() == check(&file).unwrap().bytes as usize));
        }
    }
}

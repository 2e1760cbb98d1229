//! The checkpoint file format; see the tables in `docs/internals/checkpoints.md`. A file is a *head* (header, apply
//! state and optional extension), data chunks, and a trailer.
//!
//! Invariants: a file is accepted only if all its parts are intact and nothing follows the trailer. A chunk's checksum
//! is seeded with its number, so chunks cannot be swapped. Lengths are checked before any allocation.

use std::io::{self, Read, Write};

use crc32c::{crc32c, crc32c_append};
use serde::{Deserialize, Serialize};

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

/// The size of the head that begins with `bytes`. `Ok(None)` if it has no extension; `Err` if the header is incomplete.
pub(super) fn extended_head_bytes(bytes: &[u8]) -> Result<Option<usize>, ()> {
    let header = bytes.get(..HEADER_BYTES).ok_or(())?;
    let state = u32_at(header, 64) as usize;
    let extension = u32_at(header, 68) as usize;
    let is_extended = u32_at(header, 8) == EXTENDED_VERSION && state <= STATE_BYTES_MAX;
    Ok((is_extended && extension <= EXTENSION_BYTES_MAX).then_some(HEADER_BYTES + state + extension))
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

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn u128_at(bytes: &[u8], at: usize) -> u128 {
    u128::from_le_bytes(bytes[at..at + 16].try_into().expect("sixteen bytes"))
}

impl Head {
    pub(crate) fn new(cluster: u128, uid: u128, state: ApplyState) -> Self {
        Self { cluster, uid, state, extension: Extension::default() }
    }

    /// `None` if the list is invalid or too long.
    pub(crate) fn with_files(mut self, files: Option<Vec<CheckpointFile>>) -> Option<Self> {
        self.extension.files = files.map(|entries| Manifest { entries });
        let fits = varint::encode(&self.extension).len() <= EXTENSION_BYTES_MAX;
        (fits && self.extension.files.as_ref().is_none_or(Manifest::is_valid)).then_some(self)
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
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&if self.is_extended() { EXTENDED_VERSION } else { VERSION }.to_le_bytes());
        out[68..72].copy_from_slice(&(extension.len() as u32).to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.to_le_bytes());
        out[32..48].copy_from_slice(&self.uid.to_le_bytes());
        out[48..56].copy_from_slice(&self.state.slot.0.to_le_bytes());
        out[56..64].copy_from_slice(&(self.state.next_index - 1).to_le_bytes());
        out[64..68].copy_from_slice(&state_bytes.to_le_bytes());
        let crc = crc32c(&out);
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(input: &mut dyn Read) -> Result<(Self, u32), FormatError> {
        let mut bytes = vec![0; HEADER_BYTES];
        fill(input, &mut bytes)?.then_some(()).ok_or(FormatError::Magic)?;
        if bytes[..8] != MAGIC {
            return Err(FormatError::Magic);
        }
        let version = u32_at(&bytes, 8);
        if version != VERSION && version != EXTENDED_VERSION {
            return Err(FormatError::Version(version));
        }
        let state_bytes = u32_at(&bytes, 64) as usize;
        let extension_bytes = if version == VERSION { 0 } else { u32_at(&bytes, 68) as usize };
        if state_bytes > STATE_BYTES_MAX || !state_bytes.is_multiple_of(8) || extension_bytes > EXTENSION_BYTES_MAX {
            return Err(FormatError::Header);
        }
        // Grow the buffer only as bytes arrive, so that a corrupt length cannot cause a large allocation.
        let rest = state_bytes + extension_bytes;
        if (&mut *input).take(rest as u64).read_to_end(&mut bytes)? < rest {
            return Err(FormatError::Header);
        }
        let crc = u32_at(&bytes, 12);
        bytes[12..16].fill(0);
        if crc32c(&bytes) != crc {
            return Err(FormatError::Header);
        }
        let (state, extension) = bytes[HEADER_BYTES..].split_at(state_bytes);
        let is_valid = |of: &Extension| {
            *of != Extension::default() && of.ahead <= NUMBER_MAX && of.files.as_ref().is_none_or(Manifest::is_valid)
        };
        let extension = match version {
            VERSION => Extension::default(),
            _ => varint::decode(extension).filter(is_valid).ok_or(FormatError::Header)?,
        };
        let mut numbers = state.chunks_exact(8).map(|n| u64_at(n, 0));
        let state = ApplyState::decode(&mut numbers).filter(|_| numbers.next().is_none()).ok_or(FormatError::Header)?;
        if (state.slot.0, state.next_index - 1) != (u64_at(&bytes, 48), u64_at(&bytes, 56)) {
            return Err(FormatError::Header);
        }
        Ok((Self { cluster: u128_at(&bytes, 16), uid: u128_at(&bytes, 32), state, extension }, crc))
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

    fn encode(&self) -> [u8; TRAILER_BYTES] {
        let mut out = [0; TRAILER_BYTES];
        out[8..16].copy_from_slice(&self.chunks.to_le_bytes());
        out[16..24].copy_from_slice(&self.bytes.to_le_bytes());
        out[24..28].copy_from_slice(&self.crc.to_le_bytes());
        let crc = chunk_crc(self.chunks, &out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out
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
            self.chunk[..4].copy_from_slice(&len.to_le_bytes());
            self.chunk[4..8].copy_from_slice(&crc.to_le_bytes());
            out(&self.chunk)?;
        }
        self.chunk.clear();
        Ok(())
    }

    fn finish(&mut self, out: Output<'_>) -> io::Result<()> {
        self.flush_chunk(out)?;
        out(&self.totals.encode())
    }

    pub(crate) fn append_to(&mut self, out: &mut Vec<u8>, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes = &bytes[self.write(bytes, &mut |chunk| out.write_all(chunk)).expect("a vector takes all bytes")..];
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
        Ok(Self { out, header_crc: u32_at(&head, 12), head_bytes: head.len() as u64, chunker: Chunker::default() })
    }

    /// Writes the trailer. Returns the file size and the checkpoint's id.
    pub(crate) fn finish(mut self) -> io::Result<(u64, u64)> {
        self.chunker.finish(self.out)?;
        let totals @ Totals { chunks, bytes, .. } = self.chunker.totals;
        Ok((
            self.head_bytes + chunks * CHUNK_HEADER_BYTES as u64 + bytes + TRAILER_BYTES as u64,
            totals.id(self.header_crc),
        ))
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
        Ok((!self.check_more(1)?).then_some(&self.chunk))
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
        let mut header = [0; CHUNK_HEADER_BYTES];
        if !fill(&mut self.input, &mut header)? {
            return Err(FormatError::Truncated(number));
        }
        let len = u32_at(&header, 0) as usize;
        self.taken = 0;
        if len == 0 {
            self.chunk.clear();
            let mut rest = [0; TRAILER_BYTES - CHUNK_HEADER_BYTES];
            if !fill(&mut self.input, &mut rest)? {
                return Err(FormatError::Truncated(number));
            }
            let end = self.totals.encode();
            if end[..CHUNK_HEADER_BYTES] != header || end[CHUNK_HEADER_BYTES..] != rest {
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
            return Ok(());
        }
        if len > CHUNK_BYTES {
            return Err(FormatError::Chunk(number));
        }
        self.chunk.resize(len, 0);
        if !fill(&mut self.input, &mut self.chunk)? {
            return Err(FormatError::Truncated(number));
        }
        if chunk_crc(number, &self.chunk) != u32_at(&header, 4) {
            return Err(FormatError::Chunk(number));
        }
        self.totals.add(&self.chunk);
        self.intact += (CHUNK_HEADER_BYTES + len) as u64;
        Ok(())
    }

    /// Reads and verifies the rest of the file. Returns the file size and the checkpoint's id.
    pub(crate) fn check_rest(&mut self) -> Result<(u64, u64), FormatError> {
        while !self.ended {
            self.next_chunk()?;
        }
        Ok((self.intact, self.totals.id(self.header_crc)))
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
        let (len, id) = encoder.finish().unwrap();
        assert_eq!(len, bytes.len() as u64);
        (bytes, id)
    }

    fn check(bytes: &[u8]) -> Result<(u64, u64), FormatError> {
        Decoder::open(bytes, 3, 7)?.check_rest()
    }

    #[test]
    fn what_was_written_comes_back() {
        for len in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let data: Vec<u8> = (0..len).map(|at| (at / 7) as u8).collect();
            let (bytes, id) = file(7, &data);
            assert_eq!(check(&bytes).unwrap(), (bytes.len() as u64, id));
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
            prop_assert!(check(&file).is_err() || (intact && file.len() == check(&file).unwrap().0 as usize));
        }
    }
}

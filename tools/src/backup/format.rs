//! The export file format.
//!
//! A header, blocks of entries in log order, and a trailer. Integers are little-endian, and checksums are CRC32C.
//!
//! The header:
//!
//! | offset | bytes | field |
//! |---:|---:|---|
//! | 0 | 8 | `SYNODEXP` |
//! | 8 | 4 | the format: 1 |
//! | 12 | 4 | the header's checksum, taken with zeros in this place |
//! | 16 | 16 | the cluster's id |
//! | 32 | 8 | the group |
//! | 40 | 8 | the index of the first entry |
//!
//! A block:
//!
//! | offset | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | a checksum of the next 20 bytes, continued from the header's, so that a block of another export does not fit |
//! | 4 | 4 | how many entries, from 1 to 65,536 |
//! | 8 | 8 | the index of the first one |
//! | 16 | 4 | how many bytes follow these 24: up to 256 KiB, or more with a single entry |
//! | 20 | 4 | their checksum |
//! | 24 | 4 each | how long each entry is, up to 64 MiB |
//! | | | the entries |
//!
//! The trailer, which ends the file:
//!
//! | offset | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | a checksum of the next 20 bytes, as in a block |
//! | 4 | 4 | 0 |
//! | 8 | 8 | how many entries there are |
//! | 16 | 8 | how many bytes they have together |
//!
//! The encoding is deterministic. The reader validates every field before use, so a corrupt length cannot make it
//! allocate more than one block.

use std::io::{self, Read, Write};

use crc32c::{crc32c, crc32c_append};
use synod::config::Cluster;
use synod::limits::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX, LARGE_ENTRY_BYTES_MAX};
use synod::{Entries, GroupId};

use super::take;

const MAGIC: [u8; 8] = *b"SYNODEXP";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 48;
/// The size of a block header, and of the trailer.
const BLOCK_HEADER_BYTES: usize = 24;
/// The size limit of a block with several entries, including their length fields.
const BLOCK_BYTES_MAX: usize = 256 << 10;
const LENGTH_BYTES: usize = 4;

// An import appends each block as one batch.
const _: () = assert!(BLOCK_BYTES_MAX + 4 <= BATCH_BYTES_MAX && BLOCK_BYTES_MAX / LENGTH_BYTES <= BATCH_ENTRIES_MAX);

/// The source of an export. Logs are append-only, so exports with equal origins have equal entries at each position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    pub(crate) cluster: u128,
    pub(crate) group: GroupId,
    pub(crate) first_index: u64,
}

pub(crate) fn cluster_id(cluster: &Cluster) -> u128 {
    u128::from_str_radix(&cluster.cluster, 16).expect("the id is checked when a cluster file is read")
}

impl Origin {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&MAGIC);
        header[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        header[16..32].copy_from_slice(&self.cluster.to_le_bytes());
        header[32..40].copy_from_slice(&self.group.to_le_bytes());
        header[40..].copy_from_slice(&self.first_index.to_le_bytes());
        let crc = crc32c(&header);
        header[12..16].copy_from_slice(&crc.to_le_bytes());
        header
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) entries: u64,
    /// Payload bytes.
    pub(crate) bytes: u64,
}

impl Totals {
    /// The size of the entries in an export, with their lengths.
    pub(crate) fn encoded_bytes(self) -> u64 {
        self.bytes + self.entries * LENGTH_BYTES as u64
    }
}

/// Writes an export.
pub(crate) struct Writer<W> {
    out: W,
    origin: Origin,
    /// The file header's checksum, which seeds the checksum of each block header.
    seed: u32,
    written: Totals,
    /// The length fields of the current block's entries.
    lengths: Vec<u8>,
    bytes: Vec<u8>,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(mut out: W, origin: Origin) -> io::Result<Self> {
        let header = origin.encode();
        out.write_all(&header)?;
        let seed = u32::from_le_bytes(take(&mut &header[12..]));
        Ok(Self { out, origin, seed, written: Totals::default(), lengths: Vec::new(), bytes: Vec::new() })
    }

    pub(crate) fn push(&mut self, entry: &[u8]) -> io::Result<()> {
        let block_bytes = self.lengths.len() + LENGTH_BYTES + self.bytes.len() + entry.len();
        if !self.lengths.is_empty() && BLOCK_BYTES_MAX < block_bytes {
            self.end_block()?;
        }
        let length = u32::try_from(entry.len()).expect("no entry of a group has more than 64 MiB");
        self.lengths.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(entry);
        Ok(())
    }

    /// The totals of all pushed entries.
    pub(crate) fn totals(&self) -> Totals {
        let Totals { entries, bytes } = self.written;
        Totals { entries: entries + (self.lengths.len() / LENGTH_BYTES) as u64, bytes: bytes + self.bytes.len() as u64 }
    }

    /// Writes the trailer, without which the file counts as truncated.
    pub(crate) fn finish(mut self) -> io::Result<Totals> {
        if !self.lengths.is_empty() {
            self.end_block()?;
        }
        let Totals { entries, bytes } = self.written;
        self.write_block_header(0, entries, bytes)?;
        self.out.flush()?;
        Ok(self.written)
    }

    fn end_block(&mut self) -> io::Result<()> {
        let after = self.totals();
        let count = (after.entries - self.written.entries) as u32;
        let length = (self.lengths.len() + self.bytes.len()) as u64;
        let crc = crc32c_append(crc32c(&self.lengths), &self.bytes);
        // Little-endian: the length precedes the checksum.
        let length_and_crc = length | u64::from(crc) << 32;
        self.write_block_header(count, self.origin.first_index + self.written.entries, length_and_crc)?;
        self.out.write_all(&self.lengths)?;
        self.out.write_all(&self.bytes)?;
        self.lengths.clear();
        self.bytes.clear();
        self.written = after;
        Ok(())
    }

    fn write_block_header(&mut self, count: u32, second: u64, third: u64) -> io::Result<()> {
        let mut head = [0; BLOCK_HEADER_BYTES];
        head[4..8].copy_from_slice(&count.to_le_bytes());
        head[8..16].copy_from_slice(&second.to_le_bytes());
        head[16..].copy_from_slice(&third.to_le_bytes());
        let crc = crc32c_append(self.seed, &head[4..]);
        head[..4].copy_from_slice(&crc.to_le_bytes());
        self.out.write_all(&head)
    }
}

/// Why an export cannot be read further. All earlier blocks are intact.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("this is not an export of a group: wrong magic number")]
    Magic,
    #[error("this export has format {0}, and this release reads format {FORMAT}: use the release that wrote it")]
    Format(u32),
    #[error("the export is damaged in its header, the first {HEADER_BYTES} bytes")]
    Header,
    #[error("the export was cut off at byte {0}, within its header")]
    CutHeader(usize),
    #[error("the export was cut off at byte {byte}: its trailer and any entries from index {index} on are missing")]
    Cut { byte: u64, index: u64 },
    #[error("the export is damaged in the block at byte {byte}: entries from index {index} on cannot be trusted")]
    Damaged { byte: u64, index: u64 },
    #[error("unexpected data follows the export's end, from byte {byte} on")]
    After { byte: u64 },
    #[error("the export cannot be read at byte {byte}: {error}")]
    Read { byte: u64, error: io::Error },
}

/// Reads an export block by block.
pub(crate) struct Reader<R> {
    input: R,
    pub(crate) origin: Origin,
    /// The file header's checksum, which seeds the checksum of each block header.
    seed: u32,
    /// The totals of the blocks verified so far.
    read: Totals,
    /// The file offset of the next block.
    byte: u64,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    pub(crate) fn open(mut input: R) -> Result<Self, FormatError> {
        let mut header = Vec::new();
        read_up_to(&mut input, HEADER_BYTES, &mut header).map_err(|error| FormatError::Read { byte: 0, error })?;
        if !header.starts_with(&MAGIC[..header.len().min(MAGIC.len())]) {
            return Err(FormatError::Magic);
        }
        if header.len() < HEADER_BYTES {
            return Err(FormatError::CutHeader(header.len()));
        }
        let mut rest = &header[8..];
        let format = u32::from_le_bytes(take(&mut rest));
        if format != FORMAT {
            return Err(FormatError::Format(format));
        }
        let seed = u32::from_le_bytes(take(&mut rest));
        let origin = Origin {
            cluster: u128::from_le_bytes(take(&mut rest)),
            group: u64::from_le_bytes(take(&mut rest)),
            first_index: u64::from_le_bytes(take(&mut rest)),
        };
        // Real indexes never exceed `i64::MAX`, so index arithmetic cannot overflow.
        if header != origin.encode() || !(1..=i64::MAX as u64).contains(&origin.first_index) {
            return Err(FormatError::Header);
        }
        Ok(Self { input, origin, seed, read: Totals::default(), byte: HEADER_BYTES as u64 })
    }

    /// The totals of the blocks verified so far.
    pub(crate) fn totals(&self) -> Totals {
        self.read
    }

    /// The entries of the next block, or `None` after a valid trailer.
    pub(crate) fn next_block(&mut self) -> Result<Option<Entries>, FormatError> {
        let mut head = Vec::new();
        self.fill(BLOCK_HEADER_BYTES, 0, &mut head)?;
        let mut rest = &head[..];
        let crc = u32::from_le_bytes(take(&mut rest));
        if crc != crc32c_append(self.seed, rest) {
            return Err(self.damaged());
        }
        let count = u32::from_le_bytes(take(&mut rest)) as usize;
        let second = u64::from_le_bytes(take(&mut rest));
        if count == 0 {
            return self.check_end(Totals { entries: second, bytes: u64::from_le_bytes(take(&mut rest)) });
        }
        let length = u32::from_le_bytes(take(&mut rest)) as usize;
        let length_max = if count == 1 { LENGTH_BYTES + LARGE_ENTRY_BYTES_MAX } else { BLOCK_BYTES_MAX };
        if second != self.next_index() || length > length_max || length / LENGTH_BYTES < count {
            return Err(self.damaged());
        }
        let mut body = Vec::new();
        self.fill(length, BLOCK_HEADER_BYTES, &mut body)?;
        if crc32c(&body) != u32::from_le_bytes(take(&mut rest)) {
            return Err(self.damaged());
        }
        let (lengths, bytes) = body.split_at(count * LENGTH_BYTES);
        let entries = split_entries(lengths, bytes).ok_or_else(|| self.damaged())?;
        self.read.entries += count as u64;
        self.read.bytes += bytes.len() as u64;
        self.byte += (BLOCK_HEADER_BYTES + length) as u64;
        Ok(Some(entries))
    }

    fn check_end(&mut self, totals: Totals) -> Result<Option<Entries>, FormatError> {
        if totals != self.read {
            return Err(self.damaged());
        }
        let byte = self.byte + BLOCK_HEADER_BYTES as u64;
        let mut more = Vec::new();
        match read_up_to(&mut self.input, 1, &mut more) {
            Ok(0) => Ok(None),
            Ok(_) => Err(FormatError::After { byte }),
            Err(error) => Err(FormatError::Read { byte, error }),
        }
    }

    fn next_index(&self) -> u64 {
        self.origin.first_index + self.read.entries
    }

    fn damaged(&self) -> FormatError {
        FormatError::Damaged { byte: self.byte, index: self.next_index() }
    }

    /// Reads exactly `bytes`. `offset` is their position in the block, for error messages.
    fn fill(&mut self, bytes: usize, offset: usize, into: &mut Vec<u8>) -> Result<(), FormatError> {
        let (byte, index) = (self.byte + offset as u64, self.next_index());
        match read_up_to(&mut self.input, bytes, into) {
            Ok(read) if read == bytes => Ok(()),
            Ok(read) => Err(FormatError::Cut { byte: byte + read as u64, index }),
            Err(error) => Err(FormatError::Read { byte: byte + into.len() as u64, error }),
        }
    }
}

/// Reads up to `bytes`. Allocates only for the data that arrives, because the length is untrusted.
fn read_up_to(input: &mut impl Read, bytes: usize, into: &mut Vec<u8>) -> io::Result<usize> {
    input.take(bytes as u64).read_to_end(into)
}

/// Splits `bytes` into entries; `None` if the lengths do not add up.
fn split_entries(lengths: &[u8], mut bytes: &[u8]) -> Option<Entries> {
    let mut entries = Entries::new();
    for length in lengths.as_chunks().0 {
        let (entry, rest) = bytes.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        entries.push(entry).ok()?;
        bytes = rest;
    }
    bytes.is_empty().then_some(entries)
}

#[cfg(test)]
mod tests;

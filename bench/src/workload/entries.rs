//! The contents of entries. They are prepared before the run, so that making an entry takes one lookup and one copy.
//!
//! Invariant: every entry is at least as long as the workload's header, and fits into one slot.

use std::io::Read;
use std::path::{Path, PathBuf};

use fastrand::Rng;
use synod::limits::ENTRY_BYTES_MAX;

use super::Workload;

/// How many sizes are drawn from a distribution.
const DRAWN_SIZES: usize = 1 << 16;
/// Entries of random bytes start anywhere in this many bytes, so that a batch seldom repeats itself.
const STARTS: usize = 1 << 20;
const SAMPLES_BYTES_MAX: u64 = 256 << 20;

/// The bytes of one entry in an [`EntrySource`].
#[derive(Debug, Clone, Copy)]
pub struct Piece {
    start: u32,
    /// The size of the entry.
    pub bytes: u32,
}

/// A table of entries to choose from at random.
#[derive(Debug)]
pub struct EntrySource {
    block: Vec<u8>,
    pieces: Vec<Piece>,
}

/// A file of sample entries cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the sample entries in {} cannot be used: {reason}", path.display())]
pub struct SamplesError {
    path: PathBuf,
    reason: String,
}

impl EntrySource {
    /// The entries of a workload; they have `payload` bytes unless the workload says otherwise.
    ///
    /// # Errors
    /// If the workload's file of samples is unreadable or empty, or has a line that is too long.
    pub fn new(workload: &Workload, payload: u32) -> Result<Self, SamplesError> {
        let least = workload.header_bytes();
        if let Some(path) = &workload.samples {
            return Self::read(path, least).map_err(|reason| SamplesError { path: path.clone(), reason });
        }
        // The same table in every run: the run's seed only chooses from it.
        let mut rng = Rng::with_seed(1);
        let sizes = match &workload.sizes {
            Some(sizes) => (0..DRAWN_SIZES).map(|_| sizes.draw(&mut rng)).collect(),
            None => vec![payload as usize; DRAWN_SIZES],
        };
        let piece = |bytes: usize| Piece {
            start: rng.usize(..STARTS) as u32,
            bytes: bytes.clamp(least, ENTRY_BYTES_MAX) as u32,
        };
        let pieces: Vec<_> = sizes.into_iter().map(piece).collect();
        let mut block = vec![0; pieces.iter().map(|piece| piece.start + piece.bytes).max().unwrap_or(0) as usize];
        rng.fill(&mut block);
        Ok(Self { block, pieces })
    }

    fn read(path: &Path, least: usize) -> Result<Self, String> {
        let mut text = Vec::new();
        let read = std::fs::File::open(path).and_then(|file| file.take(SAMPLES_BYTES_MAX + 1).read_to_end(&mut text));
        if SAMPLES_BYTES_MAX < read.map_err(|error| error.to_string())? as u64 {
            return Err("the file is larger than 256 MiB; take a part of it".to_owned());
        }
        if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
            return Err("the file is UTF-16; save it as UTF-8".to_owned());
        }
        let mut source = Self { block: Vec::new(), pieces: Vec::new() };
        let lines = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&text).split(|byte| *byte == b'\n');
        let lines = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
        for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.is_empty()) {
            if ENTRY_BYTES_MAX < line.len() {
                return Err(format!("line {number} has {} bytes, and an entry may have 1 MiB", line.len()));
            }
            source.pieces.push(Piece { start: source.block.len() as u32, bytes: line.len().max(least) as u32 });
            source.block.extend_from_slice(line);
        }
        // A short line is padded with the bytes that follow it.
        source.block.resize(source.block.len() + least, 0);
        if source.pieces.is_empty() {
            Err("the file is empty; write one entry per line".to_owned())
        } else {
            Ok(source)
        }
    }

    /// The mean size of an entry.
    #[must_use]
    pub fn mean_bytes(&self) -> u32 {
        let total: u64 = self.pieces.iter().map(|piece| u64::from(piece.bytes)).sum();
        (total as f64 / self.pieces.len() as f64).round() as u32
    }

    /// A random entry.
    #[inline]
    pub fn choose(&self, rng: &mut Rng) -> Piece {
        self.pieces[rng.usize(..self.pieces.len())]
    }

    /// Entry `number` in the order of the file, which repeats.
    pub(crate) fn nth_mut(&mut self, number: usize) -> &mut [u8] {
        let piece = self.pieces[number % self.pieces.len()];
        &mut self.block[piece.start as usize..][..piece.bytes as usize]
    }

    /// The bytes of an entry.
    #[must_use]
    #[inline]
    pub fn bytes(&self, piece: Piece) -> &[u8] {
        &self.block[piece.start as usize..][..piece.bytes as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(text: &[u8]) -> Result<EntrySource, SamplesError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        EntrySource::new(&Workload { samples: Some(file.path().into()), ..Workload::default() }, 0)
    }

    #[test]
    fn each_line_is_a_sample_and_short_ones_are_padded() {
        let source = samples(b"\xef\xbb\xbf0123456789abcdefghij\r\n\r\nshort").unwrap();
        let entries: Vec<_> = source.pieces.iter().map(|piece| source.bytes(*piece)).collect();
        assert_eq!(entries, [b"0123456789abcdefghij".as_slice(), b"short\0\0\0\0\0\0\0\0\0\0\0"]);
        assert_eq!(source.mean_bytes(), 18);
        assert!(samples(b"\r\n\n").unwrap_err().to_string().contains("is empty"));
        assert!(samples(&vec![b'x'; ENTRY_BYTES_MAX + 1]).unwrap_err().to_string().contains("line 1 has"));
    }

    #[test]
    fn drawn_sizes_stay_within_the_limits_of_an_entry() {
        let workload = Workload { sizes: "lognormal:1KiB,9".parse().ok(), tailers: 1, ..Workload::default() };
        let source = EntrySource::new(&workload, 0).unwrap();
        let sizes = || source.pieces.iter().map(|piece| source.bytes(*piece).len());
        assert_eq!((sizes().min(), sizes().max()), (Some(24), Some(ENTRY_BYTES_MAX)));
    }
}

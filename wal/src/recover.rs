//! Recovery: replays all segments in bounded memory, and distinguishes a torn tail from corruption.
//!
//! Invariants:
//! - a segment is read only up to the end recorded in its successor's header; an earlier recovery discarded the rest;
//! - only intact frames in an unbroken chain are visited, in sequence order;
//! - a bad frame is discarded only in the newest segment, and only without evidence that it was acknowledged. Anything
//!   else unreadable is [`RecoverError::Damaged`]: recovery never returns a shorter log instead.
//!
//! `docs/internals/wal_format.md` has the rules as a table.

use std::io;

use thiserror::Error;

use crate::{
    marks::{Mark, mark},
    ops::RecordPlace,
    record::RecordHeader,
    segment::{End, SegmentError, SegmentHeader, wal_tag},
};

mod extent;
mod files;
mod salvage;
mod scan;

pub use extent::Extent;
pub use files::is_lost;
use files::{Files, PAGE};
pub use salvage::{Salvaged, find_strays, salvage};
use scan::{Chain, Scan};

/// Called for each record with its location, its frame's sequence, its header and its body.
pub type Visit<'a> = dyn FnMut(RecordPlace, u64, &RecordHeader, &[u8]) + 'a;

/// The files of one shard's log, as recovery reads them.
pub trait SegmentSource {
    /// Generations of all segment files, by their names, in any order.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn generations(&mut self) -> io::Result<Vec<u64>>;

    /// Size of a segment's file, in bytes.
    ///
    /// # Errors
    /// If the size cannot be read.
    fn len(&mut self, generation: u64) -> io::Result<u64>;

    /// Reads into `buf` from `offset` on; returns how many bytes it read, 0 only at the file's end. `offset`, and
    /// `buf`'s start and length, are multiples of 4096.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read_at(&mut self, generation: u64, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// How many bytes are worth reading at once: a multiple of 4096, up to the default.
    fn read_ahead_bytes(&self) -> usize {
        files::WINDOW_BYTES
    }

    /// The file's name, for messages.
    fn name(&self, generation: u64) -> String;
}

/// The expected identity and geometry of the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expect {
    /// The shard that the WAL must belong to.
    pub shard: u32,
    /// The random id (incarnation) of the data directory.
    pub incarnation: u128,
    /// Size of a segment file, in bytes: unused files of another size are not reused.
    pub segment_bytes: u64,
    /// The WAL is damaged if it lacks a part of this.
    pub extent: Extent,
}

impl Expect {
    /// A WAL whose extent is unknown.
    pub const fn new(shard: u32, incarnation: u128, segment_bytes: u64) -> Self {
        let extent = Extent { oldest: 0, newest: 0, essential: 0, durable: 0, is_from_last_run: false };
        Self { shard, incarnation, segment_bytes, extent }
    }

    /// The same WAL, with a recorded extent.
    #[must_use]
    pub fn with(self, extent: Extent) -> Self {
        Self { extent, ..self }
    }
}

/// A live WAL segment: one that has been opened and not yet reclaimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The segment's number.
    pub generation: u64,
    /// The sequence number of the segment's first frame, or of the WAL's next frame if it has none yet.
    pub first_sequence: u64,
    /// Bytes up to the end of its last frame, with the header page.
    pub bytes_used: u64,
    /// The size of the segment's file, in bytes.
    pub segment_bytes: u64,
    /// Whether the segment has a successor, so that it gets no more frames.
    pub sealed: bool,
}

/// Whether recovery found a clean or a torn end of the WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing was discarded.
    Clean,
    /// The bytes after the last intact frame were discarded. They were never reported durable, unless the last frame
    /// was corrupted later and is beyond the [`Extent`].
    TornTail {
        /// The segment file with the torn tail.
        file: String,
        /// The file offset of the discarded bytes.
        offset: u64,
    },
}

/// The result of recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// Live segments, oldest first; all count as sealed.
    pub segments: Vec<SegmentInfo>,
    /// The generations of preallocated but unused segment files, ascending.
    pub free: Vec<u64>,
    /// The generations of unused segment files of the wrong size, ascending: to be deleted.
    pub useless: Vec<u64>,
    /// Where the log ends; `None` if there is no segment.
    pub last: Option<End>,
    /// The generation of the next segment.
    pub next_generation: u64,
    /// The sequence of the next frame.
    pub next_sequence: u64,
    /// Whether the WAL's end was clean or torn.
    pub verdict: Verdict,
    /// The last frame's sequence number. It and all before it are durable once the recovered tail is synced.
    pub durable_through: u64,
    /// Whether the newest segment is fit for more frames.
    pub is_resumable: bool,
}

impl Recovery {
    /// The result for an empty directory.
    pub fn empty() -> Self {
        Self {
            segments: Vec::new(),
            free: Vec::new(),
            useless: Vec::new(),
            last: None,
            next_generation: 1,
            next_sequence: 1,
            verdict: Verdict::Clean,
            durable_through: 0,
            is_resumable: false,
        }
    }

    fn add_unused(&mut self, generation: u64, has_right_size: bool) {
        if has_right_size { self.free.push(generation) } else { self.useless.push(generation) }
    }

    fn end_at(&mut self, end: End, extent: &Extent) {
        // New frames must not take the place of lost ones that the extent calls redundant.
        self.is_resumable = extent.durable <= end.sequence;
        self.last = Some(end);
        self.next_generation = end.generation + 1;
        self.next_sequence = end.sequence + 1;
        self.durable_through = end.sequence;
    }

    /// The segment whose file must be synced before anything is written, if any.
    pub fn tail_generation(&self) -> Option<u64> {
        self.last.map(|end| end.generation)
    }
}

/// Why a WAL cannot be recovered.
#[derive(Debug, Error)]
pub enum RecoverError {
    /// A file cannot be read.
    #[error("cannot read {file}: {source}. Check the disk and the permissions, then start again; nothing was changed")]
    Io {
        /// The file or directory.
        file: String,
        /// The I/O error.
        source: io::Error,
    },
    /// Data that was acknowledged cannot be read back.
    #[error(
        "{file} is damaged at byte {offset} (frame {sequence}{}): {why}",
        group_suffix(.uid)
    )]
    Damaged {
        /// The damaged segment file.
        file: String,
        /// The file offset of the damage.
        offset: u64,
        /// The sequence of the expected frame.
        sequence: u64,
        /// The unique id of the group of the first record at the damaged offset, if its header is readable.
        uid: Option<u128>,
        /// The kind of damage.
        why: String,
    },
    /// The files belong to another directory or shard.
    #[error(
        "{file} belongs to {found}, not to {expected}: files were mixed up. Restore this directory's own files, or point \
         the node at the right directory; nothing was changed"
    )]
    Foreign {
        /// The segment file that belongs elsewhere.
        file: String,
        /// The data directory and shard that the file names.
        found: String,
        /// The expected data directory and shard.
        expected: String,
    },
    /// The files have a format that this program does not know.
    #[error("{file} has format version {version}, which this program does not read: start the version that wrote it")]
    UnknownVersion {
        /// The segment file.
        file: String,
        /// The file's format version.
        version: u16,
    },
}

fn group_suffix(uid: &Option<u128>) -> String {
    uid.map_or_else(String::new, |uid| format!(", group {uid:032x}"))
}

/// Reads the whole log and calls `visit` for each record of each intact frame, in order. After an error, everything
/// visited must be discarded.
///
/// # Errors
/// If files cannot be read, are damaged, foreign, or of an unknown version.
pub fn recover(
    source: &mut dyn SegmentSource,
    expect: Expect,
    visit: &mut Visit<'_>,
) -> Result<Recovery, RecoverError> {
    let tag = wal_tag(expect.incarnation, expect.shard);
    let mut files = Files::new(source, tag);
    let mut generations = files.generations()?;
    generations.sort_unstable();
    generations.dedup();
    let SortedFiles { live, unused } = find_live(&mut files, expect, &generations)?;

    let mut recovery = Recovery::empty();
    for generation in unused {
        files.check_unused(generation, live.last())?;
        recovery.add_unused(generation, files.len(generation)? == expect.segment_bytes);
    }
    let Some(first) = live.first() else {
        return Ok(recovery);
    };
    let before = first.previous.unwrap_or(End { generation: 0, sequence: 0, offset: PAGE, crc: 0 });
    let mut chain = Chain { sequence: before.sequence, crc: before.crc };
    for (index, header) in live.iter().enumerate() {
        let successor = live.get(index + 1);
        // A file has its full size before its header is written, and keeps it until a successor records its end.
        let needed = successor.and_then(|successor| successor.previous).map_or(header.segment_bytes, |end| end.offset);
        let file_bytes = files.len(header.generation)?;
        if file_bytes < needed {
            return Err(RecoverError::Damaged {
                file: files.name(header.generation),
                offset: file_bytes,
                sequence: chain.sequence + 1,
                uid: None,
                why: format!("the file was cut short: {file_bytes} of {needed} bytes are there"),
            });
        }
        let mut scan = Scan { files: &mut files, header, chain, offset: PAGE };
        match successor {
            Some(successor) => scan.read_sealed(successor, visit)?,
            None => recovery.verdict = scan.read_newest(visit)?,
        }
        chain = scan.chain;
        recovery.segments.push(SegmentInfo {
            generation: header.generation,
            first_sequence: header.first_sequence,
            bytes_used: scan.offset,
            segment_bytes: header.segment_bytes,
            sealed: true,
        });
    }
    let newest = recovery.segments.last().expect("there is a live segment");
    let end =
        End { generation: newest.generation, sequence: chain.sequence, offset: newest.bytes_used, crc: chain.crc };
    let damaged = |generation, offset, sequence, why| {
        Err(RecoverError::Damaged { file: files.name(generation), offset, sequence, uid: None, why })
    };
    if let Some(last) = expect.extent.early_end(&recovery.segments, end.sequence) {
        let Extent { essential, newest, .. } = expect.extent;
        let why = format!("the WAL ends there, but its superblock records frame {essential} and segment {newest}");
        return damaged(end.generation, end.offset, last + 1, why);
    }
    if let Some(oldest) = expect.extent.missing_start(first.generation..=end.generation) {
        return damaged(oldest, 0, before.sequence, "the file is missing, but the superblock records it".into());
    }
    recovery.end_at(end, &expect.extent);
    Ok(recovery)
}

struct SortedFiles {
    /// The headers of the live segments, oldest first.
    live: Vec<SegmentHeader>,
    /// The generations of the files that follow them.
    unused: Vec<u64>,
}

/// A file without a live header.
struct UnusedFile {
    generation: u64,
    why: &'static str,
}

/// Splits the files into live and unused by their header pages. Live segments have no gaps, and every file before the
/// newest live one is live too.
fn find_live(files: &mut Files<'_>, expect: Expect, generations: &[u64]) -> Result<SortedFiles, RecoverError> {
    let mut live: Vec<SegmentHeader> = Vec::new();
    let mut unused: Vec<UnusedFile> = Vec::new();
    for &generation in generations {
        let file = files.name(generation);
        let page = files.page(generation, 0)?;
        let header = match SegmentHeader::decode(page) {
            Ok(header) => header,
            Err(SegmentError::Version(version)) => {
                return Err(RecoverError::UnknownVersion { file, version });
            }
            Err(SegmentError::Blank) => {
                mark(Mark::UnusedFound);
                unused.push(UnusedFile { generation, why: "its header page is blank" });
                continue;
            }
            Err(_) => {
                mark(Mark::HeaderNotIntact);
                unused.push(UnusedFile { generation, why: "its header page is not intact" });
                continue;
            }
        };
        check_owner(&file, &header, expect)?;
        if header.generation < generation {
            mark(Mark::HeaderOfOlder);
            unused.push(UnusedFile { generation, why: "its header page belongs to an older segment" });
            continue;
        }
        let damaged =
            |file, why| RecoverError::Damaged { file, offset: 0, sequence: header.first_sequence, uid: None, why };
        if generation < header.generation {
            let why = format!("its header belongs to segment {}: the file was renamed", header.generation);
            return Err(damaged(file, why));
        }
        // An intact segment follows, so the apparently unused file was live once.
        if let Some(UnusedFile { generation: unused, why }) = unused.first() {
            let why = format!("{why}, though segment {generation} came after it");
            return Err(damaged(files.name(*unused), why));
        }
        if let Some(before) = live.last()
            && before.generation + 1 != generation
        {
            let why = format!("segments {} to {} are missing", before.generation + 1, generation - 1);
            return Err(damaged(file, why));
        }
        live.push(header);
    }
    Ok(SortedFiles { live, unused: unused.into_iter().map(|file| file.generation).collect() })
}

fn check_owner(file: &str, header: &SegmentHeader, expect: Expect) -> Result<(), RecoverError> {
    if header.incarnation == expect.incarnation && header.shard == expect.shard {
        return Ok(());
    }
    Err(RecoverError::Foreign {
        file: file.into(),
        found: directory_of(header.incarnation, header.shard),
        expected: directory_of(expect.incarnation, expect.shard),
    })
}

fn directory_of(incarnation: u128, shard: u32) -> String {
    format!("directory {incarnation:032x} shard {shard}")
}

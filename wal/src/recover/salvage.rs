//! Reads a damaged WAL past its damage, and reports exactly where records are unreadable.
//!
//! Invariants:
//! - Every record of a durable frame is reported in WAL order, or lies in a reported gap, unless the
//!   [`Extent`] calls its frame redundant.
//! - A record header is reported only if its frame's `records_crc` confirms it. A record's own checksums do not
//!   suffice: a stale sector of a recycled file, or a payload, can hold valid records that were never written here.
//! - The torn tail is cut where [`recover`](super::recover) would cut it.

use std::ops::Range;

use super::files::{Files, PAGE};
use super::{Expect, Extent, RecoverError, Recovery, SegmentInfo, SegmentSource, Verdict, check_owner};
use crate::PAGE_BYTES;
use crate::checksum::crc32c_append;
use crate::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, check_frame};
use crate::ops::RecordPlace;
use crate::record::{RECORD_ALIGN, RECORD_HEADER_BYTES, RecordHeader, Records, stored_header_crc};
use crate::segment::{End, SegmentError, SegmentHeader, wal_tag};

/// A finding of [`salvage`].
#[derive(Debug, Clone, Copy)]
pub enum Salvaged<'a> {
    /// A record whose header is known.
    Record {
        /// The record's location.
        place: RecordPlace,
        /// The sequence of the record's frame.
        sequence: u64,
        /// The header as it was written.
        header: &'a RecordHeader,
        /// The body as it is on disk.
        body: &'a [u8],
        /// False if the record is damaged. [`RecordHeader::check_body`] then tells whether the body is affected.
        is_intact: bool,
    },
    /// Durable frames are unreadable here. They may have held any records.
    Gap {
        /// The segment in which, or after which, the frames were.
        generation: u64,
        /// The file offset of the first frame.
        offset: u64,
        /// An estimate of the frames' size.
        bytes: u64,
    },
    /// The frame or segment header that begins here is damaged. Any affected records are reported separately.
    Damage {
        /// The damaged segment.
        generation: u64,
        /// The file offset of the frame; 0 for the segment's header.
        offset: u64,
    },
}

/// Like [`recover`](super::recover), but continues after damage. The caller decides what the damage costs.
///
/// # Errors
/// If files cannot be read, are foreign, or of an unknown version. Never [`RecoverError::Damaged`].
pub fn salvage(
    source: &mut dyn SegmentSource,
    expect: Expect,
    visit: &mut dyn FnMut(Salvaged<'_>),
) -> Result<Recovery, RecoverError> {
    let mut files = Files::new(source, wal_tag(expect.incarnation, expect.shard));
    let mut recovery = Recovery::empty();
    let LiveSegments { live, highest_named } = find_live(&mut files, expect, &mut recovery)?;
    let mut reader = Reader { files, visit, extent: expect.extent, sequence: None, crc: None };
    let mut is_truncated = false;
    for (position, &Live { generation, header }) in live.iter().enumerate() {
        let file_bytes = reader.files.len(generation)?;
        let first_sequence = match header {
            Some(header) => Some(header.first_sequence),
            None => {
                (reader.visit)(Salvaged::Damage { generation, offset: 0 });
                reader.frame_at(generation, PAGE)?.map(|frame| frame.sequence)
            }
        };
        if let Some(before) = recovery.segments.last() {
            let is_linked = header.and_then(|header| header.previous).is_none_or(|end| reader.follows(end.crc));
            let is_next = first_sequence.is_some() && first_sequence == reader.sequence.map(|last| last + 1);
            if before.generation + 1 != generation || !is_next || !is_linked {
                let bytes = (generation - before.generation).saturating_mul(expect.segment_bytes);
                reader.gap(before.generation, before.bytes_used, bytes);
            }
        }
        reader.sequence = first_sequence.map(|first| first - 1);
        reader.crc = header.and_then(|header| header.previous).map(|end| end.crc).or(reader.crc);
        let end = live.get(position + 1).and_then(|next| next.header.as_ref()?.previous);
        let end = end.filter(|end| end.generation == generation);
        let SegmentEnd { bytes_used, is_torn } = reader.read_segment(generation, file_bytes, end)?;
        if is_torn && position + 1 == live.len() {
            recovery.verdict = Verdict::TornTail { file: reader.files.name(generation), offset: bytes_used };
        }
        is_truncated = file_bytes < header.map_or(expect.segment_bytes, |header| header.segment_bytes);
        recovery.segments.push(SegmentInfo {
            generation,
            first_sequence: first_sequence.unwrap_or(0),
            bytes_used,
            segment_bytes: header.map_or(file_bytes, |header| header.segment_bytes).max(bytes_used),
            sealed: true,
        });
    }
    if let Some(&SegmentInfo { generation, bytes_used: offset, .. }) = recovery.segments.last() {
        let sequence = reader.sequence.unwrap_or(0);
        let has_lost_end = is_truncated
            || generation < highest_named
            || expect.extent.early_end(&recovery.segments, sequence).is_some();
        if has_lost_end {
            reader.gap(generation, offset, expect.segment_bytes);
        }
        let sequence = sequence.max(expect.extent.essential);
        let crc = reader.crc.unwrap_or(0);
        recovery.end_at(End { generation, sequence, offset, crc }, &expect.extent);
        if has_lost_end {
            recovery.is_resumable = false;
        }
    }
    Ok(recovery)
}

/// Visits the *strays* in a range of a segment that [`salvage`] has reported as a gap: records that pass their own
/// checksums. Nothing proves that they were written there, so the caller must verify them by other means.
///
/// # Errors
/// If the file cannot be read.
pub fn find_strays(
    source: &mut dyn SegmentSource,
    generation: u64,
    gap: Range<u64>,
    visit: &mut dyn FnMut(RecordPlace, &RecordHeader, &[u8]),
) -> Result<(), RecoverError> {
    let mut files = Files::new(source, 0);
    if !files.generations()?.contains(&generation) {
        return Ok(());
    }
    let mut offset = gap.start;
    let end = gap.end.min(files.len(generation)?);
    while offset < end {
        let page = offset / PAGE * PAGE;
        let start = (offset % PAGE) as usize;
        let header = RecordHeader::decode(&files.bytes(generation, page, 2 * PAGE_BYTES)?[start..]);
        let bytes = header.map_or(RECORD_ALIGN, |header| header.record_bytes());
        let pages = files.bytes(generation, page, (start + bytes).next_multiple_of(PAGE_BYTES))?;
        if let Some(Ok((header, body, _))) = Records::new(&pages[start..][..bytes]).next() {
            visit(RecordPlace { generation, offset, bytes: bytes as u32 }, &header, body);
        }
        offset += bytes as u64;
    }
    Ok(())
}

/// A live segment.
struct Live {
    generation: u64,
    /// `None` if the header is damaged or the file is missing.
    header: Option<SegmentHeader>,
}

struct LiveSegments {
    /// Oldest first.
    live: Vec<Live>,
    /// The highest generation that any header names, even in the wrong file.
    highest_named: u64,
}

/// Lists the live segments, and enters the unused files into `recovery`.
fn find_live(files: &mut Files<'_>, expect: Expect, recovery: &mut Recovery) -> Result<LiveSegments, RecoverError> {
    let mut generations = files.generations()?;
    generations.sort_unstable();
    generations.dedup();
    let mut live = Vec::new();
    let mut used = 0;
    let mut highest_named = 0;
    for generation in generations {
        let file = files.name(generation);
        let header = match SegmentHeader::decode(files.page(generation, 0)?) {
            Ok(header) => {
                check_owner(&file, &header, expect)?;
                Some(header)
            }
            Err(SegmentError::Version(version)) => return Err(RecoverError::UnknownVersion { file, version }),
            Err(_) => None,
        };
        let named = header.map_or(0, |header| header.generation);
        highest_named = highest_named.max(named);
        let own_header = if named == generation { header } else { None };
        live.push(Live { generation, header: own_header });
        let was_opened = generation <= named
            || match files.check_unused(generation, None) {
                Ok(()) => false,
                Err(RecoverError::Damaged { .. }) => true,
                Err(error) => return Err(error),
            };
        if was_opened {
            used = live.len();
        }
    }
    for Live { generation, .. } in live.split_off(used) {
        recovery.add_unused(generation, files.len(generation)? == expect.segment_bytes);
    }
    if let Some(first) = live.first()
        && let Some(last) = live.last()
    {
        // The missing segment stays live until it is released, so a restart during its repair finds the same gap.
        files.missing = expect.extent.missing_start(first.generation..=last.generation);
        if let Some(generation) = files.missing {
            live.insert(0, Live { generation, header: None });
        }
    }
    Ok(LiveSegments { live, highest_named })
}

/// Where the frames of a segment end.
struct SegmentEnd {
    /// The offset after the last frame.
    bytes_used: u64,
    /// Whether a torn frame follows.
    is_torn: bool,
}

/// A frame with an intact header, behind an unreadable one.
#[derive(Clone, Copy)]
struct NextFrame {
    offset: u64,
    sequence: u64,
}

struct Reader<'a, 'b> {
    files: Files<'a>,
    visit: &'b mut dyn FnMut(Salvaged<'_>),
    extent: Extent,
    /// The sequence and the header CRC of the previous frame, where known.
    sequence: Option<u64>,
    crc: Option<u32>,
}

impl Reader<'_, '_> {
    fn gap(&mut self, generation: u64, offset: u64, bytes: u64) {
        self.crc = None;
        (self.visit)(Salvaged::Gap { generation, offset, bytes });
    }

    fn follows(&self, prev_crc: u32) -> bool {
        self.crc.is_none_or(|crc| crc == prev_crc)
    }

    /// The intact header of one of this WAL's frames at an offset.
    fn frame_at(&mut self, generation: u64, offset: u64) -> Result<Option<FrameHeader>, RecoverError> {
        match FrameHeader::decode(self.files.page(generation, offset)?, generation) {
            Err(FrameError::Version(version)) => {
                Err(RecoverError::UnknownVersion { file: self.files.name(generation), version })
            }
            decoded => Ok(decoded.ok().filter(|frame| frame.tag == self.files.tag)),
        }
    }

    /// The last frame that the extent or the headers in a segment prove durable.
    fn proven_durable(&mut self, generation: u64, file_bytes: u64) -> Result<u64, RecoverError> {
        let mut durable = if generation == self.extent.newest { self.extent.essential } else { 0 };
        for page in 1..file_bytes / PAGE {
            if let Some(frame) = self.frame_at(generation, page * PAGE)? {
                durable = durable.max(frame.durable_through).max(frame.sequence.saturating_sub(2));
            }
        }
        Ok(durable)
    }

    /// Reads a segment up to the `end` that its successor records, or else up to its tail.
    fn read_segment(&mut self, generation: u64, file_bytes: u64, end: Option<End>) -> Result<SegmentEnd, RecoverError> {
        let (limit, durable) = match end {
            Some(end) => (end.offset, u64::MAX),
            None => (file_bytes / PAGE * PAGE, self.proven_durable(generation, file_bytes)?),
        };
        let mut offset = PAGE;
        while offset < limit {
            let is_durable = self.sequence.is_none_or(|last| last < durable);
            let intact = self.frame_at(generation, offset)?;
            if intact.is_none() && !is_durable {
                break;
            }
            let page = &self.files.page(generation, offset)?[..FRAME_HEADER_BYTES];
            let frame = intact.or_else(|| correct_one_bit(page, |bytes| FrameHeader::decode(bytes, generation).ok()));
            let frame = frame.filter(|frame| {
                let is_next = self.sequence == Some(frame.sequence - 1) && self.follows(frame.prev_crc);
                is_next && frame.tag == self.files.tag && offset + frame.frame_bytes() as u64 <= limit
            });
            let Some(frame) = frame else {
                let next = self.find_next_frame(generation, offset, limit.min(file_bytes))?;
                let resume = next.map_or(limit, |next| next.offset);
                let before = self.sequence;
                self.sequence = next.map(|next| next.sequence - 1).or(end.map(|end| end.sequence));
                let lost = before.zip(self.sequence).map(|(before, last)| before + 1..=last);
                if lost.is_some_and(|frames| self.extent.are_redundant(generation, frames)) {
                    self.crc = None;
                    (self.visit)(Salvaged::Damage { generation, offset });
                } else {
                    self.gap(generation, offset, resume - offset);
                }
                offset = resume;
                continue;
            };
            let bytes = self.files.bytes(generation, offset, frame.frame_bytes())?;
            let is_intact = intact.is_some() && check_frame(&frame, bytes).is_ok();
            if !is_intact && !is_durable {
                return Ok(SegmentEnd { bytes_used: offset, is_torn: true });
            }
            if !visit_frame(&frame, bytes, offset, is_intact, self.visit) {
                if self.extent.are_redundant(generation, frame.sequence..=frame.sequence) {
                    (self.visit)(Salvaged::Damage { generation, offset });
                } else {
                    (self.visit)(Salvaged::Gap { generation, offset, bytes: bytes.len() as u64 });
                }
            }
            self.sequence = Some(frame.sequence);
            self.crc = Some(frame.crc);
            offset += frame.frame_bytes() as u64;
        }
        Ok(SegmentEnd { bytes_used: offset, is_torn: false })
    }

    /// The first frame after the unreadable one at `from`.
    fn find_next_frame(&mut self, generation: u64, from: u64, limit: u64) -> Result<Option<NextFrame>, RecoverError> {
        for pages in 1..limit.saturating_sub(from) / PAGE {
            let offset = from + pages * PAGE;
            // Each frame takes a page or more, so a frame outside this range was written to the wrong place.
            if let Some(frame) = self.frame_at(generation, offset)?
                && self.sequence.is_none_or(|last| (last + 2..=last + 1 + pages).contains(&frame.sequence))
            {
                return Ok(Some(NextFrame { offset, sequence: frame.sequence }));
            }
        }
        Ok(None)
    }
}

/// Returns false, and visits nothing, if the frame's record headers are lost.
fn visit_frame(
    frame: &FrameHeader,
    bytes: &[u8],
    offset: u64,
    is_intact: bool,
    visit: &mut dyn FnMut(Salvaged<'_>),
) -> bool {
    let FrameHeader { generation, sequence, .. } = *frame;
    let Some(headers) = record_headers(frame, bytes) else { return false };
    if !is_intact {
        visit(Salvaged::Damage { generation, offset });
    }
    for FoundRecord { start, header } in &headers {
        let record = &bytes[*start..][..header.record_bytes()];
        let place = RecordPlace { generation, offset: offset + *start as u64, bytes: record.len() as u32 };
        let body = &record[RECORD_HEADER_BYTES..][..header.body_len as usize];
        let is_intact = is_intact || place.check(String::new, record).is_ok();
        visit(Salvaged::Record { place, sequence, header, body, is_intact });
    }
    true
}

struct FoundRecord {
    /// The record's offset in its frame.
    start: usize,
    header: RecordHeader,
}

/// All record headers of a frame with their positions, if the frame's header confirms them.
fn record_headers(frame: &FrameHeader, bytes: &[u8]) -> Option<Vec<FoundRecord>> {
    let mut headers = Vec::new();
    let mut start = FRAME_HEADER_BYTES;
    let mut crc = 0;
    let decode = |bytes: &[u8]| RecordHeader::decode(bytes).ok();
    for _ in 0..frame.records {
        let encoded = bytes.get(start..start + RECORD_HEADER_BYTES)?;
        let header = decode(encoded).or_else(|| correct_one_bit(encoded, decode))?;
        crc = crc32c_append(crc, stored_header_crc(&header.encode()));
        headers.push(FoundRecord { start, header });
        start += header.record_bytes();
    }
    let is_confirmed = crc == frame.records_crc && start == FRAME_HEADER_BYTES + frame.body_len as usize;
    is_confirmed.then_some(headers)
}

/// Decodes a header in which one bit has flipped. At this length, valid CRC32C codewords differ in at least six bits.
/// Bodies are not corrected: in a long one, arbitrary damage would too often pass for one flipped bit.
fn correct_one_bit<T>(header: &[u8], decode: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    let mut bytes = header.to_vec();
    (0..8 * bytes.len()).find_map(|bit| {
        bytes[bit / 8] ^= 1 << (bit % 8);
        let decoded = decode(&bytes);
        bytes[bit / 8] ^= 1 << (bit % 8);
        decoded
    })
}

//! Reads a WAL's files for recovery, through one buffer of bounded size: the *window*.
//!
//! Invariant: the window mirrors the file, with zeros after the file's end.

use std::io;

use rustix::io::Errno;

use crate::{
    PAGE_BYTES,
    buf::AlignedBuf,
    frame::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES, FrameHeader},
    record::RecordHeader,
    segment::SegmentHeader,
};

use super::{RecoverError, SegmentSource};

/// Recovery reads at most this many bytes at once, and holds no more.
pub(super) const WINDOW_BYTES: usize = 4 << 20;
const _: () = assert!(FRAME_BYTES_MAX <= WINDOW_BYTES && WINDOW_BYTES.is_multiple_of(PAGE_BYTES));

pub(super) const PAGE: u64 = PAGE_BYTES as u64;

/// Fills an unreadable page, so that it looks neither like a frame nor like unwritten space.
const UNREADABLE: u8 = 0xee;

pub(super) struct Files<'a> {
    source: &'a mut dyn SegmentSource,
    window: Window,
    /// The tag that all frames of this log carry.
    pub(super) tag: u64,
    /// A missing segment, which reads as an empty file.
    pub(super) missing: Option<u64>,
}

impl<'a> Files<'a> {
    pub(super) fn new(source: &'a mut dyn SegmentSource, tag: u64) -> Self {
        Self { source, window: Window::new(), tag, missing: None }
    }

    pub(super) fn generations(&mut self) -> Result<Vec<u64>, RecoverError> {
        self.source.generations().map_err(|source| RecoverError::Io { file: "the log's directory".into(), source })
    }

    pub(super) fn name(&self, generation: u64) -> String {
        self.source.name(generation)
    }

    pub(super) fn len(&mut self, generation: u64) -> Result<u64, RecoverError> {
        if self.missing == Some(generation) {
            return Ok(0);
        }
        self.source.len(generation).map_err(|source| RecoverError::Io { file: self.name(generation), source })
    }

    pub(super) fn page(&mut self, generation: u64, offset: u64) -> Result<&[u8], RecoverError> {
        self.bytes(generation, offset, PAGE_BYTES)
    }

    /// Bytes of a file; zeros after its end.
    pub(super) fn bytes(&mut self, generation: u64, offset: u64, bytes: usize) -> Result<&[u8], RecoverError> {
        assert!(bytes <= WINDOW_BYTES && bytes.is_multiple_of(PAGE_BYTES) && offset.is_multiple_of(PAGE));
        if !self.window.holds(generation, offset, bytes) {
            let file_bytes = self.len(generation)?;
            if let Err(source) = self.window.fill(self.source, generation, file_bytes, offset, bytes) {
                return Err(RecoverError::Io { file: self.name(generation), source });
            }
        }
        let at = (offset - self.window.start) as usize;
        Ok(&self.window.buf[at..at + bytes])
    }

    /// Checks that a file without a live header was never opened. A frame in it proves otherwise, because a segment's
    /// first frame is written only once its header is durable.
    pub(super) fn check_unused(&mut self, generation: u64, newest: Option<&SegmentHeader>) -> Result<(), RecoverError> {
        let file_bytes = self.len(generation)?;
        let mut offset = 0;
        while offset < file_bytes {
            let tag = self.tag;
            let page = self.page(generation, offset)?;
            if let Ok(frame) = FrameHeader::decode(page, generation)
                && frame.tag == tag
            {
                let uid = RecordHeader::decode(&page[FRAME_HEADER_BYTES..]).ok().map(|record| record.uid);
                let newest = newest.map_or(0, |newest| newest.generation);
                return Err(RecoverError::Damaged {
                    file: self.name(generation),
                    offset: 0,
                    sequence: frame.sequence,
                    uid,
                    why: format!(
                        "its header page is lost, though frame {} is at byte {offset}; the newest intact segment is \
                         {newest}",
                        frame.sequence
                    ),
                });
            }
            offset += PAGE;
        }
        Ok(())
    }
}

/// Whether a read error indicates lost data. A temporarily unavailable disk returns the same errors.
pub fn is_lost(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|error| crate::platform::MEDIA_ERRORS.contains(&error))
}

/// Whether a page far from the lost one is readable. If not, the disk may be merely unavailable, with all data intact.
fn is_readable_elsewhere(source: &mut dyn SegmentSource, generation: u64, file_bytes: u64, lost: u64) -> bool {
    let last = file_bytes.saturating_sub(1) / PAGE * PAGE;
    let far = if lost < file_bytes / 2 { last } else { 0 };
    let mut page = AlignedBuf::new(PAGE_BYTES);
    page.resize(PAGE_BYTES);
    far != lost && source.read_at(generation, far, &mut page).is_ok()
}

/// The buffered range of one file.
struct Window {
    generation: u64,
    start: u64,
    buf: AlignedBuf,
}

impl Window {
    fn new() -> Self {
        Self { generation: 0, start: 0, buf: AlignedBuf::new(PAGE_BYTES) }
    }

    fn holds(&self, generation: u64, offset: u64, bytes: usize) -> bool {
        let end = self.start + self.buf.len() as u64;
        self.generation == generation && self.start <= offset && offset + bytes as u64 <= end
    }

    /// Moves the buffered range to `offset`, keeping the bytes already buffered from there on.
    fn fill(
        &mut self,
        source: &mut dyn SegmentSource,
        generation: u64,
        file_bytes: u64,
        offset: u64,
        bytes: usize,
    ) -> io::Result<()> {
        let held_end = self.start + self.buf.len() as u64;
        let mut have = 0;
        if self.generation == generation && (self.start..held_end).contains(&offset) {
            let at = (offset - self.start) as usize;
            have = self.buf.len() - at;
            self.buf.copy_within(at.., 0);
        }
        // Read ahead, except for a header page: for most files, nothing else is needed.
        let want = if offset == 0 { PAGE_BYTES } else { source.read_ahead_bytes() };
        let file_rest = file_bytes.saturating_sub(offset).next_multiple_of(PAGE);
        let want = want.min(file_rest as usize).max(bytes);
        self.generation = generation;
        self.start = offset;
        self.buf.resize(have);
        if self.buf.capacity() < want {
            // Segment files have the same size, so the buffer grows only once or twice.
            let held = std::mem::replace(&mut self.buf, AlignedBuf::new(want));
            self.buf.extend_from_slice(&held);
        }
        self.buf.resize(want);
        let mut step = want;
        let mut failed = None;
        while have < want && 0 < file_bytes {
            let at = offset + have as u64;
            let end = want.min(have + step);
            let read = match source.read_at(generation, at, &mut self.buf[have..end]) {
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // Lost sectors, or a transient fault. Retry page by page to recover the readable ones.
                Err(error) if is_lost(&error) && failed != Some(at) => {
                    step = PAGE_BYTES;
                    failed = Some(at);
                    continue;
                }
                Err(error) if is_lost(&error) && is_readable_elsewhere(source, generation, file_bytes, at) => {
                    tracing::warn!(file = source.name(generation), offset = at, %error, "a page cannot be read: it is damaged");
                    self.buf[have..end].fill(UNREADABLE);
                    PAGE_BYTES
                }
                Err(error) => {
                    self.buf.clear();
                    return Err(error);
                }
            };
            if read == 0 {
                break;
            }
            have += read;
            // A read that ends within a page is at the file's end: direct reads can only continue at a page boundary.
            if !read.is_multiple_of(PAGE_BYTES) {
                break;
            }
        }
        self.buf[have..].fill(0);
        Ok(())
    }
}

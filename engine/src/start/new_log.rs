//! A shard's log written from scratch while no shard runs: for a repair, and when the number of shards changes.

use std::rc::Rc;

use synod_wal::buf::AlignedBuf;
use synod_wal::disk::Disk;
use synod_wal::frame::{Frame, SharedFrame};
use synod_wal::ops::DiskOp;
use synod_wal::record::RecordHeader;
use synod_wal::recover::Recovery;
use synod_wal::writer::{WalEvent, Writer, WriterConfig};

use crate::api::limits::SUMMARY_SPACING;

/// A new log, written frame by frame; each is durable before the next.
pub(crate) struct NewLog {
    disk: Box<dyn Disk>,
    writer: Writer,
    frame: Rc<SharedFrame>,
    rolled: bool,
    /// Bytes of the records so far, and from how many on the next summaries are due.
    bytes: u64,
    summaries_from: u64,
}

impl NewLog {
    /// Opens the first segment of a shard's log on an empty disk.
    ///
    /// # Errors
    /// When that fails, here and below.
    pub(crate) fn create(disk: Box<dyn Disk>, shard: usize, log: u128, segment_bytes: u64) -> Result<Self, String> {
        let config = WriterConfig { segment_bytes, spare_segments: 1, ..WriterConfig::new(shard as u32, log) };
        let writer = Writer::new(config, &Recovery::empty());
        let frame = Self::empty_frame(&writer);
        let mut log = Self { disk, writer, frame, rolled: false, bytes: 0, summaries_from: 0 };
        log.with_ops(Writer::start);
        log.settle()?;
        log.rolled = false;
        Ok(log)
    }

    fn empty_frame(writer: &Writer) -> Rc<SharedFrame> {
        SharedFrame::new(Frame::new(AlignedBuf::new(writer.frame_bytes_max())))
    }

    fn with_ops<R>(&mut self, act: impl FnOnce(&mut Writer, &mut Vec<DiskOp>) -> R) -> R {
        let mut ops = Vec::new();
        let result = act(&mut self.writer, &mut ops);
        ops.into_iter().for_each(|op| self.disk.submit(op));
        result
    }

    /// Waits until everything is durable and the next frame may start.
    fn settle(&mut self) -> Result<(), String> {
        let ready = |writer: &Writer| writer.frames_in_flight() == 0 && writer.may_start_frame(0);
        while !ready(&self.writer) {
            if let Some(error) = self.writer.starved() {
                return Err(error.to_string());
            }
            if self.disk.in_flight() == 0 {
                return Err(format!("a bug: the new log waits for nothing: {:?}", self.writer));
            }
            let mut done = Vec::new();
            self.disk.wait(&mut done);
            for done in done {
                let mut events = Vec::new();
                let taken = self.with_ops(|writer, ops| writer.on_done(done, ops, &mut events));
                taken.map_err(|error| error.to_string())?;
                self.rolled |= events.iter().any(|event| matches!(event, WalEvent::Rolled { .. }));
            }
        }
        Ok(())
    }

    /// Whether a record with a body of this size still fits the frame that is being filled.
    pub(crate) fn has_room(&self, body_bytes: usize) -> bool {
        self.frame.fits(body_bytes)
    }

    /// Makes what was added durable. If that ends a segment, the next one begins with `summaries`, spaced as a shard does it.
    pub(crate) fn flush_and_summarize(
        &mut self,
        summaries: impl Iterator<Item = (RecordHeader, Vec<u8>)>,
    ) -> Result<(), String> {
        self.flush()?;
        if !std::mem::take(&mut self.rolled) || self.bytes < self.summaries_from {
            return Ok(());
        }
        let start = self.bytes;
        for (header, body) in summaries {
            self.push(&header, &body)?;
        }
        self.summaries_from = start + SUMMARY_SPACING * (self.bytes - start);
        Ok(())
    }

    /// Adds a record.
    pub(crate) fn push(&mut self, header: &RecordHeader, body: &[u8]) -> Result<(), String> {
        if !self.has_room(body.len()) {
            self.flush()?;
        }
        self.frame.push(header, &[body]);
        self.bytes += header.record_bytes() as u64;
        Ok(())
    }

    /// Makes what was added durable.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        if self.frame.is_empty() { Ok(()) } else { self.write() }
    }

    /// Like [`NewLog::flush`], but adds a mark: if the last frame decays, it then does not look like a torn one.
    pub(crate) fn finish(mut self) -> Result<(), String> {
        self.flush()?;
        self.write()
    }

    fn write(&mut self) -> Result<(), String> {
        let next = Self::empty_frame(&self.writer);
        let full = std::mem::replace(&mut self.frame, next);
        self.with_ops(|writer, ops| writer.append(full, false, ops));
        self.settle()
    }
}

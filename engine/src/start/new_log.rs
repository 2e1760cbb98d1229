//! Writes a shard's WAL from scratch while no shard runs, for repair and resharding.

use std::rc::Rc;

use synod_wal::buf::AlignedBuf;
use synod_wal::disk::Disk;
use synod_wal::frame::{Frame, SharedFrame};
use synod_wal::ops::DiskOp;
use synod_wal::record::RecordHeader;
use synod_wal::recover::Recovery;
use synod_wal::writer::{WalEvent, Writer, WriterConfig};

use crate::api::limits::SUMMARY_SPACING;
use crate::codec::wire::kind;

/// A new WAL. Each WAL frame is durable before the next is written.
pub(crate) struct NewLog {
    disk: Box<dyn Disk>,
    writer: Writer,
    frame: Rc<SharedFrame>,
    rolled: bool,
    /// The group whose `ARRIVAL` is the last record.
    arriving: Option<u128>,
    /// The record bytes written so far, and the total at which the next group summary records are due.
    bytes: u64,
    summaries_from: u64,
}

impl NewLog {
    /// Opens the WAL's first segment on an empty disk.
    pub(crate) fn create(disk: Box<dyn Disk>, shard: usize, log: u128, segment_bytes: u64) -> Result<Self, String> {
        let config = WriterConfig { segment_bytes, spare_segments: 1, ..WriterConfig::new(shard as u32, log) };
        let writer = Writer::new(config, &Recovery::empty());
        let frame = Self::empty_frame(&writer);
        let mut log = Self { disk, writer, frame, rolled: false, arriving: None, bytes: 0, summaries_from: 0 };
        log.with_ops(Writer::start);
        log.wait_durable()?;
        log.rolled = false;
        Ok(log)
    }

    fn empty_frame(writer: &Writer) -> Rc<SharedFrame> {
        SharedFrame::new(Frame::new(AlignedBuf::new(writer.frame_bytes_max())))
    }

    fn with_ops<R>(&mut self, act: impl FnOnce(&mut Writer, &mut Vec<DiskOp>) -> R) -> R {
        let mut ops = Vec::new();
        let result = act(&mut self.writer, &mut ops);
        for op in ops {
            self.disk.submit(op);
        }
        result
    }

    /// Waits until all writes are durable and the next WAL frame may start.
    fn wait_durable(&mut self) -> Result<(), String> {
        let ready = |writer: &Writer| writer.frames_in_flight() == 0 && writer.may_start_frame();
        while !ready(&self.writer) {
            if let Some(error) = self.writer.out_of_space() {
                return Err(error.to_string());
            }
            if self.disk.in_flight() == 0 {
                return Err(format!("a bug: the new WAL is stalled with no I/O in flight: {:?}", self.writer));
            }
            let mut done = Vec::new();
            self.disk.wait(&mut done);
            for done in done {
                let mut events = Vec::new();
                let taken = self.with_ops(|writer, ops| writer.on_done(done, ops, &mut events));
                taken.map_err(|error| error.to_string())?;
                if events.iter().any(|event| matches!(event, WalEvent::Rolled { .. })) {
                    self.rolled = true;
                }
            }
        }
        Ok(())
    }

    /// Whether a record with a body of this size fits in the current WAL frame.
    pub(crate) fn has_room(&self, body_bytes: usize) -> bool {
        self.frame.fits(body_bytes)
    }

    /// Flushes. If that starts a new segment, writes the groups' summary records at its start, as often as a running
    /// shard would.
    pub(crate) fn flush_and_summarize(
        &mut self,
        summaries: impl Iterator<Item = (RecordHeader, Vec<u8>)>,
    ) -> Result<(), String> {
        self.flush()?;
        if !std::mem::take(&mut self.rolled) || self.bytes < self.summaries_from {
            return Ok(());
        }
        let start = self.bytes;
        // Recovery would take an added summary for the arrival's own, and then not index the values that follow.
        let arriving = self.arriving;
        for (header, body) in summaries.filter(|(header, _)| Some(header.uid) != arriving) {
            self.push(&header, &body)?;
        }
        self.summaries_from = start + SUMMARY_SPACING * (self.bytes - start);
        Ok(())
    }

    pub(crate) fn push(&mut self, header: &RecordHeader, body: &[u8]) -> Result<(), String> {
        if !self.has_room(body.len()) {
            self.flush()?;
        }
        self.frame.push_copy(header, body);
        self.arriving = if header.kind == kind::ARRIVAL { Some(header.uid) } else { None };
        self.bytes += header.record_bytes() as u64;
        Ok(())
    }

    /// Makes all pushed records durable.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        if self.frame.is_empty() { Ok(()) } else { self.write() }
    }

    /// Flushes and appends an empty WAL frame, so that later corruption of the last records is not mistaken for a torn
    /// tail.
    pub(crate) fn finish(mut self) -> Result<(), String> {
        self.flush()?;
        self.write()
    }

    fn write(&mut self) -> Result<(), String> {
        let next = Self::empty_frame(&self.writer);
        let full = std::mem::replace(&mut self.frame, next);
        let alone = false;
        self.with_ops(|writer, ops| writer.append(full, alone, ops));
        self.wait_durable()
    }
}

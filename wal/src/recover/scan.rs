//! Reads one segment frame by frame, and classifies the first bad frame of the newest segment.
//!
//! Invariant: `chain` and `offset` are just after the last intact frame; only intact frames are visited.

use thiserror::Error;

use crate::{
    frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, begins_like_frame, check_frame},
    marks::{Mark, mark},
    ops::RecordPlace,
    padding::is_zero,
    record::{RecordHeader, Records},
    segment::SegmentHeader,
};

use super::{
    RecoverError, Verdict, Visit,
    files::{Files, PAGE},
};

/// The sequence number and header CRC of the last frame read, which the next frame must follow.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chain {
    pub(super) sequence: u64,
    pub(super) crc: u32,
}

pub(super) struct Scan<'a, 'b> {
    pub(super) files: &'a mut Files<'b>,
    pub(super) header: &'a SegmentHeader,
    pub(super) chain: Chain,
    pub(super) offset: u64,
}

impl Scan<'_, '_> {
    /// Reads an older segment up to the end recorded in its successor's header; a bad frame before it is corruption.
    pub(super) fn read_sealed(&mut self, successor: &SegmentHeader, visit: &mut Visit<'_>) -> Result<(), RecoverError> {
        let end = successor.previous.expect("a header with generation over 1 states an end");
        assert_eq!(end.generation, self.header.generation, "checked by decoding and by the lack of gaps");
        while self.offset < end.offset {
            if let Err(bad) = self.read_frame(end.offset, visit)? {
                return self.damaged(format!("{bad}, before the end recorded in segment {}", successor.generation));
            }
        }
        if self.offset != end.offset || self.chain.sequence != end.sequence || self.chain.crc != end.crc {
            return self
                .damaged(format!("its frames do not match the end recorded in segment {}", successor.generation));
        }
        Ok(())
    }

    /// Reads the newest segment up to the first bad frame, and decides whether that is a torn tail or corruption.
    pub(super) fn read_newest(&mut self, visit: &mut Visit<'_>) -> Result<Verdict, RecoverError> {
        loop {
            // No room for one more page: nothing can be torn.
            if self.header.segment_bytes < self.offset + PAGE {
                return Ok(Verdict::Clean);
            }
            match self.read_frame(self.header.segment_bytes, visit)? {
                Ok(()) => {}
                // A torn write never leaves an intact frame that belongs elsewhere in the chain.
                Err(bad @ (BadFrame::Chain | BadFrame::Sequence(_))) => return self.damaged(bad.to_string()),
                Err(bad) => return self.classify(&bad),
            }
        }
    }

    /// Classifies the bad frame at `offset`: corruption if a later frame proves that it was acknowledged, otherwise a
    /// torn tail.
    fn classify(&mut self, bad: &BadFrame) -> Result<Verdict, RecoverError> {
        let generation = self.header.generation;
        let sequence = self.chain.sequence + 1;
        let file_bytes = self.files.len(generation)?;
        let head = self.files.page(generation, self.offset)?;
        // The header may be torn before its checksum: magic and generation show that something was written here.
        let mut torn = matches!(bad, BadFrame::Body(_)) || begins_like_frame(head, generation);
        let mut at = self.offset;
        while at < file_bytes.min(self.header.segment_bytes) {
            let tag = self.files.tag;
            let page = self.files.page(generation, at)?;
            if let Ok(frame) = FrameHeader::decode(page, generation)
                && frame.tag == tag
            {
                if sequence + 2 <= frame.sequence {
                    return self.damaged(format!(
                        "{bad}, but frame {} follows it, and was written only after frame {sequence} was durable",
                        frame.sequence
                    ));
                }
                if sequence <= frame.durable_through {
                    return self.damaged(format!(
                        "{bad}, but frame {} records that all frames up to {} were durable",
                        frame.sequence, frame.durable_through
                    ));
                }
                mark(Mark::FrameBehindTorn);
                torn = true;
            } else if !self.header.recycled && !torn {
                // A file that was never used before holds zeros where nothing was written.
                torn = !is_zero(page);
            }
            at += PAGE;
        }
        if torn {
            mark(Mark::TailTorn);
            Ok(Verdict::TornTail { file: self.files.name(generation), offset: self.offset })
        } else {
            if self.header.recycled {
                mark(Mark::OlderBytesBehind);
            }
            Ok(Verdict::Clean)
        }
    }

    /// Reads the frame at `offset`, which must end by `limit`, and visits its records. The inner error is a bad frame.
    fn read_frame(&mut self, limit: u64, visit: &mut Visit<'_>) -> Result<Result<(), BadFrame>, RecoverError> {
        let generation = self.header.generation;
        let head = self.files.page(generation, self.offset)?;
        let frame = match FrameHeader::decode(head, generation) {
            Ok(frame) => frame,
            Err(FrameError::Version(version)) => {
                return Err(RecoverError::UnknownVersion { file: self.files.name(generation), version });
            }
            Err(error) => return Ok(Err(BadFrame::Header(error))),
        };
        if frame.tag != self.files.tag {
            return Ok(Err(BadFrame::Tag));
        }
        let end = self.offset + frame.frame_bytes() as u64;
        if limit < end {
            return Ok(Err(BadFrame::Long));
        }
        if frame.sequence != self.chain.sequence + 1 {
            return Ok(Err(BadFrame::Sequence(frame.sequence)));
        }
        let bytes = self.files.bytes(generation, self.offset, frame.frame_bytes())?;
        if let Err(error) = check_frame(&frame, bytes) {
            return Ok(Err(BadFrame::Body(error)));
        }
        if frame.prev_crc != self.chain.crc {
            return Ok(Err(BadFrame::Chain));
        }
        let body = &bytes[FRAME_HEADER_BYTES..][..frame.body_len as usize];
        for record in Records::checked(body) {
            let (header, body, range) = record.expect("the frame was checked");
            let place = RecordPlace {
                generation,
                offset: self.offset + (FRAME_HEADER_BYTES + range.start) as u64,
                bytes: range.len() as u32,
            };
            visit(place, frame.sequence, &header, body);
        }
        self.chain = Chain { sequence: frame.sequence, crc: frame.crc };
        self.offset = end;
        Ok(Ok(()))
    }

    fn damaged<T>(&mut self, why: String) -> Result<T, RecoverError> {
        let generation = self.header.generation;
        let page = self.files.page(generation, self.offset)?;
        // Records have their own checksums, so one may be readable though its frame is not.
        let uid = RecordHeader::decode(&page[FRAME_HEADER_BYTES..]).ok().map(|record| record.uid);
        Err(RecoverError::Damaged {
            file: self.files.name(generation),
            offset: self.offset,
            sequence: self.chain.sequence + 1,
            uid,
            why,
        })
    }
}

/// Why the next frame cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
enum BadFrame {
    #[error("there is no intact frame ({0})")]
    Header(FrameError),
    #[error("the frame there belongs to another log")]
    Tag,
    #[error("a frame there is longer than its segment")]
    Long,
    #[error("frame {0} is there instead")]
    Sequence(u64),
    #[error("the frame there is not intact ({0})")]
    Body(FrameError),
    #[error("the frame there does not follow the one before it")]
    Chain,
}

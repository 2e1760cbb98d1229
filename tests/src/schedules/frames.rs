//! WAL recovery with corrupt, unreadable and misdirected frames.

use std::rc::Rc;

use synod_wal::{PAGE_BYTES, RecoverError, WriterConfig, recover};

use super::{Schedule, schedules};
use crate::disk::{Dice, History, SimDisk, SimLog};

/// A log with `frames` frames, each with one record of `bytes` bytes.
fn log_with(frames: u64, bytes: usize) -> (SimLog, WriterConfig) {
    let config = WriterConfig { segment_bytes: 256 << 10, ..WriterConfig::new(1, 77) };
    let disk = SimDisk::new(config.segment_bytes);
    let mut log = SimLog::start(disk, &config, History::default(), &mut |_, _| {}).expect("it is empty");
    let mut dice = Dice::new(1);
    log.settle(&mut dice, &mut |_, _| {});
    for number in 1..=frames {
        log.append(&[(1, number, bytes)], &mut |_, _| {});
        log.settle(&mut dice, &mut |_, _| {});
    }
    (log, config)
}

/// A frame rots in a segment that is followed by another one: that one says where the first ended, so nothing of it was
/// torn.
fn a_frame_that_rots_before_a_later_segment_is_damage() {
    let (log, config) = log_with(20, 30_000);
    let newest = log.history.issued.last().expect("there are twenty").generation;
    let earlier: Vec<_> = log.history.issued.iter().filter(|frame| frame.generation < newest).collect();
    assert!(earlier.len() > 8, "the log has several segments");
    for frame in earlier {
        let mut disk = log.disk.clone();
        disk.flip_bit(frame.generation, 8 * (frame.offset + 5000));
        let recovered = recover(&mut disk, SimLog::expect(&config), &mut |_, _, _, _| ());
        assert!(matches!(recovered, Err(RecoverError::Damaged { .. })), "{recovered:?}");
    }
}

/// A disk has lost a page for good. All others are there, so this is damage, which other nodes can repair, and not a log
/// that cannot be opened.
fn a_page_that_cannot_be_read_is_damage() {
    let (log, config) = log_with(6, 100);
    let (_, earlier) = log.history.issued.split_last().expect("there are six");
    for frame in earlier {
        let mut disk = log.disk.clone();
        disk.fail_reads(frame.generation, frame.offset, PAGE_BYTES as u64, u32::MAX);
        let recovered = recover(&mut disk, SimLog::expect(&config), &mut |_, _, _, _| ());
        assert!(matches!(recovered, Err(RecoverError::Damaged { .. })), "{recovered:?}");
    }
}

/// The disk has written the last frame over an earlier one, and reported success. It is a complete frame of this log, but
/// recovery must not take it for the one that was there.
fn a_frame_in_anothers_place_is_damage() {
    let (log, config) = log_with(6, 100);
    let frames = Rc::clone(&log.history.issued);
    let (last, earlier) = frames.split_last().expect("there are six");
    for place in earlier {
        let mut disk = log.disk.clone();
        disk.misdirect((last.generation, last.offset), (place.generation, place.offset), last.bytes().len());
        let recovered = recover(&mut disk, SimLog::expect(&config), &mut |_, _, _, _| ());
        assert!(matches!(recovered, Err(RecoverError::Damaged { .. })), "{recovered:?}");
    }
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_frame_in_anothers_place_is_damage shows FramesCountAnywhere,
    a_frame_that_rots_before_a_later_segment_is_damage shows SegmentsAreReadAlone,
    a_page_that_cannot_be_read_is_damage shows UnreadablePagesKeepShut,
};

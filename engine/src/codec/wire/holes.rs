//! The records with which replicas fill their [holes](crate::state::holes). A body is a list of ranges.

use std::ops::Range;

use synod_wal::record::{RecordHeader, body_crc};

use super::{Malformed, append_record, kind, plain_header};
use crate::state::holdings::Holdings;
use crate::state::ranges::IndexRanges;
use crate::state::varint;

/// The most ranges in a record.
pub(crate) const RANGES_MAX: usize = 1024;

/// Asks for the receiver's holdings, and for its values in some ranges of slots, which must be in order.
pub(crate) fn wanted_record(uid: u128, slots: impl Iterator<Item = Range<u64>>) -> Vec<u8> {
    record(plain_header(kind::WANTED, uid, [0; 7]), &Vec::from_iter(slots.take(RANGES_MAX)))
}

pub(crate) fn holdings_record(uid: u128, floor: u64, holdings: &Holdings) -> Vec<u8> {
    let mut ranges = Vec::from_iter(holdings.entries.iter().take(RANGES_MAX));
    if holdings.entries.iter().len() > RANGES_MAX {
        // To claim more is safe: the copy only stays for longer.
        ranges[RANGES_MAX - 1].end = u64::MAX;
    }
    record(plain_header(kind::HOLDINGS, uid, [floor, 0, holdings.state_index, 0, 0, 0, 0]), &ranges)
}

fn record(plain: RecordHeader, ranges: &[Range<u64>]) -> Vec<u8> {
    let body = varint::encode(&ranges);
    let mut out = Vec::new();
    append_record(
        &mut out,
        &RecordHeader { body_len: body.len() as u32, body_crc: body_crc(&[&body]), ..plain },
        &[&body],
    );
    out
}

pub(super) fn decode_ranges(body: &[u8]) -> Result<IndexRanges, Malformed> {
    let ranges = varint::decode::<Vec<Range<u64>>>(body).filter(|ranges| ranges.len() <= RANGES_MAX);
    ranges.map(IndexRanges::from_iter).ok_or(Malformed("a list of ranges"))
}

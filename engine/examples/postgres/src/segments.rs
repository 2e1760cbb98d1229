//! Rebuilds PostgreSQL's WAL files from the log's entries.

use synod::log::Bounds;

use crate::wal::{Kind, Position, Store};
use crate::{Error, Result, invalid};

/// The contents of a segment or a history file. PostgreSQL takes `None` for the end of the WAL.
pub(crate) async fn file(store: &Store, name: &str) -> Result<Option<Vec<u8>>> {
    let (bounds, last) = store.tail().await?;
    let number = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
    match (number(0), number(8).zip(number(16))) {
        (Some(timeline), None) if name.ends_with(".history") => {
            let entry = store.timeline_from(bounds, timeline).await?;
            Ok(entry.filter(|entry| entry.start.timeline == timeline).map(|entry| entry.data))
        }
        (Some(timeline), Some((high, low))) if name.len() == 24 => {
            let lsn = u64::from(high) << 32 | (u64::from(low) * u64::from(last.start.segment_bytes));
            let mut bytes = read(store, bounds, Position { timeline, lsn, ..last.start }).await?;
            // The last segment is partial. Recovery ends at its zeros.
            bytes.resize(bytes.len().next_multiple_of(last.start.segment_bytes as usize), 0);
            Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
        }
        _ => Err(invalid(format_args!("{name:?} is not the name of a WAL file"))),
    }
}

/// The index of the first entry that a segment needs. Fails if the log begins after the segment's start.
pub(crate) async fn first_index(store: &Store, bounds: Bounds, mut start: Position) -> Result<u64> {
    loop {
        let index = store.find(bounds, start.order()).await?;
        if index == bounds.next_index {
            return Ok(index);
        }
        let first = store.entry(index).await?;
        if index == bounds.first_index && first.start.lsn > start.lsn {
            return Err(Error::Truncated(start.lsn));
        }
        if first.kind != Kind::Timeline || first.start.segment_start().order() != start.order() {
            return Ok(index);
        }
        // A timeline's first segment begins with a copy of its parent's.
        start.timeline = store.entry(index - 1).await?.start.timeline;
    }
}

/// As much of a timeline's segment as the log has.
pub(crate) async fn read(store: &Store, bounds: Bounds, start: Position) -> Result<Vec<u8>> {
    let (end, mut bytes) = (start.segment_end(), Vec::new());
    let mut index = first_index(store, bounds, start).await?;
    while index < bounds.next_index {
        for entry in store.entries(index).await?.into_iter().take((bounds.next_index - index) as usize) {
            let lsn = entry.start.lsn;
            match entry.kind {
                _ if entry.start.order() >= (start.timeline, end) => return Ok(bytes),
                // The parent may end with an incomplete record, which the new timeline overwrites.
                Kind::Timeline => bytes.resize((lsn.clamp(start.lsn, end) - start.lsn) as usize, 0),
                Kind::Wal if lsn < end => {
                    let skipped =
                        (start.lsn + bytes.len() as u64).checked_sub(lsn).ok_or(Error::Truncated(start.lsn))?;
                    let wanted = skipped as usize..entry.data.len().min((end - lsn) as usize);
                    bytes.extend_from_slice(entry.data.get(wanted).unwrap_or_default());
                }
                Kind::Wal | Kind::Fence => {}
            }
            index += 1;
        }
    }
    Ok(bytes)
}

//! Recovery: fences the old primary, and rebuilds WAL files from the log.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, absolute};

use synod::log::{Bounds, LogError};

use crate::wal::{Kind, Position, Store, Target, lsn_text, parse_lsn};
use crate::{Error, Result, invalid};

pub(crate) async fn prepare(target: &Target, data: &Path) -> Result<()> {
    let store = Store::open(target)?;
    // Everything that can be wrong with the arguments shows before the primary is deposed.
    backup_start(&store, store.log.bounds().await?, data).await?;
    let mut settings = File::options().append(true).open(data.join("postgresql.auto.conf"))?;
    let (program, cluster) = (quoted(&std::env::current_exe()?)?, quoted(&absolute(&target.cluster)?)?);
    let end = loop {
        match fence(&store).await {
            // The old primary's receiver has restarted just before the fence's entry.
            Err(Error::Log(LogError::Fenced { .. })) => {}
            fenced => break fenced?,
        }
    };
    writeln!(settings, "\nrestore_command = '{program} restore --cluster {cluster} --group {} %f %p'", target.group)?;
    writeln!(settings, "recovery_target_timeline = 'latest'\nsynod.generation = {}", end.generation)?;
    settings.sync_all()?;
    File::create(data.join("recovery.signal"))?;
    File::open(data)?.sync_all()?;
    println!("timeline {} is fenced at {}: start PostgreSQL in {}", end.timeline, lsn_text(end.lsn), data.display());
    Ok(())
}

async fn fence(store: &Store) -> Result<Position> {
    let mut writer = store.log.exclusive_writer().await?;
    let Bounds { next_index, writer_epoch, .. } = writer.opened_at();
    let end = Position { generation: writer_epoch, ..store.entry(next_index - 1).await?.end() };
    writer.append(&end.entry(Kind::Fence, &[])).await?.await?;
    Ok(end)
}

/// A path as one word of a shell command, within a string of postgresql.conf.
fn quoted(path: &Path) -> Result<String> {
    let text = path.to_str().ok_or_else(|| invalid(format_args!("{} is not UTF-8", path.display())))?;
    let word = format!("'{}'", text.replace('\'', r"'\''").replace('%', "%%"));
    Ok(word.replace('\\', r"\\").replace('\'', "''").replace('\n', r"\n"))
}

/// The start of the first segment that a base backup needs. Fails unless the log has it.
async fn backup_start(store: &Store, bounds: Bounds, backup: &Path) -> Result<Position> {
    let read = || {
        let (label, control) =
            (fs::read_to_string(backup.join("backup_label")).ok()?, fs::read(backup.join("global/pg_control")).ok()?);
        let field = |name| label.lines().find_map(|line| line.strip_prefix(name)?.split(' ').next());
        let (timeline, lsn) = (field("START TIMELINE: ")?.parse().ok()?, parse_lsn(field("START WAL LOCATION: ")?)?);
        Some((u64::from_ne_bytes(*control.first_chunk()?), timeline, lsn))
    };
    let (system, timeline, lsn) =
        read().ok_or_else(|| invalid(format_args!("{} is not a readable base backup", backup.display())))?;
    let end = store.last(bounds).await?.ok_or_else(|| invalid("the log is empty: run `receive` first"))?.end();
    end.check_system(system)?;
    let start = Position { timeline, lsn, ..end }.segment_start();
    let index = store.find(bounds, (timeline, lsn)).await?;
    let is_covered = index < bounds.next_index
        && store.entry(index).await?.start.timeline == timeline
        && store.entry(bounds.first_index).await?.start.order() <= start.order();
    is_covered
        .then_some(start)
        .ok_or_else(|| invalid("the log lacks the WAL from the start of this backup: use another"))
}

pub(crate) async fn truncate(store: &Store, backup: &Path) -> Result<()> {
    let bounds = store.log.bounds().await?;
    // A backup switches to a new segment, so no earlier timeline has a part in it.
    let index = store.find(bounds, backup_start(store, bounds, backup).await?.order()).await?;
    store.log.truncate(index).await?;
    println!("the log begins at index {index}");
    Ok(())
}

/// The contents of a segment or a history file, if the log has it.
pub(crate) async fn file(store: &Store, name: &str) -> Result<Option<Vec<u8>>> {
    let bounds = store.log.bounds().await?;
    let end = store.last(bounds).await?.ok_or_else(|| invalid("the log is empty"))?.end();
    let number = |at: usize| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
    match (number(0), number(8).zip(number(16))) {
        (Some(timeline), None) if name.ends_with(".history") => {
            let entry = store.entry(store.find(bounds, (timeline, 0)).await?.min(bounds.next_index - 1)).await?;
            Ok(((entry.kind, entry.start.timeline) == (Kind::Timeline, timeline)).then_some(entry.data))
        }
        (Some(timeline), Some((high, low))) if name.len() == 24 => {
            let lsn = u64::from(high) << 32 | (u64::from(low) * u64::from(end.segment_bytes));
            let mut bytes = segment(store, bounds, Position { timeline, lsn, ..end }).await?;
            // The last segment is partial. Recovery ends at its zeros.
            bytes.resize(bytes.len().next_multiple_of(end.segment_bytes as usize), 0);
            Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
        }
        _ => Err(invalid(format_args!("{name:?} is not the name of a WAL file"))),
    }
}

/// As much of a timeline's segment as the log has.
async fn segment(store: &Store, bounds: Bounds, start: Position) -> Result<Vec<u8>> {
    let (end, mut bytes) = (start.lsn + u64::from(start.segment_bytes), Vec::new());
    let mut index = store.find(bounds, start.order()).await?;
    while index < bounds.next_index {
        for entry in store.entries(index).await? {
            let Position { timeline, lsn, .. } = entry.start;
            match entry.kind {
                _ if timeline != start.timeline || lsn >= end => return Ok(bytes),
                // A timeline's first segment begins with a copy of its parent's.
                Kind::Timeline => {
                    let timeline = store.entry(index - 1).await?.start.timeline;
                    bytes = Box::pin(segment(store, bounds, Position { timeline, ..start })).await?;
                    bytes.resize((lsn - start.lsn) as usize, 0);
                }
                Kind::Wal => {
                    let skipped = (start.lsn + bytes.len() as u64).checked_sub(lsn);
                    let skipped = skipped.ok_or_else(|| invalid("the start of the segment is truncated"))?;
                    bytes.extend_from_slice(&entry.data[skipped as usize..entry.data.len().min((end - lsn) as usize)]);
                }
                Kind::Fence => {}
            }
            index += 1;
        }
    }
    Ok(bytes)
}

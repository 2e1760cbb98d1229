//! Removes the WAL before a base backup, once that backup is known to recover.

use std::path::Path;
use std::time::Instant;

use synod::log::Bounds;

use crate::backup::{Backup, CATCH_UP};
use crate::replication::{Connection, Server};
use crate::wal::{Kind, Phase, Position, Store};
use crate::{Error, RETRY, RUN_ARCHIVER, Result, invalid, rule, segments};

const IN_RECOVERY: &str = "a recovery is in progress, and may need older WAL";

pub(crate) async fn run(store: &Store, server: &Server, backup: &Path) -> Result<()> {
    let backup = Backup::open(store, backup).await?;
    let (mut deadline, mut catching_up) = (Instant::now() + CATCH_UP, None);
    while backup.prove(store).await?.is_none() {
        let (bounds, is_full) = (store.log.bounds().await?, store.overload().await?.is_some());
        if is_full {
            check_no_recovery(store, bounds, server, is_full).await?;
            check_archived(store, bounds).await?;
            make_room(store, bounds, server, &backup).await.map_err(|error| {
                invalid(format_args!(
                    "the log is full and ends before this backup does, so the backup must be checked against the \
                     running primary (--host, --port): {error}. Or raise wal_mib_max, and restart the nodes"
                ))
            })?;
        }
        // The backlog behind a full log can have any size.
        if (is_full || catching_up.is_some()) && catching_up.replace(bounds) != Some(bounds) {
            deadline = Instant::now() + CATCH_UP;
        } else if Instant::now() > deadline {
            let remedy = if is_full { "raise wal_mib_max, restart the nodes" } else { "run `receive` for its server" };
            return Err(invalid(format_args!("the log lacks the WAL to this backup's end: {remedy}, and try again")));
        }
        tokio::time::sleep(RETRY).await;
    }
    let (is_full, bounds) = (store.overload().await?.is_some(), store.log.bounds().await?);
    check_no_recovery(store, bounds, server, is_full).await?;
    println!("the log begins at index {}", keep_from(store, bounds, backup.start).await?);
    Ok(())
}

async fn check_no_recovery(store: &Store, bounds: Bounds, server: &Server, is_full: bool) -> Result<()> {
    if Phase::of(bounds) == Phase::Streaming && store.entry(bounds.next_index - 1).await?.kind != Kind::Fence {
        return Ok(());
    }
    if !is_full {
        return Err(invalid(format_args!("{IN_RECOVERY}: start or restart the primary's receiver, and try again")));
    }
    // In a full log, the new primary cannot begin without a truncation. It needs no older WAL once it satisfies the rule.
    let next = async { rule::check(store, bounds, &mut Connection::open(server, "synod truncate").await?).await };
    let why = match next.await {
        Ok(next) if next.history.is_some() => return Ok(()),
        Ok(_) => "this is the old one".into(),
        Err(error) => error.to_string(),
    };
    Err(invalid(format_args!("{IN_RECOVERY}. The log is full, so --host and --port must name the new primary: {why}")))
}

/// Entries that an archive waits for stay in a full log. Truncating them would only make the older backups useless.
async fn check_archived(store: &Store, bounds: Bounds) -> Result<()> {
    let deadline = Instant::now() + CATCH_UP;
    // An archiver may keep its claim one entry behind.
    while store.unarchived_index().await?.is_some_and(|index| index + 1 < bounds.next_index) {
        if Instant::now() > deadline {
            return Err(invalid(format_args!(
                "the log is full of WAL that its archive lacks, so nothing was removed: {RUN_ARCHIVER}, and try again"
            )));
        }
        tokio::time::sleep(RETRY).await;
    }
    Ok(())
}

/// Truncates a log that is too full to reach the backup's end. Until the log gets there, the backup alone has every
/// acknowledged commit: it is a later state of a server that satisfies the rule.
async fn make_room(store: &Store, bounds: Bounds, server: &Server, backup: &Backup) -> Result<()> {
    if !backup.is_self_contained().await {
        return Err(invalid("the backup lacks its own WAL: take one without `--wal-method none`"));
    }
    let mut connection = Connection::open(server, "synod truncate").await?;
    let next = rule::check(store, bounds, &mut connection).await?.start;
    let flushed = connection.identify().await?.lsn;
    let read = async |start: Position| {
        Ok(connection.read_wal(start, start.segment_end().min(flushed)).await?.unwrap_or_default())
    };
    if backup.start.timeline != next.timeline || backup.find_end(read).await?.is_none() {
        return Err(Error::OtherHistory);
    }
    // The rule needs the log's last segment.
    let end = store.entry(bounds.next_index - 1).await?.end();
    let index = keep_from(store, bounds, Position { lsn: backup.start.lsn.min(next.lsn - 1), ..end }).await?;
    if index > bounds.first_index {
        println!(
            "the log was full: removed the WAL of older backups before index {index}, and waiting for the receiver"
        );
    }
    Ok(())
}

async fn keep_from(store: &Store, bounds: Bounds, position: Position) -> Result<u64> {
    let index = segments::first_index(store, bounds, position.segment_start()).await?;
    // One may have begun during the checks.
    if Phase::of(bounds) == Phase::Streaming && Phase::of(store.log.bounds().await?) == Phase::Recovery {
        return Err(invalid(IN_RECOVERY));
    }
    store.log.truncate(index).await?;
    Ok(index)
}

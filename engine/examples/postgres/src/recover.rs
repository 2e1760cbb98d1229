//! A failover: checks a copy of a base backup, fences the old primary, and makes the copy its successor.

use std::path::Path;
use std::time::Instant;

use synod::log::{Bounds, LogError};

use crate::backup::{Backup, CATCH_UP};
use crate::data_dir::DataDir;
use crate::wal::{Kind, Phase, Position, Store, Target, lsn_text};
use crate::{Error, MAKE_ROOM, RETRY, Result, invalid};

pub(crate) async fn run(target: &Target, data: &Path, own_links: bool) -> Result<()> {
    let store = Store::open(target)?;
    // All checks come before the fence, so that a refusal leaves the primary working.
    let (backup, dir) = (Backup::open(&store, data).await?, DataDir::check(data, target)?);
    if !own_links {
        dir.check_no_links()?;
    }
    let deadline = Instant::now() + CATCH_UP;
    let replay = loop {
        match backup.prove(&store).await? {
            Some(replay) => break replay,
            None if Instant::now() < deadline => tokio::time::sleep(RETRY).await,
            None => {
                return Err(invalid(
                    "the log lacks the WAL to this backup's end: use an older backup. Only if `truncate` has made room \
                     in a full log for this one, start it without `recover`, and run `receive` with an empty group",
                ));
            }
        }
    };
    let (bounds, end) = loop {
        match fence(&store).await {
            // The old primary's receiver has restarted just before the fence's entry.
            Err(Error::Log(LogError::Fenced { .. })) => {}
            fenced => break fenced?,
        }
    };
    // The old primary may have written more since the proof.
    let prepared = replay.follow(&store, bounds).await.and_then(|replay| dir.prepare(end.generation, &replay));
    prepared.map_err(|error| invalid(format_args!("{error}. The old primary is fenced: run `recover` again")))?;
    println!("timeline {} is fenced at {}: start PostgreSQL in {}", end.timeline, lsn_text(end.lsn), data.display());
    Ok(())
}

async fn fence(store: &Store) -> Result<(Bounds, Position)> {
    let mut writer = Phase::Recovery.enter(&store.log, store.log.exclusive_writer().await?).await?;
    let bounds = writer.opened_at();
    let mut end = store.entry(bounds.next_index - 1).await?.end();
    // A server that came from another group has brought its generation along.
    end.generation = bounds.writer_epoch.max(end.generation + 1);
    let mut commit = writer.append(&end.entry(Kind::Fence, &[])).await?;
    loop {
        if let Ok(committed) = tokio::time::timeout(RETRY * 10, &mut commit).await {
            return Ok(committed.map(|_| (bounds, end))?);
        }
        if store.overload().await?.is_some() {
            eprintln!(
                "warning: the log is full, and cannot record the fence. Do not restart the old primary's receiver: \
                 the first server to append stays the primary. Commits wait until you {MAKE_ROOM}"
            );
            return Ok((bounds, end));
        }
    }
}

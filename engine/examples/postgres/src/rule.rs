//! The rule: a server may continue the log only if its WAL contains every byte that was acknowledged.
//!
//! Any complete record in the log may have been acknowledged. The check relies on no earlier command, and changes
//! neither the log nor the server.

use synod::log::Bounds;

use crate::records::Records;
use crate::replication::Connection;
use crate::wal::{Kind, Position, Store, lsn_text, parse_lsn};
use crate::{Error, Result, segments};

/// Where a server continues the log.
pub(crate) struct Continuation {
    pub(crate) start: Position,
    /// The history file of the server's timeline, if that timeline is new to the log.
    pub(crate) history: Option<String>,
}

/// Fails unless this server may continue the log within `bounds`.
pub(crate) async fn check(store: &Store, bounds: Bounds, connection: &mut Connection) -> Result<Continuation> {
    let last = store.last(bounds).await?;
    // Queried first, because the timeline changes when a recovery ends.
    if connection.show("in_hot_standby").await? == "on" {
        return Err(Error::Recovering);
    }
    let server = connection.identify().await?;
    let Some(last) = last else {
        // Even a slot without a position may have served a log: `max_slot_wal_keep_size` removes the position.
        if connection.has_slot().await? {
            return Err(Error::OtherLog("exists although this log is empty"));
        }
        let history = Some(connection.history(server.timeline).await?);
        return Ok(Continuation { start: server.segment_start(), history });
    };
    let end = last.end();
    end.check_system(server.system)?;
    if server.generation < end.generation {
        return Err(Error::Deposed { server: server.generation, log: end.generation });
    }

    // A full log has no room for a fence's entry. Then only the server has the new generation.
    if last.kind == Kind::Fence || server.generation > end.generation {
        let history = connection.history(server.timeline).await?;
        let lsn = check_branch(store, bounds, end, &history).await?;
        let start = Position { lsn, ..server };
        compare(store, bounds, connection, Position { lsn: lsn.min(end.lsn), ..end }, Some(start)).await?;
        return Ok(Continuation { start, history: Some(history) });
    }
    if server.timeline != end.timeline || server.lsn < end.lsn {
        return Err(Error::Refused(format!("its WAL ends at {server}, and the log at {end}")));
    }
    let is_branch = last.kind == Kind::Timeline;
    if is_branch && connection.history(server.timeline).await?.as_bytes() != last.data {
        return Err(Error::Refused(format!("its timeline {} has another history than the log's", end.timeline)));
    }

    // The end is read again, and after the slot: a running receiver moves both.
    if !is_branch && connection.slot_position().await? > Some(store.tail().await?.1.end().lsn) {
        return Err(Error::OtherLog("is beyond this log's end"));
    }
    compare(store, bounds, connection, end, is_branch.then_some(end)).await?;
    Ok(Continuation { start: end, history: None })
}

/// Returns where a recovered server has left the log's timeline. Fails unless that is after the last complete record.
async fn check_branch(store: &Store, bounds: Bounds, end: Position, history: &str) -> Result<u64> {
    let line = history.trim_end().lines().last().and_then(|line| line.strip_prefix(&format!("{}\t", end.timeline)));
    let Some(lsn) = line.and_then(|rest| parse_lsn(rest.split('\t').next()?)) else {
        return Err(Error::Refused(format!("it has not recovered from timeline {}", end.timeline)));
    };
    let mut rest = Records::new(Position { lsn, ..end }, async |start| segments::read(store, bounds, start).await);
    match rest.next().await {
        // The log may end within the padding after a segment switch.
        Ok(None) if lsn <= end.lsn || lsn == end.lsn.next_multiple_of(end.segment_bytes.into()) => Ok(lsn),
        Ok(_) | Err(Error::NoRecord(_) | Error::Truncated(_)) => {
            Err(Error::Refused(format!("its recovery ended at {}, and the log ends at {end}", lsn_text(lsn))))
        }
        Err(error) => Err(error),
    }
}

/// Compares the server's WAL with the log: from `end` back to the last position that was confirmed to this server,
/// as far as both have it. Positions alone prove nothing, since a copy of the primary reaches them too.
/// `branch` is the start of the server's timeline, if the log has no WAL of that timeline yet.
async fn compare(
    store: &Store,
    bounds: Bounds,
    connection: &mut Connection,
    end: Position,
    branch: Option<Position>,
) -> Result<()> {
    let confirmed = connection.slot_position().await?.filter(|lsn| *lsn <= end.lsn);
    let mut equal_from = end.lsn;
    loop {
        let start = Position { lsn: equal_from - 1, ..end }.segment_start();
        let logged = match segments::read(store, bounds, start).await {
            Err(Error::Truncated(_)) => break,
            logged => logged?,
        };
        let Some(logged) = logged.get(..(equal_from - start.lsn) as usize) else { break };
        let Some(served) = connection.read_wal(start, equal_from).await? else { break };
        if served != logged {
            return Err(Error::Refused(format!("its WAL differs from the log in the segment at {start}")));
        }
        equal_from = start.lsn;
        if confirmed.is_some_and(|lsn| lsn >= equal_from) {
            break;
        }
    }
    // If the last segment is finished, even the primary may have removed it. Then the evidence is the slot, which
    // no base backup has, or the timeline's history.
    if equal_from < end.lsn || confirmed.is_some() || branch.is_some_and(|start| start.lsn == start.segment_start().lsn)
    {
        return Ok(());
    }
    Err(Error::Refused(format!("it no longer has the WAL at the log's end, {end}")))
}

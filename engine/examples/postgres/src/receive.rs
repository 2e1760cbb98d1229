//! The standby: appends the WAL with an exclusive writer, and confirms each position once Synod has committed it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use synod::config::Retention;
use synod::error::Overload;
use synod::log::{Bounds, Commit, Writer};
use synod::{ErrorKind, Node};

use crate::backup::CATCH_UP;
use crate::replication::{Connection, Server, UNDEFINED_FILE};
use crate::rule::{self, Continuation};
use crate::wal::{Kind, Phase, Position, STATUS_TIMEOUT, Store, lsn_text};
use crate::{Error, MAKE_ROOM, RETRY, RUN_ARCHIVER, Result, invalid, synchronous};

const CREATE_SLOT: &str = "CREATE_REPLICATION_SLOT synod PHYSICAL RESERVE_WAL";
const SLOT_EXISTS: &str = "42710";
const SLOT_INVALIDATED: &str = "55000";
/// A rejected login, and a missing privilege.
const DENIED: [&str; 2] = ["28", "42501"];

#[derive(clap::Args)]
pub(crate) struct Primary {
    #[command(flatten)]
    server: Server,
    /// Also stream from a primary whose commits do not wait for Synod; its newest commits are lost with it
    #[arg(long)]
    allow_async: bool,
}

pub(crate) async fn run(store: &Store, primary: &Primary, node: Option<&Node>) -> Result<()> {
    tokio::select! {
        error = reconnect(store, primary, node) => Err(error),
        never = report_stalls(store) => match never {},
    }
}

async fn reconnect(store: &Store, primary: &Primary, node: Option<&Node>) -> Error {
    let (mut reported, mut has_logged_in) = (String::new(), false);
    loop {
        let Err(error) = async {
            let connection = Connection::open(&primary.server, "synod").await?;
            has_logged_in = true;
            attach(store, primary, connection, node).await
        }
        .await;
        if is_final(&error, has_logged_in) {
            return error;
        }
        if std::mem::replace(&mut reported, error.to_string()) != reported {
            eprintln!("waiting: {error}");
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// No commit returns without a receiver, so it retries after every error of PostgreSQL or Synod that may pass.
fn is_final(error: &Error, has_logged_in: bool) -> bool {
    use ErrorKind::*;
    let kind = match error {
        Error::Io(_) | Error::Recovering | Error::Outdated => return false,
        Error::Postgres { code, .. } => {
            return [UNDEFINED_FILE, SLOT_INVALIDATED].contains(&&**code)
                || !has_logged_in && DENIED.iter().any(|class| code.starts_with(class));
        }
        Error::Log(error) => error.kind(),
        Error::Read(error) => error.kind(),
        Error::Client(error) => error.kind(),
        _ => return true,
    };
    matches!(kind, Fenced | Sealed | NotFound | Denied | NeedsUpgrade | Refused | TooLarge | Invalid)
}

/// Says why commits wait. The writer itself waits silently through any outage.
async fn report_stalls(store: &Store) -> Infallible {
    let mut reported = None;
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let stall = match store.log.with_timeout(STATUS_TIMEOUT).bounds().await {
            Err(error) => Some(format!("commits and a shutdown need a quorum of Synod ({error}): see `synod status`")),
            Ok(_) => match store.overload().await {
                Ok(Some(_)) if is_archive_stalled(store).await => {
                    Some(format!("the log is full of WAL that its archive lacks: {RUN_ARCHIVER}"))
                }
                Ok(Some(Overload::Log)) => Some(format!("the log is full: {MAKE_ROOM}")),
                Ok(other) => other.map(|why| format!("{why}: run `synod-postgres truncate` with a new base backup")),
                Err(_) => continue,
            },
        };
        match &stall {
            _ if stall == reported => {}
            Some(why) => eprintln!("waiting: {why}"),
            None => eprintln!("the log takes WAL again"),
        }
        reported = stall;
    }
}

async fn is_archive_stalled(store: &Store) -> bool {
    let log = store.log_at_leader().await.ok().flatten();
    log.is_some_and(|log| log.backup.lag_seconds > Some(CATCH_UP.as_secs()))
}

async fn attach(
    store: &Store,
    primary: &Primary,
    mut connection: Connection,
    node: Option<&Node>,
) -> Result<Infallible> {
    // The check comes before the writer, so that a refused server does not fence the primary.
    let seen = store.log.bounds().await?;
    let next = rule::check(store, seen, &mut connection).await?;
    if !primary.allow_async {
        synchronous::check(&mut connection).await?;
    }
    if seen.next_index == 1 {
        // The rule refuses a slot beside an empty log, so an interrupted first attempt must leave none.
        connection.query("CREATE_REPLICATION_SLOT synod TEMPORARY PHYSICAL RESERVE_WAL", None).await?;
    } else {
        connection.query(CREATE_SLOT, Some(SLOT_EXISTS)).await?;
    }
    if next.history.is_some() {
        store.cluster.client().set_retention(store.group, Retention::UntilTrimmed)?;
    }
    tokio::select! {
        ended = take_over_at(node, store, connection, seen, next) => ended,
        error = synchronous::watch(&primary.server), if !primary.allow_async => Err(error),
    }
}

/// Takes the log over on this thread, or on a shard of `node`. Dropping the future ends the stream.
async fn take_over_at(
    node: Option<&Node>,
    store: &Store,
    connection: Connection,
    seen: Bounds,
    next: Continuation,
) -> Result<Infallible> {
    let Some(node) = node.map(Node::handle) else { return take_over(store, connection, seen, next).await };

    // On the group's shard, a commit wakes no other thread of this process.
    let ((socket, resume), (mut end, ended), store) =
        (connection.detach()?, tokio::sync::oneshot::channel(), store.clone());
    node.serve_on_shard(node.shard_of(store.group), socket, async move |socket| {
        tokio::select! {
            biased;
            ended = take_over(&store, resume(socket), seen, next) => drop(end.send(ended)),
            () = end.closed() => {}
        }
    })
    .map_err(std::io::Error::other)?;
    ended.await.map_err(|_| invalid("the node has stopped"))?
}

async fn take_over(store: &Store, mut connection: Connection, seen: Bounds, next: Continuation) -> Result<Infallible> {
    let (log, is_first) = (store.log.with_timeout(Duration::MAX), seen.next_index == 1);
    let phase = if next.history.is_some() && !is_first { Phase::Recovery } else { Phase::Streaming };
    let mut writer = phase.enter(&log, log.exclusive_writer_after(seen).await?).await?;
    // The previous writer is fenced now, so the next check sees the log's final end.
    if writer.opened_at().next_index != seen.next_index {
        return Err(Error::Outdated);
    }
    let Continuation { start, history } = next;
    if let Some(history) = history {
        writer.append(&start.entry(Kind::Timeline, history.as_bytes())).await?.await?;
        writer = Phase::Streaming.enter(&log, writer).await?;
    }
    if is_first {
        connection.query("DROP_REPLICATION_SLOT synod", None).await?;
        connection.query(CREATE_SLOT, None).await?;
    }
    let from = format!("{} TIMELINE {}", lsn_text(start.lsn), start.timeline);
    let report = format!("streaming from {from}, as the writer of epoch {}", writer.opened_at().writer_epoch);
    // This may be a shard's thread, which must not wait for stderr.
    std::thread::Builder::new().spawn(move || eprintln!("{report}"))?;
    connection.start(&format!("START_REPLICATION SLOT synod PHYSICAL {from}")).await?;
    let ended = stream(connection, &mut writer, start).await;
    // Only this writer learns of a fence that a full log could not record.
    writer.flush().await?;
    ended
}

async fn stream(mut connection: Connection, writer: &mut Writer, mut next: Position) -> Result<Infallible> {
    let (mut commits, mut flushed) = (VecDeque::new(), next.lsn);
    loop {
        connection.confirm(flushed).await?;
        loop {
            tokio::select! {
                // Clients wait for a confirmation, so it goes before further WAL.
                biased;
                lsn = committed(&mut commits) => break flushed = lsn?,
                wal = connection.next_wal() => {
                    let Some((lsn, data)) = wal? else {
                        // A server that shuts down repeats its keepalive until all WAL is confirmed. Without a
                        // response, it gives up after `wal_sender_timeout`.
                        if commits.is_empty() { break } else { continue }
                    };
                    if lsn != next.lsn {
                        return Err(invalid(format_args!("the stream has a gap at {}", lsn_text(next.lsn))));
                    }
                    let commit = writer.append(&next.entry(Kind::Wal, &data)).await?;
                    next.lsn += data.len() as u64;
                    commits.push_back((commit, next.lsn));
                }
            }
        }
    }
}

/// Waits for the next commit, and returns the end of all WAL that is committed by then.
fn committed(commits: &mut VecDeque<(Commit, u64)>) -> impl Future<Output = Result<u64>> {
    poll_fn(|context| {
        let mut flushed = Poll::Pending;
        while let Some((commit, end)) = commits.front_mut()
            && Pin::new(commit).poll(context)?.is_ready()
        {
            flushed = Poll::Ready(Ok(*end));
            commits.pop_front();
        }
        flushed
    })
}

//! The standby: appends the WAL with an exclusive writer, and confirms each position once Synod has committed it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use synod::config::Retention;
use synod::log::{Bounds, Commit, Writer};
use synod::{ErrorKind, Node};

use crate::replication::{Connection, Server};
use crate::wal::{Entry, Kind, Position, Store, lsn_text, parse_lsn};
use crate::{Error, Result, invalid};

const UNDEFINED_SETTING: &str = "42704";
const SLOT_EXISTS: &str = "42710";
/// The server is starting or stopping, or an earlier connection still has the slot.
const TRANSIENT: [&str; 2] = ["57", "55006"];

pub(crate) async fn run(store: &Store, server: &Server, node: Option<&Node>) -> Result<()> {
    let mut reported = String::new();
    loop {
        let Err(error) = connect_and_stream(store, server, node).await;
        match &error {
            Error::Io(_) | Error::Recovering => {}
            Error::Postgres { code, .. } if TRANSIENT.iter().any(|class| code.starts_with(class)) => {}
            Error::Log(error) if is_transient(error.kind()) => {}
            Error::Read(error) if is_transient(error.kind()) => {}
            Error::Client(error) if is_transient(error.kind()) => {}
            _ => return Err(error),
        }
        if std::mem::replace(&mut reported, error.to_string()) != reported {
            eprintln!("waiting: {error}");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn is_transient(kind: ErrorKind) -> bool {
    use ErrorKind::*;
    matches!(kind, Unreachable | Disconnected | Unavailable | Overloaded)
}

async fn connect_and_stream(store: &Store, server: &Server, node: Option<&Node>) -> Result<Infallible> {
    let mut connection = Connection::open(server).await?;
    // This check keeps a deposed primary from fencing its successor. The one in `take_over` sees the log's final end.
    let seen = store.log.bounds().await?;
    let last = store.last(seen).await?;
    check(last.as_ref(), identify(&mut connection).await?)?;
    connection.query("CREATE_REPLICATION_SLOT synod PHYSICAL RESERVE_WAL", Some(SLOT_EXISTS)).await?;
    if last.is_none_or(|last| last.kind == Kind::Fence) {
        store.cluster.client().set_retention(store.group, Retention::UntilTrimmed)?;
    }
    let Some(node) = node.map(Node::handle) else { return take_over(store, connection, seen).await };

    // On the group's shard, a commit wakes no other thread of this process.
    let ((socket, resume), (end, ended), store) =
        (connection.detach()?, tokio::sync::oneshot::channel(), store.clone());
    node.serve_on_shard(node.shard_of(store.group), socket, async move |socket| {
        let _ = end.send(take_over(&store, resume(socket), seen).await);
    })
    .map_err(invalid)?;
    ended.await.map_err(|_| invalid("the node has stopped"))?
}

async fn take_over(store: &Store, mut connection: Connection, seen: Bounds) -> Result<Infallible> {
    let mut writer = store.log.with_timeout(Duration::MAX).exclusive_writer_after(seen).await?;
    let (last, primary) = (store.last(writer.opened_at()).await?, identify(&mut connection).await?);
    check(last.as_ref(), primary)?;

    let start = match last {
        Some(last) if last.kind != Kind::Fence => last.end(),
        last => {
            let (start, history) = timeline_start(&mut connection, primary, last).await?;
            writer.append(&start.entry(Kind::Timeline, history.as_bytes())).await?.await?;
            start
        }
    };
    let from = format!("{} TIMELINE {}", lsn_text(start.lsn), start.timeline);
    let report = format!("streaming from {from}, as the writer of epoch {}", writer.opened_at().writer_epoch);
    // This may be a shard's thread, which must not wait for stderr.
    std::thread::Builder::new().spawn(move || eprintln!("{report}"))?;
    connection.start(&format!("START_REPLICATION SLOT synod PHYSICAL {from}")).await?;
    stream(connection, writer, start).await
}

async fn stream(mut connection: Connection, mut writer: Writer, mut next: Position) -> Result<Infallible> {
    let (mut commits, mut flushed) = (VecDeque::new(), next.lsn);
    loop {
        connection.confirm(flushed).await?;
        loop {
            tokio::select! {
                // Clients wait for a confirmation, so it goes before further WAL.
                biased;
                lsn = committed(&mut commits) => break flushed = lsn?,
                wal = connection.next_wal() => {
                    let Some((lsn, data)) = wal? else { break };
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

/// Fails unless this server may continue a log that ends with `last`.
fn check(last: Option<&Entry>, primary: Position) -> Result<()> {
    let Some((kind, end)) = last.map(|last| (last.kind, last.end())) else { return Ok(()) };
    end.check_system(primary.system)?;
    match kind {
        _ if primary.generation != end.generation => {
            Err(Error::Deposed { server: primary.generation, log: end.generation })
        }
        Kind::Fence if primary.timeline <= end.timeline => Err(Error::Recovering),
        Kind::Fence => Ok(()),
        _ if primary.timeline == end.timeline && primary.lsn >= end.lsn => Ok(()),
        _ => Err(invalid("this server's WAL does not continue the log: a new primary must come from `recover`")),
    }
}

async fn identify(connection: &mut Connection) -> Result<Position> {
    let system = connection.query("IDENTIFY_SYSTEM", None).await?;
    let segment = connection.query("SHOW wal_segment_size", None).await?.concat().replace("1GB", "1024MB");
    let generation = connection.query("SHOW synod.generation", Some(UNDEFINED_SETTING)).await?;
    let parse = || {
        let [system, timeline, lsn] = system.first_chunk()?;
        Some(Position {
            system: system.parse().ok()?,
            generation: generation.first().map_or(Ok(0), |number| number.parse()).ok()?,
            segment_bytes: segment.strip_suffix("MB")?.parse::<u32>().ok()? << 20,
            timeline: timeline.parse().ok()?,
            lsn: parse_lsn(lsn)?,
        })
    };
    parse().ok_or_else(|| {
        invalid(format_args!("PostgreSQL's identity is unexpected: {system:?} {segment} {generation:?}"))
    })
}

/// Where the log takes up the primary's timeline, and that timeline's history file.
async fn timeline_start(
    connection: &mut Connection,
    primary: Position,
    fence: Option<Entry>,
) -> Result<(Position, String)> {
    let history = match primary.timeline {
        1 => String::new(),
        timeline => connection.query(&format!("TIMELINE_HISTORY {timeline}"), None).await?.pop().unwrap_or_default(),
    };
    let Some(Entry { start: end, .. }) = fence else { return Ok((primary.segment_start(), history)) };
    let branch = history.trim_end().lines().last().and_then(|line| line.strip_prefix(&format!("{}\t", end.timeline)));
    let lsn = branch.and_then(|rest| parse_lsn(rest.split('\t').next()?));
    let lsn =
        lsn.ok_or_else(|| invalid(format_args!("this server has not recovered from timeline {}", end.timeline)))?;
    Ok((Position { lsn, ..primary }, history))
}

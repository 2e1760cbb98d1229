//! Reads: at the local replica if there is one, or else at a remote replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use synod::{Consistency, GroupId, ReadError};

use super::batcher::BATCH_COMMANDS_TARGET;
use super::requests::{Query, local, query_any};
use super::{Cluster, LOCKED_PAUSE, LOCKED_TOO_LONG, TIMEOUT, batcher};
use crate::machine::reads::{self, Reads};
use crate::machine::{Machine, Usage};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, slices};

/// The replies to a client's first reads, and the reads deferred because of a locked key or the reply size limit.
pub(crate) type Progress = (Vec<u8>, Reads);

/// Executes the reads of several clients in one query.
pub(super) async fn batch(
    cluster: &Arc<Cluster>,
    group: GroupId,
    mut clients: Vec<(Reads, Protocol)>,
    is_stale: bool,
) -> Result<Vec<Progress>, Error> {
    if cluster.topology.is_local(group) {
        // The engine drops the closure if the replica has just left this node, so the closure must not own the reads.
        let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
        let shared = Arc::new(std::sync::Mutex::new(clients));
        let now_ms = cluster.clock.now_ms();
        let take = |shared: &std::sync::Mutex<Vec<_>>| std::mem::take(&mut *shared.lock().expect("no holder panics"));
        let for_query = Arc::clone(&shared);
        let read = move |machine: &Machine| reads::execute(machine, now_ms, take(&for_query));
        match cluster.handle.query(group, consistency, TIMEOUT, read).await {
            Ok(progress) => return Ok(progress),
            Err(ReadError::UnknownGroup(_) | ReadError::Moving) => clients = take(&shared),
            Err(error) => return Err(Error::coded("CLUSTERDOWN", error)),
        }
    }
    Box::pin(query_any(cluster, group, Query::Read { clients, is_stale })).await
}

/// Executes at least the first of a client's reads. That read fails with `TRYAGAIN` if its key stays locked.
pub(crate) async fn at_least_one(
    cluster: &Arc<Cluster>,
    group: GroupId,
    mut reads: Reads,
    protocol: Protocol,
    is_stale: bool,
) -> Result<Progress, Error> {
    let count = reads.len();
    let mut locked_since = None;
    loop {
        let (replies, rest) = if is_stale || count >= BATCH_COMMANDS_TARGET {
            batch(cluster, group, vec![(reads, protocol)], is_stale).await?.pop().ok_or(Error::SYNTAX)?
        } else {
            batcher::read(cluster, group, reads, protocol).await?
        };
        reads = rest;
        if reads.len() < count {
            return Ok((replies, reads));
        }
        if locked_since.get_or_insert_with(Instant::now).elapsed() > TIMEOUT {
            reads.skip(1);
            return Ok((Reply::from(LOCKED_TOO_LONG).encoded(protocol), reads));
        }
        cluster.runtime.sleep(LOCKED_PAUSE).await;
    }
}

pub(crate) async fn one(
    cluster: &Arc<Cluster>,
    group: GroupId,
    argv: &[&[u8]],
    is_stale: bool,
) -> Result<Reply, Error> {
    let mut reads = Reads::default();
    reads.push(argv);
    match Reply::read(&at_least_one(cluster, group, reads, Protocol::Two, is_stale).await?.0) {
        Some((Reply::Error(error), _)) => Err(Error(error.into())),
        reply => reply.map(|(reply, _)| reply).ok_or(Error::new("ERR a group has given no reply")),
    }
}

/// Executes one read-only command, and also returns the version of its first key.
pub(crate) async fn with_version(cluster: &Arc<Cluster>, group: GroupId, argv: Strings) -> Result<(Reply, u64), Error> {
    let begin = Instant::now();
    while begin.elapsed() < TIMEOUT {
        let argv = argv.clone();
        let now_ms = cluster.clock.now_ms();
        let read = if cluster.topology.is_local(group) {
            local(cluster, group, false, move |machine| machine.read_with_version(&slices(&argv), now_ms)).await?
        } else {
            let read: Option<(Vec<u8>, u64)> = query_any(cluster, group, Query::ReadWithVersion(argv)).await?;
            read.and_then(|(reply, version)| Some((Reply::read(&reply)?.0, version)))
        };
        match read {
            Some(read) => return Ok(read),
            None => cluster.runtime.sleep(LOCKED_PAUSE).await,
        }
    }
    Err(LOCKED_TOO_LONG)
}

/// The current [version](Machine::version) of each key.
pub(crate) async fn versions(cluster: &Arc<Cluster>, keys: &[&[u8]]) -> Result<BTreeMap<Vec<u8>, u64>, Error> {
    let mut all = BTreeMap::new();
    for (group, keys) in cluster.by_group(keys.iter().copied()) {
        let versions: Vec<u64> = query_any(cluster, group, Query::Versions(keys.clone())).await?;
        all.extend(keys.into_iter().zip(versions));
    }
    Ok(all)
}

/// The current total usage of this node's replicas.
pub(crate) async fn usage(cluster: &Cluster) -> Usage {
    let groups = (1..=cluster.groups()).filter(|group| cluster.topology.has_copy(*group));
    let queries: Vec<_> = groups.map(|group| local(cluster, group, true, Machine::usage)).collect();
    Usage::total(join_all(queries).await.into_iter().flatten())
}

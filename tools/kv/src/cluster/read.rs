//! Reads: at the local replica if there is one, or else at a remote replica.
//!
//! Invariant: no read sees a key after its deadline. A stale read just misses the key. A linearizable read first commits
//! an entry that expires the key, so that no later read or write on any node finds it again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use synod::{Consistency, GroupId, ReadError};

use super::batcher::BATCH_COMMANDS_TARGET;
use super::requests::{Query, local, query_any, unreadable};
use super::{Cluster, LOCKED_PAUSE, LOCKED_TOO_LONG, TIMEOUT, batcher, write};
use crate::machine::reads::{self, EXPIRY_NOT_LOGGED, Reads};
use crate::machine::{Machine, Usage};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, slices};
use crate::store::AsOf;

/// The replies to a client's first reads, and the reads deferred because of a locked key or the reply size limit.
pub(crate) type Progress = (Vec<u8>, Reads);

/// Runs `read` on this node's replica, with the cluster time. If the result is ahead of the log, advances the group's
/// time and reads again. The second result is ahead only if that has failed.
async fn at_cluster_time<T: Send + 'static>(
    cluster: &Arc<Cluster>,
    group: GroupId,
    consistency: Consistency,
    read: impl Fn(&Machine, u64) -> AsOf<T> + Clone + Send + 'static,
) -> Result<AsOf<T>, ReadError> {
    let query = move |now_ms| {
        let read = read.clone();
        cluster.handle.query(group, consistency, TIMEOUT, move |machine: &Machine| read(machine, now_ms))
    };
    let now_ms = cluster.clock.now_ms();
    let first = query(now_ms).await?;
    if !first.is_ahead_of_log || Box::pin(advance_time(cluster, group)).await.is_err() {
        return Ok(first);
    }
    // Not a later time, by which further keys may have expired. The first vote on the clocks may have set it back.
    query(now_ms.min(cluster.clock.now_ms())).await
}

/// Commits an entry that has no effect but its timestamp.
async fn advance_time(cluster: &Arc<Cluster>, group: GroupId) -> Result<(), Error> {
    let entry = Machine::entry(&[b"dbsize"], Protocol::Two);
    write::wait_writable(cluster, &entry, Instant::now()).await?;
    write::once(cluster, group, entry).await?;
    Ok(())
}

/// A linearizable read of keys on this node's replica.
pub(super) async fn keys_here<T: Send + 'static>(
    cluster: Arc<Cluster>,
    group: GroupId,
    read: impl Fn(&Machine) -> T + Clone + Send + 'static,
) -> Result<T, Error> {
    let read = move |machine: &Machine, now_ms| machine.as_of(now_ms, &read);
    let read = at_cluster_time(&cluster, group, Consistency::Linearizable, read).await.map_err(unreadable)?;
    if read.is_ahead_of_log { Err(EXPIRY_NOT_LOGGED) } else { Ok(read.value) }
}

/// Executes the reads of several clients on this node's replica.
pub(super) async fn batch_here(
    cluster: &Arc<Cluster>,
    group: GroupId,
    clients: Arc<Vec<(Reads, Protocol)>>,
    is_stale: bool,
) -> Result<Vec<Progress>, ReadError> {
    let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
    let read = move |machine: &Machine, now_ms| reads::execute(machine, now_ms, is_stale, &clients);
    Ok(at_cluster_time(cluster, group, consistency, read).await?.value)
}

/// Executes the reads of several clients in one query.
pub(super) async fn batch(
    cluster: &Arc<Cluster>,
    group: GroupId,
    clients: Vec<(Reads, Protocol)>,
    is_stale: bool,
) -> Result<Vec<Progress>, Error> {
    let clients = Arc::new(clients);
    if cluster.topology.is_local(group) {
        match batch_here(cluster, group, Arc::clone(&clients), is_stale).await {
            // The replica has just left this node.
            Err(ReadError::UnknownGroup(_) | ReadError::Moving) => {}
            result => return result.map_err(unreadable),
        }
    }
    Box::pin(query_any(cluster, group, Query::Read { clients: Arc::unwrap_or_clone(clients), is_stale })).await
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
            return Ok((Reply::from(LOCKED_TOO_LONG).encoded(protocol), reads.after(1)));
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
        let read = if cluster.topology.is_local(group) {
            keys_here(Arc::clone(cluster), group, move |machine| machine.read_with_version(&slices(&argv))).await?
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

//! Commands over the whole keyspace, such as `KEYS`, `SCAN` and `FLUSHALL`.
//!
//! As in Redis Cluster, a server lists and counts only its own [slots](super::view): clients query every primary.

use synod::GroupId;

use super::session::Session;
use crate::cluster::{random, read, write};
use crate::command::Command;
use crate::machine::Machine;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::{Error, number};

pub(super) async fn execute(session: &Session, command: &Command, argv: &[&[u8]]) -> Result<Reply, Error> {
    let cluster = &session.cluster;
    if command.writes() {
        let entry = Machine::entry(argv, Protocol::Two);
        for group in 1..=cluster.groups() {
            write::wait_writable(cluster, &entry, std::time::Instant::now()).await?;
            if let Some((error @ Reply::Error(_), _)) = Reply::read(&write::execute(cluster, group, &entry).await?) {
                return Ok(error);
            }
        }
        return Ok(Reply::OK);
    }
    let groups = session.view().own_groups();
    if command.name == "scan" {
        return scan(session, &groups, argv).await;
    }
    let mut all = Vec::new();
    for group in groups {
        all.push(read::one(cluster, group, argv, session.allows_stale).await?);
    }
    Ok(match command.name {
        "dbsize" => {
            Reply::Whole(all.iter().map(|reply| if let Reply::Whole(count) = reply { *count } else { 0 }).sum())
        }
        "keys" => Reply::List(
            all.into_iter().flat_map(|reply| if let Reply::List(keys) = reply { keys } else { Vec::new() }).collect(),
        ),
        _ => {
            all.retain(|key| *key != Reply::Nothing);
            if all.is_empty() { Reply::Nothing } else { all.swap_remove(random() as usize % all.len()) }
        }
    })
}

/// Scans the groups in sequence. A cursor's upper 32 bits are a hash slot, which identifies the group.
async fn scan(session: &Session, groups: &[GroupId], argv: &[&[u8]]) -> Result<Reply, Error> {
    let cluster = &session.cluster;
    let cursor = number::integer(argv[1])
        .and_then(|cursor| u64::try_from(cursor).ok())
        .ok_or(Error::new("ERR invalid cursor"))?;
    let mut later = groups.iter().filter(|group| u64::from(cluster.slots_of(**group).end) > cursor >> 32);
    let Some(group) = later.next() else { return Ok(Reply::List(vec![Reply::text("0"), Reply::List(Vec::new())])) };
    let mut reply = read::one(cluster, *group, argv, session.allows_stale).await?;
    if let Reply::List(parts) = &mut reply
        && let Some(cursor) = parts.first_mut().filter(|cursor| **cursor == Reply::text("0"))
        && let Some(next) = later.next()
    {
        *cursor = Reply::text(&(u64::from(cluster.slots_of(*next).start) << 32).to_string());
    }
    Ok(reply)
}

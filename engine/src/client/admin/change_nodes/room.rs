//! Checks that a new node has room for all that it gets, before any vote or replica changes hands.
//!
//! A registered node copies every group that is not placed, so those fit if it has them all and still takes writes. The
//! placed groups are counted against the room that it then reports.

use std::sync::OnceLock;
use std::time::Duration;

use super::job::{Attempt, Job, Outcome};
use super::moves;
use super::steps::{Goal, lag};
use crate::api::error::{Error, ErrorKind};
use crate::api::limits::MIB;
use crate::api::outcome::{GroupId, NodeId, Overload};
use crate::client::retry::Deadline;
use crate::client::{CONNECT_TIMEOUT, Client};
use crate::protocol::log_requests::LogInfo;

/// A node that copies fast is full for moments, until it has reclaimed or allocated a segment.
const FULL_SECONDS: u64 = 5;
/// A node reports its room twice a second, but one of release 0.1.3 never does.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The limit at which a replica has no room, and whether that has lasted.
fn limit(log: &LogInfo) -> Option<(&'static str, bool)> {
    let (what, seconds) = log.refuses?;
    let limit = match what {
        Overload::Log => "within `wal_mib_max`",
        Overload::Index => "within `index_mib`",
        Overload::Disk => "on its disk",
        _ => return None,
    };
    Some((limit, seconds >= FULL_SECONDS))
}

/// Refuses the change once the node has been full for long enough.
fn no_room(client: &mut Client, node: NodeId, (limit, has_lasted): (&str, bool)) -> Attempt<()> {
    if !has_lasted {
        return Ok(Outcome::Waits(format!("node {node} has no room {limit}")));
    }
    let own = client.logs(node, CONNECT_TIMEOUT)?;
    let mut needed = 0;
    for log in &own {
        let (leader, _) = client.leader(log.group)?;
        needed += client.log(leader, log.group, CONNECT_TIMEOUT)?.map_or(0, |log| log.bytes);
    }
    let text = format!(
        "the logs take {} MiB, and node {node} has no room {limit} with {} MiB of them, so it gets no more votes: give it \
         more room, trim the logs on all nodes, or remove it",
        needed.div_ceil(MIB),
        own.iter().map(|log| log.bytes).sum::<u64>().div_ceil(MIB)
    );
    Ok(Outcome::Refused(ErrorKind::Overloaded, text))
}

pub(super) fn await_copy(client: &mut Client, goal: Goal, group: GroupId, end: &OnceLock<u64>) -> Attempt<()> {
    let Some(node) = goal.newcomer() else { return Ok(Outcome::Done(())) };
    let (_, leader) = client.leader(group)?;
    // A group that is dropped and created again has a shorter log.
    let end = leader.next_index.min(*end.get_or_init(|| leader.next_index));
    let log = client.log(node, group, CONNECT_TIMEOUT)?;
    if log.is_some_and(|log| log.next_index >= end || log.backup.is_restoring) {
        return Ok(Outcome::Done(()));
    }
    match log.as_ref().and_then(limit) {
        Some(limit) => no_room(client, node, limit),
        None => {
            Ok(Outcome::Waits(lag(client, goal, group).unwrap_or_else(|| format!("node {node} has no replica yet"))))
        }
    }
}

/// If the leaders are full too, the new node is no worse than they are.
pub(super) fn check_writable(job: &Job<'_>, client: &Client, node: NodeId) -> Result<(), Error> {
    // A connection from before the registration may have no role: the node did not know the caller's yet.
    job.repeat(&mut client.connector().client(), None, |client| {
        for log in client.logs(node, CONNECT_TIMEOUT)? {
            let Some(own) = limit(&log) else { continue };
            let (leader, _) = client.leader(log.group)?;
            if client.log(leader, log.group, CONNECT_TIMEOUT)?.is_some_and(|log| limit(&log).is_none()) {
                return no_room(client, node, own);
            }
        }
        Ok(Outcome::Done(()))
    })
}

pub(super) fn check_moves(job: &Job<'_>, client: &mut Client, goal: Goal, node: NodeId) -> Result<(), Error> {
    let report_due = Deadline::after(REPORT_TIMEOUT);
    let layout = job.repeat(client, None, |client| {
        let layout = client.current_layout()?;
        if layout.room.is_empty() || layout.room.free.contains_key(&node) || report_due.has_passed() {
            return Ok(Outcome::Done(layout));
        }
        Ok(Outcome::Waits(format!("node {node} has yet to report its room")))
    })?;
    let mut room = layout.room.clone();
    for step in moves(goal, &layout)? {
        let is_new = layout.group(step.group).is_some_and(|group| !group.is_on(node));
        if is_new && step.nodes.contains(&node) {
            if let Some(shortage) = room.shortage(step.group, node) {
                return Err(Error::new(ErrorKind::Overloaded, format!("group {} cannot move: {shortage}", step.group)));
            }
            room.book(step.group, node);
        }
    }
    Ok(())
}

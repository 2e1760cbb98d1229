//! Opens the store: determines how many groups share the hash slots.
//!
//! Group 1's log fixes the number permanently, so that all servers map a key to the same group. Groups missing from the
//! nodes' configs are then created as dynamic groups. No key is served until all groups exist, and no group is created
//! afterwards: a dropped group must not come back empty.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use synod::error::GroupError;
use synod::limits::GROUPS_MADE_MAX;
use synod::{GroupId, Handle};

use super::requests::{Query, query_any};
use super::runtime::block_on_while;
use super::{Cluster, RETRY_PAUSE, peers, write};
use crate::machine::Machine;
use crate::resp::reply::Reply;
use crate::store::layout::Layout;

/// The group whose log stores the layout.
const FIRST: GroupId = 1;
/// A step is retried after this timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns when the store is open, or the server stops. A new store gets `wanted` groups.
pub(super) fn run(cluster: &Arc<Cluster>, wanted: u64) {
    let mut logged = None;
    while !cluster.is_open() && !cluster.is_stopping() {
        match step(cluster, wanted) {
            Ok(Some(groups)) => {
                peers::refresh(cluster, groups, true);
                cluster.groups.get_or_init(|| groups);
                tracing::info!(groups, "the store is open");
            }
            Ok(None) => thread::park_timeout(RETRY_PAUSE),
            Err(why) => {
                if logged.replace(why.clone()).is_none_or(|before| before != why) {
                    tracing::error!(why, "cannot open the store with this number of groups");
                }
                thread::park_timeout(STEP_TIMEOUT);
            }
        }
    }
}

/// Blocks on `work` until the step timeout or shutdown. Uses no Tokio timer, because the runtime shuts down first.
fn wait<T>(cluster: &Cluster, work: impl Future<Output = T>) -> Option<T> {
    let begin = Instant::now();
    block_on_while(work, || begin.elapsed() < STEP_TIMEOUT && !cluster.is_stopping())
}

fn query<T: DeserializeOwned>(cluster: &Arc<Cluster>, group: GroupId, query: Query) -> Option<T> {
    wait(cluster, query_any(cluster, group, query))?.ok()
}

/// Takes one step towards opening the store. Returns the number of groups once the store can serve keys.
///
/// Fails if the store cannot use this number of groups. Waiting for a leader is not an error.
fn step(cluster: &Arc<Cluster>, wanted: u64) -> Result<Option<u64>, String> {
    let read_layout = |is_stale| query::<Layout>(cluster, FIRST, Query::Layout { is_stale });
    // A complete layout never changes, so a stale read is enough and needs no quorum.
    let known = read_layout(true).filter(|layout| layout.is_complete).or_else(|| read_layout(false));
    let Some(Layout { groups: decided, is_complete }) = known else { return Ok(None) };
    if is_complete {
        return Ok(Some(decided.into()));
    }
    let groups = if decided > 0 { decided.into() } else { wanted };
    let Ok(placement) = cluster.handle.layout() else { return Ok(None) };
    let missing: Vec<GroupId> = (FIRST..=groups).filter(|group| placement.group(*group).is_none()).collect();
    if decided > 0 && !missing.is_empty() {
        return create_groups(&cluster.handle, &missing).map(|()| None);
    }
    if missing.len() > GROUPS_MADE_MAX {
        return Err(format!("{} dynamic groups are needed, but the limit is {GROUPS_MADE_MAX}", missing.len()));
    }
    // Keys and locks may predate the layout entry. Adding groups would map them to other groups.
    peers::refresh(cluster, groups, true);
    for group in (FIRST..=groups).filter(|group| !missing.is_empty() && missing.binary_search(group).is_err()) {
        match query(cluster, group, Query::IsEmpty) {
            Some(true) => {}
            Some(false) => return Err(format!("cannot add groups: group {group} already has keys or locks")),
            None => return Ok(None),
        }
    }
    // Wait for the cluster clock, since the entry advances the group's time.
    let entry = Machine::layout_entry(Layout { groups: groups as u16, is_complete: missing.is_empty() });
    let response = cluster.clock.is_ready().then(|| wait(cluster, write::once(cluster, FIRST, entry))?.ok()).flatten();
    match response.as_deref().and_then(Reply::read) {
        Some((Reply::Error(why), _)) => Err(why.trim_start_matches("ERR ").to_owned()),
        _ => Ok(None),
    }
}

/// Creates the groups. Other nodes may be faster, and a later step tries again.
fn create_groups(handle: &Handle, groups: &[GroupId]) -> Result<(), String> {
    let creations: Vec<_> = groups.iter().map(|group| (group, handle.create_group(*group, STEP_TIMEOUT))).collect();
    for (group, creation) in creations {
        if let Err(error @ GroupError::TooMany) = creation.wait() {
            return Err(format!("cannot create group {group}: {error}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::reply::Protocol;
    use crate::store::slots::SLOTS;

    fn record(machine: &mut Machine, groups: u16, is_complete: bool) -> String {
        String::from_utf8(machine.execute(1, &Machine::layout_entry(Layout { groups, is_complete })).unwrap()).unwrap()
    }

    #[test]
    fn the_first_number_counts_and_only_its_groups_make_the_store_whole() {
        let mut machine = Machine::new(usize::MAX);
        for (groups, is_complete, expected) in [
            (0, true, (0, false)),
            (8, false, (8, false)),
            (2, true, (8, false)),
            (8, true, (8, true)),
            (8, false, (8, true)),
        ] {
            assert_eq!(record(&mut machine, groups, is_complete), "+OK\r\n");
            assert_eq!((machine.layout().groups, machine.layout().is_complete), expected);
        }
        assert_eq!(
            Machine::layout_entry(Layout { groups: 258, is_complete: true })[10..],
            *b"\x0c\0\0\0synod.groups\x03\0\0\0\x02\x01\x01"
        );
        assert_eq!(machine.execute(1, &Machine::layout_entry(Layout { groups: SLOTS + 1, is_complete: true })), None);
    }

    #[test]
    fn older_keys_are_not_divided_anew() {
        let mut machine = Machine::new(usize::MAX);
        // Hash slot 5061, which belongs to the second of four groups.
        machine.execute(1, &Machine::entry(&[b"set", b"bar", b"1"], Protocol::Two));
        assert_eq!(record(&mut machine, 4, false), "-ERR it has keys already, in fewer than 4 groups\r\n");
        assert_eq!(machine.layout(), Layout::default());
        assert_eq!(record(&mut machine, 3, true), "+OK\r\n");
    }
}

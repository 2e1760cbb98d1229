//! Checks that restored entries fit into the nodes' WALs. A restore that filled one would wait for good, and stop the
//! writes of the shard's other groups too.

use std::collections::BTreeMap;
use std::time::Duration;

use synod::client::Client;
use synod::{GroupId, NodeId};

use crate::error::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(5);

/// `needed` has the bytes of the groups that keep their entries until they are trimmed. Silent nodes are left out.
pub(super) fn check(client: &mut Client, needed: &BTreeMap<GroupId, u64>) -> Result<()> {
    if needed.is_empty() {
        return Ok(());
    }
    let nodes = Vec::from_iter(client.connector().members.iter().map(|member| member.node));
    for node in nodes {
        check_node(client, node, needed)?;
    }
    Ok(())
}

fn check_node(client: &mut Client, node: NodeId, needed: &BTreeMap<GroupId, u64>) -> Result<()> {
    let Ok(logs) = client.logs(node, TIMEOUT) else { return Ok(()) };
    let Ok(info) = client.info(node, TIMEOUT) else { return Ok(()) };
    let mut by_shard = BTreeMap::<Option<u32>, u64>::new();
    for log in logs {
        // A group with checkpoints reports no room: its log is trimmed as it grows.
        let (Some(bytes), Some(room)) = (needed.get(&log.group), log.room_bytes) else { continue };
        let shard = info.groups.iter().find(|group| group.group == log.group).map(|group| group.shard);
        let total = by_shard.entry(shard).or_default();
        *total += bytes;
        if *total > room {
            return Err(Error::refused(format_args!(
                "the restore needs {} MiB in a WAL of node {node}, which has room for {} MiB; nothing was restored; \
                 raise `wal_mib_max`, trim other groups, or restore into another cluster; a group that had a window fits \
                 with --window",
                total.div_ceil(1 << 20),
                room >> 20
            )));
        }
    }
    Ok(())
}

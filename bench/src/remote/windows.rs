//! Keeps a run from costing other groups their entries.
//!
//! The groups of a shard share its room for retention windows, so the run's groups shorten all other windows. By how much
//! depends on settings that differ between nodes and can change, so no number of entries counts as safe.
//!
//! Invariant: the run's groups exist only while no other group is known to have entries that depend on its window. The
//! groups of other runs do not count: several generators may load one cluster, and each reports its own trimmed entries.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, Weak};

use synod::client::log_requests::LogInfo;
use synod::client::protocol::GroupInfoV1;
use synod::client::{Client, ClientError, Connector};
use synod::config::Retention;
use synod::{GroupId, NodeId};

use super::groups::run_of;
use super::nodes::Nodes;
use super::watcher::pause;
use super::{QUERY_TIMEOUT, RemoteError};

/// The most groups that a message names.
const NAMED_MAX: usize = 8;

/// Groups that could lose entries to the run.
#[derive(Debug, Clone)]
pub struct AtRisk(BTreeSet<GroupId>);

impl fmt::Display for AtRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<_> = self.0.iter().take(NAMED_MAX).map(GroupId::to_string).collect();
        let noun = if named.len() == 1 { "group" } else { "groups" };
        write!(f, "{noun} {}", named.join(", "))?;
        match self.0.len() - named.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// Refuses a run unless the other groups are known to have nothing to lose.
pub(super) fn check(nodes: &Nodes) -> Result<(), RemoteError> {
    let mut client = nodes.cluster.client();
    let (mut at_risk, mut replicas) = (BTreeSet::new(), Vec::new());
    for member in &nodes.cluster.members {
        let listed = client.info(member.node, QUERY_TIMEOUT).map_err(RemoteError::WindowsUnknown)?.groups;
        at_risk.extend(groups_at_risk(&mut client, member.node, &listed).map_err(RemoteError::WindowsUnknown)?);
        replicas.extend(listed);
    }
    if !at_risk.is_empty() {
        return Err(RemoteError::ShortensWindows(AtRisk(at_risk)));
    }
    if nodes.are_all_up() {
        return Ok(());
    }
    // A node that is down may have another default policy, so only an empty group is safe there.
    let layout = client.layout(nodes.cluster.members[0].node, QUERY_TIMEOUT).map_err(RemoteError::WindowsUnknown)?;
    let mut unknown: BTreeSet<_> =
        layout.groups.iter().filter(|placed| !placed.is_dropped()).map(|placed| placed.group).collect();
    for replica in replicas.iter().filter(|replica| !replica.witness) {
        unknown.remove(&replica.group);
    }
    unknown.retain(|group| run_of(*group).is_none());
    unknown.extend(other_groups_with_entries(&replicas));
    if unknown.is_empty() { Ok(()) } else { Err(RemoteError::WindowsUnseen(AtRisk(unknown))) }
}

/// Does `work` while it watches all nodes. Another thread calls `on_risk` as soon as a group is at risk, even while `work`
/// waits for a node.
pub(super) fn guard<T>(cluster: &Connector, on_risk: impl FnOnce(AtRisk) + Send, work: impl FnOnce() -> T) -> T {
    let (risks, found) = channel();
    std::thread::scope(|scope| {
        // Dropping the guard closes the channel, also after a panic in `work`.
        let guard = Arc::new(Guard { cluster: cluster.clone(), watched: Mutex::default(), risks });
        for member in &cluster.members {
            guard.watch(member.node);
        }
        scope.spawn(move || found.recv().map(on_risk));
        work()
    })
}

/// Has a thread for each node, so that a node that hangs delays no other. Nothing waits for these threads.
struct Guard {
    cluster: Connector,
    watched: Mutex<BTreeSet<NodeId>>,
    risks: Sender<AtRisk>,
}

impl Guard {
    fn watch(self: &Arc<Self>, node: NodeId) {
        if self.watched.lock().expect("no holder panics").insert(node) {
            let (guard, client) = (Arc::downgrade(self), self.cluster.client());
            std::thread::spawn(move || watch(&guard, client, node));
        }
    }
}

/// Polls a node until the guard is gone. A node that does not respond is asked again, since it may return.
fn watch(guard: &Weak<Guard>, mut client: Client, node: NodeId) {
    loop {
        let replicas = client.info(node, QUERY_TIMEOUT).map(|info| info.groups).unwrap_or_default();
        let at_risk = groups_at_risk(&mut client, node, &replicas).unwrap_or_default();
        if !at_risk.is_empty() {
            if let Some(guard) = guard.upgrade() {
                // Only the first risk is received.
                let _ = guard.risks.send(AtRisk(at_risk));
            }
            return;
        }
        // Nodes may join during the run.
        let peers = client.peers(node, QUERY_TIMEOUT).unwrap_or_default();
        let Some(guard) = guard.upgrade() else { return };
        for peer in peers {
            guard.watch(peer.node);
        }
        drop(guard);
        std::thread::sleep(pause(replicas.len()));
    }
}

/// The groups among a node's `replicas` whose entries depend on their window.
fn groups_at_risk(
    client: &mut Client,
    node: NodeId,
    replicas: &[GroupInfoV1],
) -> Result<BTreeSet<GroupId>, ClientError> {
    let mut groups = other_groups_with_entries(replicas);
    if groups.is_empty() {
        return Ok(groups);
    }
    let logs = client.logs(node, QUERY_TIMEOUT)?;
    for log in logs.iter().filter(|log| !depends_on_window(log)) {
        groups.remove(&log.group);
    }
    Ok(groups)
}

fn other_groups_with_entries(replicas: &[GroupInfoV1]) -> BTreeSet<GroupId> {
    let with_entries = replicas.iter().filter(|replica| !replica.witness && replica.first_index < replica.next_index);
    with_entries.map(|replica| replica.group).filter(|group| run_of(*group).is_none()).collect()
}

/// Whether a log has entries that only its window keeps.
fn depends_on_window(log: &LogInfo) -> bool {
    // A node reports no room for a group whose checkpoints replace its entries.
    let takes_checkpoints = log.has_machine && log.room_bytes.is_none();
    log.first_index < log.next_index && log.keep != Some(Retention::UntilTrimmed) && !takes_checkpoints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_names_the_first_groups() {
        assert_eq!(AtRisk([7].into()).to_string(), "group 7");
        assert_eq!(AtRisk((1..=10).collect()).to_string(), "groups 1, 2, 3, 4, 5, 6, 7, 8 and 2 more");
    }
}

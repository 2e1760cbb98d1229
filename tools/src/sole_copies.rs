//! Refuses the commands that would delete entries that only one node has.
//!
//! A new replica cannot copy a log across damage that no replica can repair, so it begins after the damage. The group's
//! leader never completes a move that deletes the damaged replica; this check says so before the move begins. And while a
//! replica is damaged, a node that is down may have the only good copy.

use std::collections::BTreeMap;
use std::time::Duration;

use synod::client::log_requests::LogInfo;
use synod::client::{Client, ClientError};
use synod::placement::{NodeLayout, Replicas};
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::placement;

const TIMEOUT: Duration = Duration::from_secs(5);

struct SoleCopy {
    /// The damaged replicas that have the entries. A group rarely has more than one.
    holders: Vec<NodeId>,
    /// Where the group's other logs begin; `None` if there are none.
    others_begin: Option<u64>,
}

/// A replica whose records are not repaired yet.
struct Damage {
    node: NodeId,
    /// The group's nodes that are down, and so could not be asked for a good copy.
    unasked: Vec<NodeId>,
}

pub(crate) struct SoleCopies {
    /// The groups in which damaged replicas have earlier entries than all others.
    copies: BTreeMap<GroupId, SoleCopy>,
    damaged: BTreeMap<GroupId, Damage>,
}

impl SoleCopy {
    /// Finds a group's sole copy in the logs of the nodes that are up.
    fn find(logs: &[(NodeId, LogInfo)]) -> Option<Self> {
        if let Some((holders, before)) = recorded_copy(logs) {
            return Some(Self { holders, others_begin: Some(before) });
        }
        // The group may have no other replica yet.
        let (node, earliest) = logs.iter().min_by_key(|(_, log)| log.first_index)?;
        let others_begin = logs.iter().filter(|(other, _)| other != node).map(|(_, log)| log.first_index).min();
        // A state machine's checkpoint has the effect of the earlier entries.
        let is_needed = is_damaged(earliest) && !earliest.has_machine;
        if is_needed && others_begin != Some(earliest.first_index) {
            return Some(Self { holders: vec![*node], others_begin });
        }
        None
    }
}

impl SoleCopies {
    /// Asks the nodes that are up. They know of a stopped node's sole copy too.
    pub(crate) fn find(client: &mut Client) -> Result<Self, ToolError> {
        let mut by_group = BTreeMap::<GroupId, Vec<(NodeId, LogInfo)>>::new();
        let mut down = Vec::new();
        let layout = client.current_layout()?;
        for node in layout.nodes.iter().filter(|node| !node.witness) {
            let Some(logs) = logs_of(client, node)? else {
                down.push(node.node);
                continue;
            };
            for log in logs {
                by_group.entry(log.group).or_default().push((node.node, log));
            }
        }
        let mut found = Self { copies: BTreeMap::new(), damaged: BTreeMap::new() };
        for (group, logs) in by_group {
            if let Some(copy) = SoleCopy::find(&logs) {
                found.copies.insert(group, copy);
            }
            if let Some((node, _)) = logs.iter().find(|(_, log)| is_damaged(log)) {
                // A group that is not placed has a replica on every node, also on one without a vote.
                let mut unasked = down.clone();
                if let Some(placed) = layout.groups.iter().find(|of| of.group == group && of.policy.is_some()) {
                    unasked.retain(|node| placed.nodes.contains(node) || placed.leaving.contains(node));
                }
                found.damaged.insert(group, Damage { node: *node, unasked });
            }
        }
        Ok(found)
    }

    /// Fails if a node has any sole copy.
    pub(crate) fn check_node(&self, leaving: NodeId) -> Result<(), ToolError> {
        for group in self.copies.keys().chain(self.damaged.keys()) {
            self.check(*group, |node| node != leaving)?;
        }
        Ok(())
    }

    /// Fails if a group would migrate without its damaged replica, which has no vote until the group returns.
    pub(crate) fn check_migration(&self, client: &mut Client, group: GroupId, to_shard: u32) -> Result<(), ToolError> {
        let (node, remedy) = match (self.copies.get(&group), self.damaged.get(&group)) {
            (Some(SoleCopy { holders, others_begin: Some(before) }), _) => {
                (holders[0], describe(group, holders[0], *before))
            }
            (_, Some(&Damage { node, .. })) => (
                node,
                format!("wait for the repair, or follow the error of `synod tail --node {node} --group {group}`"),
            ),
            _ => return Ok(()),
        };
        // The other replicas may return to the damaged one.
        let groups = client.info(node, TIMEOUT).map(|info| info.groups).unwrap_or_default();
        if groups.iter().any(|info| info.group == group && info.shard == to_shard) {
            return Ok(());
        }
        Err(ToolError::Failed(format!(
            "group {group} cannot change its shard while its replica on node {node} has damaged records: {remedy}"
        )))
    }

    /// Fails if a move to `replicas` may take a group off the node with its sole copy.
    pub(crate) fn check_move(&self, client: &mut Client, group: GroupId, replicas: &Replicas) -> Result<(), ToolError> {
        if let Replicas::Nodes(nodes) = replicas {
            return self.check(group, |node| nodes.contains(&node));
        }
        if !self.copies.contains_key(&group) && !self.damaged.contains_key(&group) {
            return Ok(());
        }
        let mut holders = client.current_layout()?.nodes;
        if let Some(layout) = placement::placed(client, group) {
            holders.retain(|holder| layout.nodes.contains(&holder.node));
        }
        self.check(group, |node| is_chosen_again(node, &holders, replicas)).map_err(|error| {
            ToolError::Failed(format!("{error}. To keep that node's replica, list the node in --nodes"))
        })
    }

    /// Fails unless a group's sole copy, if it has one, is on a node that `stays`.
    pub(crate) fn check(&self, group: GroupId, stays: impl Fn(NodeId) -> bool) -> Result<(), ToolError> {
        if let Some(SoleCopy { holders, others_begin }) = self.copies.get(&group)
            && let Some(&node) = holders.iter().find(|node| !stays(**node))
        {
            let text = match others_begin {
                Some(before) => describe(group, holders[0], *before),
                None => format!(
                    "its log has damaged records, which no new replica can copy. First place the group on node {node} and \
                     on the new nodes"
                ),
            };
            return Err(ToolError::Failed(format!("group {group} cannot leave node {node}: {text}")));
        }
        if let Some(Damage { node: damaged, unasked }) = self.damaged.get(&group)
            && let Some(node) = unasked.iter().find(|node| !stays(**node))
        {
            return Err(ToolError::Failed(format!(
                "group {group} cannot leave node {node}, which is down and may have the only good copy of node {damaged}'s \
                 damaged records. Start node {node}; if its data is lost, start it after `synod init --replace`"
            )));
        }
        Ok(())
    }
}

fn is_damaged(log: &LogInfo) -> bool {
    log.health.damaged
}

/// The sole copy that a group's logs report: at least one holder, and the index before which it has the entries.
pub(crate) fn recorded_copy(logs: &[(NodeId, LogInfo)]) -> Option<(Vec<NodeId>, u64)> {
    let (recorded, before) = logs.iter().find_map(|(_, log)| log.sole_copy)?;
    let mut holders = holders(recorded, before, logs.iter().map(|(node, log)| (*node, log.first_index)));
    // The group's leader waits for the recorded node even if that has lost the entries.
    if !holders.contains(&recorded) {
        holders.push(recorded);
    }
    Some((holders, before))
}

/// The nodes with the entries before an index, given where the logs of the nodes that are up begin. A group reports only one
/// `recorded` holder, which comes first unless it has lost the entries.
pub(crate) fn holders(recorded: NodeId, before: u64, starts: impl Iterator<Item = (NodeId, u64)>) -> Vec<NodeId> {
    let mut holders = vec![recorded];
    for (node, first_index) in starts {
        if before <= first_index {
            holders.retain(|holder| *holder != node);
        } else if node != recorded {
            holders.push(node);
        }
    }
    holders
}

/// `None` if the node is down.
fn logs_of(client: &mut Client, node: &NodeLayout) -> Result<Option<Vec<LogInfo>>, ToolError> {
    if !node.up {
        return Ok(None);
    }
    match client.logs(node.node, TIMEOUT) {
        Ok(logs) => Ok(Some(logs)),
        Err(ClientError::Connection { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether the catalog is sure to choose `node` again. It prefers the `holders` of a group's replicas to other nodes, but
/// may drop any holder that it has no room for.
fn is_chosen_again(node: NodeId, holders: &[NodeLayout], replicas: &Replicas) -> bool {
    let Some(holder) = holders.iter().find(|holder| holder.node == node && holder.obstacle().is_none()) else {
        return false;
    };
    let holders_in_zone = holders.iter().filter(|other| other.shares_zone(holder)).count();
    match replicas {
        Replicas::Copies(copies) => holders_in_zone == 1 && holders.len() <= *copies,
        Replicas::Zones(zones) => {
            holders_in_zone <= zones.iter().filter(|zone| holder.zone.as_ref() == Some(zone)).count()
        }
        _ => false,
    }
}

/// Says that only `node` has a group's entries before an index, and how to save them and give them up.
pub(crate) fn describe(group: GroupId, node: NodeId, before: u64) -> String {
    format!(
        "only node {node} has the entries of group {group} before index {before}, on both sides of its damaged records. \
         Save them with `synod tail --node {node} --group {group}`; after each damaged record, continue with --from \
         the index that the error names. Then drop the readers that are behind, and give the entries up with `synod trim \
         --node {node} --group {group} --before {before}`. If node {node} is lost, trim another node instead. If the \
         damage has been repaired, see \"Sole copies\" in docs/internals/recovery.md"
    )
}

/// Says that a sole copy is gone, because its node has a new WAL.
pub(crate) fn describe_loss(group: GroupId, node: NodeId, before: u64) -> String {
    format!(
        "no running replica has the entries of group {group} before index {before}: only the earlier data directory of \
         node {node} had them. If you still have it, `synod repair --damaged-too` on a copy makes them readable. Start \
         all stopped nodes, in case one has them too; then accept the loss with `synod \
         trim --node {node} --group {group} --before {before}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_lost_only_if_no_log_begins_before_them() {
        let holders = |starts: &[(NodeId, u64)]| holders(2, 81, starts.iter().copied());
        assert_eq!(holders(&[(1, 81), (3, 81)]), [2], "the recorded node is down");
        assert_eq!(holders(&[(1, 1), (2, 1), (3, 81)]), [2, 1]);
        assert_eq!(holders(&[(1, 1), (2, 81), (3, 81)]), [1]);
        assert_eq!(holders(&[(1, 81), (2, 81), (3, 81)]), [0; 0]);
    }
}

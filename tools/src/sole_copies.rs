//! Refuses the commands that would delete entries that only one node has.
//!
//! A new replica cannot copy a log across damage that no replica can repair, so it begins after the damage. The group's
//! leader never completes a move that deletes the damaged replica; this check says so before the move begins.

use std::collections::BTreeMap;
use std::time::Duration;

use synod::client::{Client, ClientError};
use synod::placement::{NodeLayout, Replicas};
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::placement;

const TIMEOUT: Duration = Duration::from_secs(5);

struct SoleCopy {
    node: NodeId,
    /// Where the group's other logs begin; `None` if there are none.
    others_begin: Option<u64>,
}

/// The groups in which a damaged replica has earlier entries than all others.
pub(crate) struct SoleCopies(BTreeMap<GroupId, SoleCopy>);

impl SoleCopies {
    /// Asks the nodes that are up. They know of a stopped node's sole copy too.
    pub(crate) fn find(client: &mut Client) -> Result<Self, ToolError> {
        let mut starts = BTreeMap::<GroupId, Vec<_>>::new();
        let mut found = BTreeMap::new();
        for node in client.current_layout()?.nodes.iter().filter(|node| node.up && !node.witness) {
            let logs = match client.logs(node.node, TIMEOUT) {
                Ok(logs) => logs,
                Err(ClientError::Connection { .. }) => continue,
                Err(error) => return Err(error.into()),
            };
            for log in logs {
                if let Some((node, before)) = log.sole_copy {
                    found.insert(log.group, SoleCopy { node, others_begin: Some(before) });
                }
                // A state machine's checkpoint has the effect of the earlier entries.
                let is_damaged = log.health.is_some_and(|health| health.damaged) && log.has_machine != Some(true);
                starts.entry(log.group).or_default().push((log.first_index, is_damaged, node.node));
            }
        }
        // The group may have no other replica yet, or the nodes may run an earlier release.
        for (group, mut starts) in starts {
            starts.sort_unstable();
            let (first_index, is_damaged, node) = starts[0];
            let others_begin = starts.get(1).map(|(index, ..)| *index);
            if is_damaged && others_begin != Some(first_index) {
                found.insert(group, SoleCopy { node, others_begin });
            }
        }
        Ok(Self(found))
    }

    /// Fails if a node has any sole copy.
    pub(crate) fn check_node(&self, leaving: NodeId) -> Result<(), ToolError> {
        self.0.keys().try_for_each(|group| self.check(*group, |node| node != leaving))
    }

    /// Fails if a move to `replicas` may take a group off the node with its sole copy.
    pub(crate) fn check_move(&self, client: &mut Client, group: GroupId, replicas: &Replicas) -> Result<(), ToolError> {
        if let Replicas::Nodes(nodes) = replicas {
            return self.check(group, |node| nodes.contains(&node));
        }
        let Some(copy) = self.0.get(&group) else { return Ok(()) };
        let mut holders = client.current_layout()?.nodes;
        if let Some(layout) = placement::placed(client, group) {
            holders.retain(|holder| layout.nodes.contains(&holder.node));
        }
        self.check(group, |node| is_chosen_again(node, &holders, replicas)).map_err(|error| {
            ToolError::Failed(format!("{error}. To keep the replica on node {}, list that node in --nodes", copy.node))
        })
    }

    /// Fails unless a group's sole copy, if it has one, is on a node that `stays`.
    pub(crate) fn check(&self, group: GroupId, stays: impl Fn(NodeId) -> bool) -> Result<(), ToolError> {
        let Some(SoleCopy { node, others_begin }) = self.0.get(&group).filter(|copy| !stays(copy.node)) else {
            return Ok(());
        };
        let text = match others_begin {
            Some(before) => describe(group, *node, *before),
            None => format!(
                "its log has damaged records, which no new replica can copy. First place the group on node {node} and \
                 on the new nodes"
            ),
        };
        Err(ToolError::Failed(format!("group {group} cannot leave node {node}: {text}")))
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
         --node {node} --group {group} --before {before}`. If node {node} is lost, trim another node instead"
    )
}

/// Says that a sole copy is gone, because its node has a new WAL.
pub(crate) fn describe_loss(group: GroupId, node: NodeId, before: u64) -> String {
    format!(
        "no replica has the entries of group {group} before index {before}: only the earlier data directory of \
         node {node} had them. If you still have it, `synod repair --damaged-too` on a copy makes them readable. Accept the loss with `synod \
         trim --node {node} --group {group} --before {before}`"
    )
}

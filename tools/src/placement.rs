//! Placement helpers shared by several commands: flags, locating replicas, and waiting for a replica move.

use std::time::{Duration, Instant};

use synod::client::{Client, Connector};
use synod::placement::{GroupLayout, Replicas};
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::holes::{SilentCopies, needed_copies};
use crate::room::with_full_nodes;

/// The polling interval for a replica move.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
#[group(id = "where", multiple = false)]
pub(crate) struct Where {
    /// Place N replicas, each in a different zone
    #[arg(long, value_name = "N")]
    copies: Option<usize>,
    /// Place one replica in each of these zones
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    zones: Option<Vec<String>>,
    /// Place replicas on exactly these nodes; the first is the preferred leader
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = |text: &str| text.trim().parse::<NodeId>())]
    nodes: Option<Vec<NodeId>>,
}

impl Where {
    pub(crate) fn replicas(&self) -> Option<Replicas> {
        let zones = self.zones.as_ref().map(|zones| zones.iter().map(|zone| zone.trim().to_owned()).collect());
        self.copies.map(Replicas::Copies).or(zones.map(Replicas::Zones)).or(self.nodes.clone().map(Replicas::Nodes))
    }
}

/// Formats node ids for messages.
pub(crate) fn list(nodes: &[NodeId]) -> String {
    if nodes.is_empty() { "none".into() } else { nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ") }
}

/// A group's layout, if the group is known to be placed on specific nodes.
pub(crate) fn placed(client: &mut Client, group: GroupId) -> Option<GroupLayout> {
    client.locate(group).ok()?.filter(|layout| layout.policy.is_some())
}

/// The nodes that have a replica of a group.
pub(crate) fn holders(cluster: &Connector, group: GroupId) -> Vec<NodeId> {
    let all = || cluster.members.iter().map(|member| member.node).collect();
    placed(&mut cluster.client(), group).map_or_else(all, |layout| [layout.nodes, layout.leaving].concat())
}

/// A group's layout, once the replica move to placement `version` or later is complete.
pub(crate) fn moved(client: &mut Client, group: GroupId, version: u64) -> Option<GroupLayout> {
    placed(client, group).filter(|layout| layout.version >= version && !layout.moving)
}

/// Waits until a group's replica move to placement `version` or later is complete.
pub(crate) fn wait(
    client: &mut Client,
    (group, version): (GroupId, u64),
    limit: Duration,
    mut copies: SilentCopies,
) -> Result<GroupLayout, ToolError> {
    let start = Instant::now();
    while start.elapsed() < limit {
        if let Some(layout) = moved(client, group, version) {
            return Ok(layout);
        }
        if let Some(obstacle) = copies.obstacle(client, group)? {
            return Err(ToolError::Failed(format!("group {group} cannot finish its move: {obstacle}")));
        }
        std::thread::sleep(PAUSE);
    }
    Err(still_moving(client, group))
}

pub(crate) fn still_moving(client: &mut Client, group: GroupId) -> ToolError {
    let condition = match needed_copies(client, group).first() {
        Some((node, copy)) => format!("and waits because {copy}, which node {node} lacks"),
        None => "while a quorum of its voters and all its new nodes are up".into(),
    };
    let text = format!(
        "group {group} is still moving; the move continues in the background {condition}: see `synod status --placement`"
    );
    with_full_nodes(client, group, ToolError::Failed(text))
}

//! What the commands share that concern the nodes of a group: flags, finding those nodes, and waiting for a move.

use std::time::{Duration, Instant};

use synod::client::{Client, Connector};
use synod::placement::{GroupLayout, Replicas};
use synod::{GroupId, NodeId};

use crate::error::ToolError;

/// The pause between two looks at a move.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// Where a group should be.
#[derive(clap::Args)]
#[group(id = "where", multiple = false)]
pub(crate) struct Where {
    /// On so many nodes, each in another zone
    #[arg(long, value_name = "N")]
    copies: Option<usize>,
    /// One copy in each of these zones
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    zones: Option<Vec<String>>,
    /// On exactly these nodes; the first leads when it can
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = |text: &str| text.trim().parse::<NodeId>())]
    nodes: Option<Vec<NodeId>>,
}

impl Where {
    pub(crate) fn replicas(&self) -> Option<Replicas> {
        let zones = self.zones.as_ref().map(|zones| zones.iter().map(|zone| zone.trim().to_owned()).collect());
        self.copies.map(Replicas::Copies).or(zones.map(Replicas::Zones)).or(self.nodes.clone().map(Replicas::Nodes))
    }
}

/// Nodes in words.
pub(crate) fn list(nodes: &[NodeId]) -> String {
    if nodes.is_empty() { "none".into() } else { nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ") }
}

/// Where a group is, if it is known to be on chosen nodes.
pub(crate) fn placed(client: &mut Client, group: GroupId) -> Option<GroupLayout> {
    client.locate(group).ok()?.filter(|of| of.policy.is_some())
}

/// The nodes that have a group.
pub(crate) fn holders(cluster: &Connector, group: GroupId) -> Vec<NodeId> {
    let all = || cluster.members.iter().map(|member| member.node).collect();
    placed(&mut cluster.client(), group).map_or_else(all, |of| [of.nodes, of.leaving].concat())
}

/// Where a group is once the order of this version is carried out; `None` until then.
pub(crate) fn moved(client: &mut Client, group: GroupId, version: u64) -> Option<GroupLayout> {
    placed(client, group).filter(|of| of.version >= version && !of.moving)
}

/// Waits until the order of this version is carried out.
pub(crate) fn wait(
    client: &mut Client,
    (group, version): (GroupId, u64),
    limit: Duration,
) -> Result<GroupLayout, ToolError> {
    let start = Instant::now();
    while start.elapsed() < limit {
        if let Some(layout) = moved(client, group, version) {
            return Ok(layout);
        }
        std::thread::sleep(PAUSE);
    }
    Err(still_moving(group))
}

pub(crate) fn still_moving(group: GroupId) -> ToolError {
    ToolError::Failed(format!(
        "group {group} is still moving, which goes on without this command while a quorum of its voters and all its new \
         nodes are up: see `synod status --placement`"
    ))
}

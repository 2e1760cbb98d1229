//! Sets the nodes' drain flags in the catalogs, and reverts them if the command fails.

use std::time::Duration;

use synod::NodeId;
use synod::client::{Client, ClientError};
use synod::placement::{Layout, PlacementCommand};

use crate::error::ToolError;
use crate::retry::{may_have_taken_effect, retry_unknown};

/// The timeout for reverting each drain flag.
const UNDO_TIMEOUT: Duration = Duration::from_secs(10);

/// One node's drain flag in one catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
struct DrainFlag {
    directory: u64,
    node: NodeId,
    drained: bool,
}

/// The drain flags that this command has or may have changed, oldest first.
#[derive(Default)]
pub(super) struct DrainFlags(Vec<DrainFlag>);

impl DrainFlags {
    /// Sets a node's flag in all catalogs. `before` is the current layout, and `planned` the one that the plan assumes:
    /// the drain is rejected if another node was drained concurrently.
    pub(super) fn set(
        &mut self,
        client: &mut Client,
        (before, planned): (&Layout, &Layout),
        (node, drained): (NodeId, bool),
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let is_change = before.node(node).is_some_and(|entry| entry.drained != drained);
        for directory in 0..planned.directories {
            let order = match directory == 0 && drained {
                true => PlacementCommand::DrainBeside { directory, node, drained: drained_nodes(planned) },
                false => PlacementCommand::Drain { directory, node, drained },
            };
            let mut may_be_set = false;
            let outcome = retry_unknown(timeout, None, || {
                let outcome = client.place_replicas(&order);
                may_be_set |= outcome.as_ref().err().is_none_or(may_have_taken_effect);
                outcome
            });
            let flag = DrainFlag { directory, node, drained };
            if may_be_set && is_change && !self.0.contains(&flag) {
                self.0.push(flag);
            }
            outcome?;
        }
        Ok(())
    }

    /// Reverts all drain flags, and appends the result to `error`.
    pub(super) fn undo(self, client: &mut Client, error: ToolError) -> ToolError {
        if self.0.is_empty() {
            return error;
        }
        client.set_timeout(UNDO_TIMEOUT);
        let mut left = Vec::new();
        for DrainFlag { directory, node, drained } in self.0.into_iter().rev() {
            let order = PlacementCommand::Drain { directory, node, drained: !drained };
            let remedy = format!("`synod balance --{} {node}`", if drained { "undrain" } else { "drain" });
            if retry_unknown(UNDO_TIMEOUT, None, || client.place_replicas(&order)).is_err() && !left.contains(&remedy) {
                left.push(remedy);
            }
        }
        ToolError::Failed(match left.is_empty() {
            true => format!("{error}. The same nodes are drained as before this command"),
            false => format!("{error}. This command could not revert its drain flags: run {}", left.join(" and ")),
        })
    }
}

pub(super) fn drained_nodes(layout: &Layout) -> Vec<NodeId> {
    layout.nodes.iter().filter(|entry| entry.drained).map(|entry| entry.node).collect()
}

//! The marks that `--drain` and `--undrain` set in the directories, and how a command that fails takes them back.

use std::time::Duration;

use synod::NodeId;
use synod::client::{Client, ClientError};
use synod::placement::{Layout, Order};

use crate::error::ToolError;
use crate::orders::{insist, may_have_taken_effect};

/// How long a command that has failed tries to take each mark back.
const UNDO_TIMEOUT: Duration = Duration::from_secs(10);

/// One node's mark in one directory.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Mark {
    directory: u64,
    node: NodeId,
    drained: bool,
}

/// The marks that a command has changed, or may have, oldest first.
#[derive(Default)]
pub(super) struct Marks(Vec<Mark>);

impl Marks {
    /// Marks a node in all directories. `before` is the layout as it was found, and `planned` the one that the plan is for:
    /// a drain is refused if another node was drained meanwhile.
    pub(super) fn set(
        &mut self,
        client: &mut Client,
        (before, planned): (&Layout, &Layout),
        (node, drained): (NodeId, bool),
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let is_change = before.node(node).is_some_and(|of| of.drained != drained);
        for directory in 0..planned.directories {
            let plain = Order::Drain { directory, node, drained };
            let mut order = match directory == 0 && drained {
                true => Order::DrainBeside { directory, node, drained: drained_nodes(planned) },
                false => plain.clone(),
            };
            let mut may_be_set = false;
            let outcome = insist(timeout, None, || {
                let mut outcome = client.place(&order);
                if outcome.as_ref().is_err_and(ClientError::is_older_release) && order != plain {
                    order = plain.clone();
                    outcome = client.place(&order);
                }
                may_be_set |= outcome.as_ref().err().is_none_or(may_have_taken_effect);
                outcome
            });
            let mark = Mark { directory, node, drained };
            if may_be_set && is_change && !self.0.contains(&mark) {
                self.0.push(mark);
            }
            outcome?;
        }
        Ok(())
    }

    /// Takes all marks back, and adds to the error what became of them.
    pub(super) fn undo(self, client: &mut Client, error: ToolError) -> ToolError {
        if self.0.is_empty() {
            return error;
        }
        client.set_timeout(UNDO_TIMEOUT);
        let mut left = Vec::new();
        for Mark { directory, node, drained } in self.0.into_iter().rev() {
            let order = Order::Drain { directory, node, drained: !drained };
            let cure = format!("`synod balance --{} {node}`", if drained { "undrain" } else { "drain" });
            if insist(UNDO_TIMEOUT, None, || client.place(&order)).is_err() && !left.contains(&cure) {
                left.push(cure);
            }
        }
        ToolError::Failed(match left.is_empty() {
            true => format!("{error}. The same nodes are drained as before this command"),
            false => format!("{error}. This command could not take its marks back: run {}", left.join(" and ")),
        })
    }
}

pub(super) fn drained_nodes(layout: &Layout) -> Vec<NodeId> {
    layout.nodes.iter().filter(|of| of.drained).map(|of| of.node).collect()
}

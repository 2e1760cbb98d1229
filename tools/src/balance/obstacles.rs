//! The groups that cannot move. A drain moves the others first, and then fails with a list of these.

use std::collections::BTreeMap;

use synod::GroupId;
use synod::placement::{Layout, Plan};

use crate::error::ToolError;
use crate::placement::list;

/// The limit on the groups that an error names for one reason.
const NAMED_MAX: usize = 100;

/// The groups whose moves have stalled, each with a reason that a layout does not show.
#[derive(Default)]
pub(super) struct Stalled(BTreeMap<GroupId, String>);

impl Stalled {
    pub(super) fn add(&mut self, group: GroupId, reason: String) {
        self.0.insert(group, reason);
    }

    /// Takes these groups out of a layout, so that no plan moves them or waits for them.
    pub(super) fn leave_out(&self, layout: &mut Layout) {
        layout.groups.retain(|entry| !self.0.contains_key(&entry.group));
    }

    /// Fails if a group has stalled, or if the plan has an obstacle.
    pub(super) fn check(&self, plan: &Plan) -> Result<(), ToolError> {
        let mut by_reason = BTreeMap::<&str, Vec<GroupId>>::new();
        for (group, reason) in &plan.obstacles {
            by_reason.entry(reason).or_default().push(*group);
        }
        for (group, reason) in &self.0 {
            by_reason.entry(reason).or_default().push(*group);
        }
        if by_reason.is_empty() {
            return Ok(());
        }
        let parts = by_reason.iter().map(|(reason, groups)| format!("{} cannot move: {reason}", name(groups)));
        Err(ToolError::Failed(Vec::from_iter(parts).join("; ")))
    }
}

/// Whether a plan takes a replica off a drained node.
pub(super) fn advances_drain(layout: &Layout, plan: &Plan) -> bool {
    let is_drained = |node: &u64| layout.node(*node).is_some_and(|entry| entry.drained);
    let mut moved = plan.moves.iter().filter_map(|step| layout.group(step.group));
    moved.any(|entry| entry.nodes.iter().any(is_drained))
}

fn name(groups: &[GroupId]) -> String {
    match groups.len() {
        1 => format!("group {}", groups[0]),
        ..=NAMED_MAX => format!("groups {}", list(groups)),
        count => format!("groups {} and {} more", list(&groups[..NAMED_MAX]), count - NAMED_MAX),
    }
}

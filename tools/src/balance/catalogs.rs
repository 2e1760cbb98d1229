//! Moves the votes of the catalogs: off drained nodes, and out of zones that have more than their share.

use synod::NodeId;
use synod::admin::{MembershipChange, catalog_group};
use synod::client::Client;
use synod::placement::{Layout, NodeLayout};

use super::{RETRIES, SAMPLING_PERIOD};
use crate::error::ToolError;
use crate::placement::list;
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

/// Whether the groups' replicas are where they belong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Groups {
    /// A drain can still fail, so only the nodes that are down or full lose their votes.
    Moving,
    Settled,
}

/// Changes the voters of all catalogs.
pub(super) fn move_votes(client: &mut Client, layout: &Layout, groups: Groups) -> Result<(), ToolError> {
    (0..layout.directories).try_for_each(|number| move_votes_of(client, layout, number, groups))
}

/// Prints the changes that [`move_votes`] would make in the end.
pub(super) fn show_plan(client: &mut Client, layout: &Layout) -> Result<(), ToolError> {
    for number in 0..layout.directories {
        let before = client.membership(catalog_group(number))?.voters;
        let after = final_voters(layout, before.clone());
        if after != before {
            say(format_args!("directory {number}: {} -> {}\n", list(&before), list(&after)));
        }
    }
    Ok(())
}

fn move_votes_of(client: &mut Client, layout: &Layout, number: u64, groups: Groups) -> Result<(), ToolError> {
    let directory = catalog_group(number);
    let _waiting = Waiting::new(client.connector(), WaitFor::Leader(directory), "to change the voters");
    let (mut failures, mut version) = (0, None);
    loop {
        let now = client.membership(directory)?;
        if version.replace(now.version) != Some(now.version) {
            failures = 0;
        }
        let change = match next_step(layout, &now.voters, groups) {
            Some(Step { old, new: Some(new) }) => MembershipChange::Replace(old, new),
            Some(Step { old, new: None }) => MembershipChange::Remove(old),
            None => return Ok(()),
        };
        match client.change_membership(directory, now.version, change) {
            Ok(next) => say(format_args!("directory {number}: {} -> {}\n", list(&now.voters), list(&next.voters))),
            // The catalog's leader or membership version may have changed since it was read.
            Err(_) if failures < RETRIES => {
                failures += 1;
                std::thread::sleep(SAMPLING_PERIOD);
            }
            Err(error) => return Err(ToolError::Failed(format!("directory {number}: {error}"))),
        }
    }
}

/// A node gives up its vote, to a successor if there is one.
struct Step {
    old: NodeId,
    new: Option<NodeId>,
}

fn next_step(layout: &Layout, voter_ids: &[NodeId], groups: Groups) -> Option<Step> {
    let voters = Vec::from_iter(voter_ids.iter().filter_map(|node| layout.node(*node)));
    let others_in_zone = |node: &NodeLayout| {
        voters.iter().filter(|voter| voter.node != node.node && !voter.drained && voter.shares_zone(node)).count()
    };
    let successor = |old: &NodeLayout| {
        let may_vote = |node: &&NodeLayout| {
            node.obstacle().is_none() && node.witness == old.witness && !voter_ids.contains(&node.node)
        };
        layout.nodes.iter().filter(may_vote).min_by_key(|node| others_in_zone(node))
    };

    let drained = voters.iter().filter(|node| node.drained && (groups == Groups::Settled || !node.up || node.full));
    if let Some(old) = drained.min_by_key(|node| node.up) {
        return Some(Step { old: old.node, new: successor(old).map(|new| new.node) });
    }
    if groups == Groups::Moving || voters.iter().any(|voter| !voter.up) {
        return None;
    }
    // Each such step lowers the number of voter pairs that share a zone, so the steps end.
    voters.iter().rev().find_map(|old| {
        let new = successor(old).filter(|new| others_in_zone(new) < others_in_zone(old))?;
        Some(Step { old: old.node, new: Some(new.node) })
    })
}

fn final_voters(layout: &Layout, mut voters: Vec<NodeId>) -> Vec<NodeId> {
    while let Some(Step { old, new }) = next_step(layout, &voters, Groups::Settled) {
        voters.retain(|voter| *voter != old);
        voters.extend(new);
        voters.sort_unstable();
    }
    voters
}

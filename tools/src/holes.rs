//! Explains the entries that replicas lack, and the moves that wait for them. The nodes decide whether a copy may go.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use synod::admin::{Hole, HoleState, NeededCopy};
use synod::client::Client;
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::placement::placed;
use crate::terminal::complain;

const TIMEOUT: Duration = Duration::from_secs(2);
/// A leaving node that is up reports its entries well within this time.
const SILENCE: Duration = Duration::from_secs(6);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The limit on the ranges that a message lists.
const LISTED_MAX: usize = 5;

/// The holes of each replica that has some.
pub(crate) type Holes = BTreeMap<(NodeId, GroupId), Vec<Hole>>;

/// One message for each group with lost entries, and one for each replica that still expects entries.
pub(crate) fn describe(holes: &Holes) -> Vec<String> {
    let mut lost = BTreeMap::<GroupId, BTreeSet<(u64, u64)>>::new();
    let mut messages = Vec::new();
    for (&(node, group), holes) in holes {
        let (gone, expected): (Vec<&Hole>, _) = holes.iter().partition(|hole| hole.state == HoleState::Lost);
        for Hole { indexes, .. } in gone {
            lost.entry(group).or_default().insert((indexes.start, indexes.end));
        }
        let prospect = match expected.first().map(|hole| hole.state) {
            Some(HoleState::Awaits(holder)) => format!("only node {holder} may have a copy, and it does not report"),
            Some(HoleState::Filling(holder)) => format!("it is fetching a copy from node {holder}"),
            _ => continue,
        };
        let entries = name_entries(expected.iter().map(|hole| hole.indexes.clone()));
        messages.push(format!("node {node} lacks {entries} of group {group}: {prospect}"));
    }
    messages.extend(lost.into_iter().map(|(group, ranges)| {
        format!(
            "group {group} has lost {} to damage on every replica. Its other entries are intact, and replicated as usual: \
             see \"Lost entries\" in docs/operations.md",
            name_entries(ranges.into_iter().map(|(start, end)| start..end))
        )
    }));
    messages
}

fn name_entries(ranges: impl ExactSizeIterator<Item = Range<u64>>) -> String {
    let unlisted = ranges.len().saturating_sub(LISTED_MAX);
    let listed = Vec::from_iter(ranges.take(LISTED_MAX));
    let name = |Range { start, end }: &Range<u64>| {
        if start + 1 == *end { start.to_string() } else { format!("{start} to {}", end - 1) }
    };
    let noun = if matches!(&listed[..], [only] if only.start + 1 == only.end) { "entry" } else { "entries" };
    let rest = if unlisted > 0 { format!(", and {unlisted} more ranges") } else { String::new() };
    format!("{noun} {}{rest}", Vec::from_iter(listed.iter().map(name)).join(", "))
}

/// Lets the copy on node `leaving` go, whatever entries the replica on `node` lacks, and says which those are.
fn give_up(client: &mut Client, node: NodeId, group: GroupId, leaving: NodeId) -> Result<(), ToolError> {
    let holes = client.holes(node, group, TIMEOUT)?;
    let entries = name_entries(holes.into_iter().map(|hole| hole.indexes));
    complain(format_args!("giving up node {leaving}'s copy of group {group}, although node {node} lacks {entries}"));
    Ok(client.accept_loss(node, group, leaving, TIMEOUT)?)
}

/// Lets all copies on node `leaving` go.
pub(crate) fn give_up_node(client: &mut Client, leaving: NodeId) -> Result<(), ToolError> {
    for staying in client.current_layout()?.nodes.iter().filter(|entry| entry.up && entry.node != leaving) {
        for log in client.logs(staying.node, TIMEOUT)?.iter().filter(|log| log.missing > 0) {
            give_up(client, staying.node, log.group, leaving)?;
        }
    }
    Ok(())
}

/// The copies that a group's move waits for, each with the staying node that needs it.
pub(crate) fn needed_copies(client: &mut Client, group: GroupId) -> Vec<(NodeId, NeededCopy)> {
    let staying = placed(client, group).map(|layout| layout.nodes).unwrap_or_default();
    let needed_by = |node| Some((node, client.log(node, group, TIMEOUT).ok()??.needed_copy?));
    staying.into_iter().filter_map(needed_by).collect()
}

/// Finds the moves that wait for a node that is down, because it may have entries that a staying replica lacks.
#[derive(Default)]
pub(crate) struct SilentCopies {
    accepts_loss: bool,
    groups: BTreeMap<GroupId, Watch>,
}

struct Watch {
    checked: Instant,
    silent_since: Option<Instant>,
}

impl SilentCopies {
    pub(crate) fn new(accepts_loss: bool) -> Self {
        Self { accepts_loss, groups: BTreeMap::new() }
    }

    /// Call this repeatedly while a group moves. Returns why the move cannot complete, unless the loss is accepted.
    pub(crate) fn obstacle(&mut self, client: &mut Client, group: GroupId) -> Result<Option<String>, ToolError> {
        let watch = self.groups.entry(group).or_insert(Watch { checked: Instant::now(), silent_since: None });
        if watch.checked.elapsed() < CHECK_INTERVAL {
            return Ok(None);
        }
        let mut silent = needed_copies(client, group);
        silent.retain(|(_, copy)| !copy.has_reported);
        watch.checked = Instant::now();
        let Some(&(node, copy)) = silent.first() else {
            watch.silent_since = None;
            return Ok(None);
        };
        if watch.silent_since.get_or_insert(watch.checked).elapsed() < SILENCE {
            return Ok(None);
        }
        if !self.accepts_loss {
            return Ok(Some(format!(
                "{copy}, which node {node} lacks. Start node {}, and the move completes; if that node is lost, give its \
                 copy up with --accept-loss",
                copy.node
            )));
        }
        for (node, copy) in silent {
            give_up(client, node, group, copy.node)?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_lists_only_the_first_ranges() {
        assert_eq!(name_entries(std::iter::once(4..5)), "entry 4");
        assert_eq!(name_entries([4..5, 7..10].into_iter()), "entries 4, 7 to 9");
        let many = (1..9_u32).map(|tens| u64::from(tens) * 10).map(|start| start..start + 1);
        assert_eq!(name_entries(many), "entries 10, 20, 30, 40, 50, and 3 more ranges");
    }
}

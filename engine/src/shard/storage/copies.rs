//! A replica's retention floor and holdings, with which it asks [the rule](may_give_up) whether a copy may go.
//!
//! Invariants:
//! - Only a trim, a truncation, a window or a checkpoint moves the start of a log. Whatever else a replica lacks is a
//!   [hole](crate::state::holes) after that start. So each replica's start is a floor for all.
//! - The floor passes no reader, no archive's claim, and no entry that the state machine may need.

use std::ops::Range;

use crate::api::outcome::NodeId;
use crate::codec::wire::holes::{holdings_record, wanted_record};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::role::LogRole;
use crate::shard::peers::Peers;
use crate::state::apply::ApplyState;
use crate::state::holdings::{Holdings, Needed, RetentionFloor, may_give_up};
use crate::state::holes::entries_in;
use crate::state::peer_idx::PeerIdx;
use crate::state::ranges::IndexRanges;

impl Group {
    /// The index before which this replica or another has trimmed the log, or was told to.
    fn trimmed_index(&self) -> u64 {
        self.first_index().max(self.released_index()).max(self.retention.peers.floor())
    }

    pub(crate) fn floor(&self) -> RetentionFloor {
        self.floor_at(&self.apply)
    }

    /// The floor with the truncation and the claim of a later state.
    fn floor_at(&self, state: &ApplyState) -> RetentionFloor {
        let trimmed = self.trimmed_index().max(state.control().first_index());
        let released = match self.role {
            LogRole::Witness | LogRole::Catalog => return RetentionFloor::TOP,
            LogRole::Plain => trimmed,
            LogRole::Replayed => trimmed.min(self.restored_index() + 1),
            // Durable state counts as a copy of the entries that it covers.
            LogRole::Checkpointed { .. } => self.restored_index() + 1,
        };
        let claimed = state.backup().irreplaceable_from(state.next_index);
        RetentionFloor(self.pinned_indexes().chain(claimed).fold(released, u64::min).max(1))
    }

    /// Whether entries before a later state are needed, so that the log must not begin at that state.
    pub(crate) fn needs_entries_before(&self, state: &ApplyState) -> bool {
        may_give_up(self.first_index()..state.next_index, self.floor_at(state), &[]).is_err()
    }

    /// The entries that need these ranges of slots.
    pub(super) fn entries_of(&self, slots: impl Iterator<Item = Range<u64>>) -> IndexRanges {
        slots.map(|slots| entries_in(slots, &self.indexes, self.apply.next_index)).collect()
    }

    /// The log's entries without the `lacking` ones, and all that will follow.
    pub(super) fn entries_without(&self, lacking: &IndexRanges) -> IndexRanges {
        let mut entries = IndexRanges::from(self.first_index()..u64::MAX);
        for range in lacking.iter() {
            entries.remove(range);
        }
        entries
    }

    /// Whether a node's copy may go, as far as this replica is concerned, which stays and has the entries `held`.
    pub(super) fn may_release(&self, node: NodeId, held: &IndexRanges, cx: &Context) -> Result<(), Needed> {
        let unreported = Holdings::all();
        let theirs = self.retention.peers.of(node, cx.now_ns).unwrap_or(&unreported);
        for entries in theirs.entries.iter() {
            may_give_up(entries, self.floor(), &[held])?;
        }
        if self.role.has_machine() {
            may_give_up(1..theirs.state_index.saturating_add(1), RetentionFloor(self.restored_index() + 1), &[held])?;
        }
        Ok(())
    }
}

/// Tells a peer this replica's floor and holdings.
pub(crate) fn send_holdings(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    if peers[peer].greeting.knows_holes && group.role.has_entries() {
        let lacking = group.retention.holes.iter().chain(group.retention.unrepaired.iter());
        let entries = group.entries_without(&group.entries_of(lacking));
        let state_index = if group.role.has_machine() { group.restored_index() } else { 0 };
        peers.send_records(
            peer,
            holdings_record(group.ids.uid, group.trimmed_index(), &Holdings { entries, state_index }),
        );
    }
}

/// Asks a peer for its holdings. That needs neither a leader nor room.
pub(crate) fn request_holdings(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    if peers[peer].is_up() && peers[peer].greeting.knows_holes {
        peers.send_records(peer, wanted_record(group.ids.uid, std::iter::empty()));
    }
}

/// Whether all other voters have reported that their state machines have stored the entries before an index.
pub(super) fn voters_have_applied(group: &Group, next_index: u64, cx: &Context) -> bool {
    let has_applied = |node: NodeId| {
        group.retention.peers.of(node, cx.now_ns).is_some_and(|theirs| theirs.state_index >= next_index - 1)
    };
    !group.replica.configuration().voters.is_empty() && other_voters(group, cx).into_iter().all(has_applied)
}

/// The other nodes that vote in a group and store its entries.
pub(super) fn other_voters(group: &Group, cx: &Context) -> Vec<NodeId> {
    let voters = group.replica.configuration().voters.iter();
    voters.filter(|voter| voter.node != cx.node && !voter.replica.is_witness()).map(|voter| voter.node).collect()
}

/// The other nodes whose copies go once the group's move is complete.
pub(crate) fn leaving_nodes(group: &Group, cx: &Context, peers: &Peers) -> Vec<NodeId> {
    let Some(placed) = &group.placed else { return Vec::new() };
    let assignment = &placed.assignment;
    // Before its first move, a group also has a replica on each node without a vote.
    let mut nodes = Vec::from_iter(peers.replica_peers(group).into_iter().map(|peer| peers[peer].node));
    nodes.extend(assignment.leaving.iter().map(|holder| holder.node));
    nodes.retain(|node| *node != cx.node && !assignment.wants(*node) && !cx.config.is_witness(*node));
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

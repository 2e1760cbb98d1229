//! What a listener is told: who leads the groups and who votes in them, their checkpoints, peers and the disk.

use std::sync::Arc;

use synod_core::Ballot;

use super::Shard;
use crate::api::outcome::{Epoch, GroupId, NodeId};

/// Something that happened to a group or a shard, as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The group has another leader, or none is known. This node is reported as leader once it takes proposals.
    LeaderChanged {
        /// The group.
        group: GroupId,
        /// The leader, where one is known.
        leader: Option<NodeId>,
        /// Its epoch.
        epoch: Option<Epoch>,
    },
    /// Another configuration governs the group.
    ConfigurationChanged {
        /// The group.
        group: GroupId,
        /// Counts the changes.
        version: u64,
        /// The nodes that vote.
        voters: Vec<NodeId>,
        /// Whether this node's replica is one of the voters.
        votes: bool,
    },
    /// The group was made at run time, and now has a replica on this node. Not reported again at a start.
    GroupMade {
        /// The group.
        group: GroupId,
    },
    /// The group was dropped, and this node has nothing left of it.
    GroupDropped {
        /// The group.
        group: GroupId,
    },
    /// The group is moving here from other nodes. Its replica is empty at first, and catches up.
    GroupArrived {
        /// The group.
        group: GroupId,
    },
    /// The group has moved to other nodes, and this one has nothing left of it.
    GroupLeft {
        /// The group.
        group: GroupId,
    },
    /// This node has a newer durable checkpoint of the group, taken from its own state machine.
    CheckpointTaken {
        /// The group.
        group: GroupId,
        /// The last index that it covers.
        index: u64,
    },
    /// The group's state machine was restored from another node's checkpoint, because the log no longer had what it lacked.
    CheckpointInstalled {
        /// The group.
        group: GroupId,
        /// The last index that it covers.
        index: u64,
    },
    /// Another node's replica of the group has applied something different from this one, up to a slot that both have applied:
    /// one node's memory or disk has changed it. A replica that differs from most voters stops.
    ReplicasDiffer {
        /// The group.
        group: GroupId,
        /// The slot.
        slot: u64,
        /// The other node.
        node: NodeId,
    },
    /// A group has come from another shard of this node.
    GroupMoved {
        /// The group.
        group: GroupId,
        /// The shard that it is on now.
        shard: usize,
    },
    /// A shard has connected to its counterparts on another node for the first time, or hears from them again after
    /// [`PeerLost`](Event::PeerLost).
    PeerConnected {
        /// The shard.
        shard: usize,
        /// The other node.
        node: NodeId,
    },
    /// Another node's shard has been silent for so long that others take over the groups that it led. Its groups may still have
    /// a quorum.
    PeerLost {
        /// The shard.
        shard: usize,
        /// The other node.
        node: NodeId,
    },
    /// There is no room for a shard's log to grow: its groups refuse proposals until there is.
    DiskFull {
        /// The shard.
        shard: usize,
    },
    /// A shard's log has reached `wal_mib_max`, and this group keeps it from being trimmed: proposals are refused. Reported
    /// again every minute while it lasts.
    LogFull {
        /// The shard.
        shard: usize,
        /// The group, or the first of several.
        group: GroupId,
        /// Why the log is kept, in words.
        why: String,
    },
    /// Entries of a group that keeps a [window](crate::Keep::Window) have gone from this node's log without having been read
    /// here. Reported at most once an hour per group, for everything that went since the last report.
    EntriesUnread {
        /// The group.
        group: GroupId,
        /// The index of the first of them.
        first: u64,
        /// The index of the last.
        last: u64,
    },
    /// There is room again after [`DiskFull`](Event::DiskFull).
    DiskHasRoom {
        /// The shard.
        shard: usize,
    },
    /// A shard's log has been syncing much more slowly than the logs of other nodes for seconds. The shard hands the groups
    /// that it leads over to them.
    DiskSlow {
        /// The shard.
        shard: usize,
    },
    /// The disk keeps up again after [`DiskSlow`](Event::DiskSlow).
    DiskRecovered {
        /// The shard.
        shard: usize,
    },
}

/// Is called with events, on the threads of the shards, in the order in which they happen to each group and shard. It must not
/// block: to act on an event, it hands it to a thread of its own, or uses a [`Handle`](crate::Handle) without waiting.
pub type OnEvent = Arc<dyn Fn(&Event) + Send + Sync>;

impl Shard {
    pub(super) fn tell_event(&self, event: Event) {
        if let Some(listener) = &self.events {
            listener(&event);
        }
    }

    /// Reports a leader that the listener does not know yet. Costs nothing without a listener.
    pub(super) fn tell_leader(&mut self, at: u32) {
        let Some(listener) = &self.events else { return };
        let group = &self.groups[at as usize];
        // Usually nothing has changed.
        if group.told_leader == group.replica.leader() {
            return;
        }
        let epoch = self.leading_ballot(at);
        if group.told_leader == epoch || !group.kind.is_visible() {
            return;
        }
        let leader = epoch.and_then(|ballot| Some(group.replica.configuration().voter(ballot.member)?.node));
        listener(&Event::LeaderChanged { group: group.names.id, leader, epoch: epoch.map(Epoch) });
        self.groups[at as usize].told_leader = epoch;
        self.measures.leader_changes += u64::from(leader.is_some());
    }

    /// The ballot of the group's leader. This node counts as leader only if it takes proposals.
    fn leading_ballot(&self, at: u32) -> Option<Ballot> {
        let replica = &self.groups[at as usize].replica;
        let ballot = replica.leader()?;
        let own = replica.configuration().voter(ballot.member).is_some_and(|voter| voter.node == self.node);
        if own { replica.epoch() } else { Some(ballot) }
    }

    pub(super) fn tell_configuration(&self, at: u32) {
        let Some(listener) = &self.events else { return };
        let group = &self.groups[at as usize];
        let configuration = group.replica.configuration();
        if !group.kind.is_visible() {
            return;
        }
        listener(&Event::ConfigurationChanged {
            group: group.names.id,
            version: configuration.version,
            voters: configuration.voters.iter().map(|voter| voter.node).collect(),
            votes: group.replica.votes(),
        });
    }
}

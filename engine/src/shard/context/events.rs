//! Events for the embedder's listener: leadership, membership, checkpoints, peers and disk health.

use std::sync::Arc;

use super::Context;
use crate::api::outcome::{Epoch, GroupId, NodeId};

/// Something that happened to a group or a shard, as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The group's leader changed, or became unknown. This node is reported as leader only once it accepts proposals.
    /// Its state machine may still lag then: see [`LeaderReady`](Event::LeaderReady).
    LeaderChanged {
        /// The group whose leader changed.
        group: GroupId,
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The leader's epoch.
        epoch: Option<Epoch>,
    },
    /// The group's membership changed.
    ConfigurationChanged {
        /// The group whose membership changed.
        group: GroupId,
        /// The configuration's version, which grows with each change.
        version: u64,
        /// The nodes that vote.
        voters: Vec<NodeId>,
        /// Whether this node's replica is one of the voters.
        votes: bool,
    },
    /// A dynamic group was created and has a replica on this node. Not repeated after a restart.
    GroupMade {
        /// The created group.
        group: GroupId,
    },
    /// The group was dropped, and its replica on this node was deleted.
    GroupDropped {
        /// The dropped group.
        group: GroupId,
    },
    /// A replica of the group is moving to this node. It starts empty and catches up.
    GroupArrived {
        /// The group that is moving to this node.
        group: GroupId,
    },
    /// The group moved to other nodes, and its replica on this node was deleted.
    GroupLeft {
        /// The group that left this node.
        group: GroupId,
    },
    /// This node took and persisted a checkpoint of the group's state machine.
    CheckpointTaken {
        /// The checkpointed group.
        group: GroupId,
        /// The last index that the checkpoint covers.
        index: u64,
    },
    /// The group's state machine was restored from another node's checkpoint, because the entries it needed were
    /// trimmed.
    CheckpointInstalled {
        /// The restored group.
        group: GroupId,
        /// The last index that the checkpoint covers.
        index: u64,
    },
    /// This replica and another node's have diverged at or before a slot that both applied: one node's memory or disk
    /// is corrupt. A replica that differs from a majority of voters stops.
    ReplicasDiffer {
        /// The group whose replicas diverged.
        group: GroupId,
        /// The slot at or before which the replicas diverged.
        slot: u64,
        /// The node of the other replica.
        node: NodeId,
    },
    /// The group migrated from another shard of this node.
    GroupMoved {
        /// The migrated group.
        group: GroupId,
        /// The group's new shard.
        shard: usize,
    },
    /// A shard connected to another node for the first time, or reached it again after [`PeerLost`](Event::PeerLost).
    PeerConnected {
        /// The local shard that connected.
        shard: usize,
        /// The node that the shard reached.
        node: NodeId,
    },
    /// Another node's shard timed out, so the groups it led elect new leaders. Its groups may still have a quorum.
    PeerLost {
        /// The local shard that detected the timeout.
        shard: usize,
        /// The node that timed out.
        node: NodeId,
    },
    /// The disk has no space for the shard's WAL to grow. Its groups reject proposals until space is freed.
    DiskFull {
        /// The shard whose WAL cannot grow.
        shard: usize,
    },
    /// The shard's WAL has reached `wal_mib_max` and this group prevents trimming, so proposals are rejected. Repeated
    /// every minute while the condition lasts.
    LogFull {
        /// The shard whose WAL is full.
        shard: usize,
        /// The group that prevents trimming, or the first of several.
        group: GroupId,
        /// Why the WAL cannot be trimmed, for humans.
        why: String,
    },
    /// Entries left a group's retention [window](crate::config::Retention::Window) and were deleted without being read on this node.
    /// Reported at most once an hour per group, covering all such entries since the last report.
    EntriesUnread {
        /// The group whose entries were deleted.
        group: GroupId,
        /// The first unread index.
        first: u64,
        /// The last unread index.
        last: u64,
    },
    /// Disk space is available again after [`DiskFull`](Event::DiskFull).
    DiskHasRoom {
        /// The shard whose WAL can grow again.
        shard: usize,
    },
    /// The shard's WAL has synced much more slowly than other nodes' for several seconds. The shard transfers
    /// leadership of its groups to those nodes.
    DiskSlow {
        /// The shard whose WAL is slow.
        shard: usize,
    },
    /// Sync latency is back to normal after [`DiskSlow`](Event::DiskSlow).
    DiskRecovered {
        /// The shard whose WAL has recovered.
        shard: usize,
    },
    /// This node leads the group, and its state machine has applied all entries of earlier leaders. Comes at most once
    /// after a [`LeaderChanged`](Event::LeaderChanged) with this epoch; the next one ends the leadership. Proposals do
    /// not wait for this event, and it is no lease: another node may have been elected meanwhile.
    #[doc(alias = "on_leader_start")]
    LeaderReady {
        /// The group that this node leads.
        group: GroupId,
        /// This node's epoch as leader.
        epoch: Epoch,
    },
}

/// An event listener. It is called on the shards' threads, in order for each group and shard, and must not block: pass
/// the event to another thread, or use a [`Handle`](crate::Handle) without waiting.
pub type OnEvent = Arc<dyn Fn(&Event) + Send + Sync>;

impl Context {
    pub(crate) fn emit_event(&self, event: Event) {
        if let Some(listener) = &self.listener {
            listener(&event);
        }
    }
}

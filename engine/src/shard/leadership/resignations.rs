//! Tells every replica of a group that this node has stopped leading it.
//!
//! Heartbeats are per node, so a replica follows its leader for as long as the leader's node is up. Usually the next
//! leader ends that. A replica that the next leader cannot reach would follow the deposed one forever, and look
//! healthy.
//!
//! Invariant: a resignation names a ballot that has ended, so it is safe to send at any time, and repeatedly.

use std::collections::VecDeque;

use synod_core::{Ballot, Message};

use super::{Leadership, Wakeup};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// The successor's head start: a voter that received the resignation first might campaign against the successor.
const DELAY_NS: u64 = 200_000_000;

/// The groups with a resignation to send, in the order of their due times.
#[derive(Default)]
pub(super) struct Resignations {
    queue: VecDeque<Wakeup>,
}

impl Leadership {
    /// Records that this node no longer leads at `ballot`, for whatever reason.
    pub(crate) fn on_stepped_down(&mut self, idx: GroupIdx, ballot: Ballot, cx: &Context) {
        self.histories[idx].resigned = Some(ballot);
        self.resignations.queue.push_back(Wakeup { due_ns: cx.now_ns + cx.timeouts.scaled(DELAY_NS), idx });
    }

    /// Sends the resignations that are due. Called on each maintenance tick.
    pub(crate) fn send_resignations(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        while let Some(&Wakeup { due_ns, idx }) = self.resignations.queue.front()
            && due_ns <= cx.now_ns
        {
            self.resignations.queue.pop_front();
            for peer in peers.indexes() {
                self.send_resignation(&groups[idx], peer, peers);
            }
        }
    }

    /// Sends a peer the group's last resignation, if any. A new connection needs it too: the old one may have lost it.
    pub(crate) fn send_resignation(&self, group: &Group, peer: PeerIdx, peers: &mut Peers) {
        if let Some(ballot) = self.histories[group.idx].resigned
            && !group.is_vacant()
            && !group.frozen
            && peers.peer_has_replica(group, peer)
        {
            peers.send_message(group, peers.member_id_of(group, peer), &Message::Resign { ballot });
        }
    }
}

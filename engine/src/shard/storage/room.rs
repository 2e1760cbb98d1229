//! The room that a shard has for its peers' values, for whole entries and for whole replicas, and what its peers have
//! reported of theirs.

use synod_core::{Body, Message, Slot};

use super::Storage;
use super::retention::is_kept;
use super::wal::ledger::{Grant, Purpose};
use super::wal::pressure::RESERVED_SEGMENTS;
use crate::api::placement::room::Bytes;
use crate::codec::wire::placement::WalRoom;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::state::kind::releases_entries;
use crate::state::payload::Payload;

impl WalRoom {
    /// The bytes that a group may add.
    pub(crate) fn of(self, group: &Group, cx: &Context) -> u64 {
        if is_kept(group, cx) { self.until_trimmed.min(self.any) } else { self.any }
    }
}

impl Storage {
    /// Visits all groups.
    pub(crate) fn wal_room(&self, cx: &Context, groups: &Groups) -> WalRoom {
        let writer = self.wal.writer();
        WalRoom {
            until_trimmed: self.space.room_until_trimmed(cx, groups, &self.wal),
            any: if self.wal.is_full() { 0 } else { writer.bytes_max() - writer.bytes_live() },
        }
    }

    /// What another replica of a group would need.
    pub(crate) fn replica_bytes(&self, group: &Group, cx: &Context) -> Bytes {
        let checkpoint = group.checkpoints.newest().map_or(0, |newest| newest.bytes);
        let log = self.space.untrimmed_bytes(group, &self.wal);
        Bytes { wal: if is_kept(group, cx) { log } else { 0 }, disk: log + checkpoint }
    }

    /// The size of the largest entry that a group may add. Visits all groups.
    pub(crate) fn room_for_entry(&self, group: &Group, cx: &Context, groups: &Groups) -> u64 {
        if is_kept(group, cx) {
            return self.space.room_until_trimmed(cx, groups, &self.wal);
        }
        // The entry displaces its group's window.
        let others = self.live_groups(cx, groups).filter(|live| live.group.idx != group.idx);
        self.space.room_beside(2, groups, &self.wal).saturating_sub(others.map(|live| live.bytes).sum())
    }

    /// The size of the largest entry that a group could add after any trims. Visits all groups.
    pub(crate) fn entry_bytes_max(&self, group: &Group, cx: &Context, groups: &Groups) -> u64 {
        if is_kept(group, cx) {
            return self.space.budget_until_trimmed(cx, groups, &self.wal);
        }
        self.space.room_beside(2, groups, &self.wal)
    }

    /// Whether a follower takes an entry that stays until it is trimmed. Beyond its `room`, it has segments for the values
    /// that its leaders have admitted.
    fn follower_takes(&self, bytes: u64, room: impl FnOnce() -> u64) -> bool {
        let excess = bytes.saturating_sub(RESERVED_SEGMENTS * self.wal.writer().segment_capacity());
        excess == 0 || excess <= room()
    }

    /// The grant for the records of a peer's message. Without one, the sender retransmits.
    pub(crate) fn grant_for(
        &self,
        group: &Group,
        message: &Message<Payload>,
        cx: &Context,
        groups: &Groups,
    ) -> Option<Grant> {
        if !self.takes_whole_entry(group, message, cx, groups) {
            return None;
        }
        // The shard may vote, or else it would have dropped the message.
        let control = || Some(self.wal.ledger().grant_sequel());
        let (Message::Accept { slot, value, .. } | Message::Learned { slot, value, .. }) = message else {
            return control();
        };
        let Body::Batch(batch) = &value.body else { return control() };
        let header = batch.header();
        let first_part =
            header.part.filter(|part| part.number > 0).map(|part| slot.0.saturating_sub(part.number.into()));
        let purpose = if first_part.is_some() { Purpose::LaterPart } else { Purpose::Value };
        let unindexed = || self.wal.unindexed_bytes(header.bytes);
        // The next leader would write the unchosen values again.
        if let Some(grant) = self.wal.grant(purpose, || self.wal.unchosen_bytes(group) + unindexed()) {
            return Some(grant);
        }
        let is_in_oldest = |first| !self.wal.is_stored_after(group, Slot(first), self.wal.oldest_generation());
        // Otherwise the election fails, and its candidate writes the value again in each attempt.
        let is_adopted = matches!(message, Message::Accept { ballot, .. } if *ballot != value.origin);
        let frees_space =
            !group.kind.is_user_group() || releases_entries(header.client) || first_part.is_some_and(is_in_oldest);
        if frees_space {
            return control();
        }
        if is_adopted || *slot <= group.replica.log().last() {
            return self.wal.grant(Purpose::Adopted, unindexed);
        }
        mark(Mark::ValueLeftForReserve);
        None
    }

    /// False for the first part of a large entry whose other parts would not fit.
    fn takes_whole_entry(&self, group: &Group, message: &Message<Payload>, cx: &Context, groups: &Groups) -> bool {
        let (slot, value) = match message {
            // An adopted value ends an election, and no further part follows it.
            Message::Accept { slot, value, ballot, .. } if *ballot == value.origin => (slot, value),
            Message::Learned { slot, value, .. } => (slot, value),
            _ => return true,
        };
        let Body::Batch(batch) = &value.body else { return true };
        let header = batch.header();
        let Some(part) = header.part.filter(|part| part.number == 0) else { return true };
        let bytes = u64::from(part.count - 1) * u64::from(header.bytes);
        *slot <= group.replica.log().last()
            || !is_kept(group, cx)
            || self.follower_takes(bytes, || self.room_for_entry(group, cx, groups))
    }

    /// Whether enough of a group's voters take a large entry, as far as they have reported.
    pub(crate) fn quorum_takes_entry(&self, group: &Group, bytes: u64, cx: &Context, peers: &Peers) -> bool {
        let refuses = |peer: &&Peer| {
            !cx.config.is_witness(peer.node)
                && peer.room.as_ref().is_some_and(|room| !self.follower_takes(bytes, || room.wal.until_trimmed))
        };
        let members = group.replica.members();
        let refusing = members.iter().filter_map(|member| Some(&peers[peers.peer_of(group, *member)?])).filter(refuses);
        !is_kept(group, cx)
            || group.replica.configuration().voters.len() - refusing.count() >= group.replica.quorums().phase_2
    }
}

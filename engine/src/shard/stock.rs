//! The stock of segments that the log will need, and what a shard does while the disk has no room for them.

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Body, Message};

use super::Shard;
use super::events::Event;
use super::links::Peer;
use crate::marks::{Mark, mark};
use crate::state::payload::Payload;

/// If the log's oldest frame is in flight this long, its shard falls silent, so that others take over.
const WAL_STUCK_NS: u64 = 500_000_000;
/// How often a full disk is checked for room.
const RETRY_PREPARE_NS: u64 = 1_000_000_000;
/// How long a disk that was full keeps its reserve, whatever its free space: that does not show a quota.
const WARY_NS: u64 = 60_000_000_000;
/// After a restart, one segment is added to the stock this often.
pub(super) const SPARE_EVERY_NS: u64 = 1_000_000_000;

/// The log's future segments.
#[derive(Default, Debug)]
pub(super) struct Stock {
    /// How many should soon be in stock, how many of them were requested, and when to request the next.
    wanted: usize,
    asked: usize,
    next_ns: u64,
    /// When to check again whether a full disk has room.
    retry_ns: u64,
    /// Since when the log has been waiting for its next segment.
    closed_since_ns: Option<u64>,
    /// Until then the disk counts as nearly full.
    wary_until_ns: u64,
    /// Whether the frames that memory can hold might not fit on the disk.
    is_low_on_space: bool,
    /// Whether any peer's disk was full at the last tick.
    any_peer_full: bool,
}

impl Shard {
    /// Opens the log, which will have this many segments in stock.
    pub(super) fn open_stock(&mut self, wanted: usize) {
        let asked = if self.own_log.recovered_end == 0 { wanted } else { 0 };
        (self.stock.wanted, self.stock.asked) = (wanted, asked);
        self.writer.start(&mut self.disk_ops);
        self.writer.prepare_ahead(asked, &mut self.disk_ops);
    }

    /// The free space on the disk, measured after a segment was prepared. A follower can fill its spare segments in less time than
    /// the disk takes to refuse the next one, so it must keep its reserve before that refusal.
    pub(crate) fn on_free_space(&mut self, bytes: u64) {
        let segments = (self.memory.pool_bytes() as u64).div_ceil(self.writer.segment_capacity()) + 1;
        let of_all_shards = segments * self.writer.segment_bytes() * self.shard.1 as u64;
        self.stock.is_low_on_space = bytes < of_all_shards && !is_any(AnyBug::FreeSpaceIsIgnored);
    }

    /// Looks for room if the disk was full.
    pub(super) fn retry_prepare(&mut self) {
        if self.writer.starved().is_some() && self.now_ns >= self.stock.retry_ns {
            self.stock.retry_ns = self.now_ns + RETRY_PREPARE_NS;
            self.release_segments();
            self.writer.retry_prepare(&mut self.disk_ops);
        }
    }

    /// A node whose log does not advance must not stay leader.
    pub(super) fn wal_stuck(&self) -> bool {
        self.frames.flying.front().is_some_and(|f| self.now_ns > f.submitted_ns + WAL_STUCK_NS)
            || self.stock.closed_since_ns.is_some_and(|since| self.now_ns > since + WAL_STUCK_NS)
    }

    /// After a restart the stock of segments grows one by one: writing them all at once would leave the disk no time for what
    /// the node has missed, or for other shards' logs on the same disk.
    pub(super) fn stock_up(&mut self) {
        self.stock.any_peer_full = self.peers.iter().any(|peer| peer.disk_full);
        self.stock.closed_since_ns = match self.writer.open_generation() {
            Some(_) => None,
            None => self.stock.closed_since_ns.or(Some(self.now_ns)),
        };
        if self.stock.asked < self.stock.wanted && self.now_ns >= self.stock.next_ns {
            (self.stock.asked, self.stock.next_ns) = (self.stock.asked + 1, self.now_ns + SPARE_EVERY_NS);
            self.writer.prepare_ahead(self.stock.asked, &mut self.disk_ops);
        }
    }

    /// With its disk full, this node takes no proposals: a node with room should lead the group.
    pub(super) fn yields(&self, at: u32) -> bool {
        let config = &self.made.maker.config;
        let may_lead = |peer: &Peer| !config.is_witness(peer.node) && peer.connection.is_some() && !peer.lost;
        let has_room = |peer: &Peer| may_lead(peer) && !peer.disk_full;
        self.writer.starved().is_some() && self.sharers(at).into_iter().any(|peer| has_room(&self.peers[peer]))
    }

    /// Whether the disk has room for the value that a message brings; if not, the sender sends it again. A full disk's last
    /// segment is reserved for what frees space: the directory's orders, changes of voters, summaries, and the next start.
    pub(super) fn has_disk_for(&self, at: u32, message: &Message<Payload>) -> bool {
        // Otherwise values queue for the next segment, which costs less than to have them sent again.
        let is_wary = self.stock.is_low_on_space || self.now_ns < self.stock.wary_until_ns;
        if !is_wary || is_any(AnyBug::FollowersTakeTheReserve) {
            return true;
        }
        let (Message::Accept { slot, value, .. } | Message::Learned { slot, value, .. }) = message else { return true };
        let group = &self.groups[at as usize];
        let Body::Batch(batch) = &value.body else { return true };
        if !group.kind.is_visible() || *slot <= group.replica.log().last() {
            return true;
        }
        // The spare segment is opened as soon as this one is used up, so some of this one stays free too.
        let reserve = self.writer.segment_capacity() + self.writer.frame_bytes_max() as u64 / 4;
        let needed = self.frames.bytes_filling() as u64 + u64::from(batch.header().bytes);
        let has_room = self.writer.room_bytes() >= reserve + needed;
        if !has_room {
            mark(Mark::ValueLeftForReserve);
        }
        has_room
    }

    /// Whether too many of a group's voters have a full disk to choose more values.
    pub(super) fn voters_are_full(&self, at: u32) -> bool {
        if !self.stock.any_peer_full {
            return false;
        }
        let replica = &self.groups[at as usize].replica;
        let voters = &replica.configuration().voters;
        let of_voter =
            |peer: &&Peer| voters.iter().any(|voter| voter.node == peer.node) && self.is_counterpart(at, peer);
        let up = || self.peers.iter().filter(of_voter).filter(|peer| peer.is_up());
        up().any(|peer| peer.disk_full) && 1 + up().filter(|peer| !peer.disk_full).count() < replica.quorums().phase_2
    }

    /// Logs when the disk fills up, and when there is room again.
    pub(super) fn note_starved(&mut self, before: bool) {
        match self.writer.starved() {
            Some(cause) if !before => {
                (self.stock.retry_ns, self.stock.wary_until_ns) = (self.now_ns + RETRY_PREPARE_NS, u64::MAX);
                let (largest, bytes) = self.largest().unwrap_or_default();
                tracing::error!(
                    %cause,
                    largest_group = largest,
                    holds_mib = bytes >> 20,
                    "no room for a further segment of the log: proposals are refused until there is. Make room on the disk, \
                     or trim what nobody needs (`synod trim`)"
                );
                self.tell_event(Event::DiskFull { shard: self.shard.0 });
            }
            None if before => {
                self.stock.wary_until_ns = self.now_ns + WARY_NS;
                tracing::info!("there is room for the log again");
                self.tell_event(Event::DiskHasRoom { shard: self.shard.0 });
            }
            _ => {}
        }
    }
}

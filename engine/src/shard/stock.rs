//! The stock of segments that the log will need, and what a shard does while the disk has no room for them.

use super::Shard;
use super::events::Event;
use super::links::Peer;

/// If the log's oldest frame is in flight this long, its shard falls silent, so that others take over.
const WAL_STUCK_NS: u64 = 500_000_000;
/// How often a full disk is checked for room.
const RETRY_PREPARE_NS: u64 = 1_000_000_000;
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
}

impl Shard {
    /// Opens the log, which will have this many segments in stock.
    pub(super) fn open_stock(&mut self, wanted: usize) {
        let asked = if self.own_log.recovered_end == 0 { wanted } else { 0 };
        (self.stock.wanted, self.stock.asked) = (wanted, asked);
        self.writer.start(&mut self.disk_ops);
        self.writer.prepare_ahead(asked, &mut self.disk_ops);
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

    /// Logs when the disk fills up, and when there is room again.
    pub(super) fn note_starved(&mut self, before: bool) {
        match self.writer.starved() {
            Some(cause) if !before => {
                self.stock.retry_ns = self.now_ns + RETRY_PREPARE_NS;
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
                tracing::info!("there is room for the log again");
                self.tell_event(Event::DiskHasRoom { shard: self.shard.0 });
            }
            _ => {}
        }
    }
}

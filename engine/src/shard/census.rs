//! How full every queue of a shard is, next to its bound, for a simulator to compare.

use super::Shard;
use super::checkpoints::KEPT_MAX;
use super::group::UnderWay;
use super::proposals::CLOSED_HANDLES_MAX;
use crate::api::limits::*;
use synod_transport::frame::FRAME_BODY_BYTES_MAX;
use synod_wal::writer::FRAMES_IN_FLIGHT_MAX;

/// On top of the window: what older leaders left may be adopted, with an epoch start after it, again and again.
const ADOPTED_SLOTS_MAX: u64 = 64;

/// How full a queue is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bound {
    /// What is counted.
    pub name: &'static str,
    /// How much of it there is.
    pub value: u64,
    /// How much there may be.
    pub max: u64,
}

impl Shard {
    /// The census, after a turn.
    pub(crate) fn census(&self) -> [Bound; 26] {
        let bound = |name, value: usize, max: usize| Bound { name, value: value as u64, max: max as u64 };
        let most = |of: &dyn Fn(&super::Group) -> usize| self.groups.iter().map(of).max().unwrap_or(0);
        let unchosen = |group: &super::Group| {
            let log = group.replica.log();
            (log.last().0 - log.chosen().0) as usize
        };
        let votes = self.frames.filling.iter().map(|f| f.waits.votes.len()).sum::<usize>()
            + self.frames.flying.iter().map(|f| f.waits.votes.len()).sum::<usize>();
        let outbox = self.peers.iter().map(|peer| peer.outbox.queued_bytes()).max().unwrap_or(0);
        let unsent = self.peers.iter().map(super::links::Peer::unsent_bytes).max().unwrap_or(0);
        // A peer's message may bring one more frame's worth of records above the limit at which no more are accepted.
        let memory = self.memory.full_bytes() + self.memory.replaced_bytes + FRAME_BODY_BYTES_MAX as usize;
        [
            bound("outbox bytes", outbox, 2 * PEER_OUTBOX_BYTES_MAX),
            bound("unsent bytes after a turn", unsent, FRAME_BODY_BYTES_MAX as usize),
            bound("log memory bytes", self.frames.bytes_in_use(), memory),
            bound("frames in flight", self.frames.flying.len(), FRAMES_IN_FLIGHT_MAX),
            bound("votes that wait", votes, VOTES_MIN + self.groups.len() * self.peers.len() * VOTES_PER_PEER),
            bound("unchosen slots", most(&unchosen), (WINDOW_SLOTS + ADOPTED_SLOTS_MAX) as usize),
            bound("slots in flight", most(&|group| group.pending.len()), WINDOW_SLOTS as usize),
            bound("open batch bytes", most(&|group| group.open_bytes), GROUP_QUEUE_BYTES_MAX),
            bound("open batch bytes of all groups", self.proposals.dirty_bytes, SHARD_QUEUE_BYTES_MAX),
            bound("submitted bytes", self.forwarding.bytes(), SHARD_QUEUE_BYTES_MAX),
            bound("large entries that wait", self.large.waiting(), LARGE_ENTRIES_MAX),
            bound("entries being put together", self.large.gathers(), self.groups.len() + LARGE_READS_MAX),
            bound("timers", self.elections.timers(), self.groups.len()),
            bound("elections under way", self.elections.running(), self.elections.max),
            bound("requests for chosen values that wait", self.catch_up_limit.waiting(), self.groups.len()),
            bound(
                "requests for chosen values under way",
                self.catch_up_limit.under_way(),
                super::catch_up_limit::REQUESTS_MAX,
            ),
            bound("checksums that differ", most(&|group| group.agreement.claims()), self.peers.len()),
            bound("refused handles", self.proposals.closed_handles.len(), CLOSED_HANDLES_MAX),
            bound("reads of the disk", self.reads.under_way.len(), READS_MAX),
            bound("reads of a known age", self.points.waiting(), POINT_READS_MAX),
            bound("reads that wait for entries", self.reads.waiters, LOG_READS_MAX),
            bound("reads of checkpoints", self.transfers_under_way(), super::catch_up::TRANSFER_READS_MAX),
            bound("checkpoints kept", most(&|group| group.checkpoints.kept.len()), KEPT_MAX + self.peers.len()),
            bound("outcomes untold", self.proposals.completions.len(), 0),
            bound(
                "groups that an idle shard has forgotten",
                if self.is_busy() { 0 } else { self.unfinished_groups() },
                0,
            ),
            bound("index bytes", self.index_bytes(), 2 * self.retention.index_bytes_max + (1 << 20)),
        ]
    }

    /// Groups for which the shard needs its clock.
    fn unfinished_groups(&self) -> usize {
        let is_unfinished = |group: &&super::Group| {
            let UnderWay { proposals, reads, orders, state: _ } = group.under_way();
            proposals || reads || orders
        };
        self.groups.iter().filter(is_unfinished).count()
    }
}

/// Votes that may wait for two frames in flight and two that are being filled, for each group and peer: a promise with its
/// reports, an acknowledgement and a Prepare, and as many again before replaced ones are dropped.
const VOTES_PER_PEER: usize = 4 * 2 * (3 + (WINDOW_SLOTS + ADOPTED_SLOTS_MAX) as usize);
/// Short lists of votes are left alone.
const VOTES_MIN: usize = 4 * 256;
impl Shard {
    /// Why the oldest segment of a log that refuses proposals is still there, for the report of a failed run.
    pub(crate) fn why_kept(&self) -> Option<String> {
        if !self.writer.bytes_over_limit() && self.writer.starved().is_none() {
            return None;
        }
        let oldest = self.writer.oldest()?;
        let window = self.window();
        // One group for each reason: the one that never ends may be any of them.
        let mut reasons = Vec::new();
        let held = self.groups.iter().enumerate().filter_map(|(at, group)| {
            let why = self.keeps(at, oldest.generation, window).filter(|why| !reasons.contains(why))?;
            reasons.push(why);
            let (slot, begin) = (self.last_in(group, oldest.generation).0, self.begin_without(at, oldest.generation));
            let (low, consumed, covered) = (group.replica.low().0, group.consumed().0, group.checkpoints.slot().0);
            let (id, gone, progress) = (group.names.id, group.gone, group.replica.progress());
            let (leader, last, timer) = (group.replica.leader(), group.replica.log().last(), group.replica.timer());
            Some(format!(
                "group {id} {why:?} checkpoint {covered} {progress:?} {leader:?} {last} {timer:?} beats {:?} slot {slot} low \
                 {low} gone {gone} begin {begin:?} consumed {consumed}",
                group.beats
            ))
        });
        let held = held.collect::<Vec<_>>().join(", ");
        Some(format!(
            "refuses; segment {} sealed {}, {} bytes, {:?}, cleaning {:?}: {held}",
            oldest.generation,
            oldest.sealed,
            self.writer.bytes_live(),
            self.space,
            self.cleaning
        ))
    }
}

/// Reads that peers and machines may have requested from a disk that hangs: one per group, learn timeout and peer.
const READS_MAX: usize = 4096;

//! Throttles catch-up from other nodes' logs.
//!
//! A returning node may lag far behind in many groups while the cluster keeps committing without it. Its replicas'
//! learn requests share a FIFO queue. Few are in flight at a time, and each completes only when the received values are
//! durable. While there are commits that catch-up could slow down, the requests are limited to `learn_mib_per_second`
//! in total, unless the lagging replicas would then fail to outpace their groups.
//!
//! Invariants:
//! - A request is queued only while its replica follows a leader or is a learner. It skips the queue once the leader
//!   reports a stall, since the quorum may need this replica's vote.
//! - At most [`REQUESTS_MAX`] throttled requests are in flight.
//! - A request completes even if its response is lost: at the replica's next request, or when the replica stops
//!   requesting.

use std::collections::VecDeque;

use synod_core::{MemberId, Message, RecordSeq, Slot, Timer};
use synod_wal::record::RecordHeader;

use super::CatchUp;
use super::checkpoint_source::Preparer;
use super::learners::{Redirects, learn_request};
use crate::api::limits::{LEARN_BYTES, LEARN_BYTES_MAX};
use crate::codec::wire::value_chosen;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::flow::Throughput;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// Unused capacity under the rate limit accumulates for at most this long.
const BURST_NS: u64 = 50_000_000;
/// The rate limit is lifted after this long without a commit. Must exceed a request's queueing time: if all replicas
/// lag, only responses reveal commits.
const QUIET_NS: u64 = 1_000_000_000;
/// Overhead per Paxos value, charged against the rate limit.
const VALUE_OVERHEAD_BYTES: u64 = 1 << 10;
/// The limit on catch-up requests in flight.
pub(crate) const REQUESTS_MAX: usize = 8;
/// The limit on response bytes in flight, estimated from each group's previous response.
const IN_FLIGHT_BYTES_MAX: usize = REQUESTS_MAX * LEARN_BYTES;
/// The widest window of a long link: wider than that of replication, which it must outpace. The peer reads and encodes
/// a response in one turn.
pub(super) const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The minimum ratio of learned to newly chosen slots, so that a replica eventually catches up. A higher ratio would
/// cost a busy cluster more than a tenth of its throughput.
const GAIN: Ratio = Ratio { learned: 5, chosen: 4 };
/// The most credit, in slots, for learning faster than [`GAIN`] requires.
const SURPLUS_SLOTS_MAX: i64 = 1 << 14;

/// A ratio of learned to newly chosen slots.
struct Ratio {
    learned: i64,
    chosen: i64,
}

/// A limit in bytes per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateLimit {
    bytes_per_second: u64,
    free_ns: u64,
}

impl RateLimit {
    /// # Panics
    /// If the rate is zero.
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        assert!(bytes_per_second > 0);
        Self { bytes_per_second, free_ns: 0 }
    }

    pub(super) fn has_capacity(&self, now_ns: u64) -> bool {
        self.free_ns <= now_ns
    }

    pub(crate) fn charge(&mut self, bytes: u64, now_ns: u64) {
        let from_ns = self.free_ns.max(now_ns.saturating_sub(BURST_NS));
        self.free_ns = from_ns + bytes.saturating_mul(1_000_000_000) / self.bytes_per_second;
    }
}

/// How far learning lags behind [`GAIN`] times the commit rate. It does not decay during a catch-up: a response reports
/// up to a second of commits at once, and a moving average would lose much of each report.
#[derive(Debug, Default)]
struct Deficit {
    /// In slots, times `GAIN.chosen`. Negative for a surplus.
    scaled_slots: i64,
    /// When the catch-up counts as over. An active one gets a response at least once per [`QUIET_NS`].
    expires_ns: u64,
}

impl Deficit {
    fn at(&self, now_ns: u64) -> i64 {
        if now_ns < self.expires_ns { self.scaled_slots } else { 0 }
    }

    /// A value has arrived, and `chosen` more were chosen in its group. A duplicate is no progress.
    fn count(&mut self, is_new: bool, chosen: u64, now_ns: u64) {
        let required = i64::try_from(chosen).unwrap_or(i64::MAX).saturating_mul(GAIN.learned);
        let change = if is_new { required - GAIN.chosen } else { required };
        self.scaled_slots = self.at(now_ns).saturating_add(change).max(-SURPLUS_SLOTS_MAX * GAIN.chosen);
        self.expires_ns = now_ns + 2 * QUIET_NS;
    }
}

/// The state of a replica's catch-up (learn) requests.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct LearnState {
    pub(super) pacing: Pacing,
    /// The group is in the queue of catch-up requests, possibly as a stale entry.
    pub(super) queued: bool,
    /// The size of the previous catch-up response.
    last_bytes: usize,
    /// Bytes of the current response received so far.
    response_bytes: usize,
    /// The size limit for the next catch-up response; zero for the default.
    next_bytes: usize,
    /// The highest commit index in a response during this catch-up; zero before the first.
    pub(super) known_chosen: Slot,
    /// Consecutive timeouts of catch-up requests.
    pub(super) timeouts: u8,
    pub(super) redirects: Redirects,
    pub(super) preparer: Option<Preparer>,
    /// The first slot of a request that was sent before the replica asked for it.
    ahead: Option<Slot>,
    /// The group's last record when the replica made its current request.
    requested_at: RecordSeq,
    /// When a response last brought the replica within [`LAG_MAX`] slots of its sender.
    reached_ns: Option<u64>,
}

/// A replica that lags by at most this many slots counts as caught up: under load it always lags a little.
const LAG_MAX: u64 = 64;
/// So does a replica that was that close this recently. A learner polls, so under load it falls behind again and again.
const LAG_NS: u64 = 2_000_000_000;

impl LearnState {
    /// Ends a catch-up. The group's entry in the queue remains, as a stale one.
    pub(super) fn reset(&mut self) {
        *self = Self { queued: self.queued, reached_ns: self.reached_ns, ..Self::default() };
    }

    /// Whether the last response was close to full, which suggests a large backlog.
    fn has_backlog(&self) -> bool {
        self.last_bytes >= LEARN_BYTES / 2
    }

    /// Sizes the next response. Without throttling, round trips and syncs limit the throughput, and larger responses
    /// amortize both.
    fn resize(&mut self, is_rate_limited: bool) {
        let requested = self.next_bytes.max(LEARN_BYTES);
        let was_full = self.timeouts == 0 && self.last_bytes >= requested / 2;
        self.next_bytes = match was_full {
            true if is_rate_limited => requested / 2,
            true => (2 * requested).min(LEARN_BYTES_MAX),
            false => 0,
        };
    }
}

/// How a replica's catch-up (learn) requests are scheduled.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum Pacing {
    /// Catch-up requests are throttled; none is queued.
    #[default]
    Throttled,
    /// A catch-up request is queued.
    Queued,
    /// Catch-up requests skip the queue: the leader may be waiting for this replica's vote.
    Urgent,
}

/// A catch-up request that counts towards [`REQUESTS_MAX`].
#[derive(Clone, Copy, Debug)]
struct InFlightLearn {
    idx: GroupIdx,
    /// The expected size of the response.
    bytes: usize,
    /// The group's last record when the request ended. The request completes once that record is durable.
    ended_at: Option<RecordSeq>,
}

/// A shard's queued and in-flight catch-up (learn) requests.
#[derive(Debug)]
pub(crate) struct CatchUpLimit {
    /// `None` for no rate limit.
    rate: Option<RateLimit>,
    in_flight: Vec<InFlightLearn>,
    /// Each group in [`Pacing::Queued`], once, plus stale entries.
    pub(super) waiting: VecDeque<GroupIdx>,
    received: Throughput,
    /// The round trip to the peer of the last request.
    round_trip_ns: u64,
    /// The time of the last commit that did not depend on catch-up requests.
    last_commit_ns: u64,
    /// How far catch-up lags behind its target rate, in the groups with a large backlog.
    deficit: Deficit,
}

impl CatchUpLimit {
    pub(crate) fn new(rate: Option<RateLimit>) -> Self {
        Self {
            rate,
            in_flight: Vec::with_capacity(REQUESTS_MAX),
            waiting: VecDeque::new(),
            received: Throughput::default(),
            round_trip_ns: 0,
            last_commit_ns: 0,
            deficit: Deficit::default(),
        }
    }

    /// Whether any catch-up request is queued.
    pub(crate) fn has_queued(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The number of queued catch-up requests.
    #[cfg(feature = "simulation")]
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The number of catch-up requests in flight.
    #[cfg(feature = "simulation")]
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether a group's catch-up request may be sent now.
    fn has_room(&self, idx: GroupIdx, now_ns: u64) -> bool {
        let idle = self.in_flight.iter().all(|request| request.idx != idx);
        let bytes = self.bytes_in_flight();
        let fits = self.in_flight.len() < REQUESTS_MAX && bytes < IN_FLIGHT_BYTES_MAX.max(self.window(now_ns));
        idle && fits && !self.is_throttled(now_ns)
    }

    fn bytes_in_flight(&self) -> usize {
        self.in_flight.iter().map(|request| request.bytes).sum()
    }

    /// The measured window that the requests share. It is doubled because the peer reads a whole response before
    /// sending any of it.
    fn window(&self, now_ns: u64) -> usize {
        self.received.window(2 * self.round_trip_ns, now_ns).min(WINDOW_BYTES_MAX)
    }

    /// The next request's share of the measured window.
    fn share(&self, now_ns: u64) -> usize {
        let requests = (1 + self.in_flight.len() + self.waiting.len()).min(REQUESTS_MAX);
        let window = self.window(now_ns);
        (window / requests).min(window.saturating_sub(self.bytes_in_flight()))
    }

    /// Whether the rate limit currently blocks requests.
    fn is_throttled(&self, now_ns: u64) -> bool {
        self.is_limited(now_ns) && self.rate.is_some_and(|rate| !rate.has_capacity(now_ns))
    }

    /// Records commit activity, which keeps the rate limit in force.
    fn record_commit(&mut self, now_ns: u64) {
        self.last_commit_ns = now_ns;
    }

    /// Whether the rate limit is in force.
    fn is_limited(&self, now_ns: u64) -> bool {
        self.deficit.at(now_ns) <= 0 && now_ns < self.last_commit_ns + QUIET_NS
    }

    /// Ends the group's in-flight request, if any. It counts towards the limits until record `last` is durable.
    fn end(&mut self, idx: GroupIdx, last: RecordSeq) {
        if let Some(request) = self.in_flight.iter_mut().find(|request| request.idx == idx) {
            request.ended_at.get_or_insert(last);
        }
    }

    /// Charges a received Paxos value against the rate limit.
    fn charge(&mut self, bytes: usize, now_ns: u64) {
        // Charge nothing while the limit is lifted. The debt would later block all requests, and with them the
        // responses that reveal the commit rate.
        if self.is_limited(now_ns)
            && let Some(rate) = &mut self.rate
        {
            rate.charge(bytes as u64 + VALUE_OVERHEAD_BYTES, now_ns);
        }
    }
}

/// The catch-up information in a message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CatchUpProgress {
    None,
    /// A chosen value: its slot, the last slot of its response, and the sender's commit index.
    Learned {
        slot: Slot,
        through: Slot,
        chosen: Slot,
    },
    /// A peer reports its progress.
    Behind,
    /// Whether the leader is stalled, waiting for a quorum.
    Stalled(bool),
}

impl CatchUpProgress {
    pub(crate) fn from_message(message: &Message<Payload>, header: &RecordHeader) -> Self {
        match message {
            Message::Learned { slot, through, .. } => {
                Self::Learned { slot: *slot, through: *through, chosen: value_chosen(header) }
            }
            Message::Behind { .. } => Self::Behind,
            Message::Commit { stalled, .. } => Self::Stalled(*stalled),
            _ => Self::None,
        }
    }
}

impl CatchUp {
    /// Whether a replica's catch-up requests are throttled, which is the case if nobody is waiting for its vote.
    fn is_paced(&self, group: &Group) -> bool {
        (group.replica.leader().is_some() || !group.replica.votes())
            && self.learning[group.idx].pacing != Pacing::Urgent
    }

    /// Whether the group's request is still queued, so that the expiry of its `armed` timer is no peer's fault.
    pub(crate) fn is_learn_queued(&self, idx: GroupIdx, armed: Timer) -> bool {
        armed == Timer::Learn && self.learning[idx].pacing == Pacing::Queued
    }

    pub(crate) fn known_chosen(&self, idx: GroupIdx) -> Slot {
        self.learning[idx].known_chosen
    }

    /// Counts a request that got no response.
    pub(crate) fn count_timeout(&mut self, idx: GroupIdx) {
        self.learning[idx].timeouts = self.learning[idx].timeouts.saturating_add(1);
    }

    /// Sends or queues a replica's request for chosen values.
    pub(crate) fn request_learn(
        &mut self,
        idx: GroupIdx,
        to: MemberId,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        let is_throttled = self.is_paced(&groups[idx]);
        let is_rate_limited = self.limit.is_throttled(cx.now_ns);
        let group = &mut groups[idx];
        self.learning[idx].resize(is_rate_limited);
        self.learning[idx].requested_at = group.records.appended;
        let was_sent_ahead = self.learning[idx].ahead.take() == Some(group.replica.log().chosen().next());
        if was_sent_ahead && self.learning[idx].timeouts == 0 {
            return;
        }
        self.limit.end(idx, group.records.appended);
        if is_throttled && (self.limit.has_queued() || !self.may_send_learn(idx, cx, groups)) {
            mark(Mark::LearnWaits);
            let state = &mut self.learning[idx];
            state.pacing = Pacing::Queued;
            if !state.queued {
                state.queued = true;
                self.limit.waiting.push_back(idx);
            }
            return;
        }
        self.send_learn_request(idx, to, cx, groups, peers);
    }

    /// On a long link, requests the next response while one is arriving: the link would otherwise idle for a round
    /// trip. The new request takes over the place of the current one among those in flight.
    pub(super) fn request_ahead(
        &mut self,
        group: &mut Group,
        from: MemberId,
        progress: CatchUpProgress,
        cx: &Context,
        peers: &mut Peers,
    ) {
        let CatchUpProgress::Learned { slot, through, chosen } = progress else { return };
        let bytes = self.limit.window(cx.now_ns) / self.limit.in_flight.len().max(1) / LEARN_BYTES * LEARN_BYTES;
        let has_room = bytes >= LEARN_BYTES_MAX
            && !self.limit.has_queued()
            && !self.limit.is_throttled(cx.now_ns)
            && self.learning[group.idx].requested_at <= group.records.durable;
        let has_more = group.replica.log().chosen() == slot && slot < through && through < chosen;
        if has_room && has_more && self.learning[group.idx].ahead.is_none() {
            self.learning[group.idx].ahead = Some(through.next());
            group.replica.extend_learning(through.next());
            peers.send_message(group, from, &learn_request(group, through.next(), bytes));
        }
    }

    /// Removes completed requests, then returns whether the group's request may be sent.
    pub(super) fn may_send_learn(&mut self, idx: GroupIdx, cx: &Context, groups: &Groups) -> bool {
        self.limit.in_flight.retain_mut(|request| {
            let group = &groups[request.idx];
            if group.replica.learning_source().is_none() {
                request.ended_at.get_or_insert(group.records.appended);
            }
            request.ended_at.is_none_or(|last| group.records.durable < last)
        });
        self.limit.has_room(idx, cx.now_ns)
    }

    pub(super) fn send_learn_request(
        &mut self,
        idx: GroupIdx,
        to: MemberId,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        let group = &mut groups[idx];
        let to = self.ask_checkpoint_source(group, cx, peers).map_or(to, |peer| peers.member_id_of(group, peer));
        if self.learning[idx].pacing == Pacing::Queued {
            self.learning[idx].pacing = Pacing::Throttled;
        }
        let LearnState { last_bytes, next_bytes, known_chosen, timeouts, .. } = self.learning[idx];
        self.learning[idx].response_bytes = 0;
        let chosen = group.replica.log().chosen();
        // A learner's poll does not count as in flight: a peer with nothing new does not respond.
        let expects_response = group.replica.votes() || known_chosen > chosen;
        let mut share = 0;
        if expects_response
            && timeouts == 0
            && let Some(peer) = peers.peer_of(group, to)
        {
            self.limit.round_trip_ns = peers[peer].link.round_trip_ns();
            // The smallest sizes have other meanings on the wire.
            share = self.limit.share(cx.now_ns) / LEARN_BYTES * LEARN_BYTES;
        }
        if expects_response && self.is_paced(group) {
            debug_assert!(self.limit.in_flight.len() < REQUESTS_MAX, "a throttled request waits for room");
            self.limit.in_flight.push(InFlightLearn { idx, bytes: last_bytes.max(share), ended_at: None });
        }
        peers.send_message(group, to, &learn_request(group, chosen.next(), next_bytes.max(share)));
    }

    /// Accounts for a message of `bytes`, before the replica handles it.
    pub(crate) fn account_learned(&mut self, group: &mut Group, progress: CatchUpProgress, bytes: usize, cx: &Context) {
        let CatchUpProgress::Learned { slot, through, chosen } = progress else { return };
        group.replica.set_sender_chosen(chosen);
        let is_throttled = self.is_paced(group);
        let state = &mut self.learning[group.idx];
        state.timeouts = 0;
        let newly_chosen =
            if state.known_chosen == Slot::ZERO { 0 } else { chosen.0.saturating_sub(state.known_chosen.0) };
        state.known_chosen = state.known_chosen.max(chosen);
        if newly_chosen > 0 {
            self.limit.record_commit(cx.now_ns);
        }
        let is_next = slot == group.replica.log().chosen().next();
        if is_throttled {
            self.limit.charge(bytes, cx.now_ns);
            if state.has_backlog() {
                self.limit.deficit.count(is_next, newly_chosen, cx.now_ns);
            }
        }
        if is_next && chosen.0.saturating_sub(slot.0) <= LAG_MAX {
            state.reached_ns = Some(cx.now_ns);
        }
        state.response_bytes += bytes;
        if slot >= through {
            state.last_bytes = std::mem::take(&mut state.response_bytes);
            self.limit.received.add(state.last_bytes);
            self.limit.received.sample(self.limit.round_trip_ns, cx.now_ns);
        }
    }

    /// Whether a replica's log has not caught up. All health checks use this rule, for every kind of replica.
    pub(crate) fn is_behind(&self, group: &Group, cx: &Context) -> bool {
        let is_recent = |reached_ns| cx.now_ns < reached_ns + cx.timeouts.scaled(LAG_NS);
        group.replica.lag() > LAG_MAX && !self.learning[group.idx].reached_ns.is_some_and(is_recent)
    }

    /// Records an accepted value: the rate limit holds only while this shard takes part in commits.
    pub(crate) fn record_live_traffic(&mut self, cx: &Context) {
        self.limit.record_commit(cx.now_ns);
    }

    /// Drops the catch-up requests of a removed group.
    pub(crate) fn forget_learning(&mut self, idx: GroupIdx) {
        self.limit.waiting.retain(|queued| *queued != idx);
        self.limit.in_flight.retain(|request| request.idx != idx);
        self.learning.reset(idx);
        self.awaiting_room.remove(&idx);
        self.cancel_fetch(idx);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_kept_on_average_and_nothing_is_saved_up() {
        let mut rate = RateLimit::new(1000);
        assert!(rate.has_capacity(0));
        rate.charge(500, 0);
        assert!(!rate.has_capacity(499_999_999));
        assert!(rate.has_capacity(500_000_000));
        // However long the rate was free, it allows only a short burst.
        rate.charge(1000, 10_000_000_000);
        assert!(!rate.has_capacity(10_949_000_000));
        assert!(rate.has_capacity(10_950_000_000));
    }

    #[test]
    fn few_requests_are_under_way_and_fewer_of_those_that_bring_large_values() {
        let fill = |bytes: usize| {
            let mut limit = CatchUpLimit::new(None);
            while limit.has_room(GroupIdx::new(99), 0) {
                let idx = GroupIdx::new(limit.in_flight.len());
                limit.in_flight.push(InFlightLearn { idx, bytes, ended_at: None });
            }
            limit.in_flight.len()
        };
        assert_eq!(fill(0), REQUESTS_MAX);
        assert_eq!(fill(LEARN_BYTES), REQUESTS_MAX);
        assert_eq!(fill(4 * LEARN_BYTES), 2);
        assert_eq!(fill(1 << 20), 1, "one request is always allowed");
    }

    #[test]
    fn a_rate_holds_only_while_more_is_learned_than_is_chosen() {
        const S: u64 = 1_000_000_000;
        let mut limit = CatchUpLimit::new(Some(RateLimit::new(VALUE_OVERHEAD_BYTES)));
        limit.record_commit(S);
        limit.charge(VALUE_OVERHEAD_BYTES as usize, S);
        limit.deficit.count(true, 0, 3 * S);
        let until = |limit: &CatchUpLimit| {
            (S..4 * S).step_by(S as usize / 100).find(|now_ns| limit.has_room(GroupIdx::new(99), *now_ns))
        };
        assert!(!limit.has_room(GroupIdx::new(99), S + QUIET_NS - 1));
        assert_eq!(until(&limit), Some(S + QUIET_NS), "nothing is chosen any more");
        limit.record_commit(3 * S);
        assert_eq!(until(&limit), Some(3 * S - BURST_NS));
        limit.deficit.count(true, 0, 3 * S);
        limit.deficit.count(true, 2, 3 * S);
        limit.deficit.count(true, 2, 3 * S);
        limit.deficit.count(true, 0, 3 * S);
        assert_eq!(until(&limit), Some(3 * S - BURST_NS), "five for four is enough");
        limit.deficit.count(true, 1, 3 * S);
        assert_eq!(until(&limit), Some(S), "six for five is not");
        limit.charge(VALUE_OVERHEAD_BYTES as usize, S);
        limit.deficit.count(true, 0, 3 * S);
        assert_eq!(until(&limit), Some(3 * S - BURST_NS), "values learned while the limit is lifted are not charged");
    }

    /// Tiny values exhaust the rate for seconds, so the replica waits [`QUIET_NS`] between bursts of responses. Each
    /// value arrives twice.
    #[test]
    fn a_laggard_gains_however_many_slots_are_chosen_between_two_answers() {
        for slots_per_second in [2_000, 9_500, 100_000] {
            let mut limit = CatchUpLimit::new(Some(RateLimit::new(1 << 20)));
            let (mut learned, mut reported) = (0, 0);
            for now_ns in (1..=20).map(|second| second * QUIET_NS) {
                let chosen = slots_per_second * now_ns / QUIET_NS;
                while limit.has_room(GroupIdx::new(0), now_ns) {
                    limit.record_commit(now_ns);
                    for _ in 0..300 {
                        limit.charge(100, now_ns);
                        limit.deficit.count(true, chosen - std::mem::replace(&mut reported, chosen), now_ns);
                        limit.deficit.count(false, 0, now_ns);
                        learned += 1;
                    }
                }
            }
            let gain = learned as f64 / reported as f64;
            assert!((1.25..1.3).contains(&gain), "{gain} at {slots_per_second} slots per second");
        }
    }

    #[test]
    fn a_deficit_ends_with_its_catch_up() {
        let mut deficit = Deficit::default();
        deficit.count(true, u64::MAX, 0);
        assert!(deficit.at(QUIET_NS) > 0 && deficit.at(2 * QUIET_NS) == 0);
    }
}

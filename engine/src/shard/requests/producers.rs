//! Producers that run on a group's own shard: the fastest way to propose.

use crate::api::outcome::{Epoch, GroupId, Outcome, Rejection};
use crate::shard::Shard;
use crate::state::group_idx::GroupIdx;

/// Proposes from the shard's own thread, without channels or allocations: for the hot path of an embedding database,
/// and for load generators. All methods are called on the shard's thread and must not block.
pub trait Producer: 'static {
    /// Reports the outcome of `count` entries with consecutive tags from `tag` on. Outcomes arrive in proposal order.
    fn completed(&mut self, group: GroupId, tag: u64, count: u32, outcome: Outcome, now_ns: u64);

    /// Gives the producer a chance to propose. Called at the start, in each turn that delivered outcomes, on every tick
    /// (5 ms), and when requested by [`LocalShard::wake_at`] or [`Handle::wake`](crate::Handle::wake).
    fn wake(&mut self, shard: &mut LocalShard<'_>);
}

/// Access to a shard for code that runs on the shard's thread.
pub struct LocalShard<'a> {
    pub(crate) shard: &'a mut Shard,
    pub(crate) producer: Option<u32>,
}

impl LocalShard<'_> {
    /// The shard's clock in nanoseconds: [`crate::clock::now_ns`], sampled once per event loop iteration.
    pub fn now_ns(&self) -> u64 {
        self.shard.cx.now_ns
    }

    /// Wakes this shard's producers at `at_ns` on the shard's clock. Any earlier wake-up cancels the request, so a
    /// producer that paces itself must call this on every wake-up.
    pub fn wake_at(&mut self, at_ns: u64) {
        let wake_ns = &mut self.shard.producers.wake_ns;
        *wake_ns = Some(wake_ns.map_or(at_ns, |earlier| earlier.min(at_ns)));
    }

    /// The epoch at which this node accepts proposals for `group`, or `None` if it is not the leader.
    pub fn epoch(&self, group: GroupId) -> Option<Epoch> {
        self.shard.groups.find(group).and_then(|idx| self.shard.groups[idx].epoch())
    }

    /// The groups of this shard.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.shard.groups.iter().filter(|group| group.kind.is_user_group()).map(|group| group.ids.id)
    }

    /// Proposes an entry; its outcome is passed to [`Producer::completed`] under `tag`. A group's entries with
    /// consecutive tags may be reported in one call.
    ///
    /// # Errors
    /// A [`Rejection`]: the entry was not proposed.
    ///
    /// # Panics
    /// If called outside [`Producer::wake`].
    pub fn propose(&mut self, group: GroupId, tag: u64, entry: &[u8]) -> Result<(), Rejection> {
        let producer = self.producer.expect("LocalShard::propose must be called from Producer::wake");
        let shard = &mut *self.shard;
        let proposed = match shard.groups.find(group) {
            Some(idx) => shard.propose_one(idx, entry, producer, tag),
            None => Err(shard.catalog.absent_rejection(group, &shard.cx, &shard.groups, &shard.peers)),
        };
        if let Err(rejection) = proposed {
            shard.cx.counters.count(1, Some(rejection.into()));
        }
        proposed
    }

    /// Adds a producer to this shard.
    pub fn attach(&mut self, producer: Box<dyn Producer>) {
        self.shard.producers.all.push(Some(producer));
        self.shard.producers.due = true;
    }

    /// The latency of each commit phase on this shard, since the last [`LocalShard::reset_phases`].
    pub fn phases(&self) -> &crate::metrics::Phases {
        &self.shard.cx.phases
    }

    /// Clears the recorded latencies.
    pub fn reset_phases(&mut self) {
        self.shard.cx.phases.reset();
    }

    /// How many datagrams this shard has sent and received; see [`Config::udp_lane`](crate::Config::udp_lane).
    pub fn datagrams(&self) -> crate::metrics::Datagrams {
        self.shard.peers.datagrams()
    }

    /// Elections won by this shard's groups since the start.
    pub fn elections(&self) -> u64 {
        self.shard.groups.user_groups().map(|group| self.shard.leadership.elections_won(group.idx)).sum()
    }
}

/// A shard's producers and their wake-up requests.
#[derive(Default)]
pub(crate) struct Producers {
    /// An entry is `None` while its producer runs.
    all: Vec<Option<Box<dyn Producer>>>,
    /// Whether to wake the producers in this event loop turn.
    pub(crate) due: bool,
    /// The earliest requested wake-up.
    wake_ns: Option<u64>,
}

impl Producers {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The earliest requested wake-up, or `u64::MAX`.
    pub(crate) fn due_ns(&self) -> u64 {
        self.wake_ns.unwrap_or(u64::MAX)
    }
}

impl Shard {
    pub(crate) fn complete_producer(&mut self, producer: u32, idx: GroupIdx, tag: u64, count: u32, outcome: Outcome) {
        let group = self.groups[idx].ids.id;
        let now_ns = self.cx.now_ns;
        if let Some(Some(producer)) = self.producers.all.get_mut(producer as usize) {
            producer.completed(group, tag, count, outcome, now_ns);
            self.producers.due = true;
        }
    }

    pub(crate) fn wake_producers(&mut self) {
        if !std::mem::take(&mut self.producers.due) {
            return;
        }
        self.producers.wake_ns = None;
        for number in 0..self.producers.all.len() {
            if let Some(mut producer) = self.producers.all[number].take() {
                producer.wake(&mut LocalShard { shard: self, producer: Some(number as u32) });
                self.producers.all[number] = Some(producer);
            }
        }
    }
}

//! A shard's state for one group: the replica, open batches, in-flight proposals and apply state.
//!
//! Invariants:
//! - `durable <= appended`.
//! - A batch of a session, or with a large entry, is never shared with other proposals.
//! - The WAL keeps every slot after `gone`.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use smallvec::SmallVec;
use synod_core::planted::{Bug, is};
use synod_core::{Ballot, RecordSeq, Replica, Slot, Timer};
use synod_wal::record::RecordHeader;

use super::agreement::Agreement;
use super::catch_up_limit::Asking;
use super::checkpoints::GroupCheckpoints;
use super::elections::Election;
use super::feeding::queue::ApplyQueue;
use super::forwarding::serving::{Forwarded, Watched};
use super::frames::Tracked;
use super::large::LargeEntry;
use super::membership::PendingChange;
use super::placement::Placed;
use super::points::PointRead;
use super::reads::ReadRequest;
use super::support::{Binding, Tenure};
use super::transfer::Transfer;
use super::trim::Unread;
use crate::api::answers::Answers;
use crate::api::batch::Entries;
use crate::api::formats::Formats;
use crate::api::machine::StateMachine;
use crate::api::oneshot::Completer;
use crate::api::outcome::{Executed, ExecutedBatch, GroupId, Outcome, ProposeError, Rejection};
use crate::codec::persist::Summary;
use crate::metrics::SlotTimes;
use crate::state::anchors::{Anchors, WRITTEN_AT_START};
use crate::state::apply::ApplyState;
use crate::state::indexes::Indexes;
use crate::state::payload::Payload;

/// Where to deliver a proposal's outcome.
pub(crate) enum Reply {
    /// A producer on this shard, by number. The run's tag identifies the proposal.
    Local(u32),
    /// A client's request: connection and request id.
    Client(u64, u64),
    /// A caller of [`Handle::propose`](crate::Handle::propose).
    Awaited(Completer<Outcome>),
    /// Any other caller.
    Callback(Box<dyn FnOnce(Outcome) + Send>),
    /// A caller that waits for the state machine's response to a single entry.
    Executed(Box<dyn FnOnce(Result<Executed, ProposeError>) + Send>),
    /// A caller that waits for the state machine's responses to several entries.
    ExecutedBatch(Box<dyn FnOnce(Result<ExecutedBatch, ProposeError>) + Send>),
    /// A submitter, on any node, that forwarded the proposal to this leader.
    Forwarded(Box<Forwarded>),
    /// A submitter that waits for the responses of this replica's state machine.
    Watched(Box<Watched>),
}

impl Reply {
    /// Reports a rejection to a proposer outside the shard.
    pub(crate) fn refuse(self, rejection: Rejection) {
        match self {
            Self::Awaited(caller) => caller.complete(Err(rejection.into())),
            Self::Callback(reply) => reply(Err(rejection.into())),
            Self::Executed(reply) => reply(Err(rejection.into())),
            Self::ExecutedBatch(reply) => reply(Err(rejection.into())),
            Self::Local(_) | Self::Client(..) | Self::Forwarded(_) | Self::Watched(_) => {
                unreachable!("these proposers are notified by the shard")
            }
        }
    }
}

/// Consecutive entries of one proposer within a batch.
pub(crate) struct Run {
    pub(crate) reply: Reply,
    pub(crate) tag: u64,
    pub(crate) count: u32,
    pub(crate) submitted_ns: u64,
    /// The id of the `Proposer` (ordered handle) that submitted the entries.
    pub(crate) handle: Option<u64>,
}

/// The runs of a batch. With many groups, most batches have only one.
pub(crate) type Runs = SmallVec<[Run; 1]>;

/// A batch that still accepts entries.
#[derive(Default)]
pub(crate) struct OpenBatch {
    pub(crate) entries: Entries,
    pub(crate) runs: Runs,
    /// Session id and sequence number. A session's batch holds no other entries.
    pub(crate) session: Option<(u64, u64)>,
    pub(crate) opened_ns: u64,
    /// A large entry, which has the batch to itself.
    pub(crate) large: Option<Box<LargeEntry>>,
}

impl OpenBatch {
    /// The bytes that the batch counts for in the proposal queue.
    pub(crate) fn weight(&self) -> usize {
        self.large.as_deref().map_or(self.entries.body_bytes() - 4, LargeEntry::weight)
    }

    /// An upper bound on the body size of the batch's next slot.
    pub(crate) fn next_bytes(&self) -> usize {
        self.large.as_deref().map_or(self.entries.body_bytes(), LargeEntry::weight)
    }

    /// Whether a part of the batch's large entry has already been proposed.
    pub(crate) fn has_begun(&self) -> bool {
        self.large.as_deref().is_some_and(LargeEntry::has_begun)
    }
}

/// A batch that this leader has proposed but not yet applied.
pub(crate) struct Pending {
    pub(crate) slot: Slot,
    pub(crate) origin: Ballot,
    pub(crate) runs: Runs,
    pub(crate) entries: u32,
    pub(crate) bytes: usize,
    pub(crate) acks: usize,
    pub(crate) times: SlotTimes,
}

/// How a group came to exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupKind {
    /// A static group, declared in the config.
    Configured,
    /// A catalog: the replicated list of dynamic groups.
    Directory,
    /// A dynamic group, created by the command in this slot of its catalog.
    Made(Slot),
    /// A vacant entry in `Shard::groups`.
    Gone,
}

impl GroupKind {
    /// The kind of a group created in this catalog slot; slot 0 means a static group.
    pub(crate) fn of(made: Slot) -> Self {
        if made == Slot::ZERO { Self::Configured } else { Self::Made(made) }
    }

    /// The prefix of the group's session ids, so that a group re-created under the same id rejects its predecessor's
    /// sessions. A session id is the slot that opened it, with the group's creation slot in the upper bits.
    pub(crate) fn session_mark(self) -> u64 {
        match self {
            Self::Made(slot) => (slot.0 & ((1 << 22) - 1)) << 40,
            Self::Configured | Self::Directory | Self::Gone => 0,
        }
    }

    /// Whether this is a user group: static or dynamic.
    pub(crate) fn is_visible(self) -> bool {
        matches!(self, Self::Configured | Self::Made(_))
    }
}

/// A group's immutable identifiers.
#[derive(Clone, Debug)]
pub(crate) struct GroupNames {
    /// The group's number, or a catalog's reserved id.
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
    /// The key that maps the group to a shard: see [`crate::api::shard_map`].
    pub(crate) home: u64,
}

/// Entries that a replica lacks, and the peers that report having trimmed them.
#[derive(Default, Debug)]
pub(crate) struct Lacking {
    /// The first missing index.
    pub(crate) from: u64,
    /// When a peer first reported it trimmed.
    pub(crate) since_ns: u64,
    /// The peers that have trimmed `from`.
    pub(crate) without: BTreeSet<usize>,
    /// The lowest first index among those peers' logs.
    pub(crate) nearest: u64,
}

/// Fields are ordered by use, so that a loop over many groups [prefetches](super::prefetch) only part of each.
#[repr(C, align(64))]
pub(crate) struct Group {
    // Used by proposals.
    pub(crate) open: VecDeque<OpenBatch>,
    pub(crate) open_bytes: usize,
    /// The leadership transfer in progress.
    pub(crate) transfer: Option<Transfer>,

    // Used by every event.
    pub(crate) names: GroupNames,
    /// WAL bytes used by the group's values up to slot `counted`, as [`Anchor::written`](crate::state::anchors::Anchor)
    /// counts them.
    pub(crate) written: u64,
    pub(crate) counted: Slot,
    pub(crate) kind: GroupKind,
    /// The group is being dropped and rejects proposals.
    pub(crate) ending: bool,
    /// The state machine may rewrite or reject entries before they are proposed.
    pub(crate) prepares: bool,
    /// Caches `!unused_formats.is_empty()`.
    pub(crate) has_unused_formats: bool,
    /// Frozen for migration to another shard: the group neither sends nor receives.
    pub(crate) still: bool,
    /// In the shard's list of groups with open batches.
    pub(crate) dirty: bool,
    /// In the shard's list of groups with chosen slots to apply.
    pub(crate) chosen: bool,
    /// In the shard's list of groups that [linger](super::announcements).
    pub(crate) lingers: bool,
    /// A WAL read for the state machine is in flight.
    pub(crate) feeding: bool,
    pub(crate) election: Election,
    /// If the next maintenance tick checks the group: the number of ticks since it was listed.
    pub(crate) beats: Option<u32>,
    /// The number of maintenance ticks that found the group busy.
    pub(crate) busy_beats: u32,
    pub(crate) timer: (Timer, Option<u64>),
    /// The time of its entry in the shard's timer queue: at or before its deadline.
    pub(crate) timer_queued: Option<u64>,
    /// The leader last reported to the event listener.
    pub(crate) told_leader: Option<synod_core::Ballot>,
    pub(crate) appended: RecordSeq,
    pub(crate) durable: RecordSeq,
    /// The id of the WAL frame with the group's last record.
    pub(crate) last_frame: u64,
    /// The highest slot with a WAL record.
    pub(crate) last_recorded: Slot,
    /// The lowest slot that was re-appended in a WAL frame that may not be durable, and the last such frame. The value
    /// cannot be read back until that frame is durable.
    pub(crate) recorded_again: Option<(Slot, u64)>,
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) replica: Replica<Payload>,

    // Used when applying.
    pub(crate) apply: ApplyState,
    pub(crate) machine: Option<Box<dyn StateMachine>>,
    /// The next index to deliver to the state machine.
    pub(crate) machine_next: u64,
    /// The state machine's queue for apply threads, allocated on first use.
    pub(crate) queue: Option<Box<ApplyQueue>>,
    /// The state machine's responses for waiting proposers.
    pub(crate) answers: Arc<Answers>,
    /// The state machine's formats that no entry has needed since startup.
    pub(crate) unused_formats: Formats,
    /// The first slot of the large entry being reassembled for the state machine.
    pub(crate) gathers_from: Option<Slot>,
    /// Maps slots to indexes, for entries that took effect and are still in the WAL.
    pub(crate) indexes: Indexes,
    pub(crate) agreement: Agreement,
    /// Outcomes deferred until the state machine has applied their indexes.
    pub(crate) held: VecDeque<(u64, Run, Outcome)>,
    pub(crate) waiters: Vec<ReadRequest>,
    pub(crate) checkpoints: GroupCheckpoints,

    // Rarely used.
    /// Entries before this index came from the state machine's own storage or a checkpoint, so they have no responses.
    pub(crate) fed_from: u64,
    /// Entries that peers have trimmed and this replica lacks.
    pub(crate) lacking: Lacking,
    /// The state of the replica's catch-up requests.
    pub(crate) asking: Asking,
    /// The membership change in progress.
    pub(crate) change: Option<Box<PendingChange>>,
    /// The peer that this replica follows as leader.
    pub(crate) follows: Option<usize>,
    /// Slots up to and including this one have been removed from the WAL.
    pub(crate) gone: Slot,
    /// Where the group's log can begin: at summaries (`anchors`), and before compaction copies (`bases`).
    pub(crate) anchors: Anchors,
    pub(crate) bases: Anchors,
    /// Compaction has copied all values up to this slot.
    pub(crate) kept_to: Slot,
    /// Caches `Shard::last_old_copy`: (segment generation, last copied slot, result).
    pub(crate) old_copy: Cell<Option<(u64, Slot, Slot)>>,
    /// Segments before this generation hold no records of the group.
    pub(crate) begins: u64,
    /// Entries before this index were trimmed on request and may be reclaimed.
    pub(crate) trimmed: u64,
    /// Tracks entries that were reclaimed without being read.
    pub(crate) unread: Unread,
    /// The number of the migration that brought the group into this WAL; 0 if it never migrated.
    pub(crate) arrival: u64,
    /// The replica's [incarnation](crate::state::placements) on this node.
    pub(crate) stay: u64,
    /// The group's placement; `None` if it is on all nodes.
    pub(crate) placed: Option<Box<Placed>>,
    /// No promise is sent before this time: a lease granted on the group's previous shard may still be valid.
    pub(crate) promises_from_ns: u64,
    pub(crate) elections: u64,
    /// How many more elections start early because this node is the preferred leader.
    pub(crate) early_tries: u32,
    /// Linearizable reads that wait for leadership confirmation or for their read index.
    pub(crate) points: Vec<PointRead>,
    /// This voter's lease promise to a leader.
    pub(crate) binding: Option<Binding>,
    /// The lease state, if this replica leads.
    pub(crate) tenure: Tenure,
    /// Set if a user transferred leadership here: the last known boot id of the preferred leader at that time.
    pub(crate) sent_here: Option<u64>,
    /// In the shard's list of groups led here although another node is preferred.
    pub(crate) stray: bool,
    /// The preferred leader's node; 0 for none.
    pub(crate) preferred: u64,
}

/// A group's unfinished work: see [`Group::under_way`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UnderWay {
    /// Proposals without a reported outcome.
    pub(crate) proposals: bool,
    /// Waiting readers.
    pub(crate) reads: bool,
    /// A membership change or a leadership transfer.
    pub(crate) orders: bool,
    /// Records not yet durable, entries not yet applied, or a checkpoint in progress.
    pub(crate) state: bool,
}

impl Group {
    /// The group's unfinished work. It decides whether the group may migrate or be deleted, and the simulator checks
    /// that an idle shard has none.
    ///
    /// The pattern names every field, so that a new field must be classified here. Work that callers wait for must also
    /// be failed in [`Shard::retire`](super::Shard::retire) and when the group is [frozen](super::moving), and be
    /// driven by `Shard::tick`.
    pub(crate) fn under_way(&self) -> UnderWay {
        let Self {
            open,
            pending,
            held,
            waiters,
            points,
            change,
            transfer,
            durable,
            appended,
            chosen,
            feeding,
            checkpoints,
            queue,
            // Covered by `feeding`.
            gathers_from: _,
            answers: _,
            // Identity and settings.
            names: _,
            kind: _,
            ending: _,
            prepares: _,
            has_unused_formats: _,
            unused_formats: _,
            preferred: _,
            arrival: _,
            stay: _,
            placed: _,
            still: _,
            // Replicated state and WAL bookkeeping.
            replica: _,
            apply: _,
            machine: _,
            machine_next: _,
            fed_from: _,
            lacking: _,
            last_recorded: _,
            recorded_again: _,
            open_bytes: _,
            last_frame: _,
            indexes: _,
            gone: _,
            anchors: _,
            bases: _,
            written: _,
            counted: _,
            kept_to: _,
            old_copy: _,
            begins: _,
            trimmed: _,
            unread: _,
            // Membership in the shard's lists, which are checked separately.
            dirty: _,
            beats: _,
            lingers: _,
            busy_beats: _,
            stray: _,
            // Leadership, and requests that the replica makes on its own.
            timer: _,
            timer_queued: _,
            election: _,
            elections: _,
            early_tries: _,
            asking: _,
            agreement: _,
            follows: _,
            promises_from_ns: _,
            binding: _,
            tenure: _,
            sent_here: _,
            told_leader: _,
        } = self;
        debug_assert!(durable <= appended);
        UnderWay {
            proposals: !open.is_empty() || !pending.is_empty() || !held.is_empty(),
            reads: !waiters.is_empty() || !points.is_empty(),
            orders: change.is_some() || transfer.is_some(),
            state: durable != appended
                || *chosen
                || *feeding
                || checkpoints.is_under_way()
                || queue.as_deref().is_some_and(ApplyQueue::is_busy),
        }
    }

    pub(crate) fn new(
        names: GroupNames,
        replica: Replica<Payload>,
        apply: ApplyState,
        (indexes, gone): (Indexes, Slot),
        machine: Option<Box<dyn StateMachine>>,
        checkpoints: GroupCheckpoints,
        restored: u64,
    ) -> Self {
        let machine_next = machine.as_ref().map_or(apply.next_index, |m| m.durable_index().max(restored) + 1);
        let last_recorded = replica.log().last();
        let unused_formats = machine.as_ref().map(|machine| machine.formats()).unwrap_or_default();
        Self {
            names,
            kind: GroupKind::Configured,
            ending: false,
            replica,
            apply,
            prepares: machine.as_ref().is_some_and(|machine| machine.prepares_proposals()),
            has_unused_formats: !unused_formats.is_empty(),
            unused_formats,
            fed_from: if machine.is_some() { machine_next } else { 0 },
            machine,
            machine_next,
            feeding: false,
            gathers_from: None,
            answers: Arc::default(),
            queue: None,
            held: VecDeque::new(),
            last_recorded,
            recorded_again: None,
            lacking: Lacking::default(),
            open: VecDeque::new(),
            open_bytes: 0,
            pending: VecDeque::new(),
            appended: RecordSeq(0),
            durable: RecordSeq(0),
            last_frame: 0,
            timer: (Timer::Off, None),
            timer_queued: None,
            election: Election::None,
            early_tries: 0,
            asking: Asking::default(),
            agreement: Agreement::default(),
            change: None,
            follows: None,
            waiters: Vec::new(),
            indexes,
            gone,
            anchors: Anchors::default(),
            bases: Anchors::default(),
            written: WRITTEN_AT_START,
            counted: last_recorded,
            kept_to: Slot::ZERO,
            old_copy: Cell::default(),
            begins: 0,
            trimmed: 0,
            unread: Unread::default(),
            arrival: 0,
            stay: 0,
            placed: None,
            still: false,
            promises_from_ns: 0,
            dirty: false,
            chosen: false,
            beats: None,
            lingers: false,
            busy_beats: 0,
            elections: 0,
            points: Vec::new(),
            binding: None,
            tenure: Tenure::default(),
            transfer: None,
            sent_here: None,
            stray: false,
            told_leader: None,
            preferred: 0,
            checkpoints,
        }
    }

    /// The anchor for a summary written now.
    pub(crate) fn anchor(&self) -> Tracked {
        let (slot, next_index) = (self.apply.settled_slot(), self.apply.next_index);
        Tracked::State { slot, next_index, written: self.written }
    }

    /// The group's summary, encoded as a record header and body.
    pub(crate) fn summary(&self) -> (RecordHeader, Vec<u8>) {
        self.votes().encode(self.names.uid)
    }

    /// The group's summary: promise, commit index, apply state and unchosen slots.
    pub(crate) fn votes(&self) -> Summary {
        let log = self.replica.log();
        let accepted = (log.chosen().0 + 1..=log.last().0)
            .map(Slot)
            .filter_map(|slot| log.get(slot).map(|entry| (slot, entry.accepted, entry.value.origin)));
        Summary {
            promised: if is(Bug::SummariesForgetPromises) { Ballot::ZERO } else { self.replica.promised() },
            chosen: log.chosen(),
            apply: self.apply.settled(),
            arrival: self.arrival,
            stay: self.stay,
            accepted: accepted.collect(),
        }
    }

    /// Whether the group is placed on specific nodes, according to this node's catalog or the group's own log.
    pub(crate) fn is_placed(&self) -> bool {
        self.placed.is_some() || self.apply.directory.followed() > 0
    }

    /// The first index that is still readable on this node.
    pub(crate) fn first_index(&self) -> u64 {
        self.indexes.front().map_or(self.apply.next_index, |(_, index)| *index)
    }

    /// The last index that survives a restart without the WAL: in the state machine's storage or in a checkpoint.
    pub(crate) fn restored_index(&self) -> u64 {
        self.durable_index().max(self.checkpoints.index())
    }

    /// The last index that the state machine has persisted.
    pub(crate) fn durable_index(&self) -> u64 {
        let lent = || self.queue.as_deref().map_or(0, ApplyQueue::durable_index);
        self.machine.as_ref().map_or_else(lent, |machine| machine.durable_index())
    }

    /// The last slot whose entries the state machine no longer needs.
    pub(crate) fn consumed(&self) -> Slot {
        match self.has_machine() {
            false => self.apply.slot,
            true => {
                let mut next = self.restored_index() + 1;
                if self.machine_next >= self.first_index() {
                    // Entries being replayed from the WAL are needed until delivered, even if a checkpoint covers them.
                    next = next.min(self.machine_next);
                }
                let after = self.indexes.partition_point(|(_, first)| *first < next);
                // The slot before the first one that is not fully consumed.
                match self.indexes.get(after) {
                    Some((slot, first)) if *first == next => Slot(slot.0 - 1),
                    _ if next >= self.apply.next_index => self.apply.slot,
                    _ if after == 0 => Slot::ZERO,
                    _ => Slot(self.indexes[after - 1].0.0 - 1),
                }
            }
        }
    }

    /// Values up to this slot may be evicted from memory. Later ones are unapplied, or are parts of a large entry that
    /// is incomplete or being reassembled.
    pub(crate) fn spare(&self) -> Slot {
        let settled = self.apply.settled_slot();
        self.gathers_from.map_or(settled, |first| settled.min(first.prev()))
    }

    /// Registers the entries of a slot whose proposers wait for state machine responses. `first` is the slot's first
    /// index.
    pub(crate) fn expect_answers(&mut self, slot: Slot, origin: Ballot, first: u64) {
        let Some(pending) = self.pending.front().filter(|pending| (pending.slot, pending.origin) == (slot, origin))
        else {
            return;
        };
        let mut index = first;
        for run in &pending.runs {
            if matches!(run.reply, Reply::Executed(_) | Reply::ExecutedBatch(_)) {
                (0..u64::from(run.count)).for_each(|next| self.answers.expect(index + next));
            }
            index += u64::from(run.count);
        }
    }

    /// An open batch with room for `entries` more entries totalling `bytes`. Opens a new batch if the last one is full
    /// or cannot be shared.
    pub(crate) fn batch_for(
        &mut self,
        (entries, bytes): (usize, usize),
        entries_max: usize,
        session: Option<(u64, u64)>,
        now_ns: u64,
    ) -> &mut OpenBatch {
        let fits = |batch: &OpenBatch| {
            let shared = session.is_none() && batch.session.is_none() && batch.large.is_none();
            shared && batch.entries.has_room(entries, bytes, entries_max)
        };
        if !self.open.back().is_some_and(fits) {
            rewind(&mut self.open);
            self.open.push_back(OpenBatch { session, opened_ns: now_ns, ..OpenBatch::default() });
        }
        let batch = self.open.back_mut().expect("a batch is open");
        debug_assert!(batch.session == session && batch.large.is_none());
        batch
    }
}

/// Resets an empty queue to the start of its buffer, so that it keeps using the same cache lines.
pub(super) fn rewind<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.clear();
    }
}

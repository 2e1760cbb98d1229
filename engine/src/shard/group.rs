//! A group as its shard holds it: the replica, its open batches, its proposals in flight, its applied state.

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

/// Who learns what became of a proposal.
pub(crate) enum Reply {
    /// A producer on the shard, by its number; the tag identifies the run.
    Local(u32),
    /// A client's request: connection and request id.
    Client(u64, u64),
    /// A caller of [`Handle::propose`](crate::Handle::propose).
    Awaited(Completer<Outcome>),
    /// Anyone else.
    Callback(Box<dyn FnOnce(Outcome) + Send>),
    /// Anyone else who waits for the state machine's answer to a single entry.
    Executed(Box<dyn FnOnce(Result<Executed, ProposeError>) + Send>),
    /// Like that, for several entries.
    ExecutedBatch(Box<dyn FnOnce(Result<ExecutedBatch, ProposeError>) + Send>),
    /// A submitter, on this node or another, that has had this leader propose.
    Forwarded(Box<Forwarded>),
    /// A submitter that waits for this replica's answers.
    Watched(Box<Watched>),
}

impl Reply {
    /// Tells a proposer outside the shard that nothing was proposed.
    pub(crate) fn refuse(self, rejection: Rejection) {
        match self {
            Self::Awaited(caller) => caller.complete(Err(rejection.into())),
            Self::Callback(reply) => reply(Err(rejection.into())),
            Self::Executed(reply) => reply(Err(rejection.into())),
            Self::ExecutedBatch(reply) => reply(Err(rejection.into())),
            Self::Local(_) | Self::Client(..) | Self::Forwarded(_) | Self::Watched(_) => {
                unreachable!("they are told in their own ways")
            }
        }
    }
}

/// One proposer's run of entries within a batch.
pub(crate) struct Run {
    pub(crate) reply: Reply,
    pub(crate) tag: u64,
    pub(crate) count: u32,
    pub(crate) submitted_ns: u64,
    /// The ordered handle that it came through.
    pub(crate) handle: Option<u64>,
}

/// The runs of a batch. Where there are many groups, most batches have one.
pub(crate) type Runs = SmallVec<[Run; 1]>;

/// A batch that still takes entries.
#[derive(Default)]
pub(crate) struct OpenBatch {
    pub(crate) entries: Entries,
    pub(crate) runs: Runs,
    /// A batch of a session has no other entries.
    pub(crate) session: Option<(u64, u64)>,
    pub(crate) opened_ns: u64,
    /// A large entry, which has the batch to itself.
    pub(crate) large: Option<Box<LargeEntry>>,
}

impl OpenBatch {
    /// How many bytes it counts for in the queue.
    pub(crate) fn weight(&self) -> usize {
        self.large.as_deref().map_or(self.entries.body_bytes() - 4, LargeEntry::weight)
    }

    /// The most bytes that its next slot's body can have.
    pub(crate) fn next_bytes(&self) -> usize {
        self.large.as_deref().map_or(self.entries.body_bytes(), LargeEntry::weight)
    }

    /// Whether a part of it is in a slot already.
    pub(crate) fn has_begun(&self) -> bool {
        self.large.as_deref().is_some_and(LargeEntry::has_begun)
    }
}

/// A batch that this leader has proposed and that is not applied yet.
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
    /// It is in the config.
    Configured,
    /// It is the directory of groups made at run time.
    Directory,
    /// It was made by an order in this slot of its directory.
    Made(Slot),
    /// There is no group: only a place.
    Gone,
}

impl GroupKind {
    /// That of a group made by the order in this slot, or of the config if that is 0.
    pub(crate) fn of(made: Slot) -> Self {
        if made == Slot::ZERO { Self::Configured } else { Self::Made(made) }
    }

    /// Marks the ids of sessions, so that a group made again under the same number knows none of its predecessor's. A session's
    /// id is its slot, with the order that made the group in the upper bits.
    pub(crate) fn session_mark(self) -> u64 {
        match self {
            Self::Made(slot) => (slot.0 & ((1 << 22) - 1)) << 40,
            Self::Configured | Self::Directory | Self::Gone => 0,
        }
    }

    /// Whether users see it.
    pub(crate) fn is_visible(self) -> bool {
        matches!(self, Self::Configured | Self::Made(_))
    }
}

/// The part of a group that does not change.
#[derive(Clone, Debug)]
pub(crate) struct GroupNames {
    /// Its number, or a directory's name.
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
    /// What places it on a shard: see [`crate::api::shard_map`].
    pub(crate) home: u64,
}

/// Entries that a replica lacks, and the peers that say they have trimmed them.
#[derive(Default, Debug)]
pub(crate) struct Lacking {
    /// The first of them.
    pub(crate) from: u64,
    /// When a peer first said so.
    pub(crate) since_ns: u64,
    /// The peers that do not have the first of them.
    pub(crate) without: BTreeSet<usize>,
    /// The lowest index at which any of those peers' logs begins.
    pub(crate) nearest: u64,
}

/// The fields are laid out by who uses them, so that a loop over many groups [fetches](super::prefetch) only a part of each.
#[repr(C, align(64))]
pub(crate) struct Group {
    // For proposals.
    pub(crate) open: VecDeque<OpenBatch>,
    pub(crate) open_bytes: usize,
    /// It is being handed over to another node.
    pub(crate) transfer: Option<Transfer>,

    // For every event.
    pub(crate) names: GroupNames,
    /// Disk space that the log has used for its values, as [`Anchor::written`](crate::state::anchors::Anchor) counts it, and up
    /// to which slot.
    pub(crate) written: u64,
    pub(crate) counted: Slot,
    pub(crate) kind: GroupKind,
    /// It is being dropped: it takes no proposals.
    pub(crate) ending: bool,
    /// The machine may replace or refuse entries before they are proposed.
    pub(crate) prepares: bool,
    /// Whether `unused_formats` has any.
    pub(crate) has_unused_formats: bool,
    /// It is about to leave for another shard: it neither sends nor receives.
    pub(crate) still: bool,
    /// In the shard's list of groups with open batches.
    pub(crate) dirty: bool,
    /// In the shard's list of groups with chosen slots to apply.
    pub(crate) chosen: bool,
    /// In the shard's list of groups that [linger](super::announcements).
    pub(crate) lingers: bool,
    /// A read for the machine is under way.
    pub(crate) feeding: bool,
    pub(crate) election: Election,
    /// In the shard's list of groups that the next beat looks at, with the beats since it was put there.
    pub(crate) beats: Option<u32>,
    /// The beats that found it busy.
    pub(crate) busy_beats: u32,
    pub(crate) timer: (Timer, Option<u64>),
    /// Its place among the shard's timers: at its deadline or before.
    pub(crate) timer_queued: Option<u64>,
    /// The leader that the listener was last told about.
    pub(crate) told_leader: Option<synod_core::Ballot>,
    pub(crate) appended: RecordSeq,
    pub(crate) durable: RecordSeq,
    /// The frame with the group's last record.
    pub(crate) last_frame: u64,
    /// The last slot with a record.
    pub(crate) last_recorded: Slot,
    /// The lowest slot that got another record in a frame that may not be durable, and the last such frame. Until that is
    /// durable, the value cannot be read back.
    pub(crate) recorded_again: Option<(Slot, u64)>,
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) replica: Replica<Payload>,

    // For applying.
    pub(crate) apply: ApplyState,
    pub(crate) machine: Option<Box<dyn StateMachine>>,
    /// The index that the machine gets next.
    pub(crate) machine_next: u64,
    /// The machine's work for apply threads, once it has had any.
    pub(crate) queue: Option<Box<ApplyQueue>>,
    /// The machine's answers for proposers that wait for them.
    pub(crate) answers: Arc<Answers>,
    /// The machine's formats that no entry has needed since the start.
    pub(crate) unused_formats: Formats,
    /// The first slot of a large entry that is being put together for it.
    pub(crate) gathers_from: Option<Slot>,
    /// Entries that took effect and are still in the log.
    pub(crate) indexes: Indexes,
    pub(crate) agreement: Agreement,
    /// Outcomes that are reported once the machine has passed their indexes.
    pub(crate) held: VecDeque<(u64, Run, Outcome)>,
    pub(crate) waiters: Vec<ReadRequest>,
    pub(crate) checkpoints: GroupCheckpoints,

    // Seldom used.
    /// The machine got the entries before this index from its own data or from a checkpoint, and gave no answers to them.
    pub(crate) fed_from: u64,
    /// Entries that others have trimmed and that this replica lacks.
    pub(crate) lacking: Lacking,
    /// How its replica asks for what it lacks.
    pub(crate) asking: Asking,
    /// A change of its voters under way.
    pub(crate) change: Option<Box<PendingChange>>,
    /// The peer whose leadership this replica follows.
    pub(crate) follows: Option<usize>,
    /// Slots up to here are gone from the log.
    pub(crate) gone: Slot,
    /// Where its log can begin: at its summaries, and before the copies at the log's end.
    pub(crate) anchors: Anchors,
    pub(crate) bases: Anchors,
    /// All values up to here were copied to the log's end.
    pub(crate) kept_to: Slot,
    /// A cached result: for a segment and the copies up to a slot, the last slot whose copy is in that segment.
    pub(crate) old_copy: Cell<Option<(u64, Slot, Slot)>>,
    /// Segments older than this hold nothing of it.
    pub(crate) begins: u64,
    /// Entries before this index were trimmed: they may go.
    pub(crate) trimmed: u64,
    /// What readers have read, and what went unread.
    pub(crate) unread: Unread,
    /// The number of the move that brought it into this log; 0 if it has always been in it.
    pub(crate) arrival: u64,
    /// Which of its [stays](crate::state::placements) on this node this is.
    pub(crate) stay: u64,
    /// Its nodes, unless it is on all.
    pub(crate) placed: Option<Box<Placed>>,
    /// It makes no promise before this time, as it was bound to a leader on its old shard.
    pub(crate) promises_from_ns: u64,
    pub(crate) elections: u64,
    /// How many more times its election is begun early, because this node would like to lead it.
    pub(crate) early_tries: u32,
    /// Reads that wait for confirmation of the leadership or for an index.
    pub(crate) points: Vec<PointRead>,
    /// The leader to which this voter has bound the group.
    pub(crate) binding: Option<Binding>,
    /// What voters have confirmed, if this replica leads.
    pub(crate) tenure: Tenure,
    /// Set if a user has sent the group here: the boot of the node that prefers it at that time, as far as it was known.
    pub(crate) sent_here: Option<u64>,
    /// In the shard's list of groups that another node prefers to lead.
    pub(crate) stray: bool,
    /// The node that should lead it if possible; 0 for none.
    pub(crate) preferred: u64,
}

/// What a group has under way: see [`Group::under_way`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UnderWay {
    /// Proposals whose proposers have no answer yet.
    pub(crate) proposals: bool,
    /// Waiting readers.
    pub(crate) reads: bool,
    /// An order to change its voters or to hand it over.
    pub(crate) orders: bool,
    /// Something that is not yet durable or has not yet reached the machine, or a checkpoint.
    pub(crate) state: bool,
}

impl Group {
    /// What is unfinished. Whether a group may move or be deleted depends on this, and the simulator checks that an idle shard
    /// has forgotten none of it.
    ///
    /// Each field is named, so that the compiler asks what a new one means here. If others wait for it, it must also be given
    /// up in [`Shard::retire`](super::Shard::retire) and when the group [stands still](super::moving), and be looked after in
    /// `Shard::tick`.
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
            // Finished together with feeding the machine.
            gathers_from: _,
            answers: _,
            // What it is.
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
            // What it has, and where in the log.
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
            // Whether it is in the shard's lists, which are checked separately.
            dirty: _,
            beats: _,
            lingers: _,
            busy_beats: _,
            stray: _,
            // Who leads it, and what its replica requests on its own.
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

    /// What to record about a summary that is being written now.
    pub(crate) fn anchor(&self) -> Tracked {
        let (slot, next_index) = (self.apply.settled_slot(), self.apply.next_index);
        Tracked::State { slot, next_index, written: self.written }
    }

    /// A summary of the group's votes as a record: header and body.
    pub(crate) fn summary(&self) -> (RecordHeader, Vec<u8>) {
        self.votes().encode(self.names.uid)
    }

    /// A summary of the group's votes.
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

    /// Whether it is on chosen nodes, by this node's directory or by its own log.
    pub(crate) fn is_placed(&self) -> bool {
        self.placed.is_some() || self.apply.directory.followed() > 0
    }

    /// The first index that can still be read here.
    pub(crate) fn first_index(&self) -> u64 {
        self.indexes.front().map_or(self.apply.next_index, |(_, index)| *index)
    }

    /// The last index that a restart finds without the log: in the machine, or in a checkpoint.
    pub(crate) fn restored_index(&self) -> u64 {
        self.durable_index().max(self.checkpoints.index())
    }

    /// The last index that its machine holds durably.
    pub(crate) fn durable_index(&self) -> u64 {
        let lent = || self.queue.as_deref().map_or(0, ApplyQueue::durable_index);
        self.machine.as_ref().map_or_else(lent, |machine| machine.durable_index())
    }

    /// The last slot whose entries the local consumers no longer need.
    pub(crate) fn consumed(&self) -> Slot {
        match self.has_machine() {
            false => self.apply.slot,
            true => {
                let mut next = self.restored_index() + 1;
                if self.machine_next >= self.first_index() {
                    // What the machine is being fed from the log is needed until it has it, whatever a restart would restore.
                    next = next.min(self.machine_next);
                }
                let after = self.indexes.partition_point(|(_, first)| *first < next);
                // The last slot before the first one that was not seen completely.
                match self.indexes.get(after) {
                    Some((slot, first)) if *first == next => Slot(slot.0 - 1),
                    _ if next >= self.apply.next_index => self.apply.slot,
                    _ if after == 0 => Slot::ZERO,
                    _ => Slot(self.indexes[after - 1].0.0 - 1),
                }
            }
        }
    }

    /// Values up to this slot may leave memory when too much is in use. Those after it belong to a large entry that is being
    /// put together, or are not complete yet.
    pub(crate) fn spare(&self) -> Slot {
        let settled = self.apply.settled_slot();
        self.gathers_from.map_or(settled, |first| settled.min(first.prev()))
    }

    /// Notes which proposers wait for the machine's answers to the entries of a slot. The first of these has the index `first`.
    pub(crate) fn expect_answers(&mut self, slot: Slot, origin: Ballot, first: u64) {
        let Some(pending) = self.pending.front().filter(|of| (of.slot, of.origin) == (slot, origin)) else { return };
        let mut index = first;
        for run in &pending.runs {
            if matches!(run.reply, Reply::Executed(_) | Reply::ExecutedBatch(_)) {
                (0..u64::from(run.count)).for_each(|next| self.answers.expect(index + next));
            }
            index += u64::from(run.count);
        }
    }

    /// The batch that can take `entries` more entries of `bytes` in total, in a session or not; a new one if the last has no
    /// room.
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
        self.open.back_mut().expect("there is one now")
    }
}

/// Has an empty queue begin at the start of its memory again, so that it keeps to the same cache lines.
pub(super) fn rewind<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.clear();
    }
}

//! A shard's state for one group: the replica, open batches, in-flight proposals and apply state.
//!
//! Invariants:
//! - `durable <= appended`.
//! - A batch of a session, or with a large entry, is never shared with other proposals.
//! - The WAL keeps every slot after `gone`.

use smallvec::SmallVec;
use synod_core::planted::{Bug, is};
use synod_core::{Ballot, Replica, Slot};
use synod_wal::record::RecordHeader;

use super::apply::delivery::GroupDelivery;
use super::catalog::placement::Placed;
use super::catch_up::checkpoints::GroupCheckpoints;
use super::catch_up::divergence::Agreement;
use super::catch_up::install::Lacking;
use super::catch_up::limit::Asking;
use super::leadership::announcements::Announcing;
use super::leadership::elections::GroupElection;
use super::leadership::leases::GroupLease;
use super::leadership::membership::PendingChange;
use super::leadership::transfer::Preference;
use super::leadership::transfer::Transfer;
use super::reads::GroupReads;
use super::storage::records::GroupRecords;
use super::storage::retention::GroupRetention;
use super::writes::forwarding::serving::{Forwarded, Watched};
use super::writes::large::LargeEntry;
use super::writes::proposals::GroupProposals;
use crate::api::batch::Entries;
use crate::api::machine::StateMachine;
use crate::api::oneshot::Completer;
use crate::api::outcome::{Epoch, Executed, ExecutedBatch, GroupId, Outcome, ProposeError, Rejection};
use crate::codec::persist::Summary;
use crate::metrics::SlotTimes;
use crate::state::apply::ApplyState;
use crate::state::indexes::Indexes;
use crate::state::payload::Payload;
use crate::state::sessions::command::is_session;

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

/// A replica, and each part's state for it.
///
/// Fields are ordered by use, so that a loop over many groups [prefetches](super::prefetch) only part of each.
#[repr(C, align(64))]
pub(crate) struct Group {
    // Used by proposals.
    /// The leadership transfer in progress.
    pub(crate) transfer: Option<Transfer>,
    pub(crate) proposals: GroupProposals,

    // Used by every event.
    pub(crate) names: GroupNames,
    pub(crate) kind: GroupKind,
    /// The group is being dropped and rejects proposals.
    pub(crate) ending: bool,
    /// Frozen for migration to another shard: the group neither sends nor receives.
    pub(crate) still: bool,
    pub(crate) records: GroupRecords,
    pub(crate) election: GroupElection,
    pub(crate) announcing: Announcing,
    pub(crate) replica: Replica<Payload>,

    // Used when applying.
    pub(crate) apply: ApplyState,
    pub(crate) delivery: GroupDelivery,
    /// Maps slots to indexes, for entries that took effect and are still in the WAL.
    pub(crate) indexes: Indexes,
    pub(crate) agreement: Agreement,
    pub(crate) reads: GroupReads,
    pub(crate) checkpoints: GroupCheckpoints,

    // Rarely used.
    /// Entries that peers have trimmed and this replica lacks.
    pub(crate) lacking: Lacking,
    /// The state of the replica's catch-up requests.
    pub(crate) asking: Asking,
    /// The membership change in progress.
    pub(crate) change: Option<Box<PendingChange>>,
    pub(crate) retention: GroupRetention,
    pub(crate) lease: GroupLease,
    pub(crate) preference: Preference,
    /// The number of the migration that brought the group into this WAL; 0 if it never migrated.
    pub(crate) arrival: u64,
    /// The replica's [incarnation](crate::state::placements) on this node.
    pub(crate) stay: u64,
    /// The group's placement; `None` if it is on all nodes.
    pub(crate) placed: Option<Box<Placed>>,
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
        // Exhaustive, so that a new field must be considered here.
        let Self {
            transfer,
            proposals,
            records,
            delivery,
            reads,
            checkpoints,
            change,
            // Identity, and replicated state.
            names: _,
            kind: _,
            ending: _,
            still: _,
            arrival: _,
            stay: _,
            placed: _,
            replica: _,
            apply: _,
            indexes: _,
            retention: _,
            // Work that the replica starts on its own, and for which no caller waits.
            election: _,
            announcing: _,
            lease: _,
            preference: _,
            agreement: _,
            lacking: _,
            asking: _,
        } = self;
        UnderWay {
            proposals: !proposals.is_empty(),
            reads: !reads.is_empty(),
            orders: change.is_some() || transfer.is_some(),
            state: !records.are_durable() || delivery.is_in_progress() || checkpoints.is_under_way(),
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
        Self {
            names,
            kind: GroupKind::Configured,
            ending: false,
            still: false,
            transfer: None,
            proposals: GroupProposals::new(machine.as_deref()),
            election: GroupElection::default(),
            announcing: Announcing::default(),
            records: GroupRecords::new(replica.log().last(), machine.as_deref()),
            delivery: GroupDelivery::new(machine, apply.next_index, restored),
            replica,
            apply,
            indexes,
            agreement: Agreement::default(),
            reads: GroupReads::default(),
            checkpoints,
            lacking: Lacking::default(),
            asking: Asking::default(),
            change: None,
            retention: GroupRetention::new(gone),
            lease: GroupLease::default(),
            preference: Preference::default(),
            arrival: 0,
            stay: 0,
            placed: None,
        }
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

    /// The last slot whose entries the state machine no longer needs.
    pub(crate) fn consumed(&self) -> Slot {
        match self.has_machine() {
            false => self.apply.slot,
            true => {
                let mut next = self.restored_index() + 1;
                if self.delivery.machine_next() >= self.first_index() {
                    // Entries being replayed from the WAL are needed until delivered, even if a checkpoint covers them.
                    next = next.min(self.delivery.machine_next());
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
}

impl Group {
    /// The node that leads a group, if known.
    pub(crate) fn leader_of(&self) -> Option<u64> {
        let replica = &self.replica;
        Some(replica.configuration().voter(replica.leader()?.member)?.node)
    }

    /// Converts a session id between the client's form and the log's. An id from an earlier group with the same number
    /// maps to no existing session.
    pub(crate) fn session_here(&self, session: Option<(u64, u64)>) -> Option<(u64, u64)> {
        session.map(|(id, sequence)| {
            let mark = if is_session(id) { self.kind.session_mark() } else { 0 };
            (id ^ mark, sequence)
        })
    }

    /// Whether this index holds a tombstone: its group was deleted, has left, or has yet to arrive.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.kind, GroupKind::Gone)
    }

    /// The epoch at which this node accepts proposals for the group.
    pub(crate) fn epoch_of(&self) -> Option<Epoch> {
        self.replica.epoch().map(Epoch)
    }

    /// Whether neither the log nor a checkpoint has the group's first entries. As leader, this replica could not bring
    /// a lagging follower up to date and might never commit, whereas another replica could.
    pub(crate) fn lacks_state(&self) -> bool {
        self.checkpoints.lacks
    }
}

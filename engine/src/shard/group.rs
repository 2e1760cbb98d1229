//! A shard's state for one group: its replica, and one field per shard component. Also the batches of proposals.
//!
//! Invariants:
//! - A batch of a session, or with a large entry, is never shared with other proposals.
//! - The WAL keeps every slot after [`GroupRetention::reclaimed_to`].

use smallvec::SmallVec;
use synod_core::{Ballot, Replica, Slot};
use synod_wal::record::RecordHeader;

use super::apply::delivery::GroupDelivery;
use super::catalog::placement::ReplicaPlacement;
use super::catch_up::checkpoints::GroupCheckpoints;
use super::catch_up::divergence::DivergenceCheck;
use super::catch_up::install::MissingEntries;
use super::catch_up::limit::LearnState;
use super::groups::routes::VoterRoutes;
use super::leadership::announcements::CommitAnnouncer;
use super::leadership::elections::{GroupElection, LeaderHistory};
use super::leadership::leases::GroupLease;
use super::leadership::membership::PendingChange;
use super::leadership::transfer::{LeaderTransfer, Preference};
use super::reads::GroupReads;
use super::storage::records::GroupRecords;
use super::storage::retention::GroupRetention;
use super::writes::forwarding::serving::ForwardedAttempt;
use super::writes::large::LargeEntry;
use super::writes::proposals::GroupProposals;
use crate::api::batch::Entries;
use crate::api::machine::StateMachine;
use crate::api::oneshot::Completer;
use crate::api::outcome::{Epoch, Executed, ExecutedBatch, GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::api::responses::Responder;
use crate::codec::persist::Summary;
use crate::metrics::SlotTimes;
use crate::planted::{Bug, is};
use crate::state::apply::ApplyState;
use crate::state::backup::RESTORER;
use crate::state::indexes::Indexes;
use crate::state::kind::{BatchKind, is_session};
use crate::state::payload::Payload;

/// Where to deliver a proposal's outcome.
pub(crate) enum ProposalReply {
    /// A producer on this shard, by number. The producer's tag identifies the proposal.
    Local(u32),
    /// A producer's entries that have failed in the queue. They ride along with the batch before them, because a
    /// producer gets its outcomes in order.
    FailedLocal(u32, Box<ProposeError>),
    /// A client's request: connection and request id.
    Client(u64, u64),
    /// One caller of [`Handle::propose`](crate::Handle::propose) for each entry.
    Each(Responder<Outcome>),
    /// A caller of [`Handle::propose_batch`](crate::Handle::propose_batch).
    Awaited(Completer<Outcome>),
    /// Any other caller.
    Callback(Box<dyn FnOnce(Outcome) + Send>),
    /// A caller that waits for the state machine's response to a single entry.
    Executed(Box<dyn FnOnce(Result<Executed, ProposeError>) + Send>),
    /// A caller that waits for the state machine's responses to several entries.
    ExecutedBatch(Box<dyn FnOnce(Result<ExecutedBatch, ProposeError>) + Send>),
    /// A submitter, on any node, that forwarded the proposal to this leader.
    Forwarded(Box<ForwardedAttempt>),
    /// A forwarding node's submitter that waits for the responses of this replica's state machine.
    Watched(Box<ForwardedAttempt>),
}

impl ProposalReply {
    /// How many calls wait for the outcome.
    pub(crate) fn calls(&self) -> u32 {
        if let Self::Each(callers) = self { callers.calls() } else { 1 }
    }

    /// Reports a rejection to a proposer outside the shard.
    pub(crate) fn reject(self, rejection: Rejection) {
        match self {
            Self::Each(callers) => callers.respond(|_| Err(rejection.into())),
            Self::Awaited(caller) => caller.complete(Err(rejection.into())),
            Self::Callback(reply) => reply(Err(rejection.into())),
            Self::Executed(reply) => reply(Err(rejection.into())),
            Self::ExecutedBatch(reply) => reply(Err(rejection.into())),
            Self::Local(_) | Self::FailedLocal(..) | Self::Client(..) | Self::Forwarded(_) | Self::Watched(_) => {
                unreachable!("these proposers are notified by the shard")
            }
        }
    }
}

/// Consecutive entries of one proposer within a batch.
pub(crate) struct ProposalRun {
    pub(crate) reply: ProposalReply,
    pub(crate) tag: u64,
    pub(crate) count: u32,
    pub(crate) submitted_ns: u64,
    /// The id of the `Proposer` (ordered handle) that submitted the entries.
    pub(crate) handle: Option<u64>,
}

/// A batch's runs of entries, one per proposer. With many groups, most batches have only one.
pub(crate) type ProposalRuns = SmallVec<[ProposalRun; 1]>;

/// A batch that still accepts entries.
#[derive(Default)]
pub(crate) struct OpenBatch {
    pub(crate) entries: Entries,
    pub(crate) runs: ProposalRuns,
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
        self.large.as_deref().is_some_and(LargeEntry::is_partly_proposed)
    }
}

/// A batch that this leader has proposed but not yet applied.
pub(crate) struct InFlightBatch {
    pub(crate) slot: Slot,
    pub(crate) origin: Ballot,
    pub(crate) runs: ProposalRuns,
    pub(crate) entries: u32,
    pub(crate) bytes: usize,
    pub(crate) acks: usize,
    pub(crate) times: SlotTimes,
    pub(crate) ticket: Ticket,
}

/// A slot's place among the bulk bytes of its shard: see [`sharing`](super::writes::sharing).
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Ticket {
    /// The bulk bytes that were proposed up to and including this slot.
    pub(crate) position: u64,
    /// A bulk slot that was subject to the budget.
    pub(crate) is_admitted: bool,
    pub(crate) is_probe: bool,
    /// At least half of the budget was in use.
    pub(crate) fills_budget: bool,
}

/// The position of [`GroupKind::session_id_prefix`] in the ids of sessions and of `Proposer`s.
pub(crate) const PREFIX_SHIFT: u32 = 40;

/// How a group came to exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupKind {
    /// A static group, declared in the config.
    Static,
    /// A catalog: the replicated list of dynamic groups.
    Catalog,
    /// A dynamic group, created by the command in this slot of its catalog.
    Dynamic(Slot),
    /// The placeholder of an absent group in the [table](super::groups::Groups) of groups.
    Vacant,
}

impl GroupKind {
    /// The kind of a group created in this catalog slot; slot 0 means a static group.
    pub(crate) fn from_creation_slot(slot: Slot) -> Self {
        if slot == Slot::ZERO { Self::Static } else { Self::Dynamic(slot) }
    }

    /// The prefix of the group's session ids, so that a group re-created under the same id rejects its predecessor's
    /// sessions. A session id is the slot that opened it, with the group's creation slot in the upper bits.
    pub(crate) fn session_id_prefix(self) -> u64 {
        match self {
            Self::Dynamic(slot) => (slot.0 & ((1 << 22) - 1)) << PREFIX_SHIFT,
            Self::Static | Self::Catalog | Self::Vacant => 0,
        }
    }

    /// Whether this is a user group: static or dynamic.
    pub(crate) fn is_user_group(self) -> bool {
        matches!(self, Self::Static | Self::Dynamic(_))
    }
}

/// A group's immutable identifiers.
#[derive(Clone, Debug)]
pub(crate) struct GroupIds {
    /// The group's number, or a catalog's reserved id.
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
    /// The key that maps the group to a shard: see [`crate::api::shard_map`].
    pub(crate) home: u64,
}

/// A group's local replica, and each shard component's state for it.
///
/// Fields are ordered by use, so that a loop over many groups [prefetches](super::groups::prefetch) only part of each.
#[repr(C, align(64))]
pub(crate) struct Group {
    // Used when applying.
    pub(crate) apply: ApplyState,
    pub(crate) delivery: GroupDelivery,
    /// Maps slots to indexes, for entries that took effect and are still in the WAL.
    pub(crate) indexes: Indexes,

    // Used by every event.
    pub(crate) ids: GroupIds,
    pub(crate) kind: GroupKind,
    /// The group is being dropped and rejects proposals.
    pub(crate) dropping: bool,
    /// Frozen for migration to another shard: the group neither sends nor receives.
    pub(crate) frozen: bool,
    /// Checksums of peers await comparison in `divergence`.
    pub(crate) has_peer_checksums: bool,
    /// In the shard's list of groups with chosen slots to apply.
    pub(crate) has_chosen_slots: bool,
    pub(crate) records: GroupRecords,
    /// Read through [`Peers::routes`](super::peers::Peers::routes).
    pub(crate) routes: VoterRoutes,
    pub(crate) replica: Replica<Payload>,

    // Used by a leader.
    /// The leadership transfer in progress.
    pub(crate) transfer: Option<Box<LeaderTransfer>>,
    pub(crate) proposals: GroupProposals,
    pub(crate) election: GroupElection,
    pub(crate) announcer: CommitAnnouncer,

    // Rarely used, like the last fields of the replica; except the first cache line of `checkpoints`.
    pub(crate) checkpoints: GroupCheckpoints,
    pub(crate) divergence: DivergenceCheck,
    pub(crate) reads: GroupReads,
    pub(crate) leaders: LeaderHistory,
    /// Entries that peers have trimmed and this replica lacks.
    pub(crate) missing: MissingEntries,
    /// The state of the replica's catch-up requests.
    pub(crate) catch_up: LearnState,
    /// The membership change in progress.
    pub(crate) change: Option<Box<PendingChange>>,
    pub(crate) retention: GroupRetention,
    pub(crate) lease: GroupLease,
    pub(crate) preference: Preference,
    /// The number of the migration that brought the group into this WAL; 0 if it never migrated.
    pub(crate) migration: u64,
    /// The replica's [incarnation](crate::state::placements) on this node.
    pub(crate) incarnation: u64,
    /// The group's placement on specific nodes; `None` if it is on all nodes.
    pub(crate) placed: Option<Box<ReplicaPlacement>>,
}

/// A group's unfinished work: see [`Group::pending_work`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PendingWork {
    /// Proposals without a reported outcome.
    pub(crate) proposals: bool,
    /// Waiting readers.
    pub(crate) reads: bool,
    /// A membership change or a leadership transfer.
    pub(crate) admin_commands: bool,
    /// Records not yet durable, entries not yet applied, or a checkpoint in progress.
    pub(crate) state: bool,
}

impl Group {
    /// The group's unfinished work. It decides whether the group may migrate or be deleted, and the simulator checks
    /// that an idle shard has none.
    ///
    /// The pattern names every field, so that a new field must be classified here. Work that callers wait for must also
    /// be failed in `Shard::remove_group` and `Shard::freeze_group`, and be driven by [`tick`](super::Shard::tick).
    pub(crate) fn pending_work(&self) -> PendingWork {
        let Self {
            transfer,
            proposals,
            records,
            delivery,
            reads,
            checkpoints,
            change,
            has_chosen_slots,
            // Identity, and replicated state.
            ids: _,
            kind: _,
            dropping: _,
            frozen: _,
            migration: _,
            incarnation: _,
            placed: _,
            routes: _,
            replica: _,
            apply: _,
            indexes: _,
            retention: _,
            // Work that the replica starts on its own, and for which no caller waits.
            election: _,
            leaders: _,
            announcer: _,
            lease: _,
            preference: _,
            divergence: _,
            has_peer_checksums: _,
            missing: _,
            catch_up: _,
        } = self;
        PendingWork {
            proposals: !proposals.is_empty(),
            reads: !reads.is_empty(),
            admin_commands: change.is_some() || transfer.is_some(),
            state: *has_chosen_slots
                || !records.are_durable()
                || delivery.is_in_progress()
                || checkpoints.is_in_progress(),
        }
    }

    /// A static group whose WAL holds the slots after `reclaimed_to`, and whose state machine was restored up to index
    /// `restored`.
    pub(crate) fn new(
        ids: GroupIds,
        replica: Replica<Payload>,
        apply: ApplyState,
        (indexes, reclaimed_to): (Indexes, Slot),
        machine: Option<Box<dyn StateMachine>>,
        checkpoints: GroupCheckpoints,
        restored: u64,
    ) -> Self {
        Self {
            ids,
            kind: GroupKind::Static,
            dropping: false,
            frozen: false,
            has_peer_checksums: false,
            has_chosen_slots: false,
            routes: VoterRoutes::default(),
            transfer: None,
            proposals: GroupProposals::new(machine.as_deref()),
            election: GroupElection::default(),
            leaders: LeaderHistory::default(),
            announcer: CommitAnnouncer::default(),
            records: GroupRecords::new(replica.log().last(), machine.as_deref()),
            delivery: GroupDelivery::new(machine, apply.next_index, restored),
            replica,
            apply,
            indexes,
            divergence: DivergenceCheck::default(),
            reads: GroupReads::default(),
            checkpoints,
            missing: MissingEntries::default(),
            catch_up: LearnState::default(),
            change: None,
            retention: GroupRetention::new(reclaimed_to),
            lease: GroupLease::default(),
            preference: Preference::default(),
            migration: 0,
            incarnation: 0,
            placed: None,
        }
    }

    /// The group's summary (its state for recovery), encoded as a WAL record's header and body.
    pub(crate) fn summary_record(&self) -> (RecordHeader, Vec<u8>) {
        self.to_summary().encode(self.ids.uid)
    }

    /// The group's summary: promise, commit index, apply state and unchosen slots.
    pub(crate) fn to_summary(&self) -> Summary {
        let log = self.replica.log();
        let accepted = (log.chosen().0 + 1..=log.last().0)
            .map(Slot)
            .filter_map(|slot| log.get(slot).map(|entry| (slot, entry.accepted, entry.value.origin)));
        Summary {
            promised: if is(Bug::SummariesForgetPromises) { Ballot::ZERO } else { self.replica.promised() },
            chosen: log.chosen(),
            apply: self.apply.at_entry_boundary(),
            arrival: self.migration,
            stay: self.incarnation,
            accepted: accepted.collect(),
        }
    }

    /// Whether the group is placed on specific nodes, according to this node's catalog or the group's own log.
    pub(crate) fn is_placed(&self) -> bool {
        self.placed.is_some() || self.apply.catalog.followed() > 0
    }

    /// The first index that this node still stores.
    pub(crate) fn first_index(&self) -> u64 {
        self.indexes.front().map_or(self.apply.next_index, |(_, index)| *index)
    }

    /// The first index that is stored and not truncated.
    pub(crate) fn visible_first_index(&self) -> u64 {
        self.first_index().max(self.apply.control().first_index())
    }

    /// Fails if a proposal could not take effect: the log is sealed, has an exclusive writer, or is being restored.
    #[inline]
    pub(crate) fn check_writer(&self, session: Option<(u64, u64)>, entries: usize) -> Result<(), Rejection> {
        if !self.apply.has_control() {
            Ok(())
        } else if self
            .apply
            .refusal(BatchKind::of(self.convert_session_id(session).unwrap_or_default()), entries)
            .is_some()
        {
            Err(Rejection::Refused)
        } else if self.apply.backup().is_restoring() && !is_restored(session) {
            Err(Overload::Machine.rejection())
        } else {
            Ok(())
        }
    }

    /// The last index that survives a restart without the WAL: in the state machine's storage or in a checkpoint.
    pub(crate) fn restored_index(&self) -> u64 {
        self.durable_index().max(self.checkpoints.index())
    }

    /// The node that leads the group, if known.
    pub(crate) fn leader_node(&self) -> Option<u64> {
        Some(self.replica.configuration().voter(self.replica.leader()?.member())?.node)
    }

    /// Converts a session id between the client's form and the log's. An id from an earlier group with the same number
    /// maps to no existing session.
    pub(crate) fn convert_session_id(&self, session: Option<(u64, u64)>) -> Option<(u64, u64)> {
        session.map(|(id, sequence)| {
            let prefix = if is_session(id) { self.kind.session_id_prefix() } else { 0 };
            (id ^ prefix, sequence)
        })
    }

    /// Whether this index holds a tombstone: its group was deleted, has left, or has yet to arrive.
    pub(crate) fn is_vacant(&self) -> bool {
        matches!(self.kind, GroupKind::Vacant)
    }

    /// Whether the replica takes events.
    pub(crate) fn is_live(&self) -> bool {
        !self.is_vacant() && !self.frozen
    }

    pub(crate) fn live_replica(&mut self) -> Option<&mut Replica<Payload>> {
        self.is_live().then_some(&mut self.replica)
    }

    /// The epoch at which this node accepts proposals for the group.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.replica.epoch().map(Epoch)
    }

    /// Whether neither the log nor a checkpoint has the group's first entries. As leader, this replica could not bring
    /// a lagging follower up to date and might never commit, whereas another replica could. But a group that
    /// waits for its first checkpoint needs a leader to receive it.
    pub(crate) fn lacks_state(&self) -> bool {
        self.checkpoints.needs_fetch && !self.is_loading()
    }
}

/// Whether a batch with this header comes from a backup.
pub(crate) fn is_restored(header: Option<(u64, u64)>) -> bool {
    matches!(header.map(BatchKind::of), Some(BatchKind::Exclusive { epoch: RESTORER, .. }))
}

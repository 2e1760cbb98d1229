//! Bugs to plant on purpose, one at a time, chosen at run time: they prove that the tests can fail. Without the feature
//! `planted` none of this is compiled, and no bug can be planted.
//!
//! Each leaves out one rule of the protocol that an implementation may well forget.

macro_rules! bugs {
    ($($(#[doc = $doc:literal])+ $name:ident,)+ ; $($(#[doc = $later_doc:literal])+ $later:ident,)+) => {
        /// A bug of the first release. Programs may match on all of them, so it gets no more: see [`AnyBug`].
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug {
            $($(#[doc = $doc])+ $name,)+
        }

        /// All bugs of the first release.
        pub const BUGS: &[Bug] = &[$(Bug::$name,)+];

        /// A [`Bug`], under the same name and number, or a later one.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum AnyBug {
            $($(#[doc = $doc])+ $name,)+
            $($(#[doc = $later_doc])+ $later,)+
        }

        /// All bugs.
        pub const ALL_BUGS: &[AnyBug] = &[$(AnyBug::$name,)+ $(AnyBug::$later,)+];
    };
}

bugs! {
    /// A promise is sent before its record is durable.
    PromiseLeavesEarly,
    /// An acceptance is acknowledged before its record is durable.
    AcceptLeavesEarly,
    /// A candidate asks and leads before its own promise is durable, so a restart may begin the ballot again.
    PrepareLeavesEarly,
    /// A candidate does not write down the ballot that it begins.
    BallotIsNotRecorded,
    /// A leader's own vote counts before its record is durable.
    OwnVoteCountsEarly,
    /// Accepting does not promise.
    AcceptPromisesNothing,
    /// A new leader adopts the value accepted at the lowest ballot.
    LowestBallotIsAdopted,
    /// A new leader adopts only the first open slot and fills nothing after it.
    OnlyFirstSlotIsAdopted,
    /// A new leader forgets what it has accepted itself.
    OwnValuesAreForgotten,
    /// A promise reports only the first slots that are open.
    ReportsAreCutShort,
    /// A promise counts before its report is complete.
    PartialReportsCount,
    /// A promise counts although it says that more is chosen than the candidate knows.
    PromisesAheadCount,
    /// Promises of other attempts and ballots count.
    StalePromisesCount,
    /// One acceptor's promise counts twice.
    SamePromiseCountsTwice,
    /// One acceptor's acknowledgement counts twice.
    SameVoteCountsTwice,
    /// Two quorums may have no voter in common.
    QuorumsDoNotMeet,
    /// A leader is elected by as many voters as choose a value, however few these are.
    Phase1TakesPhase2Quorum,
    /// A cumulative acknowledgement runs over slots held from older ballots.
    OldSlotsAreAcknowledged,
    /// A new leader treats a value that only witnesses report as no value.
    StubIsTakenForEmpty,
    /// Witnesses are sent values that no other voter keeps yet, and choose them by themselves.
    WitnessesAloneChoose,
    /// A leader sends, at its own ballot, values that it holds from older ballots and has not proposed yet.
    UnproposedIsSent,
    /// Commit knowledge is believed over a value accepted at a lower ballot.
    LowerBallotIsCommitted,
    /// A chosen value to be learned is taken to be the one already held in its slot.
    HeldValuesAreNotCompared,
    /// Records carry everything accepted as chosen.
    UnchosenIsRecordedChosen,
    /// Every batch takes effect, even a void one.
    VoidTakesEffect,
    /// A session takes any higher sequence, and any repeated one.
    SessionsTakeAll,
    /// An ordered handle continues after a refusal.
    HandlesStayOpen,
    /// When a leader steps down, its open proposals are reported as refused.
    UnknownIsToldRefused,
    /// A state machine is given again what it already holds.
    MachinesAreFedAgain,
    /// Recovery forgets promises.
    PromisesAreForgotten,
    /// Summaries do not carry the promise, so it is deleted with the segment that holds it.
    SummariesForgetPromises,
    /// Segments are deleted although voters may still ask for their contents.
    SegmentsGoUnasked,
    /// Segments are deleted although state machines may still need their contents.
    MachinesAreForgotten,
    /// Values leave memory before they can be read from the disk.
    ValuesLeaveEarly,
    /// The tail that recovery kept is not flushed. Carried out by the simulator.
    TailIsNotFlushed,
    /// A failed write is taken to have succeeded. Carried out by the simulator, as a driver that retries would.
    FailedWritesCount,
    /// A frame from a recycled file's former life counts. Carried out by the log.
    StaleFramesCount,
    /// The checksum of a frame's body is not checked. Carried out by the log.
    BodiesAreNotChecked,
    /// Recovery looks for evidence in one segment only: damage in an older one passes for a torn tail.
    SegmentsAreReadAlone,
    /// A frame that a misdirected write put in another's place counts. Carried out by the log.
    FramesCountAnywhere,
    /// A configuration is proposed while other slots are in flight.
    ConfigurationOvertakes,
    /// Votes are asked for and given across configurations.
    OldConfigurationsVote,
    /// A replica whose log was lost continues under its old id. Carried out by the simulator.
    WipedReplicaVotes,
    /// Nobody compares the end of its log with what peers have seen of it. Carried out by the shard.
    LogEndIsNotChecked,
    /// A session that has ended, or never existed, is taken for a new one.
    UnknownSessionsAreNew,
    /// Ended sessions come back after a restart.
    EndedSessionsComeBack,
    /// A lease counts from when the answer to a heartbeat arrived, not from when the heartbeat was sent. Carried out by
    /// the shard, like the next ones.
    LeasesCountFromReceipt,
    /// A restarted voter promises at once, whatever leader it was bound to before.
    RestartForgetsSupport,
    /// A leader that has ordered another to take over still serves reads under its lease.
    LeaseIsKeptInTransfer,
    /// A read is confirmed by a round that began before the read arrived.
    OlderRoundsConfirm,
    /// A replica that installs a state in place of what others have trimmed forgets its promise.
    InstallForgetsPromise,
    /// A checkpoint is installed before its file is durable.
    CheckpointsAreInstalledEarly,
    /// The checksums of a checkpoint's chunks are not checked.
    ChunksAreNotChecked,
    /// Segments are deleted although readers have pinned them.
    PinsAreIgnored,
    /// The log does not say that a group was created before it holds votes of that group.
    GroupsAreNotRecorded,
    /// A group runs on its new shard before that shard holds its records durably.
    GroupsMoveEarly,
    /// A guest is gone before the log of its directory says so.
    GuestsGoEarly,
    /// A voter that catches up slowly does not hurry when its leader waits for it.
    LaggardsNeverHurry,
    /// Nobody notices that replicas have applied different things.
    ChainsAreNotCompared,
    /// A voter that moves to another shard forgets which leader it was bound to.
    MovedVotersAreFree,
    /// A group that is created again under an old number gets the uid of its predecessor.
    UidsAreUsedAgain,
    /// A state is saved as if it were past a large entry of which only the first parts have arrived.
    HalfEntriesAreSaved,
    /// A leader serves before what it adopted and its epoch start are chosen.
    LeadersServeAtOnce,
    /// A replica that installs a state in place of what others have trimmed forgets what it has accepted above.
    InstallForgetsVotes,
    /// A replica that lags is sent values that are accepted but not chosen. Carried out by the shard, like the next
    /// ones.
    UnchosenIsServed,
    /// Segments are deleted although they hold the only copy of values accepted but not chosen, as in idle groups.
    UnchosenIsTrimmed,
    /// Durations are compared as if all clocks ran at the same rate.
    DriftIsIgnored,
    /// Answers that do not fit into a turn are never sent.
    AnswersAreDropped,
    /// While a group is busy, its followers do not hear what all voters have, so they keep their logs.
    BusyGroupsAreNotTold,
    /// Files get their names without a sync of the directory. Carried out by the simulator's disk.
    NamesAreNotSynced,
    ;
    // New ones go here.
    /// A sync also counts for a write that the kernel did not include in it. Carried out by the simulator.
    SyncsCountAlone,
    /// A single unreadable page keeps a log from being opened at all. Carried out by the log.
    UnreadablePagesKeepShut,
    /// Segments are deleted with entries that their group has promised to keep.
    PromisesToKeepAreIgnored,
    /// A group's window also counts what its neighbours have written.
    WindowsCountNeighbours,
    /// Recovery ignores what was copied forward before a segment was deleted.
    CopiesAreForgotten,
    /// A retry of a create takes any group of that number for its own.
    RivalGroupsCountAsOwn,
    /// A conditional drain is checked only against the drains that are applied.
    DrainsInFlightAreIgnored,
    /// A node that is about to be forgotten gets a vote.
    FencedNodesGetVotes,
    /// A node that gets a group back is the replica that it was, and votes as it again, without its votes.
    StaysAreOneReplica,
    /// The report that a move is done counts for a later move of the group.
    OldReportsSettle,
    /// A leader whose directory lags changes the voters back to what that says.
    OldPlacementsAreFollowed,
    /// A move counts as done before the new voters have the log.
    MovesSettleEarly,
    /// A replica that has moved away is made again, empty, when its node starts.
    MovedReplicasComeBack,
    /// The successor of a group's only voter leads below its epoch.
    EpochsGoBack,
    /// A replica gives up its log for a checkpoint that it does not fetch, since its machine has applied as much.
    AppliedCountsAsDurable,
    /// Any shard of a node with another number of them is taken for the one that has a group.
    AnyShardStandsForItsNode,
    /// A group stays on the shard that it was moved to, where nodes with another number of shards cannot reach it.
    GuestsStayApart,
    /// Thousands of elections start over before a slow machine can answer them.
    CrowdsAreImpatient,
    /// While a node is down, all groups repeat their announcements twice a second, however many they are.
    GroupsNeverLinger,
    /// Each of many groups writes what is chosen to all logs in every short pause.
    PausesAreRecorded,
    /// Groups are asked for a checkpoint only once they keep the oldest segment.
    CheckpointsWaitInLine,
    /// A node that is stopped ends before it has written what it holds.
    StopsWriteNothing,
    /// A damaged checkpoint counts as the newest until its group has more entries.
    DamagedCheckpointsStay,
    /// A leader whose disk is much slower than those of its followers keeps its groups.
    SlowDisksKeepTheLead,
    /// A disk counts as slow although the other disks are no faster.
    DisksAreJudgedAlone,
    /// Groups go back to their preferred node while its disk is slow.
    GroupsReturnToSlowDisks,
    /// A node stops without handing its groups over.
    StopsKeepTheLead,
    /// A voter stops while proposals in flight need its vote.
    VotersLeaveUnasked,
    /// A node that stops waits for a successor without a limit.
    StopsWaitForEver,
    /// Elections time out before slow disks have made the promises durable.
    ElectionsOutrunDisks,
    /// Each segment begins with the summaries of all groups, however large they are.
    SummariesFillTheLog,
    /// A follower with a full disk accepts values until nothing more can be written.
    FollowersTakeTheReserve,
    /// A follower keeps a reserve only once the disk has refused a segment.
    FreeSpaceIsIgnored,
    /// A witness drops the announcements that come before it may vote.
    WitnessesMissTheirLeader,
    /// A proposer is answered while an apply thread has yet to apply its entry.
    AnswersOutrunApplyThreads,
    /// A read counts entries as applied that still wait for an apply thread.
    ReadsOutrunApplyThreads,
    /// The log counts entries as durable in a state machine once an apply thread has them.
    TrimsOutrunApplyThreads,
    /// Entries that were forwarded to one leader are forwarded to the next under new numbers.
    ForwardedEntriesRepeat,
    /// A request whose id has taken effect is taken for new.
    RequestIdsAreIgnored,
    /// A machine that is ahead of its log takes no checkpoint on demand.
    CheckpointsWaitForTheLog,
    /// A checkpoint on demand is deleted although the machine has not made its effects durable.
    CheckpointsGoBeforeTheMachineSyncs,
}

#[cfg(feature = "planted")]
static PLANTED: core::sync::atomic::AtomicU32 = core::sync::atomic::AtomicU32::new(u32::MAX);

macro_rules! switches {
    ($bug:ident, $plant:ident, $is:ident) => {
        /// Plants a bug in the whole process, or removes it.
        #[cfg(feature = "planted")]
        pub fn $plant(bug: Option<$bug>) {
            PLANTED.store(bug.map_or(u32::MAX, |bug| bug as u32), core::sync::atomic::Ordering::Relaxed);
        }

        /// Whether this bug is planted.
        #[cfg(feature = "planted")]
        pub fn $is(bug: $bug) -> bool {
            PLANTED.load(core::sync::atomic::Ordering::Relaxed) == bug as u32
        }

        /// Whether this bug is planted: never, in this build.
        #[cfg(not(feature = "planted"))]
        #[inline(always)]
        pub const fn $is(_: $bug) -> bool {
            false
        }
    };
}

switches!(Bug, plant, is);
switches!(AnyBug, plant_any, is_any);

//! The deliberate bugs of the engine and of its simulated driver: see [`synod_core::planted`].

// Only simulators can reach this module from outside, and they inject some of the bugs.
#![cfg_attr(not(feature = "simulation"), allow(dead_code, unreachable_pub))]

synod_core::bugs! {
    /// A promise is sent before its record is durable.
    PromiseLeavesEarly,
    /// An acceptance is acknowledged before its record is durable.
    AcceptLeavesEarly,
    /// Any damage in a WAL costs its replicas their votes.
    DamageCostsTheVote,
    /// A replica votes although no summary follows a gap in its WAL.
    GapsHideNoVotes,
    /// A replica votes although the record of an unchosen value is damaged.
    DamagedVotesAreKept,
    /// A value before a gap in the WAL counts as chosen, although a hidden record may have replaced it.
    DoubtfulValuesAreServed,
    /// Damage in a WAL is found only by readers and at startup.
    TheWalIsNotScrubbed,
    /// A client session accepts any higher or repeated sequence number.
    SessionsTakeAll,
    /// A `Proposer` continues after a rejection.
    HandlesStayOpen,
    /// When a leader steps down, its proposals in flight are reported as rejected.
    UnknownIsToldRefused,
    /// Entries are applied to a state machine twice.
    MachinesAreFedAgain,
    /// Recovery forgets promises.
    PromisesAreForgotten,
    /// Group summaries do not carry the promise, so it is deleted with the WAL segment that holds it.
    SummariesForgetPromises,
    /// WAL segments are deleted although voters may still request their contents.
    SegmentsGoUnasked,
    /// WAL segments are deleted although state machines may still need their contents.
    MachinesAreForgotten,
    /// Paxos values are evicted from memory before they can be read from the disk.
    ValuesLeaveEarly,
    /// An unapplied value keeps its WAL frame in memory, however small the value is.
    StalledValuesKeepTheirFrames,
    /// The WAL tail that recovery kept is not synced. Injected by the simulator.
    TailIsNotFlushed,
    /// A failed write counts as successful, as with a driver that retries. Injected by the simulator.
    FailedWritesCount,
    /// A replica whose WAL was lost continues under its old id. Injected by the simulator.
    WipedReplicaVotes,
    /// The end of the WAL is not compared with what peers have seen of it. Injected by the shard.
    LogEndIsNotChecked,
    /// An ended or unknown client session is treated as a new one.
    UnknownSessionsAreNew,
    /// Ended client sessions come back after a restart.
    EndedSessionsComeBack,
    /// A session counts as idle while the leader rejects its batches.
    WaitingSessionsExpire,
    /// A lease starts when a heartbeat's response arrives, not when the heartbeat was sent.
    LeasesCountFromReceipt,
    /// A restarted voter promises immediately, ignoring its earlier lease grant.
    RestartForgetsSupport,
    /// A leader still serves lease reads during a leadership transfer.
    LeaseIsKeptInTransfer,
    /// A ReadIndex is confirmed by a quorum round that began before the read arrived.
    OlderRoundsConfirm,
    /// A checkpoint is installed before its file is durable.
    CheckpointsAreInstalledEarly,
    /// The checksums of a checkpoint's chunks are not checked.
    ChunksAreNotChecked,
    /// WAL segments are deleted although log readers have pinned them.
    PinsAreIgnored,
    /// A learner of an idle group never asks who leads.
    LearnersMeetNoLeader,
    /// A reader's cursor is not sent to the group's other replicas.
    CursorsStayOnTheirNode,
    /// A move deletes the only replica with the entries before a damaged record.
    MovesDeleteSoleCopies,
    /// The lost start of a log is forgotten with its segment, as if it had been trimmed.
    LostStartsAreReclaimed,
    /// The first parts of a large entry keep a full disk's oldest segment, while the others wait for room.
    HalfEntriesWaitForRoom,
    /// Votes of a group are written to the WAL before the record that creates the group.
    GroupsAreNotRecorded,
    /// A group runs on its new shard before that shard holds its records durably.
    GroupsMoveEarly,
    /// A group that migrated to another shard is deleted before the catalog's log records the drop.
    GuestsGoEarly,
    /// A lagging voter's catch-up stays rate-limited while its leader waits for its vote.
    LaggardsNeverHurry,
    /// Replicas do not compare checksums of their applied entries.
    ChainsAreNotCompared,
    /// A voter that migrates to another shard forgets its lease grant.
    MovedVotersAreFree,
    /// A group recreated under an old id gets the unique id (uid) of its predecessor.
    UidsAreUsedAgain,
    /// A checkpoint claims to cover a large entry of which only the first parts have arrived.
    HalfEntriesAreSaved,
    /// A lagging replica is sent values that are accepted but not chosen.
    UnchosenIsServed,
    /// WAL segments are deleted although they hold the only copy of accepted but unchosen values, as in idle groups.
    UnchosenIsTrimmed,
    /// Durations are compared as if all clocks ran at the same rate.
    DriftIsIgnored,
    /// Responses that do not fit into one iteration of the event loop are never sent.
    AnswersAreDropped,
    /// Entries that were read ahead for one reader are returned to another.
    ReadAheadServesAnyReader,
    /// A busy group does not announce its low watermark, so followers never trim.
    BusyGroupsAreNotTold,
    /// Files are named without a sync of their directory. Injected by the simulator's disk.
    NamesAreNotSynced,
    /// An fsync also counts for a write that the kernel did not include in it. Injected by the simulator.
    SyncsCountAlone,
    /// WAL segments are deleted despite a group's retention policy.
    PromisesToKeepAreIgnored,
    /// A group's retention window also counts other groups' writes.
    WindowsCountNeighbours,
    /// Recovery ignores records that compaction copied before a segment was deleted.
    CopiesAreForgotten,
    /// A retried create mistakes any group with that id for its own.
    RivalGroupsCountAsOwn,
    /// A conditional node drain is checked only against applied drains, not those in flight.
    DrainsInFlightAreIgnored,
    /// A node that is about to be removed from the cluster is made a voter.
    FencedNodesGetVotes,
    /// A node that gets a group back reuses its old replica incarnation, without that replica's votes.
    StaysAreOneReplica,
    /// The completion report of a replica move counts for a later move.
    OldReportsSettle,
    /// A leader with a stale catalog reverts the voters to that catalog's placement.
    OldPlacementsAreFollowed,
    /// A replica move counts as done before the new voters have the log.
    MovesSettleEarly,
    /// A replica that has moved away is recreated, empty, when its node starts.
    MovedReplicasComeBack,
    /// The roster follows a stale catalog, and so brings back a deleted replica.
    RostersGoBack,
    /// A start opens the replicas that the roster lists as removed.
    StartsIgnoreTheRoster,
    /// A replica drops its log for a checkpoint that it does not fetch, since its state machine has applied as much.
    AppliedCountsAsDurable,
    /// On a node with a different shard count, any shard is mistaken for the one that hosts a group.
    AnyShardStandsForItsNode,
/// A group keeps routing to a peer as a voter after the peer's replica has changed.
RoutesOutliveReplicas,
    /// A migrated group stays on its shard, where an earlier release with a different shard count cannot reach it.
    GuestsStayApart,
    /// On a node with a different shard count, a migrated group is looked for at its home.
    CounterpartsIgnoreKeys,
    /// Resharding returns migrated groups to their homes.
    ReshardingIgnoresKeys,
    /// Thousands of elections restart before a slow host can respond to them.
    CrowdsAreImpatient,
    /// While a node is down, all groups resend their commit index twice a second, however many they are.
    GroupsNeverLinger,
    /// Each of many groups persists its commit index on all voters in every short idle pause.
    PausesAreRecorded,
    /// A group is asked for a checkpoint only once it blocks reclaiming the oldest WAL segment.
    CheckpointsWaitInLine,
    /// A stopping node exits before it has written its buffered records.
    StopsWriteNothing,
    /// A damaged checkpoint counts as the newest until its group has more entries.
    DamagedCheckpointsStay,
    /// A start deletes a damaged checkpoint, although no other copy of the state exists.
    DamagedCheckpointsAreDeleted,
    /// A fetched checkpoint that is damaged by the time of its restore stops the node.
    DamagedRestoresStopTheNode,
    /// The scrub's findings in checkpoints are ignored.
    CheckpointsAreNotScrubbed,
    /// A learner that the leader waits for asks no other replica.
    LearnersAskOnlyTheLeader,
    /// A dropped group is deleted while its state machine is in a restore.
    MachinesOutliveTheirGroups,
    /// A new leader is reported as ready while its state machine lags.
    LeadersAreReadyAtOnce,
    /// A state machine keeps its files if its group was dropped while it was opened.
    UnclaimedMachinesKeepTheirData,
    /// A restart forgets the state machine of a group whose deletion it has interrupted.
    DroppedMachinesKeepTheirData,
    /// A submission continues in the next group with its id.
    SubmissionsFollowTheId,
    /// A subscription continues in the next group with its id.
    SubscriptionsFollowTheId,
    /// A node calls a group unknown without asking the catalog's leader.
    StaleCatalogsAnswer,
    /// A relayed command about a group returns before this node's catalog shows it.
    CommandsReturnBeforeTheirEffect,
    /// A query with bytes ignores its consistency level.
    QueriesAreStale,
    /// A state machine that is ahead of its group's history skips the entries up to its durable index.
    MachinesMayBeAhead,
    /// A damaged replica cannot reach the replicas that have migrated to another shard.
    RepairsStayOnTheirShard,
    /// A leader keeps its leadership although its disk is much slower than its followers'.
    SlowDisksKeepTheLead,
    /// A disk counts as slow although the other disks are no faster.
    DisksAreJudgedAlone,
    /// Leadership returns to the preferred node while its disk is slow.
    GroupsReturnToSlowDisks,
    /// A leader keeps its leadership although only its own state machine has stalled.
    StalledMachinesKeepTheLead,
    /// A leader with a slow state machine transfers its leadership although the other state machines are no faster.
    MachinesAreJudgedAlone,
    /// Leadership returns to a node whose state machine has stalled.
    GroupsReturnToStalledMachines,
    /// A node stops without transferring its leaderships.
    StopsKeepTheLead,
    /// A voter stops while proposals in flight need its vote.
    VotersLeaveUnasked,
    /// A node that stops waits for a successor without a limit.
    StopsWaitForEver,
    /// A leader that has stepped down leaves it to its successor to tell the other replicas.
    DeposedLeadersStaySilent,
    /// Leadership is transferred to a node that reaches fewer voters than the leader.
    LeadershipIgnoresMissingLinks,
    /// A voter without a link to the leader hears nothing of the group's progress.
    CommitIndexesAreNotRelayed,
    /// Elections time out before slow disks have made the promises durable.
    ElectionsOutrunDisks,
    /// Timeouts do not grow with the round trip.
    TimeoutsIgnoreTheLink,
    /// Windows do not grow with the bandwidth-delay product.
    WindowsAreFixed,
    /// A group uses up its slots at the start of a round trip.
    SlotsAreNotSpread,
    /// A catch-up response from the WAL does not continue with the values in memory.
    CatchUpEndsAtTheCache,
    /// A distant replica requests chosen values only after the previous response has arrived.
    CatchUpStopsAndWaits,
    /// A node is ready although a dropped group's state machine blocks the next group with its id.
    BlockedSuccessorsAreReady,
    /// A damaged entry of a dropped group stops its node.
    DroppedDamageIsFatal,
    /// A checkpoint stays planned although the state machine cannot reach its state.
    UnreachableCheckpointsStay,
    /// A group waits for a new checkpoint before it migrates, although its state machine is ahead of its log.
    MachinesAheadAwaitCheckpoints,
    /// On a slow disk, a small WAL frame always waits for the one in flight.
    SmallFramesNeverOverlap,
    /// Bulk groups fill the outboxes, sockets and WALs although a light group is active.
    BulkFillsTheQueues,
    /// Readers of old entries get the disk whenever they ask.
    ReadersTakeTheDisk,
    /// An entry that `before_propose` rejects fails the proposals that came through the mailbox with it.
    ProposalsFailTogether,
    /// Likewise for submissions.
    SubmissionsFailTogether,
    /// Bulk groups get equal numbers of slots, whatever their size.
    GroupsShareBySlots,
    /// Each WAL frame is filled from the first groups of the table, so the last ones starve.
    PassesBeginWithTheFirstGroup,
    /// A leader proposes nothing while other leaders' Accepts wait for its WAL.
    AcceptsStarveProposals,
    /// A few groups may take all of a shard's queue memory.
    QueuesAreFirstComeFirstServed,
    /// A leader compresses batches without knowing that its peers can read them.
    CompressionStartsEarly,
    /// A read from the WAL is limited only by its compressed size.
    ReadsCountCompressedBytes,
    /// Each WAL segment begins with the state summaries of all groups, however large they are.
    SummariesFillTheLog,
    /// A follower with a full disk keeps accepting values, and uses up the WAL's reserved space.
    FollowersTakeTheReserve,
    /// A follower reserves WAL space only after a segment allocation has failed.
    FreeSpaceIsIgnored,
    /// A witness drops the leader's Commit messages that arrive before it may vote.
    WitnessesMissTheirLeader,
    /// A witness with a full WAL trims its newest stubs too.
    FullWitnessesTrimAll,
    /// A proposer is answered while an apply thread has yet to apply its entry.
    AnswersOutrunApplyThreads,
    /// A read counts entries as applied that still wait for an apply thread.
    ReadsOutrunApplyThreads,
    /// The log counts entries as durable in a state machine once an apply thread has them.
    TrimsOutrunApplyThreads,
    /// Entries forwarded to one leader are forwarded to the next under new sequence numbers.
    ForwardedEntriesRepeat,
    /// A request whose id has taken effect is treated as new.
    RequestIdsAreIgnored,
    /// A leader admits a request whose earlier attempt is still in flight.
    RequestsInFlightAreOverlooked,
    /// A leader that has skipped slots admits requests before it has fetched their ids.
    LeadersOverlookMissingRequests,
    /// The WAL keeps remembered requests only as long as their slots.
    RequestsAreTrimmedWithTheLog,
    /// A submitter gives up its session when its last call in flight times out.
    TimeoutsAbandonSessions,
    /// After a restart, a group's first request id waits for a replica that is down but was known to support it.
    PeerReleasesAreForgotten,
    /// A state machine that is ahead of its log takes no on-demand checkpoint.
    CheckpointsWaitForTheLog,
    /// An on-demand checkpoint is deleted before the state machine has persisted its effects.
    CheckpointsGoBeforeTheMachineSyncs,
    /// A checkpoint or a summary omits the exclusive writer's epoch.
    CheckpointsForgetFences,
    /// An exclusive writer's batch takes effect although the batch before it was lost.
    WritersLeaveGaps,
    /// A truncation moves a log's first index back.
    FirstIndexesGoBack,
    /// A sealed log takes the entries of exclusive writers.
    SealsAdmitTheirWriter,
    /// A group is readable before its restore has ended.
    HalfRestoredGroupsAreRead,
    /// A restored group opens although only its leader has the checkpoint.
    OneCheckpointSuffices,
    /// A restored group does not recognize the retries of restored requests.
    RestoresForgetRequests,
    /// Entries are trimmed before they are archived.
    ClaimsAreIgnored,
    /// A group is dropped before its entries are archived.
    DropsIgnoreClaims,
    /// A new group does not begin with the cluster's claim.
    NewGroupsAreUnclaimed,
    /// Beside bulk, the Accepts of light groups wait for their leader's WAL.
    LightGroupsWaitForTheWal,
    /// A single light slot waits for the frames that other leaders have filled with bulk.
    RareLightSlotsWaitForTheWal,
    /// Beside a light group, bulk overtakes its leader's WAL without a limit per frame.
    BulkOvertakesWithoutLimit,
    /// Beside a light group, a fast disk has two frames of bulk in flight.
    BulkFramesQueueAtTheDisk,
    /// Compaction reads each small record between bulk records from the disk.
    ScatteredRecordsAreRead,
    /// Recovery does not compare a WAL with its superblock.
    ExtentsAreIgnored,
    /// A segment's file is reused while the superblock still names it.
    SegmentsGoBeforeTheSuperblock,
    /// A start with damage records a new extent before its summaries are durable.
    StartsForgetRedundantFrames,
    /// A full voter leaves the leadership to a replica without a vote.
    FullVotersYieldToLearners,
    /// The WAL takes the space that the next checkpoint needs.
    WalsCrowdCheckpointsOut,
    /// A running shard does not react to a deleted segment.
    MissingSegmentsAreIgnored,
    /// A restart forgets how far the peers' WALs reached.
    WatermarksAreForgotten,
    /// A restart forgets a trim whose space is not freed yet.
    TrimsAreForgotten,
    /// Interim summaries are written only under a heavy load.
    IdleShardsWriteNoSummaries,
/// A stop leaves only one copy of each unchosen value.
StopsLeaveSingleCopies,
    /// Compaction begins a log only at an anchor, and copies the dead records after it.
    LogsBeginOnlyAtAnchors,
    /// A follower's WAL grows beyond its limit.
    FollowersIgnoreTheLimit,
    /// The log of an exclusive writer has the node's default retention.
    WritersLogsHaveAWindow,
}

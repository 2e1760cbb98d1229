//! Coverage marks of the shard: see [`synod_core::marks`].

synod_core::marks!(
    "simulation",
    pub(crate) enum Mark {
        /// A peer's full send queue pauses replication to it.
        OutboxFull,
        /// A full send queue has room again.
        OutboxDrained,
        /// A peer was silent for too long: its connection is closed.
        PeerSilent,
        /// An idle group's leader sends its commit index without asking the voters to persist it.
        HintSent,
        /// A peer has restarted.
        PeerRestarted,
        /// A peer is declared failed.
        PeerLost,
        /// A peer stops responding to UDP heartbeats.
        LaneFellSilent,
        /// A UDP heartbeat is reordered or duplicated.
        DatagramStale,
        /// A UDP heartbeat has an unknown token, or is invalid.
        DatagramRefused,
        /// A group's timer is postponed, for example because the WAL is stalled.
        TimerPutOff,
        /// A node withholds heartbeats because its WAL is stalled.
        LogStuck,
        /// A catch-up request is served from memory.
        LearnFromMemory,
        /// A catch-up request is served from the WAL.
        LearnFromLog,
        /// A catch-up request is rate-limited.
        LearnWaits,
        /// A catch-up request bypasses the rate limit, because the leader may need the requester's vote.
        LearnHurries,
        /// At startup, a lagging state machine is replayed from the WAL.
        MachineFromLog,
        /// At startup, a lagging state machine is replayed from memory.
        MachineFromMemory,
        /// A large entry is split into parts.
        LargeEntry,
        /// Proposals wait until the group's slots in flight are chosen.
        RoundAwaited,
        /// Accepts are sent ahead of their WAL frame.
        AcceptsOvertake,
        /// A part of a large entry waits, to leave room for other groups.
        PartWaits,
        /// A large entry is abandoned after some of its parts were proposed.
        LargeCutShort,
        /// The last part of a large entry never arrived.
        LargeUnfinished,
        /// A group's apply state is saved as it was before a partly applied large entry.
        SettledState,
        /// Parts of a large entry are read back, to be reassembled.
        LargeFromLog,
        /// A large entry is reassembled for a reader.
        LargeRead,
        /// A large entry is delivered to a state machine.
        LargeHandedOver,
        /// A proposal's outcome is deferred until the state machine has applied the entry.
        OutcomeHeld,
        /// Chosen values are evicted from the in-memory log cache.
        CacheReleased,
        /// A WAL segment can be reclaimed.
        SegmentReleased,
        /// Compaction copies the oldest segment's live records to the WAL's tail.
        SegmentCleaned,
        /// Compaction began a log between two anchors.
        BaseDerived,
        /// A running shard found a segment's file missing.
        SegmentMissing,
        /// Compaction takes a record from memory.
        CompactedFromMemory,
        /// A full WAL rewrites the summaries of its groups' states.
        SummariesRenewed,
        /// A proposal is rejected because its `Proposer` is closed.
        HandleRefused,
        /// Proposals are rejected because the WAL is over its size limit.
        LogOverLimit,
        /// Proposals are rejected because the disk is full.
        DiskFull,
        /// Queued proposals time out waiting for a slot.
        QueueExpired,
        /// Queued proposals are rejected, because this node no longer leads the group.
        OpenRejected,
        /// Proposals in flight get an unknown outcome, because this node no longer leads the group.
        FlightUnknown,
        /// Queued votes are superseded by newer ones.
        VotesReplaced,
        /// A chosen batch takes no effect, because a leader change left a gap before it.
        BatchVoid,
        /// A client session's batch is a duplicate.
        BatchDuplicate,
        /// A batch is rejected because its client session has ended.
        SessionUnknown,
        /// A client session is evicted for a new one.
        SessionDisplaced,
        /// An idle client session expires.
        SessionExpired,
        /// A batch does not fit into the open WAL frame.
        FrameFull,
        /// A batch waits, because the shard has too much in flight.
        ShardWindowFull,
        /// A batch waits until it is known whether the disk has room for another segment.
        ReserveKept,
        /// A received Paxos value is dropped, because the disk is full.
        ValueLeftForReserve,
        /// A received Paxos value is dropped, because memory is full of unapplied values.
        MemoryFull,
        /// Chosen values are evicted from the log cache although older ones must stay.
        CacheReleasedBehind,
        /// A voter has given this leader a lease promise for a group.
        VoterBound,
        /// A leader resigns, which releases its voters' lease promises.
        BindingReleased,
        /// A pre-vote is ignored because of this voter's lease promise.
        PreVoteWithheld,
        /// A Prepare is ignored because of this voter's lease promise or its own lease.
        PrepareWithheld,
        /// An election is postponed because this voter has a lease promise or has just started.
        ElectionPutOff,
        /// A group has migrated away from this shard.
        GroupLeft,
        /// A group has migrated to this shard.
        GroupArrived,
        /// Recording a group's migration between shards in the data directory failed, and is retried.
        MoveNotedAgain,
        /// A group's migration to another shard is aborted.
        GroupStayed,
        /// A dropped group's migration record is deleted.
        MovedGroupForgotten,
        /// An election waits because too many groups are holding elections.
        ElectionWaits,
        /// A read is served under a lease.
        LeaseRead,
        /// A read is confirmed by a quorum.
        QuorumRead,
        /// A ReadIndex request is forwarded to the leader.
        PointForwarded,
        /// A ReadIndex request times out.
        PointReadExpired,
        /// A leadership transfer succeeds.
        Transferred,
        /// A leadership transfer times out.
        TransferFailed,
        /// Leadership is transferred back to the preferred leader.
        GroupGoesHome,
        /// A checkpoint is durable.
        CheckpointWritten,
        /// A checkpoint is postponed because the state machine is still replaying the log.
        CheckpointPutOff,
        /// A checkpoint could not be written.
        CheckpointFailed,
        /// A lagging replica is offered a checkpoint.
        CheckpointOffered,
        /// At startup, there is a checkpoint that the WAL does not record yet.
        CheckpointBeforeLog,
        /// A state machine can recover from neither the WAL nor a checkpoint.
        CheckpointLacks,
        /// A checkpoint transfer begins.
        FetchBegins,
        /// A checkpoint transfer resumes after a restart.
        FetchResumed,
        /// Part of a checkpoint did not arrive and is requested again.
        FetchAsksAgain,
        /// Another peer has the same checkpoint, and continues the transfer.
        FetchGoesOnElsewhere,
        /// A checkpoint transfer from a silent peer is abandoned, because another peer offers a checkpoint.
        FetchGivenUp,
        /// A checkpoint transfer is no longer needed: the replica caught up from the log.
        FetchNotNeeded,
        /// A transferred checkpoint is rejected.
        FetchFailed,
        /// A checkpoint was transferred and is durable.
        FetchFinished,
        /// A state machine is restored while its shard runs.
        MachineRestored,
        /// A log reader has not renewed its pin, so the log is no longer retained for it.
        PinExpired,
        /// A state machine changes an entry before it is proposed.
        EntryPrepared,
        /// A state machine rejects an entry.
        EntryRefused,
        /// An admin command trims a log.
        TrimOrdered,
        /// Values that are accepted but not chosen are appended to the WAL again.
        UnchosenRewritten,
        /// An apply thread's queue is full.
        ApplyQueueFull,
        /// A proposal waits until its state machine returns from an apply thread.
        ProposalDeferred,
        /// A follower with a waiting caller is notified of a commit at once.
        HintAwaited,
        /// A submitted batch is retried.
        SubmissionRepeated,
        /// A submitted batch is rejected, and frees its session sequence numbers for reuse.
        SubmissionRejected,
        /// A replica collects its state machine's responses for a remote submitter.
        SubmissionWatched,
        /// A leader detects a duplicate request id.
        RequestRepeated,
        /// A request id was too old to tell whether it was new.
        RequestExpired,
        /// Several requests share a slot.
        RequestsShareSlot,
        /// A page of remembered requests is written to the WAL.
        RequestPageWritten,
        /// A replica gets a page of remembered requests from a peer.
        RequestPageFetched,
        /// A group's new key gives it another counterpart on a node.
        CounterpartChanged,
        /// A peer needs an on-demand checkpoint.
        CheckpointDemanded,
    }
);

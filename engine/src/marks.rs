//! Coverage marks of the shard: see [`synod_core::marks`].

synod_core::marks!(
    "simulation",
    pub(crate) enum Mark {
        /// A full peer outbox makes all cursors wait.
        OutboxFull,
        /// A full outbox has room again.
        OutboxDrained,
        /// A peer was silent for too long: its connection is closed.
        PeerSilent,
        /// The voters of a group that pauses are told what is chosen, and asked for no record.
        HintSent,
        /// A peer has restarted.
        PeerRestarted,
        /// A peer is considered gone.
        PeerLost,
        /// Datagrams to a peer are no longer answered.
        LaneFellSilent,
        /// A datagram arrived after one that was sent later, or arrived twice.
        DatagramStale,
        /// A datagram has an unknown token, or is invalid.
        DatagramRefused,
        /// A timer is put off because the log stands still.
        TimerPutOff,
        /// A node stays silent because its log stands still.
        LogStuck,
        /// Chosen values are sent from memory.
        LearnFromMemory,
        /// Chosen values are sent from the log.
        LearnFromLog,
        /// A request for chosen values waits for its turn.
        LearnWaits,
        /// The request waits no longer: the leader may need this vote.
        LearnHurries,
        /// A state machine that lags at the start is fed from the log.
        MachineFromLog,
        /// A state machine that lags at the start is fed from memory.
        MachineFromMemory,
        /// An entry must be cut into parts.
        LargeEntry,
        /// Proposals wait until those before them are chosen.
        RoundAwaited,
        /// A part waits, so that others find room next to it.
        PartWaits,
        /// A large entry is given up after some of its parts were proposed.
        LargeCutShort,
        /// The last part of a large entry never came.
        LargeUnfinished,
        /// A state is saved while a large entry is unfinished: without its parts.
        SettledState,
        /// Parts of a large entry are read back, to be reassembled.
        LargeFromLog,
        /// A large entry is reassembled for a reader.
        LargeRead,
        /// A large entry is handed to a state machine.
        LargeHandedOver,
        /// An outcome waits for the state machine.
        OutcomeHeld,
        /// Values leave memory.
        CacheReleased,
        /// A segment can be released.
        SegmentReleased,
        /// What is still needed of the oldest segment is written again at the end of the log.
        SegmentCleaned,
        /// A log that refuses proposals writes its summaries again.
        SummariesRenewed,
        /// A handle was refused: whatever it sends after that is refused too.
        HandleRefused,
        /// The log is too large: proposals are refused.
        LogOverLimit,
        /// The disk is full: proposals are refused.
        DiskFull,
        /// Open batches waited too long for a slot.
        QueueExpired,
        /// Open batches are rejected, because this node no longer leads the group.
        OpenRejected,
        /// Proposals in flight become unknown, because this node no longer leads the group.
        FlightUnknown,
        /// Waiting votes are replaced by newer ones.
        VotesReplaced,
        /// A batch is void.
        BatchVoid,
        /// A batch of a session was committed before.
        BatchDuplicate,
        /// A batch of a session that has ended is refused.
        SessionUnknown,
        /// A session makes room for a new one.
        SessionDisplaced,
        /// A session ends because it was unused for too long.
        SessionExpired,
        /// A batch does not fit into the frame that is being filled.
        FrameFull,
        /// A batch waits, because the shard has too much in flight.
        ShardWindowFull,
        /// A batch waits, because it is not known yet whether the disk has room for another segment.
        ReserveKept,
        /// A value is dropped, because the disk is full.
        ValueLeftForReserve,
        /// A value is dropped, because memory is full of unapplied values.
        MemoryFull,
        /// Values leave memory although older ones must stay.
        CacheReleasedBehind,
        /// A voter has bound a group to this leader.
        VoterBound,
        /// A leader says that it no longer leads: its voters are free.
        BindingReleased,
        /// A pre-vote is not answered, because this voter is bound.
        PreVoteWithheld,
        /// A Prepare is not answered, because this voter is bound or leads by a lease.
        PrepareWithheld,
        /// An election is put off, because this voter is bound or has just started.
        ElectionPutOff,
        /// A group has left for another shard of its node.
        GroupLeft,
        /// A group has come from another shard of its node.
        GroupArrived,
        /// The node's directory could not record where a group is, and tries again.
        MoveNotedAgain,
        /// A group did not leave for another shard after all.
        GroupStayed,
        /// The record of a moved group that was dropped is gone too.
        MovedGroupForgotten,
        /// An election waits until another has ended.
        ElectionWaits,
        /// A read is answered by a lease.
        LeaseRead,
        /// A read is confirmed by a quorum.
        QuorumRead,
        /// A read is passed on to the leader.
        PointForwarded,
        /// A read has timed out.
        PointReadExpired,
        /// Another node has taken over a group.
        Transferred,
        /// Another node did not take over a group in time.
        TransferFailed,
        /// A group is given back to its preferred node.
        GroupGoesHome,
        /// A checkpoint is durable.
        CheckpointWritten,
        /// A checkpoint cannot be taken now: the machine is still catching up with the log.
        CheckpointPutOff,
        /// A checkpoint could not be written.
        CheckpointFailed,
        /// A lagging replica is offered a checkpoint.
        CheckpointOffered,
        /// At a start, there is a checkpoint that the log does not record yet.
        CheckpointBeforeLog,
        /// A machine can start from neither the log nor a checkpoint.
        CheckpointLacks,
        /// A checkpoint transfer begins.
        FetchBegins,
        /// A transfer from before a restart is continued.
        FetchResumed,
        /// Part of a checkpoint did not arrive and is requested again.
        FetchAsksAgain,
        /// Another peer has the same checkpoint, and continues the transfer.
        FetchGoesOnElsewhere,
        /// A transfer is abandoned: another checkpoint is offered.
        FetchGivenUp,
        /// The log has supplied what the checkpoint was needed for.
        FetchNotNeeded,
        /// A checkpoint that was transferred is refused.
        FetchFailed,
        /// A checkpoint was transferred and is durable.
        FetchFinished,
        /// A state machine is restored while its shard runs.
        MachineRestored,
        /// A reader has not renewed its pin.
        PinExpired,
        /// A state machine changes an entry before it is proposed.
        EntryPrepared,
        /// A state machine refuses an entry.
        EntryRefused,
        /// Someone orders a log to be trimmed.
        TrimOrdered,
        /// Values that are accepted but not chosen are appended again.
        UnchosenRewritten,
        /// A batch finds no room in the queue of a state machine on an apply thread.
        ApplyQueueFull,
        /// A proposal waits until its state machine is back from an apply thread.
        ProposalDeferred,
        /// A follower at which somebody waits is told of a commit.
        HintAwaited,
        /// A submitted batch is sent again.
        SubmissionRepeated,
        /// A submitted batch gives up its sequence numbers.
        SubmissionRejected,
        /// A replica keeps its answers for a submitter.
        SubmissionWatched,
        /// A leader finds that a request id has taken effect.
        RequestRepeated,
        /// A peer needs a checkpoint of a machine that takes them on demand.
        CheckpointDemanded,
    }
);

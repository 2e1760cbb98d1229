//! Coverage marks: rare branches count their hits, so that the simulator can show that it reaches them. Compiled out
//! without the feature `marks`.
//!
//! Four branches that no run can reach have no mark: a gap among adopted values, a pre-vote won after its ballot was
//! promised to another candidate, a slot that turns out to hold another value while its proposer still leads, and a full
//! control queue on a connection.

/// Declares a crate's marks: `marks!("feature", pub enum Mark { /// The branch. Name, … })`.
#[macro_export]
macro_rules! marks {
    ($feature:tt, $vis:vis enum $mark:ident { $($(#[doc = $doc:literal])+ $name:ident,)+ }) => {
        /// A coverage mark: a rarely taken branch, whose hits are counted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        $vis enum $mark {
            $($(#[doc = $doc])+ $name,)+
        }

        #[cfg(feature = $feature)]
        const ALL: &[$mark] = &[$($mark::$name,)+];

        #[cfg(feature = $feature)]
        static HITS: [core::sync::atomic::AtomicU64; ALL.len()] =
            [const { core::sync::atomic::AtomicU64::new(0) }; ALL.len()];

        /// All marks, each with how often it was hit in this process.
        #[cfg(feature = $feature)]
        $vis fn hits() -> impl Iterator<Item = ($mark, u64)> {
            ALL.iter().map(|mark| (*mark, HITS[*mark as usize].load(core::sync::atomic::Ordering::Relaxed)))
        }

        /// Counts a hit of a coverage mark.
        #[cfg(feature = $feature)]
        $vis fn mark(mark: $mark) {
            HITS[mark as usize].fetch_add(1, core::sync::atomic::Ordering::Relaxed);
        }

        /// Would count a hit of a coverage mark; does nothing in this build.
        #[cfg(not(feature = $feature))]
        #[inline(always)]
        $vis const fn mark(_: $mark) {}
    };
}

marks!(
    "marks",
    pub enum Mark {
        /// A Prepare below the promise is rejected.
        PrepareBelowPromise,
        /// A Prepare is repeated at the promised ballot.
        PrepareAgain,
        /// A promise reports values that are not known to be chosen.
        PromiseReportsValues,
        /// An Accept below the promise is rejected.
        AcceptBelowPromise,
        /// An Accept arrives while this replica lacks slots that were chosen before its ballot.
        AcceptBeforeLearning,
        /// A commit message comes from a leader below the promise.
        CommitBelowPromise,
        /// A duplicate Accept is only acknowledged.
        AcceptAgain,
        /// An Accept overwrites a value from an older ballot.
        AcceptOverOlder,
        /// An Accept would leave a gap.
        AcceptLeavesGap,
        /// A Prepare deposes a leader.
        LeaderDeposed,
        /// A Prepare ends a candidacy.
        CandidateDeposed,
        /// Phase 1 is retried at the same ballot.
        Phase1TriedAgain,
        /// A connection comes up during a pre-vote.
        PreVoteOverNewConnection,
        /// A connection comes up during phase 1.
        PrepareOverNewConnection,
        /// A pre-vote is denied.
        PreVoteRefused,
        /// A leader receives a pre-vote request.
        PreVoteAtLeader,
        /// A follower receives a pre-vote request from its own leader.
        PreVoteFromLeader,
        /// A promise for another ballot or attempt arrives.
        PromiseStale,
        /// A phase-1b report of an accepted value arrives for another ballot or attempt.
        ReportStale,
        /// A candidate must learn slots that a promise says are chosen.
        PromiseAhead,
        /// A new leader re-proposes values that were accepted under earlier ballots.
        ValuesAdopted,
        /// In phase 1, a value accepted at a higher ballot replaces the candidate's best one so far.
        HigherBallotAdopted,
        /// A peer needs slots that precede this ballot or have left memory, and gets only the commit index.
        PeerCatchesUp,
        /// A peer that caught up is sent Accepts again.
        PeerResumes,
        /// A follower reports a gap, and the leader resends Accepts from there.
        ExpectedRewinds,
        /// An acknowledgement for another ballot arrives.
        AckStale,
        /// A leader hears of a higher promise and resigns.
        LeaderRejected,
        /// A candidate hears of a higher promise.
        CandidateRejected,
        /// A leader that made no progress during a timeout resends its Accepts.
        ProgressStalled,
        /// A leader steps down after several timeouts without progress.
        LeaderGivesUp,
        /// An idle group's leader resends its commit index.
        AnnouncedAgain,
        /// A catch-up request times out, and another peer is asked.
        LearnElsewhere,
        /// A follower loses its leader.
        LeaderLost,
        /// A follower promises the ballot of a leader whose election it missed.
        FollowedPromised,
        /// Fewer than a majority elect a leader, as flexible quorums allow.
        ElectedByFew,
        /// Fewer than a majority choose a value, as flexible quorums allow.
        ChosenByFew,
        /// In phase 1, only a witness reports a value: nobody leads until its payload is found.
        OnlyAStub,
        /// In phase 1, the payload of a value that a witness reported is found on another replica.
        StubMadeWhole,
        /// A witness's vote substitutes for an unavailable voter's.
        ChosenWithWitness,
        /// During catch-up, a witness names a chosen value whose payload this replica already stores.
        StubLearned,
        /// During catch-up, a witness names a chosen value whose payload must be fetched from another replica.
        StubNotHeld,
        /// A leader loses its quorum.
        QuorumLost,
        /// A leader hears of a higher ballot's leader and follows it.
        LeaderFollows,
        /// The commit index reaches a slot that was not accepted here at its ballot.
        CommitNotHeld,
        /// A chosen value received during catch-up is written to the WAL.
        LearnedWritten,
        /// A chosen value received during catch-up was already stored.
        LearnedHeld,
        /// Catch-up needs a further request.
        LearnGoesOn,
        /// Catch-up reaches its target before the response arrives.
        LearnOvertaken,
        /// A follower repeats the acknowledgement of its persisted chosen prefix.
        SettledAgain,
        /// A follower hears its leader resign.
        ResignHeard,
        /// A follower campaigns because of a leadership transfer.
        CampaignOrdered,
    }
);

//! Coverage marks: rare branches count their hits, so that the simulator can show that it reaches them. Compiled out
//! without the feature `marks`.

/// Declares a crate's marks: `marks!("feature", pub enum Mark { /// The branch. Name, … })`.
#[macro_export]
macro_rules! marks {
    ($feature:tt, $vis:vis enum $mark:ident { $($(#[doc = $doc:literal])+ $name:ident,)+ }) => {
        /// A rare branch.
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

        /// Counts a hit.
        #[cfg(feature = $feature)]
        $vis fn mark(mark: $mark) {
            HITS[mark as usize].fetch_add(1, core::sync::atomic::Ordering::Relaxed);
        }

        /// Does nothing in this build.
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
        /// Slots chosen before an Accept's ballot are missing here.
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
        /// A leader is asked for a pre-vote.
        PreVoteAtLeader,
        /// The followed leader sends a pre-vote.
        PreVoteFromLeader,
        /// A promise for another ballot or attempt arrives.
        PromiseStale,
        /// A report for another ballot or attempt arrives.
        ReportStale,
        /// A candidate must learn slots that a promise says are chosen.
        PromiseAhead,
        /// A new leader adopts values.
        ValuesAdopted,
        /// A reported value replaces the candidate's own.
        HigherBallotAdopted,
        /// A peer needs slots that precede this ballot or have left memory, and gets only the commit index.
        PeerCatchesUp,
        /// A peer that caught up is sent Accepts again.
        PeerResumes,
        /// A follower tells a leader where to resume.
        ExpectedRewinds,
        /// An acknowledgement for another ballot arrives.
        AckStale,
        /// A leader hears of a higher promise and resigns.
        LeaderRejected,
        /// A candidate hears of a higher promise.
        CandidateRejected,
        /// A stalled leader resends.
        ProgressStalled,
        /// A stalled leader steps down.
        LeaderGivesUp,
        /// An idle group repeats its announcement.
        AnnouncedAgain,
        /// A catch-up request times out, and another peer is asked.
        LearnElsewhere,
        /// A follower loses its leader.
        LeaderLost,
        /// A follower promises the ballot of a leader whose election it missed.
        FollowedPromised,
        /// Fewer than a majority elect a leader, as the quorums allow.
        ElectedByFew,
        /// Fewer than a majority choose a value.
        ChosenByFew,
        /// Only a witness reports a value: nobody leads until its payload is found.
        OnlyAStub,
        /// A value that a witness reported is found with its payload.
        StubMadeWhole,
        /// A witness's vote substitutes for an unavailable voter's.
        ChosenWithWitness,
        /// A witness identifies a chosen value that this replica holds.
        StubLearned,
        /// A witness identifies a chosen value that this replica must fetch elsewhere.
        StubNotHeld,
        /// A leader loses its quorum.
        QuorumLost,
        /// A leader hears of a higher ballot's leader and follows it.
        LeaderFollows,
        /// The commit index reaches a slot that was not accepted here at its ballot.
        CommitNotHeld,
        /// A learned value is written.
        LearnedWritten,
        /// A learned value was already held.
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

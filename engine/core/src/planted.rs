//! Mutation testing: deliberate bugs, enabled one at a time at run time, which prove that the tests can fail. Compiled
//! out without the feature `planted`.
//!
//! Each bug omits one rule that an implementation could plausibly forget.

/// Defines a crate's bugs and their switch, which depends on that crate's feature `planted`.
#[macro_export]
macro_rules! bugs {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// A deliberate bug, for mutation testing.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug {
            $($(#[doc = $doc])+ $name,)+
        }

        /// All deliberate bugs of this crate.
        #[cfg(feature = "planted")]
        pub const ALL_BUGS: &[Bug] = &[$(Bug::$name,)+];

        #[cfg(feature = "planted")]
        static PLANTED: core::sync::atomic::AtomicU32 = core::sync::atomic::AtomicU32::new(u32::MAX);

        /// Enables a deliberate bug in the whole process; `None` disables it.
        #[cfg(feature = "planted")]
        pub fn plant(bug: Option<Bug>) {
            PLANTED.store(bug.map_or(u32::MAX, |bug| bug as u32), core::sync::atomic::Ordering::Relaxed);
        }

        /// Whether this deliberate bug is enabled.
        #[cfg(feature = "planted")]
        pub fn is(bug: Bug) -> bool {
            PLANTED.load(core::sync::atomic::Ordering::Relaxed) == bug as u32
        }

        /// Whether this deliberate bug is enabled: never, in this build.
        #[cfg(not(feature = "planted"))]
        #[inline(always)]
        pub const fn is(_: Bug) -> bool {
            false
        }
    };
}

bugs! {
    /// A candidate campaigns and leads before its own promise is durable, so a restart may reuse the ballot.
    PrepareLeavesEarly,
    /// A candidate does not persist its own ballot.
    BallotIsNotRecorded,
    /// A leader's own vote counts before its record is durable.
    OwnVoteCountsEarly,
    /// Accepting a value does not raise the acceptor's promise.
    AcceptPromisesNothing,
    /// A new leader adopts the value accepted at the lowest ballot.
    LowestBallotIsAdopted,
    /// A new leader re-proposes only the first unchosen slot, and nothing after it.
    OnlyFirstSlotIsAdopted,
    /// A new leader forgets what it has accepted itself.
    OwnValuesAreForgotten,
    /// A promise reports the accepted values of only the first unchosen slots.
    ReportsAreCutShort,
    /// A promise counts before all its reports of accepted values have arrived.
    PartialReportsCount,
    /// A promise counts although its chosen prefix is ahead of the candidate's.
    PromisesAheadCount,
    /// Promises of other attempts and ballots count.
    StalePromisesCount,
    /// One acceptor's promise counts twice.
    SamePromiseCountsTwice,
    /// One acceptor's acknowledgement counts twice.
    SameVoteCountsTwice,
    /// Two quorums may have no voter in common.
    QuorumsDoNotMeet,
    /// A phase-2 quorum suffices to elect a leader, however small it is.
    Phase1TakesPhase2Quorum,
    /// A cumulative acknowledgement also covers slots accepted at older ballots.
    OldSlotsAreAcknowledged,
    /// A new leader treats a value that only witnesses report as no value.
    StubIsTakenForEmpty,
    /// Witnesses are sent values that no other voter stores yet, and choose them alone.
    WitnessesAloneChoose,
    /// A leader sends, at its own ballot, values that it holds from older ballots and has not proposed yet.
    UnproposedIsSent,
    /// The commit index is applied to a value accepted at a lower ballot.
    LowerBallotIsCommitted,
    /// A learned value is assumed to equal the one already in its slot.
    HeldValuesAreNotCompared,
    /// Records carry the last accepted slot as the chosen prefix.
    UnchosenIsRecordedChosen,
    /// Every chosen batch takes effect, even one that a leader change has voided.
    VoidTakesEffect,
    /// A configuration is proposed while other slots are in flight.
    ConfigurationOvertakes,
    /// Votes are requested and granted across configurations.
    OldConfigurationsVote,
    /// Installing a snapshot forgets the promise.
    InstallForgetsPromise,
    /// A new leader serves requests before its re-proposed values and its initial no-op are chosen.
    LeadersServeAtOnce,
    /// Installing a snapshot forgets the votes above it.
    InstallForgetsVotes,
    /// The replacement of a group's only voter leads at a ballot below the log's last epoch.
    EpochsGoBack,
}

//! The Paxos safety oracle: it sees every acceptor's durable votes, and so knows which values are chosen.
//!
//! A value is chosen in a slot when a quorum has durable votes for it at one ballot. Each vote is checked, in any
//! arrival order:
//! - a ballot has one value per slot, and a slot has one chosen value;
//! - every vote at a ballot above that of a chosen value is for that value (this catches a faulty leader before it has
//!   a quorum);
//! - no replica votes below its durable promise, and no promise or vote regresses across a restart.
//!
//! If configurations are reported ([`Oracle::among`], [`Oracle::configuration`]), a slot uses the voters and quorum of
//! the last configuration chosen before it. [`Oracle::settle`] forgets a chosen prefix (*settles* it), which bounds
//! memory.

use std::collections::{BTreeMap, BTreeSet};

/// A replica's id in the test. A wiped replica comes back under a new id.
pub type Member = u64;

/// A durable vote: this value was accepted at this ballot in this slot. Ballots order as numbers do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Vote {
    /// The slot.
    pub slot: u64,
    /// The ballot.
    pub ballot: u64,
    /// Identifies the value: equal for equal values of a slot, different for different ones.
    pub value: u64,
}

/// A violation of Paxos safety.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OracleViolation {
    /// One ballot, one slot, two values.
    #[error("group {group}: member {member} holds {vote:?}, but that ballot has value {other} in that slot")]
    BallotWithTwoValues {
        /// The group.
        group: u64,
        /// The second voter.
        member: Member,
        /// Its vote.
        vote: Vote,
        /// The first voter's value.
        other: u64,
    },
    /// Two values are chosen.
    #[error(
        "group {group}: slot {slot} has two chosen values: {first} at ballot {first_ballot}, {second} at {second_ballot}"
    )]
    TwoChosen {
        /// The group.
        group: u64,
        /// The slot.
        slot: u64,
        /// The first value.
        first: u64,
        /// Its ballot.
        first_ballot: u64,
        /// The second value.
        second: u64,
        /// Its ballot.
        second_ballot: u64,
    },
    /// A vote at a ballot above that of a chosen value is for another value.
    #[error("group {group}: {vote:?} goes against value {chosen}, chosen there at ballot {ballot}")]
    AgainstChosen {
        /// The group.
        group: u64,
        /// The vote at the higher ballot.
        vote: Vote,
        /// The chosen value.
        chosen: u64,
        /// The ballot that chose it.
        ballot: u64,
    },
    /// A vote below the voter's promise.
    #[error("group {group}: member {member} holds {vote:?}, below its durable promise {promised}")]
    BelowPromise {
        /// The group.
        group: u64,
        /// The voter.
        member: Member,
        /// The vote.
        vote: Vote,
        /// The promise, explicit or implied by a vote.
        promised: u64,
    },
    /// A promise has regressed.
    #[error("group {group}: the promise of member {member} went back from {promised} to {now}")]
    PromiseWentBack {
        /// The group.
        group: u64,
        /// The acceptor.
        member: Member,
        /// The earlier promise.
        promised: u64,
        /// The current promise.
        now: u64,
    },
    /// A durable vote that is gone, or was replaced by an older one.
    #[error("group {group}: member {member} lost {lost:?} over a restart; it holds {now:?}")]
    VoteLost {
        /// The group.
        group: u64,
        /// The acceptor.
        member: Member,
        /// The lost vote.
        lost: Vote,
        /// The acceptor's current vote in that slot.
        now: Option<Vote>,
    },
    /// A replica treats a value as chosen that is not.
    #[error("group {group}: member {member} takes value {value} as chosen in slot {slot}, where {chosen:?} is")]
    NotChosen {
        /// The group.
        group: u64,
        /// The replica.
        member: Member,
        /// The slot.
        slot: u64,
        /// The value that the replica treats as chosen.
        value: u64,
        /// The chosen value, if any.
        chosen: Option<u64>,
    },
    /// A value was chosen although a configuration before it was not chosen yet.
    #[error("group {group}: slot {slot} was chosen before the configuration in slot {configuration}")]
    BehindConfiguration {
        /// The group.
        group: u64,
        /// The slot that was chosen too early.
        slot: u64,
        /// The slot of the configuration.
        configuration: u64,
    },
    /// A prefix is reported settled, but one of its slots has no chosen value.
    #[error("group {group}: slot {slot} is called settled, but nothing is chosen there")]
    SettledUnchosen {
        /// The group.
        group: u64,
        /// The slot.
        slot: u64,
    },
}

/// An acceptor's state after a restart.
#[derive(Clone, Copy, Debug)]
pub struct Restarted<'a> {
    /// Its promise.
    pub promised: u64,
    /// All slots up to here are known as chosen or trimmed: votes there are no longer required.
    pub chosen_to: u64,
    /// The votes that it holds above that, in rising order of slots; a value learned as chosen counts with the highest
    /// ballot.
    pub accepted: &'a [Vote],
}

/// The global view of all groups' acceptors.
#[derive(Debug)]
pub struct Oracle {
    /// The initial voters and quorum size.
    founders: Configuration,
    /// Per-group overrides of `founders`.
    begin_with: BTreeMap<u64, Configuration>,
    witnesses: BTreeSet<Member>,
    groups: BTreeMap<u64, Group>,
}

/// The phase 2 quorum size for this many voters: `phase_2`, or a majority if that is 0.
pub fn quorum_of(voters: usize, phase_2: u16) -> usize {
    if phase_2 == 0 { voters / 2 + 1 } else { usize::from(phase_2) }
}

/// The voters and the phase 2 quorum size.
#[derive(Clone, Debug)]
struct Configuration {
    /// `None`: anyone may vote.
    voters: Option<Vec<Member>>,
    quorum: usize,
}

impl Configuration {
    fn choose(&self, voters: &[Member]) -> bool {
        let votes = match &self.voters {
            Some(electorate) => electorate.iter().filter(|m| voters.contains(m)).count(),
            None => voters.len(),
        };
        self.quorum <= votes
    }
}

#[derive(Debug, Default)]
struct Group {
    settled: u64,
    slots: BTreeMap<u64, Slot>,
    promised: BTreeMap<Member, u64>,
    /// Proposed configurations, by slot and value.
    proposed: BTreeMap<(u64, u64), Configuration>,
    /// Chosen configurations, by slot. Each governs the slots after its own.
    governing: BTreeMap<u64, Configuration>,
    last_chosen: u64,
}

/// The votes in one slot.
#[derive(Debug, Default)]
struct Slot {
    /// By ballot: the value and who voted for it.
    ballots: BTreeMap<u64, (u64, Vec<Member>)>,
    /// The lowest ballot that has a quorum, and its value.
    chosen: Option<(u64, u64)>,
}

impl Oracle {
    /// An oracle for groups in which any `quorum` votes at one ballot choose a value.
    pub fn new(quorum: usize) -> Self {
        assert!(1 <= quorum);
        let founders = Configuration { voters: None, quorum };
        Self { founders, begin_with: BTreeMap::new(), witnesses: BTreeSet::new(), groups: BTreeMap::new() }
    }

    /// An oracle for groups with these initial voters and a majority quorum.
    pub fn among(founders: Vec<Member>) -> Self {
        let quorum = quorum_of(founders.len(), 0);
        let founders = Configuration { voters: Some(founders), quorum };
        Self { founders, begin_with: BTreeMap::new(), witnesses: BTreeSet::new(), groups: BTreeMap::new() }
    }

    /// Marks voters as witnesses: a quorum must include at least one other voter.
    #[must_use]
    pub fn with_witnesses(self, witnesses: BTreeSet<Member>) -> Self {
        Self { witnesses, ..self }
    }

    /// Marks one more voter as a witness.
    pub fn witness(&mut self, member: Member) {
        self.witnesses.insert(member);
    }

    /// Sets a group's initial quorum size.
    pub fn begins_with(&mut self, group: u64, quorum: usize) {
        self.begin_with.insert(group, Configuration { quorum, ..self.founders.clone() });
    }

    /// Lets a group begin with the voters that govern `slot` of the catalog that created it.
    pub fn inherits_voters(&mut self, group: u64, catalog: u64, slot: u64, phase_2: u16) {
        let changed = self.groups.get(&catalog).and_then(|state| state.governing.range(..slot).next_back());
        let voters = changed.map_or(self.founders(catalog), |(_, electorate)| electorate).voters.clone();
        let quorum = quorum_of(voters.as_ref().map_or(0, Vec::len), phase_2);
        self.begin_with.insert(group, Configuration { voters, quorum });
    }

    /// Records that a value is a configuration. Once it is chosen in `slot`, later slots use these voters and this
    /// quorum size.
    pub fn configuration(&mut self, group: u64, slot: u64, value: u64, voters: Vec<Member>, quorum: usize) {
        let electorate = Configuration { voters: Some(voters), quorum };
        self.groups.entry(group).or_default().proposed.insert((slot, value), electorate);
    }

    /// The quorum size of the last chosen configuration.
    pub fn quorum(&self, group: u64) -> usize {
        let governing = self.groups.get(&group).and_then(|state| state.governing.last_key_value());
        governing.map_or_else(|| self.founders(group).quorum, |(_, electorate)| electorate.quorum)
    }

    fn founders(&self, group: u64) -> &Configuration {
        self.begin_with.get(&group).unwrap_or(&self.founders)
    }

    /// The voters of the last chosen configuration, and whether any later slot is chosen.
    pub fn voters(&self, group: u64) -> (&[Member], bool) {
        let founders = self.founders(group).voters.as_deref().unwrap_or(&[]);
        let Some(state) = self.groups.get(&group) else { return (founders, true) };
        match state.governing.last_key_value() {
            Some((slot, electorate)) => (electorate.voters.as_deref().unwrap_or(&[]), *slot < state.last_chosen),
            None => (founders, true),
        }
    }

    /// Records and checks a durable promise.
    pub fn promised(&mut self, group: u64, member: Member, ballot: u64) -> Result<(), OracleViolation> {
        let promised = self.groups.entry(group).or_default().promised.entry(member).or_insert(0);
        if ballot < *promised {
            return Err(OracleViolation::PromiseWentBack { group, member, promised: *promised, now: ballot });
        }
        *promised = ballot;
        Ok(())
    }

    /// Records and checks a durable vote. Idempotent.
    pub fn voted(&mut self, group: u64, member: Member, vote: Vote) -> Result<(), OracleViolation> {
        let founders = self.begin_with.get(&group).unwrap_or(&self.founders);
        let state = self.groups.entry(group).or_default();
        let promised = state.promised.entry(member).or_insert(0);
        let is_repeated = state.slots.get(&vote.slot).is_some_and(|slot| slot.has(member, vote));
        // Compaction may rewrite an old vote. In a settled slot the original is forgotten, so the copy cannot be
        // checked.
        if vote.ballot < *promised && vote.slot <= state.settled {
            return Ok(());
        }
        if vote.ballot < *promised && !is_repeated {
            return Err(OracleViolation::BelowPromise { group, member, vote, promised: *promised });
        }
        // Accepting at a ballot promises it.
        *promised = (*promised).max(vote.ballot);
        if vote.slot <= state.settled {
            return Ok(());
        }
        let slot = state.slots.entry(vote.slot).or_default();
        let (value, voters) = slot.ballots.entry(vote.ballot).or_insert((vote.value, Vec::new()));
        if *value != vote.value {
            return Err(OracleViolation::BallotWithTwoValues { group, member, vote, other: *value });
        }
        if !voters.contains(&member) {
            voters.push(member);
        }
        let is_chosen = match state.governing.range(..vote.slot).next_back() {
            Some((_, electorate)) => electorate.choose(voters),
            None => founders.choose(voters),
        };
        let is_chosen = is_chosen && voters.iter().any(|member| !self.witnesses.contains(member));
        let was_chosen = slot.chosen.is_some();
        slot.check(group, vote, is_chosen)?;
        if is_chosen && !was_chosen {
            state.record_chosen(group, vote.slot, vote.value)?;
        }
        Ok(())
    }

    /// Checks an acceptor's state after recovery, and resets its promise to the recovered one.
    pub fn restarted(&mut self, group: u64, member: Member, now: &Restarted<'_>) -> Result<(), OracleViolation> {
        self.holds(group, member, now)?;
        self.groups.entry(group).or_default().promised.insert(member, now.promised);
        Ok(())
    }

    /// Checks that an acceptor's state covers all its durable votes. Votes that are not durable yet are allowed.
    pub fn holds(&self, group: u64, member: Member, now: &Restarted<'_>) -> Result<(), OracleViolation> {
        let Some(state) = self.groups.get(&group) else { return Ok(()) };
        let promised = state.promised.get(&member).copied().unwrap_or(0);
        if now.promised < promised {
            return Err(OracleViolation::PromiseWentBack { group, member, promised, now: now.promised });
        }
        for (&number, slot) in state.slots.range(now.chosen_to + 1..) {
            let Some(lost) = slot.last_vote(number, member) else { continue };
            let held = now.accepted.iter().find(|held| held.slot == number).copied();
            let is_kept = held.is_some_and(|held| {
                lost.ballot < held.ballot || (held.ballot == lost.ballot && held.value == lost.value)
            });
            if !is_kept {
                return Err(OracleViolation::VoteLost { group, member, lost, now: held });
            }
        }
        Ok(())
    }

    /// Checks a value that a replica treats as chosen: one that it applies, acknowledges or announces.
    pub fn learned(&self, group: u64, member: Member, slot: u64, value: u64) -> Result<(), OracleViolation> {
        if self.settled(group) < slot {
            let chosen = self.chosen(group, slot);
            if chosen != Some(value) {
                return Err(OracleViolation::NotChosen { group, member, slot, value, chosen });
            }
        }
        Ok(())
    }

    /// Forgets the slots up to `slot`, all of which must be chosen.
    pub fn settle(&mut self, group: u64, slot: u64) -> Result<(), OracleViolation> {
        let state = self.groups.entry(group).or_default();
        while state.settled < slot {
            let next = state.settled + 1;
            if state.slots.get(&next).is_none_or(|slot| slot.chosen.is_none()) {
                return Err(OracleViolation::SettledUnchosen { group, slot: next });
            }
            state.slots.remove(&next);
            state.settled = next;
        }
        Ok(())
    }

    /// The chosen value of a slot that is not settled.
    pub fn chosen(&self, group: u64, slot: u64) -> Option<u64> {
        self.groups.get(&group)?.slots.get(&slot)?.chosen.map(|(_, value)| value)
    }

    /// The last slot of a group that is settled.
    pub fn settled(&self, group: u64) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.settled)
    }

    /// Whether a member has made a promise in a group, by itself or by an accept.
    pub fn has_promised(&self, group: u64, member: Member) -> bool {
        self.groups.get(&group).is_some_and(|group| group.promised.get(&member).is_some_and(|ballot| *ballot > 0))
    }

    /// How many slots are kept.
    pub fn slots_kept(&self) -> usize {
        self.groups.values().map(|group| group.slots.len()).sum()
    }
}

impl Group {
    /// Records a chosen value. A configuration governs the slots after it.
    fn record_chosen(&mut self, group: u64, slot: u64, value: u64) -> Result<(), OracleViolation> {
        self.last_chosen = self.last_chosen.max(slot);
        let Some(electorate) = self.proposed.get(&(slot, value)) else { return Ok(()) };
        self.governing.insert(slot, electorate.clone());
        let behind = self.slots.range(slot + 1..).find(|(_, state)| state.chosen.is_some());
        match behind {
            Some((behind, _)) => {
                Err(OracleViolation::BehindConfiguration { group, slot: *behind, configuration: slot })
            }
            None => Ok(()),
        }
    }
}

impl Slot {
    fn has(&self, member: Member, vote: Vote) -> bool {
        let at = self.ballots.get(&vote.ballot);
        at.is_some_and(|(value, voters)| *value == vote.value && voters.contains(&member))
    }

    /// The member's highest vote in this slot, which it must still hold.
    fn last_vote(&self, slot: u64, member: Member) -> Option<Vote> {
        let mut ballots = self.ballots.iter().rev();
        let (&ballot, &(value, _)) = ballots.find(|(_, (_, voters))| voters.contains(&member))?;
        Some(Vote { slot, ballot, value })
    }

    /// Checks a vote that was just counted. `is_chosen` says whether its ballot has a quorum.
    fn check(&mut self, group: u64, vote: Vote, is_chosen: bool) -> Result<(), OracleViolation> {
        if let Some((ballot, chosen)) = self.chosen {
            if is_chosen && chosen != vote.value {
                let (slot, second, second_ballot) = (vote.slot, vote.value, vote.ballot);
                let (first, first_ballot) = (chosen, ballot);
                return Err(OracleViolation::TwoChosen { group, slot, first, first_ballot, second, second_ballot });
            }
            if ballot < vote.ballot && chosen != vote.value {
                return Err(OracleViolation::AgainstChosen { group, vote, chosen, ballot });
            }
        }
        if !is_chosen || self.chosen.is_some_and(|(ballot, _)| ballot <= vote.ballot) {
            return Ok(());
        }
        self.chosen = Some((vote.ballot, vote.value));
        // The chosen value may have become known late: votes at higher ballots must agree with it too.
        let against = self.ballots.range(vote.ballot + 1..).find(|(_, (value, _))| *value != vote.value);
        if let Some((&ballot, &(value, _))) = against {
            let against = Vote { slot: vote.slot, ballot, value };
            return Err(OracleViolation::AgainstChosen {
                group,
                vote: against,
                chosen: vote.value,
                ballot: vote.ballot,
            });
        }
        Ok(())
    }
}

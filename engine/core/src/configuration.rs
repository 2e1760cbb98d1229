//! A group's voters and quorums.
//!
//! A configuration is a value in the log. It takes effect for the following slots once it is chosen, not when it is
//! merely accepted. Invariants, each of which rules out a schedule that loses data:
//! - a leader proposes a configuration only when all earlier slots are chosen, and nothing after it at the same ballot:
//!   later slots need a phase 1 with a quorum of the new configuration;
//! - a candidate that finds a configuration in phase 1 gets it chosen under the old one, discards the reports for later
//!   slots, and campaigns again under the new one;
//! - votes are requested and counted only among replicas with the same configuration;
//! - a vote belongs to a replica, not to a node: a node that lost its WAL returns as a new replica, which is a learner
//!   until a configuration includes it.
//!
//! This is the stop-sign form of reconfiguration (Lamport, Malkhi, Zhou, "Reconfiguring a State Machine", 2010), with a
//! window of one slot around the change.
//!
//! The quorums of the two phases may differ in size (Howard, Malkhi, Spiegelman, "Flexible Paxos", 2016): phase 1 only
//! has to intersect whatever quorum phase 2 may have used at a lower ballot of the same configuration. Invariant:
//! `phase_1 + phase_2 > voters`, so any two such quorums have a voter in common.
//!
//! Some voters may be *witnesses*, which store votes but no payloads. Invariant: `phase_2 > witnesses`, so every chosen
//! value was accepted by a voter that has the payload.

use alloc::vec::Vec;

use crate::ids::{MemberId, ReplicaId};

/// The most voters that a group can have.
pub const VOTERS_MAX: usize = 15;

/// A voting member of a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Voter {
    /// The voter's id in its group, never reused.
    pub member: MemberId,
    /// The node that hosts the voter.
    pub node: u64,
    /// The replica, which identifies the WAL that holds its votes.
    pub replica: ReplicaId,
}

impl Voter {
    /// Whether this voter is a witness: it stores votes but no payloads.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.replica.is_witness()
    }
}

/// The quorum sizes of the two Paxos phases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Quorums {
    /// The votes needed to elect a leader.
    pub phase_1: usize,
    /// The votes needed to choose a value, hold a lease, or confirm a ReadIndex.
    pub phase_2: usize,
}

impl Quorums {
    /// The quorums for `voters` voters. A `phase_2` of 0 means majorities; otherwise the phase-1 quorum is the smallest
    /// that intersects every phase-2 quorum.
    ///
    /// # Panics
    /// If `phase_2` exceeds `voters`.
    #[must_use]
    pub fn of(voters: usize, phase_2: u16) -> Self {
        let quorums = match usize::from(phase_2) {
            0 => Self { phase_1: voters / 2 + 1, phase_2: voters / 2 + 1 },
            phase_2 => {
                assert!(phase_2 <= voters, "a quorum of {phase_2} exceeds {voters} voters");
                Self { phase_1: voters + 1 - phase_2, phase_2 }
            }
        };
        assert!(quorums.phase_1 + quorums.phase_2 > voters, "phase-1 and phase-2 quorums intersect");
        quorums
    }

    /// The larger quorum. With fewer voters available, a group cannot both elect a leader and commit.
    #[must_use]
    pub fn both(self) -> usize {
        self.phase_1.max(self.phase_2)
    }
}

/// The voters of a group.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Configuration {
    /// The number of membership changes so far; 0 is the initial configuration.
    pub version: u64,
    /// The id of the next new voter.
    pub next_member: u16,
    /// The phase-2 quorum size; 0 means a majority. Adding or removing voters leaves it unchanged.
    pub phase_2: u16,
    /// The voters, at most one per node. Empty if this replica does not know them yet, or the group was dropped.
    pub voters: Vec<Voter>,
}

impl Configuration {
    /// A group's initial configuration. Voters get ids from 1, in the given order.
    #[must_use]
    pub fn genesis(voters: impl IntoIterator<Item = (u64, ReplicaId)>) -> Self {
        let voters: Vec<Voter> = voters
            .into_iter()
            .enumerate()
            .map(|(index, (node, replica))| Voter { member: MemberId(index as u16 + 1), node, replica })
            .collect();
        Self { version: 0, next_member: voters.len() as u16 + 1, phase_2: 0, voters }
    }

    /// Sets the phase-2 quorum size of an initial configuration; 0 means a majority. `None` if there are too few
    /// voters, or witnesses alone would be a quorum. Later changes use [`Configuration::resize`].
    #[must_use]
    pub fn with_phase_2(self, phase_2: u16) -> Option<Self> {
        let next = Self { phase_2, ..self };
        if next.is_legal() { Some(next) } else { None }
    }

    /// The next configuration, with another phase-2 quorum size; `None` as for [`Configuration::with_phase_2`].
    #[must_use]
    pub fn resize(&self, phase_2: u16) -> Option<Self> {
        let next = Self { version: self.version + 1, ..self.clone() };
        next.with_phase_2(phase_2)
    }

    /// The quorum sizes of the two Paxos phases.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        Quorums::of(self.voters.len(), self.phase_2)
    }

    /// The next configuration, with `replica` replacing the voter on `node`. `None` if `node` has no voter, only one of
    /// the two is a witness, `replica` already votes, or the member ids are exhausted.
    #[must_use]
    pub fn replace(&self, node: u64, replica: ReplicaId) -> Option<Self> {
        self.exchange(node, node, replica)
    }

    /// The next configuration, with a voter on `node` replacing the one on `old`. `None` as for
    /// [`Configuration::replace`], or if `node` has another voter.
    #[must_use]
    pub fn exchange(&self, old: u64, node: u64, replica: ReplicaId) -> Option<Self> {
        let replica_votes = self.member_of(replica).is_some();
        let node_is_taken = old != node && self.voter_on(node).is_some();
        if replica_votes || node_is_taken || self.next_member >= MemberId::LEARNERS {
            return None;
        }
        let mut next = self.clone();
        let voter = next.voters.iter_mut().find(|voter| voter.node == old)?;
        if voter.is_witness() != replica.is_witness() {
            return None;
        }
        *voter = Voter { member: MemberId(self.next_member), node, replica };
        next.version += 1;
        next.next_member += 1;
        debug_assert!(next.follows(self));
        Some(next)
    }

    /// The next configuration, with a voter added on `node`. `None` if the node or replica already votes, the limit of
    /// voters or member ids is reached, or witnesses alone would be a quorum.
    #[must_use]
    pub fn add(&self, node: u64, replica: ReplicaId) -> Option<Self> {
        let already_votes = self.voter_on(node).is_some() || self.member_of(replica).is_some();
        if already_votes || self.voters.len() == VOTERS_MAX || self.next_member >= MemberId::LEARNERS {
            return None;
        }
        let mut next = self.clone();
        next.voters.push(Voter { member: MemberId(self.next_member), node, replica });
        next.version += 1;
        next.next_member += 1;
        debug_assert!(next.follows(self));
        if next.is_legal() { Some(next) } else { None }
    }

    /// The next configuration, without the voter on `node`. `None` if there is no such voter, it is the only one, fewer
    /// than a phase-2 quorum would remain, or witnesses alone would be a quorum.
    #[must_use]
    pub fn remove(&self, node: u64) -> Option<Self> {
        self.voter_on(node)?;
        let mut next = self.clone();
        next.voters.retain(|voter| voter.node != node);
        next.version += 1;
        if !next.voters.is_empty() && next.is_legal() { Some(next) } else { None }
    }

    /// The final configuration, which drops the group: it has no voters, so no later slot is ever chosen.
    #[must_use]
    pub fn end(&self) -> Self {
        Self { version: self.version + 1, next_member: self.next_member, phase_2: 0, voters: Vec::new() }
    }

    /// Whether this is a dropped group's final configuration. In version 0, no voters only means "not known yet".
    #[must_use]
    pub fn is_end(&self) -> bool {
        self.version > 0 && self.voters.is_empty()
    }

    /// Whether this configuration may directly follow `before`: it removes at most one voter and adds at most one, or
    /// changes only `phase_2`, or ends the group.
    #[must_use]
    pub fn follows(&self, before: &Self) -> bool {
        let removed = before.voters.iter().filter(|voter| !self.voters.contains(voter)).count();
        let added = self.voters.iter().filter(|voter| !before.voters.contains(voter)).count();
        let one_change = if self.phase_2 == before.phase_2 { removed <= 1 && added <= 1 } else { removed + added == 0 };
        self.version == before.version + 1 && (self.voters.is_empty() || one_change)
    }

    /// How many of the voters are witnesses.
    #[must_use]
    pub fn witnesses(&self) -> usize {
        self.voters.iter().filter(|voter| voter.is_witness()).count()
    }

    /// The voter on a node.
    #[must_use]
    pub fn voter_on(&self, node: u64) -> Option<&Voter> {
        self.voters.iter().find(|voter| voter.node == node)
    }

    /// The member id of a replica, if it is a voter.
    #[must_use]
    pub fn member_of(&self, replica: ReplicaId) -> Option<MemberId> {
        self.voters.iter().find(|voter| voter.replica == replica).map(|voter| voter.member)
    }

    /// The voter with this member id.
    #[must_use]
    pub fn voter(&self, member: MemberId) -> Option<&Voter> {
        self.voters.iter().find(|voter| voter.member == member)
    }

    /// Whether the configuration is valid: at most [`VOTERS_MAX`] voters; unique member ids, nodes and replicas; all
    /// ids below `next_member`; and a phase-2 quorum that the voters can reach but witnesses alone cannot.
    #[must_use]
    pub fn is_legal(&self) -> bool {
        let voters = &self.voters;
        // This check comes first, because `quorums` panics if `phase_2` exceeds the number of voters.
        if voters.len() > VOTERS_MAX || usize::from(self.phase_2) > voters.len() {
            return false;
        }
        if self.next_member > MemberId::LEARNERS {
            return false;
        }
        for (index, voter) in voters.iter().enumerate() {
            let is_duplicate = voters[..index].iter().any(|earlier| {
                earlier.member == voter.member || earlier.node == voter.node || earlier.replica == voter.replica
            });
            if is_duplicate || voter.member >= MemberId(self.next_member) {
                return false;
            }
        }
        // Every phase-2 quorum must include a voter that stores the payload.
        voters.is_empty() || self.witnesses() < self.quorums().phase_2
    }
}

/// The current configuration's member ids and quorums, precomputed for this replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Electorate {
    /// This replica's member id; `None` for a learner.
    pub(crate) me: Option<MemberId>,
    pub(crate) voters: MemberIds,
    /// A bit for each position in `voters` that is a witness.
    witnesses: u16,
    pub(crate) quorums: Quorums,
    /// See [`Replica::revision`](crate::Replica::revision).
    pub(crate) revision: u64,
}

/// The voters' member ids. Inline, because every event reads them.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct MemberIds {
    ids: [MemberId; VOTERS_MAX],
    len: u8,
}

impl core::ops::Deref for MemberIds {
    type Target = [MemberId];

    #[inline]
    fn deref(&self) -> &[MemberId] {
        &self.ids[..self.len.into()]
    }
}

const _: () = assert!(VOTERS_MAX <= u16::BITS as usize);

impl Electorate {
    pub(crate) fn new(configuration: &Configuration, replica: ReplicaId) -> Self {
        let mut voters = MemberIds::default();
        let mut witnesses = 0;
        for voter in &configuration.voters {
            voters.ids[usize::from(voters.len)] = voter.member;
            if voter.is_witness() {
                witnesses |= 1 << voters.len;
            }
            voters.len += 1;
        }
        // The initial configuration has version 0, as an unknown one does, but must have a higher revision.
        let is_known = *configuration != Configuration::default();
        let revision = if is_known { configuration.version.wrapping_add(1) } else { 0 };
        Self { me: configuration.member_of(replica), voters, witnesses, revision, quorums: configuration.quorums() }
    }

    pub(crate) fn has_witnesses(&self) -> bool {
        self.witnesses != 0
    }

    /// This replica's member id. Panics for a learner.
    pub(crate) fn own(&self) -> MemberId {
        self.me.expect("only a voter gets here")
    }

    #[inline]
    pub(crate) fn is_voter(&self, member: MemberId) -> bool {
        self.voters.contains(&member)
    }

    #[inline]
    pub(crate) fn own_index(&self) -> usize {
        self.index_of(self.own())
    }

    pub(crate) fn is_witness(&self, member: MemberId) -> bool {
        self.is_voter(member) && self.witnesses & (1 << self.index_of(member)) != 0
    }

    /// The next voter after `member`, cyclically, that stores payloads and is not this replica.
    pub(crate) fn next_full_voter(&self, member: MemberId) -> Option<MemberId> {
        let start = self.voters.iter().position(|voter| *voter == member).unwrap_or(0);
        let count = self.voters.len();
        let mut others = (1..=count).map(|step| self.voters[(start + step) % count]);
        others.find(|voter| Some(*voter) != self.me && !self.is_witness(*voter))
    }

    #[inline]
    pub(crate) fn index_of(&self, member: MemberId) -> usize {
        self.voters.iter().position(|voter| *voter == member).expect("only voters are looked up")
    }

    /// The voters other than this replica.
    pub(crate) fn peers(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.voters.iter().copied().filter(|voter| Some(*voter) != self.me)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_voter_gets_a_number_of_its_own() {
        let genesis = Configuration::genesis([(10, ReplicaId(1)), (20, ReplicaId(2)), (30, ReplicaId(3))]);
        assert!(genesis.is_legal());
        let next = genesis.replace(20, ReplicaId(9)).unwrap();
        assert!(next.is_legal());
        assert_eq!((next.version, next.next_member), (1, 5));
        assert_eq!(next.member_of(ReplicaId(9)), Some(MemberId(4)));
        assert_eq!((next.member_of(ReplicaId(2)), next.voter(MemberId(2))), (None, None));
        assert_eq!(next.replace(20, ReplicaId(9)), None, "it votes already");
        assert_eq!(next.replace(40, ReplicaId(8)), None, "no voter lives there");
        let other = next.exchange(20, 40, ReplicaId(8)).unwrap();
        assert!(other.is_legal() && other.follows(&next) && other.voter_on(20).is_none());
        assert_eq!(other.voter_on(40).unwrap().replica, ReplicaId(8));
        assert_eq!(next.exchange(20, 10, ReplicaId(8)), None, "a voter lives there");
    }

    #[test]
    fn voters_come_and_go_one_at_a_time() {
        let genesis = Configuration::genesis([(10, ReplicaId(1)), (20, ReplicaId(2))]);
        let three = genesis.add(30, ReplicaId(3)).unwrap();
        assert!(three.is_legal() && three.follows(&genesis));
        assert_eq!(three.voter_on(30).unwrap().member, MemberId(3));
        assert_eq!(three.add(30, ReplicaId(4)), None, "a voter lives there");
        assert_eq!(three.add(40, ReplicaId(3)), None, "it votes elsewhere");
        let two = three.remove(10).unwrap();
        assert!(two.is_legal() && two.follows(&three) && !two.follows(&genesis));
        assert_eq!(two.remove(10), None, "no voter lives there");
        let back = two.add(10, ReplicaId(1)).unwrap();
        assert_eq!(back.voter_on(10).unwrap().member, MemberId(4), "a number is never used again");
        let one = two.remove(20).unwrap();
        assert_eq!(one.remove(30), None, "the last one stays");
    }

    fn of(voters: u64) -> Configuration {
        Configuration::genesis((1..=voters).map(|node| (node, ReplicaId(u128::from(node)))))
    }

    /// Any two quorums of these sizes have a voter in common, whatever was set.
    #[test]
    fn flexible_quorums_intersect() {
        for voters in 1..=VOTERS_MAX as u64 {
            for phase_2 in 0..=voters as u16 {
                let Quorums { phase_1, phase_2: chooses } = of(voters).with_phase_2(phase_2).unwrap().quorums();
                assert!(phase_1 + chooses > voters as usize, "{voters} voters, {phase_2}");
                assert!((1..=voters as usize).contains(&phase_1) && (1..=voters as usize).contains(&chooses));
            }
            assert_eq!(of(voters).with_phase_2(voters as u16 + 1), None);
        }
    }

    #[test]
    fn quorums_of_a_size_stay_legal_when_voters_come_and_go() {
        let five = of(5).resize(4).unwrap();
        assert!(five.follows(&of(5)) && five.is_legal());
        assert_eq!(five.quorums(), Quorums { phase_1: 2, phase_2: 4 });
        let four = five.remove(3).unwrap();
        assert_eq!(four.quorums(), Quorums { phase_1: 1, phase_2: 4 });
        assert_eq!(four.remove(2), None, "three cannot be four");
        let back = four.add(3, ReplicaId(9)).unwrap();
        assert_eq!(back.quorums(), five.quorums());
        assert_eq!(back.replace(2, ReplicaId(8)).unwrap().quorums(), five.quorums());
        assert_eq!(back.resize(6), None);
        let both = Configuration { version: 1, ..four.clone() };
        assert!(!both.follows(&of(5)), "one at a time");
        let majority = back.resize(0).unwrap();
        assert_eq!(majority.quorums(), Quorums { phase_1: 3, phase_2: 3 });
        assert_eq!(majority.remove(1).unwrap().quorums(), Quorums { phase_1: 3, phase_2: 3 });
        assert!(back.end().is_legal(), "nobody chooses behind the end");
    }

    #[test]
    fn the_end_follows_any_configuration_and_nothing_follows_it() {
        let genesis = Configuration::genesis([(10, ReplicaId(1)), (20, ReplicaId(2)), (30, ReplicaId(3))]);
        let end = genesis.end();
        assert!(end.is_legal() && end.follows(&genesis) && end.is_end());
        assert!(!genesis.is_end() && !Configuration::default().is_end());
        assert_eq!(
            (end.add(10, ReplicaId(9)).map(|next| next.is_end()), end.replace(10, ReplicaId(9))),
            (Some(false), None)
        );
    }

    #[test]
    fn a_configuration_that_names_one_twice_is_not_legal() {
        let voter = |member, node, replica| Voter { member: MemberId(member), node, replica: ReplicaId(replica) };
        let of = |voters| Configuration { version: 1, next_member: 9, phase_2: 0, voters };
        assert!(of(alloc::vec![voter(1, 1, 1), voter(2, 2, 2)]).is_legal());
        for other in [voter(1, 2, 2), voter(2, 1, 2), voter(2, 2, 1), voter(9, 2, 2)] {
            assert!(!of(alloc::vec![voter(1, 1, 1), other]).is_legal(), "{other:?}");
        }
    }
}

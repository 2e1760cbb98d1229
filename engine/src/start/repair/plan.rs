//! The repair plan for one group: a pure function of the survivors' logs.
//!
//! The plan loses as little as possible. Slots that any survivor knows to be chosen stay chosen. Later votes are
//! adopted as a new leader would adopt them: for each slot the value with the highest ballot, stopping at the first gap
//! or after a configuration. All adopted values are treated as chosen, because the lost voters may have acknowledged
//! them.
//!
//! A forced configuration, newer than any that the survivors know, then makes this node's new replica the only voter.
//! Its ballot is far above all their promises, so that epochs never decrease.

use synod_core::{Ballot, Body, Configuration, MemberId, ReplicaId, Slot, Value, Voter};

/// How many rounds the repair's ballot skips. The lost voters may have promised higher ballots than the surviving nodes
/// know, and users identify epochs by their ballots.
const ROUNDS_SKIPPED: u64 = 1 << 20;

/// The replica id of the log that is [merged](super::merge) from all survivors' WALs.
pub(crate) const MERGED: ReplicaId = ReplicaId(u128::MAX);

/// One surviving node's Paxos state for a group.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaState<P> {
    pub(crate) replica: ReplicaId,
    /// The WAL shows no sign of damage or of a lost tail.
    pub(crate) sound: bool,
    /// The highest promised ballot.
    pub(crate) promised: Ballot,
    /// The last configuration known to be chosen, or the initial one; without voters if none is known.
    pub(crate) configuration: Configuration,
    /// The last trimmed slot. Only the effects of trimmed slots are known.
    pub(crate) gone: Slot,
    /// The end of the chosen prefix that this survivor holds.
    pub(crate) chosen: Slot,
    /// The highest commit index learned from other nodes; at least `chosen`.
    pub(crate) told: Slot,
    /// The accepted values from slot `chosen` + 1 on.
    pub(crate) accepted: Vec<(Ballot, Value<P>)>,
}

impl<P> ReplicaState<P> {
    /// The last slot that has a value.
    pub(crate) fn last(&self) -> Slot {
        Slot(self.chosen.0 + self.accepted.len() as u64)
    }

    fn accepted_in(&self, slot: Slot) -> Option<&(Ballot, Value<P>)> {
        self.accepted.get(usize::try_from(slot.0.checked_sub(self.chosen.0 + 1)?).ok()?)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Plan<P> {
    /// The position in the evidence of the log that is used up to its chosen prefix.
    pub(crate) base: usize,
    /// The Paxos values after the chosen prefix of `base` that are treated as chosen, one per slot.
    pub(crate) kept: Vec<Value<P>>,
    /// How many votes are dropped, because they are for other values or for slots after a configuration.
    pub(crate) dropped: usize,
    /// How many slots are lost: chosen according to a survivor, but held by none.
    pub(crate) lost: u64,
    /// The last configuration that the survivors know to be chosen.
    pub(crate) before: Configuration,
    /// The new configuration.
    pub(crate) forced: Configuration,
    /// The ballot of `forced`, and the promise of its voter.
    pub(crate) ballot: Ballot,
    /// Whether the first surviving node, which becomes the only voter, was a voter before.
    pub(crate) voted: bool,
    /// Whether the survivors can still elect a leader and choose values, so that the group needs no repair.
    pub(crate) quorum: bool,
    /// Whether the survivors form a phase-1 quorum, so that together they hold every acknowledged entry.
    pub(crate) whole: bool,
}

/// Plans one group's repair. The first survivor in `evidence` is on `node`, and `replica` is the group's new replica
/// id.
///
/// # Panics
/// If there are no survivors.
pub(crate) fn plan<P: Clone>(evidence: &[ReplicaState<P>], node: u64, replica: ReplicaId) -> Plan<P> {
    assert!(!evidence.is_empty(), "a repair begins with what is left");
    // Ties go to the log that reaches back furthest, then to the first survivor.
    let base = (0..evidence.len())
        .min_by_key(|at| (u64::MAX - evidence[*at].chosen.0, evidence[*at].gone.0))
        .expect("there is one");
    let before = newest(evidence.iter().map(|state| &state.configuration));
    let votes = |state: &ReplicaState<P>| before.member_of(state.replica).is_some();

    // Only the votes of current voters count. The merged log has those that damage hides.
    let voters: Vec<&ReplicaState<P>> =
        evidence.iter().filter(|state| votes(state) || state.replica == MERGED).collect();
    let first = evidence[base].chosen.next();
    let mut kept: Vec<Value<P>> = Vec::new();
    let mut slot = first;
    let mut stopped = false;
    while !stopped && let Some((_, value)) = highest(&voters, slot) {
        stopped = matches!(value.body, Body::Configuration(_));
        kept.push(value.clone());
        slot = slot.next();
    }
    let last = Slot(slot.0 - 1);
    let is_kept = |slot: Slot, value: &Value<P>| {
        slot.0.checked_sub(first.0).and_then(|at| kept.get(at as usize)).is_some_and(|kept| kept.origin == value.origin)
    };
    let dropped = voters
        .iter()
        .filter(|state| votes(state))
        .flat_map(|state| (state.chosen.0 + 1..).map(Slot).zip(&state.accepted));
    let dropped = dropped.filter(|(slot, (_, value))| *slot >= first && !is_kept(*slot, value)).count();
    let lost = evidence.iter().map(|state| state.told).max().unwrap_or_default().0.saturating_sub(last.0);

    let last_configuration = newest([&before].into_iter().chain(kept.iter().filter_map(configuration_of)));
    let rounds = evidence.iter().flat_map(|state| {
        let values = state.accepted.iter().flat_map(|(ballot, value)| [*ballot, value.origin]);
        values.chain([state.promised]).map(|ballot| ballot.round())
    });
    let round = (rounds.max().unwrap_or(0) + ROUNDS_SKIPPED).min(Ballot::ROUND_MAX);
    // If member ids are exhausted, reuse one: the higher round keeps ballots unique.
    let next = last_configuration.next_member;
    let member = if (1..MemberId::LEARNERS).contains(&next) { MemberId(next) } else { MemberId(1) };
    let forced = Configuration {
        version: last_configuration.version + 1,
        next_member: member.0 + 1,
        phase_2: 0,
        voters: vec![Voter { member, node, replica }],
    };
    let sound = voters.iter().filter(|state| state.sound).count();
    Plan {
        base,
        dropped,
        lost,
        ballot: Ballot::new(round, member),
        forced,
        voted: votes(&evidence[0]),
        quorum: !before.voters.is_empty() && sound >= before.quorums().both(),
        whole: !before.voters.is_empty() && sound >= before.quorums().phase_1,
        kept,
        before,
    }
}

/// The configuration with the highest version. Configurations with the same version are identical.
fn newest<'a>(configurations: impl Iterator<Item = &'a Configuration>) -> Configuration {
    let mut newest = Configuration::default();
    for next in configurations {
        if newest.voters.is_empty() || next.version > newest.version {
            newest = next.clone();
        }
    }
    newest
}

fn configuration_of<P>(value: &Value<P>) -> Option<&Configuration> {
    match &value.body {
        Body::Configuration(configuration) => Some(configuration),
        _ => None,
    }
}

/// The vote for a slot at the highest ballot.
fn highest<'a, P>(voters: &[&'a ReplicaState<P>], slot: Slot) -> Option<&'a (Ballot, Value<P>)> {
    voters.iter().filter_map(|state| state.accepted_in(slot)).max_by_key(|(ballot, _)| *ballot)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ballot(round: u64) -> Ballot {
        Ballot::new(round, MemberId(1))
    }

    fn batch(round: u64, payload: u32) -> Value<u32> {
        Value { origin: ballot(round), body: Body::Batch(payload) }
    }

    fn genesis() -> Configuration {
        Configuration::genesis([(1, ReplicaId(1)), (2, ReplicaId(2)), (3, ReplicaId(3))])
    }

    /// A survivor with a chosen prefix and later votes.
    fn evidence(replica: u128, chosen: u64, accepted: &[(u64, Value<u32>)]) -> ReplicaState<u32> {
        ReplicaState {
            replica: ReplicaId(replica),
            sound: true,
            promised: ballot(9),
            configuration: genesis(),
            gone: Slot::ZERO,
            chosen: Slot(chosen),
            told: Slot(chosen),
            accepted: accepted.iter().map(|(round, value)| (ballot(*round), value.clone())).collect(),
        }
    }

    fn plan(evidence: &[ReplicaState<u32>]) -> Plan<u32> {
        super::plan(evidence, 2, ReplicaId(99))
    }

    #[test]
    fn what_is_accepted_is_kept_and_this_replica_alone_votes() {
        let got = plan(&[evidence(2, 4, &[(3, batch(3, 5)), (3, batch(3, 6))])]);
        assert_eq!(got.kept, [batch(3, 5), batch(3, 6)]);
        assert_eq!((got.base, got.dropped, got.lost, got.voted, got.quorum), (0, 0, 0, true, false));
        assert_eq!(got.before, genesis());
        assert!(got.forced.is_legal());
        assert_eq!((got.forced.version, got.forced.next_member), (1, 5));
        assert_eq!(got.forced.voters, [Voter { member: MemberId(4), node: 2, replica: ReplicaId(99) }]);
    }

    /// Also above those that a value names as its origin: a damaged log may have forgotten a promise.
    #[test]
    fn the_new_ballot_is_above_all_that_survivors_know() {
        let mut of = evidence(2, 0, &[(30, batch(20, 1))]);
        of.promised = ballot(10);
        assert!(plan(&[of.clone()]).ballot > ballot(30));
        of.promised = ballot(40);
        assert!(plan(&[of.clone()]).ballot > ballot(40));
        of.promised = ballot(Ballot::ROUND_MAX);
        assert_eq!(plan(&[of]).ballot.round(), Ballot::ROUND_MAX);
    }

    #[test]
    fn of_several_survivors_the_chosen_and_then_the_highest_ballot_count() {
        let one = evidence(2, 1, &[(3, batch(3, 20)), (3, batch(3, 30)), (3, batch(3, 40)), (3, batch(3, 50))]);
        let two = evidence(3, 2, &[(5, batch(5, 31)), (2, batch(2, 41))]);
        let got = plan(&[one, two]);
        assert_eq!(got.base, 1);
        assert_eq!(got.kept, [batch(5, 31), batch(3, 40), batch(3, 50)]);
        // The value that one of them holds in slot 2 is chosen, so it does not count as dropped.
        assert_eq!(got.dropped, 2);
    }

    #[test]
    fn nothing_is_kept_behind_a_configuration_and_its_version_is_passed() {
        let next = genesis().replace(3, ReplicaId(7)).unwrap();
        let change = Value { origin: ballot(3), body: Body::Configuration(Box::new(next)) };
        let got = plan(&[evidence(2, 1, &[(3, change.clone()), (2, batch(2, 9))])]);
        assert_eq!((got.kept, got.dropped), (vec![change], 1));
        assert_eq!((got.forced.version, got.forced.voters[0].member), (2, MemberId(5)));
    }

    #[test]
    fn what_was_chosen_and_is_nowhere_is_told() {
        let mut of = evidence(2, 4, &[(3, batch(3, 5))]);
        of.told = Slot(9);
        assert_eq!(plan(&[of]).lost, 4);
    }

    /// Such a replica has never accepted anything, or its votes were overruled long ago.
    #[test]
    fn one_without_a_vote_only_says_what_is_chosen() {
        let votes = evidence(2, 1, &[(3, batch(3, 2))]);
        let learner = evidence(8, 1, &[(7, batch(7, 3))]);
        let got = plan(&[votes.clone(), learner.clone()]);
        assert_eq!((got.kept, got.voted), (vec![batch(3, 2)], true));
        let got = plan(&[learner, votes]);
        assert_eq!((got.kept, got.voted), (vec![batch(3, 2)], false));
        let longer = evidence(8, 5, &[]);
        let got = plan(&[evidence(2, 1, &[(3, batch(3, 2))]), longer]);
        assert_eq!((got.base, got.kept, got.dropped), (1, vec![], 0));
    }

    #[test]
    fn a_quorum_of_sound_survivors_needs_no_repair() {
        let (two, mut three) = (evidence(2, 1, &[]), evidence(3, 1, &[]));
        assert!(plan(&[two.clone(), three.clone()]).quorum);
        three.sound = false;
        assert!(!plan(&[two, three]).quorum);
    }

    /// If all voters must choose a value, one survivor has everything acknowledged but cannot go on alone; if one suffices,
    /// even two may miss some.
    #[test]
    fn survivors_are_counted_by_the_quorums_of_their_group() {
        let plan_with = |phase_2| {
            let of = |node| {
                let configuration = genesis().with_phase_2(phase_2).unwrap();
                ReplicaState { configuration, ..evidence(node, 1, &[]) }
            };
            let (one, two) = (plan(&[of(2)]), plan(&[of(2), of(3)]));
            [(one.quorum, one.whole), (two.quorum, two.whole)]
        };
        assert_eq!(plan_with(0), [(false, false), (true, true)]);
        assert_eq!(plan_with(3), [(false, true), (false, true)]);
        assert_eq!(plan_with(1), [(false, false), (false, false)]);
    }

    #[test]
    fn the_newest_configuration_says_who_votes() {
        let mut newer = evidence(2, 9, &[]);
        newer.configuration = genesis().remove(3).unwrap();
        let removed = evidence(3, 4, &[(8, batch(8, 5))]);
        let got = plan(&[removed, newer]);
        assert_eq!((got.base, got.voted, got.before.version, got.kept), (1, false, 1, vec![]));
        assert_eq!(got.forced.version, 2);
    }

    #[test]
    fn a_replica_that_never_knew_who_votes_has_no_vote() {
        let mut of = evidence(2, 0, &[]);
        of.configuration = Configuration::default();
        let got = plan(&[of]);
        assert_eq!((got.voted, got.quorum), (false, false));
        assert!(got.forced.is_legal());
        assert_eq!(got.forced.voters[0].member, MemberId(1));
    }

    #[test]
    fn of_equal_survivors_the_one_with_more_of_the_log_is_taken() {
        let mut short = evidence(2, 4, &[]);
        short.gone = Slot(3);
        assert_eq!(plan(&[short, evidence(3, 4, &[])]).base, 1);
    }
}

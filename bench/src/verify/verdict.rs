//! Checks the replicas for lost, duplicated and reordered entries after a benchmark run.
//!
//! Invariants: a fault is counted once per entry, not once per replica; the details have a bounded size.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Acknowledged, Observer, Order};
use crate::format::thousands;
use crate::runs::RunSet;

/// The most lines that describe violations in a [`Verdict`].
pub const DETAILS_MAX: usize = 32;

/// Everything known about one group after the run.
#[derive(Debug, Clone)]
pub struct GroupEvidence<'a> {
    /// The group.
    pub group: u64,
    /// The proposal outcomes that the load generator received.
    pub acknowledged: &'a Acknowledged,
    /// Each replica's applied entries.
    pub replicas: Vec<ReplicaEvidence<'a>>,
}

/// One replica's applied entries in one group.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaEvidence<'a> {
    /// The replica's node id.
    pub node: u64,
    /// The state machine's record of the applied entries.
    pub observer: &'a Observer,
    /// If the record lacks entries that were trimmed before they could be read: the acknowledged ones among them.
    pub trimmed: Option<&'a Acknowledged>,
    /// The engine's own count of applied entries: the index of the last one.
    pub applied: u64,
    /// The last applied slot.
    pub slot: u64,
    /// The engine's running checksum over the slots up to that one.
    pub chain: u32,
}

/// The result of verifying a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Entries acknowledged to the load generator.
    pub acked: u64,
    /// Entries of unknown outcome; each may be applied once or not at all.
    pub unknown: u64,
    /// Entries of unknown outcome that were applied.
    pub unknown_applied: u64,
    /// Acknowledged entries that at least one replica lacks.
    pub lost: u64,
    /// Entries applied more than once, on the replica with the most duplicates.
    pub duplicated: u64,
    /// Entries applied after a later entry from the same producer, on the replica with the most of them; or those that
    /// break [`Order::RealTime`].
    pub reordered: u64,
    /// Applied entries that were never proposed, or were rejected.
    pub alien: u64,
    /// Entries that were acknowledged twice.
    pub acked_twice: u64,
    /// Entries that could not be verified, because a replica's record of applied entries was full.
    pub untracked: u64,
    /// Whether all replicas of each group responded and have the same entries.
    pub replicas_agree: bool,
    /// Descriptions of the violations, at most [`DETAILS_MAX`] lines.
    pub details: Vec<String>,
}

impl Verdict {
    /// Whether verification passed.
    #[must_use]
    pub const fn is_clean(&self) -> bool {
        self.replicas_agree
            && self.lost == 0
            && self.duplicated == 0
            && self.reordered == 0
            && self.alien == 0
            && self.acked_twice == 0
            && self.untracked == 0
    }
}

/// Verifies all groups, each of which should have `replicas` replicas if that is given.
#[must_use]
pub fn verdict(groups: &[GroupEvidence<'_>], replicas: impl Into<Option<usize>>) -> Verdict {
    let (mut judge, replicas) = (VerdictBuilder::new(), replicas.into());
    for group in groups {
        judge.agreement(group, replicas.unwrap_or(group.replicas.len()));
        judge.lengths(group);
        judge.counts(group);
        judge.entries(group);
    }
    judge.close()
}

/// Accumulates the verification results, group by group.
struct VerdictBuilder {
    verdict: Verdict,
    details_dropped: u64,
}

impl VerdictBuilder {
    const fn new() -> Self {
        let verdict = Verdict {
            acked: 0,
            unknown: 0,
            unknown_applied: 0,
            lost: 0,
            duplicated: 0,
            reordered: 0,
            alien: 0,
            acked_twice: 0,
            untracked: 0,
            replicas_agree: true,
            details: Vec::new(),
        };
        Self { verdict, details_dropped: 0 }
    }

    fn close(mut self) -> Verdict {
        if 0 < self.details_dropped {
            let line = format!("and {} more", thousands(self.details_dropped));
            self.verdict.details.push(line);
        }
        assert!(self.verdict.details.len() <= DETAILS_MAX, "the last line is kept free for the count");
        self.verdict
    }

    fn detail(&mut self, line: String) {
        if self.verdict.details.len() + 1 < DETAILS_MAX {
            self.verdict.details.push(line);
        } else {
            self.details_dropped += 1;
        }
    }

    /// Checks that all replicas are present and have the same entries.
    fn agreement(&mut self, group: &GroupEvidence<'_>, replicas: usize) {
        if group.replicas.len() != replicas {
            self.verdict.replicas_agree = false;
            self.detail(format!(
                "group {}: {} of {replicas} replicas could be examined",
                group.group,
                group.replicas.len()
            ));
        }
        let Some((first, others)) = group.replicas.split_first() else {
            return;
        };
        for other in others {
            let facts = [
                ("entries", first.observer.entries(), other.observer.entries()),
                ("checksum of entries", first.observer.crc().into(), other.observer.crc().into()),
                ("applied index", first.applied, other.applied),
                ("chained checksum", first.chain.into(), other.chain.into()),
            ];
            // The records of two replicas are comparable only if both are complete.
            let skipped = if first.trimmed.or(other.trimmed).is_some() { 2 } else { 0 };
            // An election between the replicas' reports adds a slot without entries, which changes the chain.
            let count = facts.len() - usize::from(first.slot != other.slot);
            for (fact, left, right) in
                facts.into_iter().take(count).skip(skipped).filter(|(_, left, right)| left != right)
            {
                self.verdict.replicas_agree = false;
                let (a, b) = (first.node, other.node);
                self.detail(if fact.contains("checksum") {
                    format!("group {}: {fact} {left:08x} on node {a}, {right:08x} on node {b}", group.group)
                } else {
                    format!("group {}: {fact} {left} on node {a}, {right} on node {b}", group.group)
                });
            }
        }
    }

    /// Checks the length of each log that was not read in full: trimmed entries can only be counted.
    fn lengths(&mut self, group: &GroupEvidence<'_>) {
        let least = group.acknowledged.acknowledged_count();
        let most = least + group.acknowledged.unknown_count();
        let mut unread = group.replicas.iter().filter(|replica| replica.trimmed.is_some());
        if let Some(ReplicaEvidence { node, applied, .. }) = unread.find(|one| !(least..=most).contains(&one.applied)) {
            self.verdict.untracked += least.saturating_sub(*applied) + applied.saturating_sub(most);
            self.detail(format!("group {}: node {node} has {applied} entries, not {least} to {most}", group.group));
        }
    }

    /// Adds the violations that the replicas and the load generator counted themselves.
    fn counts(&mut self, group: &GroupEvidence<'_>) {
        let most = |count: fn(&Observer) -> u64| group.replicas.iter().map(|r| count(r.observer)).max().unwrap_or(0);
        let duplicates = most(Observer::duplicates);
        let (reorderings, reordered) = match group.acknowledged.order() {
            Order::Sequence => (
                most(|observer| observer.reorderings() - observer.duplicates()),
                "applied behind a later one of their producer",
            ),
            Order::RealTime { violations } => (violations, "placed before one that was acknowledged before their call"),
        };
        let malformed = most(Observer::malformed);
        let untracked = most(Observer::untracked);
        let acked_twice = group.acknowledged.producers().values().map(|outcomes| outcomes.repeated).sum();
        for (count, what) in [
            (duplicates, "applied again"),
            (reorderings, reordered),
            (malformed, "without a stamp of this load"),
            (untracked, "too scattered to be verified"),
            (acked_twice, "acknowledged twice"),
        ] {
            if 0 < count {
                self.detail(format!("group {}: entries {what}: {}", group.group, thousands(count)));
            }
        }
        self.verdict.duplicated += duplicates;
        self.verdict.reordered += reorderings;
        self.verdict.alien += malformed;
        self.verdict.untracked += untracked;
        self.verdict.acked_twice += acked_twice;
    }

    /// Compares the proposals' outcomes with the applied entries, per producer.
    fn entries(&mut self, group: &GroupEvidence<'_>) {
        self.verdict.acked += group.acknowledged.acknowledged_count();
        self.verdict.unknown += group.acknowledged.unknown_count();
        let nothing = RunSet::new();
        let mut lost: BTreeMap<u64, RunSet> = BTreeMap::new();
        let mut alien: BTreeMap<u64, RunSet> = BTreeMap::new();
        let mut unknown: BTreeMap<u64, RunSet> = BTreeMap::new();
        let add_to = |into: &mut BTreeMap<u64, RunSet>, producer: u64, found: RunSet| {
            if !found.is_empty() {
                let all = into.entry(producer).or_default();
                *all = all.union(&found);
            }
        };
        for replica in &group.replicas {
            let present: BTreeMap<u64, &RunSet> =
                replica.observer.producers().iter().map(|log| (log.producer, &log.runs)).collect();
            for (&producer, outcomes) in group.acknowledged.producers() {
                let there = present.get(&producer).copied().unwrap_or(&nothing);
                let trimmed = replica.trimmed.and_then(|trimmed| trimmed.producers().get(&producer));
                let trimmed = trimmed.map_or(&nothing, |trimmed| &trimmed.acknowledged);
                let missing = outcomes.acknowledged.difference(there).difference(trimmed);
                if !missing.is_empty() {
                    self.detail(describe("lacks acknowledged", group.group, replica.node, producer, &missing));
                }
                add_to(&mut lost, producer, missing);
                let never = outcomes.unknown.difference(there);
                add_to(&mut unknown, producer, outcomes.unknown.difference(&never));
            }
            for (&producer, &there) in &present {
                let strange = match group.acknowledged.producers().get(&producer) {
                    Some(outcomes) => there.difference(&outcomes.acknowledged).difference(&outcomes.unknown),
                    None => there.clone(),
                };
                if !strange.is_empty() {
                    self.detail(describe(
                        "holds never proposed or refused",
                        group.group,
                        replica.node,
                        producer,
                        &strange,
                    ));
                }
                add_to(&mut alien, producer, strange);
            }
        }
        let total = |sets: BTreeMap<u64, RunSet>| sets.values().map(RunSet::count).fold(0, u64::saturating_add);
        self.verdict.lost += total(lost);
        self.verdict.unknown_applied += total(unknown);
        self.verdict.alien = self.verdict.alien.saturating_add(total(alien));
    }
}

/// Describes a violation on one replica, listing only the first few ranges of affected sequence numbers.
fn describe(what: &str, group: u64, node: u64, producer: u64, set: &RunSet) -> String {
    const SHOWN: usize = 3;
    let shown: Vec<_> = set.runs().iter().take(SHOWN).map(ToString::to_string).collect();
    let more = if SHOWN < set.runs().len() { ", ..." } else { "" };
    format!(
        "group {group}: node {node} {what} entries: {} of producer {producer}: {}{more}",
        thousands(set.count()),
        shown.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::Stamp;

    /// A log as (producer, sequence) pairs; sequence 0 makes a malformed entry.
    fn replica(stamps: &[(u64, u64)]) -> Observer {
        let mut observer = Observer::new();
        for &(producer, sequence) in stamps {
            let mut entry = [0; 16];
            Stamp { producer, sequence }.write(&mut entry);
            observer.apply_batch([entry.as_slice()]);
        }
        observer
    }

    /// Producer 1 had 1..=3 acknowledged, 4 refused, and 5..=6 left unknown.
    fn outcomes() -> Acknowledged {
        let mut outcomes = Acknowledged::new();
        outcomes.acknowledge(1, 1, 3);
        outcomes.unknown(1, 5, 2);
        outcomes
    }

    fn judge(outcomes: &Acknowledged, logs: &[&[(u64, u64)]]) -> Verdict {
        let observers: Vec<_> = logs.iter().map(|log| replica(log)).collect();
        let replicas = observers.iter().zip(1..).map(|(observer, node)| ReplicaEvidence {
            node,
            observer,
            trimmed: None,
            applied: observer.entries(),
            slot: 7,
            chain: 5,
        });
        verdict(&[GroupEvidence { group: 0, acknowledged: outcomes, replicas: replicas.collect() }], 3)
    }

    const GOOD: &[(u64, u64)] = &[(1, 1), (1, 2), (1, 3), (1, 5)];

    #[test]
    fn a_clean_run() {
        let verdict = judge(&outcomes(), &[GOOD; 3]);
        assert!(verdict.is_clean(), "{verdict:?}");
        assert_eq!((verdict.acked, verdict.unknown, verdict.unknown_applied), (3, 2, 1));
        assert_eq!(verdict.details, Vec::<String>::new());
    }

    #[test]
    fn concurrent_calls_are_judged_by_the_order_that_the_load_saw() {
        for violations in [0, 2] {
            let mut all = outcomes();
            all.absorb(&Acknowledged::with_order(Order::RealTime { violations }));
            let verdict = judge(&all, &[&[(1, 3), (1, 1), (1, 2)][..]; 3]);
            assert_eq!((verdict.reordered, verdict.is_clean()), (violations, violations == 0));
        }
    }

    #[test]
    fn each_violation_is_counted_once_and_named() {
        #[expect(clippy::type_complexity, reason = "a table reads best with its types in one place")]
        let table: [(&str, &[(u64, u64)], fn(&Verdict) -> u64, &str); 7] = [
            ("lost", &[(1, 1), (1, 3)], |v| v.lost, "lacks acknowledged entries: 1 of producer 1: 2"),
            ("duplicated", &[(1, 1), (1, 2), (1, 3), (1, 2)], |v| v.duplicated, "applied again: 1"),
            ("unknown twice", &[(1, 1), (1, 2), (1, 3), (1, 5), (1, 5)], |v| v.duplicated, "applied again: 1"),
            ("reordered", &[(1, 1), (1, 3), (1, 2)], |v| v.reordered, "behind a later one of their producer: 1"),
            ("refused", &[(1, 1), (1, 2), (1, 3), (1, 4)], |v| v.alien, "refused entries: 1 of producer 1: 4"),
            ("alien", &[(1, 1), (1, 2), (1, 3), (8, 1)], |v| v.alien, "refused entries: 1 of producer 8: 1"),
            ("malformed", &[(1, 1), (1, 2), (1, 3), (8, 0)], |v| v.alien, "without a stamp of this load: 1"),
        ];
        for (name, log, count, detail) in table {
            let verdict = judge(&outcomes(), &[log; 3]);
            assert!(!verdict.is_clean(), "{name}");
            assert!(verdict.replicas_agree, "{name}");
            assert_eq!(count(&verdict), 1, "{name}: {verdict:?}");
            let sum = verdict.lost + verdict.duplicated + verdict.reordered + verdict.alien;
            assert_eq!(sum, 1, "{name} counts as one fault only: {verdict:?}");
            assert!(verdict.details.iter().any(|line| line.contains(detail)), "{name}: {:?}", verdict.details);
        }
    }

    #[test]
    fn a_fault_of_one_replica_is_enough() {
        let verdict = judge(&outcomes(), &[GOOD, GOOD, &[(1, 1), (1, 2)]]);
        assert_eq!((verdict.lost, verdict.replicas_agree), (1, false));
        assert!(verdict.details.iter().any(|line| line.contains("node 3 lacks")), "{:?}", verdict.details);
    }

    #[test]
    fn what_nobody_applied_is_lost() {
        let verdict = judge(&outcomes(), &[[].as_slice(); 3]);
        assert_eq!((verdict.lost, verdict.unknown_applied, verdict.replicas_agree), (3, 0, true));
    }

    #[test]
    fn a_missing_replica_is_no_agreement() {
        let verdict = judge(&outcomes(), &[GOOD, GOOD]);
        assert!(!verdict.is_clean());
        assert!(verdict.details[0].contains("2 of 3 replicas"), "{:?}", verdict.details);
        assert!(!judge(&outcomes(), &[]).is_clean());
    }

    #[test]
    fn engines_that_disagree_are_found() {
        let (outcomes, observer) = (outcomes(), replica(GOOD));
        let at = |node, applied, chain| ReplicaEvidence {
            node,
            observer: &observer,
            trimmed: None,
            applied,
            slot: 7,
            chain,
        };
        for (odd, word) in [(at(3, 9, 5), "applied index 4 on node 1, 9 on node 3"), (at(3, 4, 6), "chained checksum")]
        {
            let replicas = vec![at(1, 4, 5), at(2, 4, 5), odd];
            let verdict = verdict(&[GroupEvidence { group: 2, acknowledged: &outcomes, replicas }], 3);
            assert!(!verdict.replicas_agree);
            assert!(verdict.details[0].contains(word), "{:?}", verdict.details);
        }
        let after_election = ReplicaEvidence { slot: 8, ..at(3, 4, 6) };
        let replicas = vec![at(1, 4, 5), at(2, 4, 5), after_election];
        assert!(verdict(&[GroupEvidence { group: 2, acknowledged: &outcomes, replicas }], 3).replicas_agree);
    }

    #[test]
    fn same_entries_in_another_order_are_no_agreement() {
        let mut outcomes = Acknowledged::new();
        outcomes.acknowledge(1, 1, 1);
        outcomes.acknowledge(2, 1, 1);
        let verdict = judge(&outcomes, &[&[(1, 1), (2, 1)], &[(1, 1), (2, 1)], &[(2, 1), (1, 1)]]);
        assert_eq!((verdict.lost, verdict.reordered, verdict.replicas_agree), (0, 0, false));
    }

    #[test]
    fn a_second_acknowledgement_is_a_fault() {
        let mut outcomes = outcomes();
        outcomes.acknowledge(1, 2, 1);
        let verdict = judge(&outcomes, &[GOOD; 3]);
        assert_eq!((verdict.acked_twice, verdict.is_clean()), (1, false));
    }

    #[test]
    fn only_trimmed_entries_may_be_missing_and_they_are_still_counted() {
        let (outcomes, whole, mut trimmed) = (outcomes(), replica(GOOD), Acknowledged::new());
        trimmed.acknowledge(1, 1, 1);
        let judge = |read: &[(u64, u64)], applied| {
            let part = replica(read);
            let replicas = [(1, &whole, None), (2, &part, Some(&trimmed))].map(|(node, observer, trimmed)| {
                ReplicaEvidence { node, observer, trimmed, applied, slot: 7, chain: 5 }
            });
            verdict(&[GroupEvidence { group: 1, acknowledged: &outcomes, replicas: replicas.into() }], None)
        };
        assert!(judge(&GOOD[1..], 4).is_clean());
        assert_eq!(judge(&GOOD[2..], 4).lost, 1);
        let too_long = judge(&GOOD[1..], 6);
        assert!(!too_long.is_clean() && too_long.details[0].contains("6 entries, not 3 to 5"), "{too_long:?}");
    }

    #[test]
    fn details_are_bounded() {
        let outcomes = Acknowledged::new();
        let log: Vec<_> = (0..500).map(|producer| (producer, 1)).collect();
        let verdict = judge(&outcomes, &[log.as_slice(); 3]);
        assert_eq!((verdict.alien, verdict.details.len()), (500, DETAILS_MAX));
        assert_eq!(verdict.details.last().unwrap(), "and 1,469 more");
    }
}

//! Each way in which the promise can be false, as one change to a healthy cluster. `tests/tools/status.rs` has real nodes.

use synod::client::{ClientError, NodeInfo};
use synod::error::Overload;
use synod::monitoring::ReplicaHealth;

use super::Obstacle::*;
use super::*;
use crate::status::LogStatus;
use crate::status::tests::{cluster, info};

const DIRECTORY: GroupId = catalog_group(0);

/// Three nodes that vote in two groups and a directory.
fn healthy() -> Snapshot {
    let survey = |groups: &[GroupId]| {
        let groups: Vec<_> = groups.iter().map(|group| GroupInfoV1 { votes: true, ..info(*group, 1, 3) }).collect();
        let nodes = (1..=3).map(|node| (node, Ok(NodeInfo { node, process: 0, groups: groups.clone() })));
        Survey { nodes: nodes.collect(), ..Survey::default() }
    };
    let mut health = ReplicaHealth::default();
    (health.voters, health.voters_available) = (3, 3);
    let held = LogStatus { health, ..LogStatus::default() };
    let logs = (1..=3).flat_map(|node| [1, 2, DIRECTORY].map(|group| ((node, group), held))).collect();
    Snapshot {
        survey: survey(&[1, 2]),
        directories: survey(&[DIRECTORY]),
        directory_count: 1,
        logs,
        ..Snapshot::default()
    }
}

fn replica(look: &mut Snapshot, node: NodeId, group: GroupId) -> &mut GroupInfoV1 {
    let survey = if group == DIRECTORY { &mut look.directories } else { &mut look.survey };
    let groups = &mut survey.nodes[node as usize - 1].1.as_mut().unwrap().groups;
    groups.iter_mut().find(|info| info.group == group).unwrap()
}

fn all(look: &mut Snapshot, group: GroupId, change: impl Fn(&mut GroupInfoV1)) {
    (1..=3).for_each(|node| change(replica(look, node, group)));
}

fn held(look: &mut Snapshot, node: NodeId, group: GroupId) -> &mut LogStatus {
    look.logs.get_mut(&(node, group)).unwrap()
}

fn health(look: &mut Snapshot, node: NodeId, group: GroupId) -> &mut ReplicaHealth {
    &mut held(look, node, group).health
}

fn after(change: impl FnOnce(&mut Snapshot)) -> Verdict {
    let mut look = healthy();
    change(&mut look);
    judge(&cluster(), &look, &healthy())
}

#[test]
fn every_node_and_every_voter_must_answer() {
    let down = || Err(ClientError::Failed("no".into()));
    assert_eq!(after(|_| ()), Ok(vec![]));
    assert_eq!(after(|look| look.survey.nodes[2].1 = down()), Err(Down(3)));
    assert_eq!(after(|look| look.silent = Some(2)), Err(Down(2)));
    let outside_the_file = |look: &mut Snapshot| {
        look.survey.nodes.push((4, down()));
        look.voters.insert(DIRECTORY, vec![1, 2, 4]);
    };
    assert_eq!(after(outside_the_file), Err(LostVoter(4, DIRECTORY)));
}

#[test]
fn every_voter_of_every_group_and_directory_must_be_able_to_take_over() {
    for group in [2, DIRECTORY] {
        assert_eq!(after(|look| all(look, group, |info| info.epoch = 0)), Err(NoLeader(group)));
        assert_eq!(after(|look| replica(look, 3, group).leader = 0), Err(KnowsNoLeader(3, group)));
        assert_eq!(after(|look| health(look, 3, group).stopping = true), Err(Stopping(3)));
        assert_eq!(after(|look| health(look, 3, group).catching_up = true), Err(CatchingUp(3, group)));
        assert_eq!(after(|look| replica(look, 2, group).applied_slot = 15), Err(Lags { node: 2, group, slots: 2 }));
        let unheard = Unheard { node: 3, group, available: 2, voters: 3 };
        assert_eq!(after(|look| health(look, 3, group).voters_available = 2), Err(unheard));
        for what in [Overload::Log, Overload::Disk, Overload::Index] {
            assert_eq!(after(|look| held(look, 2, group).refuses = Some((what, 1))), Err(NoRoom(2, group)));
        }
        let new_log: fn(&mut GroupInfoV1) = |info| info.votes = false;
        for change in [new_log, |info| info.configuration = 0] {
            let without_vote = |look: &mut Snapshot| {
                all(look, group, |info| info.configuration = 1);
                change(replica(look, 3, group));
                look.voters.insert(group, vec![1, 2, 3]);
            };
            assert_eq!(after(without_vote), Err(NoVote(3, group)));
        }
    }
    assert_eq!(after(|look| replica(look, 3, 1).chain = 5), Err(Differ(1, 3, 1)));
}

#[test]
fn a_busy_group_only_has_to_have_what_was_chosen_before() {
    assert_eq!(
        after(|look| (replica(look, 1, 1).chosen_slot, replica(look, 1, 1).applied_slot) = (30, 30)),
        Ok(vec![])
    );
}

#[test]
fn the_configuration_must_survive_unless_few_copies_were_asked_for() {
    for group in [2, DIRECTORY] {
        for (phases, to_elect) in [((3, 1), true), ((1, 3), false)] {
            let verdict = after(|look| all(look, group, |info| (info.phase_1, info.phase_2) = phases));
            assert_eq!(verdict, Err(QuorumOfAll { group, voters: 3, to_elect }));
        }
        let two_voters = |version| {
            after(|look| {
                all(look, group, |info| info.configuration = version);
                replica(look, 3, group).votes = false;
                // A learner's log stops nobody.
                held(look, 3, group).refuses = Some((Overload::Log, 1));
            })
        };
        assert_eq!(two_voters(0), Ok(vec![group]));
        assert_eq!(two_voters(1), Err(UnusedReplica { node: 3, group }));
    }
}

#[test]
fn a_restore_and_a_missing_copy_of_unarchived_entries_are_obstacles() {
    assert_eq!(after(|look| held(look, 1, 1).backup.is_restoring = true), Err(Obstacle::Restoring(1)));
    assert_eq!(after(|look| held(look, 2, 1).backup.is_restoring = true), Ok(vec![]), "only the leader knows");
    assert_eq!(after(|look| held(look, 2, 1).backup.lacks_before = Some(9)), Err(Obstacle::LacksUnarchived(2, 1)));
    assert!(after(|look| (1..=3).for_each(|node| held(look, node, 1).backup.lacks_before = Some(9))).is_ok());
}

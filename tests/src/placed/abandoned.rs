//! Groups that have lost their quorum.

use std::collections::BTreeMap;

use synod::backup::Beginning;
use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::placement::{PlacementCommand, Replicas};
use synod::simulation::{DIRECTORIES, SimBackup, SimCall, SimOutcome};
use synod::{GroupId, NodeId};

use super::{World, sharded};
use crate::disk::Dice;
use crate::shards::{Setup, answer};
use crate::sim::observe::entry_of;

const STATIC: GroupId = 1;
const DYNAMIC: GroupId = 2;
const BOTH: [GroupId; 2] = [STATIC, DYNAMIC];

impl World {
    fn first_shard_of(&self, node: NodeId) -> usize {
        (0..self.shards.nodes.len()).find(|at| self.node_at(*at) == node).expect("the node exists")
    }

    fn commit_in(&mut self, group: GroupId) {
        let before = self.checker.acknowledged(group);
        self.wait("a commit", |world| {
            world.load(group, 8);
            world.checker.acknowledged(group) > before
        });
    }

    fn call(&mut self, at: usize, call: SimCall) -> SimOutcome {
        let (told, tell) = answer();
        self.shards.shard(at).log_call(DYNAMIC, call, tell);
        self.wait("an outcome", |_| told.lock().unwrap().is_some());
        told.lock().unwrap().take().unwrap()
    }

    fn uid_of(&self, group: GroupId) -> u128 {
        self.running().find_map(|(_, shard)| shard.uid(group)).expect("a replica runs")
    }
}

/// Both groups are on nodes 3 to 5, and on the shard of their catalog, whose voters are nodes 1 to 3.
fn begin() -> World {
    let mut world = World::new(5, 1, true, |_| ());
    BOTH.into_iter().for_each(|group| world.checker.watch(group));
    let replicas = Replicas::Nodes(vec![3, 4, 5]);
    world.order(PlacementCommand::Create { group: DYNAMIC, replicas, phase_2: 0 }).unwrap();
    world.place(STATIC, &[3, 4, 5]);
    world.settle();
    world
}

/// Nodes 4 and 5 are lost. Each time, the power of the catalog's leader and of the survivor fails one step later in the
/// drop. Then the lost nodes return together, and reach each other seconds before they hear the catalog.
pub(super) fn an_abandoned_group_never_commits_again() {
    let mut dice = Dice::new(1);
    for round in 0..12 {
        let mut world = if round % 2 == 0 { begin() } else { sharded::begin() };
        BOTH.into_iter().for_each(|group| world.commit_in(group));
        let requests = BOTH.map(|group| AdminRequest::Abandon {
            group,
            uid: world.uid_of(group),
            voters: vec![3, 4, 5],
            quorum: 2,
        });
        let leader = world.leader(DIRECTORIES).unwrap();
        let early = world.send(leader, requests[1].clone()).lock().unwrap().take().unwrap();
        assert!(early.is_err_and(|text| text.contains("are a quorum")), "a group with a quorum is abandoned");

        let lost = [4, 5].map(|node| world.first_shard_of(node));
        lost.into_iter().for_each(|at| world.cut_power(at, &mut dice));
        world.run(3000);
        world.wait("a leader of the catalog", |world| world.leader(DIRECTORIES).is_some());
        world.checker.abandoned.extend(BOTH);
        let leader = world.leader(DIRECTORIES).unwrap();
        for _ in 0..round {
            requests.iter().for_each(|request| drop(world.send(leader, request.clone())));
            world.step();
        }
        let victims = [world.node_at(leader), 3];
        victims.into_iter().for_each(|node| world.cut_power(world.first_shard_of(node), &mut dice));
        for at in 0..world.shards.nodes.len() {
            if victims.contains(&world.node_at(at)) {
                world.shards.start(at);
            }
        }
        for request in &requests {
            assert_eq!(world.retry(None, request), AdminReply::Done);
        }
        world.wait("the survivor's deletion", |world| BOTH.iter().all(|group| world.holders(*group).is_empty()));

        let committed = world.checker.committed;
        lost.into_iter().for_each(|at| world.lag(at));
        world.start_all();
        for step in 0..1200 {
            if step == 500 {
                assert_eq!(BOTH.map(|group| world.holders(group)), [[4, 5]; 2], "the drop has not reached them");
                lost.into_iter().for_each(|at| world.end_lag(at));
            }
            BOTH.into_iter().for_each(|group| world.load(group, 8));
            world.step();
            assert_eq!(world.checker.committed, committed, "round {round}, step {step}: an abandoned group commits");
        }
        assert!(BOTH.iter().all(|group| world.holders(*group).is_empty()));

        // A late retry does not reach the next group with the id.
        let replicas = Replicas::Nodes(vec![3, 4, 5]);
        world.checker = Default::default();
        world.order(PlacementCommand::Create { group: DYNAMIC, replicas, phase_2: 0 }).unwrap();
        assert_eq!(world.retry(None, &requests[1]), AdminReply::Done);
        world.checker.watch(DYNAMIC);
        world.commit_in(DYNAMIC);
    }
}

pub(super) fn a_group_restarts_without_its_catalog() {
    let mut world = begin();
    (0..5).for_each(|at| world.cut_power(at, &mut true));
    (2..5).for_each(|at| world.shards.start(at));
    BOTH.into_iter().for_each(|group| world.commit_in(group));
}

/// The group's third voter is down, so the survivor has accepted every acknowledged entry. The leader is lost one step
/// later each time, under a load with large entries. In some rounds the survivor loses power too.
pub(super) fn a_rebuild_adopts_all_that_the_survivor_has_accepted() {
    let (leader, survivor) = (3, 2);
    let mut dice = Dice::new(1);
    let mut only_adopted = 0;
    for round in 0..24 {
        let mut world = World::with(Setup { seed: 1, part_bytes: 256, ..Setup::default() }, 5, false, |_| ());
        let replicas = Replicas::Nodes(vec![4, 3, 5]);
        world.order(PlacementCommand::Create { group: DYNAMIC, replicas, phase_2: 0 }).unwrap();
        world.settle();
        world.wait("the preferred leader", |world| world.leader(DYNAMIC) == Some(leader));
        world.cut_power(4, &mut dice);
        let mut proposals = Vec::new();
        for number in 1..8 + round {
            let entry = entry_of(number, if number % 3 == 0 { 3000 } else { 100 });
            proposals.push((world.shards.submit(DYNAMIC, leader, &entry), entry));
            world.step();
        }
        let mut acknowledged = BTreeMap::new();
        for (told, entry) in &proposals {
            if let Some(Ok(committed)) = *told.lock().unwrap() {
                acknowledged.insert(committed.first_index, entry);
            }
        }
        world.cut_power(leader, &mut dice);
        world.shards.cut_off(leader);
        if round % 2 == 1 {
            world.cut_power(survivor, &mut dice);
            world.shards.start(survivor);
        }
        world.run(2000);
        let applied = world.shards.shard(survivor).info(DYNAMIC).unwrap().next_index;
        let adoption = world.call(survivor, SimCall::adoption(world.uid_of(DYNAMIC)));
        let (first_index, entries) = adoption.adopted(|call| world.call(survivor, call));
        assert_eq!(first_index, applied);
        for (entry, index) in entries.iter().zip(first_index..) {
            assert!(*entry == proposals[index as usize - 1].1, "entry {index} is not the proposed one");
        }
        let last = acknowledged.keys().next_back().copied().unwrap_or(0);
        assert!(last < first_index + entries.len() as u64, "the acknowledged entry {last} is lost");
        only_adopted += u32::from(last >= first_index);

        // The rebuild is given up, and the group continues.
        world.shards.held.clear();
        world.start_all();
        world.checker.watch(DYNAMIC);
        world.commit_in(DYNAMIC);
    }
    assert!(only_adopted > 0, "no acknowledged entry has needed the adoption");
}

/// Clients propose to the group from its first moment on.
pub(super) fn an_announced_restore_begins_before_any_entry() {
    let mut world = World::new(3, 1, false, |_| ());
    world.checker.watch(DYNAMIC);
    let beginning = Beginning { token: 7, first_index: 50, has_checkpoint: false };
    for at in 0..3 {
        let request = AdminRequest::ExpectRestore { group: DYNAMIC, beginning, hold_ms: 15_000 };
        assert_eq!(world.retry(Some(at), &request), AdminReply::Done);
    }
    world.order(PlacementCommand::Create { group: DYNAMIC, replicas: Replicas::Copies(3), phase_2: 0 }).unwrap();
    for _ in 0..400 {
        world.load(DYNAMIC, 8);
        world.step();
    }
    assert_eq!(world.checker.acknowledged(DYNAMIC), 0, "the group has taken an entry before its restore");
    let begin = SimBackup(world.uid_of(DYNAMIC)).begin(beginning);
    assert_eq!(world.call(0, begin).result(), Some(Ok(50)));
}

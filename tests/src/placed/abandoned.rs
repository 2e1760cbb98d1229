//! Groups that have lost their quorum.

use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::placement::{PlacementCommand, Replicas};
use synod::simulation::DIRECTORIES;
use synod::{GroupId, NodeId};

use super::{World, sharded};
use crate::disk::Dice;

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
            if step == 800 {
                assert_eq!(BOTH.map(|group| world.holders(group)), [[4, 5]; 2], "the drop has not reached them");
                lost.into_iter().for_each(|at| world.end_lag(at));
            }
            BOTH.into_iter().for_each(|group| world.load(group, 8));
            world.step();
        }
        assert_eq!(world.checker.committed, committed, "an abandoned group has committed");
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

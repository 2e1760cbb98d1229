//! Admin commands that race with each other and with faults. Nodes 1 to 3 are the catalog's voters.

use synod::NodeId;
use synod::admin::{MembershipChange, catalog_group};
use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::error::MembershipError;
use synod::placement::{PlacementCommand, PlacementError, Replicas};
use synod::simulation::DIRECTORIES;

use super::World;
use crate::disk::Dice;
use crate::shards::{MS, Told, answer};

const TOKEN: u64 = 7;

impl World {
    pub(super) fn send(&mut self, at: usize, request: AdminRequest) -> Told<Result<AdminReply, String>> {
        let (told, tell) = answer();
        self.shards.shard(at).admin(catalog_group(0), request, tell);
        told
    }

    /// Retries a request until it has an outcome, at node `at` or else at the catalog's leader.
    pub(super) fn retry(&mut self, at: Option<usize>, request: &AdminRequest) -> AdminReply {
        let (mut told, mut outcome) = (None::<Told<_>>, None);
        self.wait("an outcome", |world| {
            match told.as_ref().map(|told| told.lock().unwrap().take().map(Result::unwrap)) {
                Some(None) => {}
                None | Some(Some(AdminReply::Retry { .. } | AdminReply::Unknown)) => {
                    told = at.or(world.leader(DIRECTORIES)).map(|at| world.send(at, request.clone()));
                }
                Some(response) => outcome = response,
            }
            outcome.is_some()
        });
        outcome.expect("it was waited for")
    }

    fn fence(&mut self, nodes: impl Iterator<Item = usize>, node: NodeId, hold_ms: u32) {
        for at in nodes {
            assert_eq!(self.retry(Some(at), &AdminRequest::Fence { node, token: TOKEN, hold_ms }), AdminReply::Done);
        }
    }
}

/// The leader loses power one step later each time, so the first create is lost, adopted by the next leader, or
/// committed.
pub(super) fn one_of_two_creates_wins_whenever_the_leader_dies() {
    let (mut world, mut dice) = (World::new(3, 1, false, |_| ()), Dice::new(1));
    let mut wins = [0; 2];
    for round in 0..16 {
        let (group, replicas) = (10 + round, (round % 2 == 1).then_some(Replicas::Copies(1)));
        let create =
            |token| AdminRequest::Create { group, phase_2: 0, replicas: replicas.clone(), token, wait_ms: 5000 };
        world.run(1200);
        world.wait("all nodes", |world| world.layout().is_some_and(|all| all.nodes.iter().all(|of| of.up)));
        let leader = world.leader(DIRECTORIES).unwrap();
        world.send(leader, create(1));
        (0..round / 2).for_each(|_| world.step());
        world.shards.cut_power(leader, &mut dice);
        world.wait("another leader", |world| world.leader(DIRECTORIES).is_some());
        world.shards.start(leader);
        world.wait("all nodes", |world| world.layout().is_some_and(|all| all.nodes.iter().all(|of| of.up)));
        let [second, first] = [2, 1].map(|token| world.retry(None, &create(token)));
        match (first, second) {
            (AdminReply::Created { .. }, AdminReply::Exists { is_foreign: true }) => wins[0] += 1,
            (AdminReply::Exists { is_foreign: true }, AdminReply::Created { .. }) => wins[1] += 1,
            outcomes => panic!("round {round}: {outcomes:?}"),
        }
    }
    assert!(wins.iter().all(|wins| *wins > 0), "{wins:?}");
    world.settle();
}

pub(super) fn drains_in_one_turn_take_turns() {
    let mut world = World::new(5, 1, false, |_| ());
    let drain =
        |node, drained: &[NodeId]| PlacementCommand::DrainBeside { directory: 0, node, drained: drained.to_vec() };
    let outcomes = world.order_all(&[drain(4, &[4]), drain(5, &[5])]);
    assert!(matches!(outcomes[..], [Ok(_), Err(PlacementError::Refused(_))]), "{outcomes:?}");
    world.order(drain(5, &[4, 5])).expect("it is planned with the first");
    world.order(drain(4, &[4])).expect("it is a retry");
}

pub(super) fn a_banned_node_gets_no_vote() {
    let mut world = World::new(4, 1, false, |_| ());
    world.settle();
    let add = |world: &mut World| {
        let leader = world.leader(1).unwrap();
        let told = world.shards.change_voters(leader, MembershipChange::Add(4), 2000);
        world.wait("an outcome", |_| told.lock().unwrap().is_some());
        told.lock().unwrap().take().unwrap().map(|membership| membership.voters)
    };
    world.fence(0..3, 4, 5000);
    assert_eq!(add(&mut world), Err(MembershipError::NotCaughtUp(4)));
    world.order(PlacementCommand::Create { group: 2, replicas: Replicas::Nodes(vec![4]), phase_2: 0 }).unwrap_err();
    world.run(5000);
    let late = world.send(0, AdminRequest::Forget { node: 4, token: TOKEN });
    assert!(late.lock().unwrap().take().unwrap().is_err(), "the fence has expired");
    assert_eq!(add(&mut world), Ok(vec![1, 2, 3, 4]));
}

/// Only node 1 gets the command, while node 5 is down.
pub(super) fn a_forgotten_node_stays_so_after_power_cuts() {
    let (mut world, mut dice) = (World::new(6, 1, true, |_| ()), Dice::new(1));
    world.checker.watch(1);
    for nodes in [[3, 4, 5], [1, 2, 5]] {
        world.place(1, &nodes);
        world.settle();
    }
    let leader = world.leader(DIRECTORIES).unwrap();
    let change = MembershipChange::Replace(3, 6);
    let version = world.shards.shard(leader).info(DIRECTORIES).unwrap().configuration;
    let (told, tell) = answer();
    world.shards.shard(leader).change_membership(catalog_group(0), version, change, 10_000 * MS, Box::new(tell));
    world.wait("the directory's voters", |_| told.lock().unwrap().is_some());
    told.lock().unwrap().take().unwrap().unwrap();
    world.shards.cut_power(4, &mut dice);
    for node in [3, 4] {
        world.fence(0..1, node, 5000);
        assert_eq!(world.retry(Some(0), &AdminRequest::Forget { node, token: TOKEN }), AdminReply::Done);
        world.shards.kill(node as usize - 1);
    }
    world.shards.start(4);
    for (group, nodes) in [(2, [5, 6, 1]), (3, [6, 2, 1])] {
        world.wait("only the members", |world| {
            world.running().all(|(_, shard)| shard.layout().nodes.iter().map(|of| of.node).eq([1, 2, 5, 6]))
                && world.layout().is_some_and(|all| all.nodes.iter().all(|of| of.up))
        });
        assert!(world.running().all(|(_, shard)| !shard.needs(3) && !shard.needs(4)));
        world
            .order(PlacementCommand::Create { group, replicas: Replicas::Nodes(vec![1, 2, 5, 6]), phase_2: 0 })
            .unwrap();
        world.load(1, 8);
        world.place(1, &nodes);
        world.settle();
        for at in [0, 1, 4, 5] {
            world.shards.cut_power(at, &mut dice);
            world.shards.start(at);
        }
    }
    world.settle();
}

//! Deduplication of requests that clients retry under the same id.

use synod::{Entries, RequestId, SubmitError};

use super::embedding::{Submitted, check_answer, cluster, outcome};
use super::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, answer};
use crate::sim::machine::Kind;

fn request(world: &mut Shards, at: usize, (client, sequence): (u128, u32), entry: &[u8]) -> Submitted {
    let (told, tell) = answer();
    world.shard(at).submit(1, Some(RequestId { client, sequence }), Entries::one(entry).unwrap(), 5000 * MS, tell);
    told
}

fn check_request(world: &mut Shards, at: usize, id: (u128, u32), index: u64) {
    let told = request(world, at, id, b"x");
    check_answer(world, &told, index, b"x");
}

fn error_of(world: &mut Shards, at: usize, id: (u128, u32), entry: &[u8]) -> SubmitError {
    let told = request(world, at, id, entry);
    outcome(world, &told).unwrap_err()
}

fn a_request_that_is_repeated_anywhere_gets_its_first_answer() {
    for apply_threads in [false, true] {
        let mut world = cluster(Kind::OnDisk, apply_threads);
        let racing = [0, 1, 1, 2].map(|at| request(&mut world, at, (7, 1), b"x"));
        racing.iter().for_each(|told| check_answer(&mut world, told, 1, b"x"));
        check_request(&mut world, 1, (8, 1), 2);
        world.kill(0);
        (1..3).for_each(|at| check_request(&mut world, at, (7, 1), 1));
        assert_eq!(error_of(&mut world, 1, (7, 1), b"other"), SubmitError::IdReused);
        check_request(&mut world, 2, (7, 5), 3);
        assert_eq!(error_of(&mut world, 1, (7, 1), b"x"), SubmitError::IdOutdated);
        assert_eq!(world.info(1).next_index, 4);
    }
}

fn request_ids_outlive_restarts_and_answers_are_made_again_or_reported_lost() {
    for kind in [Kind::WithoutCheckpoints, Kind::InMemory, Kind::OnDisk] {
        let mut world = cluster(kind, false);
        check_request(&mut world, 1, (7, 1), 1);
        world.run(2000);
        (0..3).for_each(|at| world.kill(at));
        (0..3).for_each(|at| world.start(at));
        let told = request(&mut world, 2, (7, 1), b"x");
        match outcome(&mut world, &told) {
            Err(SubmitError::AnswerLost(Some(committed))) if kind != Kind::InMemory => {
                assert_eq!(committed.first_index, 1)
            }
            _ => check_answer(&mut world, &told, 1, b"x"),
        }
        assert_eq!(world.info(2).next_index, 2);
    }
}

fn request_ids_outlive_the_log_and_come_with_a_checkpoint() {
    let setup = Setup { machines: Some(Kind::InMemory), segment_bytes: 256 << 10, ..Setup::default() };
    let configure = |config: &mut synod::Config| (config.retain_mib, config.checkpoint_entries) = (0, 10);
    let mut world = Shards::new(setup).configured(configure).led();
    check_request(&mut world, 1, (6, 1), 1);
    world.kill(2);
    check_request(&mut world, 1, (7, 1), 2);
    for _ in 0..60 {
        world.propose_in(1, 0, &[7; 30_000]);
        world.run(10);
    }
    assert!((0..2).all(|at| world.info(at).first_index > 2), "the logs were trimmed");
    world.start(2);
    world.run(3000);
    let transferred = world.transfer(0, 3, 3000);
    assert_eq!(outcome(&mut world, &transferred), Ok(()));
    // Node 3 knows the id, and node 2 the answer.
    check_request(&mut world, 1, (7, 1), 2);
    assert!(matches!(error_of(&mut world, 2, (7, 1), b"x"), SubmitError::AnswerLost(Some(at)) if at.first_index == 2));
}

fn a_request_id_is_remembered_for_its_time_and_then_forgotten() {
    let setup = Setup { machines: Some(Kind::OnDisk), ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.request_id_seconds = 4).led();
    world.run(3000);
    check_request(&mut world, 1, (7, 1), 1);
    world.run(3900);
    check_request(&mut world, 1, (7, 1), 1);
    world.run(4200);
    check_request(&mut world, 1, (7, 1), 2);
}

fn a_groups_first_request_id_waits_until_all_replicas_are_known_to_be_upgraded() {
    let mut world = cluster(Kind::OnDisk, false);
    (0..3).for_each(|at| world.kill(at));
    world.nodes.iter_mut().for_each(|node| node.disk.lose_superblock());
    (0..2).for_each(|at| world.start(at));
    assert_eq!(error_of(&mut world, 0, (7, 1), b"x"), SubmitError::NeedsUpgrade(3));
    world.start(2);
    check_request(&mut world, 0, (7, 1), 1);
    (0..3).for_each(|at| world.kill(at));
    (0..2).for_each(|at| world.start(at));
    check_request(&mut world, 0, (7, 2), 2);

    let mut world = cluster(Kind::OnDisk, false);
    world.run(1100);
    (0..3).for_each(|at| world.kill(at));
    (0..2).for_each(|at| world.start(at));
    check_request(&mut world, 0, (7, 1), 1);
}

fn a_witness_gets_the_answer_to_a_request_from_the_leader() {
    let setup = Setup { machines: Some(Kind::OnDisk), ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.witnesses = vec![3]).led();
    check_request(&mut world, 2, (7, 1), 1);
    world.kill(0);
    check_request(&mut world, 2, (7, 1), 1);
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_request_that_is_repeated_anywhere_gets_its_first_answer shows RequestIdsAreIgnored,
    request_ids_outlive_restarts_and_answers_are_made_again_or_reported_lost,
    request_ids_outlive_the_log_and_come_with_a_checkpoint,
    a_request_id_is_remembered_for_its_time_and_then_forgotten,
    a_groups_first_request_id_waits_until_all_replicas_are_known_to_be_upgraded shows PeerReleasesAreForgotten,
    a_witness_gets_the_answer_to_a_request_from_the_leader,
];

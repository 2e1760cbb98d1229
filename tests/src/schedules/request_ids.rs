//! Deduplication of requests that clients retry under the same id.

use std::collections::BTreeSet;
use std::time::Duration;

use synod::error::{Overload, Rejection};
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

fn an_attempt_in_flight_keeps_others_with_its_id_out() {
    let mut world = cluster(Kind::OnDisk, false);
    (0..3).for_each(|at| world.nodes[at].sync_ms = 50);
    let racing = [0, 1, 2].map(|at| request(&mut world, at, (7, 1), b"x"));
    racing.iter().for_each(|told| check_answer(&mut world, told, 1, b"x"));
    world.run(500);
    assert_eq!(world.info(0).next_index, 2);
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
    let mut world = with_short_logs();
    check_request(&mut world, 1, (6, 1), 1);
    world.kill(2);
    check_request(&mut world, 1, (7, 1), 2);
    write_until_trimmed(&mut world, 0..2, 2);
    world.start(2);
    world.run(3000);
    let transferred = world.transfer(0, 3, 3000);
    assert_eq!(outcome(&mut world, &transferred), Ok(()));
    // Node 3 knows the id, and node 2 the answer.
    check_request(&mut world, 1, (7, 1), 2);
    check_request(&mut world, 2, (7, 1), 2);
    // The others fall silent before they have replied.
    (0..2).for_each(|at| world.cut_off(at));
    assert!(matches!(error_of(&mut world, 2, (7, 1), b"x"), SubmitError::AnswerLost(Some(at)) if at.first_index == 2));
}

/// The `client` of an id from `new_request_id`.
fn new_client(world: &mut Shards, at: usize, random: u64) -> u128 {
    let next_index = world.info(at).next_index;
    world.shard(at).new_request_id(1, next_index, random).client
}

fn key(client: u128, seconds: u64) -> u128 {
    RequestId { client, sequence: 0 }.remembered_for(Duration::from_secs(seconds)).client
}

/// Ids live for 4 s, and entries above 100 bytes have their slots to themselves.
fn with_short_memory() -> Shards {
    let setup = Setup { machines: Some(Kind::OnDisk), part_bytes: 100, ..Setup::default() };
    Shards::new(setup).configured(|config| config.request_id_seconds = 4).led()
}

fn a_late_retry_is_refused_by_every_leader_and_after_restarts() {
    for entry in [&b"x"[..], &[7; 1000]] {
        let mut world = with_short_memory();
        let clients = [new_client(&mut world, 0, 1), 7];
        for wait_ms in [3500, 2000] {
            for (client, index) in clients.into_iter().zip(1..) {
                let told = request(&mut world, 1, (client, 1), entry);
                check_answer(&mut world, &told, index, entry);
            }
            world.run(wait_ms);
        }
        let check_refused = |world: &mut Shards| {
            for (at, client) in [1, 2].into_iter().flat_map(|at| clients.map(|client| (at, client))) {
                assert_eq!(error_of(world, at, (client, 1), entry), SubmitError::IdExpired);
            }
        };
        check_refused(&mut world);
        world.kill(0);
        check_refused(&mut world);
        // The second restart reads the apply state that the first one has stored.
        for _ in 0..2 {
            (1..3).for_each(|at| world.kill(at));
            (1..3).for_each(|at| world.start(at));
            check_refused(&mut world);
        }
        let client = new_client(&mut world, 1, 2);
        check_request(&mut world, 1, (client, 1), 3);
    }
}

fn a_leader_that_has_skipped_the_expiry_refuses_a_late_retry() {
    let mut world = with_short_logs();
    world.kill(2);
    let client = new_client(&mut world, 0, 1);
    check_request(&mut world, 0, (client, 1), 1);
    world.run(70_000);
    write_until_trimmed(&mut world, 0..2, 1);
    world.start(2);
    world.run(3000);
    let transferred = world.transfer(0, 3, 3000);
    assert_eq!(outcome(&mut world, &transferred), Ok(()));
    assert_eq!(error_of(&mut world, 2, (client, 1), b"x"), SubmitError::IdExpired);
}

fn an_id_lives_while_it_is_young_or_in_use() {
    let mut world = with_short_memory();
    let busy = new_client(&mut world, 0, 1);
    for sequence in 1..5 {
        // Other entries and expiries come between the making of an id and its use.
        let young = new_client(&mut world, 0, 2);
        world.propose_in(1, 0, b"x");
        world.run(100);
        check_request(&mut world, 1, (busy, sequence), u64::from(3 * sequence - 1));
        world.run(3500);
        check_request(&mut world, 1, (young, 0), u64::from(3 * sequence));
    }
    world.run(5000);
    assert_eq!(error_of(&mut world, 1, (busy, 5), b"x"), SubmitError::IdExpired);
    // It would take effect before its own index, and be forgotten unnoticed.
    let early = world.shard(0).new_request_id(1, 100, 3).client;
    assert_eq!(error_of(&mut world, 1, (early, 0), b"x"), SubmitError::IdExpired);
}

fn a_key_is_remembered_for_its_stated_time_and_then_forgotten() {
    let mut world = with_short_memory();
    assert_eq!(error_of(&mut world, 1, (key(7, 3), 1), b"x"), SubmitError::IdLifetimeTooShort { seconds: 3 });
    check_request(&mut world, 1, (key(7, 2), 1), 1);
    world.run(3900);
    check_request(&mut world, 1, (key(7, 1), 1), 1);
    world.run(4200);
    check_request(&mut world, 1, (key(7, 2), 1), 2);
}

/// The witness would retry for longer than the leader remembers, as if its clock had stood still.
fn a_node_does_not_repeat_a_key_that_the_group_has_forgotten() {
    let setup = Setup { machines: Some(Kind::OnDisk), ..Setup::default() };
    let configure = |config: &mut synod::Config| {
        config.witnesses = vec![3];
        config.request_id_seconds = if config.node == 3 { 60 } else { 2 };
    };
    let mut world = Shards::new(setup).configured(configure).led();
    world.nodes[2].misses_forwarding = true;
    let told = request(&mut world, 2, (key(7, 1), 1), b"x");
    world.run(4000);
    world.nodes[2].misses_forwarding = false;
    assert_eq!(outcome(&mut world, &told).unwrap_err(), SubmitError::Unknown);
    assert_eq!(world.info(0).next_index, 2);
}

fn a_groups_first_request_id_needs_only_a_quorum() {
    let mut world = cluster(Kind::OnDisk, false);
    (0..3).for_each(|at| world.kill(at));
    world.nodes.iter_mut().for_each(|node| node.disk.lose_superblock());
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

/// Submits one request for each client at once, and returns the slots that they have taken.
fn slots_of_many(world: &mut Shards, at: usize, clients: std::ops::Range<u128>) -> BTreeSet<u64> {
    let told = Vec::from_iter(clients.map(|client| request(world, at, (client, 1), b"x")));
    told.iter().map(|told| outcome(world, told).unwrap().committed.slot).collect()
}

fn index_of(world: &mut Shards, at: usize, id: (u128, u32)) -> u64 {
    let told = request(world, at, id, b"x");
    match outcome(world, &told) {
        Ok(executed) => executed.committed.first_index,
        Err(SubmitError::AnswerLost(Some(committed))) => committed.first_index,
        Err(error) => panic!("{error}"),
    }
}

fn requests_share_slots() {
    let mut world = cluster(Kind::OnDisk, false);
    assert_eq!(
        [0, 1].map(|at| slots_of_many(&mut world, at, 1000 * at as u128..1000 * (at as u128 + 1)).len()),
        [1; 2]
    );
    assert_eq!(error_of(&mut world, 2, (7, 1), b"other"), SubmitError::IdReused);
    assert_eq!(index_of(&mut world, 1, (7, 1)), 8);
    check_request(&mut world, 1, (7, 2), 2001);
    assert_eq!(error_of(&mut world, 2, (7, 1), b"x"), SubmitError::IdOutdated);
}

fn a_reused_id_is_recognized_although_both_entries_end_in_their_own_crc() {
    let setup = Setup { machines: Some(Kind::OnDisk), part_bytes: 100, ..Setup::default() };
    let mut world = Shards::new(setup).led();
    // The longer entries are split into parts.
    for (client, bytes) in [(1, 10), (2, 1000)] {
        let [ann, bob] =
            [vec![1; bytes], vec![2; bytes]].map(|text| [&text[..], &crc32c::crc32c(&text).to_le_bytes()].concat());
        for at in [1, 0] {
            let told = request(&mut world, at, (client, 1), &ann);
            check_answer(&mut world, &told, client as u64, &ann);
            assert_eq!(error_of(&mut world, at, (client, 1), &bob), SubmitError::IdReused);
        }
    }
}

/// Logs that are trimmed as soon as a checkpoint allows it.
fn with_short_logs() -> Shards {
    let setup = Setup { machines: Some(Kind::InMemory), segment_bytes: 256 << 10, ..Setup::default() };
    let configure = |config: &mut synod::Config| (config.retain_mib, config.checkpoint_entries) = (0, 10);
    Shards::new(setup).configured(configure).led()
}

fn write_until_trimmed(world: &mut Shards, nodes: std::ops::Range<usize>, index: u64) {
    for _ in 0..200 {
        world.propose_in(1, 0, &[7; 30_000]);
        world.run(10);
    }
    assert!(nodes.into_iter().all(|at| world.info(at).first_index > index), "the logs were trimmed");
}

fn request_ids_outlive_the_log_and_a_restart_of_all_nodes() {
    let mut world = with_short_logs();
    let told = Vec::from_iter((0..5000).map(|client| (client, request(&mut world, 0, (client, 1), b"x"))));
    // The state machine refuses a few.
    let committed = told.iter().filter_map(|(client, told)| Some((*client, outcome(&mut world, told).ok()?.committed)));
    let committed = Vec::from_iter(committed);
    assert!(committed.len() > 4500);
    write_until_trimmed(&mut world, 0..3, 5000);
    (0..3).for_each(|at| world.kill(at));
    (0..3).for_each(|at| world.start(at));
    for (client, committed) in committed.into_iter().step_by(250) {
        assert_eq!(index_of(&mut world, 1, (client, 1)), committed.first_index);
    }

    // Pages do not make an idle WAL write more pages.
    world.run(5000);
    let written = world.nodes[0].written;
    world.run(5000);
    assert_eq!(world.nodes[0].written, written);
}

fn a_leader_that_lacks_request_ids_takes_no_request_until_they_come_or_expire() {
    for returns in [true, false] {
        let mut world = with_short_logs();
        world.kill(2);
        check_request(&mut world, 0, (7, 1), 1);
        write_until_trimmed(&mut world, 0..2, 1);
        world.nodes[2].misses_forwarding = true;
        world.start(2);
        world.run(3000);
        let leader = (0..3).find(|at| world.leads(*at)).unwrap();
        let transferred = world.transfer(leader, 3, 3000);
        assert_eq!(outcome(&mut world, &transferred), Ok(()));
        assert!(matches!(error_of(&mut world, 2, (7, 1), b"x"), SubmitError::Rejected(Rejection::Overloaded { .. })));
        if returns {
            world.nodes[2].misses_forwarding = false;
            world.run(3000);
            assert_eq!(index_of(&mut world, 2, (7, 1)), 1);
        } else {
            world.run(70_000);
            assert_eq!(error_of(&mut world, 2, (7, 1), b"x"), SubmitError::IdExpired);
        }
    }
}

fn a_full_table_rejects_only_the_ids_of_new_clients() {
    let setup = Setup { machines: Some(Kind::OnDisk), segment_bytes: 4 << 20, ..Setup::default() };
    let mut world =
        Shards::new(setup).configured(|config| (config.request_id_mib, config.request_id_seconds) = (1, 20)).led();
    let told = Vec::from_iter((0..12_000).map(|client| request(&mut world, 0, (client, 1), b"x")));
    let errors = Vec::from_iter(told.iter().filter_map(|told| outcome(&mut world, told).err()));
    let committed = 12_000 - errors.len() as u64;
    assert!((8000..11_000).contains(&committed), "{committed}");
    assert!(
        errors.iter().all(|error| matches!(
            error,
            SubmitError::Rejected(Rejection::Overloaded { what: Overload::RequestIds, .. })
        ))
    );
    assert!(errors[0].to_string().contains("request_id_mib"));

    check_request(&mut world, 1, (3, 1), 4);
    check_request(&mut world, 1, (4, 2), committed + 1);
    let of_a_plain_submission = 0x5379_6e6f_6443_6c69 << 64;
    check_request(&mut world, 1, (of_a_plain_submission, 1), committed + 2);
    world.run(25_000);
    check_request(&mut world, 1, (key(20_000, 1), 1), committed + 3);
}

fn the_largest_entry_of_a_slot_has_room_for_its_id() {
    let mut world = cluster(Kind::OnDisk, false);
    world.kill(2);
    let entry = vec![7; synod::limits::ENTRY_BYTES_MAX];
    let told = request(&mut world, 1, (7, 1), &entry);
    check_answer(&mut world, &told, 1, &entry);
    world.start(2);
    world.run(3000);
    world.kill(0);
    let told = request(&mut world, 2, (7, 1), &entry);
    check_answer(&mut world, &told, 1, &entry);
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_request_that_is_repeated_anywhere_gets_its_first_answer shows RequestIdsAreIgnored,
    an_attempt_in_flight_keeps_others_with_its_id_out shows RequestsInFlightAreOverlooked,
    request_ids_outlive_restarts_and_answers_are_made_again_or_reported_lost,
    request_ids_outlive_the_log_and_come_with_a_checkpoint shows OnlyTheLeaderHasResponses,
    a_late_retry_is_refused_by_every_leader_and_after_restarts shows ExpiredIdsCountAsNew,
    a_leader_that_has_skipped_the_expiry_refuses_a_late_retry shows StoredStatesHideExpiries,
    an_id_lives_while_it_is_young_or_in_use,
    a_key_is_remembered_for_its_stated_time_and_then_forgotten,
    a_node_does_not_repeat_a_key_that_the_group_has_forgotten shows RetriesHaveNoDate,
    a_groups_first_request_id_needs_only_a_quorum,
    a_witness_gets_the_answer_to_a_request_from_the_leader,
    requests_share_slots,
    a_reused_id_is_recognized_although_both_entries_end_in_their_own_crc,
    request_ids_outlive_the_log_and_a_restart_of_all_nodes shows RequestsAreTrimmedWithTheLog,
    a_leader_that_lacks_request_ids_takes_no_request_until_they_come_or_expire shows LeadersOverlookMissingRequests,
    a_full_table_rejects_only_the_ids_of_new_clients,
    the_largest_entry_of_a_slot_has_room_for_its_id,
];

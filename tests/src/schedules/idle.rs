//! The cost of many groups and of idle groups, counted in writes and frames.

use synod::admin::MembershipChange;
use synod_transport::frame::Decoder;
use synod_wal::record::Records;

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards};
use crate::sim::machine::Kind;

/// Wire frame kind: records.
const RECORDS: u8 = 3;

fn many(groups: u64) -> Shards {
    let setup = Setup { segment_bytes: 16 << 20, ..Setup::default() };
    Shards::new(setup).configured(|config| config.groups = groups)
}

fn are_led(world: &Shards, groups: u64) -> bool {
    (1..=groups).all(|group| world.leads_in(group, 0))
}

/// The frames in a connection's bytes: their kinds, and how many records each has.
fn frames(mut bytes: &[u8]) -> Vec<(u8, usize)> {
    let (mut decoder, mut frames) = (Decoder::new(), Vec::new());
    while !bytes.is_empty() {
        bytes = &bytes[decoder.push(bytes)..];
        while let Some(frame) = decoder.next().unwrap() {
            let records = if frame.header.kind == RECORDS { Records::new(frame.body).count() } else { 0 };
            frames.push((frame.header.kind, records));
        }
    }
    frames
}

/// Runs for `ms` milliseconds, and returns how many records the nodes have sent.
fn records_within(world: &mut Shards, ms: u64) -> usize {
    let mut sent = 0;
    for _ in 0..ms {
        world.pass_tick();
        while let Some((from, to)) = world.due() {
            sent += frames(world.wire(from, to)).iter().map(|(_, records)| records).sum::<usize>();
            world.deliver_one(from, to);
        }
    }
    sent
}

/// The socket writes, wire frames and WAL frames of all nodes in one idle second.
fn second_of_silence(groups: u64) -> (usize, usize, u64) {
    let mut world = many(groups);
    (0..3).for_each(|node| world.start(node));
    world.run_until(10_000, |world| are_led(world, groups));
    assert!(are_led(&world, groups), "the preferred node leads");
    world.run(2000);
    // From here on node 2's heartbeats are due at another time than the others'.
    world.still.push(1);
    world.run(130);
    world.still.clear();
    world.run(200);
    let logs = |world: &mut Shards| -> u64 { (0..3).map(|node| world.shard(node).durable_through()).sum() };
    let (mut writes, mut count, before) = (0, 0, logs(&mut world));
    for _ in 0..1000 {
        world.pass_tick();
        while let Some((from, to)) = world.due() {
            writes += 1;
            count += frames(world.wire(from, to)).len();
            world.deliver_one(from, to);
        }
        for node in 0..3 {
            let due_ns = world.shard(node).next_tick_ns();
            assert!(due_ns > 0, "node {} is never idle", node + 1);
        }
    }
    (writes, count, logs(&mut world) - before)
}

/// Heartbeats are per pair of shards, not per group: a request and a response from each, in three writes.
fn idle_groups_cost_no_message() {
    let (writes, count, logs) = second_of_silence(1);
    assert!(writes <= 3 * 3 * 10 + 9, "{writes} writes");
    assert!(count <= 3 * 4 * 10 + 12, "{count} frames");
    assert_eq!(logs, 0, "nothing is written");
    assert_eq!(second_of_silence(2000), (writes, count, logs));
}

/// While their peers read nothing, nodes that want to lead thousands of groups do not ask for each of them again and again:
/// the peers would have to work through all those requests later, when nobody waits for the answers any more.
fn elections_of_many_groups_do_not_flood_a_slow_peer() {
    const GROUPS: u64 = 3000;
    let mut world = many(GROUPS);
    (0..3).for_each(|node| world.start(node));
    world.run(1);
    world.hold(0, 1);
    world.hold(0, 2);
    world.run(500);
    let asked: usize = frames(world.wire(0, 1)).iter().map(|(_, records)| records).sum();
    assert!((1000..8000).contains(&asked), "{asked} questions for {GROUPS} groups");
    world.held.clear();
    world.run_until(5000, |world| are_led(world, GROUPS));
    assert!(are_led(&world, GROUPS), "the preferred node leads");
}

/// Groups that are elected at the same time share the frames of the log and those on the wire.
fn elections_of_many_groups_share_frames() {
    const GROUPS: u64 = 3000;
    let mut world = many(GROUPS);
    (0..3).for_each(|node| world.start(node));
    let (mut count, mut records) = (0, 0);
    for _ in 0..2000 {
        world.pass_tick();
        while let Some((from, to)) = world.due() {
            let sent = frames(world.wire(from, to));
            count += sent.len();
            records += sent.iter().map(|(_, records)| records).sum::<usize>();
            world.deliver_one(from, to);
        }
    }
    assert!(are_led(&world, GROUPS), "the preferred node leads");
    let logs: Vec<u64> = (0..3).map(|node| world.shard(node).durable_through()).collect();
    assert!(records >= 5 * GROUPS as usize, "{records} records");
    assert!(count < 1000, "{count} frames for {records} records");
    assert!(logs.iter().all(|frames| *frames < 150), "{logs:?} frames of the logs");
}

/// On an overloaded machine, a round trip takes longer than an election's timeout.
fn elections_of_many_groups_end_on_a_slow_machine() {
    const GROUPS: u64 = 2000;
    let mut world = many(GROUPS);
    (0..3).for_each(|node| world.start(node));
    for _ in 0..40 {
        (0..150).for_each(|_| world.pass_tick());
        for to in 0..3 {
            world.connected(to).into_iter().for_each(|from| world.feed(from, to));
        }
    }
    let led = (1..=GROUPS).filter(|group| (0..3).any(|node| world.leads_in(*group, node))).count();
    assert!(led >= 1900, "{led} groups have a leader");

    // The overload begins with the elections, before the measured round trip shows it.
    let mut world = many(500).led();
    world.run(1000);
    world.kill(0);
    for _ in 0..14 {
        (0..150).for_each(|_| world.pass_tick());
        (1..3).for_each(|to| world.feed(3 - to, to));
    }
    let led = (1..=500).filter(|group| (1..3).any(|node| world.leads_in(*group, node))).count();
    assert!(led >= 450, "{led} groups have a new leader");
}

/// No group quiesces without its third voter. All do once it is back.
fn a_node_that_is_down_costs_no_message_per_group() {
    const GROUPS: u64 = 2000;
    let mut world = many(GROUPS);
    (0..2).for_each(|node| world.start(node));
    world.run(4000);
    let sent = records_within(&mut world, 2000);
    assert!((1..2100).contains(&sent), "{sent} records in two seconds");
    world.start(2);
    world.run(3000);
    for (group, node) in (1..=GROUPS).flat_map(|group| (0..3).map(move |node| (group, node))) {
        assert!(world.shard(node).low(group) > Some(0), "group {group} on node {}", node + 1);
    }
}

/// Each of many groups gets an entry now and then. Followers apply it within the pause, but only a long pause is recorded.
fn many_groups_that_pause_send_only_hints() {
    const GROUPS: u64 = 300;
    const ROUNDS: u64 = 5;
    let setup = Setup { segment_bytes: 16 << 20, machines: Some(Kind::InMemory), ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.groups = GROUPS);
    (0..3).for_each(|node| world.start(node));
    world.run_until(5000, |world| are_led(world, GROUPS));
    world.run(1000);
    let low = world.shard(0).low(1).expect("it has the group");
    let mut sent = 0;
    for round in 1..=ROUNDS {
        (1..=GROUPS).for_each(|group| drop(world.submit(group, 0, b"entry")));
        sent += records_within(&mut world, 100) as u64;
        assert_eq!([0, 1, 2].map(|node| world.machine_index(node)), [round; 3]);
    }
    // For each follower an Accept and a hint, and twice a second a Commit.
    let pairs = 2 * GROUPS * ROUNDS;
    assert!((2 * pairs..=5 * pairs / 2).contains(&sent), "{sent} records for {pairs} Accepts");
    world.run(1000);
    for (group, node) in (1..=GROUPS).flat_map(|group| (0..3).map(move |node| (group, node))) {
        assert_eq!(world.shard(node).low(group), Some(low + ROUNDS), "group {group} on node {}", node + 1);
    }
    assert_eq!(records_within(&mut world, 1000), 0, "all have settled");
}

/// Followers work on the first frame while the leader fills the second.
fn a_frame_has_the_slots_of_1024_groups_at_most() {
    const GROUPS: u64 = 1100;
    let mut world = many(GROUPS);
    (0..3).for_each(|node| world.start(node));
    world.run_until(5000, |world| are_led(world, GROUPS));
    world.run(500);
    let told: Vec<_> = (1..=GROUPS).map(|group| world.submit(group, 0, b"entry")).collect();
    world.step(0);
    assert_eq!(frames(world.wire(0, 1)), [(RECORDS, 1024)]);
    world.run(100);
    assert!(told.iter().all(|told| matches!(*told.lock().unwrap(), Some(Ok(_)))));
}

/// A node that comes late gets its groups back a few at a time at first, and soon many at once: thousands within seconds.
fn groups_go_home_in_growing_numbers() {
    const GROUPS: u64 = 400;
    let mut world = many(GROUPS);
    world.start(1);
    world.start(2);
    let led = |world: &Shards| (1..=GROUPS).all(|group| world.leads_in(group, 1) || world.leads_in(group, 2));
    world.run_until(5000, led);
    assert!(led(&world), "somebody leads");
    world.start(0);
    let home = |world: &Shards| (1..=GROUPS).filter(|group| world.leads_in(*group, 0)).count();
    world.run(5500);
    assert!((1..100).contains(&home(&world)), "{} groups are home: it was not well for long", home(&world));
    world.run(3000);
    assert_eq!(home(&world), GROUPS as usize);
}

/// A replica without a vote does not keep asking what is chosen: the leader tells it, and asks it when it is to get a vote
/// again.
fn who_has_no_vote_is_told_and_hardly_asks() {
    let mut world = Shards::new(Setup::default()).led();
    let removed = world.remove_voter(0, 3, 1000);
    world.run(5000);
    assert!(matches!(*removed.lock().unwrap(), Some(Ok(_))), "{removed:?}");
    let asked = records_within(&mut world, 10_000);
    assert!((1..=2).contains(&asked), "{asked} questions in ten seconds");
    world.propose(0);
    world.run(100);
    world.agree(&[0, 1, 2]);
    assert_eq!(world.info(2).leader, 1);
    let moved = world.transfer(0, 2, 1000);
    world.run(500);
    assert_eq!((*moved.lock().unwrap(), world.info(2).leader), (Some(Ok(())), 2));
    world.run(5000);
    let added = world.change_voters(1, MembershipChange::Add(3), 1000);
    world.run(1000);
    assert!(matches!(*added.lock().unwrap(), Some(Ok(_))), "{added:?}");
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    idle_groups_cost_no_message,
    elections_of_many_groups_do_not_flood_a_slow_peer,
    elections_of_many_groups_share_frames,
    elections_of_many_groups_end_on_a_slow_machine shows CrowdsAreImpatient,
    a_node_that_is_down_costs_no_message_per_group shows GroupsNeverLinger,
    many_groups_that_pause_send_only_hints shows PausesAreRecorded,
    a_frame_has_the_slots_of_1024_groups_at_most,
    groups_go_home_in_growing_numbers,
    who_has_no_vote_is_told_and_hardly_asks,
};

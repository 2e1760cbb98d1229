//! Blocking state machines, forwarded submissions, and requests that wait at a follower.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use synod::error::{Overload, ProposeError, Rejection};
use synod::{
    CommittedBatch, Consistency, Entries, Executed, GroupId, MachineError, ReadError, StateMachine, SubmitError,
};

use super::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, Told, answer};
use crate::sim::machine::{Kind, answer_to};

pub(super) type Submitted = Told<Result<Executed, SubmitError>>;

/// Three nodes with two groups, which node 1 leads.
pub(super) fn cluster(machines: Kind, apply_threads: bool) -> Shards {
    let setup = Setup { machines: Some(machines), apply_threads, segment_bytes: 4 << 20, ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.groups = 2).led();
    world.run_until(3000, |world| world.leads_in(2, 0));
    world
}

pub(crate) fn submit(world: &mut Shards, at: usize, group: GroupId, entry: &[u8], ms: u64) -> Submitted {
    let (told, tell) = answer();
    world.shard(at).submit(group, None, Entries::one(entry).unwrap(), ms * MS, tell);
    told
}

pub(super) fn outcome<T: Clone>(world: &mut Shards, told: &Told<T>) -> T {
    world.run_until(20_000, |_| told.lock().unwrap().is_some());
    told.lock().unwrap().clone().expect("every call is answered")
}

fn is_open<T>(told: &Told<T>) -> bool {
    told.lock().unwrap().is_none()
}

pub(super) fn check_answer(world: &mut Shards, told: &Submitted, index: u64, entry: &[u8]) {
    let Executed { committed, answer } = outcome(world, told).unwrap();
    assert_eq!((committed.first_index, answer), (index, Some(answer_to(index, entry))));
}

fn a_blocked_machine_holds_up_only_its_own_outcomes() {
    let mut world = cluster(Kind::OnDisk, true);
    let epoch = world.info(0).epoch;
    world.nodes[0].blocked = vec![1];
    let (blocked, neighbour) = (world.propose_in(1, 0, b"a"), world.propose_in(2, 0, b"b"));
    world.run(1);
    assert!(matches!(*neighbour.lock().unwrap(), Some(Ok(_))));
    world.run(1500);
    assert!(is_open(&blocked), "an entry is reported before it is applied");
    assert_eq!((world.info(0).epoch, world.machine_index(1)), (epoch, 1));
    world.nodes[0].blocked.clear();
    assert_eq!(outcome(&mut world, &blocked).unwrap().first_index, 1);
}

fn a_read_waits_for_a_blocked_machine_but_not_for_the_leaders() {
    let mut world = cluster(Kind::OnDisk, true);
    (world.nodes[0].blocked, world.nodes[1].blocked) = (vec![1], vec![1]);
    world.propose(0);
    world.run(100);
    let reads = [0, 1, 2].map(|at| world.read(at, Consistency::Linearizable, 50));
    let indexes = reads.map(|read| outcome(&mut world, &read).map(|point| point.index));
    assert_eq!(indexes, [Err(ReadError::TimedOut), Err(ReadError::TimedOut), Ok(1)]);
}

fn a_leader_refuses_and_a_follower_rereads_what_its_machine_cannot_take() {
    let mut world = cluster(Kind::OnDisk, true);
    (world.nodes[0].blocked, world.nodes[1].blocked) = (vec![1], vec![1]);
    let refused = (0..100).find_map(|_| {
        let told = world.propose_in(1, 0, &[7; 400_000]);
        world.run(1);
        *told.lock().unwrap()
    });
    assert!(matches!(
        refused,
        Some(Err(ProposeError::Rejected(Rejection::Overloaded { what: Overload::Machine, .. })))
    ));
    let last = world.info(0).next_index - 1;
    assert_eq!(last, 42, "16 MiB of entries");
    world.nodes.iter_mut().for_each(|node| node.blocked.clear());
    world.run(200);
    assert_eq!([0, 1, 2].map(|at| world.machine_index(at)), [last; 3]);
    let told = world.propose(0);
    outcome(&mut world, &told).unwrap();
}

fn the_log_stays_for_a_blocked_machine() {
    let setup = Setup {
        machines: Some(Kind::WithoutCheckpoints),
        apply_threads: true,
        segment_bytes: 64 << 10,
        ..Setup::default()
    };
    let mut world = Shards::new(setup).configured(|config| config.retain_mib = 0).led();
    world.nodes[1].blocked = vec![1];
    // The first job takes all of these.
    world.hold(0, 1);
    (0..8).for_each(|_| drop(world.propose_in(1, 0, &[7; 10_000])));
    world.held.clear();
    for _ in 0..40 {
        world.propose_in(1, 0, &[7; 10_000]);
        world.run(50);
    }
    world.kill(1);
    world.nodes[1].blocked.clear();
    world.start(1);
    world.run(1000);
    assert_eq!(world.machine_index(1), 48);
}

fn proposals_wait_for_a_machine_that_prepares_them_but_not_for_ever() {
    let mut world = cluster(Kind::InMemory, true);
    world.nodes.iter_mut().for_each(|node| node.blocked = vec![1]);
    world.propose(0);
    world.run(1);
    let late = world.propose(0);
    assert!(matches!(
        outcome(&mut world, &late),
        Err(ProposeError::Rejected(Rejection::Overloaded { what: Overload::Wait, .. }))
    ));
    let waiting = [world.propose(0), world.propose(0)];
    world.run(100);
    world.nodes[0].blocked.clear();
    assert_eq!(waiting.map(|told| outcome(&mut world, &told).unwrap().first_index), [2, 3]);
}

fn an_entry_that_a_lost_leader_has_committed_is_not_committed_again() {
    // One of these becomes the next leader. The other follows it before it has heard of the entry.
    for at in [1, 2] {
        let mut world = cluster(Kind::OnDisk, false);
        let first = submit(&mut world, at, 1, b"first", 5000);
        check_answer(&mut world, &first, 1, b"first");
        // The other two nodes choose it.
        world.held.push((0, at));
        let second = submit(&mut world, at, 1, b"second", 5000);
        world.run(10);
        assert_eq!(world.info(0).next_index, 3);
        world.nodes[0].paused = true;
        check_answer(&mut world, &second, 2, b"second");
        world.run(1000);
        assert_eq!(world.info(at).next_index, 3);
    }
}

fn a_submission_follows_the_lead_away_from_a_frozen_node() {
    let mut world = cluster(Kind::OnDisk, true);
    world.nodes[0].paused = true;
    // Time for one election.
    let told = submit(&mut world, 2, 1, b"x", 1200);
    check_answer(&mut world, &told, 1, b"x");
}

fn a_submission_without_a_leader_is_rejected_and_one_in_flight_unknown() {
    let mut world = cluster(Kind::OnDisk, false);
    let first = submit(&mut world, 1, 1, b"first", 5000);
    check_answer(&mut world, &first, 1, b"first");
    world.cut_off(1);
    let sent = submit(&mut world, 1, 1, b"sent", 2000);
    assert_eq!(outcome(&mut world, &sent), Err(SubmitError::Unknown));
    let unsent = submit(&mut world, 1, 1, b"unsent", 2000);
    assert_eq!(outcome(&mut world, &unsent), Err(Rejection::NotLeader { leader: None }.into()));
    let nowhere = submit(&mut world, 1, 77, b"nowhere", 2000);
    assert_eq!(outcome(&mut world, &nowhere), Err(Rejection::UnknownGroup.into()));
}

/// Rejects entries that start with 0, and rewrites those that start with 1 into very long ones.
struct Picky;

impl StateMachine for Picky {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        batch.iter().for_each(|(index, entry)| batch.answer(index, || entry[..2].to_vec()));
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        match entry[0] {
            0 => Err("refused".into()),
            1 => Ok(Some(entry.repeat(100_000))),
            _ => Ok(None),
        }
    }
}

fn an_entry_that_is_refused_or_grows_fails_no_other_in_its_batch() {
    for apply_threads in [false, true] {
        let mut world = Shards::new(Setup { apply_threads, segment_bytes: 4 << 20, ..Setup::default() });
        world.machines = Some(Arc::new(|_| Ok(Some(Box::new(Picky)))));
        let mut world = world.led();
        let entries = Vec::from_iter((0..20u8).map(|number| [number % 5, number]));
        let told = Vec::from_iter(entries.iter().map(|entry| submit(&mut world, 2, 1, entry, 5000)));
        for (entry, told) in entries.iter().zip(&told) {
            let expected = if entry[0] == 0 { Err(Rejection::Refused.into()) } else { Ok(Some(entry.to_vec())) };
            assert_eq!(outcome(&mut world, told).map(|executed| executed.answer), expected);
        }
        assert_eq!(world.info(0).next_index, 17);
    }
}

fn ready<T>(future: impl Future<Output = T>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => panic!("a call has no outcome"),
    }
}

fn merged_calls_have_outcomes_of_their_own_also_across_a_failover() {
    for (apply_threads, fails_over) in [(false, false), (true, false), (true, true)] {
        let mut world = Shards::new(Setup { apply_threads, segment_bytes: 4 << 20, ..Setup::default() });
        world.machines = Some(Arc::new(|_| Ok(Some(Box::new(Picky)))));
        let (mut world, mut entries, mut indexes) = (world.led(), Entries::new(), Vec::new());
        (0..20).for_each(|number| entries.push(&[number % 5, number]).unwrap());
        let proposed = world.shard(0).propose_each(1, entries.clone());
        world.run(100);
        let submitted = world.shard(2).submit_each(1, entries.clone(), 9000 * MS);
        world.run(1);
        if fails_over {
            world.kill(0);
        }
        world.run(3000);
        for ((entry, proposed), submitted) in entries.iter().zip(proposed).zip(submitted) {
            match (ready(proposed), ready(submitted)) {
                (Err(ProposeError::Rejected(Rejection::Refused)), Err(SubmitError::Rejected(Rejection::Refused))) => {
                    assert_eq!(entry[0], 0)
                }
                (Ok(first), Ok(second)) if second.answer.as_deref() == Some(entry) => {
                    indexes.extend([first.last_index(), second.committed.last_index()])
                }
                outcomes => panic!("{entry:?}: {outcomes:?}"),
            }
        }
        indexes.sort_unstable();
        assert!(indexes.into_iter().eq(1..=32) && world.info(2).next_index == 33);
    }
}

fn a_witness_gets_its_answer_although_the_leader_fails() {
    let setup = Setup { machines: Some(Kind::OnDisk), ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.witnesses = vec![3]).led();
    let first = submit(&mut world, 2, 1, b"first", 5000);
    check_answer(&mut world, &first, 1, b"first");
    world.held.push((0, 2));
    let second = submit(&mut world, 2, 1, b"second", 5000);
    world.run(10);
    world.kill(0);
    check_answer(&mut world, &second, 2, b"second");
}

fn a_witness_gets_its_response_although_a_replica_without_state_reports_first() {
    let setup =
        Setup { machines: Some(Kind::InMemory), apply_threads: true, segment_bytes: 256 << 10, ..Setup::default() };
    let configure = |config: &mut synod::Config| {
        (config.retain_mib, config.hold_entries, config.checkpoint_entries) = (0, 0, 5);
        config.witnesses = vec![3];
    };
    let mut world = Shards::new(setup).configured(configure).led();
    for _ in 0..60 {
        world.propose_in(1, 0, &[1; 20 << 10]);
        world.run(10);
    }
    world.kill(1);
    world.rot_checkpoints(1);
    world.start(1);
    // Node 2 fetches a checkpoint, but cannot restore it before its disk responds.
    world.nodes[1].stalled = true;
    world.run(1000);
    let index = world.info(0).next_index;
    world.nodes[0].blocked = vec![1];
    let told = submit(&mut world, 2, 1, b"entry", 5000);
    world.run(200);
    assert_eq!((world.info(1).next_index, world.machine_index(1)), (index + 1, 0));
    world.nodes[0].blocked.clear();
    check_answer(&mut world, &told, index, b"entry");
}

fn a_displaced_session_is_replaced_unnoticed() {
    let setup = Setup { machines: Some(Kind::OnDisk), ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.sessions_max = 1).led();
    for index in 1..=6 {
        let told = submit(&mut world, index as usize % 3, 1, b"x", 5000);
        check_answer(&mut world, &told, index, b"x");
    }
}

fn timeouts_leave_no_sessions_behind() {
    let setup = Setup { machines: Some(Kind::OnDisk), ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.sessions_max = 2).led();
    let opened = world.open_session(0);
    let session = outcome(&mut world, &opened).unwrap().slot;
    (0..3).for_each(|at| world.nodes[at].sync_ms = 40);
    for _ in 0..20 {
        let told = submit(&mut world, 1, 1, b"x", 10);
        assert!(outcome(&mut world, &told).is_err());
        world.run(200);
    }
    let proposed = world.propose_in_session(0, (session, 1));
    assert!(outcome(&mut world, &proposed).is_ok(), "the other session is still there");
}

fn a_follower_at_which_somebody_waits_hears_at_once() {
    let mut world = cluster(Kind::OnDisk, false);
    for index in 1..=3 {
        // Longer than a leader remembers that a follower has asked.
        let waiting = world.read(1, Consistency::AtLeast(index), 10_000);
        world.run(2000);
        world.propose(0);
        world.run(1);
        assert!(!is_open(&waiting), "a reader has not heard of index {index}");
        assert_eq!(world.info(2).next_index, index, "a follower without readers is told");
    }
    world.propose(0);
    world.run(1);
    let read = world.read(2, Consistency::Linearizable, 1000);
    world.run(1);
    assert_eq!(read.lock().unwrap().clone().map(|point| point.unwrap().index), Some(4));
}

fn a_longer_leader_timeout_rides_out_a_pause() {
    let mut world = Shards::new(Setup::default()).configured(|config| config.leader_timeout_ms = 3000).led();
    let epoch = world.info(0).epoch;
    world.nodes[0].paused = true;
    world.run(2500);
    world.nodes[0].paused = false;
    world.run(1000);
    assert_eq!(world.info(0).epoch, epoch);
    world.nodes[0].paused = true;
    world.run(6000);
    assert!(world.leads(1) || world.leads(2));
}

fn a_longer_leader_timeout_rides_out_stalled_writes() {
    let mut world = Shards::new(Setup::default()).configured(|config| config.leader_timeout_ms = 3000).led();
    let epoch = world.info(0).epoch;
    world.nodes.iter_mut().for_each(|node| node.stalled = true);
    let told = world.propose(0);
    world.run(2000);
    world.nodes.iter_mut().for_each(|node| node.stalled = false);
    world.run(1000);
    assert!(matches!(*told.lock().unwrap(), Some(Ok(_))) && world.info(0).epoch == epoch, "{told:?}");
    world.nodes[0].stalled = true;
    world.propose(0);
    world.run(6000);
    assert!(world.leads(1) || world.leads(2));
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_blocked_machine_holds_up_only_its_own_outcomes shows AnswersOutrunApplyThreads,
    a_read_waits_for_a_blocked_machine_but_not_for_the_leaders shows ReadsOutrunApplyThreads,
    a_leader_refuses_and_a_follower_rereads_what_its_machine_cannot_take,
    the_log_stays_for_a_blocked_machine shows TrimsOutrunApplyThreads,
    proposals_wait_for_a_machine_that_prepares_them_but_not_for_ever,
    an_entry_that_a_lost_leader_has_committed_is_not_committed_again shows ForwardedEntriesRepeat,
    a_submission_follows_the_lead_away_from_a_frozen_node,
    a_submission_without_a_leader_is_rejected_and_one_in_flight_unknown,
    an_entry_that_is_refused_or_grows_fails_no_other_in_its_batch,
    merged_calls_have_outcomes_of_their_own_also_across_a_failover shows ProposalsFailTogether SubmissionsFailTogether,
    a_witness_gets_its_answer_although_the_leader_fails,
    a_witness_gets_its_response_although_a_replica_without_state_reports_first shows FirstReportsLoseResponses,
    a_displaced_session_is_replaced_unnoticed,
    timeouts_leave_no_sessions_behind shows TimeoutsAbandonSessions,
    a_follower_at_which_somebody_waits_hears_at_once,
    a_longer_leader_timeout_rides_out_a_pause,
    a_longer_leader_timeout_rides_out_stalled_writes,
];

//! A writer's calls do not fail because they were merged, or had to wait.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use synod::config::Retention;
use synod::log::{Bounds, Commit, LogError};
use synod::simulation::{SimCall, SimOutcome, SimWriter};
use synod::{CommittedBatch, MachineError, StateMachine};

use super::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, Told, answer};

/// Enlarges each entry a hundredfold, and rejects empty ones.
struct Enlarger;

impl StateMachine for Enlarger {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            assert!(entry == entry_at(index).repeat(100), "index {index} has another entry");
        }
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        if entry.is_empty() { Err("it is empty".into()) } else { Ok(Some(entry.repeat(100))) }
    }
}

fn entry_at(index: u64) -> [u8; 8] {
    index.to_le_bytes()
}

fn start_call(world: &mut Shards, at: usize, call: SimCall) -> Told<SimOutcome> {
    let (told, tell) = answer();
    world.shard(at).log_call(1, call, tell);
    told
}

fn call(world: &mut Shards, call: SimCall) -> SimOutcome {
    let told = start_call(world, 0, call);
    world.run_until(6000, |_| told.lock().unwrap().is_some());
    told.lock().unwrap().take().expect("a call ends")
}

fn bounds(world: &mut Shards) -> Bounds {
    call(world, SimCall::bounds()).bounds().expect("the group has a leader").1
}

/// A writer of group 1 without a timeout, and its calls in flight.
struct Driver {
    writer: SimWriter,
    calls: VecDeque<Told<SimOutcome>>,
    now_ns: u64,
}

impl Driver {
    fn open(world: &mut Shards, is_exclusive: bool) -> Self {
        let seen = bounds(world);
        let opened = call(world, if is_exclusive { SimCall::fence(seen, 7) } else { SimCall::open(seen) });
        let session = if is_exclusive { 0 } else { opened.result().expect("it has ended").expect("it is open") };
        Self { writer: SimWriter::new(bounds(world), session, u64::MAX, 12_000), calls: VecDeque::new(), now_ns: 0 }
    }

    /// Sends the calls to a node until the writer has settled, for at most `ms`.
    fn run(&mut self, world: &mut Shards, at: usize, ms: u64) -> Option<Result<u64, LogError>> {
        for _ in 0..ms {
            if self.writer.settled().is_some() {
                break;
            }
            while let Some(call) = self.writer.next_call(self.now_ns) {
                self.calls.push_back(start_call(world, at, call));
            }
            world.run(1);
            self.now_ns += MS;
            let outcome = self.calls.front().and_then(|oldest| oldest.lock().unwrap().take());
            if outcome.is_some() {
                self.calls.pop_front();
            }
            if !self.writer.advance(outcome, self.now_ns) {
                self.calls.clear();
            }
        }
        self.writer.settled()
    }
}

fn outcome_of(commit: Commit) -> Result<u64, LogError> {
    let Poll::Ready(outcome) = pin!(commit).poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("the writer has settled, but a commit is open");
    };
    outcome
}

/// Several batches are in flight, so the later ones are in doubt when they are split.
fn a_writer_commits_up_to_a_refused_entry_however_its_batches_grow() {
    const ENTRIES: u64 = 2500;
    for (is_exclusive, is_conditional) in [(true, false), (false, false), (false, true)] {
        let mut world = Shards::new(Setup { segment_bytes: 16 << 20, ..Setup::default() });
        world.machines = Some(Arc::new(|_| Ok(Some(Box::new(Enlarger)))));
        let mut world = world.led();
        let mut driver = Driver::open(&mut world, is_exclusive);
        let append = |driver: &mut Driver, index| {
            driver.writer.append(is_conditional.then_some(index), &entry_at(index)).expect("the writer runs")
        };
        let mut commits = Vec::from_iter((1..=ENTRIES).map(|index| append(&mut driver, index)));
        assert_eq!(driver.run(&mut world, 1, 5000), Some(Ok(ENTRIES)));
        commits.extend((ENTRIES + 1..=ENTRIES + 5).map(|index| append(&mut driver, index)));
        let refused = driver.writer.append(None, b"").expect("the writer runs");
        let behind = append(&mut driver, ENTRIES + 7);
        assert_eq!(driver.run(&mut world, 1, 5000), Some(Ok(ENTRIES + 5)));
        assert!(commits.into_iter().map(outcome_of).eq((1..=ENTRIES + 5).map(Ok)));
        assert_eq!([refused, behind].map(outcome_of), [Err(LogError::Refused), Err(LogError::Refused)]);
        assert_eq!(bounds(&mut world).next_index, ENTRIES + 6);
    }
}

fn a_writer_that_waits_at_a_full_wal_does_not_expire() {
    const ENTRIES: u64 = 150;
    let setup = Setup { nodes: 1, segment_bytes: 64 << 10, ..Setup::default() };
    let world = Shards::new(setup).configured(|config| {
        config.keep = Retention::UntilTrimmed;
        config.wal_mib_max = 1;
        config.retain_mib = 0;
        config.session_idle_seconds = 2;
    });
    let mut world = world.led();
    let mut idle = Driver::open(&mut world, false);
    let mut busy = Driver::open(&mut world, false);
    for _ in 0..ENTRIES {
        busy.writer.append(None, &[7; 10_000]).expect("the writer runs");
    }
    assert_eq!(busy.run(&mut world, 0, 7000), None, "the writer does not wait");
    for _ in 0..10 {
        let seen = bounds(&mut world);
        call(&mut world, SimCall::truncate(seen, seen.next_index));
        busy.run(&mut world, 0, 1000);
    }
    assert_eq!(busy.writer.settled(), Some(Ok(ENTRIES)));
    let commit = idle.writer.append(None, b"late").expect("the writer runs");
    idle.run(&mut world, 0, 1000);
    assert_eq!(outcome_of(commit), Err(LogError::SessionExpired));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_writer_commits_up_to_a_refused_entry_however_its_batches_grow,
    a_writer_that_waits_at_a_full_wal_does_not_expire shows WaitingSessionsExpire,
};

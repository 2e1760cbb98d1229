//! The account of the load inside the leader, through stalls and leader changes.

use std::ops::Range;

use synod::GroupId;
use synod::error::Rejection;

use super::shard_load::{Leader, ShardLoad};
use crate::account::arithmetic::{self, CLOSE_MS, CLOSED, Driven, GROUPS, MS, OPEN, assert_near, kinds};
use crate::conditions::Load;
use crate::messages::{LoadPlan, Sample};
use crate::report::{FindingKind, Report};
use crate::stream::Completion;

/// A shard that keeps the proposals until the test completes them.
struct FakeShard {
    leads: bool,
    /// Above this many proposals, the shard is overloaded.
    capacity: usize,
    proposals: Vec<(GroupId, u64)>,
}

impl Leader for FakeShard {
    fn leads(&self, _: GroupId) -> bool {
        self.leads
    }

    fn propose(&mut self, group: GroupId, tag: u64, _: &[u8]) -> Result<(), Rejection> {
        if !self.leads {
            return Err(Rejection::NotLeader { leader: None });
        }
        if self.capacity <= self.proposals.len() {
            return Err(Rejection::Overloaded { what: synod::error::Overload::Log, retry_after_ms: 1 });
        }
        self.proposals.push((group, tag));
        Ok(())
    }

    fn wake_at(&mut self, _: u64) {}
}

struct Replica {
    load: ShardLoad,
    shard: FakeShard,
}

impl Replica {
    fn new(plan: &LoadPlan) -> Self {
        let load = ShardLoad::new(plan, 0, plan.payloads().unwrap(), arithmetic::scope(plan.load), 0).unwrap();
        Self { load, shard: FakeShard { leads: true, capacity: usize::MAX, proposals: Vec::new() } }
    }

    fn complete(&mut self, completion: Completion, now_ns: u64) {
        for (group, tag) in self.shard.proposals.drain(..) {
            self.load.completed(group, tag, 1, completion, now_ns);
        }
    }
}

impl Driven for Replica {
    fn send(&mut self, now_ns: u64) {
        self.load.wake(&mut self.shard, now_ns);
    }

    fn commit(&mut self, now_ns: u64) {
        self.complete(Completion::Committed, now_ns);
    }

    fn close(mut self, now_ns: u64) -> Sample {
        self.load.close(now_ns).into()
    }
}

#[test]
fn stalls_count_as_arithmetic_says() {
    arithmetic::check_stalls(|load| Replica::new(&arithmetic::plan(load)));
}

#[test]
fn entries_that_meet_backpressure_keep_their_due_times() {
    let mut replica = Replica::new(&arithmetic::plan(OPEN));
    for ms in 0..CLOSE_MS {
        replica.shard.capacity = if (2000..4000).contains(&ms) { 0 } else { usize::MAX };
        replica.commit(ms * MS);
        replica.send(ms * MS);
    }
    let report = arithmetic::report(OPEN, replica.close(CLOSE_MS * MS));
    assert_eq!(report.account.unwrap().committed, 4000);
    assert_near(report.latency_us.p90, 1600);
}

/// Two replicas. The first commits nothing from `gap_ms.start` on, and learns at `deposed_ms` that it does not lead. The
/// second leads from `gap_ms.end` on.
fn change_leader(load: Load, gap_ms: Range<u64>, deposed_ms: u64) -> Report {
    let dir = tempfile::tempdir().unwrap();
    let plan = LoadPlan { shared_dir: Some(dir.path().to_owned()), ..arithmetic::plan(load) };
    let mut old = Replica::new(&plan);
    let mut new = Replica::new(&LoadPlan { own_groups: [].into(), origin: 2, ..plan });
    for ms in 0..CLOSE_MS {
        old.shard.leads = ms < deposed_ms;
        new.shard.leads = gap_ms.end <= ms;
        if ms < gap_ms.start {
            old.commit(ms * MS);
        } else if ms == deposed_ms {
            old.complete(Completion::UNKNOWN, ms * MS);
        }
        new.commit(ms * MS);
        old.send(ms * MS);
        new.send(ms * MS);
    }
    let mut sample = new.close(CLOSE_MS * MS);
    sample.merge(&old.close(CLOSE_MS * MS));
    let report = arithmetic::report(load, sample);
    let account = report.account.as_ref().unwrap();
    assert_eq!(account.due, account.ended());
    report
}

#[test]
fn a_new_leader_continues_the_schedule_where_the_old_one_left_it() {
    let report = change_leader(OPEN, 2000..4000, 2500);
    let account = report.account.as_ref().unwrap();
    // Those of the first 500 ms were in flight at the old leader. The others waited for the new one.
    assert_eq!((account.due, account.failed, account.committed), (4000, 501, 3499));
    assert_near(account.error_wait_us.max, 500);
    assert_near(report.latency_us.max, 1500);
    assert_eq!(kinds(&report), [FindingKind::RateMissed, FindingKind::Errors]);
    arithmetic::assert_outages(&report, &[[1000, 2000]]);

    let report = change_leader(CLOSED, 2000..4000, 2500);
    arithmetic::assert_outages(&report, &[[1000, 2000]]);
    assert_eq!(report.account.unwrap().failed, 3 * GROUPS);
    assert_near(report.latency_us.max, 1500);
}

#[test]
fn an_old_leader_that_learns_late_shares_no_entry_with_the_new_one() {
    let report = change_leader(OPEN, 2000..2200, 4000);
    let account = report.account.as_ref().unwrap();
    assert_eq!((account.due, account.failed), (4000, 2001));
    assert_near(report.all_due_us.p90, 1600);
}

#[test]
fn entries_that_no_leader_takes_are_unfinished_once() {
    let report = change_leader(OPEN, 3000..CLOSE_MS, 3000);
    assert_eq!(report.account.unwrap().unfinished, 2000);
    assert_near(report.latency_us.max, 12_000);
    assert_eq!(change_leader(CLOSED, 3000..CLOSE_MS, 3000).account.unwrap().unfinished, 3 * GROUPS);
}

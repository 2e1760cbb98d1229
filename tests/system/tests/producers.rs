//! Producers: code that proposes on a shard's own thread.

use std::sync::mpsc::{Sender, channel};

use futures_util::FutureExt;
use synod::config::LoneWrite;
use synod::propose::Outcome;
use synod::shard_local::{LocalShard, Producer};
use synod::{GroupId, Handle, Pending};
use synod_sim::{Cluster, PATIENCE};

const COMMITS: u64 = 300;

/// Keeps one entry in flight in group 1. After its first commit it proposes to group 2 through the mailbox, and after
/// its last it reports whether that proposal has completed.
struct Relentless {
    node: Handle,
    commits: u64,
    is_in_flight: bool,
    mailed: Option<Pending<Outcome>>,
    was_served: Sender<bool>,
}

impl Producer for Relentless {
    fn completed(&mut self, _: GroupId, _: u64, _: u32, outcome: Outcome, _: u64) {
        outcome.unwrap();
        (self.commits, self.is_in_flight) = (self.commits + 1, false);
        match self.commits {
            1 => self.mailed = Some(self.node.propose(2, b"mail")),
            COMMITS => self.was_served.send(self.mailed.take().unwrap().now_or_never().is_some()).unwrap(),
            _ => {}
        }
    }

    fn wake(&mut self, shard: &mut LocalShard<'_>) {
        if !self.is_in_flight && self.commits < COMMITS {
            self.is_in_flight = shard.propose(1, self.commits, b"entry").is_ok();
        }
    }
}

#[test]
fn a_producer_on_a_single_voter_does_not_starve_the_mailbox() {
    let cluster = Cluster::start(1, |c| (c.groups, c.shards, c.lone_write) = (2, 1, LoneWrite::Blocking));
    let (node, _) = (cluster.leader(1), cluster.leader(2));
    let (was_served, report) = channel();
    let producer = Relentless { node: node.clone(), commits: 0, is_in_flight: false, mailed: None, was_served };
    node.on_shard(1, move |shard| shard.attach(Box::new(producer))).unwrap();
    assert!(report.recv_timeout(PATIENCE).unwrap());
}

/// Proposes more large entries at once than a group's window holds.
struct Burst {
    next_tag: u64,
    outcomes: Sender<(u64, Outcome)>,
}

impl Producer for Burst {
    fn completed(&mut self, _: GroupId, tag: u64, _: u32, outcome: Outcome, _: u64) {
        self.outcomes.send((tag, outcome)).unwrap();
    }

    fn wake(&mut self, shard: &mut LocalShard<'_>) {
        while self.next_tag < 10 {
            shard.propose(1, self.next_tag, &vec![7; 1 << 20]).unwrap();
            self.next_tag += 1;
        }
    }
}

#[test]
fn entries_that_time_out_in_the_queue_are_reported_after_those_in_flight() {
    let cluster = Cluster::start(2, |c| {
        (c.shards, c.preferred_leader, c.leader_timeout_ms, c.queue_ms_max) = (1, Some(1), 3000, 100)
    });
    synod_sim::wait_until("node 1 leads", || cluster.leader(1).node() == 1);
    let (leader, (outcomes, reported)) = (cluster.node(1), channel());
    // The follower's shard is blocked, so nothing commits until the queue has timed out.
    cluster
        .node(2)
        .on_shard(1, move |_| {
            leader.on_shard(1, |shard| shard.attach(Box::new(Burst { next_tag: 0, outcomes }))).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(600));
        })
        .unwrap();
    let outcomes = Vec::from_iter((0..10).map(|_| reported.recv_timeout(PATIENCE).unwrap()));
    assert!(outcomes.iter().map(|(tag, _)| *tag).eq(0..10) && outcomes[9].1.is_err(), "{outcomes:?}");
}

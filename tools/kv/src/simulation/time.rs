//! Simulated wall clocks: injected skew, the servers' clock votes, and a client that checks key expiry.

use synod::{Consistency, GroupId};

use super::{Flaw, NODES_MAX, NOW_MS, STORM_MS, World, hear, sleep};
use crate::cluster::clock::AHEAD_MS_MAX;
use crate::cluster::clock::vote::Vote;
use crate::machine::Machine;
use crate::resp::reply::Reply;

/// The true Unix time at the start of a run.
const EPOCH_MS: i64 = 1_800_000_000_000;
const WRONG_MS: i64 = 2 * 3_600_000;
const TTL_MS: u64 = 500;

#[derive(Default)]
pub(super) struct Clocks {
    /// The error of each node's system clock.
    errors_ms: [i64; NODES_MAX],
    /// The error of each server's cluster clock, once a majority has agreed.
    servers_ms: [Option<i64>; NODES_MAX],
    /// Until then, keys may expire at any time, because a majority of the clocks was wrong.
    confused_until_ms: u64,
    /// The latest time that was seen in a group.
    latest_ms: u64,
}

impl World {
    /// The time that a server writes into entries.
    pub(super) fn time_at(&self, at: usize) -> Option<u64> {
        self.clocks.borrow().servers_ms[at].map(|error_ms| (EPOCH_MS + NOW_MS.get() as i64 + error_ms) as u64)
    }

    pub(super) fn transaction_ms(&self) -> u64 {
        self.time_at(self.any_node()).unwrap_or(0).max(self.clocks.borrow().latest_ms)
    }

    /// Skews one clock at a time. Every third run also skews all clocks at once.
    pub(super) async fn set_clocks(&self, seed: u64) {
        if seed % 3 == 2 {
            sleep(2000).await;
            self.clocks.borrow_mut().confused_until_ms = STORM_MS + 1500;
            self.clocks.borrow_mut().errors_ms = [WRONG_MS; NODES_MAX];
            sleep(1500).await;
        }
        while NOW_MS.get() < STORM_MS {
            let mut errors_ms = [0; NODES_MAX];
            errors_ms[self.any_node()] = [WRONG_MS, -WRONG_MS, 0][self.below(3) as usize];
            self.clocks.borrow_mut().errors_ms = errors_ms;
            sleep(self.below(1000)).await;
        }
        self.clocks.borrow_mut().errors_ms = [0; NODES_MAX];
    }

    /// A server's clock vote loop.
    pub(super) async fn keep_time(&self, at: usize) {
        let mut vote = Vote::default();
        loop {
            sleep(10).await;
            let shards = self.shards.borrow();
            let mut clocks = self.clocks.borrow_mut();
            if !shards.nodes[at].is_up() {
                vote = Vote::default();
                clocks.servers_ms[at] = None;
                continue;
            }
            let answers = |peer: &usize| *peer != at && shards.nodes[*peer].is_up() && !shards.nodes[*peer].paused;
            let peers: Vec<i64> = (0..self.nodes).filter(answers).map(|peer| clocks.errors_ms[peer] * 1000).collect();
            let verdict = vote.take(clocks.errors_ms[at] * 1000, &peers, self.nodes, 0);
            if self.flaw == Flaw::OwnClock {
                clocks.servers_ms[at] = Some(clocks.errors_ms[at]);
            } else if verdict.is_agreed {
                clocks.servers_ms[at] = Some(verdict.offset_us / 1000);
            }
        }
    }

    /// A leader's maintenance of its group's time.
    pub(super) fn look_after_time(&self, at: usize, group: GroupId, (now_ms, latest_ms): (u64, u64)) {
        let mut clocks = self.clocks.borrow_mut();
        clocks.latest_ms = clocks.latest_ms.max(latest_ms);
        drop(clocks);
        let time = self.time_at(at).filter(|time| now_ms > time + AHEAD_MS_MAX && self.flaw != Flaw::NeverSetBack);
        if let Some(time) = time {
            drop(self.send(group, &Machine::set_back(time)));
        }
    }

    /// Checks that a key lives for its TTL, and no longer.
    pub(super) async fn expire(&self) {
        let request_ids = crate::machine::dedup::RequestIds::new(200);
        loop {
            let begin_ms = NOW_MS.get();
            self.execute(&request_ids, 2, &format!("set e 1 px {TTL_MS}")).await;
            let set_ms = NOW_MS.get();
            loop {
                let asked_ms = NOW_MS.get();
                // Only entries make time pass.
                self.execute(&request_ids, 2, "dbsize").await;
                let exists = |machine: &Machine| machine.read_command(&[b"exists", b"e"]) == Reply::Whole(1);
                let Some(is_there) = hear(self.look(self.any_replica(2), 2, Consistency::Linearizable, exists)).await
                else {
                    continue;
                };
                let is_late = is_there && asked_ms > set_ms + TTL_MS;
                if is_late || !is_there {
                    let is_wrong = is_late || NOW_MS.get() < begin_ms + TTL_MS;
                    let is_excused = begin_ms < self.clocks.borrow().confused_until_ms;
                    self.check(if is_late { "late expiry" } else { "expiry" }, is_excused || !is_wrong);
                    break;
                }
                sleep(50).await;
            }
        }
    }
}

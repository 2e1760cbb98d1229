//! Carries log calls to the nodes. Under faults it loses calls and responses, and delivers calls late.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

use synod::GroupId;
use synod::simulation::{SimCall, SimOutcome, SimWriter};

use super::cluster::Cluster;

#[derive(Default)]
pub(super) struct Link {
    /// Attempts that their callers have given up on, with the times of their arrivals.
    late: Vec<(u64, GroupId, SimCall)>,
}

impl Link {
    fn send(&mut self, cluster: &mut Cluster, node: usize, id: GroupId, call: SimCall) -> Receiver<SimOutcome> {
        let ((sender, outcome), at) = (channel(), cluster.host_of(node, id));
        let has_faults = cluster.shared.lock().has_faults;
        // An attempt arrives at most once, as over TCP: its rejection proves that it has no effect.
        match has_faults.then(|| cluster.below(24)) {
            Some(0..2) => self.late.push((cluster.now_ns + cluster.below(4 * cluster.failover_ns()), id, call)),
            _ if !cluster.runs(at) => {}
            Some(2) => {}
            Some(3) => cluster.with_shard(at, |shard| shard.log_call(id, call, drop)),
            _ => cluster.with_shard(at, |shard| shard.log_call(id, call, move |outcome| drop(sender.send(outcome)))),
        }
        outcome
    }

    pub(super) fn deliver_late(&mut self, cluster: &mut Cluster) {
        let now_ns = cluster.now_ns;
        for (_, id, call) in Vec::from_iter(self.late.extract_if(.., |(at_ns, ..)| *at_ns <= now_ns)) {
            self.send_anywhere(cluster, id, call);
        }
    }

    pub(super) fn send_anywhere(&mut self, cluster: &mut Cluster, id: GroupId, call: SimCall) -> Receiver<SimOutcome> {
        let node = cluster.any_node();
        self.send(cluster, node, id, call)
    }
}

pub(super) fn receive(outcome: &Receiver<SimOutcome>) -> Option<SimOutcome> {
    outcome.try_recv().map_or_else(|error| (error == TryRecvError::Disconnected).then_some(SimOutcome::UNKNOWN), Some)
}

/// A writer, and its calls in flight.
pub(super) struct Pipe {
    id: GroupId,
    node: usize,
    pub(super) writer: SimWriter,
    outcomes: VecDeque<Receiver<SimOutcome>>,
}

impl Pipe {
    pub(super) fn new(id: GroupId, node: usize, writer: SimWriter) -> Self {
        Self { id, node, writer, outcomes: VecDeque::new() }
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster, link: &mut Link) {
        loop {
            let outcome = self.outcomes.front().and_then(receive);
            let has_outcome = outcome.is_some() && self.outcomes.pop_front().is_some();
            if outcome.as_ref().is_some_and(|outcome| outcome.result().is_none()) {
                tracing::debug!(ms = cluster.now_ms(), self.id, node = self.node + 1, ?outcome, "a writer retries");
                self.node = cluster.any_node();
            }
            if !self.writer.advance(outcome, cluster.now_ns) {
                self.outcomes.clear();
            }
            if !has_outcome {
                break;
            }
        }
        while let Some(call) = self.writer.next_call(cluster.now_ns) {
            self.outcomes.push_back(link.send(cluster, self.node, self.id, call));
        }
    }
}

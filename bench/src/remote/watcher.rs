//! Notices the nodes' elections, checkpoints and faults by polling their groups' status.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use synod::client::Connector;
use synod::{GroupId, NodeId};

use super::QUERY_TIMEOUT;
use crate::load_results::{NodeFault, NodeState};
use crate::measure::{NodeEvent, unix_seconds};
use crate::report::EventKind;

const PAUSE_MIN: Duration = Duration::from_millis(250);
/// A listing costs a node time in proportion to its groups, so the pause grows with them.
const PAUSE_PER_GROUP: Duration = Duration::from_millis(1);
/// The most events kept per node.
const EVENTS_MAX: usize = 1 << 18;

/// A query that fails sooner has not timed out: the connection was closed or refused.
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(500);

/// What happened to the nodes.
#[derive(Default)]
pub(super) struct Watched {
    pub(super) events: Vec<NodeEvent>,
    /// Each with its time. All times are in seconds since 1970.
    pub(super) faults: Vec<(f64, NodeFault)>,
    /// The times of those faults that hit a leader of the run's groups.
    pub(super) leader_failures: Vec<f64>,
    /// Whether the node led any of the run's groups at its last response.
    leads: bool,
}

impl Watched {
    /// Records a fault of the one node that is watched, if it is worse than the earlier ones.
    fn add_fault(&mut self, unix_seconds: f64, node: NodeId, state: NodeState, what: &str) {
        if self.faults.iter().all(|(_, fault)| fault.state < state) {
            self.faults.push((unix_seconds, NodeFault { node, state, what: format!("node {node} {what}") }));
            // A node that hangs and is then killed has failed once.
            if std::mem::take(&mut self.leads) {
                self.leader_failures.push(unix_seconds);
            }
        }
    }
}

/// One thread per node. A thread ends when its sender is dropped.
pub(super) struct Watcher(Vec<(Sender<()>, JoinHandle<Watched>)>);

impl Watcher {
    /// `groups` are the run's, sorted.
    pub(super) fn start(cluster: Connector, groups: &[GroupId]) -> Self {
        let start = |node| {
            let ((running, stopped), cluster, groups) = (channel(), cluster.clone(), groups.to_vec());
            (running, std::thread::spawn(move || watch(&cluster, node, &groups, &stopped)))
        };
        Self(cluster.members.iter().map(|member| start(member.node)).collect())
    }

    /// Polls once more, and returns all that was seen.
    pub(super) fn stop(self) -> Watched {
        let threads: Vec<_> = self.0.into_iter().map(|(_, thread)| thread).collect();
        let mut all = Watched::default();
        for thread in threads {
            let watched = thread.join().expect("no watcher panics");
            all.events.extend(watched.events);
            all.faults.extend(watched.faults);
            all.leader_failures.extend(watched.leader_failures);
        }
        all
    }
}

/// The time between two listings of a node that has so many groups.
pub(super) fn pause(groups: usize) -> Duration {
    PAUSE_MIN.max(PAUSE_PER_GROUP * groups as u32)
}

fn watch(cluster: &Connector, node: NodeId, groups: &[GroupId], stopped: &Receiver<()>) -> Watched {
    let (mut client, mut watched, mut is_last) = (cluster.client(), Watched::default(), false);
    // By group: the node's process, its elections, and its newest checkpoint.
    let mut known = HashMap::new();
    // When the previous query was refused, if it was.
    let mut refused_at = None;
    loop {
        let (start, asked_at) = (Instant::now(), unix_seconds());
        if let Ok(info) = client.info(node, QUERY_TIMEOUT) {
            refused_at = None;
            let unix_seconds = unix_seconds();
            for group in &info.groups {
                let now = (info.process, group.elections, group.checkpoint_index);
                let Some((process, elections, checkpoint)) = known.insert(group.group, now) else { continue };
                if process != info.process {
                    watched.add_fault(asked_at, node, NodeState::Down, "restarted");
                }
                // A restarted node counts from 0.
                let won = group.elections.saturating_sub(if process == info.process { elections } else { 0 });
                let kinds = (0..won).map(|_| EventKind::Election);
                let kinds = kinds.chain((checkpoint < group.checkpoint_index).then_some(EventKind::Checkpoint));
                let room = EVENTS_MAX - watched.events.len();
                let events = kinds.take(room).map(|kind| NodeEvent { unix_seconds, kind, node, group: group.group });
                watched.events.extend(events);
            }
            watched.leads = info.groups.iter().any(|of| 0 < of.epoch && groups.binary_search(&of.group).is_ok());
        } else {
            if REFUSAL_TIME_MAX <= start.elapsed() {
                watched.add_fault(asked_at, node, NodeState::Hung, "stopped responding");
            } else if let Some(since) = refused_at.replace(asked_at) {
                // A healthy node may close one connection, but it accepts the next.
                watched.add_fault(since, node, NodeState::Down, "went down");
            }
            // A node that hangs is not waited for a second time.
            is_last = stopped.try_recv() == Err(TryRecvError::Disconnected);
        }
        if is_last {
            return watched;
        }
        is_last = stopped.recv_timeout(pause(known.len())) != Err(RecvTimeoutError::Timeout);
    }
}

//! Notices the nodes' elections and checkpoints by polling their groups' status.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use synod::NodeId;
use synod::client::Connector;

use super::QUERY_TIMEOUT;
use crate::measure::{NodeEvent, unix_seconds};
use crate::report::EventKind;

const PAUSE_MIN: Duration = Duration::from_millis(250);
/// A listing costs a node time in proportion to its groups, so the pause grows with them.
const PAUSE_PER_GROUP: Duration = Duration::from_millis(1);
/// The most events kept per node.
const EVENTS_MAX: usize = 1 << 18;

/// One thread per node. A thread ends when its sender is dropped.
pub(super) struct Watcher(Vec<(Sender<()>, JoinHandle<Vec<NodeEvent>>)>);

impl Watcher {
    pub(super) fn start(cluster: Connector) -> Self {
        let start = |node| {
            let ((running, stopped), cluster) = (channel(), cluster.clone());
            (running, std::thread::spawn(move || watch(&cluster, node, &stopped)))
        };
        Self(cluster.members.iter().map(|member| start(member.node)).collect())
    }

    /// Polls once more, and returns all events.
    pub(super) fn stop(self) -> Vec<NodeEvent> {
        let threads: Vec<_> = self.0.into_iter().map(|(_, thread)| thread).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no watcher panics")).collect()
    }
}

/// The time between two listings of a node that has so many groups.
pub(super) fn pause(groups: usize) -> Duration {
    PAUSE_MIN.max(PAUSE_PER_GROUP * groups as u32)
}

fn watch(cluster: &Connector, node: NodeId, stopped: &Receiver<()>) -> Vec<NodeEvent> {
    let (mut client, mut events, mut is_last) = (cluster.client(), Vec::new(), false);
    // By group: the node's process, its elections, and its newest checkpoint.
    let mut known = HashMap::new();
    loop {
        if let Ok(info) = client.info(node, QUERY_TIMEOUT) {
            let unix_seconds = unix_seconds();
            for group in &info.groups {
                let now = (info.process, group.elections, group.checkpoint_index);
                let Some((process, elections, checkpoint)) = known.insert(group.group, now) else { continue };
                // A restarted node counts from 0.
                let won = group.elections.saturating_sub(if process == info.process { elections } else { 0 });
                let kinds = (0..won).map(|_| EventKind::Election);
                let kinds = kinds.chain((checkpoint < group.checkpoint_index).then_some(EventKind::Checkpoint));
                let room = EVENTS_MAX - events.len();
                events.extend(kinds.take(room).map(|kind| NodeEvent { unix_seconds, kind, node, group: group.group }));
            }
        } else {
            // A node that hangs is not waited for a second time.
            is_last = stopped.try_recv() == Err(TryRecvError::Disconnected);
        }
        if is_last {
            return events;
        }
        is_last = stopped.recv_timeout(pause(known.len())) != Err(RecvTimeoutError::Timeout);
    }
}

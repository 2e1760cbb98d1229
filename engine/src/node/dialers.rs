//! The threads that maintain a node's connections to its peers, one per peer.

use std::collections::HashMap;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Mutex, MutexGuard};
use std::thread::JoinHandle;

use super::thread_limit::ADVICE;
use crate::api::outcome::NodeId;
use crate::node::shard_pairs::Pair;

/// An event for a peer's dialer.
pub(crate) enum DialerEvent {
    /// This pair of shards is connected, whichever side dialed.
    Connected(Pair),
    /// This pair of shards lost its connection, for this reason.
    Broken(Pair, String),
    /// Whether this shard needs a connection. Initially every shard does.
    Needed(usize, bool),
    /// The peer has dialed in, and advertised this address.
    Advertised(String),
    /// The peer's hello for this pair did not show its release. Its reply to a dial does.
    CallBack(Pair),
    /// The node is stopping, or the peer is unregistered.
    Stop,
}

/// All dialers of a node.
#[derive(Default)]
pub(crate) struct Dialers {
    running: Mutex<Running>,
}

#[derive(Default)]
struct Running {
    /// No more dialers are started.
    stopped: bool,
    /// The `Needed` events for nodes that have no dialer yet, by shard.
    early: HashMap<NodeId, HashMap<usize, bool>>,
    by_node: HashMap<NodeId, (Sender<DialerEvent>, JoinHandle<()>)>,
}

impl Dialers {
    /// Starts a peer's dialer, unless it has one or the node is stopping. `spawn` gets the dialer's event channel.
    pub(crate) fn start(
        &self,
        node: NodeId,
        spawn: impl FnOnce(Receiver<DialerEvent>) -> std::io::Result<JoinHandle<()>>,
    ) {
        let mut running = self.running();
        if running.stopped || running.by_node.contains_key(&node) {
            return;
        }
        let (send, receive) = mpsc::channel();
        for (shard, needed) in running.early.remove(&node).unwrap_or_default() {
            let _ = send.send(DialerEvent::Needed(shard, needed));
        }
        match spawn(receive) {
            Ok(thread) => _ = running.by_node.insert(node, (send, thread)),
            Err(error) => tracing::error!(node, %error, "no thread can dial a node: {ADVICE}, and restart this node"),
        }
    }

    /// Sends an event to a peer's dialer, if there is one.
    pub(crate) fn notify(&self, node: NodeId, event: DialerEvent) {
        let mut running = self.running();
        if let Some((dialer, _)) = running.by_node.get(&node) {
            let _ = dialer.send(event);
        } else if let DialerEvent::Needed(shard, needed) = event {
            running.early.entry(node).or_default().insert(shard, needed);
        }
    }

    /// Signals all dialers to stop.
    pub(crate) fn stop(&self) {
        let mut running = self.running();
        running.stopped = true;
        for (dialer, _) in running.by_node.values() {
            drop(dialer.send(DialerEvent::Stop));
        }
    }

    /// Waits for all dialers to exit.
    pub(crate) fn join(&self) {
        let ended: Vec<_> = self.running().by_node.drain().collect();
        for (_, (_, thread)) in ended {
            drop(thread.join());
        }
    }

    fn running(&self) -> MutexGuard<'_, Running> {
        self.running.lock().expect("no holder panics")
    }
}

//! The connection pool, with the nodes' addresses and recent failures.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::connection::{Connection, Purpose};
use super::{CallError, lock};
use crate::api::outcome::{GroupId, NodeId};
use crate::client::{ClientError, Connector};
use crate::protocol::log_requests::PeerInfo;

/// Reconnect backoff: for this long after a connection closes, calls fail with its error.
const REDIAL_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Pool {
    pub(super) connector: Arc<Connector>,
    /// By node and shard.
    connections: Mutex<HashMap<(NodeId, u64, Purpose), Connection>>,
    /// Each node's last connection failure; cleared by a successful connection.
    failures: Arc<Mutex<HashMap<NodeId, Instant>>>,
}

impl Pool {
    pub(super) fn new(connector: Connector) -> Self {
        Self { connector: Arc::new(connector), connections: Mutex::default(), failures: Arc::default() }
    }

    /// The connection to the shard of `group` on a node. It may still be connecting.
    pub(super) fn connection(&self, node: NodeId, group: GroupId, purpose: Purpose) -> Result<Connection, CallError> {
        let key = (node, group % self.connector.shards.max(1) as u64, purpose);
        let mut connections = lock(&self.connections);
        if let Some(connection) = connections.get(&key).filter(|connection| !connection.is_closed_for(REDIAL_PAUSE)) {
            return Ok(connection.clone());
        }
        self.connector.watch_nodes();
        let member = self.connector.known(node);
        let member = member.ok_or_else(|| ClientError::Failed(format!("the address of node {node} is not known")))?;
        let failures = Arc::clone(&self.failures);
        let report = move |is_reached| {
            if is_reached {
                lock(&failures).remove(&node);
            } else {
                lock(&failures).insert(node, Instant::now());
            }
        };
        let connection = Connection::open(Arc::clone(&self.connector), member, group, purpose, report);
        connections.insert(key, connection.clone());
        Ok(connection)
    }

    /// The nodes whose addresses are known.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.connector.nodes();
        nodes.sort_unstable();
        nodes
    }

    /// The time of a node's last failure, unless it was reached since.
    pub(super) fn failed_at(&self, node: NodeId) -> Option<Instant> {
        lock(&self.failures).get(&node).copied()
    }

    /// Whether a node's address must be discovered: it is not in the cluster file, and no working address is known.
    pub(super) fn lacks_address(&self, node: NodeId) -> bool {
        !self.is_configured(node) && (self.connector.known(node).is_none() || self.failed_at(node).is_some())
    }

    pub(super) fn learn(&self, peers: &[PeerInfo]) {
        self.connector.known_nodes().learn(peers);
    }

    fn is_configured(&self, node: NodeId) -> bool {
        self.connector.members.iter().any(|member| member.node == node)
    }
}

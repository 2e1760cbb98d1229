//! What a connector has learned about its cluster's nodes, and the thread that keeps learning.
//!
//! A client may be idle while all nodes of its cluster file are replaced, so its own calls are not enough.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{CONNECT_TIMEOUT, Client, ClientError, Connector};
use crate::api::outcome::NodeId;
use crate::config::{Member, hosts};
use crate::platform::threads;
use crate::protocol::log_requests::PeerInfo;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many polls the thread turns to the next node, since one that is cut off hears no news.
const POLLS_PER_NODE: u32 = 30;
/// How many reported addresses are remembered for each node.
const ADDRESSES_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct KnownNodes {
    /// The addresses that other nodes have reported for a node, latest first.
    reported: BTreeMap<NodeId, Vec<SocketAddr>>,
    forgotten: BTreeSet<NodeId>,
}

impl KnownNodes {
    pub(super) fn learn(&mut self, peers: &[PeerInfo]) {
        for peer in peers {
            let Ok(address) = hosts::parse(&peer.address) else { continue };
            let addresses = self.reported.entry(peer.node).or_default();
            addresses.retain(|earlier| *earlier != address);
            addresses.insert(0, address);
            addresses.truncate(ADDRESSES_MAX);
        }
    }

    pub(super) fn get(&self, node: NodeId) -> Option<Member> {
        Some(Member { node, address: *self.reported.get(&node)?.first()? })
    }

    /// A member's new address, if the nodes have known it at this one. Any other address may be a tunnel to the node.
    pub(super) fn moved(&self, member: Member) -> Option<SocketAddr> {
        let (latest, earlier) = self.reported.get(&member.node)?.split_first()?;
        earlier.contains(&member.address).then_some(*latest)
    }

    /// The `listed` nodes and then the others, without the forgotten ones. It is never empty.
    pub(super) fn ids(&self, listed: &[Member]) -> Vec<NodeId> {
        let mut nodes = Vec::from_iter(listed.iter().map(|member| member.node));
        nodes.extend(self.reported.keys().filter(|node| listed.iter().all(|member| member.node != **node)));
        if nodes.iter().any(|node| !self.forgotten.contains(node)) {
            nodes.retain(|node| !self.forgotten.contains(node));
        }
        nodes
    }
}

/// The thread of a connector and its clones. It ends soon after the last of them is dropped.
#[derive(Debug, Default)]
pub(super) struct NodeWatch {
    has_begun: AtomicBool,
}

impl NodeWatch {
    /// A watch that never starts a thread.
    pub(super) fn none() -> Self {
        Self { has_begun: AtomicBool::new(true) }
    }

    pub(super) fn begin(self: &Arc<Self>, connector: &Connector) {
        if self.has_begun.load(Ordering::Relaxed) || self.has_begun.swap(true, Ordering::Relaxed) {
            return;
        }
        let watch = Arc::downgrade(self);
        let connector = connector.unwatched();
        if threads::spawn("synod-nodes", move || follow(&watch, &connector)).is_err() {
            self.has_begun.store(false, Ordering::Relaxed);
        }
    }
}

fn follow(watch: &Weak<NodeWatch>, connector: &Connector) {
    let is_needed_later = || {
        std::thread::sleep(POLL_INTERVAL);
        watch.strong_count() > 0
    };
    while is_needed_later() {
        for node in connector.nodes() {
            // A client for each node, so that only one connection is open.
            let mut source = Source { client: connector.client(), node, ids: Vec::new() };
            for _ in 0..POLLS_PER_NODE {
                if !source.poll().unwrap_or(false) {
                    break;
                }
                if !is_needed_later() {
                    return;
                }
            }
        }
    }
}

/// The node that the thread asks.
struct Source {
    client: Client,
    node: NodeId,
    /// The nodes in its last response.
    ids: Vec<NodeId>,
}

impl Source {
    /// Returns whether the node reaches most of the others.
    fn poll(&mut self) -> Result<bool, ClientError> {
        // A shard answers this by itself, so thousands of clients cost little.
        let nodes = self.client.nodes_known_to(self.node, 0)?.nodes;
        let ids = Vec::from_iter(nodes.iter().map(|known| known.node));
        if ids != self.ids {
            let peers = self.client.peers(self.node, CONNECT_TIMEOUT)?;
            let forgotten = self.client.forgotten(self.node, CONNECT_TIMEOUT)?;
            let mut known = self.client.connector().known_nodes();
            known.learn(&peers);
            known.forgotten.extend(forgotten);
            self.ids = ids;
        }
        Ok(2 * nodes.iter().filter(|known| known.up).count() > nodes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: NodeId, port: u16) -> Member {
        Member { node, address: ([127, 0, 0, 1], port).into() }
    }

    fn report(known: &mut KnownNodes, Member { node, address }: Member) {
        known.learn(&[PeerInfo { node, address: address.to_string(), waited_for: false, away: None }]);
    }

    #[test]
    fn new_nodes_follow_the_listed_ones_and_forgotten_ones_are_left_out() {
        let mut known = KnownNodes::default();
        let listed = [member(3, 3), member(2, 2)];
        report(&mut known, member(1, 1));
        report(&mut known, member(2, 2));
        assert_eq!(known.ids(&listed), [3, 2, 1]);
        known.forgotten.extend([2, 3]);
        assert_eq!(known.ids(&listed), [1]);
    }

    #[test]
    fn a_client_follows_a_move_but_does_not_leave_its_tunnel() {
        let mut known = KnownNodes::default();
        report(&mut known, member(2, 7002));
        assert_eq!(known.moved(member(2, 7002)), None);
        report(&mut known, member(2, 7012));
        assert_eq!(known.moved(member(2, 7002)), Some(member(2, 7012).address));
        assert_eq!(known.moved(member(2, 9002)), None);
    }
}

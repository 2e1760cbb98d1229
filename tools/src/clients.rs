//! A client for each node, so that a command asks all nodes at once, and not one round trip or timeout after another.

use std::collections::BTreeMap;

use synod::NodeId;
use synod::client::{Client, Connector};
use synod::config::Cluster;

const THREADS_MAX: usize = 64;

pub(crate) struct Clients {
    cluster: Connector,
    by_node: BTreeMap<NodeId, Client>,
}

impl Clients {
    pub(crate) fn new(cluster: &Connector) -> Self {
        Self { cluster: cluster.clone(), by_node: BTreeMap::new() }
    }

    /// The cluster, with the addresses of the nodes that were asked although the cluster file lacks them.
    pub(crate) fn cluster(&self) -> Cluster {
        let mut cluster = (*self.cluster).clone();
        let found =
            self.by_node.values().flat_map(|client| client.cluster().members.iter().skip(self.cluster.members.len()));
        cluster.members.extend(found);
        cluster
    }

    pub(crate) fn of(&mut self, node: NodeId) -> &mut Client {
        self.by_node.entry(node).or_insert_with(|| self.cluster.client())
    }

    /// Returns the results in the order of `nodes`.
    pub(crate) fn ask<T: Send>(
        &mut self,
        nodes: impl IntoIterator<Item = NodeId>,
        query: impl Fn(&mut Client, NodeId) -> T + Sync,
    ) -> Vec<(NodeId, T)> {
        let (mut results, query) = (Vec::new(), &query);
        for nodes in Vec::from_iter(nodes).chunks(THREADS_MAX) {
            std::thread::scope(|scope| {
                let threads = Vec::from_iter(nodes.iter().map(|&node| {
                    let mut client = self.by_node.remove(&node).unwrap_or_else(|| self.cluster.client());
                    scope.spawn(move || (node, query(&mut client, node), client))
                }));
                for thread in threads {
                    let (node, result, client) = thread.join().expect("no query panics");
                    self.by_node.insert(node, client);
                    results.push((node, result));
                }
            });
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};
    use std::time::Duration;

    use synod::Config;
    use synod::config::Member;

    use super::*;

    #[test]
    fn all_nodes_are_asked_at_once_and_keep_their_order() {
        let members = (1..=3).map(|node| Member { node, address: ([127, 0, 0, 1], node as u16).into() });
        let mut clients = Clients::new(&Config::new(1, 1, "", members.collect()).cluster().into());
        let (begun, changed) = (Mutex::new(0), Condvar::new());
        let results = clients.ask([3, 1, 2], |_, _| {
            *begun.lock().unwrap() += 1;
            changed.notify_all();
            *changed.wait_timeout_while(begun.lock().unwrap(), Duration::from_secs(60), |count| *count < 3).unwrap().0
        });
        assert_eq!(results, [(3, 3), (1, 3), (2, 3)]);
    }
}

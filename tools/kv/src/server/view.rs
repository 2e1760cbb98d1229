//! The topology as Redis Cluster clients see it.
//!
//! In Redis Cluster, each node is a primary with slots or a replica of one primary. So a node that leads groups appears
//! as a primary with their slots, and any other node as a replica of a primary whose groups it stores. With forwarding,
//! one primary has all slots: every node serves every key, so a client would list each key once per primary.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::ops::Range;

use synod::{GroupId, NodeId};

use crate::cluster::topology::NodeView;
use crate::resp::reply::Reply;
use crate::store::slots::{SLOTS, slots_of};

/// A Redis Cluster shard (not an engine shard): a primary and its replicas.
struct Shard {
    /// The primary is first.
    nodes: Vec<NodeView>,
    groups: Vec<GroupId>,
}

pub(super) struct View {
    own: NodeId,
    groups: u64,
    /// The groups whose leader is known.
    led: BTreeSet<GroupId>,
    shards: Vec<Shard>,
}

pub(super) fn node_id(node: NodeId) -> String {
    format!("{node:040x}")
}

fn host_and_port(node: &NodeView) -> (Reply, Reply) {
    let (host, port) = node.address.rsplit_once(':').unwrap_or((&node.address, ""));
    (Reply::text(host), Reply::Whole(port.parse().unwrap_or(0)))
}

fn ends(slots: &Range<u16>) -> [Reply; 2] {
    [slots.start, slots.end - 1].map(|slot| Reply::Whole(slot.into()))
}

fn map<const N: usize>(pairs: [(&str, Reply); N]) -> Reply {
    Reply::Map(pairs.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect())
}

/// Lists one of a group's nodes as its leader. Clients reject a map that lacks slots, and so could use no group. The
/// node serves the group's commands by forwarding, once there is a leader.
fn assign_stand_in(nodes: &mut [NodeView], group: GroupId) {
    let holders = nodes.iter_mut().filter(|node| node.holds.binary_search(&group).is_ok());
    if let Some(node) = holders.min_by_key(|node| !node.is_up) {
        let position = node.leads.partition_point(|led| *led < group);
        node.leads.insert(position, group);
    }
}

impl View {
    pub(super) fn new(mut nodes: Vec<NodeView>, own: NodeId, groups: u64, forwards: bool) -> Self {
        let mut shards = Vec::new();
        // Until the store is open, no group has slots.
        for node in &mut nodes {
            node.leads.retain(|group| *group <= groups);
        }
        let led: BTreeSet<GroupId> = nodes.iter().flat_map(|node| &node.leads).copied().collect();
        if forwards {
            nodes.sort_by_key(|node| (!node.is_up, !node.leads.contains(&1), node.node != own));
            shards.push(Shard { nodes, groups: (1..=groups).collect() });
            return Self { own, groups, led, shards };
        }
        for group in (1..=groups).filter(|group| !led.contains(group)) {
            assign_stand_in(&mut nodes, group);
        }
        nodes.sort_by_key(|node| node.leads.is_empty());
        for node in nodes {
            let is_copy = |shard: &&mut Shard| {
                node.leads.is_empty()
                    && !shard.groups.is_empty()
                    && shard.groups.iter().all(|group| node.holds.contains(group))
            };
            match shards.iter_mut().filter(is_copy).min_by_key(|shard| shard.nodes.len()) {
                Some(shard) => shard.nodes.push(node),
                None => shards.push(Shard { groups: node.leads.clone(), nodes: vec![node] }),
            }
        }
        Self { own, groups, led, shards }
    }

    fn own_shard(&self) -> Option<&Shard> {
        self.shards.iter().find(|shard| shard.nodes.iter().any(|node| node.node == self.own))
    }

    /// The groups whose keys this node lists and counts.
    pub(super) fn own_groups(&self) -> Vec<GroupId> {
        self.own_shard().map(|shard| shard.groups.clone()).unwrap_or_default()
    }

    pub(super) fn is_replica(&self) -> bool {
        self.own_shard().is_some_and(|shard| shard.nodes[0].node != self.own)
    }

    fn slots_of(&self, shard: &Shard) -> Vec<Range<u16>> {
        let runs = shard.groups.chunk_by(|group, next| group + 1 == *next);
        runs.map(|run| slots_of(run[0], self.groups).start..slots_of(run[run.len() - 1], self.groups).end).collect()
    }

    pub(super) fn info(&self) -> Reply {
        let assigned: usize = self.shards.iter().flat_map(|shard| self.slots_of(shard)).map(|slots| slots.len()).sum();
        let ok: usize = self.led.iter().map(|group| slots_of(*group, self.groups).len()).sum();
        let state = if ok == usize::from(SLOTS) { "ok" } else { "fail" };
        let nodes: usize = self.shards.iter().map(|shard| shard.nodes.len()).sum();
        let primaries = self.shards.iter().filter(|shard| !shard.groups.is_empty()).count();
        Reply::text(&format!(
            "cluster_enabled:1\r\ncluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{ok}\r\n\
             cluster_known_nodes:{nodes}\r\ncluster_size:{primaries}\r\nsynod_groups:{}\r\n",
            self.groups
        ))
    }

    pub(super) fn slots(&self) -> Reply {
        let node = |node: &NodeView| {
            let (host, port) = host_and_port(node);
            Reply::List(vec![host, port, Reply::text(&node_id(node.node)), Reply::Map(Vec::new())])
        };
        let mut ranges: Vec<_> = self
            .shards
            .iter()
            .flat_map(|shard| self.slots_of(shard).into_iter().map(move |slots| (slots, shard)))
            .collect();
        ranges.sort_by_key(|(slots, _)| slots.start);
        let range = |(slots, shard): (Range<u16>, &Shard)| {
            let nodes = shard.nodes[..1].iter().chain(shard.nodes[1..].iter().filter(|node| node.is_up));
            Reply::List(ends(&slots).into_iter().chain(nodes.map(node)).collect())
        };
        Reply::List(ranges.into_iter().map(range).collect())
    }

    pub(super) fn shards(&self) -> Reply {
        let node = |(rank, node): (usize, &NodeView)| {
            let (host, port) = host_and_port(node);
            map([
                ("id", Reply::text(&node_id(node.node))),
                ("port", port),
                ("ip", host.clone()),
                ("endpoint", host),
                ("role", Reply::text(if rank == 0 { "master" } else { "replica" })),
                ("replication-offset", Reply::Whole(0)),
                ("health", Reply::text(if node.is_up { "online" } else { "fail" })),
            ])
        };
        let shard = |shard: &Shard| {
            let slots = self.slots_of(shard);
            let nodes = shard.nodes.iter().enumerate().map(node);
            map([
                ("slots", Reply::List(slots.iter().flat_map(ends).collect())),
                ("nodes", Reply::List(nodes.collect())),
            ])
        };
        Reply::List(self.shards.iter().map(shard).collect())
    }

    pub(super) fn nodes(&self) -> Reply {
        let mut text = String::new();
        for (shard, (rank, node)) in
            self.shards.iter().flat_map(|shard| std::iter::repeat(shard).zip(shard.nodes.iter().enumerate()))
        {
            let id = node_id(node.node);
            let address = &node.address;
            let epoch = shard.nodes[0].node;
            let own = if node.node == self.own { "myself," } else { "" };
            let (role, primary) = if rank == 0 { ("master", "-".into()) } else { ("slave", node_id(epoch)) };
            let (failed, link) = if node.is_up { ("", "connected") } else { (",fail", "disconnected") };
            write!(text, "{id} {address}@0 {own}{role}{failed} {primary} 0 0 {epoch} {link}")
                .expect("writes to memory succeed");
            if rank == 0 {
                for slots in self.slots_of(shard) {
                    write!(text, " {}-{}", slots.start, slots.end - 1).expect("writes to memory succeed");
                }
            }
            text.push('\n');
        }
        Reply::text(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 4 is down.
    fn node(node: NodeId, leads: &[GroupId], holds: &[GroupId]) -> NodeView {
        NodeView { node, address: format!("db-{node}:7"), is_up: node != 4, leads: leads.into(), holds: holds.into() }
    }

    fn text(reply: Reply) -> String {
        let Reply::Bytes(text) = reply else { panic!("it is text") };
        String::from_utf8(text).unwrap().replace(&"0".repeat(39), "")
    }

    #[test]
    fn a_group_without_a_known_leader_keeps_its_slots_in_the_map() {
        let nodes = vec![node(1, &[], &[]), node(4, &[], &[1, 2, 3]), node(5, &[2], &[1, 2])];
        let view = View::new(nodes, 5, 4, false);
        // Group 3 has no node that is up, and group 4 was dropped.
        let expected = "4 db-4:7@0 master,fail - 0 0 4 disconnected 8192-12287\n\
            5 db-5:7@0 myself,master - 0 0 5 connected 0-8191\n1 db-1:7@0 master - 0 0 1 connected\n";
        assert_eq!(text(view.nodes()), expected);
        assert_eq!(view.own_groups(), [1, 2]);
        assert!(text(view.info()).contains("state:fail\r\ncluster_slots_assigned:12288\r\ncluster_slots_ok:4096\r"));
    }

    #[test]
    fn each_node_is_a_primary_or_the_replica_of_one() {
        let all = [1, 2, 3, 4];
        let nodes = vec![
            node(1, &[], &all),
            node(2, &[1, 2, 4], &all),
            node(3, &[3], &[3]),
            node(4, &[], &all),
            node(5, &[], &[1]),
        ];
        let lines = |forwards| text(View::new(nodes.clone(), 1, 4, forwards).nodes());
        let expected = "2 db-2:7@0 master - 0 0 2 connected 0-8191 12288-16383\n1 db-1:7@0 myself,slave 2 0 0 2 connected\n\
            3 db-3:7@0 master - 0 0 3 connected 8192-12287\n4 db-4:7@0 slave,fail 3 0 0 3 disconnected\n\
            5 db-5:7@0 master - 0 0 5 connected\n";
        assert_eq!(lines(false), expected);
        assert!(
            lines(true).starts_with("2 db-2:7@0 master - 0 0 2 connected 0-16383\n")
                && lines(true).matches("master").count() == 1
        );
        let view = View::new(nodes, 1, 4, false);
        assert_eq!((view.own_groups(), view.is_replica()), (vec![1, 2, 4], true));
        assert!(!String::from_utf8(view.slots().encoded(Default::default())).unwrap().contains("db-4"));
    }
}

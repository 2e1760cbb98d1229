//! Measures the load on a node as the cluster, its groups and its workload grow together.

use synod::placement::{PlacementCommand, Replicas};

use super::{STEP_MS, World};
use crate::shards::Setup;

/// The work of one simulated second, on the node that has most of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// Entries committed in the whole cluster.
    pub commits: u64,
    /// Bytes written to the log.
    pub written: u64,
    /// Bytes sent.
    pub sent: u64,
    /// The median number of connections per node. The catalog's voters connect to every node.
    pub connections: usize,
}

/// The cost of `groups` groups of three copies, of which each gets `entries` entries of 128 bytes every 5 ms.
pub fn cost(nodes: usize, groups: u64, entries: usize) -> Cost {
    let setup = Setup { segment_bytes: 4 << 20, ..Setup::default() };
    let mut world = World::with(setup, nodes, false, |config| config.segment_mib = 4);
    world.place(1, &[1, 2, 3]);
    let create = |group| PlacementCommand::Create { group, replicas: Replicas::Copies(3), phase_2: 0 };
    let outcomes = world.order_all(&(2..=groups).map(create).collect::<Vec<_>>());
    assert!(outcomes.iter().all(Result::is_ok), "{:?}", outcomes.iter().find(|of| of.is_err()));
    world.settle();
    // Leaders return to their preferred nodes, unused connections close, and interim summaries follow the last votes.
    world.run(if entries == 0 { 40_000 } else { 12_000 });
    let leaders: Vec<_> = (1..=groups).map(|group| (group, world.leader(group).expect("it has settled"))).collect();
    let committed = |world: &mut World| -> u64 {
        leaders.iter().filter_map(|(group, at)| Some(world.shards.shard(*at).info(*group)?.next_index)).sum()
    };
    let load = |world: &mut World, ms: u64| {
        for _ in 0..ms / STEP_MS {
            for (group, at) in leaders.iter().flat_map(|of| std::iter::repeat_n(of, entries)) {
                world.shards.submit(*group, *at, &[7; 128]);
            }
            world.step();
        }
    };
    load(&mut world, 200);
    let before = committed(&mut world);
    world.shards.nodes.iter_mut().for_each(|node| (node.written, node.sent) = (0, 0));
    load(&mut world, 1000);
    let mut connections: Vec<usize> = (0..nodes).map(|at| world.shards.connected(at).len()).collect();
    connections.sort_unstable();
    Cost {
        commits: committed(&mut world) - before,
        written: world.shards.nodes.iter().map(|of| of.written).max().unwrap_or(0),
        sent: world.shards.nodes.iter().map(|of| of.sent).max().unwrap_or(0),
        connections: connections[nodes / 2],
    }
}

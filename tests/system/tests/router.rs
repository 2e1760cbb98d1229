//! Real nodes on which several state machines share a group. An entry addressed to none of them is harmless.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use synod::error::{ProposeError, Rejection};
use synod::machine::{MachineFactory, Router};
use synod::{Entries, Node, Options, StateMachine};
use synod_sim::sums::Sums;
use synod_sim::{Cluster, PATIENCE};

/// Starts a stopped node with two machines, 1 and 2, and returns why it ended, if it does. Their contents are in `sums`,
/// those of machine 2 under ten times the node's number.
fn start(cluster: &mut Cluster, node: u64, sums: &Sums, without: &'static [u32]) -> mpsc::Receiver<String> {
    sums.forget(node);
    sums.forget(10 * node);
    let of = [sums.machines(node), sums.machines(10 * node)];
    let machines: MachineFactory = Arc::new(move |group| {
        let mut machines = Vec::new();
        for (number, machine) in (1..).zip(&of) {
            machines.extend(machine(group)?.map(|machine| (number, machine)));
        }
        Ok(Some(Box::new(Router::new(machines).without(without.iter().copied())) as Box<dyn StateMachine>))
    });
    let (tell, told) = mpsc::channel();
    let tell_start = tell.clone();
    let on_fatal = Arc::new(move |reason: &str| drop(tell.send(reason.to_owned())));
    let options = Options { machines: Some(machines), on_fatal: Some(on_fatal), ..Options::default() };
    let started = Node::start(cluster.configs[node as usize - 1].clone(), options);
    cluster.nodes[node as usize - 1] = started.map_err(|error| tell_start.send(error.to_string())).ok();
    told
}

fn commit(cluster: &Cluster, sequence: u64, entry: &[u8]) {
    cluster.commit(1, 1, sequence, &Entries::one(entry).unwrap());
}

/// Waits until the machines of these nodes hold this many entries each.
fn hold(sums: &Sums, nodes: &[u64], counts: [u64; 2]) {
    let end = Instant::now() + PATIENCE;
    let held = |node: u64| [node, 10 * node].map(|of| sums.of(of, 1).map_or(0, |(count, _)| count));
    while nodes.iter().any(|node| held(*node) != counts) {
        assert!(Instant::now() < end, "{:?}", nodes.iter().map(|node| held(*node)).collect::<Vec<_>>());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn an_entry_that_no_machine_can_get_is_refused() {
    let (mut cluster, sums) = (Cluster::prepare(3, |_| {}), Sums::default());
    let fatal = [1, 2, 3].map(|node| start(&mut cluster, node, &sums, &[]));
    for (sequence, entry) in [&b"abc"[..], &Router::entry(7, b"entry"), b""].into_iter().enumerate() {
        commit(&cluster, sequence as u64 + 1, &Router::entry(1, b"entry"));
        let refused = loop {
            match cluster.leader(1).propose(1, entry).wait() {
                Err(ProposeError::Rejected(Rejection::NotLeader { .. } | Rejection::Overloaded { .. })) => {}
                outcome => break outcome,
            }
        };
        assert_eq!(refused, Err(ProposeError::Rejected(Rejection::Refused)));
    }
    commit(&cluster, 4, &Router::entry(2, b"entry"));
    hold(&sums, &[1, 2, 3], [3, 1]);
    assert!(fatal.iter().all(|fatal| fatal.try_recv().is_err()));
}

/// Entries proposed before there were any machines were never checked.
#[test]
fn entries_for_nobody_that_are_in_the_log_can_be_passed() {
    let (mut cluster, sums) = (Cluster::start(3, |_| {}), Sums::default());
    commit(&cluster, 1, &Router::entry(1, b"entry"));
    commit(&cluster, 2, b"abc");
    commit(&cluster, 3, &Router::entry(1, b"entry"));
    (1..=3).for_each(|node| cluster.stop_node(node));
    let fatal = [1, 2, 3].map(|node| start(&mut cluster, node, &sums, &[]));
    commit(&cluster, 4, &Router::entry(2, b"entry"));
    hold(&sums, &[1, 2, 3], [2, 1]);
    assert!(fatal.iter().all(|fatal| fatal.try_recv().is_err()));

    // An entry for a missing machine is never skipped silently: the machine may be missing only on this node.
    (1..=3).for_each(|node| cluster.stop_node(node));
    cluster.configs.iter().for_each(|config| std::fs::write(config.dir.join("machines"), "").unwrap());
    (1..=3).for_each(|node| cluster.start_node(node));
    commit(&cluster, 5, &Router::entry(7, b"entry"));
    (1..=3).for_each(|node| cluster.stop_node(node));
    let fatal = [1, 2, 3].map(|node| start(&mut cluster, node, &sums, &[]));
    let end = Instant::now() + PATIENCE;
    // A node that learns that the entry is chosen ends, and it may be the last one to learn it.
    let reason = loop {
        if let Some(reason) = fatal.iter().find_map(|fatal| fatal.try_recv().ok()) {
            break reason;
        }
        assert!(Instant::now() < end, "nobody ends");
        std::thread::sleep(Duration::from_millis(10));
    };
    assert!(reason.contains("machine 7") && reason.contains("Router::without"), "{reason}");
    cluster.nodes.iter_mut().for_each(|node| drop(node.take()));
    let _fatal = [1, 2, 3].map(|node| start(&mut cluster, node, &sums, &[7]));
    commit(&cluster, 6, &Router::entry(2, b"entry"));
    hold(&sums, &[1, 2, 3], [2, 2]);
}

//! A node stops in time, whatever its state machines do.

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use synod::{Checkpoint, CommittedBatch, Entries, MachineError, Node, Options, StateMachine};
use synod_sim::{Cluster, PATIENCE, wait_until};

type Restore = Arc<dyn Fn(&mut dyn Read) -> Result<(), MachineError> + Send + Sync>;

struct Restores(Restore);

impl StateMachine for Restores {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(vec![7; 1 << 20]))
    }

    fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0(input)
    }
}

fn options(restore: impl Fn(&mut dyn Read) -> Result<(), MachineError> + Send + Sync + 'static) -> Options {
    let restore: Restore = Arc::new(restore);
    Options {
        machines: Some(Arc::new(move |_| Ok(Some(Box::new(Restores(Arc::clone(&restore))))))),
        ..Options::default()
    }
}

/// Stops node 3 while it restores a checkpoint from a peer.
fn stop_during(restore: fn(&mut dyn Read) -> Result<(), MachineError>) -> Cluster {
    let mut cluster = Cluster::prepare(3, |config| {
        (config.segment_mib, config.retain_mib, config.hold_entries, config.checkpoint_entries) = (4, 4, 0, 8);
        config.cache_mib = 4;
    });
    (1..=3).for_each(|node| cluster.start_with(node, options(|_| Ok(()))));
    let (entry, mut sequences) = (Entries::one(&vec![7; 256 << 10]).unwrap(), 1..);
    wait_until("node 3 votes", || cluster.node(3).info(1).is_some_and(|info| info.votes));
    cluster.stop_node(3);
    wait_until("trimmed logs", || {
        cluster.commit(1, 1, sequences.next().unwrap(), &entry);
        cluster.handles().iter().all(|node| node.info(1).unwrap().first_index > 32)
    });
    let (begin, begun) = std::sync::mpsc::channel();
    cluster.start_with(
        3,
        options(move |input| {
            begin.send(())?;
            restore(input)
        }),
    );
    begun.recv_timeout(PATIENCE).unwrap();
    let stopped = cluster.nodes[2].take().unwrap().shutdown_async().wait_timeout(PATIENCE / 2);
    assert!(stopped.is_ok(), "the shutdown waits for the restore");
    cluster
}

fn can_restart(cluster: &Cluster) -> bool {
    Node::start(cluster.configs[2].clone(), options(|_| Ok(()))).is_ok()
}

#[test]
fn a_restore_that_hangs_keeps_the_data_directory_locked_but_not_the_caller() {
    static IS_RELEASED: AtomicBool = AtomicBool::new(false);
    let cluster = stop_during(|_| {
        wait_until("the release", || IS_RELEASED.load(Ordering::SeqCst));
        Ok(())
    });
    assert!(!can_restart(&cluster), "two state machines would restore at once");
    IS_RELEASED.store(true, Ordering::SeqCst);
    wait_until("the restart", || can_restart(&cluster));
}

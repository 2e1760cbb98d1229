//! A replicated counter: a state machine that runs on its group's shard thread.
//!
//! `cargo run -p synod --example state_machine`

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod::config::{Member, new_cluster_id};
use synod::{CommittedBatch, Config, Node, Options, StateMachine};

/// Sums the numbers in the entries. The state is in memory only, so the whole log is replayed after a restart.
struct Counter(Arc<AtomicU64>);

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        for entry in batch.entries.iter() {
            // Every node skips an entry that is not a number. Returning an error would stop every node, and again after
            // each restart, because the entry stays in the log.
            let number = std::str::from_utf8(entry).ok().and_then(|text| text.parse().ok());
            self.0.fetch_add(number.unwrap_or(0), Ordering::SeqCst);
        }
        Ok(())
    }
}

/// Runs a single-node cluster. A larger cluster differs only in `members`.
pub fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join(format!("synod-example-machine-{}", std::process::id()));
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let mut config = Config::new(new_cluster_id(), 1, &dir, vec![Member { node: 1, address }]);
    config.allow_tmpfs = true; // only because this example's data is thrown away
    Node::init(&config)?;
    let total = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&total);
    let machines: synod::machine::MachineFactory =
        Arc::new(move |group| Ok((group == 1).then(|| Box::new(Counter(Arc::clone(&counter))) as _)));
    let node = Node::start(config, Options { machines: Some(machines), ..Options::default() })?;
    let log = node.handle();
    log.wait_leader(1, Duration::from_secs(10)).ok_or("no leader")?;

    for number in 1..=10 {
        // `Ok` means that the entry is committed by a quorum and applied on this node.
        log.propose(1, number.to_string().as_bytes()).wait()?;
    }
    // Any client that reaches the node can propose arbitrary bytes, so the state machine must tolerate them.
    log.propose(1, b"eleven").wait()?;
    println!("the sum of 1 to 10 is {}", total.load(Ordering::SeqCst));
    assert_eq!(total.load(Ordering::SeqCst), 55);
    node.shutdown();
    Ok(std::fs::remove_dir_all(dir)?)
}

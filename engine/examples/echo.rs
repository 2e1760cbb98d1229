//! Echo: the leader proposes a line, every node applies it, and the proposer gets the state machine's response.
//!
//! `cargo run -p synod --example echo`

mod cluster;

use std::error::Error;
use std::sync::Arc;

use cluster::{Cluster, GROUP};
use synod::{CommittedBatch, Options, StateMachine};

/// Numbers the lines. The state is in memory only, so the whole log is replayed after a restart.
#[derive(Default)]
struct Echo {
    lines: u64,
}

impl StateMachine for Echo {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        for (index, line) in batch.iter() {
            self.lines += 1;
            let lines = self.lines;
            batch.answer(index, || format!("line {lines} is: {}", String::from_utf8_lossy(line)).into_bytes());
        }
        Ok(())
    }
}

/// Sends three lines to a cluster of three nodes.
pub fn main() -> Result<(), Box<dyn Error>> {
    let options = |_node| Options {
        machines: Some(Arc::new(|_group| Ok(Some(Box::new(Echo::default()))))),
        ..Options::default()
    };
    let cluster = Cluster::start("echo", options)?;

    for line in ["hello", "is anybody there?", "good night"] {
        // On success, the entry is durable on a quorum and applied on the leader. The followers apply it soon after.
        let executed = cluster.with_leader(|leader| Ok(leader.execute(GROUP, line.as_bytes()).wait()?))?;
        let response = String::from_utf8(executed.answer.ok_or("no response")?)?;
        assert!(response.ends_with(&format!(" is: {line}")), "{response}");
        println!("index {}: {response}", executed.committed.first_index);
    }
    cluster.shutdown()
}

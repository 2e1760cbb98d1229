//! A replicated counter on three nodes. Create the cluster once with the argument `init`, then run it three times,
//! with the arguments 1, 2 and 3:
//!
//! `cargo run -p synod --example service -- init`

use std::error::Error;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use synod::config::{Bootstrap, Member};
use synod::{Checkpoint, CommittedBatch, Config, Consistency, Handle, MachineError, Node, Options, StateMachine};

/// Choose a random id for each cluster of your own.
const CLUSTER: u128 = 0x5e7c_41d0_9a63_4b1f_8c25_d7e9_03b6_f418;
const GROUP: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(10);

struct Counter(i64);

impl StateMachine for Counter {
    /// The state is in memory, so a restart restores the last checkpoint and replays the later entries.
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            // An invalid entry is skipped: an error would stop every node.
            self.0 = self.0.wrapping_add(entry.try_into().map_or(0, i64::from_le_bytes));
            batch.answer(index, || self.0.to_string().into_bytes());
        }
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(self.0.to_le_bytes().to_vec()))
    }

    fn restore(&mut self, _index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.0 = i64::from_le_bytes(bytes);
        Ok(())
    }
}

fn serve(handle: &Handle, line: &str) -> Result<String, Box<dyn Error>> {
    if line.is_empty() {
        return Ok(handle.query(GROUP, Consistency::Linearizable, TIMEOUT, |of: &Counter| of.0.to_string()).wait()?);
    }
    let executed = handle.submit(GROUP, &line.parse::<i64>()?.to_le_bytes(), TIMEOUT).wait()?;
    Ok(String::from_utf8(executed.answer.unwrap_or_default())?)
}

fn config(id: u64) -> Config {
    let members = (1..=3_u16).map(|node| Member { node: node.into(), address: ([127, 0, 0, 1], 7000 + node).into() });
    Config::new(CLUSTER, id, format!("data/{id}"), members.collect())
}

fn run() -> Result<(), Box<dyn Error>> {
    let config = match std::env::args().nth(1).unwrap_or_default().as_str() {
        "init" => return Ok(Node::init(&config(1))?),
        id => config(id.parse().or(Err("pass `init`, or this node's id: 1, 2 or 3"))?),
    };
    // In production, leave out this line and `allow_root_disk`: a missing directory may be an unmounted volume.
    std::fs::create_dir_all(&config.dir)?;
    println!("starting; the first start waits for `init`, and for the other nodes");
    Bootstrap::default().allow_root_disk(true).run(&config, |_| ())?;
    let options = Options { machines: Some(Arc::new(|_group| Ok(Some(Box::new(Counter(0)))))), ..Options::default() };
    let node = Node::start(config, options)?;

    println!("type a number to add it, or an empty line to read");
    for line in std::io::stdin().lines() {
        match serve(&node.handle(), line?.trim()) {
            Ok(total) => println!("total: {total}"),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(())
}

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

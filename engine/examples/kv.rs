//! A replicated map: put, delete, compare-and-set, linearizable and stale reads, checkpoints, and a node restart.
//!
//! `cargo run -p synod --example kv`

mod cluster;

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Read;
use std::sync::Arc;

use cluster::{Cluster, GROUP, TIMEOUT};
use serde::{Deserialize, Serialize};
use synod::{Checkpoint, CommittedBatch, Consistency, Entries, Handle, MachineError, Options, StateMachine};

/// A log entry: a put, or a delete if `value` is `None`.
#[derive(Serialize, Deserialize)]
struct Change {
    key: String,
    value: Option<String>,
    /// If set, the change is rejected unless the key has this version. 0 means that the key must not exist.
    expected: Option<u64>,
}

/// A version (the index of the entry that wrote the value) and the value.
type Versioned = (u64, String);

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Map {
    values: BTreeMap<String, Versioned>,
    /// Whether each of the last 1,000 changes succeeded, by log index. Clients look up their results here.
    outcomes: BTreeMap<u64, bool>,
}

impl Map {
    /// Returns false if the change is rejected.
    fn change(&mut self, index: u64, change: Change) -> bool {
        let version = self.values.get(&change.key).map_or(0, |(version, _)| *version);
        if change.expected.is_some_and(|expected| expected != version) {
            return false;
        }
        match change.value {
            Some(value) => self.values.insert(change.key, (index, value)),
            None => self.values.remove(&change.key),
        };
        true
    }
}

impl StateMachine for Map {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in (batch.first_index..).zip(batch.entries.iter()) {
            // Returning an error would stop the node. An invalid entry is invalid on every node, so reject it instead.
            let succeeded = toml::from_slice(entry).is_ok_and(|change| self.change(index, change));
            self.outcomes.insert(index, succeeded);
            self.outcomes.remove(&index.saturating_sub(1000));
        }
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    /// Serializes the whole map at once, which is fine for a small one. A large state machine should return an
    /// immutable view, which Synod writes on another thread.
    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(toml::to_string(self)?.into_bytes()))
    }

    fn restore(&mut self, _index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        *self = toml::from_str(&std::io::read_to_string(input)?)?;
        Ok(())
    }
}

/// Writes in a session, so a change takes effect only once even if it is retried after an unknown outcome.
struct Client {
    cluster: Cluster,
    session: u64,
    sequence: u64,
}

impl Client {
    /// Returns the key's new version, or `None` if the change is rejected.
    fn change(&mut self, key: &str, value: Option<&str>, expected: Option<u64>) -> Result<Option<u64>, Box<dyn Error>> {
        let change = Change { key: key.into(), value: value.map(Into::into), expected };
        let entries = Entries::one(toml::to_string(&change)?.as_bytes())?;
        self.sequence += 1;
        self.cluster.with_leader(|leader| {
            let proposed = leader.propose_in_session(GROUP, self.session, self.sequence, entries.clone());
            let index = proposed.wait()?.first_index;
            let outcome = move |map: &Map| map.outcomes.get(&index).copied();
            let succeeded = leader.query(GROUP, Consistency::AtLeast(index), TIMEOUT, outcome).wait()?;
            Ok(succeeded.ok_or("the outcome has expired")?.then_some(index))
        })
    }
}

fn get(node: &Handle, consistency: Consistency, key: &str) -> Result<Option<Versioned>, Box<dyn Error>> {
    let key = key.to_owned();
    Ok(node.query(GROUP, consistency, TIMEOUT, move |map: &Map| map.values.get(&key).cloned()).wait()?)
}

/// Writes and reads the map, then restarts a node.
pub fn main() -> Result<(), Box<dyn Error>> {
    let options =
        |_node| Options { machines: Some(Arc::new(|_group| Ok(Some(Box::new(Map::default()))))), ..Options::default() };
    let cluster = Cluster::start("kv", options)?;
    let session = cluster.with_leader(|leader| Ok(leader.open_session(GROUP).wait()?.id()))?;
    let mut client = Client { cluster, session, sequence: 0 };

    let red = client.change("colour", Some("red"), None)?;
    let green = client.change("colour", Some("green"), red)?;
    assert!(red < green && client.change("colour", Some("blue"), red)?.is_none(), "the version of red is stale");
    client.change("shape", Some("round"), Some(0))?;
    client.change("shape", None, None)?;

    let leader = client.cluster.leader()?;
    let follower = client.cluster.handles().find(|node| node.node() != leader.node()).ok_or("no follower")?;
    // A stale read returns the follower's local state immediately.
    let stale = get(&follower, Consistency::Stale, "colour")?;
    // A linearizable read gets a read index from the leader and waits until the follower has applied up to it.
    let newest = get(&follower, Consistency::Linearizable, "colour")?;
    assert_eq!(newest, green.map(|version| (version, "green".into())));
    assert!(stale <= newest && get(&follower, Consistency::Linearizable, "shape")?.is_none());
    println!("node {} read {stale:?} (stale), then {newest:?} (linearizable)", follower.node());

    // The restarted node restores its checkpoint, and replays only the log after it.
    let covered = leader.take_checkpoint(GROUP).wait()?;
    client.cluster.stop_node(leader.node());
    for number in 1..=10 {
        client.change(&format!("key {number}"), Some("written meanwhile"), None)?;
    }
    client.cluster.start_node(leader.node())?;
    let content = |node: Handle| node.query(GROUP, Consistency::Linearizable, TIMEOUT, Map::clone).wait();
    let contents = client.cluster.handles().map(content).collect::<Result<Vec<_>, _>>()?;
    assert!(contents.iter().all(|map| *map == contents[0] && map.values.len() == 11), "{contents:?}");
    println!(
        "node {} restarted from its checkpoint at index {covered}, and has all {} keys",
        leader.node(),
        contents[0].values.len()
    );
    client.cluster.shutdown()
}

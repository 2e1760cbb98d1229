//! Real nodes record a state machine's new format in their data directories before they first store data in it, and not
//! sooner.

use std::io::Read;
use std::sync::{Arc, mpsc};

use synod::admin::inspect::Inspector;
use synod::machine::{Format, Formats, Router};
use synod::{Checkpoint, CommittedBatch, Config, Entries, MachineError, Node, Options, RequestId, StateMachine};
use synod_sim::{Cluster, PATIENCE, wait_until};

/// The first byte of an entry in the new format.
const NEW: u8 = b'!';

/// Remembers whether it has applied an entry in the new format.
struct Machine {
    format: Format,
    has_new: bool,
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.has_new |= batch.entries.iter().any(|entry| entry.first() == Some(&NEW));
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(vec![u8::from(self.has_new)]))
    }

    fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut byte = [0];
        input.read_exact(&mut byte)?;
        self.has_new = byte == [1];
        Ok(())
    }

    fn formats(&self) -> Formats {
        Formats::default().with(self.format, |entry| entry.first() == Some(&NEW))
    }

    fn formats_of_state(&self) -> Vec<Format> {
        self.has_new.then_some(self.format).into_iter().collect()
    }
}

fn machine(name: &'static str, version: u32) -> Box<dyn StateMachine> {
    Box::new(Machine { format: Format::new(name, version), has_new: false })
}

fn options(machine: impl Fn() -> Box<dyn StateMachine> + Send + Sync + 'static) -> Options {
    Options { machines: Some(Arc::new(move |_| Ok(Some(machine())))), ..Options::default() }
}

fn start(cluster: &mut Cluster, node: usize, options: Options) {
    cluster.nodes[node - 1] = Some(Node::start(cluster.configs[node - 1].clone(), options).unwrap());
}

fn started(nodes: usize, change: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::prepare(nodes, change);
    (1..=nodes).for_each(|node| start(&mut cluster, node, options(|| machine("test", 2))));
    cluster
}

/// The version of a node's `meta`, followed by the formats that it lists.
pub(crate) fn recorded(cluster: &Cluster, node: usize) -> Vec<String> {
    let facts = Inspector::open(&cluster.configs[node - 1].dir).unwrap().facts();
    facts.into_iter().filter(|(name, _)| ["format", "uses"].contains(name)).map(|(_, value)| value).collect()
}

fn batch(entries: &[&[u8]]) -> Entries {
    let mut batch = Entries::new();
    entries.iter().for_each(|entry| batch.push(entry).unwrap());
    batch
}

#[test]
fn a_directory_is_marked_by_the_first_entry_in_a_new_format() {
    // Only the first part of a large entry tells its format.
    let large = |first: u8| [vec![first], vec![NEW; 1 << 20]].concat();
    for new in [batch(&[b"old", b"!new"]), batch(&[&large(NEW)])] {
        let mut cluster = started(3, |config| config.groups = 2);
        cluster.commit(1, 1, 1, &batch(&[b"old", b""]));
        cluster.commit(1, 1, 3, &batch(&[&large(b'o')]));
        for node in 1..=3 {
            cluster.log(node as u64, 1, 3);
            cluster.node(node as u64).take_checkpoint(1).wait().unwrap();
            assert_eq!(recorded(&cluster, node), ["8"]);
        }
        cluster.commit(1, 1, 4, &new);
        for node in 1..=3 {
            cluster.log(node as u64, 1, 4);
            assert_eq!(recorded(&cluster, node), ["9", "test version 2"]);
        }

        cluster.stop_node(1);
        let older = Node::start(cluster.configs[0].clone(), options(|| machine("test", 1)));
        let error = older.err().expect("an older program is refused").to_string();
        assert!(error.contains("test version 2, which this program cannot read"), "{error}");
        // Another number of shards writes new logs and a new `meta`.
        cluster.configs[0].shards = 2;
        start(&mut cluster, 1, options(|| machine("test", 3)));
        assert_eq!(recorded(&cluster, 1), ["9", "test version 2"]);
    }
}

#[test]
fn a_replica_that_gets_the_new_format_in_a_checkpoint_is_marked_too() {
    let mut cluster = started(3, |config| (config.segment_mib, config.retain_mib, config.wal_mib_max) = (4, 4, 32));
    cluster.commit(1, 1, 1, &batch(&[b"old"]));
    cluster.log(3, 1, 1);
    cluster.stop_node(3);
    cluster.commit(1, 1, 2, &batch(&[b"!new"]));
    let (filling, mut sequence) = (batch(&[&[b'o'; 256 << 10]]), 2);
    wait_until("the new entry is trimmed", || {
        sequence += 1;
        cluster.commit(1, 1, sequence, &filling);
        cluster.handles().iter().all(|node| node.info(1).unwrap().first_index > 2)
    });
    assert_eq!(recorded(&cluster, 3), ["8"]);
    start(&mut cluster, 3, options(|| machine("test", 2)));
    wait_until("the mark", || recorded(&cluster, 3) == ["9", "test version 2"]);
}

#[test]
fn a_router_marks_the_format_of_the_machine_that_an_entry_is_for() {
    let mut cluster = Cluster::prepare(1, |_| ());
    start(
        &mut cluster,
        1,
        options(|| Box::new(Router::new([(1, machine("one", 2)), (NEW.into(), machine("two", 2))]))),
    );
    cluster.commit(1, 1, 1, &batch(&[&Router::entry(NEW.into(), b"old")]));
    assert_eq!(recorded(&cluster, 1), ["8"]);
    cluster.commit(1, 1, 2, &batch(&[&Router::entry(1, b"!new")]));
    assert_eq!(recorded(&cluster, 1), ["9", "one version 2"]);
}

#[test]
fn an_entry_is_not_stored_if_its_format_cannot_be_recorded() {
    let mut cluster = Cluster::prepare(1, |_| ());
    let (report, reported) = mpsc::channel();
    let on_fatal = Arc::new(move |reason: &str| drop(report.send(reason.to_owned())));
    start(&mut cluster, 1, Options { on_fatal: Some(on_fatal), ..options(|| machine("test", 2)) });
    cluster.commit(1, 1, 1, &batch(&[b"old"]));
    let obstacle = cluster.configs[0].dir.join("meta.new");
    std::fs::remove_file(&obstacle).unwrap();
    std::fs::create_dir(&obstacle).unwrap();
    assert!(cluster.node(1).propose(1, b"!new").wait().is_err());
    let reason = reported.recv_timeout(PATIENCE).unwrap();
    assert!(reason.contains("cannot record that it now holds test version 2"), "{reason}");
    cluster.stop_node(1);
    std::fs::remove_dir(obstacle).unwrap();

    start(&mut cluster, 1, options(|| machine("test", 1)));
    cluster.commit(1, 1, 2, &batch(&[b"next"]));
    assert_eq!(cluster.log(1, 1, 2), [&b"old"[..], b"next"]);
    assert_eq!(recorded(&cluster, 1), ["8"]);
}

#[test]
fn a_request_id_marks_every_replica_and_a_plain_submission_none() {
    let cluster = Cluster::start(3, |_| {});
    let check = |index, formats: &[&str]| {
        for node in 1..=3 {
            cluster.log(node as u64, 1, index);
            assert_eq!(recorded(&cluster, node), formats);
        }
    };
    cluster.node(2).submit(1, b"plain", PATIENCE).wait().unwrap();
    check(1, &["8"]);
    cluster.node(2).submit_once(1, RequestId { client: 7, sequence: 1 }, b"once", PATIENCE).wait().unwrap();
    check(2, &["9", "synod.requests version 2"]);
}

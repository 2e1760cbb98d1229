//! A state machine's response to an entry reaches the entry's proposer, and nobody else.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use synod::machine::{MachineFactory, Router};
use synod::{CommittedBatch, Entries, Executed, MachineError, Node, Options, StateMachine};
use synod_sim::{Cluster, wait_until};

/// Answers with the index and the length of each entry, and counts entries and answers.
#[derive(Default)]
struct Tells {
    applied: AtomicU64,
    answered: AtomicU64,
}

struct Machine(Arc<Tells>);

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            self.0.applied.fetch_add(1, Ordering::SeqCst);
            batch.answer(index, || {
                self.0.answered.fetch_add(1, Ordering::SeqCst);
                answer(index, entry)
            });
        }
        Ok(())
    }
}

fn answer(index: u64, entry: &[u8]) -> Vec<u8> {
    format!("{index}: {} bytes", entry.len()).into_bytes()
}

/// Group 1 has a machine, group 2 two behind a router, group 3 none.
fn start(nodes: usize) -> (Cluster, Arc<Tells>) {
    let mut cluster = Cluster::prepare(nodes, |config| config.groups = 3);
    let tells = Arc::new(Tells::default());
    for at in 0..nodes {
        let tells = Arc::clone(&tells);
        let machines: MachineFactory = Arc::new(move |group| {
            let machine = || Box::new(Machine(Arc::clone(&tells))) as Box<dyn StateMachine>;
            Ok(match group {
                1 => Some(machine()),
                2 => Some(Box::new(Router::new([(7, machine()), (8, machine())]))),
                _ => None,
            })
        });
        let options = Options { machines: Some(machines), ..Options::default() };
        cluster.nodes[at] = Some(Node::start(cluster.configs[at].clone(), options).expect("it starts"));
    }
    (cluster, tells)
}

/// Executes an entry until it is committed, which may be more than once.
fn execute(cluster: &Cluster, group: u64, entry: &[u8]) -> Executed {
    let mut executed = None;
    wait_until("an entry is executed", || {
        executed = cluster.leader(group).execute(group, entry).wait().ok();
        executed.is_some()
    });
    executed.expect("it was waited for")
}

#[test]
fn who_proposed_an_entry_gets_its_answer() {
    let (cluster, tells) = start(1);
    let check = |executed: Executed, entry: &[u8]| {
        assert_eq!(executed.answer, Some(answer(executed.committed.first_index, entry)));
    };
    // Entries that others propose meanwhile are in the same batches, and nobody waits for answers to them.
    let leader = cluster.leader(1);
    let entries = (1..=200).map(|bytes| vec![1; bytes]);
    let waiting: Vec<_> =
        entries.map(|entry| (leader.propose(1, b"proposed"), leader.execute(1, &entry), entry)).collect();
    for (proposed, executed, entry) in waiting {
        let _ = proposed.wait();
        if let Ok(executed) = executed.wait() {
            check(executed, &entry);
        }
    }
    // So do several at once, each its own.
    let entries: Vec<Vec<u8>> = (1..=50).map(|bytes| vec![2; bytes]).collect();
    let mut batch = Entries::new();
    entries.iter().for_each(|entry| batch.push(entry).unwrap());
    let (executed, proposed) = (leader.execute_batch(1, batch), leader.propose(1, b"proposed"));
    let executed = executed.wait().expect("nobody else wants to lead");
    let indexes = executed.committed.first_index..;
    let expected: Vec<_> = indexes.zip(&entries).map(|(index, entry)| Some(answer(index, entry))).collect();
    assert_eq!((executed.committed.count, executed.answers), (50, expected));
    let _ = proposed.wait();
    assert!(tells.answered.load(Ordering::SeqCst) <= 250);
    // An entry that is too large for a slot is put together first.
    for entry in [vec![], vec![1; 3 << 20], vec![2; 9]] {
        check(execute(&cluster, 1, &entry), &entry);
    }
}

#[test]
fn machines_behind_a_router_answer_too() {
    let (cluster, _) = start(1);
    for (machine, entry) in [(7, &b"seven"[..]), (8, b"eight!"), (7, b"")] {
        let executed = execute(&cluster, 2, &Router::entry(machine, entry));
        assert_eq!(executed.answer, Some(answer(executed.committed.first_index, entry)));
    }
    assert_eq!(execute(&cluster, 3, b"no machine").answer, None);
}

#[test]
fn only_the_node_where_somebody_waits_answers() {
    let (cluster, tells) = start(3);
    let leader = cluster.leader(1);
    let tries: Vec<_> = (0..10).map(|_| leader.execute(1, b"entry")).collect();
    tries.into_iter().for_each(|tried| drop(tried.wait()));
    let index = execute(&cluster, 1, b"last").committed.first_index;
    wait_until("all nodes have applied all", || tells.applied.load(Ordering::SeqCst) >= 3 * index);
    assert!(tells.answered.load(Ordering::SeqCst) <= index);
}

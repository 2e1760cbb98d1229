//! A seeded simulation of a user's state machine.
//!
//! [`world`] runs the shards, [`network`] connects them, and [`scenario`] adds the load and the faults. Each replica's machine is
//! [`watched`], and the [`judge`] compares it with a reference machine.

mod judge;
mod network;
pub(super) mod outcome;
mod scenario;
mod watched;
mod world;

use std::any::Any;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use self::judge::{Judge, Subject};
use self::outcome::{Check, Failure, Report};
use super::{Disk, Random, lock};
use crate::api::machine::{MachineError, StateMachine};
use crate::node::panic_text;
use crate::simulation::disk::Dice;

const NODES_MAX: u64 = 9;
/// The size of entries that a simulation is prepared for in any case.
const ENTRY_BYTES_MIN: usize = 2 << 10;

type Load = dyn Fn(&mut Random) -> Vec<u8>;

/// Runs a state machine in one group of a simulated cluster, under kills, power cuts and partitions, with checkpoints, trimmed
/// logs and replicas that catch up. The shards are the real ones; network, disks and clock are simulated on the calling thread.
///
/// A *reference* machine applies the committed log and meets no fault. Every replica must have the reference's state at the same
/// index: after an apply, a restore and a restart. [`Check`] lists the failures.
pub struct Simulator {
    subject: Arc<Subject>,
    load: Box<Load>,
    nodes: u64,
    entries: usize,
}

impl Simulator {
    /// A simulator with 3 nodes and 200 entries per seed.
    ///
    /// - `open` makes the machine, at each start of a node. A machine in memory ignores the [`Disk`]; a machine on disk keeps all
    ///   its data there.
    /// - `state` returns what must be equal on all replicas: the content, or a hash of it. It may assert your own invariants.
    /// - `load` makes an entry of at most 1 MiB. The entries are submitted at random nodes.
    ///
    /// A seed replays exactly as long as these three and the machine depend on nothing but their arguments.
    pub fn new<M: StateMachine, S: PartialEq + Debug + Send + 'static>(
        open: impl Fn(&Disk) -> Result<M, MachineError> + Send + Sync + 'static,
        state: impl Fn(&M) -> S + Send + Sync + 'static,
        load: impl Fn(&mut Random) -> Vec<u8> + 'static,
    ) -> Self {
        let subject = Subject {
            open: Box::new(move |disk| Ok(Box::new(open(disk)?))),
            state: Box::new(move |machine| {
                Box::new(state((machine as &dyn Any).downcast_ref().expect("`open` has made the machine")))
            }),
        };
        Self { subject: Arc::new(subject), load: Box::new(load), nodes: 3, entries: 200 }
    }

    /// Sets the number of nodes.
    ///
    /// # Panics
    /// Unless it is between 1 and 9.
    #[must_use]
    #[track_caller]
    pub fn nodes(self, nodes: u64) -> Self {
        assert!((1..=NODES_MAX).contains(&nodes), "a simulation has between 1 and {NODES_MAX} nodes, not {nodes}");
        Self { nodes, ..self }
    }

    /// Sets how many entries are submitted per seed. Faults go on for as long as the load, and make some submissions fail.
    ///
    /// # Panics
    /// If it is 0.
    #[must_use]
    #[track_caller]
    pub fn entries(self, entries: usize) -> Self {
        assert!(entries > 0, "a simulation needs at least one entry");
        Self { entries, ..self }
    }

    /// Runs one simulation for each seed, and returns their totals.
    ///
    /// # Errors
    /// The first failure.
    ///
    /// # Panics
    /// If there is no seed: such a test would pass without checking anything.
    #[track_caller]
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) -> Result<Report, Failure> {
        let mut seeds = seeds.into_iter().peekable();
        assert!(seeds.peek().is_some(), "a simulation needs at least one seed");
        seeds.try_fold(Report::default(), |report, seed| self.run_seed(seed, ENTRY_BYTES_MIN, report))
    }

    fn run_seed(&self, seed: u64, entry_bytes_max: usize, totals: Report) -> Result<Report, Failure> {
        let judge = Arc::new(Mutex::new(Judge::new(
            Arc::clone(&self.subject),
            seed,
            self.nodes,
            entry_bytes_max,
            totals.clone(),
        )));
        let ended = catch_unwind(AssertUnwindSafe(|| {
            let mut dice = Dice::new(seed);
            // The load has dice of its own, so that a seed keeps its faults when the load changes.
            let mut random = Random(Dice::new(dice.roll()));
            let entries = (0..self.entries).map(|_| (self.load)(&mut random)).collect();
            scenario::run(&judge, self.nodes, entries, dice);
        }));
        let mut judge = lock(&judge);
        if let Err(panic) = ended {
            judge.fail(Check::Panic, panic_text(&*panic));
        }
        match judge.oversized {
            // Only a run shows how large `before_propose` makes the entries.
            Some(bytes) => self.run_seed(seed, bytes.next_power_of_two(), totals),
            None => judge.verdict(),
        }
    }
}

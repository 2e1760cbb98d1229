//! A seeded simulation of a user's state machine.
//!
//! [`world`] runs the shards, [`network`] connects them, and [`scenario`] adds the load and the faults. Each replica's
//! state machine is [`watched`], and the [`checker`] compares it with a reference state machine.

mod checker;
mod network;
pub(super) mod outcome;
mod scenario;
mod watched;
mod world;

use std::any::Any;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use self::checker::{Checker, Subject};
use self::outcome::{Check, Failure, Report};
use super::{Disk, Random, lock};
use crate::api::machine::{MachineError, StateMachine};
use crate::node::panic_text;
use crate::simulation::disk::Dice;

const NODES_MAX: u64 = 9;
/// The entry size that segments are initially sized for.
const ENTRY_BYTES_MIN: usize = 2 << 10;

type Load = dyn Fn(&mut Random) -> Vec<u8>;

/// Runs a state machine in one group of a simulated cluster, under kills, power cuts and partitions, with checkpoints,
/// log trimming and catch-up. The shard code is real; network, disks and clock are simulated on the calling thread.
///
/// A *reference* state machine applies the committed log without faults. After each apply, restore and restart, a
/// replica's state must equal the reference's at the same index. [`Check`] lists the possible failures.
pub struct Simulator {
    subject: Arc<Subject>,
    load: Box<Load>,
    nodes: u64,
    entries: usize,
}

impl Simulator {
    /// A simulator with 3 nodes and 200 entries per seed.
    ///
    /// - `open` creates the state machine each time a node starts. An on-disk state machine must keep all its data on
    ///   the [`Disk`]; an in-memory one ignores it.
    /// - `state` returns a value that must be equal on all replicas: the state, or its hash. It may assert your own
    ///   invariants.
    /// - `load` generates an entry of at most 1 MiB. Entries are submitted at random nodes.
    ///
    /// A seed replays exactly, provided that these closures and the state machine depend only on their arguments.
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

    /// Sets how many entries are submitted per seed. Faults continue throughout the load, so some submissions fail.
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
        let checker = Arc::new(Mutex::new(Checker::new(
            Arc::clone(&self.subject),
            seed,
            self.nodes,
            entry_bytes_max,
            totals.clone(),
        )));
        let ended = catch_unwind(AssertUnwindSafe(|| {
            let mut dice = Dice::new(seed);
            // The load has its own RNG, so that changing the load does not change a seed's faults.
            let mut random = Random(Dice::new(dice.roll()));
            let entries = (0..self.entries).map(|_| (self.load)(&mut random)).collect();
            scenario::run(&checker, self.nodes, entries, dice);
            lock(&checker).check_batch_boundaries();
        }));
        let mut checker = lock(&checker);
        if let Err(panic) = ended {
            checker.fail(Check::Panic, panic_text(&*panic));
        }
        match checker.oversized {
            // `before_propose` produced a larger entry than expected: run again with larger segments.
            Some(bytes) => self.run_seed(seed, bytes.next_power_of_two(), totals),
            None => checker.verdict(),
        }
    }
}

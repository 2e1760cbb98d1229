//! A run in progress: nodes, clients and fault counts, with the helpers that all plans use.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGINT, SIGTERM};
use synod::client::Client;
use synod::config::Cluster;
use synod::{GroupId, NodeId};

use super::cluster::{Environment, Nodes};
use super::fault::Faults;
use super::load::Load;
use super::record::Records;
use super::{CheckStats, GROUPS, NODES, Plan, Report, RunError, Settings, verify};
use crate::PATIENCE;
use crate::disk::Dice;

/// The poll interval.
const POLL: Duration = Duration::from_millis(5);
/// The timeout of a leader query. Short, because the node may be paused.
const QUERY_TIMEOUT: Duration = Duration::from_millis(150);
const PROGRESS: Duration = Duration::from_secs(1);
/// The entries that every group must commit to count as making progress.
const ENTRIES_MIN: u64 = 8;

/// A run in progress. Field order is drop order: clients, nodes, then the environment.
pub(super) struct World {
    load: Load,
    pub(super) nodes: Nodes,
    pub(super) environment: Environment,
    pub(super) records: Arc<Records>,
    pub(super) faults: Faults,
    pub(super) cluster: Cluster,
    asks: Client,
    dir: PathBuf,
    began: Instant,
    told: Option<Instant>,
    /// No fault starts after this time, however few have occurred.
    deadline: Instant,
}

impl World {
    /// Starts nodes and clients.
    pub(super) fn start(settings: &Settings, dir: PathBuf, environment: Environment) -> Result<Self, RunError> {
        let mut nodes = Nodes::init(&settings.program, &dir, &environment)?;
        for node in 1..=NODES {
            nodes.start(node)?;
        }
        let cluster = Cluster { members: environment.members.clone(), ..environment.configs[0].cluster() };
        let records = Arc::new(Records::new());
        let began = Instant::now();
        Ok(Self {
            load: Load::start(&cluster, &records),
            nodes,
            environment,
            records,
            faults: Faults::default(),
            asks: Client::new(cluster.clone()),
            cluster,
            dir,
            began,
            told: settings.progress.then_some(began),
            deadline: began,
        })
    }

    /// Waits until all nodes serve and every group commits.
    pub(super) fn settle(&mut self) -> Result<(), RunError> {
        self.await_nodes()?;
        self.await_progress("a first commit in every group", 0)?;
        self.records.listen();
        Ok(())
    }

    /// Sets the planned number of faults and their approximate total duration.
    pub(super) fn plan(&mut self, faults: u64, time: Duration) {
        self.faults.planned = faults;
        self.deadline = Instant::now() + 4 * time + PATIENCE;
    }

    /// Whether there is time for a further fault.
    pub(super) fn has_time(&self) -> bool {
        Instant::now() < self.deadline
    }

    /// Sleeps, while checking for failures.
    pub(super) fn sleep(&mut self, time: Duration) -> Result<(), RunError> {
        let end = Instant::now() + time;
        loop {
            self.look()?;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(POLL));
        }
    }

    /// Polls until `ready` returns true, and fails on timeout.
    pub(super) fn wait_for(
        &mut self,
        what: &str,
        mut ready: impl FnMut(&mut Self) -> Result<bool, RunError>,
    ) -> Result<(), RunError> {
        let began = Instant::now();
        while !ready(self)? {
            if PATIENCE < began.elapsed() {
                let evidence = self.evidence();
                return Err(RunError::Stalled { what: what.into(), waited: began.elapsed(), evidence });
            }
            self.look()?;
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Waits until every group has made progress, and all groups together have committed `entries` more entries.
    pub(super) fn await_progress(&mut self, what: &str, entries: u64) -> Result<(), RunError> {
        let before = self.records.acknowledged();
        self.wait_for(what, |world| {
            let now = world.records.acknowledged();
            let more: Vec<u64> = now.iter().zip(&before).map(|(now, before)| now - before).collect();
            Ok(more.iter().all(|more| ENTRIES_MIN <= *more) && entries <= more.iter().sum())
        })
    }

    /// Waits until every running node is ready.
    pub(super) fn await_nodes(&mut self) -> Result<(), RunError> {
        self.wait_for("all nodes to be ready", |world| {
            Ok(world.nodes.running().into_iter().all(|node| world.nodes.is_ready(node)))
        })
    }

    /// Starts the nodes that do not run.
    pub(super) fn start_all(&mut self) -> Result<(), RunError> {
        let running = self.nodes.running();
        (1..=NODES).filter(|node| !running.contains(node)).try_for_each(|node| self.start_node(node))
    }

    /// Starts a node that does not run.
    pub(super) fn start_node(&mut self, node: NodeId) -> Result<(), RunError> {
        self.nodes.start(node)
    }

    /// The node that leads a group, if one says so.
    pub(super) fn leader(&mut self, group: GroupId) -> Option<NodeId> {
        let asks = &mut self.asks;
        self.nodes.running().into_iter().find(|node| {
            // The first call may fail because its connection belongs to the previous process.
            let info = asks.info(*node, QUERY_TIMEOUT).or_else(|_| asks.info(*node, QUERY_TIMEOUT));
            let groups = info.map(|info| info.groups).unwrap_or_default();
            groups.iter().any(|g| g.group == group && g.leader == *node && 0 < g.epoch)
        })
    }

    /// The leader of a random group, or a random node if that group has none.
    pub(super) fn some_leader(&mut self, dice: &mut Dice) -> NodeId {
        let group = 1 + dice.below(GROUPS as usize) as u64;
        self.leader(group).unwrap_or_else(|| some_node(dice))
    }

    /// Checks for a signal, an invalid response or a dead node, and prints progress.
    fn look(&mut self) -> Result<(), RunError> {
        if interrupted().load(Ordering::Relaxed) {
            return Err(RunError::Interrupted);
        }
        if let Some(wrong) = self.records.first_wrong() {
            return Err(RunError::Violation(wrong));
        }
        if self.told.is_some_and(|told| PROGRESS < told.elapsed()) {
            self.told = Some(Instant::now());
            eprintln!(
                "{:6.1} s: {} of {} faults, {} entries acknowledged",
                self.began.elapsed().as_secs_f64(),
                self.faults.done,
                self.faults.planned,
                self.records.acknowledged().iter().sum::<u64>()
            );
        }
        self.nodes.check()
    }

    /// Diagnostics for a timeout: group states and the nodes' latest log output.
    pub(super) fn evidence(&mut self) -> String {
        let mut text = format!("  acknowledged by group: {:?}\n", self.records.acknowledged());
        // A client of its own has no connections to processes that are gone.
        let mut asks = Client::new(self.cluster.clone());
        for node in 1..=NODES {
            match asks.info(node, Duration::from_secs(1)) {
                Ok(info) => info.groups.iter().for_each(|group| text += &format!("  node {node}: {group:?}\n")),
                Err(error) => text += &format!("  {error}\n"),
            }
        }
        text + &self.nodes.tails()
    }

    /// Runs the final check, after all faults have ended.
    pub(super) fn verify(&mut self) -> Result<CheckStats, RunError> {
        if self.faults.done * 100 < self.faults.planned * super::FAULTS_PERCENT_MIN {
            return Err(RunError::TooFewFaults { done: self.faults.done, planned: self.faults.planned });
        }
        self.await_nodes()?;
        self.await_progress("every group to commit when all is whole again", 0)?;
        // Kills all nodes once more, to verify that acknowledged entries are on disk.
        self.nodes.sample_memory();
        for node in 1..=NODES {
            self.nodes.kill(node);
        }
        self.start_all()?;
        self.await_nodes()?;
        self.await_progress("every group to commit after all nodes have died", 0)?;
        self.load.finish();
        self.look()?;
        self.nodes.panics()?;
        self.nodes.sample_memory();
        let resident = self.nodes.resident_bytes;
        if super::RESIDENT_BYTES_MAX < resident {
            return Err(RunError::Violation(format!("a node had {} MiB of memory", resident >> 20)));
        }
        verify::verify(self)
    }

    pub(super) fn report(&self, plan: Plan, checked: CheckStats, took: Duration) -> Report {
        Report {
            plan,
            faults: self.faults.clone(),
            told: self.records.told(),
            checked,
            resident_bytes: self.nodes.resident_bytes,
            silence: self.records.silence(),
            took,
        }
    }

    /// Writes the histories in the form that Porcupine reads.
    pub(super) fn write_histories(&self) {
        for group in 1..=GROUPS {
            let history = self.records.history(group);
            let text = crate::check::porcupine::export(&history, &verify::seen(&history));
            let file = self.dir.join(format!("history-{group}.txt"));
            if let Err(error) = std::fs::write(&file, text) {
                eprintln!("chaos: {}: {error}", file.display());
            }
        }
    }
}

/// A random node.
pub(super) fn some_node(dice: &mut Dice) -> NodeId {
    1 + dice.below(NODES as usize) as u64
}

/// A random duration from a range of milliseconds.
pub(super) fn millis(dice: &mut Dice, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(range.start + dice.below((range.end - range.start) as usize) as u64)
}

/// Set by SIGINT and SIGTERM, so that an interrupted run still cleans up.
fn interrupted() -> &'static AtomicBool {
    static FLAG: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    FLAG.get_or_init(|| {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&flag)).expect("the system takes a handler");
        }
        flag
    })
}

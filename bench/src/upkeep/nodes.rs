//! Three nodes in this process. Unlike with the child processes of `local`, a measurement can call their [`Handle`]s.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use synod::client::Connector;
use synod::machine::MachineFactory;
use synod::{
    Checkpoint, CommittedBatch, Config, Event, GroupId, Handle, MachineError, Node, NodeId, Options, StateMachine,
};

use super::{MIB, Result};
use crate::account::Timing;
use crate::conditions::{Client, Load};
use crate::files::RunDir;
use crate::load::InsideLoad;
use crate::local::cluster::{default_configs, segment_files};
use crate::messages::LoadPlan;
use crate::workload::Workload;

pub(super) const POLL: Duration = Duration::from_millis(2);
/// The length of a load that runs until it is stopped.
const UNTIL_STOPPED: Duration = Duration::from_secs(365 * 86_400);
const PAGE_BYTES: usize = 4096;

/// A fixed-size in-memory state machine. Each entry overwrites up to 64 bytes; checkpoints are copy-on-write.
#[derive(Clone)]
pub(super) struct Pages {
    applied: u64,
    pages: Vec<Arc<[u8; PAGE_BYTES]>>,
}

impl Pages {
    pub(super) const fn applied(&self) -> u64 {
        self.applied
    }
}

impl Checkpoint for Pages {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self.applied.to_le_bytes())?;
        self.pages.iter().try_for_each(|page| out.write_all(&page[..]))
    }
}

impl StateMachine for Pages {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> std::result::Result<(), MachineError> {
        for entry in batch.entries.iter() {
            self.applied += 1;
            let (offset, length) = (self.applied as usize * 64, entry.len().min(64));
            let page = offset / PAGE_BYTES % self.pages.len();
            Arc::make_mut(&mut self.pages[page])[offset % PAGE_BYTES..][..length].copy_from_slice(&entry[..length]);
        }
        Ok(())
    }

    fn query_bytes(&self, _: &[u8]) -> std::result::Result<Vec<u8>, MachineError> {
        Ok(self.applied.to_le_bytes().to_vec())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> std::result::Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(self.clone()))
    }

    fn restore(&mut self, _: u64, input: &mut dyn io::Read) -> std::result::Result<(), MachineError> {
        let mut applied = [0; 8];
        input.read_exact(&mut applied)?;
        self.applied = u64::from_le_bytes(applied);
        Ok(self.pages.iter_mut().try_for_each(|page| input.read_exact(&mut Arc::make_mut(page)[..]))?)
    }
}

pub(super) struct Nodes {
    configs: Vec<Config>,
    running: [Option<Node>; 3],
    machines: MachineFactory,
    /// Each group's leader, or 0. Updated by events, because polling thousands of groups would load the shards.
    leaders: Arc<[AtomicU64]>,
    dir: RunDir,
}

impl Nodes {
    /// Creates the data directories. Group 1's state machine has `state_bytes`; the others have one page.
    pub(super) fn init(dir: &Path, groups: u64, state_bytes: u64, configure: impl Fn(&mut Config)) -> Result<Self> {
        let dir = RunDir::open(dir)?;
        let mut configs = default_configs(&dir, 3)?;
        for config in &mut configs {
            config.groups = groups;
            configure(config);
            Node::init(config)?;
        }
        let machines: MachineFactory = Arc::new(move |group| {
            let count = if group == 1 { state_bytes.div_ceil(PAGE_BYTES as u64) } else { 1 };
            Ok(Some(Box::new(Pages { applied: 0, pages: (0..count).map(|_| Arc::new([0; PAGE_BYTES])).collect() })))
        });
        let leaders = (0..=groups).map(|_| AtomicU64::new(0)).collect();
        Ok(Self { configs, running: [None, None, None], machines, leaders, dir })
    }

    /// Like [`Nodes::init`], but also starts the nodes and waits until node 1 leads all groups.
    pub(super) fn start(dir: &Path, groups: u64, state_bytes: u64, configure: impl Fn(&mut Config)) -> Result<Self> {
        let mut nodes = Self::init(dir, groups, state_bytes, |config| {
            config.preferred_leader = Some(1);
            configure(config);
        })?;
        nodes.serve(&[1, 2, 3])?;
        wait("node 1 to lead all groups", POLL, || (1..=groups).all(|group| nodes.leader(group) == 1))?;
        Ok(nodes)
    }

    /// Starts these nodes in parallel.
    pub(super) fn serve(&mut self, nodes: &[NodeId]) -> Result {
        let start = |&node: &NodeId| {
            let leaders = Arc::clone(&self.leaders);
            let on_event = move |event: &Event| {
                let Event::LeaderChanged { group, leader, .. } = event else { return };
                let Some(known) = leaders.get(*group as usize) else { return };
                if *leader == Some(node) {
                    known.store(node, Relaxed);
                } else {
                    let _ = known.compare_exchange(node, 0, Relaxed, Relaxed);
                }
            };
            let (config, machines) = (self.configs[node as usize - 1].clone(), Some(Arc::clone(&self.machines)));
            let options = Options { machines, events: Some(Arc::new(on_event)), ..Options::default() };
            (node, std::thread::spawn(move || Node::start(config, options)))
        };
        for (node, thread) in nodes.iter().map(start).collect::<Vec<_>>() {
            self.running[node as usize - 1] = Some(thread.join().expect("starting a node does not panic")?);
        }
        Ok(())
    }

    pub(super) fn stop(&mut self, node: NodeId) {
        self.running[node as usize - 1].take().expect("the node is running").shutdown();
        self.leaders.iter().filter(|leader| leader.load(Relaxed) == node).for_each(|leader| leader.store(0, Relaxed));
    }

    pub(super) fn handle(&self, node: NodeId) -> Handle {
        self.running[node as usize - 1].as_ref().expect("the node is running").handle()
    }

    pub(super) fn connector(&self) -> Connector {
        self.configs[0].cluster().into()
    }

    pub(super) fn leader(&self, group: GroupId) -> NodeId {
        self.leaders[group as usize].load(Relaxed)
    }

    /// Sends a request to each group's leader, all in parallel, and retries until all have succeeded. `send` returns
    /// a closure that waits for the response.
    pub(super) fn on_leaders<F: FnOnce() -> bool>(
        &self,
        what: &str,
        groups: RangeInclusive<GroupId>,
        send: impl Fn(Handle, GroupId) -> F,
    ) -> Result {
        let mut left = Vec::from_iter(groups);
        wait("leaders", POLL, || left.iter().all(|group| self.leader(*group) > 0))?;
        let all_succeed = || {
            let sent = Vec::from_iter(
                left.drain(..).map(|group| (group, send(self.handle(self.leader(group).max(1)), group))),
            );
            left.extend(sent.into_iter().filter_map(|(group, succeeds)| (!succeeds()).then_some(group)));
            left.is_empty()
        };
        wait(what, POLL, all_succeed).map(drop)
    }

    pub(super) fn commit_one_each(&self, groups: RangeInclusive<GroupId>) -> Result {
        self.on_leaders("a commit in every group", groups, |leader, group| {
            let proposal = leader.propose(group, b"once");
            move || proposal.wait().is_ok()
        })
    }

    /// Starts a load generator on node 1. The previous one must have been stopped.
    pub(super) fn load(&self, groups: RangeInclusive<GroupId>, load: Load, payload: u32) -> Result<InsideLoad> {
        let (first_group, groups) = groups.into_inner();
        let plan = LoadPlan {
            first_group,
            groups,
            shards: 1,
            payload,
            load,
            origin: 1,
            client: Client::Inside,
            workload: Workload::default(),
            seed: 0,
            own_groups: (first_group..=groups).collect(),
            shared_dir: None,
        };
        let mut load = InsideLoad::new(&self.handle(1), plan)?;
        load.start(&Timing { uptime: synod::clock::uptime(), warmup: Duration::ZERO, measured: UNTIL_STOPPED })?;
        Ok(load)
    }

    /// Commits at least `mib` MiB to a group, in entries of `payload` bytes.
    pub(super) fn fill(&self, group: GroupId, mib: u64, payload: u32) -> Result {
        let (load, mut bytes) = (self.load(group..=group, Load::Closed { window: 64 }, payload)?, 0);
        wait("the log to fill", POLL, || {
            bytes += load.sample().all_periods().commits * u64::from(payload);
            bytes >= mib * MIB
        })?;
        load.stop();
        Ok(())
    }

    /// The size of a node's WAL, including spare segments.
    pub(super) fn wal_mib(&self, node: NodeId) -> u64 {
        let files = segment_files(&self.dir.replica(node), 1).into_iter();
        files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum::<u64>() / MIB
    }

    /// How many entries `node` is behind node 1, summed over `groups`; `None` if unknown.
    pub(super) fn lag(&self, node: NodeId, groups: RangeInclusive<GroupId>) -> Option<u64> {
        let next_index = |node, group| self.handle(node).info(group).map(|info| info.next_index);
        // Query the follower first, so that it cannot appear to be ahead.
        groups
            .map(|group| next_index(node, group).and_then(|follower| next_index(1, group)?.checked_sub(follower)))
            .sum()
    }

    /// Waits until `node` has no lag, and returns the time taken.
    pub(super) fn catch_up(&self, node: NodeId, groups: RangeInclusive<GroupId>, poll: Duration) -> Result<Duration> {
        wait("a follower to catch up", poll, || self.lag(node, groups.clone()) == Some(0))
    }
}

impl Drop for Nodes {
    /// Deletes the data directories, which can be gigabytes.
    fn drop(&mut self) {
        self.running = [None, None, None];
        self.configs.iter().for_each(|config| drop(std::fs::remove_dir_all(&config.dir)));
    }
}

/// Polls until `is_done`, for up to ten minutes, and returns the time taken.
pub(super) fn wait(what: &str, poll: Duration, mut is_done: impl FnMut() -> bool) -> Result<Duration> {
    let start = Instant::now();
    while !is_done() {
        if start.elapsed() > Duration::from_secs(600) {
            return Err(format!("timed out waiting for {what}").into());
        }
        std::thread::sleep(poll);
    }
    Ok(start.elapsed())
}

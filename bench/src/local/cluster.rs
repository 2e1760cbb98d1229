//! The replica processes of a run, and the optional client process.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use synod::client::Connector;
use synod::config::{ClusterConfig, DiskBackend, Durability, Member, TlsConfig};
use synod::placement::{self, Replicas};
use synod::tls::{Access, DevAuthority, Principal};
use synod::{Config, Node, StartError};

use super::delay::DelayProxy;
use super::process::{Process, ProcessError};
use crate::account::Timing;
use crate::conditions::{Client, Conditions, Disk, Leaders, SyncMode};
use crate::files::{CLUSTER_FILE, RunDir};
use crate::measure::Interrupt;
use crate::messages::{Applied, GroupStatus, LoadPlan, PhaseTimes, Request, Response, Sample};
use crate::report::NodeSettings;
use crate::trace::Traces;
use crate::verify::Acknowledged;
use crate::workload::{Class, Workload};

/// How long a child process may take to start, including WAL recovery.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a child process's response. The wait for a load's outcomes can take 20 seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for preallocating WAL segments, which writes them in full.
const PREALLOCATION_TIMEOUT: Duration = Duration::from_secs(300);
/// Preallocation counts as finished once the set of segment files is unchanged for this long.
const PREALLOCATION_QUIET_TIME: Duration = Duration::from_millis(300);
const POLL: Duration = Duration::from_millis(20);

const SEGMENT_MIB: u64 = 64;
/// The number of preallocated WAL segments for a restarted replica.
const RESTART_SPARES: usize = 2;
/// How far the WAL may exceed `retain_mib` before proposals are rejected.
const WAL_HEADROOM_MIB: u64 = 2048;
/// Below Linux's default ephemeral range, so that a killed replica's port is still free when it restarts.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// The cluster could not be created or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// A child process failed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A node's directory could not be created.
    #[error(transparent)]
    Init(#[from] StartError),
    /// A file could not be written.
    #[error("{}: {source}; check its permissions and free space", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The groups could not be placed on nodes.
    #[error("the groups cannot be placed: {0}")]
    Place(String),
    /// The proxies of `--rtt` could not be started.
    #[error("cannot start a proxy for --rtt: {0}")]
    Delay(std::io::Error),
    /// No port is free.
    #[error("no free port on 127.0.0.1 between {} and {}: stop the processes that use them", PORTS.start, PORTS.end)]
    NoPort,
    /// A signal ended a wait for the replicas.
    #[error("interrupted while waiting for the replicas")]
    Interrupted,
    /// The cluster did not reach a state in time.
    #[error("{what} after {waited:?}; the logs are {}", logs.display())]
    Timeout {
        /// What did not happen.
        what: String,
        /// How long the controller waited.
        waited: Duration,
        /// Where the logs are.
        logs: PathBuf,
    },
}

struct Replica {
    node: u64,
    config: Config,
    process: Process,
    state: ReplicaState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplicaState {
    /// Only such a replica gets requests.
    Up,
    Killed,
    /// The new process runs, but may not be ready yet.
    Restarting,
}

impl Replica {
    fn is_up(&self) -> bool {
        self.state == ReplicaState::Up
    }
}

/// The statistics that a killed replica reported just before its end.
struct Killed {
    node: u64,
    phases: PhaseTimes,
    traces: Traces,
    cpu_seconds: f64,
}

/// All child processes; they are killed when this is dropped.
pub(super) struct Cluster {
    dir: PathBuf,
    replicas: Vec<Replica>,
    client: Option<Process>,
    killed: Option<Killed>,
    segments: usize,
    shards: u16,
    /// A replica's arguments after its config file.
    arguments: Vec<String>,
    interrupt: Interrupt,
    _proxies: Vec<DelayProxy>,
}

impl Cluster {
    /// Creates the nodes' directories and starts all processes.
    pub(super) fn start(dir: &RunDir, conditions: &Conditions, interrupt: Interrupt) -> Result<Self, ClusterError> {
        let mut configs = configs(dir, conditions)?;
        let segments = configs[0].spare_segments;
        let cluster_file = dir.path().join(CLUSTER_FILE);
        let client = Principal::Client(Access::Admin);
        let tls = conditions.tls.then(|| issue_cert(dir, &configs[0], client)).transpose()?;
        write_toml(&cluster_file, &ClusterConfig::new(configs[0].cluster(), tls))?;
        let mut cluster = Self {
            dir: dir.path().to_owned(),
            replicas: Vec::new(),
            client: None,
            killed: None,
            segments,
            interrupt,
            shards: conditions.shards,
            arguments: [conditions.state_machine.to_string()]
                .into_iter()
                .chain(conditions.disk_model.map(|model| model.to_string()))
                .collect(),
            // The cluster file has the direct addresses, so the client gets no delay.
            _proxies: delay_peers(&mut configs, conditions).map_err(ClusterError::Delay)?,
        };
        for config in configs {
            Node::init(&config)?;
            for path in config.wal_dirs.iter().cloned() {
                std::fs::create_dir(&path).map_err(|source| ClusterError::Write { path, source })?;
            }
            let process = start_replica(dir.path(), &config, &cluster.arguments)?;
            cluster.replicas.push(Replica { node: config.node, config, process, state: ReplicaState::Up });
        }
        for replica in &mut cluster.replicas {
            wait_ready(&mut replica.process)?;
        }
        if conditions.client == Client::Process {
            let log = dir.path().join("client.log");
            let arguments = ["client".as_ref(), cluster_file.as_os_str()];
            let mut client = Process::start("the client".to_owned(), &arguments, &log)?;
            wait_ready(&mut client)?;
            cluster.client = Some(client);
        }
        Ok(cluster)
    }

    /// The replicas' config, without the ids, addresses and paths that differ in every run.
    pub(super) fn settings(&self) -> NodeSettings {
        const OWN_KEYS: [&str; 7] = ["cluster", "node", "dir", "wal_dirs", "members", "listen", "tls"];
        let config = toml::Table::try_from(&self.replicas[0].config).expect("a config is a table of plain values");
        let shared = config.into_iter().filter(|(key, _)| !OWN_KEYS.contains(&key.as_str()));
        shared.map(|(key, value)| (key, value.as_str().map_or_else(|| value.to_string(), str::to_owned))).collect()
    }

    /// Waits until every group has a leader and all WAL segments are preallocated. Calls `alive` between polls.
    pub(super) fn wait_until_ready(
        &mut self,
        groups: u32,
        mut alive: impl FnMut(Duration),
    ) -> Result<(), ClusterError> {
        let start = Instant::now();
        self.wait_for_leaders(groups, &mut alive)?;
        let (mut files, mut since) = (self.segment_files(), Instant::now());
        // Does not count each shard's active WAL segment.
        let wanted = self.segments * self.replicas.len() * usize::from(self.shards);
        while files.len() < wanted || since.elapsed() < PREALLOCATION_QUIET_TIME {
            self.check_timeout(start, PREALLOCATION_TIMEOUT, "the WAL segments are not all preallocated")?;
            std::thread::sleep(POLL);
            let now = self.segment_files();
            if now != files {
                (files, since) = (now, Instant::now());
            }
            alive(start.elapsed());
        }
        Ok(())
    }

    /// Waits until every group has a leader, and returns each group's.
    fn wait_for_leaders(
        &mut self,
        groups: u32,
        mut alive: impl FnMut(Duration),
    ) -> Result<BTreeMap<u64, u64>, ClusterError> {
        let start = Instant::now();
        loop {
            let mut leaders = BTreeMap::new();
            for (node, groups) in self.status()? {
                leaders.extend(groups.iter().filter(|status| status.leads).map(|status| (status.group, node)));
            }
            if groups as usize <= leaders.len() {
                return Ok(leaders);
            }
            self.check_timeout(start, ELECTION_TIMEOUT, "not all groups have a leader")?;
            std::thread::sleep(POLL);
            alive(start.elapsed());
        }
    }

    /// Places each group on `copies` nodes, and waits until the moves are done and the preferred leaders lead.
    pub(super) fn place(
        &mut self,
        groups: u32,
        copies: usize,
        mut alive: impl FnMut(Duration),
    ) -> Result<(), ClusterError> {
        self.wait_until_ready(groups, &mut alive)?;
        let failed = |error: &dyn std::error::Error| ClusterError::Place(error.to_string());
        let mut client = Connector::read(&self.dir.join(CLUSTER_FILE)).map_err(|error| failed(&error))?.client();
        let start = Instant::now();
        for group in 1..=groups.into() {
            client
                .place_replicas(&placement::PlacementCommand::Place {
                    group,
                    replicas: Replicas::Copies(copies),
                    force: false,
                })
                .map_err(|error| failed(&error))?;
            alive(start.elapsed());
        }
        let wanted = self.replicas[0].config.preferred_leader;
        loop {
            let (layout, status) =
                (client.layout(1, RESPONSE_TIMEOUT).map_err(|error| failed(&error))?, self.status()?);
            let is_right = |node: u64, status: &GroupStatus| {
                layout.group(status.group).is_some_and(|placed| {
                    let leader = wanted.filter(|node| placed.is_on(*node)).or(placed.nodes.first().copied());
                    placed.policy.is_some()
                        && !placed.moving
                        && placed.is_on(node)
                        && status.leads == (leader == Some(node))
                })
            };
            if status.iter().all(|(node, groups)| groups.iter().all(|status| is_right(*node, status))) {
                return Ok(());
            }
            self.check_timeout(start, PREALLOCATION_TIMEOUT, "not all groups are on their nodes")?;
            std::thread::sleep(10 * POLL);
            alive(start.elapsed());
        }
    }

    fn check_timeout(&mut self, start: Instant, limit: Duration, what: &str) -> Result<(), ClusterError> {
        self.check()?;
        if self.interrupt.is_set() {
            return Err(ClusterError::Interrupted);
        }
        if start.elapsed() < limit {
            return Ok(());
        }
        Err(ClusterError::Timeout { what: what.to_owned(), waited: limit, logs: self.dir.join("node-*.log") })
    }

    /// The WAL segment files of all replicas, sorted.
    fn segment_files(&self) -> Vec<PathBuf> {
        let mut files: Vec<_> =
            self.replicas.iter().flat_map(|replica| segment_files(&replica.config.dir, self.shards)).collect();
        files.sort();
        files
    }

    /// An error if a child has died unexpectedly.
    pub(super) fn check(&mut self) -> Result<(), ClusterError> {
        for replica in self.replicas.iter_mut().filter(|replica| replica.is_up()) {
            replica.process.check()?;
        }
        if let Some(client) = &mut self.client {
            client.check()?;
        }
        Ok(())
    }

    fn loads(&mut self) -> Vec<&mut Process> {
        match &mut self.client {
            Some(client) => vec![client],
            None => self.replicas.iter_mut().map(|replica| &mut replica.process).collect(),
        }
    }

    /// Gives each load its plan.
    pub(super) fn prepare_load(&mut self, conditions: &Conditions, seed: u64) -> Result<(), ClusterError> {
        // The controller assigns the groups, because replicas that ask for themselves could both take one, or none.
        let leaders = self.wait_for_leaders(conditions.all_groups(), |_| ())?;
        let nodes = u64::from(conditions.replicas);
        let owner = |leader: u64| if conditions.client == Client::Submit { leader % nodes + 1 } else { leader };
        let dir = self.dir.clone();
        for (node, process) in (1_u32..).zip(self.loads()) {
            let own = leaders.iter().filter(|(_, leader)| owner(**leader) == u64::from(node));
            let mut plan = LoadPlan {
                first_group: 1,
                client: conditions.client,
                groups: conditions.groups.into(),
                shards: conditions.shards.into(),
                payload: conditions.payload,
                load: conditions.load,
                origin: node,
                workload: conditions.workload.clone(),
                seed,
                own_groups: own.map(|(group, _)| *group).collect(),
                shared_dir: Some(dir.clone()),
            };
            call(process, &Request::Load(plan.clone().into()), done)?;
            for &Class { groups, payload, load } in &conditions.classes {
                let (first_group, groups) = (plan.groups + 1, plan.groups + u64::from(groups));
                plan = LoadPlan { first_group, groups, payload, load, workload: Workload::default(), ..plan };
                call(process, &Request::Load(plan.clone().into()), done)?;
            }
        }
        Ok(())
    }

    pub(super) fn start_load(&mut self, timing: Timing) -> Result<(), ClusterError> {
        call_all(&mut self.loads(), &Request::Start(timing), done).map(drop)
    }

    /// Resets the replicas' statistics.
    pub(super) fn measure(&mut self) -> Result<(), ClusterError> {
        let mut replicas: Vec<_> = self.replicas.iter_mut().map(|replica| &mut replica.process).collect();
        call_all(&mut replicas, &Request::Measure, done).map(drop)
    }

    /// The combined results of all loads since the last call, for [`Request::Sample`] or [`Request::Close`].
    pub(super) fn sample(&mut self, request: &Request) -> Result<Sample, ClusterError> {
        let samples = call_all(&mut self.loads(), request, |response| match response {
            Response::Sample(sample) => Some(sample),
            _ => None,
        })?;
        let mut sum = Sample::default();
        samples.iter().for_each(|sample| sum.merge(sample));
        Ok(sum)
    }

    /// The times of the sampled entries. A replica without a load still has the times at which it applied them.
    pub(super) fn traces(&mut self) -> Result<Traces, ClusterError> {
        let replicas = self.replicas.iter_mut().filter(|replica| replica.is_up()).map(|replica| &mut replica.process);
        let mut traces = traces_of(&mut Vec::from_iter(self.client.iter_mut().chain(replicas)))?;
        if let Some(killed) = &self.killed {
            traces.merge(&killed.traces);
        }
        Ok(traces)
    }

    /// The outcomes of the closed loads, by group.
    pub(super) fn outcomes(&mut self) -> Result<Vec<(u64, Acknowledged)>, ClusterError> {
        let all = call_all(&mut self.loads(), &Request::Outcomes, |response| match response {
            Response::Outcomes(outcomes) => Some(outcomes),
            _ => None,
        })?;
        Ok(all.into_iter().flatten().collect())
    }

    fn up(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.replicas.iter_mut().filter(|replica| replica.is_up())
    }

    /// The commit phase latencies and election counts of all running replicas, and of a killed one.
    pub(super) fn phases(&mut self) -> Result<Vec<(u64, PhaseTimes)>, ClusterError> {
        let nodes: Vec<u64> = self.up().map(|replica| replica.node).collect();
        let mut up: Vec<_> = self.up().map(|replica| &mut replica.process).collect();
        let times = phases_of(&mut up)?;
        let killed = self.killed.as_ref().map(|killed| (killed.node, killed.phases.clone()));
        Ok(nodes.into_iter().zip(times).chain(killed).collect())
    }

    /// The group statuses of each running node.
    pub(super) fn status(&mut self) -> Result<Vec<(u64, Vec<GroupStatus>)>, ClusterError> {
        let nodes: Vec<u64> = self.up().map(|replica| replica.node).collect();
        let mut up: Vec<_> = self.up().map(|replica| &mut replica.process).collect();
        let status = call_all(&mut up, &Request::Status, |response| match response {
            Response::Status(status) => Some(status),
            _ => None,
        })?;
        Ok(nodes.into_iter().zip(status).collect())
    }

    /// The applied entries of each node, by group.
    pub(super) fn evidence(&mut self) -> Result<Vec<(u64, Vec<Applied>)>, ClusterError> {
        let mut evidence = Vec::new();
        for replica in &mut self.replicas {
            let applied = call(&mut replica.process, &Request::Evidence, |response| match response {
                Response::Evidence(applied) => Some(applied),
                _ => None,
            })?;
            evidence.push((replica.node, applied));
        }
        Ok(evidence)
    }

    /// Waits until all replicas have applied the same entries. Returns false on timeout; verification then reports the
    /// difference.
    pub(super) fn catch_up(&mut self, mut alive: impl FnMut(Duration)) -> Result<bool, ClusterError> {
        for replica in self.replicas.iter_mut().filter(|replica| !replica.is_up()) {
            wait_ready(&mut replica.process)?;
            replica.state = ReplicaState::Up;
        }
        let start = Instant::now();
        while start.elapsed() < CATCH_UP_TIMEOUT {
            let status = self.status()?;
            let seen = status.iter().flat_map(|(_, groups)| groups).all(|group| group.applied == group.observed);
            let mut first = BTreeMap::new();
            let agrees = |status: &GroupStatus| {
                *first.entry(status.group).or_insert((status.slot, status.applied)) == (status.slot, status.applied)
            };
            if seen && status.iter().flat_map(|(_, groups)| groups).all(agrees) {
                return Ok(true);
            }
            std::thread::sleep(POLL);
            alive(start.elapsed());
        }
        Ok(false)
    }

    /// CPU time of all replica processes so far, in seconds, including a killed one.
    pub(super) fn cpu_seconds(&self) -> Option<f64> {
        let mut seconds = self.killed.as_ref().map_or(0.0, |killed| killed.cpu_seconds);
        for replica in self.replicas.iter().filter(|replica| replica.state != ReplicaState::Killed) {
            seconds += replica.process.cpu_seconds()?;
        }
        Some(seconds)
    }

    /// Bytes that all replica processes have written so far.
    pub(super) fn written_bytes(&self) -> Option<u64> {
        self.replicas.iter().map(|replica| replica.process.written_bytes()).sum()
    }

    /// Each replica's node id, and its current and peak resident bytes.
    pub(super) fn memory(&self) -> impl Iterator<Item = (u64, Option<u64>, Option<u64>)> {
        self.replicas.iter().map(|replica| {
            let (now, peak) = replica.process.memory();
            (replica.node, now, peak)
        })
    }

    /// Kills the replica that leads group 1, once all `groups` have a leader. Returns its node id.
    pub(super) fn kill_leader(&mut self, groups: u32) -> Result<u64, ClusterError> {
        let node = self.wait_for_leaders(groups, |_| ())?[&1];
        let replica = self.replicas.iter_mut().find(|replica| replica.node == node).expect("it has answered");
        let traces = traces_of(&mut [&mut replica.process])?;
        let phases = phases_of(&mut [&mut replica.process])?.remove(0);
        let cpu_seconds = replica.process.cpu_seconds().unwrap_or(0.0);
        self.killed = Some(Killed { node, phases, traces, cpu_seconds });
        replica.process.kill();
        replica.state = ReplicaState::Killed;
        Ok(node)
    }

    /// Restarts a killed replica on its data directory. It gets no requests until [`Cluster::catch_up`].
    pub(super) fn restart(&mut self, node: u64) -> Result<(), ClusterError> {
        let replica = self.replicas.iter_mut().find(|replica| replica.node == node).expect("it was there");
        // The WAL already has enough segments, and preallocating more would disturb the measurement.
        replica.config.spare_segments = RESTART_SPARES;
        replica.process = start_replica(&self.dir, &replica.config, &self.arguments)?;
        replica.state = ReplicaState::Restarting;
        Ok(())
    }
}

fn start_replica(dir: &Path, config: &Config, arguments: &[String]) -> Result<Process, ClusterError> {
    let name = format!("node-{}", config.node);
    let path = dir.join(format!("{name}.toml"));
    write_toml(&path, config)?;
    let log = dir.join(format!("{name}.log"));
    let arguments = ["replica".as_ref(), path.as_os_str()].into_iter().chain(arguments.iter().map(AsRef::as_ref));
    Ok(Process::start(format!("node {}", config.node), &Vec::from_iter(arguments), &log)?)
}

fn wait_ready(process: &mut Process) -> Result<(), ProcessError> {
    match process.receive(START_TIMEOUT)? {
        Response::Ready => Ok(()),
        _ => Err(process.unexpected_response()),
    }
}

fn done(response: Response) -> Option<()> {
    (response == Response::Done).then_some(())
}

fn call<T>(process: &mut Process, request: &Request, want: fn(Response) -> Option<T>) -> Result<T, ClusterError> {
    let mut responses = call_all(&mut [process], request, want)?;
    Ok(responses.pop().expect("one was asked"))
}

/// Sends a request to all processes before waiting for any response, so that they work in parallel.
fn call_all<T>(
    processes: &mut [&mut Process],
    request: &Request,
    want: fn(Response) -> Option<T>,
) -> Result<Vec<T>, ClusterError> {
    for process in &mut *processes {
        process.send_request(request)?;
    }
    let mut responses = Vec::new();
    for process in processes {
        let response = process.receive(RESPONSE_TIMEOUT)?;
        responses.push(want(response).ok_or_else(|| process.unexpected_response())?);
    }
    Ok(responses)
}

fn phases_of(processes: &mut [&mut Process]) -> Result<Vec<PhaseTimes>, ClusterError> {
    call_all(processes, &Request::Phases, |response| match response {
        Response::Phases(times) => Some(times),
        _ => None,
    })
}

fn traces_of(processes: &mut [&mut Process]) -> Result<Traces, ClusterError> {
    let all = call_all(processes, &Request::Traces, |response| match response {
        Response::Traces(traces) => Some(traces),
        _ => None,
    })?;
    let mut sum = Traces::default();
    for traces in &all {
        sum.merge(traces);
    }
    Ok(sum)
}

fn write_toml(path: &Path, value: &impl serde::Serialize) -> Result<(), ClusterError> {
    let text = toml::to_string(value).expect("a configuration is a table of plain values");
    std::fs::write(path, text).map_err(|source| ClusterError::Write { path: path.to_owned(), source })
}

/// The WAL segments in a node's data directory.
pub(crate) fn segment_files(dir: &Path, shards: u16) -> Vec<PathBuf> {
    let files = (0..shards).filter_map(|shard| std::fs::read_dir(dir.join(format!("shard-{shard}"))).ok()).flatten();
    files.flatten().map(|file| file.path()).filter(|path| path.extension() == Some("seg".as_ref())).collect()
}

/// The configs of a new cluster on free loopback ports, with default settings.
pub(crate) fn default_configs(dir: &RunDir, nodes: u16) -> Result<Vec<Config>, ClusterError> {
    let ports = free_ports(nodes.into()).ok_or(ClusterError::NoPort)?;
    let member = |(node, port)| Member { node, address: SocketAddr::from((Ipv4Addr::LOCALHOST, port)) };
    let (members, cluster) = (Vec::from_iter((1..).zip(ports).map(member)), synod::config::new_cluster_id());
    // The data is thrown away, and the report says if it was in memory.
    let config = |node| Config { allow_tmpfs: true, ..Config::new(cluster, node, dir.replica(node), members.clone()) };
    Ok((1..=nodes.into()).map(config).collect())
}

fn configs(dir: &RunDir, conditions: &Conditions) -> Result<Vec<Config>, ClusterError> {
    let configure = |mut config: Config| {
        config.groups = conditions.all_groups().into();
        config.compression = conditions.compression;
        config.wal_dirs =
            (0..conditions.volumes.unwrap_or(0)).map(|volume| config.dir.join(format!("volume-{volume}"))).collect();
        config.shards = conditions.shards.into();
        config.sync = match conditions.sync {
            SyncMode::Durable | SyncMode::Unknown => Durability::Durable,
            SyncMode::Os => Durability::Os,
        };
        config.io = conditions.io.into();
        config.disk = match conditions.disk {
            Disk::Uring | Disk::Unknown => DiskBackend::Uring,
            Disk::Blocking => DiskBackend::Blocking,
        };
        config.preferred_leader = match conditions.leaders {
            Leaders::One => Some(1),
            Leaders::Spread | Leaders::Unknown => None,
        };
        config.spin_us = conditions.spin_us.unwrap_or(config.spin_us);
        config.keep = synod::config::Retention::Window;
        config.retain_mib = conditions.retain_mib.unwrap_or(config.retain_mib);
        config.wal_mib_max = config.retain_mib + WAL_HEADROOM_MIB;
        // Enough for the retained WAL plus headroom until the oldest segment is reclaimed, so that no segment is
        // preallocated during the measurement.
        config.spare_segments = (config.retain_mib / SEGMENT_MIB + 4).min(1024) as usize;
        config.tls = conditions.tls.then(|| issue_cert(dir, &config, Principal::Node(config.node))).transpose()?;
        Ok(config)
    };
    default_configs(dir, conditions.replicas)?.into_iter().map(configure).collect()
}

/// With `--rtt`, makes the nodes dial each other through proxies.
fn delay_peers(configs: &mut [Config], conditions: &Conditions) -> std::io::Result<Vec<DelayProxy>> {
    let Some(rtt_ms) = conditions.rtt_ms else { return Ok(Vec::new()) };
    let mut proxies = Vec::new();
    for position in 0..configs.len() {
        let address = configs[position].members[position].address;
        let proxy = DelayProxy::start(address, Duration::from_secs_f64(rtt_ms / 1e3))?;
        configs[position].listen = Some(address);
        configs.iter_mut().for_each(|config| config.members[position].address = proxy.address());
        proxies.push(proxy);
    }
    Ok(proxies)
}

/// Issues a certificate from the run's CA.
fn issue_cert(dir: &RunDir, config: &Config, principal: Principal) -> Result<TlsConfig, ClusterError> {
    let (dir, cluster) = (dir.path().join("certs"), config.cluster().id().expect("the id was generated"));
    let issued = DevAuthority::open(&dir).and_then(|ca| ca.issue(cluster, principal));
    issued.map_err(|error| ClusterError::Write { path: error.file, source: std::io::Error::other(error.why) })?;
    Ok(TlsConfig::dev(&dir, principal))
}

/// Ports that are free now. Parallel runs seldom collide, since each starts at a different port.
fn free_ports(count: usize) -> Option<Vec<u16>> {
    let span = usize::from(PORTS.end - PORTS.start);
    let first = std::process::id() as usize * 37 % span;
    // Keep the ports bound until all are found.
    let mut held = Vec::new();
    for step in 0..span {
        let port = PORTS.start + ((first + step) % span) as u16;
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            held.push((port, listener));
        }
        if held.len() == count {
            return Some(held.into_iter().map(|(port, _)| port).collect());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_differ() {
        let ports = free_ports(9).unwrap();
        let distinct: std::collections::BTreeSet<_> = ports.iter().collect();
        assert_eq!(distinct.len(), 9);
        assert!(ports.iter().all(|port| PORTS.contains(port)));
    }

    #[test]
    fn every_legal_condition_makes_a_legal_configuration() {
        let root = tempfile::tempdir().unwrap();
        let dir = RunDir::open(&root.path().join("run")).unwrap();
        let mut conditions = crate::conditions::sample();
        for (replicas, retain_mib, leaders) in [(1, 64, Leaders::One), (9, 1 << 20, Leaders::Spread)] {
            (conditions.replicas, conditions.retain_mib, conditions.leaders) = (replicas, Some(retain_mib), leaders);
            for config in configs(&dir, &conditions).unwrap() {
                config.validate().unwrap();
            }
        }
    }
}

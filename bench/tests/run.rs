//! End-to-end tests of `synod-bench run` and `cleanup`, against nodes in the test's process. No test asserts on timing.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use synod::client::{Client, Connector};
use synod::config::{ClusterConfig, Member, Retention, TlsConfig};
use synod::machine::MachineFactory;
use synod::placement::Replicas;
use synod::tls::{Access, DevAuthority, Principal};
use synod::{Checkpoint, CommittedBatch, Config, Entries, MachineError, Node, Options, StateMachine};
use synod_bench::report::{EventKind, Finding, FindingKind, Report};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Serialises the tests: each has three nodes, and the host may be small.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// A state machine without state, which takes checkpoints.
#[derive(Clone, Copy, Default)]
struct Machine {
    refuses: bool,
    /// How long each batch takes, on an apply thread.
    apply_time: Option<Duration>,
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        std::thread::sleep(self.apply_time.unwrap_or_default());
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        self.refuses
    }

    fn before_propose(&mut self, _: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        Err("not a command".into())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(Vec::new()))
    }

    fn restore(&mut self, _: u64, _: &mut dyn std::io::Read) -> Result<(), MachineError> {
        Ok(())
    }
}

struct Cluster {
    nodes: Vec<Node>,
    config: Config,
    root: tempfile::TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Cluster {
    fn start(tls: bool, configure: impl Fn(&mut Config)) -> Self {
        Self::start_with(None, tls, configure)
    }

    fn start_with(machine: Option<Machine>, tls: bool, configure: impl Fn(&mut Config)) -> Self {
        let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        synod_sim::panics::forbid();
        let (root, id) = (tempfile::tempdir().unwrap(), synod::config::new_cluster_id());
        // Below the ephemeral range, so that no connection takes a port before its node does.
        let ports = (0..).map(|step| 10_000 + ((std::process::id() * 7 + step) % 9000) as u16);
        let free = ports.filter_map(|port| TcpListener::bind(("127.0.0.1", port)).ok()?.local_addr().ok());
        let members: Vec<_> = (1..=3).zip(free).map(|(node, address)| Member { node, address }).collect();
        let config = |node| {
            let mut config = Config::new(id, node, root.path().join(format!("node-{node}")), members.clone());
            (config.segment_mib, config.retain_mib, config.keep) = (8, 512, Retention::UntilTrimmed);
            config.tls = tls.then(|| certificate(&root.path().join("certs"), &config, Principal::Node(node)));
            configure(&mut config);
            Node::init(&config).unwrap();
            config
        };
        let configs = [1, 2, 3].map(config);
        let factory = |machine: Machine| -> MachineFactory { Arc::new(move |_| Ok(Some(Box::new(machine)))) };
        let apply_threads = usize::from(machine.is_some_and(|machine| machine.apply_time.is_some()));
        let options = || Options { machines: machine.map(factory), apply_threads, ..Options::default() };
        let nodes = configs.iter().map(|config| Node::start(config.clone(), options()).unwrap()).collect();
        let cluster = Self { nodes, config: configs[0].clone(), root, _turn };
        cluster.write_file(tls.then_some(("certs", Access::Admin)));
        cluster.client().leader(1).unwrap();
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Writes the cluster file, with a certificate from the CA in the given directory.
    fn write_file(&self, tls: Option<(&str, Access)>) {
        let tls = tls.map(|(ca, role)| certificate(&self.path(ca), &self.config, Principal::Client(role)));
        let text = toml::to_string(&ClusterConfig::new(self.config.cluster(), tls)).unwrap();
        std::fs::write(self.path("cluster.toml"), text).unwrap();
    }

    fn client(&self) -> Client {
        Connector::read(&self.path("cluster.toml")).unwrap().client()
    }

    /// Starts the program in the cluster's directory.
    fn spawn(&self, line: &str) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_synod-bench"));
        command.current_dir(&self.root).args(line.split_whitespace()).args(["--cluster", "cluster.toml"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Starts a run that does not end by itself. Returns once it commits entries, with the command that it printed.
    fn spawn_endless(&self, flags: &str) -> (Child, String) {
        let mut child = self.spawn(&format!("run --dir out --warmup 0 --seconds 600 --rate 200 {flags}"));
        let lines = BufReader::new(child.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
        let has_commits = |line: &String| line.starts_with("measuring") && !line.contains(" 0/s");
        let lines: Vec<_> = lines.take_while(|line| !has_commits(line)).collect();
        let command = lines.iter().find_map(|line| line.split_once("drop them with: synod-bench "));
        (child, command.unwrap_or_else(|| panic!("{lines:?}")).1.replace("--cluster cluster.toml", ""))
    }

    fn report(&self, dir: &str) -> Report {
        serde_json::from_str(&std::fs::read_to_string(self.path(dir).join("report.json")).unwrap()).unwrap()
    }

    fn append(&self, group: u64) {
        let mut client = self.client();
        let session = client.open_session(group).unwrap();
        client.append(group, session, 1, &Entries::one(b"mine").unwrap()).unwrap();
    }

    /// Waits until node 2 has exactly these dynamic groups.
    fn expect_groups(&self, expected: &[u64]) {
        let (mut client, start) = (self.client(), Instant::now());
        loop {
            let groups: Vec<_> = client.dynamic_groups(2, TIMEOUT).unwrap().iter().map(|made| made.group).collect();
            if groups == expected {
                return;
            }
            assert!(start.elapsed() < TIMEOUT, "{groups:?} are left");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn certificate(dir: &Path, config: &Config, principal: Principal) -> TlsConfig {
    DevAuthority::open(dir).unwrap().issue(config.cluster().id().unwrap(), principal).unwrap();
    TlsConfig::dev(dir, principal)
}

/// Waits for the exit status, and returns all output.
fn ends_with(status: i32, child: Child) -> String {
    text_of(status, child.wait_with_output().unwrap())
}

fn text_of(status: i32, output: Output) -> String {
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(status) && !text.contains("panicked"), "{}: {text}", output.status);
    text
}

#[test]
fn a_workload_file_runs_over_tls_and_leaves_other_groups_alone() {
    let cluster = Cluster::start(true, |config| (config.shards, config.groups) = (2, 2));
    let mut client = cluster.client();
    client.create_group(9, 0).unwrap();
    cluster.append(9);
    let workload = "\u{feff}groups = 3\r\nrate = 400\r\nsizes = \"uniform:64..2KiB\"\r\narrivals = \"poisson\"\r\nburst = 4\r\n\
                    zipf = 1\r\nreads = \"50%\"\r\ntailers = 2\r\ncatch_up_readers = 1\r\ncatch_up_lag = \"100 ms\"\r\n";
    std::fs::write(cluster.path("load.toml"), workload).unwrap();
    let text = ends_with(0, cluster.spawn("run --workload load.toml --seconds 2 --warmup 0 --dir out --label <b>"));
    assert!(text.contains("in order on 3 replicas that agree") && text.contains("burst = 4"), "{text}");

    let report = cluster.report("out");
    let (conditions, readers) = (&report.conditions, &report.load_results.readers);
    assert_eq!((conditions.replicas, conditions.shards, conditions.tls), (3, 2, true));
    assert_eq!((conditions.retain_mib, report.label.as_deref()), (Some(512), Some("<b>")));
    assert!(report.phases_us.quorum.p50.is_some() && report.cpu_seconds.is_some(), "{text}");
    assert_eq!(report.node_settings["release"], env!("CARGO_PKG_VERSION"));
    assert!(report.phases_us.late.mean.is_some(), "{text}");
    assert!(!readers.reads.as_ref().unwrap().latencies.is_empty(), "{text}");
    assert!(!readers.tailers.as_ref().unwrap().latencies.is_empty(), "{text}");
    assert!(0 < readers.catch_up.as_ref().unwrap().entries, "{text}");
    cluster.expect_groups(&[9]);
    assert_eq!([1, 2, 9].map(|group| client.leader(group).unwrap().1.next_index), [1, 1, 2]);

    cluster.write_file(Some(("certs", Access::Write)));
    let text = ends_with(1, cluster.spawn("run --dir out"));
    assert!(text.contains("cannot create the groups") && text.contains("role `admin`"), "{text}");
    for tls in [Some(("other-ca", Access::Admin)), None] {
        cluster.write_file(tls);
        let text = ends_with(1, cluster.spawn("run --dir out"));
        assert!(text.contains("the cluster refuses this client"), "{text}");
    }
}

#[test]
fn an_interrupted_run_drops_its_groups_and_says_that_its_report_is_partial() {
    let cluster = Cluster::start(false, |_| ());
    let (child, _) = cluster.spawn_endless("--groups 1");
    let mut client = cluster.client();
    let group = client.dynamic_groups(1, TIMEOUT).unwrap()[0].group;
    let (leader, _) = client.leader(group).unwrap();
    client.transfer_leadership(group, leader % 3 + 1, TIMEOUT).unwrap();
    client.leader(group).unwrap();
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert!(ends_with(1, child).contains("interrupted after"));
    let report = cluster.report("out");
    assert!(report.load_results.partial.is_some() && report.verification.clean.is_none() && Some(0) < report.commits);
    assert!(report.events.iter().any(|event| event.kind == EventKind::Election), "{:?}", report.events);
    cluster.expect_groups(&[]);
}

#[test]
fn cleanup_drops_the_groups_of_a_killed_run() {
    let cluster = Cluster::start(false, |_| ());
    cluster.client().create_group(9, 0).unwrap();
    let (mut child, cleanup) = cluster.spawn_endless("--groups 2 --copies 2");
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(ends_with(0, cluster.spawn("cleanup")).contains(": 2 groups"));
    assert!(ends_with(1, cluster.spawn("cleanup --run 9")).contains("no groups of run 9"));
    // On a busy disk, the run's last entries commit long after its end.
    let mut attempts = (0..20).map(|_| cluster.spawn(&cleanup).wait_with_output().unwrap());
    let is_early = |output: &Output| String::from_utf8_lossy(&output.stderr).contains("still being written");
    let output = attempts.find(|output| !is_early(output)).unwrap();
    assert!(text_of(0, output).contains("dropped 2 groups"));
    cluster.expect_groups(&[9]);
}

#[test]
fn entries_that_were_trimmed_unread_are_not_called_verified() {
    let cluster = Cluster::start(false, |config| {
        (config.keep, config.retain_mib, config.wal_mib_max, config.witnesses) = (Retention::Window, 8, 256, vec![3])
    });
    // A slow host may need longer to overflow the window.
    for seconds in [1, 4, 16, 64] {
        let text = ends_with(
            0,
            cluster
                .spawn(&format!("run --groups 2 --payload 64KiB --window 8 --seconds {seconds} --warmup 0 --dir out")),
        );
        if 0 < cluster.report("out").load_results.trimmed_unread {
            assert!(text.contains("verified in part") && text.contains("--verify during"), "{text}");
            assert!(text.contains("on 2 replicas that agree"), "a witness has no entries: {text}");
            return;
        }
    }
    panic!("no entry was trimmed");
}

#[test]
fn a_node_that_is_down_is_named_and_a_cluster_that_is_down_is_an_error() {
    let mut cluster = Cluster::start(false, |_| ());
    ends_with(0, cluster.spawn("run --groups 1 --seconds 0.1 --warmup 0 --dir out --verify during"));
    cluster.client().create_group_on(9, 0, &Replicas::Nodes(vec![3])).unwrap();
    cluster.nodes.pop();
    let text = ends_with(1, cluster.spawn("run --groups 1 --dir out"));
    assert!(text.contains("would cost group 9 entries: a node is down"), "{text}");
    let short = "run --groups 1 --seconds 0.3 --warmup 0 --dir out --accept-shorter-windows";
    assert!(ends_with(1, cluster.spawn(short)).contains("the run failed: node 3 was down at the start"));
    let text = ends_with(1, cluster.spawn(&format!("{short} --failover")));
    assert!(text.contains("the failover was not measured"), "{text}");
    let text = ends_with(0, cluster.spawn(&format!("{short} --allow-down 1 --threshold errors<=0")));
    assert!(text.contains("neither measured nor verified") && text.contains("on 2 replicas that agree"), "{text}");
    cluster.nodes.clear();
    let text = ends_with(1, cluster.spawn("run --dir untouched --json out/report.json"));
    assert_eq!(
        std::fs::read(cluster.path("out/report.json")).unwrap(),
        b"",
        "no earlier report stands in for this run's"
    );
    assert!(text.contains("no node of the cluster responds") && text.contains("node 3 at 127.0.0.1"), "{text}");
    assert!(!cluster.path("untouched").exists());
}

#[test]
fn a_node_that_returns_during_the_run_may_lead_its_groups() {
    let mut cluster = Cluster::start(false, |config| config.preferred_leader = Some(1));
    drop(cluster.nodes.remove(0));
    let mut child = cluster.spawn("run --groups 2 --rate 100 --seconds 6 --warmup 0 --dir out --allow-down 1");
    let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("measuring")));
    cluster.nodes.push(Node::start(cluster.config.clone(), Options::default()).unwrap());
    let text = ends_with(0, child);
    assert_eq!(cluster.report("out").account.unwrap().unfinished, 0, "{text}");
}

#[test]
fn a_node_that_dies_during_the_run_fails_it_although_it_returns() {
    let mut cluster = Cluster::start(false, |_| ());
    let (mut child, _) = cluster.spawn_endless("--groups 1");
    drop(cluster.nodes.remove(0));
    // Each line is a second of the run, in which the generator polls the nodes several times.
    let lines = BufReader::new(child.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
    let mut seconds = lines.filter(|line| line.starts_with("measuring"));
    let down = Instant::now();
    assert!(seconds.any(|_| Duration::from_secs(2) < down.elapsed()));
    cluster.nodes.push(Node::start(cluster.config.clone(), Options::default()).unwrap());
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let text = ends_with(1, child);
    let findings = cluster.report("out").findings;
    let is_named =
        |finding: &Finding| finding.kind == FindingKind::Failed && finding.text.starts_with("node 1 went down");
    assert!(findings.iter().any(is_named), "{text}");
}

#[test]
fn a_run_that_could_cost_another_group_its_entries_needs_consent() {
    let mut cluster = Cluster::start(false, |config| config.keep = Retention::Window);
    let (child, _) = cluster.spawn_endless("--groups 2");
    cluster.append(1);
    let text = ends_with(1, child);
    assert!(text.contains("interrupted after") && text.contains("group 1 could lose entries"), "{text}");
    cluster.expect_groups(&[]);

    let short = "run --dir out --warmup 0 --seconds 0.3 --rate 100 --groups 1";
    let text = ends_with(1, cluster.spawn(short));
    assert!(text.contains("group 1 could lose entries") && !text.contains("creating groups"), "{text}");
    ends_with(0, cluster.spawn(&format!("{short} --accept-shorter-windows")));
    let mut client = cluster.client();
    client.set_retention(1, Retention::UntilTrimmed).unwrap();
    synod_sim::wait_until("all nodes have the policy", || {
        (1..=3).all(|node| client.logs(node, TIMEOUT).unwrap()[0].keep == Some(Retention::UntilTrimmed))
    });
    ends_with(0, cluster.spawn(short));

    cluster.nodes.pop();
    let text = ends_with(1, cluster.spawn(short));
    assert!(text.contains("would cost group 1 entries: a node is down"), "{text}");
}

#[test]
fn the_groups_of_a_node_that_returns_during_the_run_are_guarded() {
    let mut cluster = Cluster::start(false, |config| config.keep = Retention::Window);
    drop(cluster.nodes.remove(0));
    let (child, _) = cluster.spawn_endless("--groups 1");
    cluster.nodes.push(Node::start(cluster.config.clone(), Options::default()).unwrap());
    let mut client = cluster.client();
    synod_sim::wait_until("node 1 takes a group", || client.create_group_on(9, 0, &Replicas::Nodes(vec![1])).is_ok());
    cluster.append(9);
    let text = ends_with(1, child);
    assert!(text.contains("group 9 could lose entries"), "{text}");
}

#[test]
fn a_run_gives_way_to_another_group_while_a_node_hangs() {
    let mut cluster = Cluster::start(false, |config| config.keep = Retention::Window);
    let (child, _) = cluster.spawn_endless("--groups 2");
    drop(cluster.nodes.remove(0));
    // Like a frozen node, it completes connections and never responds.
    let _hung = TcpListener::bind(cluster.config.members[0].address).unwrap();
    cluster.append(1);
    let text = ends_with(1, child);
    assert!(text.contains("group 1 could lose entries") && text.contains("node 1 did not respond"), "{text}");
    cluster.expect_groups(&[]);
}

#[test]
fn generators_wait_for_their_start_time() {
    let cluster = Cluster::start(false, |_| ());
    assert!(ends_with(2, cluster.spawn("run --start-at 5")).contains("seconds since 1970"));
    // A slow host may need longer to create the groups.
    for ahead in [2, 8, 32] {
        let start = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + ahead;
        let spawn = |dir| {
            cluster.spawn(&format!("run --groups 2 --rate 100 --seconds 0.3 --warmup 0 --dir {dir} --start-at {start}"))
        };
        if ["a", "b"].map(spawn).map(|child| child.wait_with_output().unwrap().status.success()) == [true; 2] {
            for dir in ["a", "b"] {
                let report: Value = serde_json::to_value(cluster.report(dir)).unwrap();
                assert!(start as f64 - 0.01 <= report["started_unix_seconds"].as_f64().unwrap());
                assert_eq!(report["clean"], true);
            }
            return cluster.expect_groups(&[]);
        }
    }
    panic!("the generators never ran");
}

#[test]
fn a_run_whose_entries_are_all_refused_fails() {
    let cluster = Cluster::start_with(Some(Machine { refuses: true, ..Machine::default() }), false, |_| ());
    let text = ends_with(1, cluster.spawn("run --groups 2 --rate 200 --seconds 2 --warmup 0 --dir out"));
    assert!(text.contains("nothing was committed: the nodes' state machine refuses"), "{text}");
    assert_eq!(cluster.report("out").verification.clean, None);
    cluster.expect_groups(&[]);
}

#[test]
fn checkpoints_are_marked_in_the_report() {
    let cluster = Cluster::start_with(Some(Machine::default()), false, |config| config.checkpoint_entries = 20);
    let text = ends_with(0, cluster.spawn("run --groups 2 --rate 400 --seconds 4 --warmup 0 --dir out"));
    assert!(cluster.report("out").events.iter().any(|event| event.kind == EventKind::Checkpoint), "{text}");
    assert!(std::fs::read_to_string(cluster.path("out/report.html")).unwrap().contains(" took "));
}

#[test]
fn the_phases_include_the_entries_that_commit_after_the_measured_time() {
    let machine = Machine { apply_time: Some(Duration::from_secs(1)), ..Machine::default() };
    let cluster = Cluster::start_with(Some(machine), false, |_| {});
    let text = ends_with(0, cluster.spawn("run --dir out --groups 1 --window 1 --warmup 0 --seconds 0.2"));
    let report = cluster.report("out");
    assert_eq!(report.commits, Some(0), "{text}");
    assert!(report.phases_us.total.mean.is_some(), "{text}");
}

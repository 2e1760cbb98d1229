//! A cluster of `synod serve` processes in a temporary directory. They are killed when it is dropped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use synod::client::Client;
use synod::config::{Cluster, Member, new_cluster_id};
use synod::{Config, GroupId, Node, NodeId};
use synod_sim::{SEGMENT_MIB, free_addresses};

use crate::process::{Finished, PATIENCE, Running, SYNOD, arg, run, run_as, temporary, wait_for};

pub(crate) struct TestCluster {
    dir: tempfile::TempDir,
    cluster: Cluster,
    nodes: BTreeMap<NodeId, Running>,
}

/// Members with addresses of their own.
pub(crate) fn members(count: u64) -> Vec<Member> {
    (1..).zip(free_addresses(count as usize)).map(|(node, address)| Member { node, address }).collect()
}

/// A restarted node replaces its last segment by a shorter copy, which lacks any damage done during the copying.
pub(crate) fn wait_shortened(segment: &Path) {
    wait_for("a shortened segment", || (segment.metadata().unwrap().len() < SEGMENT_MIB << 20).then_some(()));
}

impl TestCluster {
    /// Creates a cluster and starts its nodes.
    pub(crate) fn start(nodes: u64, groups: u64, shards: usize) -> Self {
        Self::start_with(nodes, groups, shards, |_| ())
    }

    /// Like [`TestCluster::start`], with changed configurations.
    pub(crate) fn start_with(nodes: u64, groups: u64, shards: usize, change: impl Fn(&mut Config)) -> Self {
        let mut started = Self::prepare(nodes, groups, shards, change);
        started.nodes().into_iter().for_each(|node| started.serve(node));
        started.wait_leaders();
        started
    }

    /// Creates a cluster whose nodes do not run yet.
    pub(crate) fn prepare(nodes: u64, groups: u64, shards: usize, change: impl Fn(&mut Config)) -> Self {
        let (dir, id, members) = (temporary(), new_cluster_id(), members(nodes));
        let config = |node: NodeId| {
            let mut config = Config::new(id, node, format!("node-{node}"), members.clone());
            (config.groups, config.shards) = (groups, shards);
            (config.spare_segments, config.segment_mib) = (1, SEGMENT_MIB);
            change(&mut config);
            config.allow_tmpfs = config.dir_on_tmpfs().is_some();
            config
        };
        let cluster = config(1).cluster();
        std::fs::write(dir.path().join("cluster.toml"), toml::to_string(&cluster).unwrap()).unwrap();
        let prepared = Self { dir, cluster, nodes: BTreeMap::new() };
        for node in 1..=nodes {
            let path = prepared.config_file(node);
            std::fs::write(&path, toml::to_string(&config(node)).unwrap()).unwrap();
            Node::init(&Config::read(&path).unwrap()).unwrap();
        }
        prepared
    }

    /// Starts the nodes whose directories are packed in `tests/released`, at new addresses.
    pub(crate) fn unpack(archive: &str) -> Self {
        Self::unpack_as(SYNOD.as_ref(), archive)
    }

    /// Like [`TestCluster::unpack`], with the `synod` of some release.
    pub(crate) fn unpack_as(program: &Path, archive: &str) -> Self {
        let mut started = Self::unpack_stopped(archive);
        started.nodes().into_iter().for_each(|node| started.serve_as(program, node));
        started.wait_leaders();
        started
    }

    /// Like [`TestCluster::unpack`], but the nodes do not run yet.
    pub(crate) fn unpack_stopped(archive: &str) -> Self {
        let dir = temporary();
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(archive);
        let unpacked =
            Command::new("tar").args(["xJf", arg(&archive), "--strip-components=1", "-C", arg(dir.path())]).status();
        assert!(unpacked.unwrap().success(), "tar and xz are needed for {}", archive.display());
        let old = Cluster::read(&dir.path().join("cluster.toml")).unwrap();
        let members = members(old.members.len() as u64);
        for entry in std::fs::read_dir(dir.path()).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "toml") {
                let pairs = old.members.iter().zip(&members);
                let text = pairs.fold(std::fs::read_to_string(&path).unwrap(), |text, (old, new)| {
                    text.replace(&old.address.to_string(), &new.address.to_string())
                });
                std::fs::write(path, text).unwrap();
            }
        }
        let cluster = Cluster::read(&dir.path().join("cluster.toml")).unwrap();
        Self { dir, cluster, nodes: BTreeMap::new() }
    }

    pub(crate) fn cluster_file(&self) -> PathBuf {
        self.dir.path().join("cluster.toml")
    }

    pub(crate) fn config_file(&self, node: NodeId) -> PathBuf {
        self.dir.path().join(format!("node-{node}.toml"))
    }

    /// Changes a node's config for its next start.
    pub(crate) fn configure(&self, node: NodeId, change: impl FnOnce(&mut Config)) {
        let path = self.config_file(node);
        let mut config: Config = toml::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        change(&mut config);
        std::fs::write(&path, toml::to_string(&config).unwrap()).unwrap();
    }

    pub(crate) fn node_dir(&self, node: NodeId) -> PathBuf {
        self.dir.path().join(format!("node-{node}"))
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.cluster.members.iter().map(|member| member.node).collect()
    }

    /// Adds a joining node, with a modified copy of node 1's config. The cluster file is not updated.
    pub(crate) fn join(&mut self, node: NodeId, change: impl FnOnce(&mut Config)) {
        let mut config = Config { node, dir: self.node_dir(node), ..Config::read(&self.config_file(1)).unwrap() };
        let member = Member { node, address: free_addresses(1)[0] };
        config.members.push(member);
        change(&mut config);
        std::fs::write(self.config_file(node), toml::to_string(&config).unwrap()).unwrap();
        Node::init_joining(&config).unwrap();
        self.run(&format!("member introduce --node {node} --address {}", member.address)).success();
        self.serve(node);
        wait_for("the new node", || {
            let mut client = self.client();
            (0..config.first_shards.unwrap_or(config.shards) as u64).try_for_each(|directory| {
                let (leader, _) = client.leader(synod::admin::catalog_group(directory)).ok()?;
                client.peers(leader, PATIENCE).ok()?.iter().find(|of| of.node == node && of.away.is_none())?;
                client.layout(leader, PATIENCE).ok()?.node(node).filter(|of| of.up).map(drop)
            })
        });
    }

    /// Runs a command of `synod` with the cluster file.
    pub(crate) fn run(&self, command: &str) -> Finished {
        run(&command.split(' ').chain(["--cluster", arg(&self.cluster_file())]).collect::<Vec<_>>())
    }

    /// Starts a node and waits until it is ready.
    pub(crate) fn serve(&mut self, node: NodeId) {
        self.serve_as(SYNOD.as_ref(), node);
    }

    /// Like [`Self::serve`], with the `synod` of some release.
    pub(crate) fn serve_as(&mut self, program: &Path, node: NodeId) {
        self.serve_with(program, &["serve"], node);
    }

    /// Like [`Self::serve_as`], with another command that runs a node.
    pub(crate) fn serve_with(&mut self, program: &Path, command: &[&str], node: NodeId) {
        let start = || Running::start_as(program, &[command, &["--config", arg(&self.config_file(node))]].concat());
        // So every test of a cluster covers both drivers together.
        let is_confined = node.is_multiple_of(2);
        let mut running = if is_confined { crate::seccomp::without_uring(start) } else { start() };
        running.wait_stdout("is ready");
        assert!(self.nodes.insert(node, running).is_none(), "node {node} runs already");
    }

    /// Starts a node that is expected to exit, and checks its error message.
    pub(crate) fn serve_until_it_stops(&mut self, node: NodeId, why: &str) {
        let mut running = Running::start(&["serve", "--config", arg(&self.config_file(node))]);
        running.wait_stderr(why);
        assert!(!running.finish().status.success());
    }

    /// Waits until a running node exits.
    pub(crate) fn wait_end(&mut self, node: NodeId) -> Finished {
        self.nodes.remove(&node).expect("it runs").finish()
    }

    /// Gives stopped nodes new addresses. Only their own configurations and the cluster file have them.
    pub(crate) fn move_nodes(&mut self, moved: &[NodeId]) {
        let files: Vec<PathBuf> =
            moved.iter().map(|node| self.config_file(*node)).chain([self.cluster_file()]).collect();
        for (node, address) in moved.iter().zip(free_addresses(moved.len())) {
            let member = self.cluster.members.iter_mut().find(|member| member.node == *node).unwrap();
            let (old, new) = (member.address.to_string(), address.to_string());
            member.address = address;
            for file in &files {
                let text = std::fs::read_to_string(file).unwrap();
                std::fs::write(file, text.replace(&old, &new)).unwrap();
            }
        }
    }

    /// Writes all current addresses to the configurations of all nodes; they count from the next start.
    pub(crate) fn tell_addresses(&self) {
        for node in self.nodes() {
            self.configure(node, |config| config.members.clone_from(&self.cluster.members));
        }
    }

    /// Waits until a running node logs `text`.
    pub(crate) fn wait_log(&mut self, node: NodeId, text: &str) {
        self.nodes.get_mut(&node).expect("it runs").wait_stderr(text);
    }

    /// The lines of a running node's log so far that have all these words.
    pub(crate) fn log_lines(&self, node: NodeId, words: &[&str]) -> Vec<String> {
        let log = self.nodes[&node].stderr_text();
        log.lines().filter(|line| words.iter().all(|word| line.contains(word))).map(str::to_owned).collect()
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self, node: NodeId) {
        // Dropping it kills it.
        self.nodes.remove(&node).expect("only a running node is killed");
    }

    /// Stops a node cleanly, with SIGTERM.
    pub(crate) fn stop(&mut self, node: NodeId) {
        let running = self.nodes.remove(&node).expect("only a running node is stopped");
        running.signal(Signal::TERM);
        running.finish().success();
    }

    /// Writes a cluster file that is wrong on purpose.
    pub(crate) fn write_false_file(&self, change: impl FnOnce(&mut Cluster)) -> PathBuf {
        let mut cluster = self.cluster.clone();
        change(&mut cluster);
        let path = self.dir.path().join("false.toml");
        std::fs::write(&path, toml::to_string(&cluster).unwrap()).unwrap();
        path
    }

    pub(crate) fn pid(&self, node: NodeId) -> u32 {
        self.nodes[&node].pid()
    }

    pub(crate) fn client(&self) -> Client {
        let mut client = Client::new(self.cluster.clone());
        client.set_timeout(PATIENCE);
        client
    }

    /// The leader of a group, and the index that its next entry gets.
    pub(crate) fn leader(&self, group: GroupId) -> (NodeId, u64) {
        let (node, info) = self.client().leader(group).unwrap();
        (node, info.next_index)
    }

    pub(crate) fn status(&self) -> Finished {
        run(&["status", "--cluster", arg(&self.cluster_file())])
    }

    pub(crate) fn wait_leaders(&self) {
        wait_for("a leader of every group", || self.status().status.success().then_some(()));
    }

    /// Waits until any one node can be stopped safely.
    pub(crate) fn wait_whole(&self) {
        // Its own patience ends first, so that it can say what it waited for.
        let seconds = (PATIENCE.as_secs() - 5).to_string();
        let status = run(&["status", "--cluster", arg(&self.cluster_file()), "--wait", &seconds]);
        let logs = || self.nodes.iter().map(|(node, of)| format!("node {node}:\n{}", of.stderr_text()));
        assert!(status.status.success(), "{}\n{}", status.stderr, logs().collect::<String>());
    }

    /// Starts `synod append`.
    pub(crate) fn append(&self, group: GroupId) -> Running {
        Running::start(&["append", "--cluster", arg(&self.cluster_file()), "--group", &group.to_string()])
    }

    /// Runs `synod append` with an input.
    pub(crate) fn append_all(&self, group: GroupId, input: &[u8]) -> Finished {
        self.append_as(SYNOD.as_ref(), group, input)
    }

    /// Like [`Self::append_all`], with the `synod` of some release.
    pub(crate) fn append_as(&self, program: &Path, group: GroupId, input: &[u8]) -> Finished {
        run_as(program, &["append", "--cluster", arg(&self.cluster_file()), "--group", &group.to_string()], input)
    }

    /// The output of `synod tail --until-end`.
    pub(crate) fn tail(&self, node: NodeId, group: GroupId, more: &[&str]) -> Vec<u8> {
        let (file, node, group) = (self.cluster_file(), node.to_string(), group.to_string());
        let mut args = vec!["tail", "--cluster", arg(&file), "--node", &node, "--group", &group, "--until-end"];
        args.extend_from_slice(more);
        run(&args).success()
    }

    /// Fails unless every node's tail of a group is what is expected, byte for byte.
    pub(crate) fn check_tails(&self, group: GroupId, expected: &[u8]) {
        self.check_tails_at(&self.nodes(), group, expected);
    }

    /// Like [`Self::check_tails`], at some of the nodes.
    pub(crate) fn check_tails_at(&self, nodes: &[NodeId], group: GroupId, expected: &[u8]) {
        for &node in nodes {
            let got = self.tail(node, group, &[]);
            let same = got.iter().zip(expected).take_while(|(a, b)| a == b).count();
            assert!(
                got == expected,
                "node {node}, group {group}: {} bytes instead of {}, the first {same} are the same",
                got.len(),
                expected.len()
            );
        }
    }
}

/// Lines of odd sizes with any bytes, many of them empty, some larger than a batch; the last has no newline.
pub(crate) fn input(seed: u64, lines: usize) -> Vec<u8> {
    let mut state = seed;
    let mut random = move || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize
    };
    let mut out = Vec::new();
    for line in 0..lines {
        let bytes = match random() % 1000 {
            0..100 => 0,
            100 => 60_000 + random() % 80_000,
            _ => random() % 150,
        };
        out.extend((0..bytes).map(|_| random() as u8).map(|byte| if byte == b'\n' { b'\r' } else { byte }));
        out.push(b'\n');
        if line % 100 == 0 {
            out.extend_from_slice(format!("line {line}\n").as_bytes());
        }
    }
    out.extend_from_slice(b"no newline");
    out
}

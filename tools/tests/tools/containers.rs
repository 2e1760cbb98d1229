//! The Compose and Kubernetes files of `tools/deploy`, with their own commands, variables, users and probes.
//!
//! No container engine runs here. Each node gets namespaces for its network, mounts and host name, a read-only root, no
//! capabilities, and a seccomp filter that refuses io_uring.

mod manifests;

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::process::Command;

use rustix::process::Signal;
use synod::NodeId;
use synod_sim::chaos::Namespaces;
use synod_sim::http_get;
use synod_sim::small_disk::SmallDisk;

use crate::operations::run_page;
use crate::process::{Running, SYNOD, arg, temporary, wait_for};
use crate::seccomp::without_uring;
use manifests::{Container, Probe};

/// Runs as root in the new namespaces. Arguments: the deployment's directory, host name, volume, a volume for
/// `/var/lib/old` or nothing, mount path, user, program; then the variables and the command.
const ENTER: &str = r#"
    echo "$2" >/proc/sys/kernel/hostname
    mount --bind "$1/hosts" /etc/hosts
    mount --bind "$1/nsswitch.conf" /etc/nsswitch.conf
    mount -t tmpfs bin /usr/local/bin
    touch /usr/local/bin/synod
    mount --bind "$7" /usr/local/bin/synod
    cd "$1"
    mkdir -p "$3"
    chown "$6" "$3"
    mount -t tmpfs state "${5%/*}"
    mkdir "$5" /var/lib/old
    mount --no-canonicalize --bind "$3" "$5"
    [ -z "$4" ] || mount --no-canonicalize --bind "$4" /var/lib/old
    mount -o remount,bind,ro /
    user=$6
    shift 7
    cd /
    exec setpriv --reuid "$user" --regid "$user" --clear-groups --bounding-set -all env -i PATH=/usr/local/bin:/usr/bin "$@"
"#;

struct Deployment {
    containers: Vec<Container>,
    network: Namespaces,
    volumes: SmallDisk,
    _dir: tempfile::TempDir,
}

impl Deployment {
    fn new(containers: Vec<Container>) -> Self {
        let network = Namespaces::make_for(containers.len() as u64).unwrap();
        let dir = temporary();
        let volumes = SmallDisk::tmpfs(dir.path().join("volumes"), 2048);
        fs::write(volumes.path().join("nsswitch.conf"), "hosts: files\n").unwrap();
        fs::write(volumes.path().join("hosts"), "").unwrap();
        Self { containers, network, volumes, _dir: dir }
    }

    fn address(index: usize, port: u16) -> SocketAddr {
        SocketAddr::new(Namespaces::address(index as NodeId + 1).ip(), port)
    }

    fn publish_names(&self) {
        let line =
            |(index, container): (_, &Container)| format!("{} {}\n", Self::address(index, 0).ip(), container.dns_name);
        fs::write(self.volumes.path().join("hosts"), self.containers.iter().enumerate().map(line).collect::<String>())
            .unwrap();
    }

    fn exec(&self, index: usize, words: &[impl AsRef<std::ffi::OsStr>]) -> Running {
        let Container { hostname, mount_path, user, variables, .. } = &self.containers[index];
        let enter = self.network.command_prefix(index as NodeId + 1);
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(["unshare", "--mount", "--uts", "sh", "-ec", ENTER, "enter"]);
        command
            .args([arg(self.volumes.path()), hostname, hostname, "", mount_path, user, SYNOD])
            .args(variables)
            .args(words);
        without_uring(|| Running::spawn(command, |_| {}))
    }

    fn start(&self, index: usize) -> Running {
        self.exec(index, &[&["synod".to_owned()], &self.containers[index].args[..]].concat())
    }

    fn passes(&self, index: usize, probe: &Probe) -> bool {
        match probe {
            Probe::Http(port, path) => {
                http_get(Self::address(index, *port), path, "*/*").is_some_and(|(status, _)| status == 200)
            }
            Probe::Exec(words) => self.exec(index, words).finish().status.success(),
        }
    }

    fn wait_ready(&self, index: usize, node: &mut Running) {
        node.wait_stdout("is ready");
        wait_for("the readiness probe", || self.passes(index, &self.containers[index].readiness).then_some(()));
    }

    /// Appends a line through one node, and returns all lines.
    fn append(&self, index: usize, line: &str) -> String {
        if self.containers[index].args[0] == "kv" {
            let mut store = redis::Client::open(format!("redis://{}", Self::address(index, 6379))).unwrap();
            redis::cmd("APPEND").arg("lines").arg(line).exec(&mut store).unwrap();
            return redis::cmd("GET").arg("lines").query(&mut store).unwrap();
        }
        let mut append = self.exec(index, &["synod", "append", "--group", "1"]);
        append.take_stdin().write_all(line.as_bytes()).unwrap();
        append.finish().success();
        let tail = ["synod", "tail", "--group", "1", "--until-end", "--node", &(index + 1).to_string()];
        wait_for("the entry", || {
            String::from_utf8(self.exec(index, &tail).finish().success()).ok().filter(|all| all.ends_with(line))
        })
    }
}

fn survives_a_rolling_restart_and_a_lost_volume(containers: Vec<Container>) {
    let deployment = Deployment::new(containers);
    let mut nodes = [0, 1, 2].map(|index| Some(deployment.start(index)));
    let first = &deployment.containers[0];
    nodes[0].as_mut().unwrap().wait_stderr(&format!("{} cannot be looked up", deployment.containers[2].dns_name));
    wait_for("the liveness probes", || first.liveness.iter().all(|probe| deployment.passes(0, probe)).then_some(()));
    assert!(!deployment.passes(0, &first.readiness));

    deployment.publish_names();
    for (index, node) in nodes.iter_mut().flatten().enumerate() {
        node.wait_stdout(&format!("node {} bootstraps the cluster", index + 1));
        deployment.wait_ready(index, node);
    }
    let (_, metrics) = http_get(Deployment::address(0, 9417), "/metrics", "*/*").unwrap();
    assert!(metrics.contains("synod_io_driver_info{driver=\"portable\"} 1"), "{metrics}");

    let mut expected = String::new();
    let mut check_append = |index, line: &str| {
        expected += line;
        assert_eq!(deployment.append(index, line), expected);
    };
    check_append(0, "founded\n");
    for index in [2, 1, 0] {
        let node = nodes[index].take().unwrap();
        node.signal(Signal::TERM);
        node.finish().success();
        check_append((index + 1) % 3, &format!("{index} restarts\n"));
        deployment.wait_ready(index, nodes[index].insert(deployment.start(index)));
    }

    nodes[0] = None;
    fs::remove_dir_all(deployment.volumes.path().join(&first.hostname)).unwrap();
    let replacement = nodes[0].insert(deployment.start(0));
    replacement.wait_stdout("replaces its lost data directory");
    deployment.wait_ready(0, replacement);
    deployment.exec(0, &["synod", "status", "--wait", "50"]).finish().success();
    nodes[1] = None;
    check_append(0, "the replacement votes\n");
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn the_log_under_compose() {
    survives_a_rolling_restart_and_a_lost_volume(manifests::compose(include_str!("../../deploy/compose/log.yaml")));
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn the_store_under_compose() {
    survives_a_rolling_restart_and_a_lost_volume(manifests::compose(include_str!("../../deploy/compose/store.yaml")));
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn the_log_under_kubernetes() {
    survives_a_rolling_restart_and_a_lost_volume(manifests::kubernetes(include_str!(
        "../../deploy/kubernetes/log.yaml"
    )));
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn the_store_under_kubernetes() {
    survives_a_rolling_restart_and_a_lost_volume(manifests::kubernetes(include_str!(
        "../../deploy/kubernetes/store.yaml"
    )));
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn the_recipes_for_compose_do_what_they_say() {
    let file = include_str!("../../deploy/compose/log.yaml");
    let deployment = Deployment::new(manifests::compose(file));
    deployment.publish_names();
    let state = deployment.volumes.path();
    fs::create_dir_all(state.join("tools/deploy/compose")).unwrap();
    fs::write(state.join("tools/deploy/compose/log.yaml"), file).unwrap();
    let namespace = deployment.network.command_prefix(1).pop().unwrap();
    let prelude = format!(
        "STATE='{}' NAMESPACES={} PROGRAM='{SYNOD}' ENTER='{ENTER}'\n{}",
        state.display(),
        namespace.strip_suffix("-1").unwrap(),
        include_str!("containers/docker.sh")
    );
    let page = include_str!("../../../docs/deployment.md");
    without_uring(|| run_page(page.split_once("\n## Kubernetes").unwrap().0, &prelude, state));
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn clients_reach_a_leader_whose_name_is_stale() {
    let mut containers = manifests::compose(include_str!("../../deploy/compose/log.yaml"));
    for container in &mut containers {
        container.variables.push("SYNOD_PREFERRED_LEADER=3".into());
    }
    let deployment = Deployment::new(containers);
    deployment.publish_names();
    let mut nodes = [0, 1, 2].map(|index| Some(deployment.start(index)));
    let synod = |line: &str| deployment.exec(0, &Vec::from_iter(line.split(' '))).finish().success();
    synod("synod status --wait 60");

    nodes[2] = None;
    deployment.network.readdress(3, 33).unwrap();
    nodes[2] = Some(deployment.start(2));
    synod("synod status --wait 60");
    synod("synod transfer --group 1 --to 3 --timeout-ms 30000");
    assert_eq!(deployment.append(0, "at the new address\n"), "at the new address\n");
    assert!(String::from_utf8(synod("synod status --nodes")).unwrap().contains("http://synod-1:9417/"));
}

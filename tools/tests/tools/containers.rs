//! The Compose and Kubernetes files of `tools/deploy`, with their own commands, variables, users and probes.
//!
//! No container engine runs here. Each node gets namespaces for its network, mounts and host name, a read-only root, no
//! capabilities, and a seccomp filter that refuses io_uring.

mod manifests;

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;
use synod::NodeId;
use synod_sim::chaos::Namespaces;
use synod_sim::http_get;
use synod_sim::small_disk::SmallDisk;

use crate::operations::run_page;
use crate::process::{Running, SYNOD, arg, temporary, wait_for};
use crate::seccomp::without_uring;
use manifests::{Container, Manifest, Probe, Secrets};

/// Runs as root in the new namespaces. Arguments: the deployment's directory, host name, mounts, user, program; then the
/// variables and the command.
const ENTER: &str = r#"
    echo "$2" >/proc/sys/kernel/hostname
    mount --bind "$1/hosts" /etc/hosts
    mount --bind "$1/nsswitch.conf" /etc/nsswitch.conf
    mount -t tmpfs bin /usr/local/bin
    touch /usr/local/bin/synod
    mount --bind "$5" /usr/local/bin/synod
    cd "$1"
    mount -t tmpfs state /var/lib
    for mount in $3; do
        volume=${mount%%:*} path=${mount#*:}
        mkdir -p "$volume" "${path%:ro}"
        chown "$4" "$volume"
        mount --no-canonicalize --bind "$volume" "${path%:ro}"
        [ "$path" = "${path%:ro}" ] || mount -o remount,bind,ro "${path%:ro}"
    done
    mount -o remount,bind,ro /
    user=$4
    shift 5
    cd /
    exec setpriv --reuid "$user" --regid "$user" --clear-groups --bounding-set -all env -i PATH=/usr/local/bin:/usr/bin "$@"
"#;

/// Stands in for the calls of `secrets.sh`. A Secret is a directory.
const KUBECTL: &str = r#"
kubectl() {
  shift 2
  case "$1 $2 ${5-}" in
    "get statefulset "*SYNOD_CLUSTER*) echo "$CLUSTER" ;;
    "get statefulset "*SYNOD_MEMBERS*) echo "$MEMBERS" ;;
    "get statefulset "*args*) echo "$COMMAND" ;;
    "get secret "*) for file in "$3"/*; do [ ! -e "$file" ] || echo "${file##*/} $(base64 -w0 "$file")"; done ;;
    "create secret "*) echo "$4 $6" ;;
    "apply --server-side "*) read -r secret files <"$5" && rm -rf "$secret" && cp -r "$files" "$secret" && chown -R 10001 "$secret" ;;
    *) return 1 ;;
  esac
}
synod() { "$PROGRAM" "$@"; }
"#;

struct Deployment {
    containers: Vec<Container>,
    secrets: Secrets,
    client_volume: String,
    network: Namespaces,
    volumes: SmallDisk,
    _dir: tempfile::TempDir,
}

impl Deployment {
    fn new(Manifest { nodes: containers, secrets, client_volume }: Manifest) -> Self {
        let network = Namespaces::make_for(containers.len() as u64).unwrap();
        let dir = temporary();
        let volumes = SmallDisk::ext4(dir.path().join("volumes"), 2048);
        fs::write(volumes.path().join("nsswitch.conf"), "hosts: files\n").unwrap();
        fs::write(volumes.path().join("hosts"), "").unwrap();
        Self { containers, secrets, client_volume, network, volumes, _dir: dir }
    }

    fn create_secrets(&self) {
        let stateful_set = match &self.secrets {
            Secrets::Service(service) => return drop(self.run(0, service).finish().success()),
            Secrets::Script { stateful_set } => stateful_set,
        };
        let (mut shell, script) = (Command::new("sh"), include_str!("../../deploy/kubernetes/secrets.sh"));
        shell.args(["-c", &format!("{KUBECTL}{script}"), "secrets.sh", "default", stateful_set]);
        let Container { variables, args, .. } = &self.containers[0];
        shell.envs(variables.iter().filter_map(|variable| variable.strip_prefix("SYNOD_")?.split_once('=')));
        shell.current_dir(self.volumes.path()).env("PROGRAM", SYNOD).env("COMMAND", &args[0]);
        Running::spawn(shell, |_| {}).finish().success();
    }

    /// The directory behind a node's mount.
    fn volume(&self, index: usize, mount: usize) -> PathBuf {
        self.volumes.path().join(self.containers[index].mounts[mount].split_once(':').unwrap().0)
    }

    /// Runs a shell's command in an application's container, which has only the client's secrets, in its working directory.
    fn as_application(&self, index: usize, command: &str) -> Running {
        let mut application = self.containers[index].clone();
        application.mounts = vec![format!("{}:/var/lib/client:ro", self.client_volume)];
        application.variables.push("SYNOD_TLS_DIR=/var/lib/client".into());
        self.enter(index, &application, &["sh", "-ec", &format!("cd /var/lib/client; {command}")])
    }

    fn is_store(&self) -> bool {
        self.containers[0].args[0] == "kv"
    }

    fn check_that_strangers_stay_out(&self) {
        let refusal = self.as_application(0, "unset SYNOD_TLS_DIR; synod status").finish();
        assert!(!refusal.status.success() && refusal.stderr.contains("takes only TLS"), "{refusal:?}");
        assert!(!self.volume(0, 1).join("ca.key").exists());
        if self.is_store() {
            let reply = self.as_application(0, "redis-cli --tls --cacert ca.pem GET lines").finish();
            assert!(reply.stdout.starts_with(b"NOAUTH"), "{reply:?}");
            // Unlike redis-cli, this client checks the host's name.
            let store = format!("--store rediss://default@{}:6379 --tls-ca ca.pem", self.containers[1].dns_name);
            let backup = format!("test ! -e client.key; SYNOD_KV_PASSWORD=$(cat password) synod kv backup {store} -");
            self.as_application(0, &backup).finish().success();
        }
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
        self.enter(index, &self.containers[index], words)
    }

    /// Runs a program in a container with the network of a node.
    fn enter(&self, index: usize, container: &Container, words: &[impl AsRef<std::ffi::OsStr>]) -> Running {
        let Container { hostname, mounts, user, variables, .. } = container;
        let enter = self.network.command_prefix(index as NodeId + 1);
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(["unshare", "--mount", "--uts", "sh", "-ec", ENTER, "enter"]);
        command.args([arg(self.volumes.path()), hostname, &mounts.join(" "), user, SYNOD]).args(variables).args(words);
        without_uring(|| Running::spawn(command, |_| {}))
    }

    fn create_cluster(&self) {
        self.exec(0, &["synod", "init"]).finish().success();
    }

    fn start(&self, index: usize) -> Running {
        self.run(index, &self.containers[index])
    }

    fn run(&self, index: usize, container: &Container) -> Running {
        self.enter(index, container, &[&["synod".to_owned()], &container.args[..]].concat())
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
        if self.is_store() {
            let cli = "REDISCLI_AUTH=$(cat password) redis-cli --tls --cacert ca.pem";
            let command = format!("{cli} APPEND lines '{line}' >&2; {cli} GET lines");
            let all = String::from_utf8(self.as_application(index, &command).finish().success()).unwrap();
            return all.strip_suffix('\n').unwrap().into();
        }
        let mut append = self.as_application(index, "synod append --group 1");
        append.take_stdin().write_all(line.as_bytes()).unwrap();
        append.finish().success();
        let tail = ["synod", "tail", "--group", "1", "--until-end", "--node", &(index + 1).to_string()];
        wait_for("the entry", || {
            String::from_utf8(self.exec(index, &tail).finish().success()).ok().filter(|all| all.ends_with(line))
        })
    }
}

fn survives_a_rolling_restart_and_a_lost_volume(manifest: Manifest) {
    let deployment = Deployment::new(manifest);
    deployment.create_secrets();
    let mut nodes = [0, 1, 2].map(|index| Some(deployment.start(index)));
    let first = &deployment.containers[0];
    nodes[0].as_mut().unwrap().wait_stderr(&format!("{} cannot be looked up", deployment.containers[2].dns_name));
    wait_for("the liveness probes", || first.liveness.iter().all(|probe| deployment.passes(0, probe)).then_some(()));
    assert!(!deployment.passes(0, &first.readiness));

    deployment.publish_names();
    nodes[0].as_mut().unwrap().wait_stderr("run `synod init`");
    deployment.create_cluster();
    for (index, node) in nodes.iter_mut().flatten().enumerate() {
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
    deployment.check_that_strangers_stay_out();
    let node_key = || fs::read(deployment.volume(0, 1).join("node-1.key")).unwrap();
    let first_key = node_key();
    deployment.create_secrets();
    assert_eq!(node_key(), first_key);
    for index in [2, 1, 0] {
        let node = nodes[index].take().unwrap();
        node.signal(Signal::TERM);
        node.finish().success();
        check_append((index + 1) % 3, &format!("{index} restarts\n"));
        deployment.wait_ready(index, nodes[index].insert(deployment.start(index)));
    }

    nodes[0] = None;
    fs::remove_dir_all(deployment.volume(0, 0)).unwrap();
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
#[ignore = "needs root, iproute2, curl and redis-cli"]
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
#[ignore = "needs root, iproute2, curl and redis-cli"]
fn the_store_under_kubernetes() {
    survives_a_rolling_restart_and_a_lost_volume(manifests::kubernetes(include_str!(
        "../../deploy/kubernetes/store.yaml"
    )));
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_cluster_without_tls_moves_to_the_files_node_by_node() {
    let mut deployment = Deployment::new(manifests::kubernetes(include_str!("../../deploy/kubernetes/log.yaml")));
    let shipped = deployment.containers[0].variables.clone();
    let open = [shipped.clone(), vec!["SYNOD_ALLOW_PLAINTEXT=true".into()]].concat();
    let plain = Vec::from_iter(open.iter().filter(|variable| !variable.starts_with("SYNOD_TLS_")).cloned());
    let both = [open, vec!["SYNOD_TLS_ACCEPT_PLAINTEXT=true".into()]].concat();
    deployment.publish_names();
    let mut nodes = [0, 1, 2].map(|index| {
        deployment.containers[index].variables = plain.clone();
        Some(deployment.start(index))
    });
    deployment.create_cluster();
    deployment.create_secrets();
    for variables in [both, shipped] {
        for index in [2, 1, 0] {
            deployment.exec(index, &["synod", "status", "--wait", "50"]).finish().success();
            nodes[index] = None;
            deployment.containers[index].variables = variables.clone();
            deployment.wait_ready(index, nodes[index].insert(deployment.start(index)));
        }
    }
    assert_eq!(deployment.append(0, "with TLS\n"), "with TLS\n");
    deployment.check_that_strangers_stay_out();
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
    let page = include_str!("../../deploy/README.md");
    without_uring(|| run_page(page.split_once("\n## Kubernetes").unwrap().0, &prelude, state));
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn clients_reach_a_leader_whose_name_is_stale() {
    let mut manifest = manifests::compose(include_str!("../../deploy/compose/log.yaml"));
    for container in &mut manifest.nodes {
        container.variables.push("SYNOD_PREFERRED_LEADER=3".into());
    }
    let deployment = Deployment::new(manifest);
    deployment.create_secrets();
    deployment.publish_names();
    deployment.create_cluster();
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

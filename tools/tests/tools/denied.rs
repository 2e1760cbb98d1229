//! A node that is denied io_uring, locked memory or its files reports the cause and the remedy.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Signal, geteuid};
use synod::config::{DiskBackend, new_cluster_id};
use synod::{Config, Node};

use crate::cluster::members;
use crate::process::{Running, SYNOD, arg, check_refused, run, temporary};
use crate::seccomp::{IO_URING_CALLS, refusing};

/// A user that owns nothing.
const NOBODY: u32 = 65534;

/// A node that was never started; returns its configuration file.
fn node(dir: &Path) -> PathBuf {
    let path = dir.join("node.toml");
    let mut config = Config::new(new_cluster_id(), 1, "data", members(1));
    (config.segment_mib, config.spare_segments) = (4, 1);
    fs::write(&path, toml::to_string(&config).unwrap()).unwrap();
    Node::init(&Config::read(&path).unwrap()).unwrap();
    path
}

/// Checks that the node starts when nothing is denied.
fn check_starts(config: &Path) {
    let mut serve = Running::start(&["serve", "--config", arg(config)]);
    serve.wait_stdout("is ready");
}

/// Checks that a node falls back with one line that has these words, and that `io = "uring"` is refused with the same words.
fn check_fallback(words: &[&str], start: impl Fn(&Path) -> Running) {
    let dir = temporary();
    let config = node(dir.path());
    let mut serve = start(&config);
    serve.wait_stdout("is ready");
    serve.wait_stderr("the log is open");
    let log = serve.stderr_text();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("portable I/O driver")).collect();
    assert!(matches!(lines[..], [line] if words.iter().all(|word| line.contains(word))), "{log}");
    drop(serve);
    let forced = dir.path().join("forced.toml");
    fs::write(&forced, format!("io = 'uring'\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    start(&forced).finish_refused().check_failure(&[words, &["set `io = \"auto\"`"]].concat());
    check_starts(&config);
}

#[test]
fn a_node_without_io_uring_says_why_it_takes_the_portable_driver() {
    let causes = [(Errno::NOSYS, "Linux 5.15"), (Errno::PERM, "kernel.io_uring_disabled"), (Errno::PERM, "seccomp")];
    for (call, (errno, advice)) in IO_URING_CALLS.into_iter().zip(causes) {
        check_fallback(&["io_uring cannot be used", advice], |config| {
            refusing(&[call], errno, || Running::start(&["serve", "--config", arg(config)]))
        });
    }
}

#[test]
fn init_and_the_blocking_disk_need_no_io_uring() {
    let dir = temporary();
    let path = dir.path().join("node.toml");
    let config = Config { disk: DiskBackend::Blocking, segment_mib: 4, ..Config::new(7, 1, "data", members(1)) };
    fs::write(&path, toml::to_string(&config).unwrap()).unwrap();
    refusing(&IO_URING_CALLS, Errno::PERM, || {
        run(&["init", "--config", arg(&path)]).success();
        check_starts(&path);
    });
}

#[test]
fn a_local_cluster_needs_no_io_uring() {
    let dir = temporary();
    refusing(&IO_URING_CALLS, Errno::PERM, || {
        let mut local = Running::start(&["local", "--dir", arg(dir.path()), "--nodes", "1"]);
        local.wait_stdout("every group has a leader");
        local.signal(Signal::TERM);
        local.finish().success();
    });
}

#[test]
fn too_little_lockable_memory_leads_to_the_portable_driver() {
    check_fallback(&["memory may be locked", "ulimit -l", "512 KiB"], |config| Running::serve_limited("-l 64", config));
}

#[test]
fn an_unprivileged_node_starts_with_a_low_limit_of_locked_memory() {
    let denying = Denying::new();
    denying.set_mode("", 0o777);
    let config = denying.path("node.toml");
    let four_shards = Config { shards: 4, groups: 4, segment_mib: 4, ..Config::new(7, 1, "data", members(1)) };
    fs::write(&config, toml::to_string(&four_shards).unwrap()).unwrap();
    denying.start(&["init", "--config", arg(&config)]).finish().success();
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -l 512; exec \"$0\" serve --config \"$1\"", arg(&denying.path("synod")), arg(&config)]);
    Running::spawn(shell, |command| denying.change(command)).wait_stdout("is ready");
}

/// A directory, and a user for whom file permissions matter.
struct Denying {
    dir: tempfile::TempDir,
    /// Whether to run as `NOBODY`, because we are root.
    nobody: bool,
}

impl Denying {
    fn new() -> Self {
        // The user may have no access to the checkout, so the files and the program are outside.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let denying = Self { dir, nobody: geteuid().is_root() };
        denying.set_mode("", 0o755);
        // Not `fs::copy`: a process that another test forks meanwhile would keep the file open, and so unexecutable.
        assert!(Command::new("install").arg(SYNOD).arg(denying.path("synod")).status().unwrap().success());
        denying
    }

    fn start(&self, args: &[&str]) -> Running {
        let mut command = Command::new(self.path("synod"));
        command.args(args);
        Running::spawn(command, |command| self.change(command))
    }

    fn change(&self, command: &mut Command) {
        command.current_dir(self.dir.path());
        if self.nobody {
            command.uid(NOBODY).gid(NOBODY);
        }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn set_mode(&self, file: &str, mode: u32) {
        fs::set_permissions(self.path(file), Permissions::from_mode(mode)).unwrap();
    }

    /// Sets a file's mode while a command runs, which must fail because of it.
    fn check(&self, (file, mode): (&str, u32), args: &[&str], words: &[&str]) {
        let path = self.path(file);
        let before = fs::metadata(&path).unwrap().permissions();
        self.set_mode(file, mode);
        let finished = self.start(args).finish_refused();
        fs::set_permissions(&path, before).unwrap();
        finished.check_failure(words);
    }
}

impl Drop for Denying {
    fn drop(&mut self) {
        // A directory that is still inaccessible could not be removed.
        for file in ["data", "data/shard-0"] {
            let _ = fs::set_permissions(self.path(file), Permissions::from_mode(0o755));
        }
    }
}

#[test]
fn files_without_permission_are_named() {
    let denying = Denying::new();
    let config = node(denying.dir.path());
    check_starts(&config);
    let data = denying.path("data");
    let serve = ["serve", "--config", arg(&config)];
    let denied = "Permission denied";
    denying.check(("node.toml", 0), &serve, &[arg(&config), denied]);
    denying.check(("node.toml", 0), &["status", "--cluster", arg(&config)], &[arg(&config), denied]);
    // The directory exists, so the message must not advise creating a new one.
    denying.check(("data", 0), &serve, &[arg(&data), denied]);
    denying.check(("data", 0o555), &serve, &[arg(&data), denied, "writable"]);

    let new = denying.path("new.toml");
    let other = Config { dir: "closed/data".into(), ..Config::read(&config).unwrap() };
    fs::write(&new, toml::to_string(&other).unwrap()).unwrap();
    let closed = denying.path("closed");
    fs::create_dir(&closed).unwrap();
    denying.check(("closed", 0o555), &["init", "--config", arg(&new)], &[arg(&closed), denied, "writable"]);
    let local = arg(&closed).to_owned() + "/local";
    denying.check(("closed", 0o555), &["local", "--dir", &local], &[&local, denied]);
    assert_eq!(fs::read_dir(&closed).unwrap().count(), 0);

    // With the right permissions, none of this matters.
    check_starts(&config);
}

#[test]
fn a_log_without_permission_is_named() {
    let denying = Denying::new();
    let config = node(denying.dir.path());
    let mut serve = Running::start(&["serve", "--config", arg(&config)]);
    serve.wait_stderr("the log is open");
    drop(serve);
    // Everyone may use the directory's own files, but not the log.
    assert!(Command::new("chmod").args(["-R", "a+rwX"]).arg(denying.path("data")).status().unwrap().success());
    let shard = denying.path("data/shard-0");
    let serve = ["serve", "--config", arg(&config)];
    denying.check(("data/shard-0", 0), &serve, &["shard 0", arg(&shard), "Permission denied"]);
    let files = fs::read_dir(&shard).unwrap().map(|entry| entry.unwrap().path());
    let segment = files.filter(|path| path.extension().is_some_and(|end| end == "seg")).min().unwrap();
    let name = format!("data/shard-0/{}", segment.file_name().unwrap().to_str().unwrap());
    denying.check((&name, 0), &serve, &["shard 0", arg(&segment), "ermission"]);
    check_starts(&config);
}

#[test]
fn other_users_can_read_nothing_whatever_the_umask() {
    let dir = temporary();
    let config = node(dir.path());
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("umask 0; {script}"), SYNOD]).current_dir(&dir);
        Running::spawn(command, |_| ())
    };
    let exposed =
        |paths: &str| String::from_utf8(shell(&format!("find {paths} -perm /077")).finish().success()).unwrap();
    // As for a mounted volume, the directory exists.
    shell("rm -r data; mkdir data; $0 init --config node.toml").finish().success();
    assert_eq!(exposed("data"), "");
    let mut serve = shell("exec $0 serve --config node.toml");
    serve.wait_stdout("is ready");
    let cluster = toml::to_string(&Config::read(&config).unwrap().cluster()).unwrap();
    fs::write(dir.path().join("cluster.toml"), cluster).unwrap();
    let commands = ["append --group 1", "export --group 1 --out export", "archive run --to archive --once"];
    shell(": > export").finish().success();
    for command in commands {
        shell(&format!("echo entry | $0 {command} --cluster cluster.toml")).finish().success();
    }
    drop(serve);
    assert_eq!(exposed("data export archive"), "");

    // As an earlier release has left it.
    shell("chmod -R go+rX data").finish().success();
    check_starts(&config);
    assert_eq!(exposed("data -type d"), "");
}

#[test]
#[ignore = "needs root"]
fn other_users_are_served_only_if_the_node_or_the_store_allows_it() {
    let denying = Denying::new();
    let config = node(denying.dir.path());
    let mut settings = Config::read(&config).unwrap();
    let cluster = denying.path("cluster.toml");
    fs::write(&cluster, toml::to_string(&settings.cluster()).unwrap()).unwrap();
    denying.set_mode("cluster.toml", 0o644);
    let address = members(1)[0].address;
    let client = format!("1={address}");
    let status = ["status", "--cluster", arg(&cluster), "--wait", "5"];
    let ping = || {
        let mut shell = Command::new("bash");
        let socket = format!("/dev/tcp/{}/{}", address.ip(), address.port());
        shell.args(["-c", &format!("exec 3<>{socket}; echo PING >&3; read line <&3; echo $line")]);
        String::from_utf8(Running::spawn(shell, |command| denying.change(command)).finish().success()).unwrap()
    };

    let mut store = Running::start(&["kv", "serve", "--config", arg(&config), "--client", &client]);
    store.wait_stdout("is ready");
    run(&status).success();
    let refusal = denying.start(&["group", "create", "--group", "9", "--cluster", arg(&cluster)]).finish();
    refusal.check_failure(&["the dialer is the user 65534", "allow_plaintext"]);
    assert!(ping().starts_with("-DENIED this port serves only the user 0"));
    let lock = denying.start(&["lock", "job", "--store", &address.to_string(), "--", "true"]).finish();
    lock.check_failure(&["serves only the user 0"]);
    drop(store);

    settings.allow_plaintext = true;
    fs::write(&config, toml::to_string(&settings).unwrap()).unwrap();
    let mut store =
        Running::start(&["kv", "serve", "--config", arg(&config), "--client", &client, "--allow-anonymous"]);
    store.wait_stdout("is ready");
    denying.start(&status).finish().success();
    assert!(ping().starts_with("+PONG"));
}

#[test]
fn nothing_is_said_of_a_directory_that_is_not_there() {
    let dir = temporary();
    let config = node(dir.path());
    fs::remove_dir_all(dir.path().join("data")).unwrap();
    check_refused(&config, &["holds no node", "synod init"]);
    run(&["init", "--config", arg(&config)]).success();
    check_starts(&config);
}

#[test]
fn a_node_whose_files_may_not_be_as_large_as_a_segment_says_so() {
    let dir = temporary();
    let config = node(dir.path());
    Running::serve_limited("-f 2000", &config).finish_refused().check_failure(&[
        "0000000000000001.seg",
        "File too large",
        "ulimit -f",
    ]);
    check_starts(&config);
}

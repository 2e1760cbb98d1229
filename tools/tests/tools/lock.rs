//! `synod lock` with a real store.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::process::{SYNOD, temporary, wait_for};

/// A single-node store, stopped on drop.
struct Store {
    process: Child,
    address: SocketAddr,
    dir: tempfile::TempDir,
}

impl Store {
    fn start() -> Self {
        let dir = temporary();
        // On the address that the command chooses, with a port that no other test of this kind tries.
        static STORES: AtomicU32 = AtomicU32::new(0);
        let first = std::process::id() + 5000 * STORES.fetch_add(1, Ordering::Relaxed);
        let ports = (0..19_000).map(|next| 12_000 + ((first + next) % 19_000) as u16);
        let mut addresses = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let address = addresses.find(|address| TcpListener::bind(address).is_ok()).unwrap();
        let mut command = Command::new(SYNOD);
        command.args(["kv", "local", "--nodes", "1", "--dir"]).arg(dir.path().join("store"));
        command.args(["--port", &address.port().to_string()]).stdout(Stdio::null()).stderr(Stdio::null());
        Self { process: command.spawn().unwrap(), address, dir }
    }

    fn lock(&self, flags: &[&str], command: &[&str]) -> Command {
        let mut lock = Command::new(SYNOD);
        lock.args(["lock", "job", "--store", &format!("redis://default@{}", self.address)])
            .args(flags)
            .arg("--")
            .args(command);
        lock.current_dir(&self.dir);
        lock
    }

    fn signal(&self, signal: Signal) {
        let pid = fs::read_to_string(self.dir.path().join("store/node-1.pid")).unwrap();
        kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), signal).unwrap();
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
        let _ = self.process.wait();
        synod_sim::panics::check_logs(self.dir.path());
    }
}

#[test]
fn one_command_at_a_time_runs_under_a_lock() {
    let store = Store::start();
    let token = |output: std::process::Output| -> u64 {
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().parse().unwrap()
    };
    let tells = ["sh", "-c", "echo $SYNOD_LOCK_TOKEN"];
    // Waits for the store too.
    let first = token(store.lock(&["--wait", "60"], &tells).output().unwrap());
    // Each reads a number and writes the next one: together they count right only one after the other.
    fs::write(store.dir.path().join("count"), "0").unwrap();
    let counts = ["sh", "-c", "n=$(cat count); sleep 0.02; echo $((n + 1)) > count"];
    let all: Vec<Child> = (0..8).map(|_| store.lock(&[], &counts).spawn().unwrap()).collect();
    all.into_iter().for_each(|mut one| assert!(one.wait().unwrap().success()));
    assert_eq!(fs::read_to_string(store.dir.path().join("count")).unwrap().trim(), "8");
    let second = token(store.lock(&[], &tells).output().unwrap());
    assert!(second >= first + 9, "{first} {second}");
    assert_eq!(store.lock(&[], &["sh", "-c", "exit 7"]).status().unwrap().code(), Some(7));

    assert_eq!(store.lock(&[], &["./missing"]).output().unwrap().status.code(), Some(127));

    let leaves_child = ["sh", "-c", "setsid sh -c 'sleep 0.3; : > late' & exit 7"];
    assert_eq!(store.lock(&[], &leaves_child).stdin(Stdio::null()).status().unwrap().code(), Some(7));
    assert!(store.dir.path().join("late").exists(), "the lock is held until the child has ended");

    let passwords = ["SYNOD_KV_PASSWORD", "SYNOD_KV_FROM_PASSWORD"].map(|name| (name, "a secret"));
    let seen = String::from_utf8(store.lock(&[], &["env"]).envs(passwords).output().unwrap().stdout).unwrap();
    assert!(seen.contains("SYNOD_LOCK_TOKEN=") && !seen.contains("a secret"));

    // One that is killed takes its command along, and then releases the lock.
    let starts = ["sh", "-c", "timeout 100 sh -c 'echo $$ > pid; exec sleep 100'; true"];
    let mut killed = store.lock(&["--lease", "1"], &starts).stdin(Stdio::null()).spawn().unwrap();
    let read = || fs::read_to_string(store.dir.path().join("pid")).ok()?.trim().parse().ok();
    let pid = Pid::from_raw(wait_for("the command", read)).unwrap();
    assert!(!store.lock(&["--wait", "0"], &["true"]).output().unwrap().status.success());
    killed.kill().unwrap();
    killed.wait().unwrap();
    wait_for("its end", || rustix::process::test_kill_process(pid).is_err().then_some(()));
    assert!(token(store.lock(&[], &tells).output().unwrap()) > second);

    // `timeout` leaves the process group, which a signal goes to.
    fs::remove_file(store.dir.path().join("pid")).unwrap();
    let mut ended = store.lock(&[], &starts).stdin(Stdio::null()).spawn().unwrap();
    let pid = Pid::from_raw(wait_for("the command", read)).unwrap();
    kill_process(Pid::from_child(&ended), Signal::TERM).unwrap();
    assert_eq!(ended.wait().unwrap().code(), Some(128 + 15));
    assert!(rustix::process::test_kill_process(pid).is_err());

    // While the store is away, nobody can say who has the lock.
    let sleeps = ["sh", "-c", ": > started; exec sleep 100"];
    let lost = store.lock(&["--lease", "1"], &sleeps).stderr(Stdio::piped()).spawn().unwrap();
    // Before it has the lock, `synod lock` would wait for the stopped store without end.
    wait_for("the command", || store.dir.path().join("started").exists().then_some(()));
    store.signal(Signal::STOP);
    let output = lost.wait_with_output().unwrap();
    store.signal(Signal::CONT);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("is lost"), "{output:?}");
}

/// A `synod lock` whose command has a grandchild in another process group.
struct Job {
    guard: Child,
    holder: Pid,
    command: Pid,
    grandchild: Pid,
}

impl Job {
    fn start(store: &Store, stdin: Stdio) -> Self {
        let file = store.dir.path().join("pids");
        let _ = fs::remove_file(&file);
        let script = r#"timeout 100 sh -c "echo $PPID $$ \$\$ > pids; exec sleep 100"; true"#;
        let mut lock = store.lock(&["--lease", "2"], &["sh", "-c", script]);
        let guard = lock.process_group(0).stdin(stdin).stderr(Stdio::piped()).spawn().unwrap();
        let read = || {
            let text = fs::read_to_string(&file).ok().filter(|text| text.ends_with('\n'))?;
            text.split_whitespace().map(|pid| Pid::from_raw(pid.parse().ok()?)).collect::<Option<Vec<Pid>>>()
        };
        let pids = wait_for("the command", read);
        Self { guard, holder: pids[0], command: pids[1], grandchild: pids[2] }
    }
}

/// False for a process that has ended, even if nobody has collected its status.
fn is_running(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux lets a process adopt orphans")]
fn a_command_does_not_outlive_its_lock_whichever_process_is_killed_or_stopped() {
    let store = Store::start();

    let job = Job::start(&store, Stdio::null());
    for file in ["comm", "cmdline"] {
        let name = fs::read_to_string(format!("/proc/{}/{file}", job.holder)).unwrap();
        assert!(!name.contains("synod"), "`killall` or `pkill` would find {name:?}");
    }
    kill_process(job.holder, Signal::KILL).unwrap();
    let output = job.guard.wait_with_output().unwrap();
    assert!(!is_running(job.command) && !is_running(job.grandchild));
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("was killed"), "{output:?}");

    let mut job = Job::start(&store, Stdio::null());
    for pid in [Pid::from_child(&job.guard), job.command, job.grandchild] {
        let _ = kill_process(pid, Signal::INT);
    }
    assert_eq!(job.guard.wait().unwrap().signal(), Some(Signal::INT.as_raw()), "a script that calls it must stop");

    let hangs_up = store.lock(&[], &["sh", "-c", "kill -HUP $$ $PPID; echo alive"]);
    let mut nohup = Command::new("nohup");
    assert_eq!(nohup.arg(SYNOD).args(hangs_up.get_args()).stdin(Stdio::null()).output().unwrap().stdout, b"alive\n");

    // On a terminal, the command is in the job of `synod lock`, which a shell signals as a whole.
    let terminal = fs::File::open("/dev/ptmx").unwrap();
    let mut job = Job::start(&store, terminal.into());
    let group = Pid::from_child(&job.guard);
    assert_eq!(rustix::process::getpgid(Some(job.command)), Ok(group));
    kill_process_group(group, Signal::KILL).unwrap();
    job.guard.wait().unwrap();
    wait_for("the end of all its processes", || (!is_running(job.grandchild)).then_some(()));

    let mut job = Job::start(&store, Stdio::null());
    kill_process(job.holder, Signal::STOP).unwrap();
    let check = format!("! kill -0 {}", job.grandchild);
    let rival = store.lock(&["--wait", "3"], &["sh", "-c", &check]).output().unwrap();
    // On a host that stalls, the lease can end, and the command with it.
    assert!(rival.status.success() || String::from_utf8_lossy(&rival.stderr).contains("somebody else"), "{rival:?}");

    // A stopped guard cannot react.
    kill_process(Pid::from_child(&job.guard), Signal::STOP).unwrap();
    let _ = kill_process(job.holder, Signal::KILL);
    job.guard.kill().unwrap();
    job.guard.wait().unwrap();
    wait_for("the command's end", || (!is_running(job.command)).then_some(()));
    let _ = kill_process(job.grandchild, Signal::KILL);
}

//! The process that holds the lock until all of the command's processes have ended.

use std::fs::File;
use std::io::IsTerminal;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpid, getppid, kill_process, kill_process_group, wait};
use signal_hook::consts::{SIGCHLD, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use synod_kv::{HeldLock, LockClient};

use super::{Args, HOLDER, LAUNCHER, code, follow_parent, in_role, io_error, watch_signals};
use crate::error::ToolError;
use crate::platform::{adopt_orphans, children, name_process};
use crate::terminal::complain;
use crate::waiting::report_wait;

/// What `ps` shows.
pub(super) const NAME: &str = "lock-holder";
/// Tells the holder to kill the command.
const KILL_COMMAND: Signal = Signal::USR1;
/// A longer wait for the lock is reported.
const QUIET_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the exit code.
pub(super) fn run(args: &Args) -> Result<i32, ToolError> {
    let cannot_start = || io_error(format!("cannot start {:?}", args.command[0]));
    name_process(NAME).map_err(cannot_start())?;
    let mut signals = watch_signals(SIGUSR1).map_err(cannot_start())?;
    follow_parent(HOLDER, KILL_COMMAND).and_then(|()| adopt_orphans()).map_err(cannot_start())?;
    let lease = Duration::from_secs(args.lease);
    let failed = |error: &dyn std::fmt::Display| ToolError::Failed(error.to_string());
    let timeout = args.wait.map_or(Duration::MAX, Duration::from_secs);
    let nodes = args.store.iter().map(|address| args.access.to(address)).collect::<Result<Vec<_>, _>>()?;
    let client = LockClient::with_endpoints(&nodes).map_err(|error| failed(&error))?;
    let mut ended = None;
    let mut is_reported = false;
    let keep_waiting = |waited| {
        if waited >= QUIET_WAIT && !std::mem::replace(&mut is_reported, true) {
            report_wait(format_args!("for the lock {:?}", args.name));
        }
        ended = ended.or_else(|| signals.pending().next());
        ended.is_none() && waited < timeout
    };
    let held = client.lock_while(&args.name, lease, keep_waiting).map_err(|error| failed(&error))?;
    if let Some(signal) = ended {
        return Ok(128 + signal);
    }
    let held = held.ok_or_else(|| ToolError::Failed(format!("somebody else holds the lock {:?}", args.name)))?;
    signals.add_signal(SIGCHLD).map_err(cannot_start())?;
    let mut launcher = in_role(LAUNCHER).map_err(cannot_start())?;
    let job = getpgid(getppid()).map_err(|error| cannot_start()(error.into()))?;
    // On a terminal, the command joins the user's job, to get the terminal's input and signals.
    if std::io::stdin().is_terminal() || File::open("/dev/tty").is_ok() {
        launcher.process_group(job.as_raw_pid());
    }
    let child = launcher.env("SYNOD_LOCK_TOKEN", held.token().to_string()).spawn().map_err(cannot_start())?;
    let has_ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let watcher = scope.spawn(|| watch_lease(&held, lease / 20, &has_ended));
        let code = supervise(Pid::from_child(&child), job, &mut signals);
        has_ended.store(true, Ordering::Relaxed);
        if watcher.join().expect("the watcher does not panic") {
            let (name, program) = (&args.name, &args.command[0]);
            return Err(ToolError::Failed(format!("the lock {name:?} is lost: {program:?} was terminated")));
        }
        Ok(code)
    })
}

/// Passes on a signal that this process's group has got, unless the command has got it too.
fn forward(signal: i32, command: Pid, job: Pid) {
    let _ = match getpgid(Some(command)) {
        Ok(group) if group != job && group != getpid() => {
            kill_process_group(group, Signal::from_named_raw(signal).unwrap_or(Signal::TERM))
        }
        // The terminal sends the others to the whole job.
        Ok(group) if group == job && signal == SIGTERM => kill_process(command, Signal::TERM),
        _ => Ok(()),
    };
}

/// If the lock is lost before the command has ended, has it terminated and, after `grace`, killed. Returns whether so.
fn watch_lease(held: &HeldLock, grace: Duration, has_ended: &AtomicBool) -> bool {
    while !held.wait_until_lost(POLL_INTERVAL) {
        if has_ended.load(Ordering::Relaxed) {
            return false;
        }
    }
    let own = getpid();
    let _ = kill_process_group(own, Signal::TERM);
    let deadline = synod::clock::uptime() + grace;
    while !has_ended.load(Ordering::Relaxed) && synod::clock::uptime() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
    let _ = kill_process(own, KILL_COMMAND);
    // Last, because a write to a full pipe blocks.
    complain("the lease could not be renewed: ending the command");
    true
}

/// Waits until no descendant is left that could use what the lock protects. Returns the command's exit code.
fn supervise(command: Pid, job: Pid, signals: &mut Signals) -> i32 {
    let mut exit = None;
    let mut ending = None;
    for signal in signals.forever() {
        match signal {
            SIGCHLD => {}
            SIGUSR1 => ending = Some(Signal::KILL),
            _ => {
                ending = ending.or(Some(Signal::TERM));
                if exit.is_none() {
                    forward(signal, command, job);
                }
            }
        }
        let was_running = exit.is_none();
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == command => exit = Some(code(ExitStatus::from_raw(status.as_raw()))),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return exit.unwrap_or(1),
            }
        }
        // The children of each process that ends become this one's, and are signalled in the next round.
        match (ending, children()) {
            (Some(Signal::KILL), Err(_)) => {
                let _ = kill_process(command, Signal::KILL);
                let _ = kill_process_group(getpid(), Signal::KILL);
            }
            (Some(signal), Ok(children)) if signal == Signal::KILL || exit.is_some() => {
                for pid in children {
                    let _ = kill_process(pid, signal);
                }
            }
            (None, _) if was_running && exit.is_some() => {
                report_wait("for the processes that the command has left running, and holds the lock meanwhile");
            }
            _ => {}
        }
    }
    1
}

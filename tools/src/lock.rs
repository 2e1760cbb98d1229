//! `synod lock`: runs a command while holding a distributed lock.

use std::io::IsTerminal;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, getpgrp, getpid, getppid, kill_process, kill_process_group, wait};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use synod_kv::{HeldLock, LockClient};

use crate::error::ToolError;
use crate::kv::access::{self, Access};
use crate::platform::{adopt_orphans, children, signal_on_parent_exit};
use crate::terminal::complain;
use crate::waiting::report_wait;
use crate::{child, signals};

/// The environment variable that passes the lock holder's process id to the `--only-run` supervisor.
const HOLDER_PID_VARIABLE: &str = "SYNOD_LOCK_HOLDER";

const EXAMPLES: &str = "\
Examples:
  synod lock nightly -- ./backup.sh         # waits until the lock is free
  synod lock nightly --wait 0 -- ./backup.sh      # fails if the lock is held
  synod lock nightly --store 10.0.0.1:6379 --store 10.0.0.2:6379 -- ./backup.sh

Locks are kept in a `synod kv` store, and granted in the order requested.

The command gets a fencing token in SYNOD_LOCK_TOKEN, which increases from one holder to the next. A resource that \
rejects tokens below the highest it has seen is safe even from a holder that was paused for a long time. The command does \
not get SYNOD_KV_PASSWORD.

If the store is unreachable for so long that the lease may expire, the command gets SIGTERM and then SIGKILL. On Linux, \
that goes for all processes that it has started, and the lock is held until they have ended: leave daemons to a \
service manager.

The exit status is the command's, or 1 if the lock could not be acquired or was lost.";

/// Run a command while holding a lock in a key-value store
#[derive(clap::Args)]
#[command(after_help = format!("{EXAMPLES}\n\n{}", access::HELP))]
pub(crate) struct Args {
    /// The lock's name
    name: String,
    /// The client address of a store node; may be repeated
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:6379")]
    store: Vec<String>,
    #[command(flatten)]
    access: Access,
    /// The lease: others can acquire the lock this many seconds after this host fails
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    lease: u64,
    /// Fail after waiting this many seconds for the lock [default: wait indefinitely]
    #[arg(long, value_name = "SECONDS")]
    wait: Option<u64>,
    /// Only run the command, and kill it when the parent process exits
    #[arg(long, hide = true)]
    only_run: bool,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// The exit code, or 128 plus the signal number, as in a shell.
fn code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

/// Supervises the command, and kills it if the parent, which holds the lock, exits for any reason.
fn only_run(command: &[String]) -> std::io::Result<i32> {
    let mut signals = signals::watch(&[SIGCHLD, SIGUSR1, SIGHUP])?;
    signal_on_parent_exit(Signal::USR1)?;
    // The parent may have exited before the parent-death signal was set up.
    if std::env::var(HOLDER_PID_VARIABLE).ok() != getppid().map(|holder| holder.to_string()) {
        return Err(std::io::Error::other("nobody holds the lock any more"));
    }
    adopt_orphans()?;
    let mut child = child::command(&command[0]).args(&command[1..]).env_remove(HOLDER_PID_VARIABLE).spawn()?;
    let leads = getpgrp() == getpid();
    let mut exit = None;
    let mut ending = None;
    for signal in signals.forever() {
        match signal {
            SIGCHLD => {}
            SIGUSR1 => ending = Some(Signal::KILL),
            _ => ending = ending.or(Some(Signal::TERM)),
        }
        // A process group leader need not forward signals: they go to the whole process group.
        if signal == SIGTERM && !leads && exit.is_none() {
            kill_process(Pid::from_child(&child), Signal::TERM)?;
        }
        let was_running = exit.is_none();
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == Pid::from_child(&child) => {
                    exit = Some(code(ExitStatus::from_raw(status.as_raw())));
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                // No descendant is left that could use what the lock protects.
                Err(_) => return Ok(exit.unwrap_or(1)),
            }
        }
        // The children of each process that ends become this one's, and are signalled in the next round.
        match (ending, children()) {
            (Some(Signal::KILL), Err(_)) if leads => kill_process_group(getpid(), Signal::KILL)?,
            (Some(Signal::KILL), Err(_)) => child.kill()?,
            (Some(signal), Ok(children)) if signal == Signal::KILL || exit.is_some() => {
                children.into_iter().for_each(|pid| _ = kill_process(pid, signal));
            }
            (None, _) if was_running && exit.is_some() => {
                report_wait("for the processes that the command has left running, and holds the lock meanwhile");
            }
            _ => {}
        }
    }
    Ok(1)
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let io = |what: String| move |error| ToolError::Io { what, error };
    if args.only_run {
        std::process::exit(only_run(&args.command).map_err(io(format!("cannot run {:?}", args.command[0])))?);
    }
    let failed = |error: &dyn std::fmt::Display| ToolError::Failed(error.to_string());
    let lease = Duration::from_secs(args.lease);
    let mut signals = signals::watch(&[SIGHUP]).map_err(io("cannot wait for signals".into()))?;
    let timeout = args.wait.map_or(Duration::MAX, Duration::from_secs);
    let nodes = args.store.iter().map(|address| args.access.to(address)).collect::<Result<Vec<_>, _>>()?;
    let client = LockClient::with_endpoints(&nodes).map_err(|error| failed(&error))?;
    let mut ended = None;
    let keep_waiting = |waited| {
        ended = ended.or_else(|| signals.pending().next());
        ended.is_none() && waited < timeout
    };
    let held = client.lock_while(&args.name, lease, keep_waiting).map_err(|error| failed(&error))?;
    if let Some(signal) = ended {
        drop(held);
        std::process::exit(128 + signal);
    }
    let held = held.ok_or_else(|| ToolError::Failed(format!("somebody else holds the lock {:?}", args.name)))?;
    let own = std::env::current_exe().map_err(io("cannot find this program".into()))?;
    let mut command = child::command(own);
    command.args(["lock", "--only-run", &args.name, "--"]).args(&args.command);
    command.env(HOLDER_PID_VARIABLE, std::process::id().to_string());
    command.env("SYNOD_LOCK_TOKEN", held.token().to_string());
    // On a terminal, the command stays in the foreground process group, to get the terminal's input and signals.
    let has_group = !std::io::stdin().is_terminal();
    if has_group {
        command.process_group(0);
    }
    let program = &args.command[0];
    let child = command.spawn().map_err(io(format!("cannot start {program:?}")))?;
    let supervised = supervise(child, has_group, &held, &mut signals, lease / 20);
    let (status, is_lost) = supervised.map_err(io(format!("{program:?}")))?;
    drop(held);
    if is_lost {
        return Err(ToolError::Failed(format!("the lock {:?} is lost: {program:?} was terminated", args.name)));
    }
    match code(status) {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

/// Waits for the command to exit. If the lock is lost, sends SIGTERM and, after `grace`, SIGKILL. Returns the exit
/// status and whether the lock was lost.
fn supervise(
    mut child: Child,
    has_group: bool,
    held: &HeldLock,
    signals: &mut Signals,
    grace: Duration,
) -> std::io::Result<(ExitStatus, bool)> {
    let pid = Pid::from_child(&child);
    let send = |signal| if has_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
    let mut lost = None;
    loop {
        if let Some(status) = child.try_wait()? {
            if lost.is_some() && has_group {
                // The command's children may have outlived it.
                let _ = kill_process_group(pid, Signal::KILL);
            }
            return Ok((status, lost.is_some()));
        }
        for signal in signals.pending() {
            // A terminal already sends SIGINT and SIGHUP to the whole process group.
            if has_group || signal == SIGTERM {
                let _ = send(Signal::from_named_raw(signal).unwrap_or(Signal::TERM));
            }
        }
        match lost {
            None if held.wait_until_lost(Duration::from_millis(20)) => {
                complain("the lock is about to be lost: terminating the command");
                let _ = send(Signal::TERM);
                lost = Some(Instant::now());
            }
            None => {}
            Some(since) => {
                if since.elapsed() >= grace {
                    let _ = kill_process(pid, Signal::USR1);
                }
                std::thread::sleep(Duration::from_millis(10).min(grace));
            }
        }
    }
}

//! `synod lock`: runs a command while holding a distributed lock.
//!
//! The command must not outlive the lock, whichever process is killed or stopped. So there are two: the one that the user
//! starts is the [guard], and its child is the [holder] of the lock and the command's parent. Each ends the command if the
//! other dies.

mod guard;
mod holder;

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use rustix::process::{Signal, getppid};
use signal_hook::consts::SIGHUP;
use signal_hook::iterator::Signals;

use crate::error::ToolError;
use crate::kv::access::{self, Access};
use crate::platform::{ignores, signal_on_parent_exit};
use crate::terminal::complain;
use crate::{child, signals};

/// Variables that give a process of this program its role. Each has the id of the parent, which set it.
const HOLDER: &str = "SYNOD_LOCK_HOLDER_FOR";
const LAUNCHER: &str = "SYNOD_LOCK_LAUNCHER_FOR";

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
service manager. If `synod lock` is killed, they are killed too; if it is suspended, it keeps the lock. Its child \
`lock-holder` sees to that, so never kill or stop both.

The exit status is the command's (127 if it is not found), or 1 if the lock could not be acquired or was lost.";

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
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// The exit code, or 128 plus the signal number, as in a shell.
fn code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> ToolError {
    move |error| ToolError::Io { what: what.into(), error }
}

/// Handles SIGINT, SIGTERM, `more`, and SIGHUP unless the command is to ignore it.
fn watch_signals(more: i32) -> io::Result<Signals> {
    if ignores(SIGHUP) { signals::watch(&[more]) } else { signals::watch(&[more, SIGHUP]) }
}

/// This program with the same arguments and variables, in another role. Its name is not `synod`, so that `killall synod`
/// leaves one process to end the command.
fn in_role(role: &str) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0(holder::NAME).args(std::env::args_os().skip(1));
    command.env_remove(HOLDER).env(role, std::process::id().to_string());
    Ok(command)
}

/// Has `signal` sent to this process when the parent that gave it its role exits.
fn follow_parent(role: &str, signal: Signal) -> io::Result<()> {
    signal_on_parent_exit(signal)?;
    if std::env::var(role).ok() != getppid().map(|parent| parent.to_string()) {
        return Err(io::Error::other("`synod lock` has been killed"));
    }
    Ok(())
}

/// Becomes the command, which Linux kills even if the guard and the holder die at once.
fn launch(command: &[String]) -> ! {
    let exec = |()| child::command(&command[0]).args(&command[1..]).env_remove(LAUNCHER).exec();
    let error = follow_parent(LAUNCHER, Signal::KILL).map_or_else(|error| error, exec);
    complain(format_args!("cannot run {:?}: {error}", command[0]));
    std::process::exit(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    if std::env::var_os(LAUNCHER).is_some() {
        launch(&args.command);
    }
    let code = if std::env::var_os(HOLDER).is_some() { holder::run(args)? } else { guard::run(args)? };
    std::process::exit(code)
}

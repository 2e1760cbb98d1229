//! The process that the user starts. It passes signals on to the holder, and ends the command if the holder is killed.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, waitpid};
use signal_hook::consts::{SIGCHLD, SIGINT};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use super::{Args, HOLDER, in_role, io_error, watch_signals};
use crate::error::ToolError;
use crate::platform::{adopt_orphans, children};

/// Returns the exit code.
pub(super) fn run(args: &Args) -> Result<i32, ToolError> {
    let status = guard().map_err(io_error("cannot run the process that holds the lock"))?;
    status.code().ok_or_else(|| {
        let (name, program) = (&args.name, &args.command[0]);
        ToolError::Failed(format!("the holder of the lock {name:?} has ended with {status}: {program:?} was killed"))
    })
}

fn guard() -> io::Result<ExitStatus> {
    let mut signals = watch_signals(SIGCHLD)?;
    adopt_orphans()?;
    // A shell that runs `exec synod lock` may leave children of its own.
    let others = children().unwrap_or_default();
    // In its own process group, the holder outlives any signal to the user's job.
    let holder = Pid::from_child(&in_role(HOLDER)?.process_group(0).spawn()?);
    let status = wait_for(holder, &mut signals)?;
    if status.signal().is_some() {
        let _ = kill_process_group(holder, Signal::KILL);
        kill_orphans(&others);
    }
    Ok(status)
}

fn wait_for(holder: Pid, signals: &mut Signals) -> io::Result<ExitStatus> {
    let mut is_interrupted = false;
    loop {
        match waitpid(Some(holder), WaitOptions::NOHANG | WaitOptions::UNTRACED)? {
            // Its lease would expire while the command runs.
            Some((_, status)) if status.stopped() => kill_process(holder, Signal::CONT)?,
            Some((_, status)) => {
                if is_interrupted && status.exit_status() == Some(128 + SIGINT) {
                    // A shell stops its script only for a child that has died of the signal.
                    emulate_default_handler(SIGINT)?;
                }
                return Ok(ExitStatus::from_raw(status.as_raw()));
            }
            None => {}
        }
        for signal in signals.wait().filter(|signal| *signal != SIGCHLD) {
            is_interrupted |= signal == SIGINT;
            let _ = kill_process_group(holder, Signal::from_named_raw(signal).unwrap_or(Signal::TERM));
        }
    }
}

/// The children of each process that ends become this one's, and are killed in the next round.
fn kill_orphans(others: &[Pid]) {
    loop {
        let mut orphans = children().unwrap_or_default();
        orphans.retain(|pid| !others.contains(pid));
        if orphans.is_empty() {
            return;
        }
        for pid in &orphans {
            let _ = kill_process(*pid, Signal::KILL);
        }
        for pid in orphans {
            let _ = waitpid(Some(pid), WaitOptions::empty());
        }
    }
}

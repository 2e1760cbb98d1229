//! Runs a step as a child process, and passes signals on to it.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

pub(super) struct Runner {
    signals: Signals,
    /// The signal that interrupted the sweep.
    pub(super) interrupted_by: Option<i32>,
}

impl Runner {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { signals: Signals::new([SIGINT, SIGTERM, SIGHUP, SIGCHLD])?, interrupted_by: None })
    }

    /// Runs this executable with `words`; its progress goes to stderr. `None` if the sweep was interrupted.
    pub(super) fn run(&mut self, words: &[OsString]) -> io::Result<Option<ExitStatus>> {
        self.interrupted_by = self.signals.pending().find(|signal| *signal != SIGCHLD);
        if self.interrupted_by.is_some() {
            return Ok(None);
        }
        // In its own process group the child gets a Ctrl-C once, from here; a second one would abort its cleanup.
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.args(words).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0).spawn()?;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(self.interrupted_by.is_none().then_some(status));
            }
            for signal in self.signals.wait().filter(|signal| *signal != SIGCHLD) {
                self.interrupted_by = Some(signal);
                kill_process(Pid::from_child(&child), if signal == SIGINT { Signal::INT } else { Signal::TERM })?;
            }
        }
    }
}

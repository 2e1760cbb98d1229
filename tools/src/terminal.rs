//! Terminal output. A write error does not interrupt a command.

use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::{Duration, Instant};

use rustix::fs::{FileType, fstat};

use crate::error::ToolError;
use crate::output::{STDERR, STDOUT};

/// Prints a line on stderr, prefixed with the command's name.
pub(crate) fn complain(text: impl Display) {
    STDERR.print(format!("synod: {text}\n").as_bytes());
}

/// Prints text on stdout, and flushes it.
pub(crate) fn say(text: impl Display) {
    STDOUT.print(text.to_string().as_bytes());
}

/// Fails if a file lacks some of the text that was [said](say). A closed pipe or terminal has lost only its reader.
pub(crate) fn check_stdout() -> Result<(), ToolError> {
    let is_file = || fstat(std::io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file());
    match STDOUT.failure() {
        Some(error) if error.kind() == ErrorKind::StorageFull || is_file() => {
            Err(ToolError::Failed(format!("the command has run, but cannot write to stdout: {error}")))
        }
        _ => Ok(()),
    }
}

/// A progress line on stderr, updated in place. Prints nothing if stderr is not a terminal.
pub(crate) struct Progress {
    shown: bool,
    last: Option<Instant>,
}

impl Progress {
    const PERIOD: Duration = Duration::from_millis(200);

    pub(crate) fn new() -> Self {
        Self { shown: std::io::stderr().is_terminal(), last: None }
    }

    /// Shows `text`, at most once per [`Self::PERIOD`].
    pub(crate) fn update(&mut self, text: impl FnOnce() -> String) {
        if self.shown && self.last.is_none_or(|last| Self::PERIOD < last.elapsed()) {
            self.last = Some(Instant::now());
            let mut err = std::io::stderr();
            let _ = write!(err, "\r{}\x1b[K", text()).and_then(|()| err.flush());
        }
    }
}

impl Drop for Progress {
    /// Clears the line for whatever comes next.
    fn drop(&mut self) {
        if self.last.is_some() {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}

//! The controller's handle to a child process.
//!
//! Invariants: a child is killed and reaped when its [`Process`] is dropped; one that dies unexpectedly is an error
//! that shows the end of its log.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use crate::messages::{Request, Response};

/// How much of a dead child's log is shown.
const TAIL_LINES: usize = 12;
const TAIL_BYTES: u64 = 8 << 10;
/// Clock ticks per second in `/proc`: a fixed part of Linux's interface.
const TICKS_PER_SECOND: f64 = 100.0;

/// A child process failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProcessError {
    /// The child could not be started.
    #[error("cannot start {name}: {source}")]
    Start {
        /// The child's name.
        name: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The child reported a fatal error.
    #[error("{name} failed: {text}")]
    Failed {
        /// The child's name.
        name: String,
        /// The child's message.
        text: String,
    },
    /// The child died unexpectedly.
    #[error("{name} died unexpectedly ({status}); the end of its log, {}:\n{tail}", log.display())]
    Died {
        /// The child's name.
        name: String,
        /// The exit status.
        status: String,
        /// The child's log file.
        log: PathBuf,
        /// The last lines of the log file.
        tail: String,
    },
    /// The child did not respond in time.
    #[error("{name} does not answer after {waited:?}; its log is {}", log.display())]
    Silent {
        /// The child's name.
        name: String,
        /// How long the controller waited.
        waited: Duration,
        /// The child's log file.
        log: PathBuf,
    },
    /// The response does not match the request.
    #[error("{name} sent an unexpected response; this is a bug, please report it with the log {}", log.display())]
    UnexpectedResponse {
        /// The child's name.
        name: String,
        /// The child's log file.
        log: PathBuf,
    },
}

/// A running child.
#[derive(Debug)]
pub(super) struct Process {
    name: String,
    child: Child,
    stdin: ChildStdin,
    responses: Receiver<Response>,
    log: PathBuf,
}

impl Process {
    /// Starts this same program with other arguments; stderr is appended to `log`.
    pub(super) fn start(name: String, arguments: &[&OsStr], log: &Path) -> Result<Self, ProcessError> {
        let spawn = || {
            let stderr = OpenOptions::new().create(true).append(true).open(log)?;
            Command::new(std::env::current_exe()?)
                .args(arguments)
                // Ctrl-C must reach only the controller, which then writes a partial report.
                .process_group(0)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(stderr)
                .spawn()
        };
        let mut child = spawn().map_err(|source| ProcessError::Start { name: name.clone(), source })?;
        let stdin = child.stdin.take().expect("it was asked for");
        let stdout = child.stdout.take().expect("it was asked for");
        let (send, responses) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines() {
                let response = line.ok().and_then(|line| serde_json::from_str(&line).ok());
                let Some(response) = response else { return };
                if send.send(response).is_err() {
                    return;
                }
            }
        });
        Ok(Self { name, child, stdin, responses, log: log.to_owned() })
    }

    /// Sends a request.
    pub(super) fn send_request(&mut self, request: &Request) -> Result<(), ProcessError> {
        let mut line = serde_json::to_string(request).expect("a request has string keys only");
        line.push('\n');
        self.stdin.write_all(line.as_bytes()).map_err(|_| self.died())
    }

    /// Waits for the next response.
    pub(super) fn receive(&mut self, timeout: Duration) -> Result<Response, ProcessError> {
        match self.responses.recv_timeout(timeout) {
            Ok(Response::Failed { text }) => Err(ProcessError::Failed { name: self.name.clone(), text }),
            Ok(response) => Ok(response),
            Err(RecvTimeoutError::Disconnected) => Err(self.died()),
            Err(RecvTimeoutError::Timeout) => {
                Err(ProcessError::Silent { name: self.name.clone(), waited: timeout, log: self.log.clone() })
            }
        }
    }

    /// The error for a response that does not match the request.
    pub(super) fn unexpected_response(&self) -> ProcessError {
        ProcessError::UnexpectedResponse { name: self.name.clone(), log: self.log.clone() }
    }

    /// Fails if the child has exited.
    pub(super) fn check(&mut self) -> Result<(), ProcessError> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(_)) | Err(_) => Err(self.died()),
        }
    }

    /// The error for a dead child. Kills a child that has only closed its pipes.
    fn died(&mut self) -> ProcessError {
        // A dying child closes its pipes a little before it is dead.
        let end = Instant::now() + Duration::from_secs(1);
        let mut status = None;
        while status.is_none() && Instant::now() < end {
            status = self.child.try_wait().ok().flatten();
            std::thread::sleep(Duration::from_millis(5));
        }
        self.kill();
        let status = status.map_or_else(|| "it closed its output".to_owned(), |status| status.to_string());
        let tail = tail(&self.log).unwrap_or_else(|error| format!("(unreadable: {error})"));
        ProcessError::Died { name: self.name.clone(), status, log: self.log.clone(), tail }
    }

    /// Kills the child with SIGKILL, and reaps it.
    pub(super) fn kill(&mut self) {
        // Both calls fail only if the child is already dead and reaped.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// The child's user and system CPU time, in seconds.
    pub(super) fn cpu_seconds(&self) -> Option<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).ok()?;
        cpu_seconds(&stat)
    }

    /// Bytes written to disk so far.
    pub(super) fn written_bytes(&self) -> Option<u64> {
        let io = std::fs::read_to_string(format!("/proc/{}/io", self.child.id())).ok()?;
        io.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
    }

    /// Current and peak resident bytes.
    pub(super) fn memory(&self) -> (Option<u64>, Option<u64>) {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        (proc_bytes(&status, "VmRSS:"), proc_bytes(&status, "VmHWM:"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// User and system time from `/proc/PID/stat`. The second field is the program's name in brackets, which may itself
/// hold brackets and spaces.
pub(crate) fn cpu_seconds(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).take(2).map(|ticks| ticks.parse::<u64>());
    let (user, system) = (times.next()?.ok()?, times.next()?.ok()?);
    Some((user + system) as f64 / TICKS_PER_SECOND)
}

/// A field of `/proc/PID/status`, in bytes.
pub(crate) fn proc_bytes(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// The last lines of a file.
fn tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let shown = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    Ok(if shown.is_empty() { "  (empty)".to_owned() } else { format!("  {}", shown.join("\n  ")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_numbers_are_read() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(cpu_seconds("7 (a"), None);
        let status = "Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t 1024 kB\n";
        assert_eq!((proc_bytes(status, "VmRSS:"), proc_bytes(status, "VmHWM:")), (Some(1 << 20), Some(2 << 20)));
        assert_eq!(proc_bytes(status, "VmSwap:"), None);
    }

    #[test]
    fn the_end_of_a_log_is_shown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::fs::write(&path, (0..2000).map(|line| format!("line {line}\n")).collect::<String>()).unwrap();
        let tail = tail(&path).unwrap();
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.ends_with("line 1999"), "{tail}");
    }
}

//! Runs the `synod` command. Every wait has a timeout, no process is left running, and a panic in a process fails
//! the test.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use synod_sim::panics;

/// The command under test.
pub(crate) const SYNOD: &str = env!("CARGO_BIN_EXE_synod");
/// A generous timeout, even for a busy host.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(10);

/// Waits until `look` returns something, or fails and says what it waited for.
pub(crate) fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(start.elapsed() < PATIENCE, "waited in vain for {what}");
        std::thread::sleep(PAUSE);
    }
}

/// A new directory on the disk of the build, not on a tmpfs.
pub(crate) fn temporary() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl Finished {
    /// The output of a command that must have succeeded.
    pub(crate) fn success(self) -> Vec<u8> {
        assert!(self.status.success(), "{}: {}", self.status, self.stderr);
        self.stdout
    }

    /// Fails unless the exit status is 1 and stderr ends with the only error line, which contains all `words`.
    pub(crate) fn check_failure(&self, words: &[&str]) {
        let stderr = &self.stderr;
        assert_eq!(self.status.code(), Some(1), "{words:?}: {} {stderr}", self.status);
        let complaints: Vec<&str> = stderr.lines().filter(|line| line.starts_with("synod: ")).collect();
        assert_eq!(complaints.len(), 1, "one line that says {words:?}: {stderr}");
        assert_eq!(stderr.lines().last(), Some(complaints[0]), "it comes last: {stderr}");
        words.iter().for_each(|word| assert!(complaints[0].contains(word), "{} should say {word}", complaints[0]));
    }
}

/// A running command; it is killed when this is dropped.
pub(crate) struct Running {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: Output,
    stderr: Output,
    /// Where `synod local` keeps the output of its nodes.
    logs: Option<PathBuf>,
}

impl Running {
    /// Starts a node under a limit of the shell's `ulimit`.
    pub(crate) fn serve_limited(limit: &str, config: &Path) -> Self {
        let mut limited = Command::new("sh");
        let command = format!("ulimit {limit} && exec \"$0\" \"$@\"");
        limited.args(["-c", &command, SYNOD, "serve", "--config", arg(config)]);
        Self::spawn(limited, |_| {})
    }

    /// Starts `synod` with pipes at all three ends.
    pub(crate) fn start<A: AsRef<OsStr>>(args: &[A]) -> Self {
        Self::start_with(args, |_| {})
    }

    /// Like [`Self::start`], with the `synod` of some release.
    pub(crate) fn start_as<A: AsRef<OsStr>>(program: &Path, args: &[A]) -> Self {
        let mut command = Command::new(program);
        command.args(args);
        Self::spawn(command, |_| {})
    }

    /// Like [`Self::start`], with a change to the command.
    pub(crate) fn start_with<A: AsRef<OsStr>>(args: &[A], change: impl FnOnce(&mut Command)) -> Self {
        let mut command = Command::new(SYNOD);
        command.args(args);
        Self::spawn(command, change)
    }

    /// Starts a command that becomes `synod`, after a change that may replace the pipes.
    pub(crate) fn spawn(mut command: Command, change: impl FnOnce(&mut Command)) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // `synod start` would take the tests' own switches for misspelt keys.
        for (name, _) in std::env::vars().filter(|(name, _)| name == "RUST_LOG" || name.starts_with("SYNOD_")) {
            command.env_remove(name);
        }
        change(&mut command);
        let mut child = command.spawn().unwrap();
        let name = format!("{command:?}");
        // The change may have replaced them.
        let stdout = child.stdout.take().map_or_else(Output::none, Output::collect);
        let stderr = child.stderr.take().map_or_else(Output::none, Output::collect);
        let of_local = command.get_args().skip_while(|arg| *arg != "local");
        let logs = of_local.skip_while(|arg| *arg != "--dir").nth(1).map(PathBuf::from);
        Self { name, stdin: child.stdin.take(), child, stdout, stderr, logs }
    }

    pub(crate) fn take_stdin(&mut self) -> ChildStdin {
        self.stdin.take().expect("it is taken once")
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits for some text on stdout.
    pub(crate) fn wait_stdout(&mut self, text: &str) {
        self.wait_output(text, |running| &running.stdout);
    }

    /// Waits for some text on stderr.
    pub(crate) fn wait_stderr(&mut self, text: &str) {
        self.wait_output(text, |running| &running.stderr);
    }

    fn wait_output(&mut self, text: &str, of: impl Fn(&Self) -> &Output) {
        let start = Instant::now();
        loop {
            // In this order: the last output of a process that has ended may still be under way.
            let over = self.child.try_wait().unwrap().is_some() && of(self).at_end();
            if of(self).text().contains(text) {
                return;
            }
            if over || PATIENCE <= start.elapsed() {
                let (out, err) = (self.stdout.text(), self.stderr.text());
                // First, since a report may cut a long message.
                let last = out.lines().chain(err.lines()).last().unwrap_or_default();
                let what = if over { "ended without" } else { "does not say" };
                panic!("{what} {text:?}, after {last:?}:\n{}\n{out}\n{err}", self.name);
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Waits for a node that must refuse to start.
    pub(crate) fn finish_refused(self) -> Finished {
        let start = Instant::now();
        while !self.stdout.at_end() && start.elapsed() < PATIENCE {
            assert!(!self.stdout.text().contains("is ready"), "{} has started: {}", self.name, self.stderr.text());
            std::thread::sleep(PAUSE);
        }
        self.finish()
    }

    /// What it has written to stderr so far.
    pub(crate) fn stderr_text(&self) -> String {
        self.stderr.text()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Closes the command's stdin, and waits for it to exit.
    pub(crate) fn finish(mut self) -> Finished {
        drop(self.stdin.take());
        let start = Instant::now();
        let status = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status;
            }
            let waited = start.elapsed();
            assert!(waited < PATIENCE, "{} does not end: {}", self.name, self.stderr.text());
            std::thread::sleep(PAUSE);
        };
        let stdout = self.stdout.all();
        let stderr = String::from_utf8_lossy(&self.stderr.all()).into_owned();
        panics::check_output(&self.name, stderr.as_bytes());
        Finished { status, stdout, stderr }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            // The reason for a failure is often here, and nowhere else.
            eprintln!("{}:\n{}", self.name, self.stderr.text());
        }
        // Bounded, since a process that the command has started may keep the pipe open.
        let start = Instant::now();
        while !self.stderr.at_end() && start.elapsed() < 20 * PAUSE {
            std::thread::sleep(PAUSE / 10);
        }
        panics::check_output(&self.name, self.stderr.text().as_bytes());
        self.logs.iter().for_each(|dir| panics::check_logs(dir));
    }
}

/// Runs `synod` to its end.
pub(crate) fn run<A: AsRef<OsStr>>(args: &[A]) -> Finished {
    Running::start(args).finish()
}

/// Runs a command that must fail with one error line that contains all `words`.
pub(crate) fn check<A: AsRef<OsStr>>(args: &[A], words: &[&str]) {
    run(args).check_failure(words);
}

/// Starts a node that must refuse to start, with one error line that contains all `words`.
pub(crate) fn check_refused(config: &Path, words: &[&str]) {
    Running::start(&["serve", "--config", arg(config)]).finish_refused().check_failure(words);
}

/// Runs `synod` to its end with something on stdin.
pub(crate) fn run_with_input<A: AsRef<OsStr>>(args: &[A], input: &[u8]) -> Finished {
    run_as(SYNOD.as_ref(), args, input)
}

/// Like [`run_with_input`], with the `synod` of some release.
pub(crate) fn run_as<A: AsRef<OsStr>>(program: &Path, args: &[A], input: &[u8]) -> Finished {
    let mut running = Running::start_as(program, args);
    let mut stdin = running.take_stdin();
    let input = input.to_vec();
    // It may end before it has read everything: then the pipe breaks, and its exit status shows the failure.
    let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let finished = running.finish();
    writer.join().unwrap();
    finished
}

/// Runs a command that must succeed, and returns what it prints.
pub(crate) fn output(args: &[&str]) -> String {
    String::from_utf8(run(args).success()).unwrap()
}

/// A path as an argument.
pub(crate) fn arg(path: &Path) -> &str {
    path.to_str().expect("paths of tests are plain text")
}

/// The output of a process, as it arrives.
struct Output {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Output {
    fn collect(mut pipe: impl Read + Send + 'static) -> Self {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&bytes);
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 1 << 16];
            while let Ok(read @ 1..) = pipe.read(&mut buffer) {
                into.lock().unwrap().extend_from_slice(&buffer[..read]);
            }
        });
        Self { bytes, reader: Some(reader) }
    }

    fn none() -> Self {
        Self { bytes: Arc::default(), reader: None }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().unwrap()).into_owned()
    }

    fn at_end(&self) -> bool {
        self.reader.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn all(&mut self) -> Vec<u8> {
        if let Some(reader) = self.reader.take() {
            reader.join().unwrap();
        }
        std::mem::take(&mut self.bytes.lock().unwrap())
    }
}

//! The parent process: starts the replicas, measures their CPU time, compares their logs, and ends them.

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::delay::DelayProxy;
use crate::replica::Event;
use crate::{Flags, NODES};

/// How much longer than its planned duration a stage of the run may take.
const TIMEOUT: Duration = Duration::from_secs(30);
/// dragonboat syncs several files for each group that it creates.
const TIMEOUT_PER_GROUP: Duration = Duration::from_millis(50);

/// The replica processes, which are killed on drop.
struct Replicas(Vec<Child>);

impl Replicas {
    /// Each line of a replica goes to `lines` with the replica's index, and `None` follows when the replica exits.
    fn start(dir: &Path, memory: &Path, lines: &Sender<(usize, Option<String>)>) -> Result<Self> {
        let mut replicas = Self(Vec::new());
        for (index, id) in NODES.into_iter().enumerate() {
            let mut command = Command::new(std::env::current_exe()?);
            command.args(std::env::args_os().skip(1)).arg(format!("--replica={id}")).current_dir(dir);
            command.env("PEER_MEMORY", memory);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
            let (output, lines) = (child.stdout.take().expect("it is piped"), lines.clone());
            replicas.0.push(child);
            std::thread::spawn(move || {
                let output = BufReader::new(output).lines().map_while(Result::ok);
                output.map(Some).chain([None]).try_for_each(|line| lines.send((index, line)))
            });
        }
        Ok(replicas)
    }

    /// User and system time of all replicas so far, from the same source as in `synod-bench`.
    fn cpu_seconds(&self) -> Result<f64> {
        let mut ticks = 0;
        for child in &self.0 {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id()))?;
            // Fields 14 and 15. The program's name in field 2 may contain spaces.
            for field in stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2) {
                ticks += field.parse::<u64>()?;
            }
        }
        Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }

    fn kill(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
        }
        for child in &mut self.0 {
            let _ = child.wait();
        }
    }

    /// Ends the replicas, and prints their errors. After a good run, those are only about each other's end.
    fn print_errors(&mut self) {
        self.kill();
        for mut errors in self.0.iter_mut().filter_map(|child| child.stderr.take()) {
            let _ = io::copy(&mut errors, &mut io::stderr());
        }
    }
}

impl Drop for Replicas {
    fn drop(&mut self) {
        self.kill();
    }
}

/// One run. The report's keys are a subset of those of `synod-bench`.
pub(crate) fn run(flags: &Flags) -> Result<Value> {
    let dir = tempfile::Builder::new().prefix("peer-data-").tempdir_in(&flags.dir);
    let dir = dir.with_context(|| format!("cannot create a directory in {}", flags.dir.display()))?;
    let (sender, lines) = mpsc::channel();
    // For shared memory, which a killed replica cannot remove.
    let memory = tempfile::Builder::new().prefix("peer-memory-").tempdir_in("/dev/shm")?;
    let mut replicas = Replicas::start(dir.path(), memory.path(), &sender)?;
    supervise(flags, &mut replicas, &lines).inspect_err(|_| replicas.print_errors())
}

fn supervise(flags: &Flags, replicas: &mut Replicas, lines: &Receiver<(usize, Option<String>)>) -> Result<Value> {
    let (mut ports, mut logs) = (NODES.map(|_| None), NODES.map(|_| None));
    let (mut cpu_seconds, mut measurement) = (0.0, None);
    let mut proxies = Vec::new();
    while logs.contains(&None) || measurement.is_none() {
        let timeout = flags.warmup + flags.seconds + TIMEOUT + flags.groups * TIMEOUT_PER_GROUP;
        let Ok((index, line)) = lines.recv_timeout(timeout) else {
            bail!("the replicas made no progress for {} seconds", timeout.as_secs());
        };
        let line = line.with_context(|| format!("replica {} exited before the end of the run", NODES[index]))?;
        match serde_json::from_str(&line)? {
            Event::Listening { port } => {
                let delay = |ms| DelayProxy::start(([127, 0, 0, 1], port).into(), Duration::from_millis(ms));
                proxies.extend(flags.rtt.map(delay).transpose()?);
                ports[index] = Some(proxies.last().map_or(port, |proxy| proxy.address().port()));
                if !ports.contains(&None) {
                    for child in &mut replicas.0 {
                        writeln!(child.stdin.as_mut().expect("it is piped"), "{}", json!(ports))?;
                    }
                }
            }
            Event::Measuring => cpu_seconds = replicas.cpu_seconds()?,
            Event::Ended => cpu_seconds = replicas.cpu_seconds()? - cpu_seconds,
            Event::Measured(measured) => measurement = Some(measured),
            Event::Finished(applied) => logs[index] = Some(applied),
        }
    }
    ensure!(logs.iter().all(|log| *log == logs[0]), "the replicas applied different entries: {logs:?}");
    let measured = measurement.expect("the loop has waited for it");
    ensure!(0 < measured.commits, "no entry was committed during the measurement");
    Ok(json!({
        "commits": measured.commits,
        "measured_seconds": measured.seconds,
        "commits_per_second": (measured.commits as f64 / measured.seconds).round(),
        "latency_us": { "p50": measured.p50_us, "p99": measured.p99_us },
        "cpu_seconds": (cpu_seconds * 1e3).round() / 1e3,
        "acked": logs[0].map(|log| log.entries),
    }))
}

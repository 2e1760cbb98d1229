//! Measurements from outside a cluster of `synod local`, with the commands that an operator has.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::figures::{self, Figures, P50, RATE};
use crate::run::{Runner, output};

/// The small commits' median latency: alone, beside the bulk, and in another cluster than the bulk.
pub const SMALL_P50: [&str; 3] = ["small_p50_ms_alone", "small_p50_ms_beside", "small_p50_ms_apart"];
/// The bulk's entries per second in the same three cases.
pub const BULK_RATE: [&str; 3] = ["bulk_rate_alone", "bulk_rate_beside", "bulk_rate_apart"];
pub const APPEND: &str = "append_mb_per_second";
pub const TAIL: &str = "tail_mb_per_second";

const LINE_BYTES: usize = 1000;
/// Several times the nodes' caches, so that `tail` reads from the disk.
const LOG_MB: usize = 500;

/// Three nodes, which stop when this is dropped.
pub struct Cluster<'a> {
    runner: &'a Runner,
    dir: &'a Path,
    process: Child,
}

impl<'a> Cluster<'a> {
    pub fn start(runner: &'a Runner, dir: &'a Path) -> Result<Self> {
        let mut command = Command::new(&runner.synod);
        command.args(["local", "--dir", "nodes"]).current_dir(dir).stdin(Stdio::null()).stdout(Stdio::null());
        let mut cluster = Self { runner, dir, process: command.spawn().context("cannot start synod local")? };
        while !dir.join("nodes/cluster.toml").exists() {
            ensure!(cluster.process.try_wait()?.is_none(), "synod local has exited");
            std::thread::sleep(Duration::from_millis(100));
        }
        output(&mut cluster.command(&runner.synod, "status --wait 120"))?;
        // New nodes fill their spare segments with zeros.
        std::thread::sleep(Duration::from_secs(5));
        Ok(cluster)
    }

    fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).args(["--cluster", "nodes/cluster.toml"]);
        command.current_dir(self.dir).stdin(Stdio::null());
        command
    }

    fn load(&self, name: &str, flags: &str) -> Result<Figures> {
        let arguments = format!("run --dir {name} --warmup 1.5 --seconds {} {flags}", self.runner.seconds);
        output(&mut self.command(&self.runner.synod_bench, &arguments))?;
        figures::from_report_in(&self.dir.join(name))
    }

    /// Appends lines to a log, and reads them back.
    pub fn reading(&self) -> Result<Figures> {
        let lines = self.dir.join("lines");
        write_lines(&lines)?;
        let mb_per_second = |command: &mut Command| {
            let start = Instant::now();
            output(command.stdout(Stdio::null())).map(|_| LOG_MB as f64 / start.elapsed().as_secs_f64())
        };
        let append = mb_per_second(self.command(&self.runner.synod, "append --group 1").stdin(File::open(lines)?))?;
        let tail = mb_per_second(&mut self.command(&self.runner.synod, "tail --group 1 --from 1 --until-end"))?;
        Ok(figures::named([(APPEND, append), (TAIL, tail)]))
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        // On this signal, `synod local` stops its nodes.
        if let Ok(None) = self.process.try_wait() {
            let _ = kill_process(Pid::from_child(&self.process), Signal::INT);
            let _ = self.process.wait();
        }
    }
}

/// Measures small commits and bulk, each alone, together in one cluster, and together in two clusters.
pub fn neighbour(runner: &Runner, dir: &Path) -> Result<Figures> {
    let small = |cluster: &Cluster<'_>, flags: &str| cluster.load("small", &format!("--groups 1 --rate 500 {flags}"));
    let cluster = Cluster::start(runner, dir)?;
    let bulk = |flags: &str| cluster.load("bulk", &format!("--groups 4 --payload 64KiB --window 64 {flags}"));
    let beside_bulk = |small_cluster: &Cluster<'_>| -> Result<(Figures, Figures)> {
        let together = format!("--start-at {}", SystemTime::UNIX_EPOCH.elapsed()?.as_secs() + 4);
        std::thread::scope(|scope| {
            let bulk = scope.spawn(|| bulk(&together));
            Ok((small(small_cluster, &together)?, bulk.join().expect("running a program does not panic")?))
        })
    };
    let alone = (small(&cluster, "")?, bulk("")?);
    let beside = beside_bulk(&cluster)?;
    let second_dir = dir.join("second");
    std::fs::create_dir(&second_dir)?;
    let apart = beside_bulk(&Cluster::start(runner, &second_dir)?)?;

    let mut figures = Figures::new();
    for (case, (small, bulk)) in [alone, beside, apart].into_iter().enumerate() {
        figures.extend(figures::named([(SMALL_P50[case], small[P50]), (BULK_RATE[case], bulk[RATE])]));
    }
    Ok(figures)
}

/// Fills whole words with pseudo-random letters, which a disk cannot compress away.
pub fn fill_with_letters(bytes: &mut [u8], state: &mut u64) {
    for word in bytes.as_chunks_mut().0 {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        *word = (*state & 0x3f3f_3f3f_3f3f_3f3f | 0x4040_4040_4040_4040).to_le_bytes();
    }
}

fn write_lines(path: &Path) -> Result<()> {
    let (mut file, mut line, mut state) = (BufWriter::new(File::create(path)?), [0; LINE_BYTES], 1_u64);
    for _ in 0..LOG_MB * 1_000_000 / LINE_BYTES {
        fill_with_letters(&mut line, &mut state);
        line[LINE_BYTES - 1] = b'\n';
        file.write_all(&line)?;
    }
    Ok(file.into_inner()?.sync_all()?)
}

//! Measures `synod tail` against the disk, and `synod append` against the benchmark, in one run on this host.
//!
//! ```sh
//! cargo build --release -p synod-tools -p synod-bench
//! cargo run --release -p synod-bench --example logs
//! cargo run --release -p synod-bench --example logs -- --synod old/synod --synod target/release/synod
//! ```
//!
//! Each `--synod` gets its own cluster of three nodes, and the programs take turns. The figures are medians.
//!
//! 1. `synod append` fills a log with lines of 1,000 bytes. The WAL grows, so it needs new segments.
//! 2. `synod tail` reads that log from the disk, alone and beside commits of one entry at a time to another group of
//!    the same shard. The disk's rate is that of direct reads of the same segments, 1 MiB at a time. The commits
//!    also run beside such reads at half of that rate, which shows the share of the disk in their slowdown.
//! 3. `synod append` continues with a retention window, so that segments are recycled, as in the benchmark, which
//!    preallocates its whole WAL before it measures.

use std::error::Error;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use memmap2::MmapMut;
use rustix::process::{Pid, Signal, kill_process};
use synod::client::{Client, Connector};
use synod::config::Retention;
use synod::{Entries, GroupId, NodeId};
use synod_wal::{FileSource, SegmentSource};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const HUGE_PAGE_BYTES: usize = 2 << 20;
const LINE_BYTES: usize = 1000;
/// The log is this many copies of the input file. The WAL then exceeds the default `retain_mib`.
const COPIES: usize = 3;
const INPUT_MB: usize = 500;
const LOG_MB: f64 = (COPIES * INPUT_MB) as f64;
const LOG_GROUP: GroupId = 1;
const COMMITS_GROUP: GroupId = 2;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measure `synod tail` against the disk, and `synod append` against the benchmark.
#[derive(Parser)]
struct Args {
    /// The program to measure; repeat the flag to compare builds.
    #[arg(long, value_name = "FILE", default_value = "target/release/synod")]
    synod: Vec<PathBuf>,
    /// The benchmark to compare with.
    #[arg(long, value_name = "FILE", default_value = "target/release/synod-bench")]
    bench: PathBuf,
    /// How often to repeat the measurements on the filled log.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// A new directory, deleted at the end. It needs 2 GB, and 6 GB for each program.
    #[arg(long, default_value = "target/logs")]
    dir: PathBuf,
}

/// A directory that is deleted when it is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A running `synod local`, and the figures measured on it.
struct Cluster {
    synod: PathBuf,
    dir: PathBuf,
    process: Child,
    figures: Vec<(String, Vec<f64>)>,
}

impl Cluster {
    fn start(synod: &Path, dir: PathBuf) -> Result<Self> {
        let mut command = Command::new(synod);
        command.args(["local", "--nodes", "3", "--groups", "2", "--dir"]).arg(&dir);
        let process = spawn(command.stdout(Stdio::null()))?;
        let cluster = Self { synod: synod.into(), dir, process, figures: Vec::new() };
        let begin = Instant::now();
        while let Err(error) = cluster.leader(LOG_GROUP) {
            if begin.elapsed() > TIMEOUT {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(cluster)
    }

    fn client(&self) -> Result<Client> {
        Ok(Connector::read(&self.dir.join("cluster.toml"))?.client())
    }

    fn leader(&self, group: GroupId) -> Result<NodeId> {
        Ok(self.client()?.leader(group)?.0)
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(&self.synod);
        command.args([name, "--group", &LOG_GROUP.to_string(), "--cluster"]).arg(self.dir.join("cluster.toml"));
        command
    }

    fn record(&mut self, name: &str, value: f64) {
        eprintln!("{}: {name}: {value:.2}", self.synod.display());
        match self.figures.iter_mut().find(|(known, _)| known == name) {
            Some((_, values)) => values.push(value),
            None => self.figures.push((name.into(), vec![value])),
        }
    }

    fn wal(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}/shard-0"))
    }

    /// Reads the whole log from a node's disk, and returns MB/s.
    fn tail(&self, node: NodeId) -> Result<f64> {
        evict_from_page_cache(&self.wal(node))?;
        Ok(LOG_MB / run(self.command("tail").args(["--until-end", "--node", &node.to_string()]))?)
    }

    /// Commits one entry at a time while `work` runs. Returns its result, and the p50, mean and p99 latency in µs.
    fn commit_during<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, [f64; 3])> {
        let (mut client, entry) = (self.client()?, Entries::one(&[b'x'; 128])?);
        let session = client.open_session(COMMITS_GROUP)?;
        let (running, is_running) = std::sync::mpsc::channel::<()>();
        let commits = std::thread::spawn(move || {
            let mut micros = Vec::new();
            while micros.is_empty() || is_running.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                let begin = Instant::now();
                client.append(COMMITS_GROUP, session, micros.len() as u64 + 1, &entry)?;
                micros.push(begin.elapsed().as_secs_f64() * 1e6);
            }
            Ok::<_, synod::client::ClientError>(micros)
        });
        let result = work();
        drop(running);
        let micros = commits.join().expect("committing does not panic")?;
        let mean = micros.iter().sum::<f64>() / micros.len() as f64;
        Ok((result?, [quantile(&micros, 0.5), mean, quantile(&micros, 0.99)]))
    }

    fn measure_tail(&mut self) -> Result<()> {
        let leader = self.leader(COMMITS_GROUP)?;
        let wal = self.wal(leader);
        // A cache below the file system may favor whichever reader comes second.
        let (before, tail, after) = (read_disk(&wal, None)?, self.tail(leader)?, read_disk(&wal, None)?);
        let disk = before.max(after);
        self.record("disk, direct reads, MB/s", disk);
        self.record("tail, MB/s", tail);
        self.record("tail / disk", tail / disk);
        let ((), alone) = self.commit_during(|| {
            std::thread::sleep(Duration::from_secs(1));
            Ok(())
        })?;
        self.record("commits alone, p50, us", alone[0]);
        let with_tail = self.commit_during(|| self.tail(leader))?;
        let with_disk = self.commit_during(|| read_disk(&wal, Some(disk / 2.0)))?;
        for (reader, (rate, beside)) in [("tail", with_tail), ("paced direct reads", with_disk)] {
            self.record(&format!("{reader} beside commits, MB/s"), rate);
            for (position, name) in ["p50", "mean", "p99"].into_iter().enumerate() {
                self.record(&format!("commits beside {reader} / alone, {name}"), beside[position] / alone[position]);
            }
        }
        Ok(())
    }

    /// Makes the nodes recycle segments.
    fn recycle_segments(&self) -> Result<()> {
        for group in [LOG_GROUP, COMMITS_GROUP] {
            self.client()?.set_retention(group, Retention::Window)?;
        }
        Ok(())
    }

    /// Appends the input, and returns MB/s.
    fn append(&self, input: &Path) -> Result<f64> {
        Ok(INPUT_MB as f64 / run(self.command("append").stdin(File::open(input)?))?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // On this signal, `synod local` stops its nodes.
        let _ = kill_process(Pid::from_child(&self.process), Signal::INT);
        let _ = self.process.wait();
    }
}

fn spawn(command: &mut Command) -> Result<Child> {
    let program = Path::new(command.get_program()).display().to_string();
    Ok(command.spawn().map_err(|error| format!("cannot run {program}: {error}"))?)
}

/// Runs a command without output, and returns the seconds that it took.
fn run(command: &mut Command) -> Result<f64> {
    let begin = Instant::now();
    let output = spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))?.wait_with_output()?;
    if !output.status.success() {
        return Err(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(begin.elapsed().as_secs_f64())
}

/// Writes lines of pseudo-random letters, which a disk cannot compress away.
fn write_input(path: &Path) -> Result<()> {
    let (mut file, mut line, mut state) = (BufWriter::new(File::create(path)?), [0; LINE_BYTES], 1_u64);
    for _ in 0..INPUT_MB * 1_000_000 / LINE_BYTES {
        for word in line.chunks_exact_mut(8) {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            word.copy_from_slice(&(state & 0x3f3f_3f3f_3f3f_3f3f | 0x4040_4040_4040_4040).to_le_bytes());
        }
        line[LINE_BYTES - 1] = b'\n';
        file.write_all(&line)?;
    }
    Ok(file.into_inner()?.sync_all()?)
}

/// Outside Linux, the segments stay in the page cache.
fn evict_from_page_cache(wal: &Path) -> Result<()> {
    for entry in fs::read_dir(wal)? {
        // A file may be renamed at any time.
        let Ok(_file) = File::open(entry?.path()) else { continue };
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&_file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// Reads all segments with direct I/O, at `limit` MB/s at most, and returns MB/s.
fn read_disk(wal: &Path, limit: Option<f64>) -> Result<f64> {
    // A disk fills contiguous memory much faster than 4 KiB pages, so read into a huge page, as the nodes do.
    let (mut segments, mut memory) = (FileSource::new(wal), MmapMut::map_anon(2 * HUGE_PAGE_BYTES)?);
    #[cfg(target_os = "linux")]
    let _ = memory.advise(memmap2::Advice::HugePage);
    let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
    let buffer = &mut memory[start..][..1 << 20];
    let mut generations = segments.generations()?;
    generations.sort_unstable();
    let (begin, mut bytes) = (Instant::now(), 0);
    for generation in generations {
        for offset in (0..segments.len(generation)?).step_by(buffer.len()) {
            bytes += segments.read_at(generation, offset, buffer)?;
            if let Some(limit) = limit {
                std::thread::sleep(Duration::from_secs_f64(bytes as f64 / 1e6 / limit).saturating_sub(begin.elapsed()));
            }
        }
    }
    Ok(bytes as f64 / 1e6 / begin.elapsed().as_secs_f64())
}

/// The benchmark's MB/s for one group with a full window: 4 MiB, as in `synod append`.
fn benchmark_rate(bench: &Path, dir: &Path) -> Result<f64> {
    let load = ["local", "--groups", "1", "--payload", "1000", "--window", "4096", "--seconds", "2", "--dir"];
    run(Command::new(bench).args(load).arg(dir))?;
    let report: serde_json::Value = serde_json::from_slice(&fs::read(dir.join("report.json"))?)?;
    Ok(report["megabytes_per_second"].as_f64().ok_or("the benchmark's report has no throughput")?)
}

fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() as f64 * share) as usize]
}

fn measure(args: &Args) -> Result<()> {
    fs::create_dir(&args.dir).map_err(|error| format!("cannot create {}: {error}", args.dir.display()))?;
    let scratch = Scratch(args.dir.clone());
    let input = scratch.0.join("input");
    write_input(&input)?;
    let start = |(number, synod): (usize, &PathBuf)| Cluster::start(synod, scratch.0.join(format!("cluster-{number}")));
    let mut clusters = args.synod.iter().enumerate().map(start).collect::<Result<Vec<_>>>()?;
    for _ in 0..COPIES {
        for cluster in &mut clusters {
            cluster.record("append to a growing WAL, MB/s", cluster.append(&input)?);
        }
    }
    for _ in 0..args.runs {
        clusters.iter_mut().try_for_each(Cluster::measure_tail)?;
    }
    clusters.iter().try_for_each(Cluster::recycle_segments)?;
    for _ in 0..args.runs {
        let benchmark = benchmark_rate(&args.bench, &scratch.0.join("benchmark"))?;
        for cluster in &mut clusters {
            let append = cluster.append(&input)?;
            cluster.record("benchmark, MB/s", benchmark);
            cluster.record("append with recycled segments, MB/s", append);
            cluster.record("append / benchmark", append / benchmark);
        }
    }
    for cluster in &clusters {
        println!("\n{:<56}{:>10}{:>10}{:>10}", cluster.synod.display(), "median", "min", "max");
        for (name, values) in &cluster.figures {
            let (min, max) = (quantile(values, 0.0), values.iter().copied().fold(0.0, f64::max));
            println!("{name:<56}{:>10.2}{min:>10.2}{max:>10.2}", quantile(values, 0.5));
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    let Err(error) = measure(&Args::parse()) else { return ExitCode::SUCCESS };
    eprintln!("logs: {error}");
    ExitCode::FAILURE
}

//! A lower bound for replicated commit latency on this host: three processes that only write, sync and send.
//!
//! ```sh
//! cargo run --release -p synod-bench --example floor               # one entry at a time
//! cargo run --release -p synod-bench --example floor -- --rate 5000  # entries that are due at fixed times
//! cargo run --release -p synod-bench --example floor -- --rate 500 --bulk-kib 320  # beside a busy neighbour
//! cargo run --release -p synod-bench --example floor -- --rtt 80 --bulk-kib 1024 --depth 16  # 16 MiB on a long link
//! ```
//!
//! There is no consensus or verification: the leader sends 256 bytes to two followers, all three write and sync a page
//! of a preallocated file, and the followers acknowledge. Each process is one thread with blocking calls. Entries that
//! become due during a round are batched into the next. The difference from Synod's results is Synod's overhead.

#[path = "../src/local/delay.rs"]
mod delay;

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use clap::Parser;
use memmap2::{Advice, MmapMut};
use rustix::fs::OFlags;
use rustix::io::{ReadWriteFlags, pwritev2};
use synod_bench::histogram::LatencyHistogram;

use delay::DelayProxy;

const PAGE_BYTES: usize = 4096;
const FILE_BYTES: usize = 64 << 20;
const MESSAGE_BYTES: usize = 256;
/// Room for the largest bulk, even if compression enlarges it.
const BUFFER_BYTES: usize = 4 << 20;
const FOLLOWERS: usize = 2;
/// Long enough to fill the pipeline.
const WARMUP: Duration = Duration::from_millis(500);

/// Measure a lower bound for replicated commit latency on this host.
#[derive(Parser)]
struct Args {
    /// How long to measure.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Open loop: entries per second. The default is one entry at a time.
    #[arg(long)]
    rate: Option<u64>,
    /// Add this many KiB to every round, and never pause between rounds.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=2048))]
    bulk_kib: u16,
    /// Rounds that may await their acknowledgement.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    depth: u16,
    /// Take the bulk from this file. The leader compresses it with LZ4, and all three processes decompress it.
    #[arg(long, requires = "bulk_kib")]
    samples: Option<PathBuf>,
    /// Add this round trip to the followers, in milliseconds, with the proxy of `synod-bench local --rtt`.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=250))]
    rtt: Option<u64>,
    /// Where to write.
    #[arg(long, default_value = "target/floor")]
    dir: PathBuf,
    #[arg(long, hide = true)]
    follow: Option<String>,
}

/// A zero-filled file, so that a write changes no file system metadata.
struct Log {
    file: File,
    /// The next write: the message, and then the bulk. The message has the bulk's size, and whether it is compressed.
    buffer: MmapMut,
    plain: Vec<u8>,
    offset: usize,
}

impl Log {
    fn create(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let (file, mut buffer) = (options.open(path)?, MmapMut::map_anon(BUFFER_BYTES)?);
        // A contiguous buffer makes fewer and larger requests to the disk.
        let _ = buffer.advise(Advice::HugePage);
        buffer.fill(0);
        for offset in (0..FILE_BYTES).step_by(BUFFER_BYTES) {
            file.write_all_at(&buffer, offset as u64)?;
        }
        file.sync_all()?;
        // A disk may compress uniform bytes.
        fastrand::fill(&mut buffer);
        buffer[..MESSAGE_BYTES].fill(0);
        Ok(Self { file, buffer, plain: vec![0; BUFFER_BYTES], offset: 0 })
    }

    fn set_bulk(&mut self, bytes: usize, sample: Option<&[u8]>) -> io::Result<()> {
        let compressed = sample.map(|sample| lz4_flex::block::compress_into(sample, &mut self.buffer[MESSAGE_BYTES..]));
        let bytes = compressed.transpose().map_err(io::Error::other)?.unwrap_or(bytes);
        self.buffer[..4].copy_from_slice(&(bytes as u32).to_le_bytes());
        self.buffer[4] = sample.is_some().into();
        Ok(())
    }

    fn end(&self) -> usize {
        MESSAGE_BYTES + u32::from_le_bytes(*self.buffer.first_chunk().expect("the buffer has a message")) as usize
    }

    /// Writes the buffer, and waits until it is durable.
    fn append(&mut self) -> io::Result<()> {
        let pages = &self.buffer[..self.end().next_multiple_of(PAGE_BYTES)];
        let written = pwritev2(&self.file, &[IoSlice::new(pages)], self.offset as u64, ReadWriteFlags::DSYNC)?;
        self.offset = (self.offset + pages.len()) % (FILE_BYTES - BUFFER_BYTES);
        if self.buffer[4] == 1 {
            lz4_flex::block::decompress_into(&self.buffer[MESSAGE_BYTES..self.end()], &mut self.plain)
                .map_err(io::Error::other)?;
        }
        if written == pages.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

fn follow(leader: &str, dir: &Path) -> io::Result<()> {
    let mut log = Log::create(&dir.join(format!("log-{}", std::process::id())))?;
    let mut leader = TcpStream::connect(leader)?;
    leader.set_nodelay(true)?;
    // The first message signals that the file is ready.
    while leader.write_all(&[0; MESSAGE_BYTES]).is_ok() && leader.read_exact(&mut log.buffer[..MESSAGE_BYTES]).is_ok() {
        let end = log.end();
        if leader.read_exact(&mut log.buffer[MESSAGE_BYTES..end]).is_err() {
            break;
        }
        log.append()?;
    }
    Ok(())
}

/// Two followers, each with its number of pending acknowledgements.
struct Followers {
    streams: Vec<(TcpStream, u64)>,
    processes: Vec<Child>,
}

impl Followers {
    fn start(dir: &Path, rtt: Option<Duration>) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let own = listener.local_addr()?;
        let proxy = rtt.map(|rtt| DelayProxy::start(own, rtt)).transpose()?;
        let address = proxy.as_ref().map_or(own, DelayProxy::address).to_string();
        let mut processes = Vec::new();
        for _ in 0..FOLLOWERS {
            let mut command = Command::new(std::env::current_exe()?);
            processes.push(command.arg("--follow").arg(&address).arg("--dir").arg(dir).spawn()?);
        }
        let mut streams = Vec::new();
        for _ in 0..FOLLOWERS {
            let (mut stream, _) = listener.accept()?;
            stream.set_nodelay(true)?;
            stream.read_exact(&mut [0; MESSAGE_BYTES])?;
            streams.push((stream, 0));
        }
        Ok(Self { streams, processes })
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        for (stream, owes) in &mut self.streams {
            stream.write_all(bytes)?;
            *owes += 1;
        }
        Ok(())
    }

    /// Waits until one follower has acknowledged all but `pending` rounds. Alternates between the followers, so that
    /// neither falls behind.
    fn wait(&mut self, pending: u64) -> io::Result<()> {
        self.streams.reverse();
        let (stream, owes) = &mut self.streams[0];
        while *owes > pending {
            stream.read_exact(&mut [0; MESSAGE_BYTES])?;
            *owes -= 1;
        }
        Ok(())
    }

    fn stop(self) -> io::Result<()> {
        drop(self.streams);
        for mut process in self.processes {
            process.wait()?;
        }
        Ok(())
    }
}

/// CPU time of this process and its followers, in seconds.
fn cpu_seconds(followers: &Followers) -> io::Result<f64> {
    let mut hundredths = 0.0;
    for process in followers.processes.iter().map(Child::id).chain([std::process::id()]) {
        // Fields 14 and 15, counted from the state after the name.
        let text = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
        let fields = text.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        hundredths += fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>();
    }
    Ok(hundredths / 100.0)
}

fn main() -> io::Result<()> {
    let args = Args::parse();
    if let Some(leader) = &args.follow {
        return follow(leader, &args.dir);
    }
    let (bulk_bytes, samples) = (usize::from(args.bulk_kib) << 10, args.samples.map(std::fs::read).transpose()?);
    if samples.as_ref().is_some_and(|samples| !(1..=samples.len()).contains(&bulk_bytes)) {
        return Err(io::Error::other("--samples needs a file of at least --bulk-kib"));
    }
    let mut samples = samples.iter().flat_map(|samples| samples.chunks_exact(bulk_bytes).cycle());
    std::fs::create_dir_all(&args.dir)?;
    let mut log = Log::create(&args.dir.join("log"))?;
    let mut followers = Followers::start(&args.dir, args.rtt.map(Duration::from_millis))?;
    let every = args.rate.map(|rate| Duration::from_nanos(1_000_000_000 / rate.max(1)));
    let mut latencies = LatencyHistogram::new();
    let (mut due, mut rounds, mut in_flight) = (Instant::now(), 0_u64, VecDeque::new());
    let (mut begin, mut cpu_before) = (due + WARMUP, None);
    while due < begin + Duration::from_secs(args.seconds) {
        if bulk_bytes == 0 {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        in_flight.push_back(Instant::now());
        log.set_bulk(bulk_bytes, samples.next())?;
        followers.send(&log.buffer[..log.end()])?;
        log.append()?;
        if in_flight.len() < args.depth.into() {
            continue;
        }
        followers.wait(u64::from(args.depth) - 1)?;
        let taken = in_flight.pop_front().expect("a round was just added");
        rounds += 1;
        let committed = Instant::now();
        let mut record = |since: Instant| latencies.record_n((committed - since).as_nanos() as u64, 1);
        match every {
            None => {
                record(taken);
                due = committed;
            }
            Some(every) => {
                while due <= taken {
                    record(due);
                    due += every;
                }
            }
        }
        if cpu_before.is_none() && committed >= begin {
            (begin, cpu_before) = (committed, Some(cpu_seconds(&followers)?));
            (latencies, rounds) = (LatencyHistogram::new(), 0);
        }
    }
    let seconds = begin.elapsed().as_secs_f64();
    let cpu_us = 1e6 * (cpu_seconds(&followers)? - cpu_before.unwrap_or_default());
    followers.stop()?;
    let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.quantile_us(quantile).unwrap_or_default());
    let (entries, rounds) = (latencies.count() as f64, rounds as f64);
    println!(
        "{:.0} entries/s in {:.0} rounds/s, p50 {p50:.0} us, p99 {p99:.0} us",
        entries / seconds,
        rounds / seconds
    );
    println!("CPU time: {:.0} us per entry, {:.0} us per round", cpu_us / entries, cpu_us / rounds);
    if bulk_bytes > 0 {
        println!("bulk: {:.0} MB/s", rounds * bulk_bytes as f64 / seconds / 1e6);
    }
    std::fs::remove_dir_all(&args.dir)?;
    Ok(())
}

//! A lower bound for replicated commit latency on this host: three processes that only write, sync and send.
//!
//! ```sh
//! cargo run --release -p synod-bench --example floor               # one entry at a time
//! cargo run --release -p synod-bench --example floor -- --rate 5000  # entries that are due at fixed times
//! ```
//!
//! There is no consensus or verification: the leader sends 256 bytes to two followers, all three write and sync a page
//! of a preallocated file, and the followers acknowledge. Each process is one thread with blocking calls. Entries that
//! become due during a round are batched into the next. The difference from Synod's results is Synod's overhead.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use clap::Parser;
use rustix::fs::OFlags;
use rustix::io::{ReadWriteFlags, pwritev2};
use synod_bench::histogram::LatencyHistogram;

const PAGE_BYTES: usize = 4096;
const FILE_BYTES: usize = 64 << 20;
const MESSAGE_BYTES: usize = 256;
const FOLLOWERS: usize = 2;

/// Measure a lower bound for replicated commit latency on this host.
#[derive(Parser)]
struct Args {
    /// How long to measure.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Open loop: entries per second. The default is one entry at a time.
    #[arg(long)]
    rate: Option<u64>,
    /// Where to write.
    #[arg(long, default_value = "target/floor")]
    dir: PathBuf,
    #[arg(long, hide = true)]
    follow: Option<String>,
}

/// A page, aligned for `O_DIRECT`.
#[repr(align(4096))]
struct Page([u8; PAGE_BYTES]);

/// A zero-filled file, so that a write changes no file system metadata.
struct Log {
    file: File,
    page: Box<Page>,
    offset: usize,
}

impl Log {
    fn create(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).custom_flags(OFlags::DIRECT.bits() as i32);
        let log = Self { file: options.open(path)?, page: Box::new(Page([0; PAGE_BYTES])), offset: 0 };
        for offset in (0..FILE_BYTES).step_by(PAGE_BYTES) {
            log.file.write_all_at(&log.page.0, offset as u64)?;
        }
        log.file.sync_all()?;
        Ok(log)
    }

    /// Writes the next page, and waits until it is durable.
    fn append(&mut self) -> io::Result<()> {
        self.page.0[0] = self.page.0[0].wrapping_add(1);
        let written = pwritev2(&self.file, &[IoSlice::new(&self.page.0)], self.offset as u64, ReadWriteFlags::DSYNC)?;
        self.offset = (self.offset + PAGE_BYTES) % FILE_BYTES;
        if written == PAGE_BYTES { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

fn follow(leader: &str, dir: &Path) -> io::Result<()> {
    let mut log = Log::create(&dir.join(format!("log-{}", std::process::id())))?;
    let mut leader = TcpStream::connect(leader)?;
    leader.set_nodelay(true)?;
    let mut message = [0; MESSAGE_BYTES];
    // The first message signals that the file is ready.
    while leader.write_all(&message).is_ok() && leader.read_exact(&mut message).is_ok() {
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
    fn start(dir: &Path) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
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

    fn send(&mut self) -> io::Result<()> {
        for (stream, owes) in &mut self.streams {
            stream.write_all(&[1; MESSAGE_BYTES])?;
            *owes += 1;
        }
        Ok(())
    }

    /// Waits until one follower has acknowledged everything. Alternates between them, so that neither falls behind.
    fn wait(&mut self) -> io::Result<()> {
        self.streams.reverse();
        let (stream, owes) = &mut self.streams[0];
        while *owes > 0 {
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
    std::fs::create_dir_all(&args.dir)?;
    let mut log = Log::create(&args.dir.join("log"))?;
    let mut followers = Followers::start(&args.dir)?;
    let every = args.rate.map(|rate| Duration::from_nanos(1_000_000_000 / rate.max(1)));
    let mut latencies = LatencyHistogram::new();
    let (before, begin) = (cpu_seconds(&followers)?, Instant::now());
    let (mut due, mut rounds) = (begin, 0_u64);
    while due < begin + Duration::from_secs(args.seconds) {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let taken = Instant::now();
        followers.send()?;
        log.append()?;
        followers.wait()?;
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
    }
    let seconds = begin.elapsed().as_secs_f64();
    let cpu_us = 1e6 * (cpu_seconds(&followers)? - before);
    followers.stop()?;
    let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.quantile_us(quantile).unwrap_or_default());
    let (entries, rounds) = (latencies.count() as f64, rounds as f64);
    println!(
        "{:.0} entries/s in {:.0} rounds/s, p50 {p50:.0} us, p99 {p99:.0} us",
        entries / seconds,
        rounds / seconds
    );
    println!("CPU time: {:.0} us per entry, {:.0} us per round", cpu_us / entries, cpu_us / rounds);
    std::fs::remove_dir_all(&args.dir)?;
    Ok(())
}

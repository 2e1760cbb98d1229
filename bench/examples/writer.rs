//! Measures an exclusive writer in this process against a running cluster, in turn with the benchmark's producer.
//!
//! ```sh
//! cargo build --release -p synod-tools -p synod-bench
//! target/release/synod local --dir target/writer &
//! cargo run --release -p synod-bench --example writer -- --cluster target/writer/cluster.toml
//! ```

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Parser;
use synod::GroupId;
use synod::client::{AsyncClient, Connector};
use synod::log::{Log, Writer};
use tokio::task::spawn_blocking;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SECONDS: u64 = 3;
/// As for the producer. The file system also discards the producer's files in this time.
const WARMUP_SECONDS: u64 = 2;
const TAKEOVERS: usize = 21;

/// Measure an exclusive writer's throughput and the time of a takeover.
#[derive(Parser)]
struct Args {
    /// The cluster file.
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// An unused id, for a group that is dropped at the end.
    #[arg(long, default_value_t = 1_000_000)]
    group: GroupId,
    /// Bytes per entry.
    #[arg(long, default_value_t = 128)]
    payload: usize,
    /// Entries in flight.
    #[arg(long, default_value_t = 1024)]
    window: usize,
    /// Give the client a thread of its own, as a program without tokio must.
    #[arg(long)]
    own_thread: bool,
    /// How often to measure.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// The benchmark to compare with.
    #[arg(long, value_name = "FILE", default_value = "target/release/synod-bench")]
    bench: PathBuf,
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Entries per second.
async fn writer_rate(writer: &mut Writer, args: &Args, seconds: u64) -> Result<f64> {
    let (entry, mut commits) = (Vec::from_iter((0..args.payload).map(|_| fastrand::u8(..))), VecDeque::new());
    let (begin, mut count) = (Instant::now(), 0_u64);
    while count % 64 != 0 || begin.elapsed() < Duration::from_secs(seconds) {
        commits.push_back(writer.append(&entry).await?);
        if commits.len() >= args.window {
            commits.pop_front().expect("the window is full").await?;
        }
        count += 1;
    }
    writer.flush().await?;
    Ok(count as f64 / begin.elapsed().as_secs_f64())
}

fn producer_rate(args: &Args) -> Result<f64> {
    let (dir, Args { payload, window, .. }) = (args.cluster.with_file_name("producer"), args);
    let flags = format!(
        "local --groups 1 --payload {payload} --window {window} --warmup {WARMUP_SECONDS} --seconds {SECONDS} --dir"
    );
    let output = Command::new(&args.bench).args(flags.split(' ')).arg(&dir).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join("report.json"))?)?;
    Ok(report["commits_per_second"].as_f64().ok_or("the benchmark's report has no throughput")?)
}

async fn measure(log: &Log, args: &'static Args) -> Result<()> {
    let (mut takeovers, mut commits) = (Vec::new(), Vec::new());
    for _ in 0..TAKEOVERS {
        let begin = Instant::now();
        let mut writer = log.exclusive_writer().await?;
        let opened = Instant::now();
        writer.append(b"entry").await?.await?;
        commits.push(opened.elapsed().as_secs_f64());
        takeovers.push((opened - begin).as_secs_f64());
    }
    let (takeover, commit) = (median(takeovers), median(commits));
    println!("a lone commit takes {:.2} ms, and a takeover {:.2} times that", commit * 1e3, takeover / commit);

    let (mut writer, mut rates, mut ratios) = (log.exclusive_writer().await?, Vec::new(), Vec::new());
    for _ in 0..args.runs {
        let producer = spawn_blocking(|| producer_rate(args)).await??;
        writer_rate(&mut writer, args, WARMUP_SECONDS).await?;
        let rate = writer_rate(&mut writer, args, SECONDS).await?;
        eprintln!("writer {rate:.0} entries/s, producer {producer:.0}");
        log.truncate(log.bounds().await?.next_index).await?;
        rates.push(rate);
        ratios.push(rate / producer);
    }
    let (rate, ratio) = (median(rates), median(ratios));
    let of_window = rate * commit / args.window as f64;
    println!("{rate:.0} entries/s: {ratio:.2} of the producer, and {of_window:.2} of one window per lone commit");
    Ok(())
}

fn main() -> Result<()> {
    let args: &Args = Box::leak(Args::parse().into());
    let cluster = Connector::read(&args.cluster)?;
    cluster.client().create_group(args.group, 0)?;
    let measured = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client =
            if args.own_thread { AsyncClient::new(cluster.clone()) } else { AsyncClient::on_tokio(cluster.clone()) };
        measure(&client?.open_log(args.group), args).await
    });
    cluster.client().drop_group(args.group)?;
    measured
}

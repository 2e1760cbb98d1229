//! `synod-bench upkeep`: the cost of compaction, idle groups, restarts, checkpoints, catch-up and single calls. Nothing is
//! verified.

mod calls;
mod nodes;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::value_parser;
use synod::admin::MembershipChange;
use synod::error::MembershipError;
use synod::{Consistency, GroupId};

use crate::args::run_dir;
use crate::conditions::Load;
use crate::local::process::{cpu_seconds, proc_bytes};
use crate::output::{print_line, progress};
use nodes::{Nodes, POLL};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The main results by name, for scripts.
type Figures = BTreeMap<String, f64>;

fn figures<const N: usize>(named: [(&str, f64); N]) -> Figures {
    named.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

/// The flags of `synod-bench upkeep`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// For the nodes' data, and for figures.json of idle, restart, catch-up and calls: a new or empty directory, or that
    /// of an earlier run, whose files are deleted
    #[arg(long, global = true, default_value_os_t = run_dir(Path::new("")))]
    dir: PathBuf,
    #[command(subcommand)]
    mode: Mode,
}

#[derive(Debug, clap::Subcommand)]
enum Mode {
    /// Print the WAL size every second under load, while one group is idle; fail at twice --retain-mib
    Curve {
        /// Number of groups; the last one is idle
        #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(2..=1 << 20))]
        groups: u64,
        /// How long to measure
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// MiB of WAL that each node retains
        #[arg(long, default_value_t = 256, value_parser = value_parser!(u64).range(32..=1 << 20))]
        retain_mib: u64,
    },
    /// Measure the startup time of many groups, and their packets, CPU and memory when idle (Linux only)
    Idle {
        /// Number of groups
        #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1 << 20))]
        groups: u64,
        /// How long to measure
        #[arg(long, default_value_t = 10)]
        seconds: u64,
        /// Make the third node a learner
        #[arg(long)]
        learner: bool,
    },
    /// Measure how long a node takes to restart with a full WAL
    Restart {
        /// The size of the WAL
        #[arg(long, default_value_t = 1024, value_parser = value_parser!(u64).range(1..=1 << 20))]
        mib: u64,
    },
    /// Measure how fast a follower catches up, from the log and from a checkpoint
    CatchUp {
        /// How far the follower is behind
        #[arg(long, default_value_t = 512, value_parser = value_parser!(u64).range(128..=1 << 20))]
        mib: u64,
    },
    /// Measure the latency and the throughput of each call of a `Handle`, a writer and an `AsyncClient`
    Calls {
        /// The length of each of the 30 measurements
        #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(10..=60_000))]
        milliseconds: u64,
    },
    /// Measure how checkpoints and catch-up affect throughput and p99 latency
    Cost {
        /// The length of each measurement
        #[arg(long, default_value_t = 5)]
        seconds: u64,
        /// How many times to repeat each measurement
        #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
        runs: u32,
        /// Closed loop: entries in flight per group
        #[arg(long, default_value_t = 64, value_parser = value_parser!(u32).range(1..))]
        window: u32,
        /// Open loop instead: entries per second over all groups
        #[arg(long, conflicts_with = "window", value_parser = value_parser!(u64).range(1..))]
        rate: Option<u64>,
        /// Override `learn_mib_per_second`, the rate limit of log catch-up; 0 is unlimited
        #[arg(long)]
        learn_mib: Option<u64>,
    },
}

/// Runs one measurement and prints its results.
///
/// # Errors
/// When a node fails, a wait times out, or the WAL outgrows its budget.
pub fn run(Args { dir, mode }: &Args) -> Result {
    crate::child::log_at(tracing::Level::ERROR);
    let save = |figures: Figures| Ok(std::fs::write(dir.join("figures.json"), serde_json::to_vec(&figures)?)?);
    match *mode {
        Mode::Curve { groups, seconds, retain_mib } => curve(dir, groups, seconds, retain_mib),
        Mode::Idle { groups, seconds, learner } => save(idle(dir, groups, seconds, learner)?),
        Mode::Restart { mib } => save(restart(dir, mib)?),
        Mode::CatchUp { mib } => save(figures([
            ("log_mib_per_second", catch_up(dir, mib, false)?),
            ("checkpoint_mib_per_second", catch_up(dir, mib, true)?),
        ])),
        Mode::Calls { milliseconds } => save(calls::measure(dir, Duration::from_millis(milliseconds))?),
        Mode::Cost { seconds, runs, window, rate, learn_mib } => {
            let load = rate.map_or(Load::Closed { window }, |rate| Load::Open { rate });
            cost(dir, Duration::from_secs(seconds), runs, load, learn_mib)
        }
    }
}

fn curve(dir: &Path, groups: u64, seconds: u64, retain_mib: u64) -> Result {
    let nodes = Nodes::start(dir, groups, 1024, |config| {
        (config.segment_mib, config.retain_mib, config.wal_mib_max) = (16, retain_mib, 4 * retain_mib);
    })?;
    nodes.commit_one_each(groups..=groups)?;
    let load = nodes.load(1..=groups - 1, Load::Closed { window: 4 }, 4096)?;
    print_line(format_args!("{groups} groups, one idle since its first entry; retain_mib = {retain_mib}\n"));
    print_line("second  written MiB  WAL of node 1  node 2  node 3 (MiB on disk, including spare segments)");
    let (mut peak, mut written) = (0, 0);
    for second in 1..=seconds {
        sleep(SECOND);
        let [one, two, three] = [1, 2, 3].map(|node| nodes.wal_mib(node));
        peak = peak.max(one).max(two).max(three);
        written += load.sample().all_periods().commits * 4096;
        print_line(format_args!("{second:>6}  {:>11}  {one:>13}  {two:>6}  {three:>6}", written / MIB));
    }
    load.stop();
    let idle = nodes.handle(1).info(groups).ok_or("node 1 has stopped")?;
    print_line(format_args!("\npeak: {peak} MiB, {:.2} times retain_mib", peak as f64 / retain_mib as f64));
    print_line(format_args!(
        "idle group: first index {}, checkpoint at index {}",
        idle.first_index, idle.checkpoint_index
    ));
    if peak < 2 * retain_mib { Ok(()) } else { Err("the WAL grew to twice retain_mib".into()) }
}

/// This process's CPU seconds and resident bytes, and its network namespace's loopback packets, including TCP ACKs.
fn usage() -> Option<(f64, u64, u64)> {
    let read = |path| std::fs::read_to_string(path).ok();
    let devices = read("/proc/net/dev")?;
    let loopback = devices.lines().find_map(|line| line.trim().strip_prefix("lo:"))?;
    let packets = loopback.split_whitespace().nth(1)?.parse().ok()?;
    Some((cpu_seconds(&read("/proc/self/stat")?)?, proc_bytes(&read("/proc/self/status")?, "VmRSS:")?, packets))
}

fn idle(dir: &Path, groups: u64, seconds: u64, learner: bool) -> Result<Figures> {
    print_line(format_args!("three nodes in one process, over loopback; idle for {seconds} seconds\n"));
    print_line("groups  first start, s  restart, s  packets/s  CPU cores  memory, MiB");
    let measure = |groups: u64| -> Result<_> {
        let mut nodes = Nodes::init(dir, groups, 64, |config| config.spare_segments = 1)?;
        let time_until_ready = |nodes: &mut Nodes| -> Result<f64> {
            let start = Instant::now();
            nodes.serve(&[1, 2, 3])?;
            nodes.commit_one_each(1..=groups)?;
            Ok(start.elapsed().as_secs_f64())
        };
        let first = time_until_ready(&mut nodes)?;
        (1..=3).for_each(|node| nodes.stop(node));
        let again = time_until_ready(&mut nodes)?;
        if learner {
            nodes.on_leaders("node 3's removal", 1..=groups, |leader, group| {
                let version = leader.membership(group).map_or(0, |membership| membership.version);
                let change = leader.change_membership(group, version, MembershipChange::Remove(3), 10 * SECOND);
                move || matches!(change.wait(), Ok(_) | Err(MembershipError::DoesNotVote(_)))
            })?;
        }
        // Wait for quiescence: preferred leaders take over their groups only after a few seconds.
        let leaders = || (1..=groups).map(|group| nodes.leader(group)).collect::<Vec<_>>();
        let mut before = Vec::new();
        while before != leaders() {
            before = leaders();
            sleep(10 * SECOND);
        }
        let ((cpu_before, _, packets_before), start) = (usage().ok_or("cannot read /proc")?, Instant::now());
        sleep(Duration::from_secs(seconds));
        let (time, (cpu, memory, packets)) = (start.elapsed().as_secs_f64(), usage().ok_or("cannot read /proc")?);
        let (packets, cpu) = ((packets - packets_before) as f64 / time, (cpu - cpu_before) / time);
        print_line(format_args!(
            "{groups:>6}  {first:>14.1}  {again:>10.1}  {packets:>9.0}  {cpu:>9.3}  {:>11}",
            memory / MIB
        ));
        Ok((again, cpu, memory as f64))
    };
    let ((.., memory_of_one), (restart, cpu, memory)) = (measure(1)?, measure(groups)?);
    let added_replicas = 3.0 * (groups - 1) as f64;
    Ok(figures([
        ("restart_seconds", restart),
        ("cpu_percent_per_node", 100.0 * cpu / 3.0),
        ("base_mib_per_node", memory_of_one / MIB as f64 / 3.0),
        ("kib_per_replica", (memory - memory_of_one) / 1024.0 / added_replicas),
    ]))
}

fn restart(dir: &Path, mib: u64) -> Result<Figures> {
    let mut nodes = Nodes::start(dir, 8, 1024, |config| {
        // Near `retain_mib`, the group would take a checkpoint, and replay only the entries after it.
        (config.retain_mib, config.wal_mib_max) = (2 * mib + 256, 4 * mib + 1024);
        (config.checkpoint_mib, config.checkpoint_entries) = (0, 0);
    })?;
    nodes.fill(1, mib, 64 << 10)?;
    let wal_mib = nodes.wal_mib(2);
    nodes.stop(2);
    let start = Instant::now();
    nodes.serve(&[2])?;
    let started = start.elapsed();
    // The log is complete at once, but a read waits for the state machine.
    nodes.handle(2).read_index(1, Consistency::Linearizable, 600 * SECOND).wait()?;
    print_line(format_args!(
        "WAL of {wal_mib} MiB: started after {started:.2?}, replayed after {:.2?}",
        start.elapsed()
    ));
    Ok(figures([("started_seconds", started.as_secs_f64())]))
}

/// Returns MiB per second.
fn catch_up(dir: &Path, mib: u64, by_checkpoint: bool) -> Result<f64> {
    let mut nodes = Nodes::start(dir, 1, if by_checkpoint { mib * MIB } else { 1024 }, |config| {
        (config.catch_up_mib_per_second, config.learn_mib_per_second) = (4096, 0);
        (config.retain_mib, config.wal_mib_max) = if by_checkpoint { (64, 2048) } else { (2 * mib, 4 * mib) };
        (config.checkpoint_mib, config.checkpoint_entries) = (0, 0);
    })?;
    nodes.commit_one_each(1..=1)?;
    nodes.stop(3);
    nodes.fill(1, if by_checkpoint { 512 } else { mib }, 64 << 10)?;
    if by_checkpoint {
        let leader = nodes.handle(1);
        leader.take_checkpoint(1).wait()?;
        leader.trim_log(1, leader.info(1).ok_or("node 1 has stopped")?.next_index, 60 * SECOND).wait()?;
    }
    nodes.serve(&[3])?;
    let took = nodes.catch_up(3, 1..=1, POLL)?;
    let source = if by_checkpoint { "a checkpoint" } else { "the log" };
    let rate = mib as f64 / took.as_secs_f64();
    print_line(format_args!("from {source}: {mib} MiB in {took:.2?}, {rate:.0} MiB/s"));
    Ok(rate)
}

fn cost(dir: &Path, time: Duration, runs: u32, load: Load, learn_mib: Option<u64>) -> Result {
    /// Groups 1 to `LOADED` are measured. Group 1 is also checkpointed.
    const LOADED: GroupId = 8;
    /// An otherwise idle group in which node 3 falls 256 MiB behind.
    const LAGGING_GROUP: GroupId = LOADED + 1;
    const PAYLOAD: u32 = 128;
    /// Polling costs the shards CPU time, so poll less often during a measurement.
    const SLOW_POLL: Duration = Duration::from_millis(100);
    let mut nodes = Nodes::start(dir, LAGGING_GROUP, 16 * MIB, |config| {
        (config.segment_mib, config.retain_mib, config.wal_mib_max) = (16, 2048, 8192);
        (config.checkpoint_mib, config.checkpoint_entries, config.spare_segments) = (0, 0, 8);
        config.learn_mib_per_second = learn_mib.unwrap_or(config.learn_mib_per_second);
    })?;
    let warm_up = |nodes: &Nodes| nodes.load(1..=LOADED, load, PAYLOAD).inspect(|_| sleep(SECOND));
    // With fresh checkpoints, node 3 does not replay its own WAL when it restarts.
    let stop_follower = |nodes: &mut Nodes| {
        let checkpoints =
            (1..=LAGGING_GROUP).try_for_each(|group| nodes.handle(3).take_checkpoint(group).wait().map(drop));
        checkpoints.map(|()| nodes.stop(3))
    };
    let mut results = Vec::new();
    for run in 1..=runs {
        let load = warm_up(&nodes)?;
        let (baseline, ()) = load.measure(|| sleep(time));
        let (checkpoints, ()) = std::thread::scope(|scope| {
            let (nodes, (_stop, stopped)) = (&nodes, channel::<()>());
            scope.spawn(move || {
                loop {
                    (1..=3).for_each(|node| drop(nodes.handle(node).take_checkpoint(1)));
                    if stopped.recv_timeout(SECOND) != Err(RecvTimeoutError::Timeout) {
                        return;
                    }
                }
            });
            load.measure(|| sleep(time))
        });
        stop_follower(&mut nodes)?;
        let (away, ()) = load.measure(|| sleep(2 * time));
        nodes.serve(&[3])?;
        // Under load the follower's lag never reaches 0.
        let mut lag_max = 0;
        let is_close =
            || nodes.lag(3, 1..=LOADED).inspect(|lag| lag_max = lag_max.max(*lag)).is_some_and(|lag| lag < 10_000);
        let (catch_up, took) = load.measure(|| nodes::wait("node 3 to catch up", SLOW_POLL, is_close));
        let (took, lag_mib) = (took?, lag_max * u64::from(PAYLOAD) / MIB);
        load.stop();

        nodes.catch_up(3, 1..=LAGGING_GROUP, POLL)?;
        stop_follower(&mut nodes)?;
        nodes.fill(LAGGING_GROUP, 256, PAYLOAD)?;
        nodes.serve(&[3])?;
        nodes.catch_up(3, 1..=LOADED, POLL)?;
        let load = warm_up(&nodes)?;
        let (fetch, fetch_took) = load.measure(|| nodes.catch_up(3, LAGGING_GROUP..=LAGGING_GROUP, SLOW_POLL));
        load.stop();
        progress(format_args!(
            "run {run} of {runs}: catch-up of {lag_mib} MiB took {took:.1?}, fetch of 256 MiB {:.1?}",
            fetch_took?
        ));
        results.push([baseline, checkpoints, fetch, away, catch_up]);
    }
    let medians = |case: usize| {
        [0, 1].map(|metric| {
            let mut values: Vec<f64> = results.iter().map(|run| run[case][metric]).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        })
    };
    print_line(format_args!("{LOADED} groups, {PAYLOAD} B entries, load {load:?}; medians of {runs} runs\n"));
    print_line("                          commits/s  relative  p99 us  relative");
    let names =
        ["alone", "a checkpoint per second", "another group is fetched", "a follower is down", "a follower catches up"];
    for (case, name) in names.iter().enumerate() {
        let ([rate, p99], [base_rate, base_p99]) = (medians(case), medians(0));
        print_line(format_args!(
            "{name:<24}  {rate:>9.0}  {:>8.2}  {p99:>6.0}  {:>8.2}",
            rate / base_rate,
            p99 / base_p99
        ));
    }
    Ok(())
}

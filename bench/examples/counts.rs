//! Counts the work of a commit, which unlike its time hardly depends on the host.
//!
//! ```sh
//! cargo run --release -p synod-bench --example counts             # all counts; needs strace and valgrind
//! cargo run --release -p synod-bench --example counts -- --check  # only allocations, against their limits
//! ```
//!
//! Three nodes run in this process, and the counts cover all of them and the caller. A round's calls are made on the
//! leader's thread, so they are always batched alike. Under valgrind, the nodes use the portable driver.

use std::alloc::{GlobalAlloc, Layout};
use std::error::Error;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use mimalloc::MiMalloc;
use synod::config::{IoDriver, Member};
use synod::{Config, Handle, Node, Options, Pending};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const TIMEOUT: Duration = Duration::from_secs(120);
const PACED_ROUND: Duration = Duration::from_secs(2);
/// Printed before and after the measured rounds, for the trace of system calls.
const MARK: &str = "measured rounds";

/// Count allocations, system calls, instructions and simulated cache misses for each round, slot and entry.
#[derive(Parser)]
struct Args {
    /// Count only allocations, and fail if they exceed their limits.
    #[arg(long)]
    check: bool,
    /// Count only the units whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    #[arg(long, hide = true)]
    case: Option<usize>,
    #[arg(long, hide = true)]
    valgrind: bool,
    /// Make no calls in the measured rounds.
    #[arg(long, hide = true)]
    idle: bool,
}

/// A load whose cost for each call is dominated by one unit of work.
struct Case {
    unit: &'static str,
    /// Each shard gets `groups` groups, and `calls` calls in a round.
    shards: u64,
    groups: u64,
    calls: u64,
    rounds: u64,
    submits: bool,
    /// `None` where a round may last many ticks, whose allocations then depend on the host.
    allocations_max: Option<f64>,
}

impl Case {
    /// Valgrind runs one thread at a time, while each shard's timers keep their pace. So the cases that compare shard
    /// counts get a fixed time for each round, and the counts of an idle run of that length are subtracted.
    fn is_paced(&self) -> bool {
        self.unit.contains("shard")
    }
}

const CASES: [Case; 9] = [
    Case { unit: "round", shards: 1, groups: 1, calls: 1, rounds: 1000, submits: false, allocations_max: Some(16.0) },
    Case { unit: "slot", shards: 1, groups: 256, calls: 256, rounds: 40, submits: false, allocations_max: Some(1.5) },
    Case {
        unit: "entry by `propose`",
        shards: 1,
        groups: 1,
        calls: 1024,
        rounds: 40,
        submits: false,
        allocations_max: Some(0.09),
    },
    Case {
        unit: "entry by `submit`",
        shards: 1,
        groups: 1,
        calls: 1024,
        rounds: 40,
        submits: true,
        allocations_max: Some(0.12),
    },
    Case {
        unit: "slot by `submit`",
        shards: 1,
        groups: 256,
        calls: 256,
        rounds: 40,
        submits: true,
        allocations_max: Some(3.5),
    },
    Case {
        unit: "slot among 4,096 groups",
        shards: 1,
        groups: 4096,
        calls: 4096,
        rounds: 8,
        submits: false,
        allocations_max: None,
    },
    Case {
        unit: "such a slot by `submit`",
        shards: 1,
        groups: 4096,
        calls: 4096,
        rounds: 8,
        submits: true,
        allocations_max: None,
    },
    Case {
        unit: "entry on 1 shard",
        shards: 1,
        groups: 1,
        calls: 1024,
        rounds: 10,
        submits: true,
        allocations_max: None,
    },
    Case {
        unit: "entry on 16 shards",
        shards: 16,
        groups: 1,
        calls: 1024,
        rounds: 10,
        submits: true,
        allocations_max: None,
    },
];

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is passed to mimalloc unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the memory came from `alloc`, and so from mimalloc.
        unsafe { MiMalloc.dealloc(memory, layout) }
    }
}

fn start_nodes(case: &Case, dir: &Path, io: IoDriver) -> Result<Vec<Node>> {
    let listeners = (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
    let member = |(node, listener): (u64, TcpListener)| Ok(Member { node, address: listener.local_addr()? });
    let (members, cluster) =
        ((1..).zip(listeners).map(member).collect::<Result<Vec<_>>>()?, synod::config::new_cluster_id());
    let start = |node: u64| {
        let mut config = Config::new(cluster, node, dir.join(node.to_string()), members.clone());
        (config.groups, config.shards, config.io, config.preferred_leader) =
            (case.shards * case.groups, case.shards as usize, io, Some(1));
        (config.segment_mib, config.scrub_mib_per_second) = (16, 0);
        (config.leader_timeout_ms, config.queue_ms_max) = (10_000, 60_000);
        config.allow_tmpfs = true;
        Node::init(&config)?;
        Ok(Node::start(config, Options::default())?)
    };
    (1..=3).map(start).collect()
}

fn round_of<T, E>(
    case: &'static Case,
    leader: &Handle,
    call: fn(&Handle, u64) -> Pending<std::result::Result<T, E>>,
) -> Result<()>
where
    T: Send + 'static,
    E: Error + Send + 'static,
{
    let mut pending = Vec::new();
    for first in 1..=case.shards {
        let handle = leader.clone();
        let group = move |number| first + number % case.groups * case.shards;
        let calls = move || Vec::from_iter((0..case.calls).map(|number| call(&handle, group(number))));
        pending.push(leader.on_shard(first, move |_| calls())?);
    }
    Ok(pending.into_iter().flat_map(|calls| calls.into_iter().rev()).try_for_each(|call| call.wait().map(drop))?)
}

/// Returns the round's allocations.
fn round(case: &'static Case, leader: &Handle) -> Result<u64> {
    let before = ALLOCATIONS.load(Ordering::Relaxed);
    if case.submits {
        round_of(case, leader, |handle, group| handle.submit(group, &[7; 128], TIMEOUT))?;
    } else {
        round_of(case, leader, |handle, group| handle.propose(group, &[7; 128]))?;
    }
    Ok(ALLOCATIONS.load(Ordering::Relaxed) - before)
}

/// Tells the tools that the measured rounds begin (`on`) or end (`off`).
fn mark(state: &str, args: &Args) -> Result<()> {
    if args.case.is_none() {
        return Ok(());
    }
    println!("{MARK}");
    let arguments = [&format!("--pid={}", std::process::id()), "--max-invoke-ms=0", "instrumentation", state];
    if args.valgrind && !Command::new("vgdb").args(arguments).status()?.success() {
        return Err("vgdb has failed".into());
    }
    Ok(())
}

/// Returns the allocations for each call in the lower quartile of the rounds, which leaves out ticks and heartbeats.
fn run(case: &'static Case, args: &Args) -> Result<f64> {
    let io = if args.valgrind { IoDriver::Portable } else { IoDriver::Auto };
    let dir = tempfile::tempdir()?;
    let nodes = start_nodes(case, dir.path(), io)?;
    let (leader, begin) = (nodes[0].handle(), Instant::now());
    let leads_all = |first| leader.on_shard(first, |shard| shard.groups().all(|group| shard.epoch(group).is_some()));
    while !(1..=case.shards).all(|first| leads_all(first) == Ok(true)) {
        if begin.elapsed() > TIMEOUT {
            return Err("node 1 does not become the leader".into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    (0..case.rounds).try_for_each(|_| round(case, &leader).map(drop))?;
    mark("on", args)?;
    let mut allocations = Vec::new();
    let is_paced = case.is_paced() && args.case.is_some();
    let mut due = Instant::now();
    for number in 1..=case.rounds {
        allocations.push(if args.idle { 0 } else { round(case, &leader)? });
        due += PACED_ROUND;
        // Later rounds may make up for a slow one.
        match due.checked_duration_since(Instant::now()) {
            Some(rest) if is_paced => std::thread::sleep(rest),
            None if is_paced && number == case.rounds => return Err("this host is too slow for the pace".into()),
            _ => {}
        }
    }
    mark("off", args)?;
    allocations.sort_unstable();
    Ok(allocations[allocations.len() / 4] as f64 / (case.shards * case.calls) as f64)
}

/// Runs a case under a tool, and returns the file that the tool writes.
fn trace(tool: &str, flags: &str, case: &str, file: &str) -> Result<String> {
    let (dir, mut command) = (tempfile::tempdir()?, Command::new(tool));
    command.args(flags.split(' ')).arg(std::env::current_exe()?).args(case.split(' ')).current_dir(&dir);
    let output = command.output().map_err(|error| format!("cannot start {tool}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{tool}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(std::fs::read_to_string(dir.path().join(file))?)
}

/// The system calls, instructions and data cache misses of a case's measured rounds.
fn traced_counts(case: &str) -> Result<[u64; 3]> {
    let calls = trace("strace", "-f -o calls", case, "calls")?;
    let calls =
        calls.split(MARK).nth(1).ok_or("the trace has no mark")?.lines().filter(|line| !line.contains("resumed>"));
    let flags = "--tool=callgrind --fair-sched=yes --cache-sim=yes --LL=1048576,16,64 --callgrind-out-file=events \
                 --instr-atstart=no --vgdb-poll=100";
    let profile = trace("valgrind", flags, &format!("{case} --valgrind"), "events")?;
    let words = |key| profile.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().split_whitespace();
    let total = |event| -> Result<u64> {
        Ok(words("events:")
            .zip(words("totals:"))
            .find(|(name, _)| *name == event)
            .ok_or("callgrind's totals are missing")?
            .1
            .parse()?)
    };
    Ok([calls.count() as u64, total("Ir")?, total("DLmr")? + total("DLmw")?])
}

fn count(args: &Args) -> Result<()> {
    if let Some(number) = args.case {
        return run(CASES.get(number).ok_or("there is no such case")?, args).map(drop);
    }
    for (number, case @ Case { unit, allocations_max, .. }) in CASES.iter().enumerate() {
        if args.check && allocations_max.is_none() || !unit.contains(&args.only) {
            continue;
        }
        let allocations = run(case, args)?;
        println!("per {unit}: {allocations:.2} allocations");
        if !args.check {
            let loaded = traced_counts(&format!("--case {number}"))?;
            let idle = if case.is_paced() { traced_counts(&format!("--case {number} --idle"))? } else { [0; 3] };
            let units = (case.shards * case.calls * case.rounds) as f64;
            let [calls, instructions, misses] =
                std::array::from_fn(|kind| loaded[kind].saturating_sub(idle[kind]) as f64 / units);
            println!("  {calls:.2} system calls, {instructions:.0} instructions, {misses:.1} misses of a 1 MiB cache");
        } else if let Some(allocations_max) = allocations_max.filter(|max| allocations > *max) {
            return Err(format!("the limit is {allocations_max} allocations per {unit}").into());
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    count(&Args::parse())
        .inspect_err(|error| eprintln!("error: {error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

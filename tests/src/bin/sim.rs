//! Runs seeds through the simulator: `sim --seeds 1000`, or one again with `sim --seed 17 --print`.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use synod::simulation::marks;
use synod_sim::database::{self, Feature};
use synod_sim::pairs::Pairs;
use synod_sim::placed;
use synod_sim::schedules::failure_of;
use synod_sim::sim::plan::{FAULTS, Plan, S};
use synod_sim::sim::{kept, run, shrink, world::Report};
use tracing_subscriber::EnvFilter;

/// With `--require-marks`, the limit on seeds as a multiple of `--seeds`.
const MARKS_WITHIN: u64 = 10;
/// The seeds between two lines of progress in a file.
const PROGRESS_SEEDS: u64 = 500;

/// Simulates clusters and checks their invariants. Each seed generates a cluster, a workload and a mix of faults. A
/// failing seed is shrunk and printed as a command that replays it.
#[derive(Parser)]
struct Args {
    /// How many seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Run seeds for this long instead.
    #[arg(long, conflicts_with_all = ["seeds", "seed", "plan", "require_marks"])]
    seconds: Option<u64>,
    /// Append the plan of each failing seed to this file, in the format of `tests/seeds.txt`.
    #[arg(long, value_name = "FILE")]
    failures: Option<PathBuf>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Run only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "from", "plan"])]
    seed: Option<u64>,
    /// Run only this plan: the line that a failure prints, or a line of `tests/seeds.txt`.
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    plan: Option<Plan>,
    /// With --seed or --plan: print the plan and all events except turns, ticks and client steps.
    #[arg(long)]
    print: bool,
    /// Fault kinds to disable.
    #[arg(long, value_delimiter = ',', value_parser = clap::builder::PossibleValuesParser::new(FAULTS))]
    without: Vec<String>,
    /// Change the nodes' shard counts in every plan that has up to five nodes, not just in one of ten.
    #[arg(long, conflicts_with_all = ["plan", "placement", "database"])]
    reshard: bool,
    /// Run only plans with full disks, half of them with a small WAL.
    #[arg(long, conflicts_with_all = ["plan", "placement", "database", "copies", "require_marks"])]
    space: bool,
    /// Simulate clusters of 3 to 12 nodes whose replicas move between nodes.
    #[arg(long, conflicts_with_all = ["plan", "print", "without", "require_marks"])]
    placement: bool,
    /// Simulate records that rot, also on all replicas, while replicas are replaced, moved, drained and migrated.
    #[arg(long, conflicts_with_all = ["plan", "print", "without", "require_marks", "reshard", "placement", "database"])]
    copies: bool,
    /// Simulate a partitioned database, whose groups have state machines and are dropped and re-created. With --seed,
    /// `RUST_LOG=debug` shows the calls and the nodes' logs.
    #[arg(long, conflicts_with_all = ["plan", "print", "without", "placement"])]
    database: bool,
    /// Print a node's load in a cluster of NODES nodes and GROUPS groups, with ENTRIES entries per group every 5 ms.
    #[arg(long, exclusive = true, num_args = 3, value_names = ["NODES", "GROUPS", "ENTRIES"], action = clap::ArgAction::Set)]
    cost: Vec<usize>,
    /// Threads; by default one per core.
    #[arg(long)]
    threads: Option<usize>,
    /// Run more seeds until every coverage mark (a rare branch in the product) is hit. Fail if ten times --seeds is not
    /// enough. With --database: until all pairs of features have met that can.
    #[arg(long)]
    require_marks: bool,
    /// Determinism check: run one seed in this many twice, and require identical events.
    #[arg(long, default_value_t = 100)]
    twice_every: u64,
}

impl Args {
    /// Whether a seed is beyond the requested count or duration.
    fn is_done(&self, seed: u64, began: Instant) -> bool {
        self.seconds.map_or(seed >= self.from + self.seeds, |seconds| began.elapsed().as_secs() >= seconds)
    }

    /// Records a failure at once, so that an interrupted run loses none.
    fn record(&self, lines: &str) {
        let Some(path) = &self.failures else { return };
        let file = std::fs::File::options().create(true).append(true).open(path);
        if let Err(error) = file.and_then(|mut file| file.write_all(format!("{lines}\n").as_bytes())) {
            eprintln!("{}: {error}\n{lines}", path.display());
        }
    }

    fn on_each_thread(&self, work: impl Fn() + Sync) {
        let threads = self.threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |n| n.get()));
        std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(&work))));
    }

    fn plan(&self, seed: u64) -> Plan {
        let mut plan = if self.space { Plan::draw_short_of_space(seed) } else { Plan::draw(seed) };
        if self.reshard {
            plan = plan.with_resharding(1);
        }
        for fault in &self.without {
            *plan.mean_ns(fault).expect("one of the possible values") = 0;
        }
        plan
    }
}

#[derive(Default)]
struct Sum {
    seeds: u64,
    events: u64,
    simulated_ns: u64,
    committed: u64,
    marks: BTreeMap<&'static str, (u64, u64)>,
    peaks: BTreeMap<&'static str, (u64, u64)>,
    failures: Vec<(u64, String)>,
    pairs: Pairs,
}

impl Sum {
    fn add(&mut self, seed: u64, result: Result<Report, String>) {
        self.seeds += 1;
        match result {
            Ok(report) => {
                self.events += report.events;
                self.simulated_ns += report.simulated_ns;
                self.committed += report.committed;
                for (mark, count) in report.marks {
                    let (all, seeds) = self.marks.entry(mark).or_default();
                    (*all, *seeds) = (*all + count, *seeds + 1);
                }
                for (name, (peak, max)) in report.peaks {
                    let (most, bound) = self.peaks.entry(name).or_default();
                    (*most, *bound) = ((*most).max(peak), (*bound).max(max));
                }
            }
            Err(failure) => self.failures.push((seed, failure)),
        }
    }
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args = Args::parse();
    if let [nodes, groups, entries] = args.cost[..] {
        println!("{:?}", placed::cost(nodes.max(3), groups as u64, entries));
        return ExitCode::SUCCESS;
    }
    if args.database {
        return database(&args);
    }
    if args.placement {
        return run_mode(&args, "placement", placed::run);
    }
    if args.copies {
        return run_mode(&args, "copies", placed::copies::run);
    }
    match args.plan.clone().or_else(|| args.seed.map(|seed| args.plan(seed))) {
        Some(plan) => one(&args, &plan),
        None => many(&args),
    }
}

/// Only for single runs: among many seeds, the errors that the faults provoke would bury the failures.
fn show_logs() {
    tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env()).without_time().with_ansi(false).init();
}

/// Runs the seeds of a mode whose runs panic if they fail.
fn run_mode(args: &Args, flag: &str, run: fn(u64) -> placed::Counts) -> ExitCode {
    if args.seed.is_some() {
        show_logs();
    }
    let (began, next) = (Instant::now(), AtomicU64::new(args.seed.unwrap_or(args.from)));
    let (sum, counts) = (Mutex::new(Sum::default()), Mutex::new(placed::Counts::new()));
    let is_wanted = |seed: &u64| args.seed.map_or(!args.is_done(*seed, began), |only| *seed == only);
    args.on_each_thread(|| {
        for seed in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(is_wanted) {
            let result = failure_of(|| run(seed));
            let (mut sum, mut counts) =
                (sum.lock().expect("no holder panics"), counts.lock().expect("no holder panics"));
            sum.seeds += 1;
            match result {
                Ok(more) => more.into_iter().for_each(|(what, count)| *counts.entry(what).or_default() += count),
                Err(failure) => {
                    println!("it fails: sim --{flag} --seed {seed}");
                    args.record(&format!("# sim --{flag} --seed {seed}"));
                    sum.failures.push((seed, failure));
                }
            }
            progress(&sum, args, began);
        }
    });
    let sum = sum.into_inner().expect("no holder panics");
    for (what, count) in counts.into_inner().expect("no holder panics") {
        println!("  {what:<32} {count:>10}");
    }
    println!("{} of {} seeds fail, in {:.1} s", sum.failures.len(), sum.seeds, began.elapsed().as_secs_f64());
    if sum.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_pairs(never_met: &[(&str, &str)]) {
    let pairs = Vec::from_iter(never_met.iter().map(|(one, other)| format!("{one} + {other}")));
    println!("{} pairs never met in a run: {}", pairs.len(), pairs.join(", "));
}

fn database(args: &Args) -> ExitCode {
    if let Some(seed) = args.seed {
        show_logs();
        println!("{:?}", database::run(seed));
        return ExitCode::SUCCESS;
    }
    std::panic::set_hook(Box::new(|_| {}));
    let names = |features: &[Feature]| Vec::from_iter(features.iter().map(|feature| feature.name()));
    let (began, next, sum) = (Instant::now(), AtomicU64::new(args.from), Mutex::new(Sum::default()));
    let sum = || sum.lock().expect("no holder panics");
    let never_met = || sum().pairs.never_met(&names(Feature::ALL));
    let lacks_pairs = || args.require_marks && never_met().len() > database::EXCLUSIONS.len();
    let is_wanted =
        |seed: &u64| !args.is_done(*seed, began) || *seed < args.from + args.seeds * MARKS_WITHIN && lacks_pairs();
    let work = || {
        for seed in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(is_wanted) {
            let result = failure_of(|| {
                let report = database::run(seed);
                assert!(!seed.is_multiple_of(args.twice_every) || report == database::run(seed), "a replay differs");
                report
            });
            let mut sum = sum();
            sum.seeds += 1;
            match result {
                Ok(report) => {
                    sum.pairs.add(&names(&report.features));
                    sum.events += report.events;
                    sum.committed += report.rows;
                    sum.simulated_ns += report.simulated_ns;
                }
                Err(failure) => {
                    let line =
                        format!("sim --database --seed {seed} fails: {}", failure.lines().next().unwrap_or_default());
                    println!("{line}");
                    args.record(&format!("# {line}"));
                    sum.failures.push((seed, failure));
                }
            }
            progress(&sum, args, began);
        }
    };
    args.on_each_thread(work);
    print_totals(&sum(), began.elapsed());
    print_pairs(&never_met());
    let failures = sum().failures.len();
    println!("{failures} seeds fail");
    if failures > 0 || lacks_pairs() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn one(args: &Args, plan: &Plan) -> ExitCode {
    if args.print {
        println!("{plan:#?}");
        // Shows the nodes' logs, filtered by `RUST_LOG`.
        show_logs();
    }
    match run(plan, args.print) {
        Ok(report) => {
            println!("{report:#?}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("it fails: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn many(args: &Args) -> ExitCode {
    // Panics are failures of seeds, and are reported at the end.
    std::panic::set_hook(Box::new(|_| {}));
    let began = Instant::now();
    let again: Vec<_> =
        kept().into_iter().filter_map(|plan| run(&plan, false).err().map(|failure| (plan, failure))).collect();
    for (plan, failure) in &again {
        println!("a plan that failed before fails again: {failure}\n  sim --print --plan '{plan}'");
    }
    let (next, sum) = (AtomicU64::new(args.from), Mutex::new(Sum::default()));
    args.on_each_thread(|| work(args, &next, &sum, began));
    let sum = sum.into_inner().expect("no holder panics");
    let told = report_results(args, &sum, began.elapsed());
    if again.is_empty() { told } else { ExitCode::FAILURE }
}

fn work(args: &Args, next: &AtomicU64, sum: &Mutex<Sum>, began: Instant) {
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if args.is_done(seed, began) {
            let goes_on = args.require_marks && seed < args.from + args.seeds.saturating_mul(MARKS_WITHIN);
            if !goes_on || marks().iter().all(|(_, hits)| *hits > 0) {
                return;
            }
        }
        let mut plan = args.plan(seed);
        let mut result = run(&plan, false);
        if seed.is_multiple_of(args.twice_every)
            && let Ok(report) = &result
            && run(&plan, false).as_ref() != Ok(report)
        {
            result = Err("it does not happen again event by event: something but the seed decides".into());
        }
        if let Err(failure) = &result {
            args.record(&format!("# {}\n{plan}", failure.replace('\n', " ")));
        }
        let mut sum = sum.lock().expect("no holder panics");
        sum.pairs
            .add(&Vec::from_iter(FAULTS.into_iter().filter(|fault| plan.mean_ns(fault).is_some_and(|ns| *ns > 0))));
        sum.add(seed, result);
        progress(&sum, args, began);
    }
}

fn progress(sum: &Sum, args: &Args, began: Instant) {
    let is_terminal = std::io::stderr().is_terminal();
    if !is_terminal && !sum.seeds.is_multiple_of(PROGRESS_SEEDS) {
        return;
    }
    let (start, end) = if is_terminal { ('\r', ' ') } else { (' ', '\n') };
    let goal = args.seconds.map_or(format!("of {} seeds", args.seeds), |_| "seeds".into());
    let rate = sum.seeds as f64 / began.elapsed().as_secs_f64();
    eprint!("{start}{} {goal}, {rate:.1} a second, {} failures{end}", sum.seeds, sum.failures.len());
    let _ = std::io::stderr().flush();
}

fn print_totals(sum: &Sum, took: Duration) {
    if std::io::stderr().is_terminal() {
        eprintln!();
    }
    println!(
        "{} seeds, {} events, {:.2} simulated hours, {} entries committed, in {:.1} s",
        sum.seeds,
        sum.events,
        sum.simulated_ns as f64 / (3600 * S) as f64,
        sum.committed,
        took.as_secs_f64()
    );
}

fn report_results(args: &Args, sum: &Sum, took: Duration) -> ExitCode {
    print_totals(sum, took);
    println!("what happened:");
    for (mark, (count, seeds)) in &sum.marks {
        println!("  {mark:<32} {count:>10} in {seeds} seeds");
    }
    println!("the fullest queues, and their bounds:");
    for (name, (peak, max)) in &sum.peaks {
        println!("  {name:<32} {peak:>10} of {max}");
    }
    println!("rare branches, how often they were taken:");
    let marks = marks();
    let row = |row: &[(String, u64)]| {
        row.iter().map(|(mark, hits)| format!("{mark:<32} {hits:>10}")).collect::<Vec<_>>().join("    ")
    };
    marks.chunks(2).for_each(|pair| println!("  {}", row(pair)));
    let never: Vec<&str> = marks.iter().filter(|(_, hits)| *hits == 0).map(|(mark, _)| mark.as_str()).collect();
    if !never.is_empty() {
        println!("never taken: {}", never.join(", "));
    }
    print_pairs(&sum.pairs.never_met(&FAULTS));
    let mut failures: Vec<_> = sum.failures.iter().collect();
    failures.sort_unstable();
    for (seed, failure) in failures.iter().take(5) {
        let (smaller, failure) = shrink(&args.plan(*seed), failure.clone());
        println!("seed {seed} fails: {failure}");
        println!("  cargo run --release -p synod-sim --bin sim -- --print --plan '{smaller}'");
    }
    if !failures.is_empty() {
        println!("{} seeds fail", failures.len());
        return ExitCode::FAILURE;
    }
    if args.require_marks && !never.is_empty() {
        println!("{} rare branches were never taken: draw plans that get there", never.len());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

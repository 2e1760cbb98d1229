//! Mutation testing: enables each planted bug in turn, and fails if no schedule or seed catches it.
//!
//! Built from the workspace, the program writes the planted copy, and runs itself from there.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
use synod_sim::bugs::{self, plant};
use synod_sim::database;
use synod_sim::placed::copies;
use synod_sim::schedules::{self, Schedule};
use synod_sim::sim::plan::Plan;
use synod_sim::sim::run;

/// Tests the simulator itself: enables planted bugs one at a time, and counts the seeds needed to catch each.
#[derive(Parser)]
struct Args {
    /// Seeds to try for each bug.
    #[arg(long, default_value_t = 2000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Test only the bugs whose names contain this text. `none` runs the seeds without a bug, and all must pass.
    #[arg(long, default_value = "")]
    only: String,
    /// Save the seeds that caught bugs in `tests/planted-seeds.txt`; the next run tries them first.
    #[arg(long)]
    remember: bool,
}

/// Runs a schedule with or without a bug, and returns why it failed, if it did.
fn failure_of(schedule: &Schedule, bug: Option<&str>) -> Option<String> {
    plant(bug);
    let failed = schedules::failure_of(schedule.run).err();
    plant(None);
    failed
}

/// Reports and counts the schedules that fail even without a bug: their failures would prove nothing.
fn unsound(schedules: &[&Schedule]) -> usize {
    let unsound = schedules.iter().filter_map(|schedule| Some((schedule.name, failure_of(schedule, None)?)));
    unsound.inspect(|(name, failure)| println!("the schedule {name} fails without a bug: {failure}")).count()
}

/// The seeds that caught the bugs last time. They are tried first, but any change to the engine may make them miss.
const REMEMBERED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/planted-seeds.txt");

/// Seeds by the names of the bugs.
fn remembered() -> BTreeMap<String, u64> {
    let text = std::fs::read_to_string(REMEMBERED).unwrap_or_default();
    let of = |line: &str| line.split_once(' ').and_then(|(bug, seed)| Some((bug.to_owned(), seed.parse().ok()?)));
    text.lines().filter_map(of).collect()
}

/// Runs a seed of the simulator that reaches the bug.
fn run_seed(bug: Option<&str>, seed: u64) -> Result<(), String> {
    if bug.is_some_and(|bug| database::BUGS.contains(&bug)) {
        schedules::failure_of(|| drop(database::run(seed)))
    } else if bug.is_some_and(|bug| copies::BUGS.contains(&bug)) {
        schedules::failure_of(|| drop(copies::run(seed)))
    } else {
        run(&Plan::draw_rough(seed), false).map(drop)
    }
}

/// How a bug is caught.
enum Caught {
    /// By these schedules.
    BySchedules(Vec<&'static str>),
    /// By this seed, with this failure.
    BySeed(u64, String),
    /// Not at all, or not by this schedule, which claims to catch it.
    Not(Option<&'static str>),
}

/// Bugs that take exact timing must be caught by every schedule written for them, the others by seeds.
fn catch(args: &Args, bug: &str, remembered: Option<u64>) -> Caught {
    let mut shown_by = Vec::new();
    for schedule in schedules::all().filter(|schedule| schedule.shows.contains(&bug)) {
        if failure_of(schedule, Some(bug)).is_none() {
            return Caught::Not(Some(schedule.name));
        }
        shown_by.push(schedule.name);
    }
    if !shown_by.is_empty() && !copies::BUGS.contains(&bug) && !database::BUGS.contains(&bug) {
        return Caught::BySchedules(shown_by);
    }
    if let Some(seed) = remembered {
        plant(Some(bug));
        if let Err(failure) = run_seed(Some(bug), seed) {
            return Caught::BySeed(seed, failure);
        }
    }
    match hunt(args, Some(bug)) {
        Some((seed, failure)) => Caught::BySeed(seed, failure),
        None => Caught::Not(None),
    }
}

/// Builds the planted copy, and runs this program from it with the same arguments. Returns whether that succeeded.
fn run_in_copy(args: &Args) -> Result<bool, String> {
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| bugs::workspace().join("target"), PathBuf::from);
    let dir = std::path::absolute(target.join("planted")).map_err(|error| error.to_string())?;
    bugs::copy::write(&dir)?;
    println!("building the copy with the bugs in {}", dir.display());
    let status = Command::new("cargo")
        .args(["run", "--locked", "--quiet", "-p", "synod-sim", "--bin", "planted", "--"])
        .args(env::args_os().skip(1))
        .current_dir(&dir)
        .env("CARGO_TARGET_DIR", dir.join("target"))
        .status()
        .map_err(|error| format!("cannot run cargo: {error}"))?;
    if args.remember {
        std::fs::copy(dir.join("tests/planted-seeds.txt"), REMEMBERED)
            .map_err(|error| format!("{REMEMBERED}: {error}"))?;
    }
    Ok(status.success())
}

fn main() -> ExitCode {
    let args = Args::parse();
    if bugs::are_built_in() {
        return catch_all(&args);
    }
    match run_in_copy(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn catch_all(args: &Args) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let began = Instant::now();
    let without_bugs = args.only == "none";
    let bugs = bugs::all().iter().filter(|(name, _)| name.contains(&args.only));
    let needed = |of: &&Schedule| without_bugs || of.shows.iter().any(|bug| bug.contains(&args.only));
    let schedules: Vec<&Schedule> = schedules::all().filter(needed).collect();
    if unsound(&schedules) > 0 {
        return ExitCode::FAILURE;
    }
    println!("{} schedules hold without a bug, in {:.1} s", schedules.len(), began.elapsed().as_secs_f64());
    if without_bugs {
        return match hunt(args, None) {
            Some((seed, failure)) => {
                println!("seed {seed} fails without a bug: {failure}\n  sim --plan '{}'", Plan::draw_rough(seed));
                ExitCode::FAILURE
            }
            None => ExitCode::SUCCESS,
        };
    }
    let (mut by_schedule, mut escaped, mut needed) = (0, 0, Vec::new());
    let mut remembered = remembered();
    println!("{:<30} {:>6}  caught by", "bug", "seed");
    for (name, bug) in bugs {
        let (seed, how) = match catch(args, name, remembered.get(name).copied()) {
            Caught::BySchedules(names) => {
                by_schedule += 1;
                ("-".to_owned(), format!("the schedule {}", names.join(", ")))
            }
            Caught::BySeed(seed, failure) => {
                needed.push(seed);
                remembered.insert(name.clone(), seed);
                (seed.to_string(), failure.chars().take(140).collect())
            }
            Caught::Not(schedule) => {
                escaped += 1;
                let by = schedule.map_or(String::new(), |name| format!(" by the schedule {name}"));
                ("-".to_owned(), format!("NOT caught{by}: {}", bug.about))
            }
        };
        println!("{name:<30} {seed:>6}  {how}");
    }
    let lines: String = remembered.iter().map(|(bug, seed)| format!("{bug} {seed}\n")).collect();
    if args.remember
        && let Err(error) = std::fs::write(REMEMBERED, lines)
    {
        eprintln!("{REMEMBERED}: {error}");
        return ExitCode::FAILURE;
    }
    needed.sort_unstable();
    let median = needed.get(needed.len() / 2).copied().unwrap_or(0);
    let (last, took) = (needed.last().copied().unwrap_or(0), began.elapsed().as_secs_f64());
    println!(
        "{} bugs caught, {escaped} not; {} by seed {median} in the median and {last} at the latest, {by_schedule} by \
         schedules; in {took:.1} s",
        needed.len() + by_schedule,
        needed.len()
    );
    if escaped == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The first seed that catches a bug, and its failure.
fn hunt(args: &Args, bug: Option<&str>) -> Option<(u64, String)> {
    plant(bug);
    let next = AtomicU64::new(args.from);
    let caught: Mutex<Option<(u64, String)>> = Mutex::new(None);
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while caught.lock().expect("no holder panics").is_none() {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= args.from + args.seeds {
                        return;
                    }
                    if let Err(failure) = run_seed(bug, seed) {
                        caught.lock().expect("no holder panics").get_or_insert((seed, failure));
                    }
                }
            });
        }
    });
    caught.into_inner().expect("no holder panics")
}

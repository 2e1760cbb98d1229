//! Measures Synod and its peers in turn, and rewrites the tables and the plot of `docs/performance.md`.

mod conditions;
mod page;
mod plan;
mod plot;
mod results;
mod run;
mod table;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Parser, value_parser};

use crate::conditions::Conditions;
use crate::results::Results;
use crate::run::{Run, Runner};
use crate::table::{Table, rounded};

/// The name of the plot for `--only`.
const PLOT: &str = "plot";
/// The name of the block that describes the series.
const CONDITIONS: &str = "conditions";

/// Measure Synod and its peers in turn, and rewrite the tables and the plot of docs/performance.md
///
/// Each round measures every figure once, and the page gets the medians. Results are saved as they come: the same
/// command resumes an interrupted series, and a higher --rounds extends it. Default paths are in the repository.
#[derive(Parser)]
#[command(name = "bench/peers/run", bin_name = "bench/peers/run")]
struct Args {
    /// How often to measure each figure
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long each run measures
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    seconds: f64,
    /// How long the load runs before each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 0.4, value_parser = seconds)]
    warmup: f64,
    /// Measure and rewrite only these tables, or the plot
    #[arg(long, value_name = "TABLE", value_delimiter = ',', value_parser = names())]
    only: Vec<String>,
    /// Discard the saved results, and start a new series
    #[arg(long, conflicts_with = "redraw")]
    fresh: bool,
    /// Build and measure nothing: only rewrite the page and the plot from the saved results
    #[arg(long)]
    redraw: bool,
    /// Use this synod-bench instead of building one
    #[arg(long, value_name = "FILE")]
    synod_bench: Option<PathBuf>,
    /// The bare loop that goes with --synod-bench [default: examples/floor or floor beside it]
    #[arg(long, value_name = "FILE", requires = "synod_bench")]
    floor: Option<PathBuf>,
    /// The commit from which --synod-bench was built [default: the repository's]
    #[arg(long, requires = "synod_bench")]
    commit: Option<String>,
    /// The page whose blocks are rewritten [default: docs/performance.md, and the README's table]
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Where to write the plot [default: docs/latency.svg]
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Where to save the raw results [default: bench/peers/target/results.jsonl]
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// A directory on the disk to measure [default: bench/peers/target]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The repository, which the script passes.
    #[arg(long, default_value = ".", hide = true)]
    root: PathBuf,
}

fn seconds(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|seconds| (0.05..=3600.0).contains(seconds)).ok_or("expected a number from 0.05 to 3600")
}

fn names() -> PossibleValuesParser {
    plan::tables().iter().map(|table| table.name).chain([PLOT]).into()
}

impl Args {
    fn selects(&self, name: &str) -> bool {
        self.only.is_empty() && (name != plan::HEADLINE || self.page.is_none())
            || self.only.iter().any(|only| only == name)
    }

    fn path(&self, given: &Option<PathBuf>, default: &str) -> PathBuf {
        given.clone().unwrap_or_else(|| self.root.join(default))
    }

    fn runner(&self) -> Result<Runner> {
        let synod_bench = match &self.synod_bench {
            Some(path) => path.canonicalize().with_context(|| format!("cannot find {}", path.display()))?,
            None => build_synod(&self.root)?,
        };
        let example = Some(synod_bench.with_file_name("examples/floor")).filter(|path| path.exists());
        let floor = self.floor.clone().or(example).unwrap_or_else(|| synod_bench.with_file_name("floor"));
        let (floor, harnesses) = (std::path::absolute(floor)?, std::env::current_exe()?.with_file_name(""));
        Ok(Runner { synod_bench, floor, harnesses, seconds: self.seconds, warmup: self.warmup })
    }
}

/// Builds `synod-bench` and the bare loop, and returns the path of the first.
fn build_synod(root: &Path) -> Result<PathBuf> {
    // Separately, or the example's dependencies would compile the simulator's counters into the benchmark.
    for target in ["--example=floor", "--bin=synod-bench"] {
        let arguments = "build --release --locked --target-dir target -p synod-bench".split(' ').chain([target]);
        let status = Command::new("cargo").args(arguments).current_dir(root).status();
        ensure!(status.context("cannot start cargo")?.success(), "cannot build synod-bench");
    }
    Ok(root.join("target/release/synod-bench"))
}

/// Measures the runs that `results` lacks. A failed run is reported and skipped; returns how many failed.
fn measure(args: &Args, tables: &[Table], results_path: &Path) -> Result<(Results, usize)> {
    let (runner, dir) = (args.runner()?, args.path(&args.dir, "bench/peers/target"));
    ensure!(dir.is_dir(), "{} is not a directory", dir.display());
    let conditions = Conditions::current(&runner, &args.root, &dir, args.commit.clone())?;
    let saved = if args.fresh { None } else { Results::read(results_path)? };
    let mut results = match saved {
        Some(results) => {
            let context = || format!("cannot resume the series in {} (--fresh discards it)", results_path.display());
            results.conditions.admit(&conditions).with_context(context).map(|()| results)?
        }
        None => Results::create(results_path, conditions)?,
    };

    let in_tables: BTreeSet<Run> = tables.iter().flat_map(Table::runs).cloned().collect();
    let curves = plan::CURVES.into_iter().filter(|_| args.selects(PLOT)).flat_map(plan::curve);
    let mut runs = Vec::from_iter(&in_tables | &curves.collect());
    let mut failures = 0;
    for round in 1..=args.rounds {
        for (index, run) in runs.iter().enumerate() {
            let saturated = |lower: Run| results.get(round, &lower).is_some_and(|got| plot::is_saturated(&lower, &got));
            let line = plan::CURVES.into_iter().find(|line| plan::curve(*line).any(|point| point == *run));
            let beyond_curve = line.into_iter().flat_map(plan::curve).take_while(|lower| lower != run).any(saturated);
            if results.get(round, run).is_some() || (beyond_curve && !in_tables.contains(run)) {
                continue;
            }
            eprint!("round {round}/{}, run {}/{}: {run}: ", args.rounds, index + 1, runs.len());
            let start = Instant::now();
            match runner.measure(run, &dir) {
                Ok(figures) => {
                    let [rate, p50] = [figures.entries_per_second, figures.p50_us].map(|value| rounded(value, 3));
                    eprintln!("{rate} entries/s, p50 {p50} us ({:.1} s)", start.elapsed().as_secs_f64());
                    results.add(results_path, round, run, figures)?;
                }
                Err(error) => {
                    eprintln!("failed: {error:#}");
                    failures += 1;
                }
            }
        }
        // No program always runs first, or always after the same other one.
        runs.chunk_by_mut(|a, b| a.load == b.load).for_each(<[Run]>::reverse);
    }
    Ok((results, failures))
}

/// The page at `path`, with new contents in the named blocks.
fn rewritten<'a>(path: &Path, blocks: impl IntoIterator<Item = (&'a str, String)>) -> Result<String> {
    let page = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let page = blocks.into_iter().try_fold(page, |page, (name, content)| page::rewrite(&page, name, &content));
    page.with_context(|| format!("cannot rewrite {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    eprintln!("wrote {}", path.display());
    Ok(())
}

fn series(args: &Args) -> Result<()> {
    let tables: Vec<_> = plan::tables().into_iter().filter(|table| args.selects(table.name)).collect();
    let page = args.path(&args.page, "docs/performance.md");
    let results_path = args.path(&args.results, "bench/peers/target/results.jsonl");
    // A missing marker must show before the measurements, not after them.
    let readme = args.root.join("README.md");
    for name in tables.iter().map(|table| table.name).chain([CONDITIONS]) {
        rewritten(if name == plan::HEADLINE { &readme } else { &page }, [(name, String::new())])?;
    }

    let (results, failures) = if args.redraw {
        (Results::read(&results_path)?.with_context(|| format!("{} does not exist", results_path.display()))?, 0)
    } else {
        measure(args, &tables, &results_path)?
    };

    let (mut blocks, mut incomplete, mut counts) = (Vec::new(), Vec::new(), BTreeSet::new());
    for table in &tables {
        match table.markdown(&results) {
            Some(text) if table.name == plan::HEADLINE => write(&readme, &rewritten(&readme, [(table.name, text)])?)?,
            Some(text) => {
                blocks.push((table.name, text));
                counts.extend(table.runs().map(|run| results.count(run)));
            }
            None => incomplete.push(table.name),
        }
    }
    if args.selects(PLOT) {
        match plot::svg(&results) {
            Some(svg) => write(&args.path(&args.plot, "docs/latency.svg"), &svg)?,
            None => incomplete.push(PLOT),
        }
    }
    if let Some((fewest, most)) = counts.first().zip(counts.last()) {
        blocks.push((CONDITIONS, results.conditions.markdown(*fewest, *most)));
        write(&page, &rewritten(&page, blocks)?)?;
    }
    ensure!(incomplete.is_empty(), "not rewritten, because runs are missing: {}", incomplete.join(", "));
    ensure!(failures == 0, "{failures} of the runs failed; the same command repeats them");
    Ok(())
}

fn main() -> ExitCode {
    match series(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

//! Measures Synod and its peers in turn, and rewrites the tables and the plot of `docs/performance.md`.

mod cluster;
mod conditions;
mod disk;
mod figures;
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
use crate::figures::{P50, RATE};
use crate::plot::Point;
use crate::results::Results;
use crate::run::{Run, Runner};
use crate::table::{Table, rounded};

/// The name of the block that describes the series.
const CONDITIONS: &str = "conditions";
/// The tables of `docs/internals/measurements.md`.
const FURTHER: [&str; 7] = ["bandwidth", "volumes", "overload", "neighbours", "shards", "options", "compression"];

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
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    seconds: f64,
    /// How long the load runs before each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 0.4, value_parser = seconds)]
    warmup: f64,
    /// Measure only these tables, and print them instead: all figures of the page must come from one series
    #[arg(long, value_name = "TABLE", value_delimiter = ',', value_parser = names())]
    only: Vec<String>,
    /// Discard the saved results, and start a new series
    #[arg(long, conflicts_with = "redraw")]
    fresh: bool,
    /// Build and measure nothing: only rewrite the page and the plot from the saved results
    #[arg(long)]
    redraw: bool,
    /// Use this synod-bench, and the synod beside it, instead of building them
    #[arg(long, value_name = "FILE")]
    synod_bench: Option<PathBuf>,
    /// The commit from which --synod-bench was built [default: the repository's]
    #[arg(long, requires = "synod_bench")]
    commit: Option<String>,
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
    plan::tables().iter().map(|table| table.name).collect::<Vec<_>>().into()
}

impl Args {
    fn path(&self, given: &Option<PathBuf>, default: &str) -> PathBuf {
        given.clone().unwrap_or_else(|| self.root.join(default))
    }

    fn runner(&self) -> Result<Runner> {
        let synod_bench = match &self.synod_bench {
            Some(path) => path.canonicalize().with_context(|| format!("cannot find {}", path.display()))?,
            None => build_synod(&self.root)?,
        };
        let (synod, harnesses) = (synod_bench.with_file_name("synod"), std::env::current_exe()?.with_file_name(""));
        Ok(Runner { synod_bench, synod, harnesses, seconds: self.seconds, warmup: self.warmup })
    }
}

/// Builds `synod-bench` and `synod`, and returns the path of the first.
fn build_synod(root: &Path) -> Result<PathBuf> {
    let arguments = "build --release --locked --target-dir target -p synod-bench -p synod-tools --bins".split(' ');
    let status = Command::new("cargo").args(arguments).current_dir(root).status();
    ensure!(status.context("cannot start cargo")?.success(), "cannot build Synod");
    Ok(root.join("target/release/synod-bench").canonicalize()?)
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
    let curves = plan::CURVES.into_iter().filter(|_| args.only.is_empty()).flat_map(plan::curve);
    let mut runs = Vec::from_iter(&in_tables | &curves.collect());
    let mut failures = 0;
    for round in 1..=args.rounds {
        for (index, run) in runs.iter().enumerate() {
            let saturated = |lower: Run| {
                Point::new(|name| results.get(round, &lower)?.get(name).copied())
                    .is_some_and(|got| got.is_saturated(&lower))
            };
            let line = plan::CURVES.into_iter().find(|line| plan::curve(*line).any(|point| point == *run));
            let beyond_curve = line.into_iter().flat_map(plan::curve).take_while(|lower| lower != run).any(saturated);
            if results.get(round, run).is_some() || (beyond_curve && !in_tables.contains(run)) {
                continue;
            }
            eprint!("round {round}/{}, run {}/{}: {run}: ", args.rounds, index + 1, runs.len());
            let start = Instant::now();
            match runner.measure(run, &dir) {
                Ok(figures) => {
                    let is_shown = |name: &str| [RATE, P50].contains(&name) || !figures.contains_key(RATE);
                    for (name, value) in figures.iter().filter(|(name, _)| is_shown(name)) {
                        eprint!("{name} {}, ", rounded(*value, 3));
                    }
                    eprintln!("in {:.1} s", start.elapsed().as_secs_f64());
                    results.add(results_path, round, run, figures)?;
                }
                Err(error) => {
                    eprintln!("failed: {error:#}");
                    failures += 1;
                }
            }
        }
        // No program always runs first, or always after the same other one.
        runs.chunk_by_mut(|a, b| a.load() == b.load()).for_each(<[Run]>::reverse);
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

/// The README and the two pages, with the given content in the block of each table, and in that of the conditions.
fn pages(
    root: &Path,
    tables: &[Table],
    content: impl Fn(Option<&Table>) -> Result<String>,
) -> Result<[(PathBuf, String); 3]> {
    let blocks = tables.iter().map(|table| Ok((table.name, content(Some(table))?))).collect::<Result<Vec<_>>>()?;
    let (headline, others): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|(name, _)| *name == plan::HEADLINE);
    let (further, mut others): (Vec<_>, Vec<_>) = others.into_iter().partition(|(name, _)| FURTHER.contains(name));
    others.push((CONDITIONS, content(None)?));
    let page = |name, blocks| rewritten(&root.join(name), blocks).map(|text| (root.join(name), text));
    Ok([
        page("README.md", headline)?,
        page("docs/performance.md", others)?,
        page("docs/internals/measurements.md", further)?,
    ])
}

fn series(args: &Args) -> Result<()> {
    let mut tables = plan::tables();
    tables.retain(|table| args.only.is_empty() || args.only.iter().any(|name| name == table.name));
    let results_path = args.path(&args.results, "bench/peers/target/results.jsonl");
    // A missing marker must show before the measurements, not after them.
    pages(&args.root, &tables, |_| Ok(String::new()))?;

    let (results, failures) = if args.redraw {
        (Results::read(&results_path)?.with_context(|| format!("{} does not exist", results_path.display()))?, 0)
    } else {
        measure(args, &tables, &results_path)?
    };
    ensure!(failures == 0, "{failures} of the runs failed; the same command repeats them");

    let counts = || tables.iter().flat_map(Table::runs).map(|run| results.count(run));
    let content = |table: Option<&Table>| match table {
        Some(table) => table.markdown(&results).with_context(|| format!("the table {} lacks runs", table.name)),
        None => Ok(results.conditions.markdown(counts().min().unwrap_or(0), counts().max().unwrap_or(0))),
    };
    if !args.only.is_empty() {
        return tables
            .iter()
            .map(Some)
            .chain([None])
            .try_for_each(|table| content(table).map(|text| println!("{text}")));
    }
    // Nothing is written unless all is complete, so that the pages never mix two series.
    let plot = (args.root.join("docs/latency.svg"), plot::svg(&results).context("the plot lacks runs")?);
    pages(&args.root, &tables, content)?.iter().chain([&plot]).try_for_each(|(path, text)| write(path, text))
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

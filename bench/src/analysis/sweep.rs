//! `synod-bench sweep`: a series of runs, each a child process that runs `local` or `run`.
//!
//! Invariant: the results are written after every step, so finished steps survive any end of the sweep.

mod flags;
mod ladder;
mod output;
mod results;
mod runner;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;

pub(super) use self::flags::Args;
use self::flags::{Flags, is_flag};
use self::ladder::{Ladder, doublings};
use self::results::{Curve, Step, Sweep, Verdict, best};
use self::runner::Runner;
use super::{Error, input};
use crate::args::Cli;
use crate::files::{self, RunDir};
use crate::format::{printable, thousands};
use crate::output::{print, progress};
use crate::withdraw;
use crate::workload::RATE_MAX;

pub(super) const HELP: &str = "\
Examples:
  synod-bench sweep --p99 5ms
      the highest rate at which three local replicas keep a p99 of 5 ms
  synod-bench sweep --cluster cluster.toml --payload 128,4096 --seconds 30
      a curve for each of two entry sizes, on a running cluster
  synod-bench sweep --window 64 --groups 1,8,64
      closed loop: one step for each number of groups

Each step is a run of `local`, or with --cluster of `run`, and has its report in DIR/step-NN. The rate doubles until it \
is no longer sustained. A step counts if its run passed (it was verified, and had its rate and no errors, and met its thresholds), it kept the p99, \
and it was not limited by the generator. After Ctrl-C, the finished steps are reported.

The exit status is 1 if a step failed or had a violation, or if no step of a curve counts. It is 2 on a usage error \
or if a file cannot be written, and 130 after Ctrl-C.";

const FROM_DEFAULT: u64 = 1000;
const REFINE_DEFAULT: u8 = 2;

/// A swept flag and one of its values.
type Setting = (&'static str, String);

struct Session {
    /// The subcommand and the flags of every step.
    words: Vec<OsString>,
    dir: PathBuf,
    json: PathBuf,
    html: PathBuf,
    runner: Runner,
    results: Sweep,
}

pub(super) fn run(args: Args, command: &str) -> Result<ExitCode, Error> {
    let (flags, mut words) = args.split().unwrap_or_else(|error| error.exit());
    if !words.first().is_some_and(|word| word == "local" || word == "run") {
        words.insert(0, if words.iter().any(|word| is_flag(word, "cluster")) { "run" } else { "local" }.into());
    }
    if words[0] == "run" && !flags.shards.is_empty() {
        return Err(Error::Usage("a running cluster has its own number of shards: drop --shards, or --cluster".into()));
    }
    let ladder = ladder(&flags, words.iter().any(|word| is_flag(word, "window")))?;
    let combinations = combinations(&flags);
    // A typing error should neither cost the previous sweep's files, nor show only after an hour.
    for settings in &combinations {
        let line = [vec!["synod-bench".into()], step_words(&words, settings, ladder.as_ref().map(|all| all.rates[0]))];
        Cli::try_parse_from(line.concat()).unwrap_or_else(|error| error.exit());
    }

    let dir = flags.dir.unwrap_or_else(super::sweep_dir);
    let json = flags.json.unwrap_or_else(|| dir.join("sweep.json"));
    let html = flags.html.unwrap_or_else(|| dir.join("sweep.html"));
    if json == html {
        return Err(Error::Usage(format!("--json and --html both name {}: give each its own file", json.display())));
    }
    let _lock = RunDir::open(&dir)?;
    let results = Sweep {
        version: env!("CARGO_PKG_VERSION"),
        command: command.to_owned(),
        p99_limit_us: flags.p99,
        complete: false,
        curves: Vec::new(),
        setting: Vec::new(),
    };
    let mut session = Session { words, dir, json, html, runner: Runner::new().map_err(Error::Step)?, results };
    session.write_json()?;
    session.write_html()?;
    let ended = session.run_curves(&combinations, ladder.as_ref());
    if let Ok(Some(status)) = ended {
        return Ok(status);
    }
    print(session.results.text());
    let saved = session.save();
    if saved {
        withdraw::forget(&session.json);
        withdraw::forget(&session.html);
        print(format_args!("\n  results  {}\n           {}\n", session.json.display(), session.html.display()));
    }
    ended?;
    Ok(ExitCode::from(match session.runner.interrupted_by {
        _ if !saved => 2,
        Some(signal) => 128 + signal as u8,
        None => u8::from(!session.results.succeeded()),
    }))
}

/// The rates of each curve; `None` for a closed loop.
fn ladder(flags: &Flags, is_closed_loop: bool) -> Result<Option<Ladder>, Error> {
    let (has_list, has_range) = (!flags.rate.is_empty(), flags.from.or(flags.to).is_some());
    let from = flags.from.unwrap_or(FROM_DEFAULT.min(flags.to.unwrap_or(RATE_MAX)));
    let to = flags.to.unwrap_or(RATE_MAX);
    let conflict = match () {
        () if is_closed_loop && (has_list || has_range) => {
            "--window makes a closed loop, which has no rate: drop --window, or the rates"
        }
        () if has_list && has_range => "--rate lists all rates: drop it, or --from and --to",
        () if to < from => "--from is above --to: a sweep raises the rate",
        () if is_closed_loop => return Ok(None),
        () => {
            let mut rates = if has_list { flags.rate.clone() } else { doublings(from, to) };
            rates.sort_unstable();
            rates.dedup();
            let refine = flags.refine.unwrap_or(if has_list { 0 } else { REFINE_DEFAULT }).into();
            return Ok(Some(Ladder { rates, stops_at_overload: !has_list, refine }));
        }
    };
    Err(Error::Usage(conflict.into()))
}

/// Every combination of the swept flags' values.
fn combinations(flags: &Flags) -> Vec<Vec<Setting>> {
    let mut all = vec![Vec::new()];
    for (flag, values) in [("payload", &flags.payload), ("groups", &flags.groups), ("shards", &flags.shards)] {
        if !values.is_empty() {
            let extend = |settings: Vec<Setting>| {
                values.iter().map(move |value| [&settings[..], &[(flag, value.trim().to_owned())]].concat())
            };
            all = all.into_iter().flat_map(extend).collect();
        }
    }
    all
}

fn step_words(words: &[OsString], settings: &[Setting], rate: Option<u64>) -> Vec<OsString> {
    let rate = rate.map(|rate| ("rate", rate.to_string()));
    let added = settings.iter().chain(&rate).flat_map(|(flag, value)| [format!("--{flag}").into(), value.into()]);
    words.iter().cloned().chain(added).collect()
}

impl Session {
    /// Returns an exit status if the first step failed, which then has said why: the others would fail alike.
    fn run_curves(
        &mut self,
        combinations: &[Vec<Setting>],
        ladder: Option<&Ladder>,
    ) -> Result<Option<ExitCode>, Error> {
        let mut number = 0;
        for (index, settings) in combinations.iter().enumerate() {
            let name: Vec<_> = settings.iter().map(|(flag, value)| format!("{flag} {}", printable(value))).collect();
            self.results.curves.push(Curve { name: name.join(", "), ..Curve::default() });
            loop {
                let steps = &self.results.curves[index].steps;
                let rate = ladder.and_then(|ladder| ladder.next(steps));
                if rate.is_none() && !steps.is_empty() {
                    break;
                }
                number += 1;
                let load =
                    rate.map_or_else(|| "closed loop".to_owned(), |rate| format!("{} entries/s", thousands(rate)));
                let curve = format!(" (curve {} of {})", index + 1, combinations.len());
                let curve = if 1 < combinations.len() { curve.as_str() } else { "" };
                progress(format_args!("step {number}{curve}: {}", [&name[..], &[load]].concat().join(", ")));

                let dir = self.dir.join(format!("step-{number:02}"));
                let mut words = step_words(&self.words, settings, rate);
                words.extend(["--dir".into(), dir.clone().into(), "--json".into(), dir.join("report.json").into()]);
                let Some(status) = self.runner.run(&words).map_err(Error::Step)? else {
                    self.results.curves.retain(|curve| !curve.steps.is_empty());
                    return Ok(None);
                };
                let failure = format!("the run failed ({status}); its message is on stderr");
                let step = match self.read_step(number, &dir) {
                    Ok((step, is_failure)) if status.success() || is_failure => step,
                    Ok((step, _)) => Step { verdict: Verdict::Failed, reason: Some(failure), ..step },
                    Err(error) if status.success() => return Err(error),
                    Err(_) if number == 1 => {
                        progress("synod-bench: the first step failed, so the sweep ends");
                        return Ok(Some(ExitCode::from(if status.code() == Some(2) { 2 } else { 1 })));
                    }
                    Err(_) => Step::failed(number, rate, failure),
                };
                progress(format_args!("step {number}: {}\n", step.summary()));
                let curve = &mut self.results.curves[index];
                curve.steps.push(step);
                curve.best_rate = best(&curve.steps).and_then(|step| step.rate);
                self.save();
            }
        }
        self.results.complete = true;
        Ok(None)
    }

    /// Also returns whether the report accounts for an exit status of 1.
    fn read_step(&mut self, number: usize, dir: &Path) -> Result<(Step, bool), Error> {
        let path = dir.join("report.json");
        let report = input::read(&path)?;
        if self.results.setting.is_empty() {
            let [shape, timing, host] = crate::report::setting(&report);
            self.results.setting = vec![format!("first step: {shape}"), timing, host];
        }
        if let Some(curve) = self.results.curves.last_mut() {
            curve.conditions.get_or_insert_with(|| report.conditions.clone());
        }
        Ok((Step::measured(number, &report, path, self.results.p99_limit_us), report.failure().is_some()))
    }

    /// Returns whether both files were written. A file that cannot be written ends neither the sweep nor the other file.
    fn save(&self) -> bool {
        let errors = Vec::from_iter([self.write_json(), self.write_html()].into_iter().filter_map(Result::err));
        for error in &errors {
            crate::output::error(error);
        }
        errors.is_empty()
    }

    fn write_json(&self) -> Result<(), Error> {
        let json = serde_json::to_string_pretty(&self.results).expect("the results have string keys only");
        Ok(files::write(&self.json, &(json + "\n"))?)
    }

    fn write_html(&self) -> Result<(), Error> {
        Ok(files::write(&self.html, &self.results.html()?)?)
    }
}

//! The host, the build and the run lengths of a series.

use std::hash::{DefaultHasher, Hasher};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::run::{Program, Runner};

const LOCK_FILE: &str = include_str!("../../Cargo.lock");

#[derive(Default, Serialize, Deserialize)]
pub struct Conditions {
    host: String,
    commit: String,
    date: String,
    versions: String,
    /// A hash of all measured programs.
    build: String,
    seconds: f64,
    warmup: f64,
}

/// The last line of a command's output.
fn ask(dir: &Path, program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(dir).output().ok();
    let text = output.filter(|output| output.status.success()).map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text).lines().last().unwrap_or("unknown").trim().to_owned()
}

fn version(package: &str) -> &'static str {
    let rest = LOCK_FILE.split_once(&format!("name = \"{package}\"\nversion = \"")).map(|(_, rest)| rest);
    rest.and_then(|rest| rest.split('"').next()).expect("the lock file has every peer")
}

fn host(dir: &Path) -> String {
    let cpus = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown CPU", |(_, model)| model);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let [file_system, device] = ["fstype", "source"].map(|field| ask(dir, "df", &[&format!("--output={field}"), "."]));
    format!("{cores} cores of {model}, Linux {kernel}, {file_system} on `{device}`")
}

impl Conditions {
    /// The conditions of runs that start now, with their data in `dir`.
    pub fn current(runner: &Runner, root: &Path, dir: &Path, commit: Option<String>) -> Result<Self> {
        let mut build = DefaultHasher::new();
        for path in Program::ALL.map(|program| runner.path(program)).into_iter().chain([runner.synod.clone()]) {
            build.write(&std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?);
        }
        let peers = ["raft", "raft-engine", "omnipaxos", "openraft"].map(|name| format!("`{name}` {}", version(name)));
        Ok(Self {
            host: host(dir),
            commit: commit.unwrap_or_else(|| ask(root, "git", &["describe", "--always", "--dirty", "--exclude=*"])),
            date: ask(root, "date", &["-u", "+%F"]),
            versions: format!("{}; {}", peers.join(", "), ask(root, "rustc", &["--version"])),
            build: format!("{:016x}", build.finish()),
            seconds: runner.seconds,
            warmup: runner.warmup,
        })
    }

    /// Fails unless runs under `current` may join this series.
    pub fn admit(&self, current: &Self) -> Result<()> {
        let Self { host, commit, seconds, warmup, .. } = self;
        ensure!(*host == current.host, "it was measured on {host}");
        ensure!(self.build == current.build, "it was measured with other programs, at commit {commit}");
        let same_lengths = (*seconds, *warmup) == (current.seconds, current.warmup);
        ensure!(same_lengths, "it was measured with --seconds {seconds} --warmup {warmup}");
        Ok(())
    }

    /// The page's block. Each figure was measured between `fewest` and `most` times.
    pub fn markdown(&self, fewest: usize, most: usize) -> String {
        let Self { host, commit, date, versions, seconds, warmup, .. } = self;
        let runs = match (fewest, most) {
            (_, 1) => "single runs".to_owned(),
            _ if fewest == most => format!("medians of {most} alternating runs"),
            _ => format!("medians of {fewest} to {most} alternating runs"),
        };
        format!(
            "- Host: {host}.\n- Synod: commit `{commit}`, measured on {date}.\n- Versions: {versions}.\n\
             - Figures: {runs} of {seconds} s, after {warmup} s of warm-up; ± is half of their range.\n"
        )
    }
}

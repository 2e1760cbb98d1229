//! The command line of a sweep: its own flags, mixed in any order with those that it passes to each step.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory, Parser};

use crate::workload::{parse_latency_us, parse_rate};

/// The flags of `synod-bench sweep`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    own: Flags,
    /// Any other flags of `local`, or with --cluster those of `run`, for every step
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<OsString>,
}

// Each flag takes a value and has no default for clap, which lets `Args::split` update them.
#[derive(Debug, Parser)]
#[command(name = "synod-bench sweep")]
pub(super) struct Flags {
    /// The p99 latency to keep, such as 5ms or 800us [default: none; finds the highest sustained rate]
    #[arg(long, value_name = "LATENCY", value_parser = latency_us)]
    pub(super) p99: Option<f64>,
    /// The first rate, in entries per second; each step doubles it [default: 1k]
    #[arg(long, value_name = "RATE", value_parser = rate)]
    pub(super) from: Option<u64>,
    /// The last rate [default: the first one that is not sustained]
    #[arg(long, value_name = "RATE", value_parser = rate)]
    pub(super) to: Option<u64>,
    /// Exactly these rates instead, such as 10k,50k,1.5M
    #[arg(long, visible_alias = "rates", value_name = "RATES", value_parser = rate, value_delimiter = ',')]
    pub(super) rate: Vec<u64>,
    /// Extra steps that bisect the gap above the highest rate that counts [default: 2; with --rate: 0]
    #[arg(long, value_name = "STEPS")]
    pub(super) refine: Option<u8>,
    /// Entry sizes in bytes, such as 128,4096; each gets its own curve
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(super) payload: Vec<String>,
    /// Numbers of groups, such as 1,8,64; each gets its own curve
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(super) groups: Vec<String>,
    /// Numbers of shards, such as 1,2; each gets its own curve (not with --cluster)
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(super) shards: Vec<String>,
    /// For the results and the steps' data: a new or empty directory, or that of an earlier sweep, whose files are
    /// deleted [default: synod-bench-sweep, inside target/ if that exists]
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
    /// Where to write the results as JSON [default: DIR/sweep.json]
    #[arg(long, value_name = "FILE")]
    pub(super) json: Option<PathBuf>,
    /// Where to write the page [default: DIR/sweep.html]
    #[arg(long, value_name = "FILE")]
    pub(super) html: Option<PathBuf>,
}

impl Args {
    /// The sweep's flags and the steps'. From the first unknown flag on, clap has put both kinds into `rest`.
    pub(super) fn split(self) -> Result<(Flags, Vec<OsString>), clap::Error> {
        let command = Flags::command();
        let names = || command.get_arguments().filter_map(clap::Arg::get_long_and_visible_aliases).flatten();
        let (mut own, mut passed) = (vec![OsString::from("synod-bench sweep")], Vec::new());
        let mut words = self.rest.into_iter().filter(|word| word != "--");
        while let Some(word) = words.next() {
            if word == "--help" || word == "-h" {
                return crate::args::Cli::try_parse_from(["synod-bench".into(), "sweep".into(), word])
                    .map(|_| unreachable!("clap returns its help as an error"));
            } else if names().any(|name| is_flag(&word, name)) {
                let value = if word.as_encoded_bytes().contains(&b'=') { None } else { words.next() };
                own.extend([word].into_iter().chain(value));
            } else {
                passed.push(word);
            }
        }
        let mut flags = self.own;
        flags.try_update_from(own)?;
        Ok((flags, passed))
    }
}

/// Whether `word` is `--NAME` or `--NAME=VALUE`.
pub(super) fn is_flag(word: &OsString, name: &str) -> bool {
    word.to_string_lossy().split('=').next().and_then(|flag| flag.strip_prefix("--")) == Some(name)
}

fn rate(text: &str) -> Result<u64, &'static str> {
    let rate = parse_rate(text).filter(|rate| 1.0 <= *rate);
    rate.map(|rate| rate.round() as u64).ok_or("give entries per second from 1 to 1000M, such as 5000, 20k or 1.5M")
}

fn latency_us(text: &str) -> Result<f64, &'static str> {
    parse_latency_us(text).ok_or("give a latency with its unit, such as 800us, 5ms or 1s")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};

    fn split(line: &str) -> Result<(Flags, Vec<OsString>), clap::Error> {
        let words = ["synod-bench", "sweep"].into_iter().chain(line.split(' '));
        let Command::Analysis(crate::analysis::Command::Sweep(args)) = Cli::try_parse_from(words)?.command else {
            panic!("not a sweep")
        };
        args.split()
    }

    #[test]
    fn own_and_passed_flags_mix_in_any_order() {
        let (flags, passed) = split("--from 1.5k --tls --p99 2.5ms --seconds 3 --groups=1,8 -- --sync os").unwrap();
        assert_eq!((flags.from, flags.p99, flags.groups), (Some(1500), Some(2500.0), vec!["1".into(), "8".into()]));
        assert_eq!(passed, ["--tls", "--seconds", "3", "--sync", "os"]);
    }

    #[test]
    fn bad_values_get_advice() {
        for (line, advice) in [
            ("--p99 5", "with its unit"),
            ("--tls --p99 nanms", "with its unit"),
            ("--rate 10,000", "such as 5000, 20k"),
            ("--tls --to", "a value is required"),
            ("--tls --help", "Examples:"),
        ] {
            let error = split(line).unwrap_err().to_string();
            assert!(error.contains(advice), "{line}: {error}");
        }
    }
}

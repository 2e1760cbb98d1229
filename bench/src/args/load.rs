//! The flags that `local` and `run` share: the workload, which a file can also give, and the report files.
//!
//! Invariant: a workload file has exactly the flags' keys and ranges; a flag overrides the keys that contradict it.

use std::path::{Path, PathBuf};

use clap::Args;
use serde::Deserialize;
use synod::limits::ENTRY_BYTES_MAX;
use toml::{Table, Value};

use super::{Outputs, PAYLOAD_BYTES_MAX, Plan, UsageError, WINDOW_DEFAULT, in_range, run_dir};
use crate::conditions::{Conditions, Load};
use crate::report::Threshold;
use crate::verify::PAYLOAD_BYTES_MIN;
use crate::workload::{
    Arrivals, Burst, Bytes, CatchUp, EntrySource, Seconds, Share, Sizes, Stage, Workload, mean_rate, total_seconds,
};

const RUN_SECONDS_MAX: f64 = 86_400.0;

/// The unvalidated settings of a workload, from flags or from a file.
#[derive(Debug, Clone, Default, PartialEq, Args, Deserialize)]
#[command(next_help_heading = "Workload")]
#[serde(deny_unknown_fields)]
struct WorkloadArgs {
    /// Number of groups, each a replicated log (1 to 65536) [default: 8]
    #[arg(long, value_name = "N")]
    groups: Option<i64>,
    /// Bytes per entry, such as 128 or 4KiB (16 to 1MiB; to 64MiB if the load runs inside the leader) [default: 128]
    #[arg(long, value_name = "BYTES")]
    payload: Option<Bytes>,
    /// Entry sizes from a distribution instead: uniform:64..4KiB, lognormal:MEDIAN,SIGMA or mix:128=9,16KiB=1
    #[arg(long, value_name = "SIZES", overrides_with_all = ["payload", "samples"])]
    sizes: Option<Sizes>,
    /// Entries from a file instead: each line is one, chosen at random, or in order by a load inside a replica
    #[arg(long, value_name = "FILE", overrides_with = "payload")]
    samples: Option<PathBuf>,
    /// Closed loop: operations in flight per group (1 to 1048576) [default: 64]
    #[arg(long, value_name = "N")]
    window: Option<i64>,
    /// Open loop instead: entries per second in all groups together, on a schedule
    #[arg(long, value_name = "N")]
    rate: Option<i64>,
    /// Open loop in stages instead, each TIME:RATE or a ramp TIME:FROM..TO, such as 10s:1k,1min:1k..20k; they set --seconds
    #[arg(long, value_name = "STAGES", value_delimiter = ',', action = clap::ArgAction::Set)]
    stages: Option<Vec<Stage>>,
    /// How long to measure, after the warm-up, such as 0.5 or 2min [default: 10]
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<Seconds>,
    /// How long the load runs before the measurement begins [default: 1]
    #[arg(long, value_name = "SECONDS")]
    warmup: Option<Seconds>,
    /// Choose groups by Zipf's law, not uniformly: the Kth group's share is proportional to 1/K^EXPONENT (0 to 5)
    #[arg(long, value_name = "EXPONENT")]
    zipf: Option<f64>,
    /// The spacing of an open loop's operations [default: even]
    #[arg(long, value_enum)]
    arrivals: Option<Arrivals>,
    /// Open loop: periodic bursts at this multiple of the rate between them (1 to 10000); the mean stays --rate
    #[arg(long, value_name = "FACTOR")]
    burst: Option<f64>,
    /// The time from one burst's start to the next [default: 1]
    #[arg(long, value_name = "SECONDS")]
    burst_every: Option<Seconds>,
    /// The length of a burst [default: a tenth of --burst-every]
    #[arg(long, value_name = "SECONDS")]
    burst_length: Option<Seconds>,
    /// The share of operations that are linearizable reads, such as 0.8 or 80% (0 to 0.999); --rate counts only entries
    #[arg(long, value_name = "SHARE")]
    reads: Option<Share>,
    /// Tailing readers per group, which measure the time from proposal to delivery (0 to 64)
    #[arg(long, value_name = "N")]
    tailers: Option<i64>,
    /// Readers that pause for --catch-up-lag, read one group to its end, and repeat that (0 to 1024)
    #[arg(long, value_name = "N")]
    catch_up_readers: Option<i64>,
    /// How far those readers fall behind [default: the warm-up and half of the measurement]
    #[arg(long, value_name = "SECONDS")]
    catch_up_lag: Option<Seconds>,
    /// The seed of the workload's random choices [default: random, and stated in the report]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Exit with status 1 unless the run passes and keeps this limit, such as 'p99 < 5ms', 'throughput > 20k', 'errors < 0.1%'
    /// or 'outage < 1s'; repeatable
    #[arg(long = "threshold", value_name = "LIMIT")]
    #[serde(default)]
    thresholds: Vec<Threshold>,
}

/// The unvalidated flags that `local` and `run` share.
#[derive(Debug, Clone, Args)]
pub struct LoadArgs {
    #[command(flatten)]
    flags: WorkloadArgs,
    /// A TOML file with any of these settings, such as `rate = 5000` or `thresholds = ["p99 < 5ms"]`; flags override it
    #[arg(long, value_name = "FILE")]
    workload: Vec<PathBuf>,

    /// For the reports, and the data of `local`: a new or empty directory, or that of an earlier run, whose files are
    /// deleted
    #[arg(long, value_name = "DIR", default_value_os_t = run_dir(Path::new("")), help_heading = "Report")]
    dir: PathBuf,
    /// A name for this run, shown in reports and comparisons
    #[arg(long, value_name = "TEXT", help_heading = "Report")]
    label: Option<String>,
    /// Where to write the report as JSON [default: DIR/report.json]
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    json: Option<PathBuf>,
    /// Where to write the latencies, for HdrHistogram plotters [default: DIR/report.hgrm]
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    hgrm: Option<PathBuf>,
    /// Where to write each second's latencies, as HdrHistogram's interval log [default: DIR/report.hlog]
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    hlog: Option<PathBuf>,
    /// Where to write the results of each second as CSV [default: DIR/report.csv]
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    csv: Option<PathBuf>,
    /// Where to write the report as one HTML page [default: DIR/report.html]
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    html: Option<PathBuf>,
}

impl LoadArgs {
    /// A plan whose conditions say nothing about the cluster yet.
    pub(super) fn plan(mut self) -> Result<Plan, UsageError> {
        let workload = self.workload.pop();
        // The last one would win, as with other flags, and the first one's thresholds would go unchecked.
        if let Some(first) = self.workload.first() {
            return Err(UsageError::WorkloadFile(format!("{} is followed by another: give one file", first.display())));
        }
        let settings = match &workload {
            Some(path) => self.flags.over(WorkloadArgs::read(path)?),
            None => self.flags,
        };
        let conditions = settings.conditions().map_err(|error| match workload {
            Some(path) => UsageError::WithWorkloadFile { error: Box::new(error), path },
            None => error,
        })?;
        let file = |given: Option<PathBuf>, name: &str| given.unwrap_or_else(|| self.dir.join(name));
        let outputs = Outputs {
            json: file(self.json, "report.json"),
            hgrm: file(self.hgrm, "report.hgrm"),
            hlog: file(self.hlog, "report.hlog"),
            csv: file(self.csv, "report.csv"),
            html: file(self.html, "report.html"),
        };
        outputs.check()?;
        let seed = settings.seed.unwrap_or_else(|| fastrand::u32(..).into());
        let thresholds = settings.thresholds;
        Ok(Plan { conditions, seed, thresholds, keep_data: false, label: self.label, dir: self.dir, outputs })
    }
}

/// Unquotes a quoted number, lowercases a keyword, and splits a list that is written as for its flag.
fn normalize(key: &str, value: Value) -> Value {
    match value {
        Value::String(text) if key == "stages" => text.split(',').collect::<Vec<_>>().into(),
        Value::String(text) if key == "thresholds" => vec![text].into(),
        Value::String(text) if key != "samples" => {
            let text = text.trim().to_lowercase();
            text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Float)).unwrap_or(Value::String(text))
        }
        other => other,
    }
}

impl WorkloadArgs {
    fn read(path: &Path) -> Result<Self, UsageError> {
        let table: Table =
            synod::config::read_toml(path).map_err(|error| UsageError::WorkloadFile(error.to_string()))?;
        let mut file = Self::default();
        // One key at a time, so that an error can name its key.
        for (key, value) in table.clone() {
            let name = key.replace('-', "_");
            if name != key && table.contains_key(&name) {
                return Err(UsageError::WorkloadFile(format!("{} has `{name}` twice", path.display())));
            }
            let one = Table::from_iter([(name, normalize(&key, value))]).try_into();
            let invalid = |error: toml::de::Error| format!("{}: `{key}`: {}", path.display(), error.message());
            file = file.or(one.map_err(|error| UsageError::WorkloadFile(invalid(error)))?);
        }
        // A truncated file would otherwise run the default load, which is as fast as the cluster allows.
        if file == Self::default() {
            let remedy = "write some, such as `rate = 5000`, or drop --workload for the default load";
            return Err(UsageError::WorkloadFile(format!("{} has no settings: {remedy}", path.display())));
        }
        file.samples = file.samples.map(|samples| path.with_file_name("").join(samples));
        Ok(file)
    }

    /// These settings, and those of `file` that they leave open.
    fn over(self, mut file: Self) -> Self {
        if self.payload.is_some() || self.sizes.is_some() || self.samples.is_some() {
            (file.payload, file.sizes, file.samples) = (None, None, None);
        }
        if self.window.is_some() || self.rate.is_some() || self.stages.is_some() {
            (file.window, file.rate, file.stages) = (None, None, None);
        }
        if self.stages.is_some() {
            (file.seconds, file.burst, file.burst_every, file.burst_length) = (None, None, None, None);
        }
        file.thresholds.retain(|of_file| !self.thresholds.iter().any(|own| own.has_figure_of(of_file)));
        if self.window.is_some() && self.rate.is_none() {
            (file.arrivals, file.burst, file.burst_every, file.burst_length) = (None, None, None, None);
        }
        self.or(file)
    }

    fn or(self, other: Self) -> Self {
        macro_rules! merged {
            ($($key:ident)*) => { Self { thresholds: [self.thresholds, other.thresholds].concat(), $($key: self.$key.or(other.$key)),* } };
        }
        merged!(groups payload sizes samples window rate stages seconds warmup zipf arrivals burst burst_every burst_length
            reads tailers catch_up_readers catch_up_lag seed)
    }

    fn conditions(&self) -> Result<Conditions, UsageError> {
        let seconds = self.stages.as_deref().map(total_seconds).or(self.seconds.map(|time| time.0));
        let load = self.load()?;
        let seconds = in_range("seconds", seconds.unwrap_or(10.0), 0.1, RUN_SECONDS_MAX)?;
        let warmup = in_range("warmup", self.warmup.map_or(1.0, |time| time.0), 0.0, RUN_SECONDS_MAX)?;
        let groups = in_range("groups", self.groups.unwrap_or(8), 1, 65_536)?;
        let workload = self.workload(warmup + seconds / 2.0)?;
        Ok(Conditions::of_load(groups, self.payload(&workload)?, load, seconds, warmup, workload))
    }

    fn load(&self) -> Result<Load, UsageError> {
        if let Some(stages) = &self.stages {
            let others = [
                ("rate", self.rate.is_some()),
                ("window", self.window.is_some()),
                ("seconds", self.seconds.is_some()),
                ("burst", self.burst.is_some()),
            ];
            if let Some((key, _)) = others.into_iter().find(|(_, is_given)| *is_given) {
                return Err(UsageError::BesideStages(key));
            }
            let rate = mean_rate(stages);
            return if rate == 0 { Err(UsageError::IdleStages) } else { Ok(Load::Open { rate }) };
        }
        let window: Option<u32> = self.window.map(|window| in_range("window", window, 1, 1 << 20)).transpose()?;
        match (self.rate, window) {
            (Some(_), Some(window)) if window != WINDOW_DEFAULT => Err(UsageError::RateAndWindow { window }),
            (Some(rate), _) => Ok(Load::Open { rate: in_range("rate", rate, 1, 1_000_000_000)? }),
            (None, window) => Ok(Load::Closed { window: window.unwrap_or(WINDOW_DEFAULT) }),
        }
    }

    fn workload(&self, default_lag: f64) -> Result<Workload, UsageError> {
        for (flag, is_given, needs, is_met) in [
            (
                "arrivals",
                self.arrivals == Some(Arrivals::Poisson),
                "rate",
                self.rate.is_some() || self.stages.is_some(),
            ),
            ("burst", self.burst.is_some(), "rate", self.rate.is_some()),
            ("burst-every", self.burst_every.is_some(), "burst", self.burst.is_some()),
            ("burst-length", self.burst_length.is_some(), "burst", self.burst.is_some()),
            ("catch-up-lag", self.catch_up_lag.is_some(), "catch-up-readers", self.catch_up_readers.is_some()),
        ] {
            if is_given && !is_met {
                return Err(UsageError::Needs { flag, needs });
            }
        }
        let burst = |factor| {
            let every = in_range("burst-every", self.burst_every.map_or(1.0, |time| time.0), 0.001, RUN_SECONDS_MAX)?;
            let length = in_range("burst-length", self.burst_length.map_or(every / 10.0, |time| time.0), 1e-5, every)?;
            Ok::<_, UsageError>(Burst { factor: in_range("burst", factor, 1.0, 10_000.0)?, every, length })
        };
        let readers = in_range("catch-up-readers", self.catch_up_readers.unwrap_or(0), 0, 1024)?;
        let lag =
            in_range("catch-up-lag", self.catch_up_lag.map_or(default_lag, |time| time.0), 0.0, 2.0 * RUN_SECONDS_MAX)?;
        Ok(Workload {
            sizes: self.sizes.clone(),
            samples: self.samples.clone(),
            zipf: self.zipf.filter(|zipf| *zipf != 0.0).map(|zipf| in_range("zipf", zipf, 0.0, 5.0)).transpose()?,
            arrivals: self.arrivals.unwrap_or_default(),
            burst: self.burst.map(burst).transpose()?,
            stages: self.stages.clone().unwrap_or_default(),
            reads: in_range("reads", self.reads.map_or(0.0, |share| share.0), 0.0, 0.999)?,
            tailers: in_range("tailers", self.tailers.unwrap_or(0), 0, 64)?,
            catch_up: (0 < readers).then_some(CatchUp { readers, lag }),
        })
    }

    /// The size of an entry; the mean, if sizes vary.
    fn payload(&self, workload: &Workload) -> Result<u32, UsageError> {
        const { assert!(ENTRY_BYTES_MAX as u64 <= PAYLOAD_BYTES_MAX && PAYLOAD_BYTES_MAX <= u32::MAX as u64) };
        match (self.payload, self.sizes.is_some(), self.samples.is_some()) {
            (_, false, false) => {}
            (None, true, false) | (None, false, true) => return Ok(EntrySource::new(workload, 0)?.mean_bytes()),
            _ => return Err(UsageError::SeveralSizes),
        }
        let given = self.payload.map_or(128, |bytes| bytes.0.round() as i64);
        if (0..PAYLOAD_BYTES_MIN as i64).contains(&given) {
            return Err(UsageError::PayloadTooSmall { given });
        }
        let payload: u32 = in_range("payload", given, PAYLOAD_BYTES_MIN as i64, PAYLOAD_BYTES_MAX as i64)?;
        if (payload as usize) < workload.header_bytes() {
            return Err(UsageError::PayloadTooSmallToTail { given: payload });
        }
        Ok(payload)
    }
}

//! The shape of a load beyond its rate and size: entry sizes, group skew, arrivals, reads and readers.
//!
//! Invariant: the default [`Workload`] is the plain load that every load generator can make; any other, except
//! for samples, needs the [`generator`](crate::generator).

mod arrivals;
mod class;
mod entries;
mod sizes;
mod stages;
mod units;

pub(crate) use arrivals::{GroupChoice, Timetable, group_weights};
pub use class::Class;
pub use entries::{EntrySource, Piece, SamplesError};
pub use sizes::Sizes;
pub use stages::Stage;
pub(crate) use stages::{mean_rate, stage_starts, total_seconds};
pub use units::{Bytes, Milliseconds, Seconds, Share};
pub(crate) use units::{RATE_MAX, parse_latency_us, parse_rate};

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::verify::PAYLOAD_BYTES_MIN;

/// The shape of a load. The fields are named like their flags.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Workload {
    /// The distribution of entry sizes, if they vary.
    pub sizes: Option<Sizes>,
    /// A file of sample entries, one per line.
    pub samples: Option<PathBuf>,
    /// The exponent of the groups' Zipf distribution; `None` if all groups get the same load.
    pub zipf: Option<f64>,
    /// The spacing of an open loop's operations.
    pub arrivals: Arrivals,
    /// Periodic bursts of an open loop.
    pub burst: Option<Burst>,
    /// The stages of an open loop whose rate changes. They fill the measured time.
    pub stages: Vec<Stage>,
    /// The share of all operations that are linearizable reads.
    pub reads: f64,
    /// Tailing readers per group.
    pub tailers: u32,
    /// Readers that repeatedly fall behind and catch up.
    pub catch_up: Option<CatchUp>,
}

/// The spacing of an open loop's operations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Arrivals {
    /// Equal gaps.
    #[default]
    Even,
    /// Exponentially distributed gaps, as from many independent clients.
    Poisson,
}

/// Periodic bursts. The mean rate is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Burst {
    /// The rate during a burst, divided by the rate between bursts.
    pub factor: f64,
    /// Seconds from the start of one burst to the start of the next.
    pub every: f64,
    /// The length of a burst, in seconds.
    pub length: f64,
}

/// Readers that pause, and then read as fast as they can until they reach the end of the log.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct CatchUp {
    /// The number of readers, each of one group.
    pub readers: u32,
    /// The length of a reader's pause, in seconds.
    pub lag: f64,
}

impl Workload {
    /// Whether this is the plain load: one size, equal groups, even arrivals, and no reads.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// The bytes at the start of each entry that the benchmark needs: the stamp, and for tailing readers the time of
    /// the proposal.
    #[must_use]
    pub const fn header_bytes(&self) -> usize {
        if self.tailers == 0 { PAYLOAD_BYTES_MIN } else { PAYLOAD_BYTES_MIN + size_of::<u64>() }
    }

    /// The settings that differ from the plain load, as the lines of a workload file.
    #[must_use]
    pub fn settings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.sizes.as_ref().map(|sizes| format!("sizes = \"{sizes}\"")));
        lines.extend(self.samples.as_ref().map(|path| format!("samples = {path:?}")));
        lines.extend(self.zipf.map(|zipf| format!("zipf = {zipf}")));
        lines.extend((self.arrivals == Arrivals::Poisson).then(|| "arrivals = \"poisson\"".to_owned()));
        if let Some(Burst { factor, every, length }) = self.burst {
            lines.extend([format!("burst = {factor}"), format!("burst_every = {every}")]);
            lines.push(format!("burst_length = {length}"));
        }
        if !self.stages.is_empty() {
            lines.push(format!("stages = {:?}", Vec::from_iter(self.stages.iter().map(Stage::to_string))));
        }
        lines.extend((0.0 < self.reads).then(|| format!("reads = {}", self.reads)));
        lines.extend((0 < self.tailers).then(|| format!("tailers = {}", self.tailers)));
        if let Some(CatchUp { readers, lag }) = self.catch_up {
            lines.extend([format!("catch_up_readers = {readers}"), format!("catch_up_lag = {lag}")]);
        }
        lines
    }
}

//! Stages of an open loop: each holds a rate for some seconds, or ramps it up or down.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Seconds, parse_rate};

/// One stage. Its rate changes linearly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Stage {
    /// The length. It is whole, so that each second of the timeline belongs to one stage.
    pub seconds: u32,
    /// Entries per second at the start.
    pub from: u64,
    /// Entries per second at the end.
    pub to: u64,
}

impl Stage {
    /// The entries that are due in the stage's first `seconds`.
    pub(crate) fn entries_within(self, seconds: f64) -> f64 {
        seconds * (self.from as f64 + self.slope() * seconds / 2.0)
    }

    pub(crate) fn entries(self) -> f64 {
        self.entries_within(self.seconds.into())
    }

    /// The inverse of [`Self::entries_within`].
    fn seconds_until(self, entries: f64) -> f64 {
        let from = self.from as f64;
        let rate_then = (from * from + 2.0 * self.slope() * entries).max(0.0).sqrt();
        if entries <= 0.0 { 0.0 } else { 2.0 * entries / (from + rate_then) }
    }

    fn slope(self) -> f64 {
        (self.to as f64 - self.from as f64) / f64::from(self.seconds)
    }
}

impl FromStr for Stage {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed =
            || format!("{text:?} is not a stage: write TIME:RATE or TIME:FROM..TO, such as 10s:500 or 1min:0..20k");
        let (time, rates) = text.split_once(':').ok_or_else(malformed)?;
        let (from, to) = rates.split_once("..").unwrap_or((rates, rates));
        let Seconds(seconds) = time.parse()?;
        if seconds.fract() != 0.0 || !(1.0..=86_400.0).contains(&seconds) {
            return Err(format!("the stage {text:?} must last whole seconds, from 1 to 86400"));
        }
        let rate = |text| parse_rate(text).map(|rate| rate.round() as u64).ok_or_else(malformed);
        Ok(Self { seconds: seconds as u32, from: rate(from)?, to: rate(to)? })
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}s:{}", self.seconds, self.from)?;
        if self.from == self.to { Ok(()) } else { write!(f, "..{}", self.to) }
    }
}

impl From<Stage> for String {
    fn from(stage: Stage) -> Self {
        stage.to_string()
    }
}

impl TryFrom<String> for Stage {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// Each stage, after the second of the measurement at which it starts.
pub(crate) fn stage_starts(stages: &[Stage]) -> impl Iterator<Item = (u32, Stage)> {
    stages
        .iter()
        .scan(0_u32, |start, stage| Some((std::mem::replace(start, start.saturating_add(stage.seconds)), *stage)))
}

/// The length of all stages.
pub(crate) fn total_seconds(stages: &[Stage]) -> f64 {
    stages.iter().map(|stage| f64::from(stage.seconds)).sum()
}

/// The rate that a report states for these stages.
pub(crate) fn mean_rate(stages: &[Stage]) -> u64 {
    (stages.iter().map(|stage| stage.entries()).sum::<f64>() / total_seconds(stages)).ceil() as u64
}

/// Stretches a schedule of the [`mean_rate`], so that it follows the stages. The warm-up has the first stage's first rate.
#[derive(Debug)]
pub(super) struct Profile {
    stages: Vec<Stage>,
    mean_rate: f64,
    warmup_seconds: f64,
}

impl Profile {
    pub(super) fn new(stages: &[Stage], warmup_seconds: f64) -> Option<Self> {
        (!stages.is_empty()).then(|| Self {
            stages: stages.to_vec(),
            mean_rate: mean_rate(stages) as f64,
            warmup_seconds,
        })
    }

    /// When the operation is due that the mean rate would put at `even_seconds`; infinite after the last stage.
    pub(super) fn seconds(&self, even_seconds: f64) -> f64 {
        let first_rate = self.stages[0].from as f64;
        let mut entries = even_seconds * self.mean_rate;
        if entries < first_rate * self.warmup_seconds {
            return entries / first_rate;
        }
        entries -= first_rate * self.warmup_seconds;
        for (start, stage) in stage_starts(&self.stages) {
            if entries < stage.entries() {
                return self.warmup_seconds + f64::from(start) + stage.seconds_until(entries);
            }
            entries -= stage.entries();
        }
        f64::INFINITY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stage_reads_back_and_an_error_says_what_to_write() {
        let stage: Stage = " 1min : 0 .. 1.5k".parse().unwrap();
        assert_eq!((stage, stage.to_string().parse()), (Stage { seconds: 60, from: 0, to: 1500 }, Ok(stage)));
        for (text, hint) in
            [("500", "TIME:RATE"), ("5s:-1", "TIME:RATE"), ("0.5s:9", "whole seconds"), ("x:9", "not a time")]
        {
            assert!(text.parse::<Stage>().unwrap_err().contains(hint), "{text}");
        }
    }
}

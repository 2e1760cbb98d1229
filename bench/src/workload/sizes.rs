//! Distributions of entry sizes, and their text form.

use std::fmt;
use std::str::FromStr;

use fastrand::Rng;
use serde::{Deserialize, Serialize};
use synod::limits::ENTRY_BYTES_MAX;

use super::Bytes;
use crate::verify::PAYLOAD_BYTES_MIN;

const FORMS: &str = "write uniform:64..4KiB, lognormal:MEDIAN,SIGMA such as lognormal:256,1.2, or mix:128=9,16KiB=1";

/// A distribution of entry sizes, in bytes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Sizes {
    /// All sizes from the first to the second, inclusive, are equally likely.
    Uniform(u32, u32),
    /// The logarithm of the size is normally distributed: most entries are small, and a few are large.
    LogNormal {
        /// The median size.
        median: u32,
        /// The standard deviation of the size's natural logarithm.
        sigma: f64,
    },
    /// Sizes and their weights.
    Mix(Vec<(u32, f64)>),
}

impl Sizes {
    /// A random size; a log-normal one can lie outside the limits of an entry.
    pub(super) fn draw(&self, rng: &mut Rng) -> usize {
        match self {
            Self::Uniform(least, most) => rng.u32(least..=most) as usize,
            Self::LogNormal { median, sigma } => {
                // The Box-Muller transform.
                let normal = (-2.0 * (1.0 - rng.f64()).ln()).sqrt() * (std::f64::consts::TAU * rng.f64()).cos();
                (f64::from(*median) * (sigma * normal).exp()).round() as usize
            }
            Self::Mix(parts) => {
                let mut rest = rng.f64() * parts.iter().map(|(_, weight)| weight).sum::<f64>();
                let part = parts.iter().find(|(_, weight)| {
                    rest -= weight;
                    rest < 0.0
                });
                part.unwrap_or(&parts[0]).0 as usize
            }
        }
    }
}

fn size(text: &str) -> Result<u32, String> {
    let Bytes(bytes) = text.parse()?;
    if !(PAYLOAD_BYTES_MIN as f64..=ENTRY_BYTES_MAX as f64).contains(&bytes) {
        return Err(format!("the size {} is out of range: give 16 bytes to 1 MiB", text.trim()));
    }
    Ok(bytes.round() as u32)
}

fn positive(name: &str, text: &str) -> Result<f64, String> {
    let number = text.trim().parse().ok().filter(|number: &f64| number.is_finite() && 0.0 < *number);
    number.ok_or_else(|| format!("the {name} {text:?} is not a positive number"))
}

impl FromStr for Sizes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("{text:?} is not a distribution of sizes: {FORMS}");
        let (kind, rest) = text.split_once(':').ok_or_else(malformed)?;
        match kind.trim().to_ascii_lowercase().as_str() {
            "uniform" => {
                let (one, other) = rest.split_once("..").ok_or_else(malformed)?;
                let (one, other) = (size(one)?, size(other)?);
                Ok(Self::Uniform(one.min(other), one.max(other)))
            }
            "lognormal" => {
                let (median, sigma) = rest.split_once(',').ok_or_else(malformed)?;
                Ok(Self::LogNormal { median: size(median)?, sigma: positive("sigma", sigma)? })
            }
            "mix" => {
                let part = |part: &str| {
                    let (bytes, weight) = part.split_once('=').ok_or_else(malformed)?;
                    Ok((size(bytes)?, positive("weight", weight)?))
                };
                rest.split(',').map(part).collect::<Result<_, _>>().map(Self::Mix)
            }
            _ => Err(malformed()),
        }
    }
}

impl fmt::Display for Sizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uniform(least, most) => write!(f, "uniform:{least}..{most}"),
            Self::LogNormal { median, sigma } => write!(f, "lognormal:{median},{sigma}"),
            Self::Mix(parts) => {
                let parts: Vec<_> = parts.iter().map(|(bytes, weight)| format!("{bytes}={weight}")).collect();
                write!(f, "mix:{}", parts.join(","))
            }
        }
    }
}

impl From<Sizes> for String {
    fn from(sizes: Sizes) -> Self {
        sizes.to_string()
    }
}

impl TryFrom<String> for Sizes {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distributions_have_their_quantiles() {
        for (text, median, p95) in [
            ("uniform:100..1100", 600.0, 1050.0),
            ("lognormal:1KiB, 1", 1024.0, 1024.0 * 1.645_f64.exp()),
            ("mix:128=9,16KiB=1", 128.0, 16_384.0),
        ] {
            let (sizes, mut rng) = (text.parse::<Sizes>().unwrap(), Rng::with_seed(1));
            assert_eq!(sizes.to_string().parse(), Ok(sizes.clone()));
            let mut drawn: Vec<_> = (0..20_000).map(|_| sizes.draw(&mut rng)).collect();
            drawn.sort_unstable();
            for (found, expected) in [(drawn[10_000], median), (drawn[19_000], p95)] {
                assert!((found as f64 / expected - 1.0).abs() < 0.05, "{text}: {found} instead of {expected}");
            }
        }
    }

    #[test]
    fn malformed_distributions_name_the_cause() {
        for (text, cause) in [("64-128", "write uniform:"), ("uniform:8..64", "size 8 is out"), ("mix:64=0", "weight")]
        {
            assert!(text.parse::<Sizes>().unwrap_err().contains(cause), "{text}");
        }
    }
}

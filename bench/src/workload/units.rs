//! Amounts with an optional unit, parsed alike from flags and from workload files.

use std::str::FromStr;

use serde::{Deserialize, Deserializer};
use synod::config::{parse_duration, parse_size};

macro_rules! amount {
    ($(#[$meta:meta])* $name:ident, $example:literal, $with_unit:expr) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub struct $name(pub f64);

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                number(text).or_else(|| $with_unit(text)).map(Self).ok_or_else(|| format!("{text:?} is not {}", $example))
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                match toml::Value::deserialize(deserializer)? {
                    toml::Value::String(text) => text.parse(),
                    other => other.to_string().parse(),
                }
                .map_err(serde::de::Error::custom)
            }
        }
    };
}

amount! {
    /// A size, in bytes.
    Bytes,
    "a size such as 128, 4KiB or 1.5MB",
    |text| parse_size(text).map(|bytes| bytes as f64)
}

amount! {
    /// A duration, in seconds.
    Seconds,
    "a time such as 10, 0.5s, 200ms or 2min",
    |text| time_in(text, 1e9)
}

amount! {
    /// A short duration, in milliseconds.
    Milliseconds, "a time such as 80, 1.5ms or 200us",
    |text| time_in(text, 1e6)
}

amount! {
    /// A fraction of 1.
    Share,
    "a share such as 0.8 or 80%",
    |text: &str| Some(number(text.trim_end().strip_suffix('%')?)? / 100.0)
}

fn number(text: &str) -> Option<f64> {
    text.trim().replace('_', "").parse().ok()
}

/// A duration in a unit of so many nanoseconds.
fn time_in(text: &str, unit_ns: f64) -> Option<f64> {
    parse_duration(text).map(|time| time.as_nanos() as f64 / unit_ns)
}

/// The highest rate that a run accepts.
pub(crate) const RATE_MAX: u64 = 1_000_000_000;

/// Operations per second, such as `5000`, `20k` or `1.5M/s`.
pub(crate) fn parse_rate(text: &str) -> Option<f64> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix("/s").unwrap_or(&text).trim_end();
    let rate = [("k", "e3"), ("m", "e6"), ("", "")]
        .iter()
        .find_map(|(prefix, exponent)| number(&format!("{}{exponent}", text.strip_suffix(prefix)?.trim_end())));
    rate.filter(|rate| (0.0..=RATE_MAX as f64).contains(rate))
}

/// A latency in microseconds. It needs its unit: tools disagree on what a bare number means.
pub(crate) fn parse_latency_us(text: &str) -> Option<f64> {
    time_in(&text.replace(['\u{b5}', '\u{3bc}'], "u"), 1e3).filter(|us| 0.0 < *us)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_optional_and_checked() {
        for (text, bytes) in [("128", 128.0), (" 4 KiB", 4096.0), ("1.5kB", 1500.0), ("1_000 bytes", 1000.0)] {
            assert_eq!(text.parse(), Ok(Bytes(bytes)));
        }
        assert_eq!(("200ms".parse(), "2 min".parse()), (Ok(Seconds(0.2)), Ok(Seconds(120.0))));
        assert_eq!("70 %".parse(), Ok(Share(0.7)));
        for text in ["", "KiB", "4 s", "1,5k", "4 KiB each"] {
            assert!(text.parse::<Bytes>().unwrap_err().contains("such as 128"), "{text}");
        }
    }
}

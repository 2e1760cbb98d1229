//! Amounts with an optional unit, parsed alike from flags and from workload files.

use std::str::FromStr;

use serde::{Deserialize, Deserializer};

macro_rules! amount {
    ($(#[$meta:meta])* $name:ident, $example:literal, $units:expr) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub struct $name(pub f64);

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                parse(text, &$units).map(Self).ok_or_else(|| format!("{text:?} is not {}", $example))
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
    [("b byte bytes", 1.0), ("k kib", 1024.0), ("m mib", 1_048_576.0), ("kb", 1e3), ("mb", 1e6)]
}

amount! {
    /// A duration, in seconds.
    Seconds,
    "a time such as 10, 0.5s, 200ms or 2min",
    [("ms", 1e-3), ("s sec second seconds", 1.0), ("m min minute minutes", 60.0), ("h hour hours", 3600.0)]
}

amount! {
    /// A short duration, in milliseconds.
    Milliseconds, "a time such as 80, 1.5ms or 200us",
    [("us", 1e-3), ("ms", 1.0), ("s", 1e3)]
}

amount! {
    /// A fraction of 1.
    Share,
    "a share such as 0.8 or 80%",
    [("%", 0.01)]
}

/// `units` has each unit's spellings, separated by spaces, and its size.
fn parse(text: &str, units: &[(&str, f64)]) -> Option<f64> {
    let text = text.trim().replace('_', "").to_ascii_lowercase();
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic() || c == '%');
    let (_, size) = units.iter().find(|(names, _)| names.split(' ').any(|name| name == &text[number.len()..]))?;
    // Rounded, so that 70% is 0.7 and not 0.7000000000000001.
    Some((number.trim().parse::<f64>().ok()? * size * 1e9).round() / 1e9)
}

/// The highest rate that a run accepts.
pub(crate) const RATE_MAX: u64 = 1_000_000_000;

/// Operations per second, such as `5000`, `20k` or `1.5M/s`.
pub(crate) fn parse_rate(text: &str) -> Option<f64> {
    let text = text.trim();
    let rate = parse(text.strip_suffix("/s").unwrap_or(text), &[("k", 1e3), ("m", 1e6)]);
    rate.filter(|rate| (0.0..=RATE_MAX as f64).contains(rate))
}

/// A latency in microseconds. It needs its unit: tools disagree on what a bare number means.
pub(crate) fn parse_latency_us(text: &str) -> Option<f64> {
    if !text.trim_end().ends_with(char::is_alphabetic) {
        return None;
    }
    let us = parse(&text.replace(['\u{b5}', '\u{3bc}'], "u"), &[("us", 1.0), ("ms", 1e3), ("s", 1e6), ("min", 6e7)]);
    us.filter(|us| 0.0 < *us && us.is_finite())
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

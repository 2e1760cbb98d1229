//! Durations and sizes with units, as configs, variables and flags spell them.

use std::fmt;
use std::time::Duration;

use bytesize::ByteSize;
use serde::de::{Deserializer, Error, Visitor};

/// Parses a duration with its unit, such as `200ms`, `1.5 s` or `1h 30min`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    humantime::parse_duration(&plain(text).replace("milliseconds", "ms").replace("millisecond", "ms")).ok()
}

/// Parses a number of bytes, such as `128`, `4 KiB` or `1.5MB`. A bare `k`, `m`, `g` or `t` is binary.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = plain(text).replace("bytes", "b").replace("byte", "b");
    let binary = if text.ends_with(['k', 'm', 'g', 't']) { "ib" } else { "" };
    format!("{text}{binary}").parse().ok().map(|size: ByteSize| size.as_u64())
}

fn plain(text: &str) -> String {
    text.trim().replace('_', "").to_ascii_lowercase()
}

/// The unit of a key, whose value is a number in that unit, or a text with a unit of its own.
#[derive(Clone, Copy)]
struct Unit {
    name: &'static str,
    /// In the unit of `amount`.
    size: u128,
    amount: fn(&str) -> Option<u128>,
    example: &'static str,
}

const A_TIME: &str = "30, or a time such as \"5 s\" or \"2 min\"";

fn nanoseconds(text: &str) -> Option<u128> {
    parse_duration(text).map(|duration| duration.as_nanos())
}

pub(super) fn milliseconds<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    Unit { name: "milliseconds", size: 1_000_000, amount: nanoseconds, example: A_TIME }.read(value)
}

pub(super) fn seconds<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    Unit { name: "seconds", size: 1_000_000_000, amount: nanoseconds, example: A_TIME }.read(value)
}

pub(super) fn mib<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    let amount = |text: &str| parse_size(text).map(u128::from);
    Unit { name: "MiB", size: 1 << 20, amount, example: "64, or \"64 MiB\"" }.read(value)
}

impl Unit {
    fn read<'de, D: Deserializer<'de>, T: TryFrom<u64>>(self, value: D) -> Result<T, D::Error> {
        let number = if value.is_human_readable() { value.deserialize_any(self) } else { value.deserialize_u64(self) }?;
        T::try_from(number).map_err(|_| D::Error::custom("the number is too large"))
    }

    /// Converts exactly: nothing is rounded.
    fn parse(self, text: &str) -> Result<u64, String> {
        let Self { name, size, amount, example } = self;
        let invalid =
            || format!("the key is in {name}, and {text:?} is not a valid amount: write a number such as {example}");
        let words = plain(text);
        let words = words.trim_end_matches("/s").trim_end_matches("per second").trim_end();
        let amount = match words.parse::<f64>() {
            Ok(_) => amount(&format!("{words} {name}")),
            Err(_) => amount(words),
        };
        let amount = amount.ok_or_else(invalid)?;
        if !amount.is_multiple_of(size) {
            let near = ((amount + size / 2) / size).max(1);
            return Err(format!("the key is in whole {name}, and {text:?} is not a whole number of them: try {near}"));
        }
        u64::try_from(amount / size).map_err(|_| invalid())
    }
}

impl Visitor<'_> for Unit {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a whole number of {}, such as {}", self.name, self.example)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<u64, E> {
        u64::try_from(number).map_err(|_| E::invalid_value(serde::de::Unexpected::Signed(number), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        self.parse(text).map_err(E::custom)
    }
}

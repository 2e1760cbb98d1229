//! Reads a config value that is a number in its key's unit, or a text with a unit of its own, such as `"2 GiB"`.

use std::fmt;

use serde::de::{Deserializer, Error, Visitor};

const TIMES: &[(&str, u128)] = &[
    ("ms", 1),
    ("millisecond", 1),
    ("s", 1000),
    ("sec", 1000),
    ("second", 1000),
    ("m", 60_000),
    ("min", 60_000),
    ("minute", 60_000),
    ("h", 3_600_000),
    ("hour", 3_600_000),
    ("d", 86_400_000),
    ("day", 86_400_000),
];
const SIZES: &[(&str, u128)] = &[
    ("b", 1),
    ("byte", 1),
    ("k", 1 << 10),
    ("kib", 1 << 10),
    ("m", 1 << 20),
    ("mib", 1 << 20),
    ("g", 1 << 30),
    ("gib", 1 << 30),
    ("t", 1 << 40),
    ("tib", 1 << 40),
    ("kb", 1000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
];

/// The unit of a key.
#[derive(Clone, Copy)]
struct Unit {
    name: &'static str,
    /// In the smallest of `others`.
    size: u128,
    others: &'static [(&'static str, u128)],
    example: &'static str,
}

const A_TIME: &str = "30, or a time such as \"5 s\" or \"2 min\"";

pub(super) fn milliseconds<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    Unit { name: "milliseconds", size: 1, others: TIMES, example: A_TIME }.read(value)
}

pub(super) fn seconds<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    Unit { name: "seconds", size: 1000, others: TIMES, example: A_TIME }.read(value)
}

pub(super) fn mib<'de, D: Deserializer<'de>, T: TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    Unit { name: "MiB", size: 1 << 20, others: SIZES, example: "64, or \"64 MiB\"" }.read(value)
}

impl Unit {
    fn read<'de, D: Deserializer<'de>, T: TryFrom<u64>>(self, value: D) -> Result<T, D::Error> {
        let number = if value.is_human_readable() { value.deserialize_any(self) } else { value.deserialize_u64(self) }?;
        T::try_from(number).map_err(|_| D::Error::custom("the number is too large"))
    }

    /// Converts exactly: nothing is rounded.
    fn parse(self, text: &str) -> Result<u64, String> {
        let Self { name, size, others, example } = self;
        let invalid =
            || format!("the key is in {name}, and {text:?} is not a valid amount: write a number such as {example}");
        let words = text.trim().replace('_', "").to_ascii_lowercase();
        let (digits, of) = words.split_at(words.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(words.len()));
        let of = of.trim().trim_end_matches("/s").trim_end_matches("per second").trim();
        let is_unit = |(unit, _): &&(&str, u128)| of == *unit || (unit.len() > 2 && of.strip_suffix('s') == Some(unit));
        let per = if of.is_empty() { size } else { others.iter().find(is_unit).ok_or_else(invalid)?.1 };
        let (before, after) = digits.split_once('.').unwrap_or((digits, ""));
        if before.is_empty() || before.len() > 18 || after.len() > 6 {
            return Err(invalid());
        }
        // In millionths of the given unit.
        let number: u128 = format!("{before}{after:0<6}").parse().map_err(|_| invalid())?;
        let number = number * per;
        let one = size * 1_000_000;
        if !number.is_multiple_of(one) {
            let near = ((number + one / 2) / one).max(1);
            return Err(format!("the key is in whole {name}, and {text:?} is not a whole number of them: try {near}"));
        }
        u64::try_from(number / one).map_err(|_| invalid())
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

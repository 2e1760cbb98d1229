//! A lenient reader for hand-written TOML files.

use std::io::{Error, ErrorKind};
use std::ops::Range;
use std::path::Path;

use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::ConfigError;

/// Keys whose values are text, even if they look like numbers.
pub(super) const TEXT_KEYS: [&str; 10] =
    ["cluster", "dir", "wal_dirs", "checkpoint_dir", "zone", "certificate", "key", "ca", "revoked", "names"];

/// Reads a file, tolerating typographic quotes, quoted numbers, and durations and sizes with units. Errors include the
/// line and, if possible, a suggested fix.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let read = std::fs::read(path).and_then(|bytes| decode(&bytes));
    let text = read.map_err(|error| ConfigError::Read { path: path.to_owned(), error })?;
    toml::from_str(&text).or_else(|_| {
        let understood = clean(&text).and_then(|clean| toml::from_str(&clean).map_err(|error| explain(error, &clean)));
        understood.map_err(|error| ConfigError::Parse { path: path.to_owned(), error: Box::new(error) })
    })
}

/// Decodes UTF-8 or UTF-16.
fn decode(bytes: &[u8]) -> Result<String, Error> {
    let of_pairs = |bytes: &[u8], number: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let text = char::decode_utf16(pairs.iter().map(|pair| number(*pair))).collect::<Result<String, _>>();
        match text {
            Ok(text) if rest.is_empty() => Ok(text),
            _ => {
                Err(Error::new(ErrorKind::InvalidData, "the file looks like UTF-16, but is invalid: save it as UTF-8"))
            }
        }
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => return of_pairs(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => return of_pairs(rest, u16::from_be_bytes),
        [1..=0xff, 0, ..] => return of_pairs(bytes, u16::from_le_bytes),
        [0, 1..=0xff, ..] => return of_pairs(bytes, u16::from_be_bytes),
        _ => {}
    }
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let at = error.valid_up_to();
        let line = 1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count();
        let why = format!("byte {:#04x} in line {line} is not UTF-8: save the file with the encoding UTF-8", bytes[at]);
        Error::new(ErrorKind::InvalidData, why)
    })
}

/// Rewrites almost-valid TOML as valid TOML, preserving line numbers.
fn clean(text: &str) -> Result<String, toml::de::Error> {
    let plain = text.replace(['\u{201c}', '\u{201d}', '\u{201e}'], "\"").replace(['\u{2018}', '\u{2019}'], "'");
    let mut plain: String = plain.split_inclusive('\n').map(quote_measure).collect();
    let mut meant = Vec::new();
    collect_numbers(DeTable::parse(&plain)?.get_ref(), &mut meant)
        .map_err(|(span, why)| error_at(&plain, span, &why))?;
    // From the end backwards, so that the earlier positions stay valid.
    meant.sort_unstable_by_key(|(span, _)| std::cmp::Reverse(span.start));
    for (span, value) in meant {
        plain.replace_range(span, &value);
    }
    Ok(plain)
}

/// Quotes a value such as `5s` or `64 MiB`, which TOML does not allow bare.
fn quote_measure(line: &str) -> String {
    let Some((key, rest)) = line.split_once('=') else { return line.to_owned() };
    let value = rest.split('#').next().unwrap_or("").trim();
    let is_measure = value.starts_with(|c: char| c.is_ascii_digit())
        && value.ends_with(|c: char| c.is_ascii_alphabetic())
        && value.chars().all(|c| c.is_ascii_alphanumeric() || " ._/".contains(c))
        && !["0x", "0o", "0b"].iter().any(|prefix| value.starts_with(prefix));
    if is_measure { format!("{key}={}", rest.replacen(value, &format!("\"{value}\""), 1)) } else { line.to_owned() }
}

/// Text replacements, each with the byte range that it replaces.
type Replacements = Vec<(Range<usize>, String)>;
type SpanError = (Range<usize>, String);

fn collect_numbers(table: &DeTable, meant: &mut Replacements) -> Result<(), SpanError> {
    for (key, value) in table.iter().filter(|(key, _)| !TEXT_KEYS.contains(&key.get_ref().as_ref())) {
        match value.get_ref() {
            DeValue::String(text) => match number(key.get_ref(), text) {
                Ok(Some(number)) => meant.push((value.span(), number)),
                Ok(None) => {}
                Err(why) => return Err((value.span(), why)),
            },
            DeValue::Table(table) => collect_numbers(table, meant)?,
            DeValue::Array(of) => {
                of.iter()
                    .filter_map(|of| of.get_ref().as_table())
                    .try_for_each(|table| collect_numbers(table, meant))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// The unit of a key: its name, its size, and other units of the same quantity.
type Unit = (&'static str, u128, &'static [(&'static str, u128)]);

const MILLISECONDS: Unit = ("milliseconds", 1, TIMES);
const SECONDS: Unit = ("seconds", 1000, TIMES);
const MEBIBYTES: Unit = ("MiB", 1 << 20, SIZES);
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

/// Parses a boolean or a number, in the unit that the key's name implies. Another unit is accepted if the value
/// converts to an integer. `None` if the text is neither a number nor a boolean.
pub(super) fn number(key: &str, text: &str) -> Result<Option<String>, String> {
    let words = text.trim().replace('_', "").to_ascii_lowercase();
    if words == "true" || words == "false" {
        return Ok(Some(words));
    }
    let whole = |text: &str| text.parse::<i64>().ok().filter(|number| *number >= 0).map(|number| number.to_string());
    let unit = key.split('_').find_map(|word| match word {
        "mib" => Some(MEBIBYTES),
        "ms" => Some(MILLISECONDS),
        "seconds" => Some(SECONDS),
        _ => None,
    });
    if let Some(number) = whole(&words) {
        return Ok(Some(number));
    }
    let Some((name, one, units)) = unit else { return Ok(None) };
    let example = if name == "MiB" { "64, or \"64 MiB\"" } else { "30, or a time such as \"5 s\" or \"2 min\"" };
    let no_measure =
        || format!("`{key}` is in {name}, and {text:?} is not a valid amount: write a number such as {example}");
    let (digits, of) = words.split_at(words.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(words.len()));
    let of = of.trim().trim_end_matches("/s").trim_end_matches("per second").trim();
    let is_unit = |(unit, _): &&(&str, u128)| of == *unit || (unit.len() > 2 && of.strip_suffix('s') == Some(unit));
    let per = if of.is_empty() { one } else { units.iter().find(is_unit).ok_or_else(no_measure)?.1 };
    let (before, after) = digits.split_once('.').unwrap_or((digits, ""));
    if before.is_empty() || before.len() > 18 || after.len() > 6 {
        return Err(no_measure());
    }
    // In millionths of the given unit.
    let number: u128 = format!("{before}{after:0<6}").parse().map_err(|_| no_measure())?;
    let number = number * per;
    let one = one * 1_000_000;
    if !number.is_multiple_of(one) {
        let near = ((number + one / 2) / one).max(1);
        let why = if name == "MiB" { ", of 1048576 bytes each" } else { "" };
        return Err(format!("`{key}` is in whole {name}{why}, and {text:?} is not a whole number of them: try {near}"));
    }
    whole(&(number / one).to_string()).map(Some).ok_or_else(no_measure)
}

/// Adds a spelling suggestion to an unknown-key error.
fn explain(error: toml::de::Error, text: &str) -> toml::de::Error {
    let Some(span) = error.span() else { return error };
    if !error.message().starts_with("unknown field") {
        return error;
    }
    let mut names = error.message().split('`').skip(1).step_by(2);
    let Some(unknown) = names.next() else { return error };
    let known: Vec<&str> = names.collect();
    let hint = match nearest(unknown, known.iter().copied()) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None => format!("the keys are {}", known.join(", ")),
    };
    error_at(text, span, &format!("unknown key `{unknown}`: {hint}"))
}

/// The key of which `unknown` is probably a misspelling.
pub(super) fn nearest<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (distance, key) = known.map(|known| (distance(unknown, known), known)).min()?;
    (distance <= 1 + unknown.len() / 4).then_some(key)
}

/// The Levenshtein distance, ignoring the case of `one`.
fn distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (line, letter) in one.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], line + 1);
        for column in 0..other.len() {
            let changed = if letter.to_ascii_lowercase() == other[column] { diagonal } else { diagonal + 1 };
            diagonal = row[column + 1];
            row[column + 1] = changed.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[other.len()]
}

/// Builds a TOML parser error with a custom message at a byte range.
fn error_at(text: &str, span: Range<usize>, why: &str) -> toml::de::Error {
    struct Message<'a>(&'a str);
    impl<'de> DeserializeSeed<'de> for Message<'_> {
        type Value = ();
        fn deserialize<D: Deserializer<'de>>(self, of: D) -> Result<(), D::Error> {
            of.deserialize_any(self)
        }
    }
    impl Visitor<'_> for Message<'_> {
        type Value = ();
        fn expecting(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
            f.write_str(self.0)
        }
        fn visit_bool<E: serde::de::Error>(self, _: bool) -> Result<(), E> {
            Err(E::custom(self.0))
        }
    }
    let there = Spanned::new(span, DeValue::Boolean(false));
    let mut error = Message(why).deserialize(there.into_deserializer()).expect_err("it takes nothing");
    error.set_input(Some(text));
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    const CLEAN: &str = "cluster = \"80000000000000000000000000000001\"\nnode = 1\ndir = \"d\"\ngroups = 8\nretain_mib = 2048\n\
                         queue_ms_max = 5000\n[[members]]\nnode = 1\naddress = \"127.0.0.1:7001\"\n";

    fn read_bytes(bytes: &[u8]) -> Result<Config, ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        read(file.path())
    }

    #[test]
    fn a_zone_of_digits_stays_text_beside_a_number_in_quotes() {
        let config = read_bytes(CLEAN.replace("= 8", "= '8'\nzone = '1'").as_bytes()).unwrap();
        assert_eq!((config.groups, config.zone.as_deref()), (8, Some("1")));
    }

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let clean = read_bytes(CLEAN.as_bytes()).unwrap();
        let utf16 = |number: fn(u16) -> [u8; 2], mark: bool| -> Vec<u8> {
            let text = CLEAN.encode_utf16();
            mark.then_some(0xfeff).into_iter().chain(text).flat_map(number).collect()
        };
        let typed = [
            [b"\xef\xbb\xbf", CLEAN.as_bytes()].concat(),
            utf16(u16::to_le_bytes, true),
            utf16(u16::to_be_bytes, true),
            utf16(u16::to_le_bytes, false),
            utf16(u16::to_be_bytes, false),
            CLEAN.replace('\n', " \r\n").into_bytes(),
            CLEAN.replace(" = ", "\t=\t").into_bytes(),
            CLEAN.replace("\"d\"", "\u{201c}d\u{201d}").into_bytes(),
            CLEAN.replace("\"d\"", "\u{2018}d\u{2019}").into_bytes(),
            CLEAN.replace("= 8", "= \"8\"").replace("node = 1", "node = '1'").into_bytes(),
            CLEAN.replace("2048", "\"2048 MiB\"").into_bytes(),
            CLEAN.replace("2048", "\"2GiB\"").into_bytes(),
            CLEAN.replace("5000", "\"5s\"").into_bytes(),
            CLEAN.replace("5000", "\"5000 ms\"").into_bytes(),
            CLEAN.replace("5000", "5s # at most").into_bytes(),
            CLEAN.replace("5000", "5000ms").into_bytes(),
            CLEAN.replace("5000", "\"5.0 seconds\"").into_bytes(),
            CLEAN.replace("2048", "2048 MiB").into_bytes(),
            CLEAN.replace("2048", "2 GiB").into_bytes(),
        ];
        for bytes in typed {
            assert_eq!(read_bytes(&bytes).unwrap(), clean, "{}", String::from_utf8_lossy(&bytes));
        }
    }

    #[test]
    fn what_cannot_be_meant_is_named() {
        let refused = |bytes: &[u8]| read_bytes(bytes).unwrap_err().to_string();
        let windows = CLEAN.as_bytes().iter().map(|byte| if *byte == b'd' { 0xe4 } else { *byte }).collect::<Vec<_>>();
        assert!(refused(&windows).contains("byte 0xe4 in line 2 is not UTF-8"), "{}", refused(&windows));
        let typed = |from: &str, to: &str, line: &str, words: &str| {
            let text = refused(CLEAN.replace(from, to).as_bytes());
            assert!(text.contains(line) && text.contains(words), "{text} should say {line} and {words}");
        };
        // A million bytes or 1024 times 1024?
        typed("2048", "64MB", "line 5", "`retain_mib` is in whole MiB, of 1048576 bytes each, and \"64MB\" is not a");
        typed("2048", "\"64 parsecs\"", "line 5", "write a number such as 64, or \"64 MiB\"");
        typed("5000", "\"soon\"", "line 6", "`queue_ms_max` is in milliseconds, and \"soon\" is not a valid amount");
        typed("queue_ms_max = 5000", "session_idle_seconds = 1500ms", "line 6", "try 2");
        typed("retain_mib", "retain_mb", "line 5", "unknown key `retain_mb`: did you mean `retain_mib`?");
        typed("retain_mib", "Retain-MiB", "line 5", "did you mean `retain_mib`?");
        typed("address", "adress", "line 9", "unknown key `adress`: did you mean `address`?");
        typed("retain_mib", "colour", "line 5", "unknown key `colour`: the keys are cluster, node");
        // Even if something else had to be corrected first.
        typed("dir = \"d\"", "dir = \u{201c}d\u{201d}\nqueue_max = 5s", "line 4", "did you mean `queue_ms_max`?");
        assert!(refused(&[0xff, 0xfe, 0]).contains("save it as UTF-8"));
    }
}

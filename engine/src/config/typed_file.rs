//! Reads hand-written TOML files, with errors that name the cause.

use std::io::{Error, ErrorKind};
use std::ops::Range;
use std::path::Path;

use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use toml::Spanned;
use toml::de::DeValue;

use crate::config::ConfigError;

/// Reads a TOML file in UTF-8. An error has the line and, if possible, a remedy.
///
/// # Errors
/// If the file is unreadable, or cannot be parsed.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        let is_binary = error.kind() == ErrorKind::InvalidData;
        let error = if is_binary { Error::new(ErrorKind::InvalidData, SAVE_AS_UTF_8) } else { error };
        ConfigError::Read { path: path.to_owned(), error }
    })?;
    toml::from_str(&text)
        .map_err(|error| ConfigError::Parse { path: path.to_owned(), error: Box::new(explain(error, &text)) })
}

const SAVE_AS_UTF_8: &str = "the file has another encoding: save it as UTF-8";

fn explain(error: toml::de::Error, text: &str) -> toml::de::Error {
    let Some(span) = error.span() else { return error };
    if let Some(why) = unknown_key(error.message()) {
        return error_at(text, span, &why);
    }
    // A character that looks like a space or a quote, or like nothing, explains more than the parser's expectation.
    let start = text[..text.floor_char_boundary(span.start)].rfind('\n').map_or(0, |at| at + 1);
    let line = text[start..].split('\n').next().unwrap_or_default().trim_end_matches('\r');
    match line.char_indices().find_map(|(at, letter)| Some((start + at, letter, lookalike(letter)?))) {
        Some((at, letter, why)) if text.parse::<toml::Table>().is_err() => {
            error_at(text, at..at + letter.len_utf8(), &format!("U+{:04X} is {why}", u32::from(letter)))
        }
        _ => error,
    }
}

fn lookalike(letter: char) -> Option<&'static str> {
    Some(match letter {
        '\0' => "a zero byte, as in UTF-16: save the file as UTF-8",
        '\r' => "a carriage return without a line feed: save the file with LF or CRLF",
        '\u{2018}'..='\u{201f}' => "a typographic quote: type a plain one",
        '\u{200b}'..='\u{200f}' | '\u{2060}' => "an invisible character: delete it",
        _ if letter.is_whitespace() && !letter.is_ascii() => "a no-break or other special space: type a plain one",
        _ => return None,
    })
}

/// Adds a suggestion to serde's message about an unknown key.
fn unknown_key(message: &str) -> Option<String> {
    let mut names = message.strip_prefix("unknown field")?.split('`').skip(1).step_by(2);
    let unknown = names.next()?;
    let known: Vec<&str> = names.collect();
    Some(match nearest(unknown, known.iter().copied()) {
        Some(meant) => format!("unknown key `{unknown}`: did you mean `{meant}`?"),
        None => format!("unknown key `{unknown}`: the keys are {}", known.join(", ")),
    })
}

/// The key of which `unknown` is probably a misspelling.
pub(super) fn nearest<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let unknown = unknown.to_ascii_lowercase();
    let (distance, key) = known.map(|known| (strsim::levenshtein(&unknown, known), known)).min()?;
    (distance <= 1 + unknown.len() / 4).then_some(key)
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
    fn a_file_reads_the_same_however_it_was_saved() {
        let clean = read_bytes(CLEAN.as_bytes()).unwrap();
        let typed = [
            format!("\u{feff}{CLEAN}"),
            CLEAN.replace('\n', " \r\n"),
            CLEAN.replace(" = ", "\t=\t"),
            CLEAN.replace("2048", "\"2048 MiB\""),
            CLEAN.replace("2048", "\"2GiB\""),
            CLEAN.replace("2048", "\"2g\""),
            CLEAN.replace("5000", "\"5s\""),
            CLEAN.replace("5000", "\"5000\""),
            CLEAN.replace("5000", "\"5000.0\"").replace("2048", "\"2048.0\""),
            CLEAN.replace("5000", "\"5000 millisecond\"").replace("2048", "\"2147483648 byte\""),
            CLEAN.replace("5000", "\"5.0 seconds\""),
        ];
        for text in typed {
            assert_eq!(read_bytes(text.as_bytes()).unwrap(), clean, "{text}");
        }
    }

    #[test]
    fn another_encoding_is_named() {
        let windows = Vec::from_iter(CLEAN.bytes().map(|byte| if byte == b'd' { 0xe4 } else { byte }));
        let utf_16 = Vec::from_iter(CLEAN.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [windows, [&[0xff, 0xfe], &*utf_16].concat(), utf_16] {
            let text = read_bytes(&bytes).unwrap_err().to_string();
            assert!(text.contains("as UTF-8"), "{text}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_named() {
        let typed = |from: &str, to: &str, line: &str, words: &str| {
            let text = read_bytes(CLEAN.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(text.contains(line) && text.contains(words), "{text} should say {line} and {words}");
        };
        // A million bytes or 1024 times 1024?
        typed("2048", "\"64MB\"", "line 5", "in whole MiB, and \"64MB\" is not a whole number of them: try 61");
        typed("2048", "\"64 parsecs\"", "line 5", "write a number such as 64, or \"64 MiB\"");
        typed("2048", "-1", "line 5", "expected a whole number of MiB");
        typed("5000", "\"soon\"", "line 6", "in milliseconds, and \"soon\" is not a valid amount");
        typed("5000", "5s", "line 6", "quoted");
        typed("queue_ms_max = 5000", "session_idle_seconds = \"1500ms\"", "line 6", "try 2");
        typed("retain_mib", "retain_mb", "line 5", "unknown key `retain_mb`: did you mean `retain_mib`?");
        typed("retain_mib", "Retain-MiB", "line 5", "did you mean `retain_mib`?");
        typed("address", "adress", "line 9", "unknown key `adress`: did you mean `address`?");
        typed("retain_mib", "colour", "line 5", "unknown key `colour`: the keys are cluster, node");
        typed("\"d\"", "\u{201c}d\u{201d}", "line 3", "U+201C is a typographic quote");
        for spaced in ["dir\u{a0}= ", "dir =\u{a0}", "\u{a0}dir = "] {
            typed("dir = ", spaced, "line 3", "U+00A0 is a no-break");
        }
        typed("\n", "\r", "line 1", "carriage return");
    }
}

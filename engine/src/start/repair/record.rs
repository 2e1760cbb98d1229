//! The repair history in a data directory: an append-only JSON Lines file.

use std::fmt::Write;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write as _};
use std::path::Path;

use synod_wal::disk::private;

pub(crate) const RECORD: &str = "repairs.jsonl";
/// The prefix of a repair's first line. The lines for its groups start differently.
const REPAIR: &str = "{\"repair\":";
/// Longer lines are truncated when read.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Encodes `text` as a JSON string.
pub(crate) fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for character in text.chars() {
        match character {
            '"' | '\\' => out.extend(['\\', character]),
            control if (control as u32) < 0x20 => write!(out, "\\u{:04x}", control as u32).expect("strings grow"),
            other => out.push(other),
        }
    }
    out.push('"');
    out
}

/// Formats a Unix time as RFC 3339.
pub(crate) fn utc(seconds: u64) -> String {
    let days = seconds / 86_400;
    let rest = seconds % 86_400;
    // Years are counted from March, so that the leap day comes last; eras of 400 years have equal lengths.
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let of_era = shifted % 146_097;
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year_from_march = year_of_era + era * 400;
    let year = if month <= 2 { year_from_march + 1 } else { year_from_march };
    format!("{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", rest / 3600, rest / 60 % 60, rest % 60)
}

/// The first line of a repair's entry. One line per group follows.
pub(crate) fn head(fields: &str) -> String {
    format!("{REPAIR}{fields}}}")
}

/// Writes a new data directory's history: the old one's, followed by `lines`. The caller must sync the directory.
pub(crate) fn write(old: &Path, new: &Path, lines: &[String]) -> io::Result<()> {
    let file = new.join(RECORD);
    match fs::copy(old.join(RECORD), &file) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut record = private::options().create(true).append(true).open(&file)?;
    for line in lines {
        record.write_all(line.as_bytes())?;
        record.write_all(b"\n")?;
    }
    record.sync_all()
}

/// The first line of each repair in a data directory's history, truncated.
pub(crate) fn repairs(dir: &Path) -> io::Result<Vec<String>> {
    let file = match File::open(dir.join(RECORD)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut repairs = Vec::new();
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    let mut begins = true;
    loop {
        line.clear();
        // A longer line comes in pieces.
        if io::Read::take(&mut reader, LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
            return Ok(repairs);
        }
        if begins && line.starts_with(REPAIR.as_bytes()) {
            repairs.push(String::from_utf8_lossy(&line).trim_end().to_owned());
        }
        begins = line.ends_with(b"\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_people_do() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_709_164_800, "2024-02-29T00:00:00Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(utc(seconds), text);
        }
    }

    #[test]
    fn a_record_is_only_added_to() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        fs::create_dir(&old).unwrap();
        fs::create_dir(&new).unwrap();
        assert!(repairs(&old).unwrap().is_empty());
        write(&new, &old, &[head("1"), "{\"group\":1}".into()]).unwrap();
        write(&old, &new, &[head(&quoted("a\"b\\\n")), "x".repeat(200_000), head("3")]).unwrap();
        let told = repairs(&new).unwrap();
        assert_eq!(told, ["{\"repair\":1}", "{\"repair\":\"a\\\"b\\\\\\u000a\"}", "{\"repair\":3}"]);
        assert_eq!(repairs(&old).unwrap().len(), 1);
    }
}

//! The repair history in a data directory: an append-only JSON Lines file.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use synod_wal::disk::private;

pub(crate) const RECORD: &str = "repairs.jsonl";
/// The prefix of a repair's first line. The lines for its groups start differently.
const REPAIR: &str = "{\"repair\":";
/// Longer lines are truncated when read.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Encodes `text` as a JSON string.
pub(crate) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats a Unix time as RFC 3339.
pub(crate) fn utc(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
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
    fn a_record_is_only_added_to() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        fs::create_dir(&old).unwrap();
        fs::create_dir(&new).unwrap();
        assert!(repairs(&old).unwrap().is_empty());
        write(&new, &old, &[head("1"), "{\"group\":1}".into()]).unwrap();
        write(&old, &new, &[head(&quoted("a\"b\\\n")), "x".repeat(200_000), head("3")]).unwrap();
        let told = repairs(&new).unwrap();
        assert_eq!(told, ["{\"repair\":1}", "{\"repair\":\"a\\\"b\\\\\\n\"}", "{\"repair\":3}"]);
        assert_eq!(repairs(&old).unwrap().len(), 1);
    }
}

//! Empties the files that a command is to write, before anything can fail.
//!
//! It reads the bare words of the command line, because a mistyped flag is the earliest failure.
//!
//! Invariant: after a command has failed, none of its files holds an earlier result that could pass for its own. If there
//! is room, the earlier result stays in a file beside it until the new one is written.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::analysis::{self, COMPARE_HTML, MERGED_JSON, sweep_dir};
use crate::args::{Outputs, run_dir};
use crate::files::{FilesError, is_run_dir, write};

/// Empties the files of the command line with these words, which begin with the subcommand.
///
/// # Errors
/// When an earlier result cannot be emptied.
pub fn earlier_reports(words: &[OsString]) -> Result<(), FilesError> {
    if words.iter().any(|word| word == "--help" || word == "-h") {
        return Ok(());
    }
    let or = |flag: &str, default: PathBuf| value_of(words, flag).unwrap_or(default);
    // The files that the flags do not name differ from `base` in their extension.
    let (dir, base, kinds): (_, _, &[&str]) = match words.first().and_then(|word| word.to_str()) {
        Some("local" | "run") => (Some(or("dir", run_dir(Path::new("")))), "report".into(), &Outputs::KINDS),
        Some("sweep") => (Some(or("dir", sweep_dir())), "sweep".into(), &["json", "html"]),
        Some("merge") => (None, or("json", MERGED_JSON.into()), &Outputs::KINDS),
        Some("compare") => (None, COMPARE_HTML.into(), &["html"]),
        _ => return Ok(()),
    };
    for kind in kinds {
        let file = or(kind, dir.clone().unwrap_or_default().join(&base).with_extension(kind));
        match &dir {
            // Only `RunDir::open` may change a directory that is not yet a run directory.
            Some(dir) if file.starts_with(dir) && !is_run_dir(dir) => {}
            // The empty file tells `compare` that a run of its directory has failed. A failure to write is reported before the load.
            Some(_) if *kind == "json" && !file.exists() => _ = write(&file, ""),
            None if analysis::may_be_input(&file, *kind == "json") => {}
            _ => set_aside(&file)?,
        }
    }
    Ok(())
}

/// The last value of `--FLAG VALUE` or `--FLAG=VALUE`.
fn value_of(words: &[OsString], flag: &str) -> Option<PathBuf> {
    let value_at = |(position, word): (usize, &OsString)| {
        let rest = word.as_bytes().strip_prefix(b"--")?.strip_prefix(flag.as_bytes())?;
        match rest {
            [b'=', value @ ..] => Some(OsStr::from_bytes(value).into()),
            [] => words.get(position + 1).filter(|next| !next.as_bytes().starts_with(b"-")).map(PathBuf::from),
            _ => None,
        }
    };
    words.iter().enumerate().rev().find_map(value_at)
}

fn set_aside(file: &Path) -> Result<(), FilesError> {
    if fs::metadata(file).is_ok_and(|found| found.is_file() && 0 < found.len()) {
        let _ = fs::copy(file, aside(file));
        write(file, "")?;
    }
    Ok(())
}

/// Removes the copy of the earlier result, once `file` has the new one.
pub(crate) fn forget(file: &Path) {
    let _ = fs::remove_file(aside(file));
}

fn aside(file: &Path) -> PathBuf {
    file.with_added_extension("before-run")
}

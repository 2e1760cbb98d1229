//! Configuration files that are reloaded when they change.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// An `InvalidData` error prefixed with the file's path.
pub(crate) fn invalid_file(file: &Path, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.display()))
}

/// Reads a text file. Removes byte order marks, trims each line, and normalizes line endings.
pub(crate) fn read_text(file: &Path) -> io::Result<String> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
    let found = file.metadata().map_err(named)?;
    if !found.is_file() || found.len() > FILE_BYTES_MAX {
        return Err(invalid_file(file, "not a regular file, or larger than 1 MiB"));
    }
    let text = String::from_utf8(std::fs::read(file).map_err(named)?).ok().filter(|text| !text.contains('\0'));
    let text =
        text.ok_or_else(|| invalid_file(file, "the file is binary or in another encoding: save it as UTF-8 text"))?;
    Ok(text
        .replace('\u{feff}', "")
        .replace("\r\n", "\n")
        .split(['\r', '\n'])
        .flat_map(|line| [line.trim(), "\n"])
        .collect())
}

/// Takes the files' paths and contents.
type Parse<T> = fn(&[PathBuf], &[String]) -> io::Result<T>;

/// A value parsed from files. While the files are invalid, the last valid value stays in use.
pub(super) struct Watched<T> {
    files: Vec<PathBuf>,
    parse: Parse<T>,
    state: Mutex<Loaded<T>>,
}

/// The last valid contents of the files, and the value parsed from them.
struct Loaded<T> {
    texts: Vec<String>,
    value: Arc<T>,
}

impl<T> Watched<T> {
    pub(super) fn new(files: Vec<PathBuf>, parse: Parse<T>) -> io::Result<Self> {
        let texts = files.iter().map(|file| read_text(file)).collect::<io::Result<Vec<_>>>()?;
        let value = Arc::new(parse(&files, &texts)?);
        Ok(Self { files, parse, state: Mutex::new(Loaded { texts, value }) })
    }

    fn state(&self) -> MutexGuard<'_, Loaded<T>> {
        self.state.lock().expect("no holder panics")
    }

    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&self.state().value)
    }

    /// Returns whether the value has changed.
    pub(super) fn reload(&self) -> io::Result<bool> {
        let texts = self.files.iter().map(|file| read_text(file)).collect::<io::Result<Vec<_>>>()?;
        if texts == self.state().texts {
            return Ok(false);
        }
        let value = Arc::new((self.parse)(&self.files, &texts)?);
        *self.state() = Loaded { texts, value };
        tracing::info!(files = ?self.files, "reloaded changed files");
        Ok(true)
    }
}

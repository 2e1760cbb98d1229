//! Marker files: a WAL was opened, a WAL is suspect, or a repair has retired the data directory.

use std::io::{self, ErrorKind};
use std::path::Path;

use synod_wal::disk::private;

use super::paths::{REPAIRED, opened_file, suspect_file};
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::sealed;

/// Persists that a shard's WAL was opened: from now on, an empty WAL counts as lost.
pub(crate) fn mark_opened(path: &Path, shard: usize) -> io::Result<()> {
    let file = opened_file(path, shard);
    if !file.try_exists()? {
        private::create(&file)?.sync_all()?;
        sealed::sync_dir(path)?;
    }
    Ok(())
}

/// Whether a shard's WAL was ever opened.
pub(crate) fn was_opened(path: &Path, shard: usize) -> io::Result<bool> {
    opened_file(path, shard).try_exists()
}

/// Marks a shard's WAL as *suspect*: it must never vote again, for this reason.
pub(crate) fn mark_suspect(path: &Path, shard: usize, reason: &str) -> io::Result<()> {
    let mut file = private::create(suspect_file(path, shard))?;
    // The name alone is the mark, so a full disk costs only the reason.
    let _ = io::Write::write_all(&mut file, reason.as_bytes());
    file.sync_all()?;
    sealed::sync_dir(path)
}

/// The reason why a shard's WAL must never vote again, if it was marked so.
pub(crate) fn suspect_reason(path: &Path, shard: usize) -> io::Result<Option<String>> {
    match sealed::read(&suspect_file(path, shard)) {
        Ok(bytes) if bytes.is_empty() => Ok(Some("it has lost votes that a peer has seen".into())),
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Retires a data directory after a repair. `text` says which data directory now has its groups.
pub(crate) fn mark_repaired(path: &Path, text: &str) -> Result<(), DataDirError> {
    sealed::create(path, REPAIRED, text.as_bytes()).map_err(io_error(&path.join(REPAIRED)))
}

pub(super) fn refuse_repaired(path: &Path) -> Result<(), DataDirError> {
    let file = path.join(REPAIRED);
    match sealed::read(&file) {
        Ok(text) => Err(DataDirError::Repaired {
            path: path.to_owned(),
            text: String::from_utf8_lossy(&text).trim().to_owned(),
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_error(&file)(error)),
    }
}

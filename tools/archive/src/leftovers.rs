//! The unfinished uploads that killed writers leave in a directory. The store's listings hide them.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::format::Name;

/// An upload that has not grown for this long has no writer. If it has one, that writer fails, and tries again.
const IDLE_MIN: Duration = Duration::from_secs(3600);

/// The abandoned uploads in a folder of an archive, with their sizes. An upload is named `OBJECT#NUMBER`.
pub(crate) fn find(archive: &Path, folder: &str) -> io::Result<Vec<(PathBuf, u64)>> {
    let entries = match std::fs::read_dir(archive.join(folder)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = format!("{folder}/{}", entry.file_name().display());
        let is_upload = name
            .split_once('#')
            .is_some_and(|(object, number)| Name::parse(object).is_some() && number.parse::<u64>().is_ok());
        // An upload that finishes meanwhile has no metadata.
        if is_upload
            && let Ok(metadata) = entry.metadata()
            && metadata.modified()?.elapsed().is_ok_and(|idle| idle >= IDLE_MIN)
        {
            found.push((entry.path(), metadata.len()));
        }
    }
    Ok(found)
}

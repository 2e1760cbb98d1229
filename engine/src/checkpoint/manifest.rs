//! The list of files in a checkpoint that is a set of files.
//!
//! Invariant: a valid path cannot escape the directory that it is joined to. This matters because peers send manifests.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub(super) use crate::api::backup::CheckpointFile as Entry;
use crate::state::sessions::NUMBER_MAX;

/// Sorted by path, so a directory comes before its contents.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) entries: Vec<Entry>,
}

/// Prefixes an error with `path`.
pub(super) fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Manifest {
    /// Lists a directory recursively.
    pub(crate) fn of(root: &Path) -> io::Result<Self> {
        let mut entries = Vec::new();
        let mut prefixes = vec![String::new()];
        while let Some(prefix) = prefixes.pop() {
            let directory = root.join(&prefix);
            for found in fs::read_dir(&directory).map_err(with_path(&directory))? {
                let found = found.map_err(with_path(&directory))?;
                let refused = |why| with_path(&found.path())(io::Error::other(why));
                let name = found.file_name().into_string().map_err(|_| refused("its name is not UTF-8"))?;
                let path = prefix.clone() + &name;
                let metadata = found.metadata().map_err(with_path(&found.path()))?;
                if metadata.is_dir() {
                    prefixes.push(format!("{path}/"));
                } else if !metadata.is_file() {
                    return Err(refused("it is neither a file nor a directory"));
                }
                entries.push(Entry { path, bytes: metadata.is_file().then_some(metadata.len()) });
            }
        }
        entries.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(Self { entries })
    }

    /// The paths and sizes of the files.
    pub(super) fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.entries.iter().filter_map(|entry| Some((entry.path.as_str(), entry.bytes?)))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files().fold(0, |sum, (_, bytes)| sum.saturating_add(bytes))
    }

    pub(super) fn is_valid(&self) -> bool {
        let mut directories = HashSet::new();
        for entry in &self.entries {
            let name = match entry.path.rsplit_once('/') {
                // A parent must be a listed directory, so each of its components has passed the check below.
                Some((parent, _)) if !directories.contains(parent) => return false,
                Some((_, name)) => name,
                None => entry.path.as_str(),
            };
            if matches!(name, "" | "." | "..") || name.contains('\0') {
                return false;
            }
            if entry.bytes.is_none() {
                directories.insert(entry.path.as_str());
            }
        }
        self.entries.is_sorted_by(|one, other| one.path < other.path) && self.bytes() <= NUMBER_MAX / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leads_out_of_the_directory() {
        let is_valid = |paths: &[&str]| {
            let entry = |path: &&str| Entry {
                path: path.trim_end_matches('+').into(),
                bytes: (!path.ends_with('+')).then_some(1),
            };
            Manifest { entries: paths.iter().map(entry).collect() }.is_valid()
        };
        assert!(is_valid(&["..a", "a+", "a.b", "a/b+", "a/b/c"]) && is_valid(&[]));
        for paths in
            [&[".."][..], &["..+", "../a"], &["/a"], &["+", "/a"], &["a+", "a/../../b"], &["a/b"], &["a", "a/b"]]
        {
            assert!(!is_valid(paths), "{paths:?}");
        }
        for paths in [&["a", "a"][..], &["a\0"], &["."], &[""], &["a+", "a//b"]] {
            assert!(!is_valid(paths), "{paths:?}");
        }
    }
}

//! The run directory, which is emptied before each run, and the report files.
//!
//! Invariants: nothing is deleted from a directory without the marker file; two runs never share a directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::args::Outputs;
use crate::conditions::{Durability, SyncMode};
use crate::report::Report;
use crate::{hgrm, html, output, withdraw};

/// The file that marks a directory as a run directory.
pub const MARKER: &str = "synod-bench.marker";
/// The cluster file of `local`, in its run directory.
pub(crate) const CLUSTER_FILE: &str = "cluster.toml";

const MARKER_TEXT: &str = "\
synod-bench run directory, version 1
All that is in here belongs to synod-bench, which removes it before its next run.
";

/// A benchmark run's working directory. It starts with only the marker file, and is locked until dropped.
#[derive(Debug)]
pub struct RunDir {
    path: PathBuf,
    in_memory: bool,
    /// Keeps the directory locked.
    _marker: File,
}

impl RunDir {
    /// Creates the directory, or reuses one that is empty or has the marker file, deleting earlier runs' files.
    ///
    /// # Errors
    /// When it is not a directory, holds other files, is in use by another run, or cannot be changed.
    pub fn open(path: &Path) -> Result<Self, FilesError> {
        match fs::metadata(path) {
            Ok(found) if !found.is_dir() => return Err(FilesError::NotADirectory { path: path.to_owned() }),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir_all(path).map_err(failed("create", path))?;
            }
            Err(error) => return Err(failed("examine", path)(error)),
        }
        let marker = take(path)?;
        for name in names(path)?.iter().filter(|name| *name != MARKER) {
            remove(&path.join(name))?;
        }
        let path = path.canonicalize().map_err(failed("resolve", path))?;
        let in_memory = is_in_memory(&path)?;
        Ok(Self { path, in_memory, _marker: marker })
    }

    /// The absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where a replica keeps its data; not created here.
    #[must_use]
    pub fn replica(&self, node: u64) -> PathBuf {
        self.path.join(format!("node-{node}"))
    }

    /// Removes the data of the first `nodes` replicas, which must have ended. Their configs and logs stay.
    pub(crate) fn remove_replicas(&self, nodes: u16) -> Result<(), FilesError> {
        let replicas = (1..=nodes).map(|node| self.replica(node.into()));
        replicas.filter(|replica| replica.exists()).try_for_each(|replica| remove(&replica))
    }

    /// The effective durability of `sync` on this directory's file system.
    #[must_use]
    pub const fn durability(&self, sync: SyncMode) -> Durability {
        match (self.in_memory, sync) {
            (true, _) => Durability::None,
            (false, SyncMode::Durable) => Durability::Durable,
            (false, SyncMode::Os) => Durability::Os,
            (false, SyncMode::Unknown) => Durability::Unknown,
        }
    }
}

/// Checks that the directory is empty or has the marker file, and locks that file.
fn take(path: &Path) -> Result<File, FilesError> {
    let marker_path = path.join(MARKER);
    let found = names(path)?;
    let is_new = found.is_empty();
    if !is_new && !is_marked(&marker_path)? {
        let first = found.iter().min().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        return Err(FilesError::Foreign { path: path.to_owned(), found: first });
    }
    let mut marker = OpenOptions::new()
        .read(true)
        .write(true)
        .create(is_new)
        .truncate(false)
        .open(&marker_path)
        .map_err(failed("open", &marker_path))?;
    match flock(&marker, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => return Err(FilesError::InUse { path: path.to_owned() }),
        Err(error) => return Err(failed("lock", &marker_path)(error.into())),
    }
    if is_new {
        marker.write_all(MARKER_TEXT.as_bytes()).map_err(failed("write", &marker_path))?;
    }
    Ok(marker)
}

pub(crate) fn is_run_dir(dir: &Path) -> bool {
    is_marked(&dir.join(MARKER)).unwrap_or(false)
}

/// Whether `marker` is a marker file written by this program.
fn is_marked(marker: &Path) -> Result<bool, FilesError> {
    match fs::symlink_metadata(marker) {
        Ok(found) if !found.is_file() => return Ok(false),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(failed("examine", marker)(error)),
    }
    let mut text = Vec::new();
    // A crash can leave the marker empty. That is accepted, because markers are only created in empty directories.
    let limit = MARKER_TEXT.len() as u64 + 1;
    let file = File::open(marker).map_err(failed("open", marker))?;
    file.take(limit).read_to_end(&mut text).map_err(failed("read", marker))?;
    Ok(text.is_empty() || text == MARKER_TEXT.as_bytes())
}

fn names(path: &Path) -> Result<Vec<std::ffi::OsString>, FilesError> {
    let entries = fs::read_dir(path).map_err(failed("list", path))?;
    entries.map(|entry| Ok(entry.map_err(failed("list", path))?.file_name())).collect()
}

/// Removes a file or a whole directory; a link is removed, never followed.
fn remove(path: &Path) -> Result<(), FilesError> {
    let kind = fs::symlink_metadata(path).map_err(failed("examine", path))?;
    let removed = if kind.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.map_err(failed("remove", path))
}

fn is_in_memory(path: &Path) -> Result<bool, FilesError> {
    synod_wal::disk::is_in_memory(path).map_err(failed("examine the file system of", path))
}

/// Creates any missing report files, so that an unwritable path fails before the run instead of after it.
///
/// # Errors
/// When a file cannot be written.
pub fn prepare_reports(outputs: &Outputs) -> Result<(), FilesError> {
    for (_, path) in outputs.named() {
        OpenOptions::new().append(true).create(true).open(path).map_err(failed("write", path))?;
    }
    Ok(())
}

/// Writes the report files, and prints the report. A file that cannot be written costs neither the others nor the text.
///
/// # Errors
/// The first file that could not be rendered or written. The errors of later files are printed.
pub fn publish(report: &Report, outputs: &Outputs) -> Result<(), FilesError> {
    let (written, errors) = write_reports(report, outputs);
    output::print(report.text(&written));
    let mut errors = errors.into_iter();
    let first = errors.next();
    for error in errors {
        output::error(error);
    }
    first.map_or(Ok(()), Err)
}

/// Returns the files that were written, and the errors of the others.
fn write_reports<'a>(report: &Report, outputs: &'a Outputs) -> (Vec<&'a Path>, Vec<FilesError>) {
    let latencies = report.entries().all_due().unwrap_or_default();
    let json = serde_json::to_string_pretty(report).expect("a report has string keys only") + "\n";
    let hlog = report.hlog().map_err(|error| failed("write", &outputs.hlog)(io::Error::other(error)));
    let files = [
        (&outputs.json, Ok(json.into_bytes())),
        (&outputs.hgrm, Ok(hgrm::render(&latencies).into_bytes())),
        (&outputs.hlog, hlog),
        (&outputs.csv, report.csv().map_err(|error| failed("write", &outputs.csv)(error.into()))),
        (&outputs.html, html::render(report).map(String::into_bytes).map_err(FilesError::from)),
    ];
    let (mut written, mut errors) = (Vec::new(), Vec::new());
    for (path, content) in files {
        match content.and_then(|bytes| fs::write(path, bytes).map_err(failed("write", path))) {
            Ok(()) => written.push(path.as_path()),
            Err(error) => errors.push(error),
        }
    }
    for path in &written {
        withdraw::forget(path);
    }
    (written, errors)
}

pub(crate) fn write(path: &Path, text: &str) -> Result<(), FilesError> {
    fs::write(path, text).map_err(failed("write", path))
}

/// The run directory or a report file could not be used or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FilesError {
    /// There is a file where the directory should be.
    #[error("{} is not a directory: name another with --dir, or move it away", path.display())]
    NotADirectory {
        /// The file's path.
        path: PathBuf,
    },
    /// The directory has files, but no marker file from an earlier run.
    #[error(
        "{} is neither empty nor a run directory of synod-bench (it holds `{found}` and no {MARKER}): nothing was \
         touched; name an empty or new directory with --dir",
        path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The name of a file in the directory.
        found: String,
    },
    /// Another run is using the directory.
    #[error("{} is in use by another synod-bench: wait for it to end, or name another directory with --dir", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// An I/O error.
    #[error("cannot {doing} {}: {source}; check that the path exists, its permissions and free space", path.display())]
    Io {
        /// The operation.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The HTML report could not be rendered.
    #[error(transparent)]
    Html(#[from] html::HtmlError),
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FilesError {
    let path = path.to_owned();
    move |source| FilesError::Io { doing, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temporary() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    #[test]
    fn a_new_directory_is_made_and_marked() {
        let root = temporary();
        let path = root.path().join("a/b");
        let dir = RunDir::open(&path).unwrap();
        assert_eq!(fs::read_to_string(path.join(MARKER)).unwrap(), MARKER_TEXT);
        assert_eq!(dir.replica(2), dir.path().join("node-2"));
    }

    #[test]
    fn leftovers_of_an_earlier_run_are_removed_and_links_are_not_followed() {
        let (root, outside) = (temporary(), temporary());
        fs::write(outside.path().join("precious"), "x").unwrap();
        drop(RunDir::open(root.path()).unwrap());
        fs::create_dir_all(root.path().join("node-1/wal")).unwrap();
        fs::write(root.path().join("report.json"), "{}").unwrap();
        std::os::unix::fs::symlink(outside.path(), root.path().join("link")).unwrap();
        drop(RunDir::open(root.path()).unwrap());
        assert_eq!(names(root.path()).unwrap(), [MARKER]);
        assert!(outside.path().join("precious").exists());
    }

    #[test]
    fn a_foreign_directory_is_left_alone() {
        let root = temporary();
        fs::write(root.path().join("thesis.txt"), "x").unwrap();
        let error = RunDir::open(root.path()).unwrap_err().to_string();
        assert!(error.contains("thesis.txt") && error.contains("--dir"), "{error}");
        fs::write(root.path().join(MARKER), "something else").unwrap();
        assert!(matches!(RunDir::open(root.path()), Err(FilesError::Foreign { .. })));
        assert!(root.path().join("thesis.txt").exists());
    }

    #[test]
    fn a_marker_that_is_no_file_is_no_marker() {
        let root = temporary();
        fs::create_dir(root.path().join(MARKER)).unwrap();
        assert!(matches!(RunDir::open(root.path()), Err(FilesError::Foreign { .. })));
    }

    #[test]
    fn two_runs_never_share_a_directory() {
        let root = temporary();
        let first = RunDir::open(root.path()).unwrap();
        assert!(matches!(RunDir::open(root.path()), Err(FilesError::InUse { .. })));
        drop(first);
        assert!(RunDir::open(root.path()).is_ok());
    }

    #[test]
    fn a_file_is_no_directory() {
        let root = temporary();
        let path = root.path().join("file");
        fs::write(&path, "x").unwrap();
        assert!(matches!(RunDir::open(&path), Err(FilesError::NotADirectory { .. })));
        assert!(matches!(RunDir::open(&path.join("below")), Err(FilesError::Io { .. })));
    }

    #[test]
    fn durability_on_a_file_system_in_memory_is_none() {
        let root = temporary();
        let mut dir = RunDir::open(root.path()).unwrap();
        dir.in_memory = false;
        assert_eq!(dir.durability(SyncMode::Durable), Durability::Durable);
        assert_eq!(dir.durability(SyncMode::Os), Durability::Os);
        dir.in_memory = true;
        assert_eq!(dir.durability(SyncMode::Durable), Durability::None);
        assert_eq!(dir.durability(SyncMode::Os), Durability::None);
    }

    #[test]
    fn tmpfs_is_recognised_where_there_is_one() {
        // Nearly every Linux mounts one here; where none is, there is nothing to recognise.
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        if mounts.lines().any(|line| line.split(' ').nth(1) == Some("/dev/shm") && line.starts_with("tmpfs ")) {
            assert!(is_in_memory(Path::new("/dev/shm")).unwrap());
        }
        assert!(!is_in_memory(Path::new("/proc")).unwrap());
    }

    #[test]
    fn a_file_that_cannot_be_written_is_named_and_costs_no_other() {
        let root = temporary();
        let at = |name: &str| root.path().join(name);
        let outputs = Outputs {
            json: at("r.json"),
            hgrm: at("no/r.hgrm"),
            hlog: at("r.hlog"),
            csv: at("r.csv"),
            html: at("r.html"),
        };
        assert!(prepare_reports(&outputs).is_err());
        let report = crate::report::sample::full();
        let (written, errors) = write_reports(&report, &outputs);
        assert_eq!(written, [&outputs.json, &outputs.hlog, &outputs.csv, &outputs.html]);
        assert!(matches!(&errors[..], [error] if error.to_string().contains("no/r.hgrm")), "{errors:?}");
        assert_eq!(serde_json::from_slice::<Report>(&fs::read(&outputs.json).unwrap()).unwrap(), report);
        assert!(fs::read_to_string(&outputs.html).unwrap().starts_with("<!doctype html>"));
    }

    #[test]
    fn earlier_reports_are_set_aside_until_the_new_ones_are_written() {
        let root = temporary();
        let at = |kind: &str| root.path().join("r").with_extension(kind);
        let outputs =
            Outputs { json: at("json"), hgrm: at("hgrm"), hlog: at("hlog"), csv: at("csv"), html: at("html") };
        let withdraw = |dir: &Path| {
            let files = outputs.named().map(|(flag, file)| format!("--{flag}={}", file.display()).into());
            withdraw::earlier_reports(&[&["local".into(), "--dir".into(), dir.into()], &files[..]].concat()).unwrap();
        };
        let read = |suffix: &str| Outputs::KINDS.map(|kind| fs::read_to_string(at(&format!("{kind}{suffix}"))).ok());
        for (_, file) in outputs.named() {
            fs::write(file, "earlier").unwrap();
        }
        let earlier = read("");
        withdraw(root.path());
        assert_eq!(read(""), earlier, "a foreign directory is left alone");
        for _failed_run in 0..2 {
            withdraw(&at("run"));
            assert_eq!((read("").map(Option::unwrap).concat().as_str(), &read(".before-run")), ("", &earlier));
        }
        write_reports(&crate::report::sample::full(), &outputs);
        assert_eq!(read(".before-run"), [const { None }; 5]);
    }
}

//! Keeps WALs and checkpoints on other disks: `wal_dirs` and `checkpoint_dir`.
//!
//! A shard's directory, or its `checkpoints`, is then a symbolic link to a directory with a random name on that disk.
//! So offline tools need only the data directory, and a missing or swapped mount leaves a dangling link.
//!
//! Invariants:
//! - A dangling link is an error, never an empty log.
//! - A move copies to `NAME.moving`, and then exchanges the two names atomically. So `NAME` is complete at all times,
//!   and `NAME.moving` can always be deleted.
//! - Only directories with this module's names are deleted through a link. An operator's own links stay as they are.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use synod_wal::disk::private;

use super::error::{DataDirError, io_error};
use super::file_lock::{FileLock, LOCK_TIMEOUT};
use super::meta::era_of;
use super::sealed::sync_dir;
use crate::config::Config;
use crate::platform::exchange;
use crate::random::random_u128;

const CHECKPOINTS: &str = "checkpoints";
const MOVING: &str = "moving";
/// A directory on another disk is named `synod-NAME-RANDOM`.
const PREFIX: &str = "synod-";
const RANDOM_DIGITS: usize = 32;

/// Fails if the WAL in `log`, or its checkpoints, are on a disk that is not there.
pub(crate) fn check_mounts(log: &Path) -> Result<(), DataDirError> {
    for path in [log.to_owned(), log.join(CHECKPOINTS)] {
        if let Ok(target) = fs::read_link(&path)
            && !path.try_exists().map_err(io_error(&target))?
        {
            let text = format!(
                "its files are in {}, which is missing: mount the right disk there. If that disk is permanently lost, \
                 replace this node (`synod init --replace` in an empty directory)",
                target.display()
            );
            return Err(io_error(&path)(io::Error::new(ErrorKind::NotFound, text)));
        }
    }
    Ok(())
}

/// Finds a shard's files, also on a disk with a new mount point, and locks those outside the data directory: a copy of
/// the data directory has the same links.
pub(crate) fn claim(config: &Config, shard: usize, log: &Path) -> Result<Vec<FileLock>, DataDirError> {
    let mut locks = Vec::new();
    for (path, disk) in wanted(config, shard, log) {
        let Some(target) = own_target(&path) else { continue };
        if let Some(disk) = disk
            && let Some(name) = target.file_name()
        {
            let found = disk.join(name);
            if found.is_dir() && !target.exists() {
                relink(&path, &found).map_err(io_error(&path))?;
            }
        }
        match File::open(&path).map(|file| FileLock::acquire(file, LOCK_TIMEOUT)) {
            Ok(Ok(lock)) => locks.push(lock),
            Ok(Err(Errno::WOULDBLOCK)) => return Err(DataDirError::InUse(target)),
            // Some network file systems cannot lock a directory.
            _ => {}
        }
    }
    check_mounts(log)?;
    Ok(locks)
}

/// Creates a shard's directories where the config says, or moves them there. They must not be in use.
pub(crate) fn arrange(config: &Config, shard: usize, log: &Path) -> Result<(), DataDirError> {
    check_mounts(log)?;
    let mut steps = wanted(config, shard, log);
    // In this order, checkpoints never pass through a disk that is only meant for the WAL.
    if config.checkpoint_dir.is_some() && log.is_dir() {
        steps.reverse();
    }
    for (path, disk) in steps {
        let disk = disk.map(|disk| resolve(disk, &config.dir).map_err(io_error(disk))).transpose()?;
        place(&path, disk.as_deref()).map_err(io_error(&path))?;
    }
    Ok(())
}

fn wanted<'a>(config: &'a Config, shard: usize, log: &Path) -> [(PathBuf, Option<&'a Path>); 2] {
    [(log.to_owned(), config.wal_dir(shard)), (log.join(CHECKPOINTS), config.checkpoint_dir.as_deref())]
}

/// The absolute path of a configured directory. Creating it could hide a missing mount.
fn resolve(disk: &Path, data_dir: &Path) -> io::Result<PathBuf> {
    let refuse = |why| Err(io::Error::other(format!("`wal_dirs` or `checkpoint_dir` names this directory, but {why}")));
    if !disk.is_dir() {
        return refuse("there is none: mount its disk, or create it");
    }
    let disk = disk.canonicalize()?;
    let in_data_dir = disk.strip_prefix(data_dir.canonicalize()?).ok().and_then(|rest| rest.iter().next()?.to_str());
    if in_data_dir.and_then(era_of).is_some() || disk.ancestors().any(has_own_name) {
        return refuse("it belongs to a shard, and would be moved or deleted with that: choose another");
    }
    Ok(disk)
}

/// The target of a link that this module has made.
fn own_target(path: &Path) -> Option<PathBuf> {
    fs::read_link(path).ok().filter(|target| has_own_name(target))
}

fn has_own_name(dir: &Path) -> bool {
    let parts = dir.file_name().and_then(|name| name.to_str()?.strip_prefix(PREFIX)?.rsplit_once('-'));
    parts.is_some_and(|(name, random)| (name == CHECKPOINTS || era_of(name).is_some()) && random.len() == RANDOM_DIGITS)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

fn relink(path: &Path, target: &Path) -> io::Result<()> {
    // Not `MOVING`, whose target a start after a crash would delete.
    let new = path.with_extension("link");
    ignore_absent(fs::remove_file(&new))?;
    symlink(target.canonicalize()?, &new)?;
    fs::rename(&new, path)?;
    sync_parent(path)
}

/// Puts the directory `path` on `disk`, or into its parent.
fn place(path: &Path, disk: Option<&Path>) -> io::Result<()> {
    let staging = path.with_extension(MOVING);
    discard(&staging)?;
    let current = own_target(path).map(fs::canonicalize).transpose()?;
    if current.as_deref().and_then(Path::parent) == disk {
        return private::create_dir_durably(path);
    }
    let moved = stage_and_switch(path, &staging, disk).map_err(|error| {
        let to = disk.or(path.parent()).unwrap_or(path).display();
        io::Error::new(error.kind(), format!("cannot be moved to {to}, and stays where it was: {error}"))
    });
    // `staging` now has the old files or, after a failure, the unfinished copy.
    let discarded = discard(&staging);
    moved?;
    discarded
}

fn stage_and_switch(path: &Path, staging: &Path, disk: Option<&Path>) -> io::Result<()> {
    // The copy is durable before the switch, so that `path` has all files after any crash.
    stage(path, staging, disk)?;
    if path.try_exists()? { exchange(staging, path) } else { fs::rename(staging, path) }
}

/// Makes `staging` a durable copy of `path` on `disk`.
fn stage(path: &Path, staging: &Path, disk: Option<&Path>) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().display();
    let target = match disk {
        Some(disk) => disk.join(format!("{PREFIX}{name}-{:0RANDOM_DIGITS$x}", random_u128())),
        None => staging.to_owned(),
    };
    if disk.is_some() {
        // The link comes first, so that the next start finds an unfinished copy.
        symlink(&target, staging)
            .map_err(|error| io::Error::new(error.kind(), format!("the disk of `dir` takes no link to it: {error}")))?;
        sync_parent(staging)?;
    }
    private::directory().create(&target)?;
    if path.try_exists()? {
        tracing::warn!(from = %path.display(), to = %target.display(), "moving files to their configured disk");
        copy_tree(path, &target, &mut HashMap::new())?;
    }
    sync_parent(&target)
}

/// Copies a directory's content. `copies` has the copy of each inode, because checkpoints share files.
fn copy_tree(from: &Path, to: &Path, copies: &mut HashMap<(u64, u64), PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        let found = entry.metadata()?;
        if found.is_symlink() {
            symlink(fs::canonicalize(&from).or_else(|_| fs::read_link(&from))?, to)?;
        } else if found.is_dir() {
            private::directory().create(&to)?;
            copy_tree(&from, &to, copies)?;
        } else {
            let earlier_copy = copies.insert((found.dev(), found.ino()), to.clone());
            link_or_copy(&earlier_copy.unwrap_or(from), &to)?;
            if copies.len().is_multiple_of(16) {
                tracing::info!(files = copies.len(), "still moving files");
            }
        }
    }
    sync_dir(to)
}

/// Gives a file a second name, or makes a durable copy if that name is on another file system.
pub(crate) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            fs::copy(from, to)?;
            File::open(to)?.sync_all()
        }
        linked => linked,
    }
}

/// Deletes a directory, or a link and its directory. Links within it are not followed: its copy has the same ones.
fn discard(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    // An exchange must be durable before files are deleted on another disk.
    sync_parent(path)?;
    // The link goes last, so that a repeated call still finds the files.
    if let Some(target) = own_target(path) {
        ignore_absent(fs::remove_dir_all(target))?;
    }
    fs::remove_dir_all(path)
}

/// Fails if a restart of the host or container would lose the node's files, unless the config allows that.
pub(crate) fn check_durable(config: &Config) -> Result<(), DataDirError> {
    match config.dir_on_tmpfs() {
        Some(dir) if !config.allow_tmpfs => Err(DataDirError::InMemory(dir.to_owned())),
        _ => Ok(()),
    }
}

/// Deletes a file or directory of the data directory, with everything that it has on other disks.
pub(crate) fn remove_all(path: &Path) -> io::Result<()> {
    let is_own = own_target(path).is_some();
    if !is_own && !path.symlink_metadata()?.is_dir() {
        return fs::remove_file(path);
    }
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            remove_all(&entry?.path())?;
        }
    }
    discard(path)
}

fn ignore_absent(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn a_move_that_is_cut_short_loses_nothing_and_leaves_nothing() {
        for (from, to, is_exchanged) in (0..18).map(|case| (case % 3, case / 3 % 3, case >= 9)) {
            let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
            let config = |disk: usize| Config {
                wal_dirs: Vec::from_iter((disk > 0).then(|| dirs[disk].path().into())),
                checkpoint_dir: Some(dirs[3].path().into()),
                ..Config::new(1, 1, dirs[0].path(), Vec::new())
            };
            let log = dirs[0].path().join("shard-0");
            let (files, staging) = ([log.join("1.seg"), log.join("checkpoints/1")], log.with_extension(MOVING));
            arrange(&config(from), 0, &log).unwrap();
            files.iter().for_each(|file| fs::write(file, "data").unwrap());

            stage(&log, &staging, config(to).wal_dir(0)).unwrap();
            if is_exchanged { exchange(&staging, &log) } else { fs::remove_file(staging.join("1.seg")) }.unwrap();
            arrange(&config(to), 0, &log).unwrap();

            files.iter().for_each(|file| assert_eq!(fs::read(file).unwrap(), b"data"));
            assert_eq!(dirs.each_ref().map(|dir| entries(dir.path())), [1, (to == 1).into(), (to == 2).into(), 1]);
            let nested = Config { checkpoint_dir: Some(log.clone()), ..config(to) };
            assert!(arrange(&nested, 0, &log).unwrap_err().to_string().contains("belongs to a shard"));
            remove_all(&log).unwrap();
            assert!(dirs.iter().all(|dir| entries(dir.path()) == 0));
        }
    }

    #[test]
    fn an_operators_link_is_neither_moved_nor_followed_by_a_deletion() {
        let [data, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let log = data.path().join("shard-0");
        symlink(disk.path(), &log).unwrap();
        arrange(&Config::new(1, 1, "", Vec::new()), 0, &log).unwrap();
        assert_eq!(fs::read_link(&log).unwrap(), disk.path());
        remove_all(&log).unwrap();
        assert_eq!((entries(data.path()), entries(disk.path())), (0, 1));
    }
}

//! The names of the files and directories in a data directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::data_dir::superblock;

pub(in crate::data_dir) const META: &str = "meta";
pub(super) const LOCK: &str = "lock";
pub(super) const REPAIRED: &str = "repaired";
const ERA: &str = "era-";

/// Whether a file was created by the file system or the platform, and so may appear in an empty directory.
pub(crate) fn is_of_volume(name: &OsStr) -> bool {
    let Some(name) = name.to_str() else { return false };
    // ext4; snapshots of NetApp, btrfs and ZFS; quotas; a projected Kubernetes volume; a network mount; macOS.
    let names = ["lost+found", ".snapshot", ".snapshots", ".zfs", "quota.user", "quota.group", ".DS_Store"];
    names.contains(&name) || ["aquota.", "..", ".nfs"].iter().any(|prefix| name.starts_with(prefix))
}

/// The directory of the WALs after `era` reshardings.
pub(crate) fn era_dir(path: &Path, era: u64) -> PathBuf {
    if era == 0 { path.to_owned() } else { path.join(format!("{ERA}{era}")) }
}

/// The era (number of reshardings) that a file in the data directory belongs to. Quarantined WALs belong to none.
pub(in crate::data_dir) fn era_of(name: &str) -> Option<u64> {
    if let Some(era) = name.strip_prefix(ERA) {
        return era.parse().ok();
    }
    let rest = name.strip_prefix("shard-")?;
    let shard = [".opened", ".suspect", ".moving", superblock::SUFFIX]
        .into_iter()
        .find_map(|suffix| rest.strip_suffix(suffix))
        .unwrap_or(rest);
    if shard.parse::<usize>().is_ok() { Some(0) } else { None }
}

/// The directory of a shard's WAL; `path` is the result of [`era_dir`].
pub(crate) fn log_dir(path: &Path, shard: usize) -> PathBuf {
    path.join(format!("shard-{shard}"))
}

/// The path of a quarantined WAL within the data directory.
pub(crate) fn aside_dir(path: &Path, shard: usize, log: u128) -> PathBuf {
    path.join(format!("{}{:016x}", aside_prefix(shard), log as u64))
}

/// All quarantined WALs of a shard.
pub(crate) fn aside_dirs(path: &Path, shard: usize) -> io::Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&aside_prefix(shard)) && entry.path().is_dir() {
            dirs.push(entry.path());
        }
    }
    dirs.sort();
    Ok(dirs)
}

/// For a full disk: names a shard's quarantined WALs, and says when they may be deleted.
pub(crate) fn aside_advice(path: &Path, shard: usize) -> Vec<String> {
    let describe = |dir: PathBuf| {
        let files = fs::read_dir(&dir).into_iter().flatten().filter_map(|entry| entry.ok()?.metadata().ok());
        let mib = files.map(|file| file.len()).sum::<u64>() >> 20;
        let dir = dir.canonicalize().unwrap_or(dir);
        format!(
            "{} takes {mib} MiB: it is a WAL that was set aside, which only `synod repair` reads. Delete it if \
             `synod status` shows a leader for every group",
            dir.display()
        )
    };
    aside_dirs(path, shard).unwrap_or_default().into_iter().map(describe).collect()
}

fn aside_prefix(shard: usize) -> String {
    format!("shard-{shard}.damaged-")
}

pub(super) fn opened_file(path: &Path, shard: usize) -> PathBuf {
    path.join(format!("shard-{shard}.opened"))
}

pub(super) fn suspect_file(path: &Path, shard: usize) -> PathBuf {
    path.join(format!("shard-{shard}.suspect"))
}

//! A base backup, and the proof that it can recover to the log's end.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use bytes::Buf;
use synod::log::Bounds;

use crate::records::{LIMITS, Limits, Record, Records};
use crate::wal::{Kind, Position, Store, parse_lsn};
use crate::{Error, Result, in_file, invalid, segments};

/// How long a receiver may take to append the end of a new backup.
pub(crate) const CATCH_UP: Duration = Duration::from_secs(10);
const CONTROL_BYTES: usize = 8192;
/// PostgreSQL needs these even if they are empty. No manifest lists them, and some ways to copy drop them.
const DIRECTORIES: &str = "pg_commit_ts pg_dynshmem pg_logical/mappings pg_logical/snapshots pg_multixact/members \
    pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc pg_twophase pg_wal";

pub(crate) struct Backup {
    dir: PathBuf,
    pub(crate) start: Position,
    is_from_standby: bool,
    control: Vec<u8>,
}

/// How far a recovery gets, and the limits that it needs until there.
pub(crate) struct Replay {
    pub(crate) end: Position,
    pub(crate) limits: Limits,
}

impl Backup {
    pub(crate) async fn open(store: &Store, dir: &Path) -> Result<Self> {
        let unusable = |why: &str| invalid(format_args!("{} is not a readable base backup: {why}", dir.display()));
        let read = |name| {
            let remedy = "It must be complete, unpacked, and never started";
            fs::read(dir.join(name)).map_err(|error| unusable(&format!("{name}: {error}. {remedy}")))
        };
        let (label, control) = (read("backup_label")?, read("global/pg_control")?);
        let label = String::from_utf8_lossy(&label);
        let field = |name| label.lines().find_map(|line| line.strip_prefix(name)?.split(' ').next());
        if field("INCREMENTAL FROM LSN: ").is_some() {
            return Err(unusable("it is incremental. Use the output of pg_combinebackup"));
        }
        let timeline = field("START TIMELINE: ").and_then(|number| number.parse().ok());
        let (Some(timeline), Some(lsn), CONTROL_BYTES) =
            (timeline, field("START WAL LOCATION: ").and_then(parse_lsn), control.len())
        else {
            return Err(unusable("backup_label or global/pg_control is damaged"));
        };
        if !dir.join("backup_manifest").exists() {
            return Err(unusable("it has no backup_manifest. If it is certainly complete, write `{}` into that file"));
        }
        if let Some(name) = damaged_file(dir)? {
            return Err(unusable(&format!("{name} is missing, or differs from backup_manifest")));
        }
        let missing: Vec<_> = DIRECTORIES.split(' ').filter(|name| !dir.join(name).is_dir()).collect();
        if !missing.is_empty() {
            let names = missing.join(" ");
            return Err(unusable(&format!("it lacks directories. If they were empty, run `mkdir -p {names}` in it")));
        }
        let start = Position { timeline, lsn, ..store.tail().await?.1.start };
        start.check_system((&control[..]).get_u64_ne())?;
        Ok(Self { dir: dir.into(), start, is_from_standby: field("BACKUP FROM: ") == Some("standby"), control })
    }

    /// Reads the log as a recovery would. Returns `None` if the log has yet to reach the backup's end.
    pub(crate) async fn prove(&self, store: &Store) -> Result<Option<Replay>> {
        let (bounds, last) = store.tail().await?;
        segments::first_index(store, bounds, self.start.segment_start()).await?;
        let open_timeline = last.start.timeline + u32::from(last.kind == Kind::Fence);
        match self.find_end(async |start| segments::read(store, bounds, start).await).await? {
            Some(replay) => replay.follow(store, bounds).await.map(Some),
            None if self.start.timeline >= open_timeline => Ok(None),
            None => Err(Error::OtherHistory),
        }
    }

    /// Looks for the backup's end in some WAL. Fails if the backup is of a server with other WAL.
    pub(crate) async fn find_end(
        &self,
        read_segment: impl AsyncFnMut(Position) -> Result<Vec<u8>>,
    ) -> Result<Option<Replay>> {
        // The offsets are those of `ControlFileData` in `pg_control.h`. A checkpoint's length depends on the version.
        let (lsn, copy) = ((&self.control[32..]).get_u64_ne(), &self.control[40..]);
        let mut records = Records::new(Position { lsn, ..self.start }, read_segment);
        let rest = match records.next().await {
            Ok(Some(Record::Checkpoint(checkpoint))) if copy.starts_with(&checkpoint) => &copy[checkpoint.len()..],
            Ok(Some(_)) | Err(Error::NoRecord(_)) => return Err(Error::OtherHistory),
            other => return other.map(|_| None),
        };
        let (min_recovery_point, mut limits) = ((&rest[8..]).get_u64_ne(), &rest[52..]);
        // A standby cannot write a record at its backup's end.
        while !self.is_from_standby || records.position.lsn < min_recovery_point {
            match records.next().await? {
                Some(Record::BackupEnd(start)) if start == self.start.lsn && !self.is_from_standby => break,
                Some(_) => {}
                None => return Ok(None),
            }
        }
        Ok(Some(Replay { end: records.position, limits: LIMITS.map(|_| limits.get_u32_ne()) }))
    }

    /// Whether the backup has the WAL to start without the log.
    pub(crate) async fn is_self_contained(&self) -> bool {
        let read = async |start: Position| Ok(fs::read(self.dir.join("pg_wal").join(start.segment_name()))?);
        matches!(self.find_end(read).await, Ok(Some(_)))
    }
}

impl Replay {
    /// Continues through all timelines, to the log's last complete record.
    pub(crate) async fn follow(mut self, store: &Store, bounds: Bounds) -> Result<Self> {
        loop {
            let branch = store.timeline_from(bounds, self.end.timeline + 1).await?.map(|entry| entry.start);
            let mut records = Records::new(self.end, async |start| segments::read(store, bounds, start).await);
            while branch.is_none_or(|branch| records.position.lsn < branch.lsn)
                && let Some(record) = records.next().await?
            {
                match record {
                    Record::Limits(limits) => self.limits = std::array::from_fn(|i| self.limits[i].max(limits[i])),
                    Record::MinimalWal => return Err(Error::MinimalWal(records.position.lsn)),
                    Record::Checkpoint(_) | Record::BackupEnd(_) | Record::Other => {}
                }
            }
            match branch {
                None => return Ok(Self { end: records.position, ..self }),
                Some(branch) if branch.lsn == records.position.lsn => self.end = branch,
                Some(_) => return Err(Error::OtherHistory),
            }
        }
    }
}

/// Detects an interrupted or damaged copy. Only data files count: operators edit the others.
fn damaged_file(dir: &Path) -> Result<Option<String>> {
    let path = dir.join("backup_manifest");
    let manifest = fs::read(&path).and_then(|json| Ok(serde_json::from_slice::<serde_json::Value>(&json)?));
    Ok(manifest.map_err(in_file(&path))?["Files"].as_array().into_iter().flatten().find_map(|file| {
        let name = file["Path"].as_str()?;
        let is_data = ["base", "global", "pg_multixact", "pg_tblspc", "pg_xact"].contains(&name.split_once('/')?.0);
        (is_data && !is_intact(&dir.join(name), file).unwrap_or(false)).then(|| name.to_owned())
    }))
}

/// Compares a file with its entry in the manifest.
fn is_intact(path: &Path, entry: &serde_json::Value) -> io::Result<bool> {
    if Some(fs::metadata(path)?.len()) != entry["Size"].as_u64() {
        return Ok(false);
    }
    if entry["Checksum-Algorithm"] != "CRC32C" {
        return Ok(true);
    }
    let mut sum = crc32c::Crc32cWriter::new(io::sink());
    io::copy(&mut io::BufReader::with_capacity(1 << 20, fs::File::open(path)?), &mut sum)?;
    // The manifest has the checksum's bytes in the server's order.
    Ok(entry["Checksum"] == format!("{:08x}", sum.crc32c().to_be()))
}

//! Read-only inspection of a data directory, whether its node is running or not. No lock is held.
//!
//! WALs are read by the recovery code, so the verdict is the one that a starting node would reach.

mod files;
mod record;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use synod_wal::disk::FileSource;
use synod_wal::recover::{Expect, RecoverError, Recovery, Verdict, Visit, recover};

pub use record::Record;

use crate::api::groups::{catalog_group, name_of};
use crate::api::outcome::GroupId;
use crate::config::Config;
use crate::data_dir::disks;
use crate::data_dir::error::DataDirError;
use crate::data_dir::machines::MACHINES;
use crate::data_dir::meta::{self, MetaV8};
use crate::data_dir::superblock::SuperblockFile;
use crate::shard::storage::recovery::Recoverer;

/// The most attempts to read a WAL while its node is writing.
const TRIES: usize = 3;

/// A read-only view of a data directory.
pub struct Inspector {
    path: PathBuf,
    meta: MetaV8,
    is_running: bool,
}

/// The result of scanning a shard's WAL.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LogSurvey {
    /// The shard.
    pub shard: usize,
    /// The sequence number of the last non-empty WAL frame (write batch) that was read.
    pub last_frame: u64,
    /// Usage by record kind.
    pub kinds: BTreeMap<&'static str, Usage>,
    /// Usage by group uid.
    pub groups: BTreeMap<u128, Usage>,
    /// The bytes used in each segment, by generation.
    pub segments: BTreeMap<u64, u64>,
    /// Why the WAL is unreadable or must not vote, if so.
    pub damage: Option<String>,
    /// A remark about the WAL's tail that does not indicate damage.
    pub note: Option<String>,
    numbers: HashMap<u128, GroupId>,
}

/// A count and total size of records.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Usage {
    /// The number of records.
    pub records: u64,
    /// Their size in bytes, including headers.
    pub bytes: u64,
}

impl LogSurvey {
    /// The group or catalog with this uid; `None` if it was dropped.
    pub fn group(&self, uid: u128) -> Option<GroupId> {
        self.numbers.get(&uid).copied()
    }

    /// A human-readable name for the group with this uid.
    pub fn name(&self, uid: u128) -> String {
        self.group(uid).map_or_else(|| format!("dropped {uid:032x}"), name_of)
    }
}

impl Inspector {
    /// Reads the data directory's `meta` file.
    ///
    /// # Errors
    /// If `path` is not a data directory, or the file is damaged.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let meta = meta::read_meta(path)?;
        Ok(Self { path: path.to_owned(), meta, is_running: meta::is_in_use(path) })
    }

    /// The shard count.
    pub fn shards(&self) -> usize {
        self.meta.logs.len()
    }

    /// The data directory's identity and settings, as human-readable names and values.
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        let meta = &self.meta;
        let mut facts = vec![
            ("cluster", format!("{:032x}", meta.cluster)),
            ("node", meta.node.to_string()),
            ("running", self.is_running.to_string()),
            ("format", meta.file_format().to_string()),
            ("incarnation", format!("{:032x}", meta.incarnation)),
            ("starts", meta.boot.to_string()),
            ("groups", meta.groups.to_string()),
            ("phase_2", meta.phase_2.to_string()),
            ("witness", meta.witness.to_string()),
            ("replacement", meta.replacement.to_string()),
            ("shards", self.shards().to_string()),
            ("first_shards", meta.first.len().to_string()),
            ("era", meta.era.to_string()),
        ];
        for (shard, ids) in meta.logs.iter().enumerate() {
            facts.push(("log", format!("{:032x} in {}", ids.log, meta::log_dir(&self.logs(), shard).display())));
        }
        facts.extend(
            meta.moved.iter().map(|moved| ("moved", format!("group {} to shard {}", moved.group, moved.shard))),
        );
        facts.extend(meta.formats.iter().map(|(name, version)| ("uses", format!("{name} version {version}"))));
        if !meta.roster.is_empty() {
            facts.push(("uses", "synod.roster version 1".into()));
        }
        facts
    }

    fn logs(&self) -> PathBuf {
        meta::era_dir(&self.path, self.meta.era)
    }

    fn scan(&self, shard: usize, visit: &mut Visit<'_>) -> Result<Recovery, RecoverError> {
        let dir = meta::log_dir(&self.logs(), shard);
        if dir.try_exists().is_ok_and(|is_there| !is_there) {
            return Ok(Recovery::empty());
        }
        // The segment size only determines which unused files can be recycled.
        let expect = Expect::new(shard as u32, self.meta.logs[shard].log, 0);
        let extent = SuperblockFile::new(&self.logs(), shard).extent(expect.incarnation, self.meta.boot);
        recover(&mut FileSource::new(dir), expect.with(extent), visit)
    }

    /// Whether the data directory is of the other kind than a node that `runs_machine` or not: it has entries, but none
    /// of the state machine; or a group begins with one. `is_entry` recognizes the state machine's entries.
    ///
    /// Reads the WALs only where the node cannot tell by itself, as in an earlier release's directory.
    pub fn is_of_other_kind(&self, runs_machine: bool, is_entry: impl Fn(&[u8]) -> bool) -> bool {
        // An empty record is a bare node's, which lets a state machine start.
        let is_recorded = self.path.join(MACHINES).metadata().is_ok_and(|file| file.len() > 0 || !runs_machine);
        if self.is_running || is_recorded {
            return false;
        }
        let mut groups = HashSet::new();
        let mut is_found = false;
        for shard in 0..self.shards() {
            // The node reports damage when it starts.
            let _ = self.scan(shard, &mut |place, frame, header, body| {
                // A plain log may hold anything, so its later entries prove nothing.
                if is_found || !runs_machine && groups.contains(&header.uid) {
                    return;
                }
                let record = Record { place, frame, header, body, plain: Default::default() };
                if let Some(entry) = record.entries().and_then(|entries| entries.iter().next()) {
                    groups.insert(header.uid);
                    is_found = is_entry(entry);
                }
            });
            if is_found {
                return !runs_machine;
            }
        }
        runs_machine && !groups.is_empty()
    }

    /// Reads and verifies a shard's whole WAL. Calls `progress` with the record bytes read so far.
    ///
    /// # Panics
    /// If there is no such shard.
    pub fn survey(&self, shard: usize, progress: &mut dyn FnMut(u64)) -> LogSurvey {
        if let Err(error) = disks::check_mounts(&meta::log_dir(&self.logs(), shard)) {
            return LogSurvey { shard, damage: Some(error.to_string()), ..LogSurvey::default() };
        }
        let mut tries: Vec<(LogSurvey, String)> = Vec::new();
        for _ in 0..TRIES {
            // Concurrent writes and reclamation look like damage too, but never twice at the same location.
            match self.survey_once(shard, progress) {
                (survey, Some(place)) if self.is_running && tries.iter().all(|(_, before)| *before != place) => {
                    tries.push((survey, place))
                }
                (survey, _) => return survey,
            }
        }
        let (furthest, _) = tries.into_iter().max_by_key(|(survey, _)| survey.last_frame).expect("there were tries");
        let note = "the node is writing, so later WAL frames are not checked: stop it to check them all";
        LogSurvey { damage: None, note: Some(note.into()), ..furthest }
    }

    /// Scans a shard's WAL once. Also returns the location at which reading failed, if it did.
    fn survey_once(&self, shard: usize, progress: &mut dyn FnMut(u64)) -> (LogSurvey, Option<String>) {
        let mut survey = LogSurvey { shard, ..LogSurvey::default() };
        let mut recoverer = Recoverer::default();
        let mut bytes = 0;
        let scanned = self.scan(shard, &mut |place, frame, header, body| {
            recoverer.replay_unindexed(place, header, body);
            for usage in [
                survey.kinds.entry(record::kind_name(header)).or_default(),
                survey.groups.entry(header.uid).or_default(),
            ] {
                usage.records += 1;
                usage.bytes += u64::from(place.bytes);
            }
            survey.segments.insert(place.generation, place.offset + u64::from(place.bytes));
            bytes += u64::from(place.bytes);
            if std::mem::replace(&mut survey.last_frame, frame) != frame {
                progress(bytes);
            }
        });
        let hole = self.name_groups(&mut survey, &mut recoverer);
        let recovery = match scanned {
            Ok(recovery) => recovery,
            Err(error) => {
                let place = if let RecoverError::Damaged { file, offset, .. } = &error {
                    format!("{file} {offset}")
                } else {
                    error.to_string()
                };
                return (LogSurvey { damage: Some(error.to_string()), ..survey }, Some(place));
            }
        };
        if !self.is_running
            && let Verdict::TornTail { file, offset } = &recovery.verdict
        {
            survey.note =
                Some(format!("{file} has a torn tail at byte {offset}, as after a crash: a start cuts it off"));
        }
        let is_lost = recovery.segments.is_empty() && meta::was_opened(&self.logs(), shard).unwrap_or(true);
        let suspect = meta::suspect_reason(&self.logs(), shard).unwrap_or_else(|error| Some(error.to_string()));
        survey.damage = if suspect.is_some() {
            suspect
        } else if is_lost {
            Some("its log is lost: it was opened once, and has no segments now".into())
        } else if let Some((at, _)) = recoverer.malformed {
            Some(format!("this release cannot read the record at byte {} of segment {}", at.offset, at.generation))
        } else {
            hole
        };
        (survey, None)
    }

    /// Maps uids to group ids. Returns a description of the first missing slot, if any.
    fn name_groups(&self, survey: &mut LogSurvey, recoverer: &mut Recoverer) -> Option<String> {
        let meta = &self.meta;
        let config = Config {
            groups: meta.groups,
            shards: self.shards(),
            first_shards: Some(meta.first.len()),
            ..Config::new(meta.cluster, meta.node, "", Vec::new())
        };
        let directories =
            (0..meta.first.len() as u64).map(|number| (config.catalog_uid(number), catalog_group(number)));
        let moved = meta.moved.iter().map(|moved| (moved.uid(&config), moved.group));
        let mut left: Vec<_> =
            (1..=meta.groups).map(|group| (config.group_uid(group), group)).chain(directories).chain(moved).collect();
        let absent = recoverer.absent(&config, &meta.roster);
        let mut missing = None;
        while let Some((uid, group)) = left.pop() {
            if survey.groups.contains_key(&uid) && survey.numbers.insert(uid, group).is_none() {
                let (_, found, hole) = recoverer.finish_up_to_hole(uid);
                left.extend(
                    found.apply.catalog.iter().map(|(slot, made)| (config.uid_of_group(made.id, slot), made.id)),
                );
                // Ignore the leftover records of a group that is now on another shard or node.
                let moved = meta.moved.iter().find(|moved| moved.group == group);
                let shard = moved.map_or_else(|| config.shard_map().shard(group), |moved| moved.shard as usize);
                let is_here = shard == survey.shard && !absent.contains(&uid);
                if is_here
                    && missing.is_none()
                    && let Some(slot) = hole
                {
                    missing = Some(format!("slot {slot} of {} is missing", name_of(group)));
                }
            }
        }
        missing
    }

    /// Calls `visit` with each record of a WAL, in order, up to where `survey` ended.
    ///
    /// # Errors
    /// If the WAL can no longer be read that far.
    pub fn records(&self, survey: &LogSurvey, visit: &mut dyn FnMut(&Record<'_>)) -> Result<(), String> {
        let mut reached = 0;
        let scanned = self.scan(survey.shard, &mut |place, frame, header, body| {
            reached = frame;
            if frame <= survey.last_frame {
                visit(&Record { place, frame, header, body, plain: Default::default() });
            }
        });
        match scanned {
            Err(_) if reached < survey.last_frame => Err("the log has changed while it was read: try again".into()),
            _ => Ok(()),
        }
    }
}

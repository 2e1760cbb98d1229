//! Disaster recovery after permanent quorum loss: builds a new cluster from the surviving data directories.
//!
//! If a majority of a group's voters lose their data, nobody can know what the group acknowledged, so it stops
//! permanently. A repair reads the *survivors*, the remaining data directories of stopped nodes, and reports what may
//! be lost. It never changes their WALs. It writes a *new* data directory, for a *new cluster*, with as much of each
//! group's log as the survivors hold (see `merge` and `plan`). This node's new replica is the only voter; other nodes then join as
//! usual and are added as voters.
//!
//! Why a new cluster: the lost data directories may reappear, form a quorum, and continue a history that the survivors
//! never saw. Nothing can prevent that. But the cluster id is in every data directory, handshake, record and
//! checkpoint, directly or through the group uids, so the two histories can never mix.
//!
//! [`SetAsideLogs`] handles a different, lossless case: intact WALs that an earlier release quarantined.
//!
//! Invariants:
//! - `examine` locks the data directories that it reads, and does not change them.
//! - The commit point is the atomic rename that creates the new data directory's `meta` file. Before it, the old data
//!   directory is unchanged; after it, the new one is complete.

mod copy;
mod ending;
mod fragments;
mod merge;
mod plan;
mod prefix;
mod readers;
pub(crate) mod record;
mod set_aside;
#[cfg(feature = "simulation")]
pub(crate) mod simulated;
mod sources;
mod survey;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use synod_core::Slot;
use synod_wal::disk::private;

use crate::api::groups::{catalog_group, catalog_number, name_of};
use crate::api::limits::MIB;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::roster::RosterEntry;
use crate::checkpoint::contents::own_file_name;
use crate::checkpoint::format::{Encoder, Head};
use crate::config::{Config, ConfigError};
use crate::data_dir::error::DataDirError;
use crate::data_dir::meta::{self, MetaV8, NewDataDir};
use crate::data_dir::{cursors, disks, founders, machines, peers, sealed, volume};
use crate::state::apply::{ApplyState, Effect};
use crate::state::cursors::SharedCursors;
use crate::state::payload::Payload;
pub(crate) use copy::ShardWriter;
use fragments::Fragments;
use plan::{Plan, ReplicaState};
use readers::FoundReaders;
use record::quoted;
pub use set_aside::{SetAsideFinding, SetAsideLogs};
use sources::{Planned, Sources};
pub(super) use survey::open_peers;
use survey::{FoundCheckpoint, RecordReader, SourceGroup, Survivor, look_at_checkpoints};

/// A marker file in a data directory that a repair is still creating. Its content identifies the repair.
const UNFINISHED: &str = "repairing";

/// Why a repair is not possible.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// A config is invalid, or does not fit the repaired node.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A data directory is unusable.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// A WAL is damaged, or must not vote for another reason.
    #[error("{0}. Pass all surviving data directories: `damaged_too` merges the intact parts of their WALs")]
    Damaged(String),
    /// The surviving data directories cannot be used for a repair.
    #[error("{0}")]
    Refused(String),
    /// A file system operation failed.
    #[error("{path}: {error}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The error.
        error: io::Error,
    },
}

/// Which data directories, WALs and groups a repair examines.
#[derive(Clone, Debug, Default)]
pub struct RepairOptions {
    /// The data directories of other surviving nodes, or copies of them, to use as additional sources.
    pub with: Vec<PathBuf>,
    /// Use the intact parts of damaged WALs, and of those that were set aside.
    pub damaged_too: bool,
    /// Include groups in which this node is not a voter.
    pub without_vote_too: bool,
    /// End a log without checkpoints before its first entry that has no intact copy. A state machine that is rebuilt
    /// from the log alone needs that. By default, the intact entries after the damage are kept.
    pub end_at_damage: bool,
    /// Keep the entries after damage that no checkpoint follows, and leave out the group's checkpoints. A state machine
    /// needs that if its own storage has applied the damaged entries. By default, such a log ends at the damage.
    pub continue_after_damage: bool,
}

/// Audit information for the repair history.
#[derive(Clone, Debug)]
#[doc(alias = "RepairAudit")]
pub struct RepairNote {
    /// The time, in seconds since 1970.
    pub seconds: u64,
    /// The operator's command.
    pub command: String,
}

/// A group's state on the surviving nodes, and the repair's plan for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupFinding {
    /// The group or catalog: see [`crate::admin::catalog_group`].
    pub group: GroupId,
    /// The group was being dropped. The drop continues, so its data need not be preserved.
    pub ending: bool,
    /// The version of the configuration that was in force.
    pub version: u64,
    /// The voters of the configuration that was in force.
    pub voters: Vec<NodeId>,
    /// Whether this node was a voter; for a group placed on specific nodes, whether any surviving node was.
    pub votes: bool,
    /// Whether the surviving nodes still form a quorum.
    pub quorum: bool,
    /// Whether the surviving nodes form a phase-1 quorum, so that together they hold every acknowledged entry.
    pub whole: bool,
    /// The node whose log is used; if several logs are merged, the one with the last slot.
    pub from: NodeId,
    /// The last slot trimmed from the log that is used. Only the effects of trimmed slots are known.
    pub gone: u64,
    /// The last slot known to be chosen.
    pub chosen: u64,
    /// The last index known to be committed.
    pub index: u64,
    /// The highest slot in which a surviving node has accepted a value.
    pub accepted: u64,
    /// The highest ballot that a surviving node has promised, as round and member.
    pub promised: String,
    /// How many accepted values, not known to be chosen, are treated as chosen.
    pub kept: usize,
    /// How many entries are in the values that `kept` counts.
    pub kept_entries: u64,
    /// How many votes are dropped in favor of values with a higher ballot.
    pub dropped: usize,
    /// How many slots are lost: known to be chosen, but held by no surviving node.
    pub lost: u64,
    /// The version of the configuration that the repair creates.
    pub new_version: u64,
    /// The ballot of the configuration that the repair creates, as round and member.
    pub new_ballot: String,
}

impl GroupFinding {
    /// The name of the group or catalog in messages: `group 3`, or `directory 0`.
    pub fn name(&self) -> String {
        name_of(self.group)
    }
}

/// A planned repair. It keeps the survivors' data directories locked.
pub struct Repair {
    config: Config,
    survivors: Vec<Survivor>,
    findings: Vec<GroupFinding>,
    /// All groups and their plans, in the order of `findings`.
    groups: Vec<Planned>,
    options: RepairOptions,
    fragments: Fragments,
    warnings: Vec<String>,
    /// The warnings about data directories that could not be retired.
    unretired: OnceLock<Vec<String>>,
    /// The readers of each group that has any.
    readers: BTreeMap<GroupId, SharedCursors>,
    /// The new data directory's `meta`, except for the cluster id.
    meta: MetaV8,
}

type Step = fn(&Repair, &Config, &RepairNote) -> Result<(), RepairError>;

/// The steps of a repair; each is durable before the next begins. Writing `meta` is the commit point.
const STEPS: [Step; 7] = [
    Repair::begin,
    Repair::write_logs,
    Repair::write_checkpoints,
    Repair::write_rest,
    Repair::commit,
    Repair::retire_old,
    Repair::end,
];
const COMMIT_STEP: usize = 4;

fn at(path: &Path) -> impl FnOnce(io::Error) -> RepairError + '_ {
    move |error| RepairError::Io { path: path.to_owned(), error }
}

impl Repair {
    /// Examines the data directories of a stopped node and of other survivors, without changing them.
    ///
    /// # Errors
    /// When a data directory is in use, foreign, lost or damaged.
    pub fn examine(config: &Config, options: &RepairOptions) -> Result<Self, RepairError> {
        config.validate()?;
        let mut survivors = read_survivors(config, options)?;
        let first_shards = survivors[0].meta.first.len();
        let config = Config { first_shards: Some(first_shards), ..config.clone() };
        let mut meta = new_meta(&config, first_shards, &survivors);
        let mut sources = Sources::read(&survivors, &config, options)?;
        // The catalogs list the dynamic groups.
        let Catalogs { plans: catalog_plans, made, dropped, placed_elsewhere } =
            Catalogs::plan(&mut sources, &survivors, &config, &meta, first_shards)?;
        let apart = dropped.iter().filter(|id| !config.shard_map().is_with_catalog(**id));
        meta.roster.advance(apart.map(|id| ((*id, synod_core::Slot::ZERO), RosterEntry::removed(0))));
        for survivor in &mut survivors {
            for made in made.iter() {
                survivor.meet(&config, made);
            }
        }
        let found_readers = FoundReaders::read(&survivors, &mut sources.warnings);
        let mut readers = BTreeMap::new();
        let mut others = Vec::new();
        for subject in (1..=config.groups).filter(|id| !dropped.contains(id)).map(SourceGroup::of).chain(made) {
            let id = subject.id;
            let uid = subject.uid(&config);
            if found_readers.has_late_starts(id, uid) {
                sources.with_late_starts.insert(uid);
            }
            let (planned, finding, after) = sources.plan_group(&survivors, &config, &meta, subject)?;
            // Without any record of the group, `Self::warnings` reports it.
            if let Some(nodes) = placed_elsewhere.get(&finding.group)
                && finding.accepted > 0
            {
                sources.warnings.push(moved_warning(&finding, nodes, after.next_index));
            }
            let (cursors, moved_back) = found_readers.of_group(id, uid, after.next_index);
            for name in moved_back {
                sources.warnings.push(format!(
                    "reader {name:?} of {} has read entries that are lost: it continues at index {}",
                    finding.name(),
                    after.next_index
                ));
            }
            if !cursors.is_empty() {
                readers.insert(finding.group, cursors);
            }
            others.push((planned, finding));
        }
        let (groups, findings) = others.into_iter().chain(catalog_plans).unzip();
        let Sources { fragments, warnings, .. } = sources;
        let options = options.clone();
        let unretired = OnceLock::new();
        Ok(Self { config, survivors, findings, groups, options, fragments, warnings, unretired, readers, meta })
    }

    /// The finding for each group, in order.
    pub fn findings(&self) -> &[GroupFinding] {
        &self.findings
    }

    /// The data that the operator must supply for a group's state machine, if any. A repair copies logs and
    /// checkpoints, but not a state machine's own storage. The text is also among the [warnings](Self::warnings).
    pub fn missing_state(&self, group: GroupId) -> Option<&str> {
        self.groups.iter().find(|planned| planned.subject.id == group)?.missing_state.as_deref()
    }

    /// Non-fatal problems in the survivors' data. [`Self::carry_out`] may add some at the end.
    pub fn warnings(&self) -> Vec<String> {
        let shards = self.survivors.iter().flat_map(|survivor| &survivor.shards);
        let has_lost_log = shards.clone().any(|shard| shard.is_lost);
        let nowhere = self
            .findings
            .iter()
            .filter(|finding| !finding.ending && finding.accepted == 0 && (!finding.votes || has_lost_log));
        let nowhere =
            nowhere.map(|finding| format!("none of these directories has {}: it would begin empty", finding.name()));
        let damage = shards.flat_map(|shard| shard.damage.iter().chain(&shard.torn)).chain(&self.warnings);
        let missing_states = self.groups.iter().flat_map(|planned| &planned.missing_state);
        let unretired = self.unretired.get().cloned().unwrap_or_default();
        damage.chain(missing_states).cloned().chain(nowhere).chain(unretired).collect()
    }

    /// The reason why the repair must not proceed, if any.
    pub fn obstacle(&self) -> Option<String> {
        // A group that is being dropped need not be complete.
        let kept = || self.findings.iter().filter(|finding| !finding.ending);
        if kept().all(|finding| finding.quorum) {
            let advice = if self.groups.iter().any(|planned| planned.missing_state.is_some()) {
                "start them again, and if a state machine then cannot serve, follow the warning about its data"
            } else {
                "nothing is lost, so start them again"
            };
            return Some(format!("in every group these replicas are a quorum of the voters: {advice}"));
        }
        let without: Vec<String> =
            kept().filter(|finding| !finding.votes).map(|finding| name_of(finding.group)).take(9).collect();
        if without.is_empty() || self.options.without_vote_too {
            return None;
        }
        Some(format!(
            "node {} has no vote in {}: a voter's data directory may hold more; if none is left, \
             `without_vote_too` uses this one",
            self.config.node,
            without.join(", ")
        ))
    }

    /// Writes the repaired node's data directory, as configured by `into`, and retires the old ones. If interrupted,
    /// the new data directory is either complete or not yet initialized, and the call can be repeated.
    ///
    /// # Errors
    /// The reason why the repair failed.
    #[doc(alias = "execute")]
    pub fn carry_out(&self, into: &Config, note: &RepairNote) -> Result<(), RepairError> {
        self.carry_out_up_to(STEPS.len(), into, note)
    }

    fn carry_out_up_to(&self, steps: usize, into: &Config, note: &RepairNote) -> Result<(), RepairError> {
        self.check(into)?;
        let _lock = volume::create_and_lock(&into.dir)?;
        let first = if self.is_committed(into)? { COMMIT_STEP + 1 } else { 0 };
        for step in STEPS[..steps].iter().skip(first) {
            step(self, into, note)?;
        }
        Ok(())
    }

    /// Validates `into` as the repaired node's config.
    ///
    /// # Errors
    /// When the config does not fit, or there is an [obstacle](Self::obstacle).
    pub fn check(&self, into: &Config) -> Result<(), RepairError> {
        into.validate()?;
        if let Some(obstacle) = self.obstacle() {
            return Err(RepairError::Refused(obstacle));
        }
        let old = &self.config;
        let same = |what: &str, old: u64, new: u64| {
            let text = format!("the repaired node must keep `{what} = {old}`, and its configuration says {new}");
            if old == new { Ok(()) } else { Err(ConfigError::Invalid(text)) }
        };
        same("node", old.node, into.node)?;
        same("groups", old.groups, into.groups)?;
        same("shards", old.shards as u64, into.shards as u64)?;
        // The number of catalogs must stay the same.
        same("first_shards", old.first_shards() as u64, into.first_shards() as u64)?;
        if old.cluster_id() == into.cluster_id() {
            return Err(ConfigError::Invalid(format!(
                "the repaired node needs a `cluster` of its own, not {}: otherwise lost nodes that return would mix \
                 their history with this one",
                old.cluster
            ))
            .into());
        }
        let within = |one: &Path, other: &Path| one.starts_with(other) || other.starts_with(one);
        if let Some(old) = self.survivors.iter().find(|survivor| within(&real(&survivor.path), &real(&into.dir))) {
            return Err(ConfigError::Invalid(format!(
                "the repaired node needs a `dir` of its own, apart from {}, which stays as it is",
                old.path.display()
            ))
            .into());
        }
        Ok(())
    }

    /// The content of the marker file that identifies this repair while it is unfinished.
    fn mark(&self, into: &Config) -> String {
        format!("{:032x} into {}\n", self.survivors[0].meta.incarnation, into.cluster)
    }

    /// Whether an interrupted repair of these survivors has already passed its commit point.
    fn is_committed(&self, into: &Config) -> Result<bool, RepairError> {
        let mark = into.dir.join(UNFINISHED);
        let begun = match fs::read_to_string(&mark) {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            read => read.map_err(at(&mark))? == self.mark(into),
        };
        let has_meta = meta::is_initialised(&into.dir)?;
        if has_meta && !begun {
            return Err(DataDirError::NotEmpty(into.dir.clone()).into());
        }
        Ok(has_meta)
    }

    fn begin(&self, into: &Config, _: &RepairNote) -> Result<(), RepairError> {
        let dir = &into.dir;
        let mark = dir.join(UNFINISHED);
        let ours = mark.try_exists().map_err(at(&mark))?;
        for entry in fs::read_dir(dir).map_err(at(dir))? {
            let path = entry.map_err(at(dir))?.path();
            if path.file_name().is_some_and(meta::is_of_volume) {
                continue;
            }
            if !ours && !path.starts_with(dir.join(format!("{UNFINISHED}.new"))) {
                return Err(DataDirError::NotEmpty(dir.clone()).into());
            }
            // Left over from an earlier attempt, and never used.
            if path != mark {
                disks::remove_all(&path).map_err(at(&path))?;
            }
        }
        sealed::create(dir, UNFINISHED, self.mark(into).as_bytes()).map_err(at(&mark))
    }

    fn write_logs(&self, into: &Config, _: &RepairNote) -> Result<(), RepairError> {
        for shard in 0..into.shards {
            let dir = meta::log_dir(&into.dir, shard);
            disks::arrange(into, shard, &dir)?;
            let log = self.meta.logs[shard].log;
            let mut writer = ShardWriter::create(&dir, shard, log, into.segment_mib * MIB)?;
            for Planned { subject, plan, merged, .. } in self.groups_on(shard, into) {
                let old = subject.uid(&self.config);
                let new = subject.uid(into);
                if let Some(merged) = merged {
                    let fragments = self.fragments.groups.get(&old);
                    let mut read = self.fragments.reader();
                    writer.copy(subject.id, new, merged, |slot| Some(read(fragments?.record(slot)?)), plan)?;
                } else {
                    let source = self.survivors[plan.base].log_of(old);
                    let mut reader = RecordReader::new(&source.dir);
                    let read = |slot: Slot| Some(reader.read(source.index.get(old, slot.0)?.record()));
                    writer.copy(subject.id, new, source.group(old), read, plan)?;
                }
            }
            writer.finish()?;
        }
        Ok(())
    }

    /// The groups whose default shard is `shard`.
    fn groups_on(&self, shard: usize, into: &Config) -> impl Iterator<Item = &Planned> {
        let shard_map = into.shard_map();
        self.groups.iter().filter(move |planned| shard_map.shard(planned.subject.id) == shard)
    }

    /// Copies the checkpoints under the groups' new uids.
    fn write_checkpoints(&self, into: &Config, _: &RepairNote) -> Result<(), RepairError> {
        let cluster = into.cluster_id().expect("validated");
        for shard in 0..into.shards {
            let dir = meta::log_dir(&into.dir, shard).join("checkpoints");
            let mut stores = BTreeMap::new();
            for Planned { subject, checkpoint, .. } in self.groups_on(shard, into) {
                let old = subject.uid(&self.config);
                let uid = subject.uid(into);
                if let Some(FoundCheckpoint { log_dir, state: ApplyState { slot, .. }, .. }) = checkpoint {
                    let store = match stores.entry(log_dir) {
                        Entry::Occupied(open) => open.into_mut(),
                        Entry::Vacant(vacant) => {
                            vacant.insert(look_at_checkpoints(log_dir, self.survivors[0].meta.cluster)?)
                        }
                    };
                    let mut decoder = store.decoder(old, slot.0).map_err(io::Error::other).map_err(at(log_dir))?;
                    let head = Head { cluster, uid, ..decoder.head.clone() };
                    let path = dir.join(own_file_name(uid, slot.0));
                    let mut file = private::create(&path).map_err(at(&path))?;
                    let mut out = |bytes: &[u8]| io::Write::write_all(&mut file, bytes);
                    let mut encoder = Encoder::new(&head, &mut out).map_err(at(&path))?;
                    io::copy(&mut decoder, &mut encoder).map_err(at(&path))?;
                    encoder.finish().map_err(at(&path))?;
                    file.sync_all().map_err(at(&path))?;
                }
            }
            sealed::sync_dir(&dir).map_err(at(&dir))?;
            let log = meta::log_dir(&into.dir, shard);
            sealed::sync_dir(&log).map_err(at(&log))?;
        }
        Ok(())
    }

    fn write_rest(&self, into: &Config, note: &RepairNote) -> Result<(), RepairError> {
        let dir = &into.dir;
        for shard in 0..into.shards {
            meta::mark_opened(dir, shard).map_err(at(dir))?;
        }
        peers::init(dir, self.meta.incarnation, Vec::new())?;
        founders::init_alone(dir, self.meta.incarnation).map_err(at(dir))?;
        let readers = self.groups.iter().filter_map(|Planned { subject, .. }| {
            Some(((subject.id, subject.uid(into)), self.readers.get(&subject.id)?.clone()))
        });
        if !self.readers.is_empty() {
            cursors::write(dir, &readers.collect()).map_err(at(dir))?;
        }
        machines::merge(self.survivors.iter().map(|survivor| &*survivor.path), dir).map_err(at(dir))?;
        record::write(&self.config.dir, dir, &self.lines(into, note)).map_err(at(dir))?;
        sealed::sync_dir(dir).map_err(at(dir))
    }

    /// The commit point: writing `meta` makes the data directory valid.
    fn commit(&self, into: &Config, _: &RepairNote) -> Result<(), RepairError> {
        let cluster = into.cluster_id().expect("validated");
        Ok(meta::write_meta(&into.dir, &MetaV8 { cluster, ..self.meta.clone() })?)
    }

    /// Retires the survivors' data directories, so that an operator cannot restart the old cluster by mistake. The new
    /// cluster is safe regardless, because of its id. So a full or read-only disk is worth only a warning. This node's
    /// own is retired last, so that the repair can be repeated until then.
    fn retire_old(&self, into: &Config, note: &RepairNote) -> Result<(), RepairError> {
        let text = format!(
            "at {} its groups went on in {} as cluster {}",
            record::utc(note.seconds),
            real(&into.dir).display(),
            into.cluster
        );
        let mut warnings = Vec::new();
        for survivor in self.survivors.iter().rev() {
            if let Err(error) = meta::mark_repaired(&survivor.path, &text) {
                let path = survivor.path.display();
                warnings.push(format!("{path} is not marked as repaired, so a node could still start on it ({error})"));
            }
        }
        self.unretired.get_or_init(|| warnings);
        Ok(())
    }

    fn end(&self, into: &Config, _: &RepairNote) -> Result<(), RepairError> {
        let mark = into.dir.join(UNFINISHED);
        match fs::remove_file(&mark) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(at(&mark)(error)),
            _ => sealed::sync_dir(&into.dir).map_err(at(&into.dir)),
        }
    }

    /// The lines for the repair history: one for the repair, and one per group.
    fn lines(&self, into: &Config, note: &RepairNote) -> Vec<String> {
        let directories: Vec<String> =
            self.survivors.iter().map(|survivor| quoted(&real(&survivor.path).display().to_string())).collect();
        let head = record::head(&format!(
            "{},\"command\":{},\"node\":{},\"directories\":[{}],\"cluster_before\":{},\"cluster_after\":{}",
            quoted(&record::utc(note.seconds)),
            quoted(&note.command),
            into.node,
            directories.join(","),
            quoted(&self.config.cluster),
            quoted(&into.cluster),
        ));
        let group = |finding: &GroupFinding| {
            let voters: Vec<String> = finding.voters.iter().map(NodeId::to_string).collect();
            let (kind, number) = match catalog_number(finding.group) {
                Some(number) => ("directory", number),
                None => ("group", finding.group),
            };
            format!(
                "{{\"{kind}\":{number},\"before\":{{\"version\":{},\"voters\":[{}],\"chosen\":{},\"index\":{},\"accepted\":{},\
                 \"promised\":{}}},\"after\":{{\"version\":{},\"voters\":[{}],\"ballot\":{},\"from\":{},\"kept\":{},\
                 \"kept_entries\":{},\"dropped\":{},\"lost\":{}}}}}",
                finding.version,
                voters.join(","),
                finding.chosen,
                finding.index,
                finding.accepted,
                quoted(&finding.promised),
                finding.new_version,
                into.node,
                quoted(&finding.new_ballot),
                finding.from,
                finding.kept,
                finding.kept_entries,
                finding.dropped,
                finding.lost,
            )
        };
        std::iter::once(head).chain(self.findings.iter().map(group)).collect()
    }
}

/// Locks and reads this node's data directory, and then those of the other survivors.
fn read_survivors(config: &Config, options: &RepairOptions) -> Result<Vec<Survivor>, RepairError> {
    let mut survivors = vec![Survivor::read(config, &config.dir, Some(config.node), options.damaged_too)?];
    for path in &options.with {
        let other = Survivor::read(config, path, None, options.damaged_too)?;
        if survivors.iter().any(|known| known.meta.incarnation == other.meta.incarnation) {
            return Err(RepairError::Refused(format!("{} is given twice", path.display())));
        }
        survivors.push(other);
    }
    let first_shards = survivors[0].meta.first.len();
    if let Some(other) = survivors.iter().find(|survivor| survivor.meta.first.len() != first_shards) {
        return Err(RepairError::Refused(format!(
            "{} says that the cluster began with a different shard count than {} does",
            other.path.display(),
            survivors[0].path.display()
        )));
    }
    Ok(survivors)
}

/// The repaired node's `meta`, without a cluster id. It lists every format that a survivor's records may use.
fn new_meta(config: &Config, first_shards: usize, survivors: &[Survivor]) -> MetaV8 {
    let mut meta = MetaV8::generate(NewDataDir {
        cluster: 0,
        node: config.node,
        shards: config.shards,
        first_shards,
        groups: config.groups,
        phase_2: config.phase_2,
        witness: false,
        replacement: true,
    });
    for (name, version) in survivors.iter().flat_map(|survivor| survivor.meta.formats.iter()) {
        meta.formats.insert(name, version);
    }
    meta
}

/// The plans for the catalogs, and the groups as the repaired catalogs list them.
#[derive(Default)]
struct Catalogs {
    plans: Vec<(Planned, GroupFinding)>,
    /// The dynamic groups.
    made: Vec<SourceGroup>,
    /// The placed groups that are being dropped.
    dropped: BTreeSet<GroupId>,
    /// The nodes of each group that is placed on no survivor.
    placed_elsewhere: BTreeMap<GroupId, Vec<NodeId>>,
}

impl Catalogs {
    fn plan(
        sources: &mut Sources,
        survivors: &[Survivor],
        config: &Config,
        meta: &MetaV8,
        count: usize,
    ) -> Result<Self, RepairError> {
        let mut catalogs = Self::default();
        for number in 0..count as u64 {
            let subject = SourceGroup::of(catalog_group(number));
            let (planned, finding, after) = sources.plan_group(survivors, config, meta, subject)?;
            catalogs.made.extend(SourceGroup::all_of(&after.catalog));
            for (id, assignment) in after.catalog.placements().into_iter().flat_map(|all| &all.groups) {
                if after.catalog.is_dropping(*id) {
                    catalogs.dropped.insert(*id);
                }
                let is_held = survivors.iter().any(|survivor| assignment.incarnation_of(survivor.meta.node).is_some());
                if !is_held && !catalogs.dropped.contains(id) {
                    catalogs.placed_elsewhere.insert(*id, assignment.nodes());
                }
            }
            catalogs.plans.push((planned, finding));
        }
        Ok(catalogs)
    }
}

/// The warning about a group that has moved to `nodes`, none of which has survived.
fn moved_warning(finding: &GroupFinding, nodes: &[NodeId], next_index: u64) -> String {
    let rest = match next_index - 1 {
        0 => "it would begin empty".to_owned(),
        last => format!("it would have only its old entries up to index {last}"),
    };
    format!("{} was moved to the nodes {nodes:?}: {rest}", finding.name())
}

/// Canonicalizes the part of `path` that exists.
fn real(path: &Path) -> PathBuf {
    let there = path.ancestors().find_map(|part| Some((part, fs::canonicalize(part).ok()?)));
    let Some((part, real)) = there else {
        return std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    };
    match path.strip_prefix(part) {
        Ok(rest) if !rest.as_os_str().is_empty() => real.join(rest),
        _ => real,
    }
}

fn finding(
    subject: &SourceGroup,
    from: NodeId,
    evidence: &[ReplicaState<Payload>],
    apply: &ApplyState,
    plan: &Plan<Payload>,
) -> (GroupFinding, ApplyState) {
    let base = &evidence[plan.base];
    let mut after = apply.clone();
    let mut kept_entries = 0;
    for value in &plan.kept {
        let before = after.next_index;
        if let Effect::Entries { .. } = after.apply(after.slot.next(), value) {
            kept_entries += after.next_index - before;
        }
    }
    let finding = GroupFinding {
        group: subject.id,
        ending: subject.ending,
        version: plan.before.version,
        voters: plan.before.voters.iter().map(|voter| voter.node).collect(),
        votes: plan.voted,
        quorum: plan.quorum,
        whole: plan.whole,
        from,
        gone: base.gone.0,
        chosen: base.chosen.0,
        index: apply.next_index - 1,
        accepted: evidence.iter().map(ReplicaState::last).max().unwrap_or(Slot::ZERO).0,
        promised: evidence.iter().map(|state| state.promised).max().unwrap_or_default().to_string(),
        kept: plan.kept.len(),
        kept_entries,
        dropped: plan.dropped,
        lost: plan.lost,
        new_version: plan.forced.version,
        new_ballot: plan.ballot.to_string(),
    };
    (finding, after)
}

/// Logs a warning for each repair in a data directory's history.
pub(crate) fn warn_of_repairs(dir: &Path) {
    match record::repairs(dir) {
        Ok(repairs) => {
            for repair in repairs {
                tracing::warn!(
                    repair,
                    "this node's groups come out of a repair: entries that the lost nodes acknowledged may be \
                     missing, and those nodes must never be started again"
                );
            }
        }
        Err(error) => tracing::warn!(%error, "cannot read the repair history"),
    }
}

#[cfg(test)]
mod tests;

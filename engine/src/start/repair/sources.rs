//! Plans each group's repair from all sources: the survivors' WALs, those that they have set aside, and checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

use synod_core::{ReplicaId, Slot};
use synod_wal::recover::Expect;

use super::ending::{Ending, EndingWish};
use super::fragments::Fragments;
use super::merge::{AtDamage, Circumstances, merge};
use super::plan::{Plan, plan};
use super::set_aside::log_files;
use super::survey::{FoundCheckpoint, FoundGroup, SourceGroup, Survivor, look_at_checkpoints};
use super::{GroupFinding, RepairError, RepairOptions, at, finding};
use crate::api::groups::{catalog_number, name_of};
use crate::api::limits::MIB;
use crate::api::outcome::NodeId;
use crate::checkpoint::store::Store;
use crate::config::Config;
use crate::data_dir::meta::{self, MetaV8};
use crate::data_dir::superblock::SuperblockFile;
use crate::state::apply::ApplyState;
use crate::state::payload::Payload;

/// A group and its repair plan.
pub(super) struct Planned {
    pub(super) subject: SourceGroup,
    pub(super) plan: Plan<Payload>,
    /// The merged log, if it holds more than any survivor's.
    pub(super) merged: Option<FoundGroup>,
    /// The newest intact checkpoint.
    pub(super) checkpoint: Option<FoundCheckpoint>,
    /// See [`Repair::missing_state`](super::Repair::missing_state).
    pub(super) missing_state: Option<String>,
}

/// A group's checkpoints in all stores.
struct GroupCheckpoints {
    /// The newest intact checkpoint in each store.
    intact: Vec<FoundCheckpoint>,
    /// Whether any newer checkpoint is unusable.
    has_lost_checkpoint: bool,
}

#[derive(Default)]
pub(super) struct Sources {
    pub(super) fragments: Fragments,
    pub(super) warnings: Vec<String>,
    /// Each checkpoint store, with its node and its WAL's directory.
    stores: Vec<(NodeId, PathBuf, Store)>,
    /// The nodes of which a damaged or set-aside WAL is used.
    damaged: Vec<NodeId>,
    wish: EndingWish,
    /// By uid, the highest index before which a survivor was told to trim.
    trims: BTreeMap<u128, u64>,
    /// The uids of the groups whose intact logs may [begin after damage](crate::state::cursors::LateStarts).
    pub(super) with_late_starts: BTreeSet<u128>,
}

impl Sources {
    pub(super) fn read(survivors: &[Survivor], config: &Config, options: &RepairOptions) -> Result<Self, RepairError> {
        let mut sources = Self { wish: EndingWish::of(options), ..Self::default() };
        for Survivor { path, meta, shards, .. } in survivors {
            let expect = |shard: usize, incarnation| Expect::new(shard as u32, incarnation, config.segment_mib * MIB);
            for (shard, log) in shards.iter().enumerate().filter(|(_, log)| log.dir.is_dir()) {
                sources.add(meta, log.dir.clone(), Some(expect(shard, meta.logs[shard].log)))?;
                if log.damage.is_some() {
                    sources.damaged.push(meta.node);
                }
                // Without the superblock, trimmed entries may only be reported as lost.
                let superblock = SuperblockFile::new(&meta::era_dir(path, meta.era), shard).read().unwrap_or_default();
                for (uid, before) in superblock.trims {
                    let highest = sources.trims.entry(uid).or_default();
                    *highest = before.max(*highest);
                }
            }
            // The node may have had more shards when it set a WAL aside.
            for shard in 0..meta.past.iter().map(|past| past.shards as usize).fold(shards.len(), usize::max) {
                for dir in meta::aside_dirs(path, shard).map_err(at(path))? {
                    let verdict = if options.damaged_too {
                        sources.damaged.push(meta.node);
                        let files = log_files(dir.clone()).map_err(at(&dir))?;
                        // Without an intact segment header, the directory's name has half of the WAL's id.
                        let mut known = meta.first.iter().copied().chain(meta.past.iter().map(|past| past.log));
                        let log = files
                            .map(|files| files.log)
                            .or_else(|| known.find(|log| meta::aside_dir(path, shard, *log) == dir));
                        sources.add(meta, dir.clone(), log.map(|log| expect(shard, log)))?;
                        if log.is_some() { "its intact parts are used" } else { "none of its segments is readable" }
                    } else {
                        "it may hold more entries, and only `damaged_too` uses it"
                    };
                    sources.warnings.push(format!("{} is a WAL that was set aside: {verdict}", dir.display()));
                }
            }
        }
        Ok(sources)
    }

    fn add(&mut self, meta: &MetaV8, dir: PathBuf, log: Option<Expect>) -> Result<(), RepairError> {
        if let Some(expect) = log {
            self.fragments.add_log(meta.node, &dir, expect)?;
        }
        let store = look_at_checkpoints(&dir, meta.cluster)?;
        self.stores.push((meta.node, dir, store));
        Ok(())
    }

    /// Checks a group's checkpoints in each store, and warns of the unusable ones.
    fn checkpoints(&mut self, subject: &SourceGroup, uid: u128) -> GroupCheckpoints {
        let mut intact = Vec::new();
        let warnings = self.warnings.len();
        for (node, dir, store) in &mut self.stores {
            for slot in store.slots(uid) {
                match store.check(uid, slot) {
                    Ok(info) => {
                        intact.push(FoundCheckpoint { node: *node, log_dir: dir.clone(), state: info.state });
                        break;
                    }
                    Err(error) => self.warnings.push(format!(
                        "{}: the checkpoint of {} at slot {slot} is left out: {error}",
                        dir.display(),
                        name_of(subject.id)
                    )),
                }
            }
        }
        GroupCheckpoints { intact, has_lost_checkpoint: self.warnings.len() > warnings }
    }

    /// A group's repair plan, its report, and its apply state after the slots that the plan treats as chosen.
    pub(super) fn plan_group(
        &mut self,
        survivors: &[Survivor],
        config: &Config,
        meta: &MetaV8,
        subject: SourceGroup,
    ) -> Result<(Planned, GroupFinding, ApplyState), RepairError> {
        let uid = subject.uid(config);
        let home = subject.home(config);
        let GroupCheckpoints { intact: mut checkpoints, has_lost_checkpoint } = self.checkpoints(&subject, uid);
        let mut logs = Vec::from_iter(survivors.iter().map(|survivor| survivor.group(uid)));
        // A checkpoint shows that the group has a state machine, which cannot apply a log with holes.
        let has_machine = !checkpoints.is_empty() || has_lost_checkpoint;
        let has_entries = catalog_number(subject.id).is_none() && !subject.ending;
        let has_holes = self.with_late_starts.contains(&uid) || logs.iter().any(|log| log.has_holes);
        let trim_index = self.trims.get(&uid).copied().unwrap_or(0);
        let merge_with = |at_damage| {
            let circumstances = Circumstances { at_damage, has_holes, trim_index };
            merge(&self.fragments, subject.id, uid, &logs, &checkpoints, circumstances)
        };
        let name = name_of(subject.id);
        let Ending { at_damage, mut merged, warning } = if has_entries && (!self.damaged.is_empty() || has_holes) {
            self.wish.choose(&name, has_machine, trim_index, merge_with)?
        } else {
            Ending { at_damage: AtDamage::Choose, merged: merge_with(AtDamage::Choose)?, warning: None }
        };
        self.warnings.extend(warning);
        if at_damage == AtDamage::Pass {
            // No replay leads from them to the log's end.
            checkpoints.clear();
        }
        if self.damaged.is_empty() {
            // The plan sees all votes, and knows which of them count.
            merged.group.evidence.accepted.clear();
        }
        logs.push(&merged.group);
        let mut evidence = Vec::from_iter(logs.iter().map(|log| log.evidence.clone()));
        for (log, state) in logs.iter().zip(&mut evidence) {
            // The plan would prefer a replica that begins after the damage, or has passed it.
            let is_past_damage = at_damage == AtDamage::End && state.gone > merged.group.evidence.chosen;
            if is_past_damage || log.has_holes && state.chosen > merged.group.evidence.chosen {
                state.chosen = Slot::ZERO;
                state.accepted.clear();
            } else if log.has_holes {
                // Only the merged log can be copied across a hole.
                state.gone = Slot(u64::MAX);
            }
        }
        let plan = plan(&evidence, config.node, ReplicaId(meta.replica_at(home)));
        let base = logs[plan.base];
        let survivor = survivors.get(plan.base);
        let from = survivor.map(|survivor| survivor.meta.node).or(merged.from).unwrap_or(config.node);
        let (mut finding, after) = finding(&subject, from, &evidence, &base.apply, &plan);
        // With replica placement, no single node has all groups.
        let directory = config.catalog_uid(config.shard_map().catalog(home));
        if survivors.iter().any(|survivor| survivor.group(directory).apply.catalog.placements().is_some()) {
            finding.votes = evidence.iter().any(|state| plan.before.member_of(state.replica).is_some());
        }
        // A voter's replica id is lost when its WAL is set aside.
        if finding.accepted > 0 && self.damaged.iter().any(|node| plan.before.voter_on(*node).is_some()) {
            finding.votes = true;
        }

        let first = base.first_index();
        if has_entries && (has_holes || !self.damaged.is_empty()) && first > trim_index.max(1) {
            self.warnings.push(match merged.skipped {
                Some(slot) => {
                    format!("no WAL has an intact copy of slot {slot} of {name}: its log begins at index {first}")
                }
                None => format!(
                    "the log of {name} begins at index {first}. Unless it was trimmed up to there, earlier entries are \
                     lost with the damaged or missing files"
                ),
            });
        }
        let lost = if survivor.is_none() { &merged.lost[..] } else { &[] };
        if !lost.is_empty() {
            self.warnings.push(lost_entries(&name, lost, from, self.wish.remedy(has_machine)));
        }
        if has_entries && lacks_requests(base, lost, &after.request_span()) {
            self.warnings.push(format!(
                "some request ids of {name} are lost. So that no retry is applied twice, the group accepts no call with \
                 a request id, and cannot be archived, until it has run for `request_id_seconds` ({} s)",
                config.request_id_seconds
            ));
        }
        let checkpoint = checkpoints.into_iter().max_by_key(|checkpoint| checkpoint.state.slot);
        let is_covered = checkpoint.as_ref().map_or(1, |checkpoint| checkpoint.state.next_index) >= first;
        // Without a checkpoint, nothing shows whether this node's own trims were those of a plain log.
        let is_in_doubt = first > logs[0].first_index() || has_machine || at_damage == AtDamage::End;
        let missing_state = if has_entries && !is_covered && is_in_doubt {
            let lagging = survivors.iter().zip(&logs).filter(|(_, log)| log.first_index() == 1);
            let rebuilt = lagging.map(|(survivor, log)| (log.apply.next_index - 1, survivor.meta.node)).max();
            let alone = rebuilt.filter(|(last, _)| *last > 0).map_or_else(String::new, |(last, node)| {
                format!(". Otherwise repair node {node} alone: its log rebuilds the state up to index {last}")
            });
            Some(format!(
                "the entries of {name} up to index {0} are in no log and no checkpoint. If the group has a state machine, it \
                 cannot serve until its own data on the repaired node holds index {0} or later: take that data from node \
                 {from} or from a backup{alone}",
                first - 1
            ))
        } else {
            None
        };
        let merged = if survivor.is_none() { Some(merged.group) } else { None };
        Ok((Planned { subject, plan, merged, checkpoint, missing_state }, finding, after))
    }
}

/// Whether the request ids of some indexes in `span` are neither saved with the log's base nor in an intact entry.
fn lacks_requests(log: &FoundGroup, lost: &[Range<u64>], span: &Range<u64>) -> bool {
    let saved = span.start..log.base.request_span().end;
    let is_needed = |lost: &Range<u64>| lost.start.max(span.start).max(saved.end) < lost.end.min(span.end);
    lost.iter().any(is_needed) || (!saved.is_empty() && log.requests.first_missing(saved).is_some())
}

fn lost_entries(name: &str, lost: &[Range<u64>], from: NodeId, remedy: &str) -> String {
    let count: u64 = lost.iter().map(|range| range.end - range.start).sum();
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for range in lost {
        match ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => ranges.push(range.clone()),
        }
    }
    let listed = Vec::from_iter(ranges.iter().map(|range| format!("{} to {}", range.start, range.end - 1))).join(", ");
    let end = lost[lost.len() - 1].end;
    format!(
        "{count} entries of {name} are lost, with the indexes {listed}: their records are damaged, or follow a gap that \
         hides their indexes. Reads of them fail, and `synod status` reports them until the log is trimmed before \
         index {end}. A state machine needs storage of its own that has applied \
         index {}: try that of node {from}. If no survivor's has, {remedy}",
        end - 1
    )
}

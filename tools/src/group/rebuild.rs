//! `synod group rebuild`: continues a group that has lost its quorum from a surviving replica, under a new uid.
//!
//! The command [saves](super::saved) the survivor's data, abandons the old group, and restores a new one. Until the old
//! group is gone, a second run starts over; from then on, it continues from the saved data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use synod::admin::GroupSurvey;
use synod::backup::{Beginning, Opening, Survivor};
use synod::client::{AsyncClient, Client, ErrorKind};
use synod::log::LogError;
use synod::placement::{Layout, NodeLayout, Replicas};
use synod::{GroupId, NodeId};
use tokio::runtime::Runtime;

use super::quorum;
use super::saved::{Saved, SavedDir, failed};
use crate::backup::format::{Origin, cluster_id};
use crate::error::ToolError;
use crate::holes::SilentCopies;
use crate::placement::{self, PAUSE, Where, list};
use crate::target::Target;
use crate::terminal::say;
use synod::admin::Hole;

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    target: Target,
    /// The new group's number, which a static group needs [default: the same]
    #[arg(long = "as", value_name = "GROUP", value_parser = clap::value_parser!(u64).range(1..1 << 62))]
    into: Option<GroupId>,
    /// The survivor's node [default: the one with the newest log]
    #[arg(long, value_name = "NODE")]
    from: Option<NodeId>,
    #[command(flatten)]
    on: Where,
    /// Keep the only copy of the group here while it is rebuilt [default: rebuild-GROUP]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Rebuild the group, although entries that only the lost nodes had are lost
    #[arg(long)]
    accept_loss: bool,
}

struct Rebuild<'a> {
    args: &'a Args,
    /// The new group's id.
    into: GroupId,
    client: Client,
    runtime: Runtime,
    dir: SavedDir,
}

/// The replica that the group is rebuilt from.
struct Source {
    node: NodeId,
    survivor: Survivor,
    /// The log is intact from this index on.
    first_index: u64,
    /// The intact entries before that, which a new log cannot have: it has no holes.
    earlier: Vec<Range<u64>>,
}

pub(super) fn run(args: &Args) -> Result<(), ToolError> {
    let group = args.target.group;
    let client = args.target.client()?;
    let mut rebuild = Rebuild {
        args,
        into: args.into.unwrap_or(group),
        client,
        runtime: tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?,
        dir: SavedDir::new(args.dir.clone().unwrap_or_else(|| format!("rebuild-{group}").into())),
    };
    let saved = match rebuild.interrupted()? {
        Some(saved) => saved,
        None => rebuild.save_and_abandon()?,
    };
    rebuild.restore(&saved).map_err(|error| rebuild.resumable(&error))
}

impl Rebuild<'_> {
    /// It also knows the nodes that the blocking client has found beyond the cluster file.
    fn async_client(&self) -> Result<AsyncClient, ToolError> {
        let client = AsyncClient::new(self.client.connector().clone()).map_err(failed)?;
        Ok(client.with_timeout(self.args.target.timeout()))
    }

    fn resumable(&self, error: &ToolError) -> ToolError {
        ToolError::Failed(format!(
            "{error}. Keep {}, which has the data of group {}, and run the command again",
            self.dir.path().display(),
            self.args.target.group
        ))
    }

    /// The data of an earlier run that has already dropped the old group.
    fn interrupted(&mut self) -> Result<Option<Saved>, ToolError> {
        let Some(saved) = self.dir.read()? else { return Ok(None) };
        let dir = self.dir.path().display();
        if saved.cluster != cluster_id(self.client.cluster()) || saved.group != self.args.target.group {
            return Err(ToolError::Failed(format!(
                "{dir} has an unfinished rebuild of another group or cluster: choose another --dir"
            )));
        }
        match self.client.survey_group(saved.group) {
            Ok(survey) if survey.uid == saved.uid => return Ok(None),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        say(format_args!("continuing the rebuild of group {} from {dir}\n", saved.group));
        Ok(Some(saved))
    }

    fn save_and_abandon(&mut self) -> Result<Saved, ToolError> {
        let group = self.args.target.group;
        let survey = quorum::require_lost(&mut self.client, group, "`synod group place` moves it to other nodes")?;
        let layout = self.client.current_layout()?;
        self.check_destination(&layout)?;
        let source = self.choose_source(&survey)?;
        let cursors = self.cursors(&survey)?;
        explain(&survey, &source, &cursors)?;
        if !self.args.accept_loss {
            return Err(ToolError::Failed(format!(
                "nothing was changed. If the other nodes are gone for good, add --accept-loss, which gives up any \
                 entries of group {group} from index {} on",
                source.survivor.state().bounds.next_index
            )));
        }
        let assigned = layout.group(group).map_or(0, |entry| entry.nodes.len());
        let mut saved = Saved {
            cluster: cluster_id(self.client.cluster()),
            group,
            uid: survey.uid,
            copies: if assigned == 0 { survey.voters.len() } else { assigned },
            phase_2: survey.phase_2,
            state: source.survivor.state().clone(),
            checkpoint: None,
            cursors,
        };
        self.save(&source, &mut saved)
            .map_err(|error| ToolError::Failed(format!("{error}. The group is unchanged")))?;
        self.client.abandon_group(&survey).map_err(|error| self.resumable(&error.into()))?;
        say(format_args!("the old group, uid {:032x}, is dropped\n", survey.uid));
        quorum::warn_of_silent_nodes(&survey);
        Ok(saved)
    }

    /// Finds the common mistakes while the old group still exists.
    fn check_destination(&self, layout: &Layout) -> Result<(), ToolError> {
        let into = self.into;
        let static_groups = self.client.cluster().groups;
        if into <= static_groups {
            return Err(ToolError::Failed(format!(
                "the number of a static group cannot be used again: choose one above {static_groups} with --as"
            )));
        }
        if into != self.args.target.group && layout.group(into).is_some() {
            return Err(ToolError::Failed(format!("group {into} exists: choose another number with --as")));
        }
        let zones = usable_zones(layout);
        match self.args.on.replicas() {
            Some(Replicas::Nodes(nodes)) => {
                for node in nodes {
                    if let Some(obstacle) = layout.node(node).map_or(Some("does not exist"), NodeLayout::obstacle) {
                        return Err(ToolError::Failed(format!("node {node} {obstacle}: choose other --nodes")));
                    }
                }
            }
            Some(Replicas::Zones(names)) => {
                for name in &names {
                    let is_in_zone = |node: &&NodeLayout| node.zone.as_ref() == Some(name) && node.obstacle().is_none();
                    if layout.nodes.iter().filter(is_in_zone).count() < names.iter().filter(|of| *of == name).count() {
                        return Err(ToolError::Failed(format!("too few nodes of zone {name:?} are up")));
                    }
                }
            }
            Some(Replicas::Copies(copies)) if !(1..=zones).contains(&copies) => {
                return Err(ToolError::Failed(format!("the nodes that are up have room for 1 to {zones} --copies")));
            }
            _ => {}
        }
        Ok(())
    }

    fn choose_source(&mut self, survey: &GroupSurvey) -> Result<Source, ToolError> {
        let group = survey.group;
        let mut sources = Vec::new();
        for replica in survey.replicas.iter().filter(|replica| !replica.info.witness) {
            let node = replica.node;
            if self.args.from.is_some_and(|from| from != node) {
                continue;
            }
            // Another survivor may have less, so only the operator may prefer it.
            let unusable = |reason: String| {
                ToolError::Failed(format!(
                    "group {group} cannot be rebuilt from node {node}: {reason}. If another node has a replica, choose \
                     it with --from; `synod read --node {node} --consistency stale` still reads this one"
                ))
            };
            let holes = self.client.holes(node, group, self.args.target.timeout())?;
            let opened = self.runtime.block_on(self.async_client()?.open_survivor(node, group, survey.uid));
            let survivor = opened.map_err(|error| unusable(error.to_string()))?;
            let mut first_index = survivor.state().bounds.first_index;
            if replica.log.health.damaged {
                // No hole is listed before the floor.
                first_index = first_index.max(replica.log.floor);
            }
            let mut earlier = Vec::new();
            for Hole { indexes, .. } in holes {
                earlier.extend(Some(first_index..indexes.start).filter(|intact| !intact.is_empty()));
                first_index = indexes.end;
            }
            sources.push(Source { node, survivor, first_index, earlier });
        }
        let newest = sources.into_iter().max_by_key(|Source { survivor, first_index, .. }| {
            (survivor.epoch(), survivor.state().bounds.next_index, std::cmp::Reverse(*first_index))
        });
        newest.ok_or_else(|| {
            let nodes = self.args.from.map_or("no node that responds has".into(), |node| format!("node {node} has no"));
            ToolError::Failed(format!(
                "{nodes} entries of group {group}: start a node that has them, or see `synod help group` for how to \
                 drop the group"
            ))
        })
    }

    /// The cursors on all survivors. Of a reader's different cursors the first counts, so that it skips no entry.
    fn cursors(&mut self, survey: &GroupSurvey) -> Result<Vec<(String, u64)>, ToolError> {
        let mut newest = BTreeMap::new();
        for replica in survey.replicas.iter().filter(|replica| !replica.info.witness) {
            for cursor in self.client.cursors(replica.node, Some(survey.group), self.args.target.timeout())? {
                let rank = (std::cmp::Reverse(cursor.generation), cursor.index);
                let known = newest.entry(cursor.name).or_insert(rank);
                *known = rank.min(*known);
            }
        }
        Ok(newest.into_iter().map(|(name, (_, index))| (name, index)).collect())
    }

    fn save(&mut self, source @ Source { node, survivor, .. }: &Source, saved: &mut Saved) -> Result<(), ToolError> {
        self.dir.reset()?;
        saved.state.bounds.first_index = source.first_index;
        let bounds = saved.state.bounds;
        if source.needs_checkpoint() {
            saved.checkpoint = Some(self.runtime.block_on(self.dir.write_checkpoint(survivor))?);
        }
        if saved.first_index() > bounds.next_index {
            return Err(ToolError::Failed(format!("the checkpoint of node {node} is ahead of its log")));
        }
        let first_index = bounds.first_index.min(saved.first_index());
        let origin = Origin { cluster: saved.cluster, group: saved.group, first_index };
        self.dir.write_entries(&mut self.client, *node, survivor, origin)?;
        for Range { start, end } in source.earlier.iter().cloned() {
            let origin = Origin { first_index: start, ..origin };
            let path = self.dir.write_earlier_entries(&mut self.client, *node, origin, end)?;
            say(format_args!("the export {} keeps the entries {start} to {}\n", path.display(), end - 1));
        }
        self.runtime.block_on(survivor.check_unchanged()).map_err(failed)?;
        self.dir.commit(saved)?;
        say(format_args!("the survivor's data is in {}\n", self.dir.path().display()));
        Ok(())
    }

    fn restore(&mut self, saved: &Saved) -> Result<(), ToolError> {
        let into = self.into;
        let bounds = saved.state.bounds;
        let first_index = saved.first_index();
        let token = crc32c::crc32c_append(bounds.next_index as u32, &saved.uid.to_le_bytes());
        let beginning = Beginning { token, first_index, has_checkpoint: saved.checkpoint.is_some() };
        self.create(saved, beginning)?;
        let log = self.async_client()?.open_log(into);
        let restore = self.runtime.block_on(log.begin(beginning)).map_err(|error| match error {
            LogError::Conflict(_) => ToolError::Failed(format!(
                "group {into} cannot take the data ({error}): drop that group, or choose another number with --as"
            )),
            error => failed(error),
        })?;
        if !restore.is_open() {
            // Both come first, so that no window deletes entries that the old group would have kept.
            self.client.set_retention(into, saved.state.keep)?;
            self.set_cursors(saved)?;
            self.runtime.block_on(self.dir.fill(saved, &restore))?;
            let opening = Opening {
                next_index: bounds.next_index,
                writer_epoch: bounds.writer_epoch,
                is_sealed: bounds.is_sealed,
            };
            self.runtime.block_on(restore.open(opening, &saved.state.requests)).map_err(failed)?;
        }
        let nodes =
            placement::wait(&mut self.client, (into, 0), self.args.target.timeout(), SilentCopies::default())?.nodes;
        let has_earlier_entries = bounds.first_index < first_index;
        self.dir.delete(has_earlier_entries)?;
        if has_earlier_entries {
            say(format_args!(
                "the new log begins after the checkpoint, at index {first_index}: the export {} has the earlier entries\n",
                self.dir.entries().display()
            ));
        }
        say(format_args!(
            "group {into} is rebuilt on nodes {}, and continues at index {}\n",
            list(&nodes),
            bounds.next_index
        ));
        Ok(())
    }

    /// Creates the new group, unless an earlier run has.
    fn create(&mut self, saved: &Saved, beginning: Beginning) -> Result<(), ToolError> {
        let layout = self.client.current_layout()?;
        if layout.group(self.into).is_some() {
            return Ok(());
        }
        let replicas = self.args.on.replicas().unwrap_or(Replicas::Copies(saved.copies.min(usable_zones(&layout))));
        let copies = match &replicas {
            Replicas::Copies(copies) => *copies,
            Replicas::Zones(zones) => zones.len(),
            Replicas::Nodes(nodes) => nodes.len(),
            _ => 0,
        };
        let phase_2 = if copies == saved.copies { saved.phase_2 } else { 0 };
        self.client.create_group_for_restore(self.into, phase_2, &replicas, beginning)?;
        Ok(())
    }

    fn set_cursors(&mut self, saved: &Saved) -> Result<(), ToolError> {
        let timeout = self.args.target.timeout();
        let layout = self.client.current_layout()?;
        let uid = self.client.survey_group(self.into)?.uid;
        let nodes = layout.group(self.into).map(|entry| entry.nodes.clone()).unwrap_or_default();
        // The replicas pass the cursors on to one that is down.
        for node in nodes.into_iter().filter(|node| layout.node(*node).is_some_and(|of| of.up && !of.witness)) {
            for (name, index) in &saved.cursors {
                // A reader that has read lost entries must not skip the new ones with their indexes.
                let index = saved.state.bounds.next_index.min(*index);
                let start = Instant::now();
                // The node may not have its replica yet.
                while let Err(error) = self.client.set_cursor_by_uid(node, (self.into, uid), name, index, timeout) {
                    if start.elapsed() >= timeout {
                        return Err(error.into());
                    }
                    std::thread::sleep(PAUSE);
                }
            }
        }
        Ok(())
    }
}

impl Source {
    /// A state machine can also replay a log that is whole, and readers then keep all entries.
    fn needs_checkpoint(&self) -> bool {
        self.survivor.state().has_machine && self.first_index > 1
    }
}

/// Says what the rebuild keeps and loses. Fails if it would lose the state machine's state.
fn explain(
    survey: &GroupSurvey,
    source @ Source { node, survivor, .. }: &Source,
    cursors: &[(String, u64)],
) -> Result<(), ToolError> {
    let state = survivor.state();
    let first = source.first_index;
    let end = state.bounds.next_index;
    if source.needs_checkpoint() && !state.takes_checkpoints {
        return Err(ToolError::Failed(format!(
            "group {} cannot be rebuilt: its state machine takes no checkpoints, and the log of node {node} begins at \
             index {first}. See `synod help repair`",
            survey.group
        )));
    }
    say(format_args!("{}\n", quorum::describe(survey)));
    if first < end {
        say(format_args!("node {node} has the entries {first} to {}\n", end - 1));
    } else {
        say(format_args!("node {node} has no entries, and its log ends before index {end}\n"));
    }
    if state.bounds.first_index < first {
        say(format_args!("it has damage before index {first}: the intact entries before that stay only in exports\n"));
    }
    let adopted = survivor.first_adopted_index();
    if adopted < end {
        say(format_args!("those from {adopted} on may not have been committed: they are kept\n"));
    }
    if source.needs_checkpoint() {
        say(format_args!("the new log begins after the node's checkpoint: earlier entries stay in an export\n"));
    }
    say(format_args!("entries from index {end} on may have been acknowledged, and are lost\n"));
    for (name, index) in cursors.iter().filter(|(_, index)| *index > end) {
        say(format_args!("the reader {name:?} has read lost entries, up to index {}\n", index - 1));
    }
    Ok(())
}

/// The number of zones with a node that can take a replica.
fn usable_zones(layout: &Layout) -> usize {
    let mut zones: Vec<&NodeLayout> = Vec::new();
    for node in layout.nodes.iter().filter(|node| !node.witness && node.obstacle().is_none()) {
        if !zones.iter().any(|other| other.shares_zone(node)) {
            zones.push(node);
        }
    }
    zones.len()
}

//! From the manifests and a request to a plan or a refusal. Neither a cluster nor a clock has a part in that.
//!
//! Invariant: a plan reads a group's checkpoint, and its entries from [`Group::restore_index`] on. `list` offers,
//! `verify` checks and `prune` keeps by the same function, of the same states.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use synod::GroupId;
use synod::config::Retention;

use crate::contents::ArchivedGroup;
use crate::error::{Detail, Error, Result};
use crate::format::{Checkpoint, Position, Time};
use crate::history::{Boundary, History};
use crate::restore::RestoreOptions;
use crate::state::{Group, State};

/// A point covers a time if it lacks only commits from this long before.
const LAG_MAX: Duration = Duration::from_secs(3);

/// The result of [`Archive::plan_restore`](crate::Archive::plan_restore).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestorePlan {
    /// The time of the point. No restored entry was committed later.
    pub time: SystemTime,
    /// Each group's checkpoint, and the entries after it.
    pub groups: Vec<ArchivedGroup>,
    /// How the plan may differ from the request.
    pub warnings: Vec<String>,
}

pub(crate) struct Plan {
    pub(crate) history: History,
    pub(crate) point: Position,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    pub(crate) warnings: Vec<String>,
}

impl Plan {
    pub(crate) async fn new(history: History, request: &RestoreOptions) -> Result<Self> {
        let mut warnings = Vec::new();
        let mut state = match (request.time, &request.groups[..]) {
            (Some(time), _) => covering(&history, time.into(), &mut warnings).await?,
            (None, &[id]) => last_with(&history, id, &mut warnings).await?,
            (None, _) => history.newest().await?,
        };
        let point = state.position;
        // The possible losses. A script takes a restore that succeeds for one without any.
        let mut missing = Vec::new();
        if request.time.is_none() && request.index.is_none() {
            history.check_end().await?;
            if !covers(state.timeline.complete(), point.time) {
                missing.push(doubt(point.time, state.timeline.complete()));
            }
        }
        let lacks = |what: String| {
            Error::refused(format_args!("the archive has no {what} at {}: see `synod archive list`", point.time))
        };
        // Restored as empty, such a group could not begin again.
        state.groups.retain(|id, _| !state.absences.half_restored.contains(id));
        for id in
            state.absences.half_restored.iter().filter(|id| request.groups.is_empty() || request.groups.contains(id))
        {
            if !request.groups.is_empty() || state.groups.values().all(Group::is_unused) {
                return Err(Error::refused(half_restored_warning(*id)));
            }
            missing.push(half_restored_warning(*id));
        }
        if let Some(id) = request.groups.iter().find(|id| !state.groups.contains_key(id)) {
            let error = lacks(format!("group {id}"));
            return Err(match state.drops(*id).next() {
                Some(last) => {
                    error.with_remedy(format_args!("it was dropped, and its last point is --time {}", last.time))
                }
                None => error,
            });
        }
        state.groups.retain(|id, _| request.groups.is_empty() || request.groups.contains(id));
        let first = *state.groups.keys().next().ok_or_else(|| lacks("groups".into()))?;
        if state.groups.len() > 1 && (request.index.is_some() || request.into.is_some()) {
            return Err(Error::refused("an index or a new id belongs to one group: name that group"));
        }
        let mut plan = Self { history, point, groups: state.groups, warnings };
        if let Some(index) = request.index {
            let group = plan.ending_with(first, index).await?;
            plan.groups.insert(first, group.ok_or_else(|| lacks(format!("index {index} of group {first}")))?);
        }
        if let Some((id, _)) = plan.groups.iter().find(|(_, group)| group.restore_index().is_none()) {
            return Err(lacks(format!("checkpoint from which group {id} could reach that point")));
        }
        // Under load, any point may lack the last moments.
        let lagging = if covers(state.timeline.complete(), point.time) { &mut plan.warnings } else { &mut missing };
        lagging.extend(plan.groups.iter().filter(|(_, group)| !group.is_caught_up()).map(|(id, group)| {
            let first = group.entries.end;
            let last = group.state.bounds.next_index - 1;
            format!("group {id} lacks the entries {first} to {last}, which were committed but not yet archived")
        }));
        for loss in state.losses {
            if let Some((gap, group)) = loss.gap.zip(plan.groups.get(&loss.group))
                && group.checkpoint.is_none()
                && group.kept_index() == gap.end
            {
                missing.push(format!("group {} begins at index {}, after a gap", loss.group, gap.end));
            }
        }
        if !request.allows_incomplete
            && let Some(reason) = missing.last()
        {
            return Err(Error::refused(format_args!(
                "the point {} is incomplete: {reason}. Choose another point (`synod archive list`), or \
                 accept the loss with --allow-incomplete",
                point.time
            )));
        }
        plan.warnings.extend(missing);
        plan.warnings.extend(window_warning(&plan.groups, request));
        plan.warnings.extend(plan.groups.iter().filter_map(|(id, group)| trim_warning(*id, group)));
        Ok(plan)
    }

    pub(crate) fn describe(self) -> RestorePlan {
        let groups = self.groups.iter().map(|(id, group)| ArchivedGroup::new(*id, group, group.kept_index()));
        RestorePlan { time: self.point.time.into(), groups: groups.collect(), warnings: self.warnings }
    }

    /// Replaces a group's damaged checkpoint by the one before it, or by the whole log. Fails with `damage` if it cannot.
    pub(crate) async fn fall_back(&mut self, id: GroupId, damage: Error) -> Result<()> {
        let mut group = self.groups[&id].clone();
        let damaged = group.checkpoint.take().expect("a checkpoint is damaged");
        if let Some(index) = damaged.index.checked_sub(1) {
            group.checkpoint = self.checkpoint_up_to(id, index).await?;
        }
        group.state.has_machine = true;
        let Some(first) = group.restore_index() else { return Err(damage.in_group(id)) };
        self.warnings
            .push(format!("group {id} replays its log from index {first}, because a checkpoint is damaged: {damage}"));
        self.groups.insert(id, group);
        Ok(())
    }

    /// The last point up to the plan's at which a group `is_early`, or does not exist yet.
    async fn boundary(&self, id: GroupId, is_early: impl Fn(&Group) -> bool) -> Result<Option<Boundary>> {
        let uid = self.groups[&id].uid;
        let sequence = self.point.sequence;
        let is_early =
            |state: &State| state.position.sequence <= sequence && state.group(id, uid).is_none_or(&is_early);
        let mut found = self.history.boundary(is_early).await?;
        for found in found.iter_mut().filter(|found| found.last.position == self.point) {
            found.next = Ok(None);
        }
        Ok(found)
    }

    async fn checkpoint_up_to(&self, id: GroupId, index: u64) -> Result<Option<Checkpoint>> {
        let is_early =
            |of: &Group| of.entries.start <= index + 1 && of.checkpoint.is_none_or(|newest| newest.index <= index);
        let state = self.boundary(id, is_early).await?.map(Boundary::certain).transpose()?;
        Ok(state.and_then(|state| state.group(id, self.groups[&id].uid)?.checkpoint))
    }

    /// A group as it was right after an entry: without a later truncation or seal.
    async fn ending_with(&mut self, id: GroupId, index: u64) -> Result<Option<Group>> {
        let uid = self.groups[&id].uid;
        let found = match self.boundary(id, |group| group.entries.end <= index).await? {
            None => {
                let group =
                    self.history.floor().await?.group(id, uid).and_then(|group| group.ending_with(index, None, &[]));
                if let Some(first @ 2..) = group.as_ref().and_then(Group::restore_index) {
                    self.warnings.push(format!(
                        "index {index} is older than the oldest point: the entries before {first} are pruned"
                    ));
                }
                group
            }
            Some(Boundary { last, next }) => next?.and_then(|next| {
                let losses = next.losses.iter().filter(|loss| loss.group == id && loss.before == last.position);
                let gaps = Vec::from_iter(losses.filter_map(|loss| loss.gap.clone()));
                next.group(id, uid)?.ending_with(index, last.group(id, uid), &gaps)
            }),
        };
        let Some(mut group) = found else { return Ok(None) };
        group.checkpoint = self.checkpoint_up_to(id, index).await?;
        let has_entry = group.restore_index().is_some_and(|first| first <= index.max(1) || group.checkpoint.is_some());
        Ok(has_entry.then_some(group))
    }
}

pub(crate) fn covers(complete: Option<Time>, time: Time) -> bool {
    complete.is_some_and(|complete| time <= complete.plus(LAG_MAX))
}

pub(crate) fn half_restored_warning(id: GroupId) -> String {
    format!("this point lacks group {id}, which was half-restored: use the archive that it was being restored from")
}

/// The policy that a restore gives a group; `None` to leave it to the cluster's config.
///
/// An archive does not show whether a window was chosen or was a node's default, so only the caller can ask for one.
pub(crate) fn restored_policy(group: &Group, request: &RestoreOptions) -> Option<Retention> {
    match group.state.keep {
        Retention::Window if request.window => Some(Retention::Window),
        Retention::Window if group.state.has_machine => None,
        _ => Some(Retention::UntilTrimmed),
    }
}

fn window_warning(groups: &BTreeMap<GroupId, Group>, request: &RestoreOptions) -> Option<String> {
    let had_window = |group: &Group| group.state.keep == Retention::Window && !group.state.has_machine;
    let text = if request.window {
        "groups with a window keep only the newest restored entries that fit the cluster's retain_mib"
    } else {
        "groups that had a window now keep all entries until they are trimmed: `synod group keep` changes that"
    };
    groups.values().any(had_window).then(|| text.into())
}

/// Names the entries that the archive has, but that a log without a state machine had trimmed at the point.
fn trim_warning(id: GroupId, group: &Group) -> Option<String> {
    let stored = group.stored_index();
    let first = group.kept_index();
    (!group.state.has_machine && stored < first).then(|| {
        format!(
            "group {id} was trimmed, and begins at index {first}: `synod tail --archive URL --from {stored}` reads \
             earlier entries"
        )
    })
}

fn doubt(point: Time, complete: Option<Time>) -> String {
    match complete {
        Some(Time(0)) => format!("the point {point} is from a time when the clocks disagreed"),
        Some(complete) => format!("the point {point} may lack commits since {complete}"),
        None => format!("the archive is not known to have caught up at the point {point}"),
    }
}

/// The last point up to a time, if it is known to have the commits before that time, or is named exactly.
async fn covering(history: &History, time: Time, warnings: &mut Vec<String>) -> Result<State> {
    let timeline = history.last_summary().await?.timeline;
    let Some(Boundary { last, next }) = history.at(time).await? else {
        let oldest = timeline.time_of(history.floor().await?.position);
        return Err(Error::refused(format_args!("the archive begins at {oldest}, after {time}")));
    };
    let point = last.position.time;
    let next = if point == time { next.ok().flatten() } else { next? };
    let complete = last.timeline.complete().max(next.as_ref().and_then(|next| next.timeline.previous_complete()));
    let doubt = doubt(point, complete);
    let is_covered = covers(complete, time);
    if is_covered || point == time {
        warnings.extend((!is_covered || point < time && complete < Some(time)).then_some(doubt));
        return Ok(last);
    }
    let choice = match next {
        Some(next) => format!(
            ", or that of the next, {}, which may have later commits, or give an --index",
            timeline.time_of(next.position)
        ),
        None => " or none: it is the newest".into(),
    };
    let text = format!("the archive does not cover {time}: {doubt}. Give that point's --time{choice}");
    Err(Error::refused(text).with(Detail::EarlierPoint(point.into())))
}

/// The last point at which a group with this id has had entries, or else the newest. An interrupted restore of a
/// dropped group leaves an empty successor.
pub(crate) async fn last_with(history: &History, id: GroupId, warnings: &mut Vec<String>) -> Result<State> {
    let is_used = |state: &State| state.groups.get(&id).is_some_and(|group| !group.is_unused());
    let newest = history.newest().await?;
    for last in Vec::from_iter(newest.drops(id)) {
        if is_used(&newest) {
            warnings.push(format!("this is the newest group {id}: an earlier one ends at --time {}", last.time));
            break;
        }
        let found = history.boundary(|state| state.position.sequence <= last.sequence).await?;
        if let Some(state) = found.map(Boundary::certain).transpose()?.filter(is_used) {
            warnings.push(format!("group {id} was dropped: this is its last point, {}", last.time));
            return Ok(state);
        }
    }
    Ok(newest)
}

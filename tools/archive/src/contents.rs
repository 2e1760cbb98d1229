//! Lists an archive.

use std::ops::Range;
use std::time::SystemTime;

use synod::GroupId;

use crate::Archive;
use crate::error::Result;
use crate::history::History;
use crate::plan::{covers, half_restored_warning};
use crate::state::{Group, State};

/// The points that an archive offers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Contents {
    /// The id of the archived cluster.
    pub cluster: String,
    /// The time of the oldest point.
    pub oldest: SystemTime,
    /// The time of the newest point. An idle cluster adds none.
    pub newest: SystemTime,
    /// If the newest point may lack more than a few seconds of commits, or is dated by clocks that disagree: the time up
    /// to which it is known to be complete. The Unix epoch if it never was.
    pub behind_since: Option<SystemTime>,
    /// The groups at the newest point.
    pub groups: Vec<ArchivedGroup>,
    /// The dropped groups, each with the time of its last point.
    pub dropped: Vec<(GroupId, SystemTime)>,
    /// The entries that were deleted or lost before they were archived.
    pub gaps: Vec<Gap>,
}

/// A group at a point of an archive.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ArchivedGroup {
    /// The group's id.
    pub group: GroupId,
    /// The archived entries, except for gaps.
    pub indexes: Range<u64>,
    /// The last index that the newest checkpoint covers.
    pub checkpoint_index: Option<u64>,
    /// False while the group's state machine needs a checkpoint that the archive lacks.
    pub is_restorable: bool,
}

impl ArchivedGroup {
    pub(crate) fn new(id: GroupId, group: &Group, first_index: u64) -> Self {
        Self {
            group: id,
            indexes: first_index..group.entries.end,
            checkpoint_index: group.checkpoint.map(|checkpoint| checkpoint.index),
            is_restorable: group.restore_index().is_some(),
        }
    }
}

/// Entries that an archive lacks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Gap {
    /// The group's id.
    pub group: GroupId,
    /// The missing entries.
    pub indexes: Range<u64>,
    /// The time of the last point before the gap.
    pub after: SystemTime,
}

impl Archive {
    /// Describes the archive.
    ///
    /// # Errors
    /// If there is no archive, or its summaries and last manifests are unreadable.
    pub async fn list(&self) -> Result<Contents> {
        let history = History::open(&self.bucket).await?;
        let floor = history.floor().await?;
        let State { position, cluster, groups, losses, timeline, absences } = history.newest().await?;
        for id in &absences.half_restored {
            tracing::warn!("{}", half_restored_warning(*id));
        }
        let groups = groups.iter().filter(|(id, _)| !absences.half_restored.contains(id));
        let groups = groups.map(|(id, group)| ArchivedGroup::new(*id, group, group.origin()));
        let mut dropped = Vec::new();
        let mut gaps = Vec::new();
        for loss in losses {
            match loss.gap {
                Some(indexes) => {
                    gaps.push(Gap { group: loss.group, indexes, after: timeline.time_of(loss.before).into() })
                }
                None => dropped.push((loss.group, timeline.time_of(loss.before).into())),
            }
        }
        let oldest = timeline.time_of(floor.position).into();
        let newest = position.time.into();
        let behind_since = (!covers(timeline.complete(), position.time))
            .then(|| timeline.complete().map_or(SystemTime::UNIX_EPOCH, Into::into));
        Ok(Contents { cluster, behind_since, oldest, newest, groups: groups.collect(), dropped, gaps })
    }
}

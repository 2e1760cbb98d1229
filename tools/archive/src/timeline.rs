//! Relates an archive's points to the time of day.

use serde::{Deserialize, Serialize};

use crate::format::{Coverage, Manifest, Position, Time};

/// A function of all manifests up to a point.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Timeline {
    complete: Option<Time>,
    previous_complete: Option<Time>,
    /// The manifests since the floor whose times are earlier than their predecessors'.
    corrections: Vec<(u64, Time)>,
}

impl Timeline {
    /// The point has all commits before this time. `None` until the archive has first caught up.
    pub(crate) fn complete(&self) -> Option<Time> {
        self.complete
    }

    /// The same of the previous point, which stayed complete for as long as the cluster was idle.
    pub(crate) fn previous_complete(&self) -> Option<Time> {
        self.previous_complete
    }

    pub(crate) fn last_correction(&self) -> u64 {
        self.corrections.last().map_or(0, |(sequence, _)| *sequence)
    }

    /// The time of an earlier point, which is not later than that of any point after it.
    pub(crate) fn time_of(&self, point: Position) -> Time {
        let later = self.corrections.iter().filter(|(sequence, _)| *sequence > point.sequence);
        later.map(|(_, time)| *time).fold(point.time, Time::min)
    }

    /// `is_caught_up`: with this manifest, all groups have the entries up to their states.
    pub(crate) fn advance(&mut self, last: Position, manifest: &Manifest, is_caught_up: bool) {
        let Position { sequence, time, floor, .. } = manifest.position;
        let is_empty = manifest.records.is_empty();
        self.corrections.retain(|(sequence, _)| *sequence > floor);
        if time < last.time {
            self.corrections.push((sequence, time));
            self.complete = self.complete.map(|_| Time(0));
        }
        let Coverage { archived, surveyed } =
            manifest.coverage.unwrap_or(Coverage { archived: None, surveyed: (!is_empty).then_some(time) });
        let before = self.complete.max(archived);
        self.complete = if is_caught_up { before.max(surveyed) } else { before };
        self.previous_complete = if is_empty { self.complete } else { before };
    }
}

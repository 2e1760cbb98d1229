//! Measures how far the archive is behind.

use std::collections::VecDeque;
use std::time::Instant;

use super::Key;
use crate::state::State;

const GOALS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Lag {
    /// The logs' ends at the starts of some rounds, as far as the archive has not reached them.
    goals: VecDeque<(Instant, Vec<(Key, u64)>)>,
    /// All entries that were committed before this time are archived.
    reached: Option<Instant>,
}

impl Lag {
    pub(super) fn reached(&self) -> Option<Instant> {
        self.reached
    }

    /// `state` has each log's end as of `started`, or later.
    pub(super) fn on_round(&mut self, started: Instant, state: &State) {
        let behind = state.groups.iter().filter(|(_, group)| !group.is_caught_up());
        let ends = behind.map(|(id, group)| ((*id, group.uid), group.state.bounds.next_index)).collect();
        self.goals.truncate(GOALS_MAX - 1);
        self.goals.push_back((started, ends));
        while let Some((started, ends)) = self.goals.front_mut() {
            ends.retain(|((id, uid), end)| state.group(*id, *uid).is_some_and(|group| group.entries.end < *end));
            if !ends.is_empty() {
                return;
            }
            self.reached = Some(*started);
            self.goals.pop_front();
        }
    }
}

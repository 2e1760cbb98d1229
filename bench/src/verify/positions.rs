//! The log indexes at which a group's entries were acknowledged, to tell a trimmed entry from a lost one.

use super::{Acknowledged, Stamp};
use crate::runs::RunSet;

/// Consecutive entries of one producer, at consecutive indexes.
#[derive(Debug)]
struct Span {
    first: Stamp,
    first_index: u64,
    count: u64,
}

/// The indexes of one group's acknowledged entries. Takes constant memory while no proposal fails.
#[derive(Debug, Default)]
pub struct Positions {
    spans: Vec<Span>,
    last_index: u64,
}

impl Positions {
    /// Records that `count` entries from `first` on were acknowledged at the indexes from `first_index` on.
    pub fn record(&mut self, first: Stamp, count: u64, first_index: u64) {
        self.last_index = self.last_index.max((first_index + count).saturating_sub(1));
        let follows = |span: &Span| {
            (Stamp { sequence: span.first.sequence + span.count, ..span.first }, span.first_index + span.count)
                == (first, first_index)
        };
        match self.spans.last_mut() {
            Some(span) if follows(span) => span.count += count,
            _ => self.spans.push(Span { first, first_index, count }),
        }
    }

    /// The highest acknowledged index; 0 if there is none.
    #[must_use]
    pub const fn last_index(&self) -> u64 {
        self.last_index
    }

    /// The entries that were acknowledged at these indexes.
    #[must_use]
    pub fn at(&self, indexes: &RunSet) -> Acknowledged {
        let mut found = Acknowledged::new();
        for Span { first, first_index, count } in &self.spans {
            let runs = &indexes.runs()[indexes.runs().partition_point(|run| run.last < *first_index)..];
            for run in runs.iter().take_while(|run| run.first < first_index + count) {
                let (start, end) = (run.first.max(*first_index), (run.last + 1).min(first_index + count));
                found.acknowledge(first.producer, first.sequence + (start - first_index), end - start);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_map_to_the_entries_that_were_acknowledged_there() {
        let mut positions = Positions::default();
        for (producer, sequence, count, index) in [(1, 1, 4, 1), (1, 5, 2, 5), (1, 9, 2, 7), (2, 1, 5, 12)] {
            positions.record(Stamp { producer, sequence }, count, index);
        }
        assert_eq!((positions.spans.len(), positions.last_index()), (3, 16));
        let (mut indexes, mut expected) = (RunSet::new(), Acknowledged::new());
        indexes.insert(6, 13);
        for (producer, first, count) in [(1, 6, 1), (1, 9, 2), (2, 1, 2)] {
            expected.acknowledge(producer, first, count);
        }
        assert_eq!(positions.at(&indexes), expected);
    }
}

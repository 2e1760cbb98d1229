//! A set of log indexes or slots, stored as ranges.

use std::ops::Range;

/// Sorted ranges that are not empty, and neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct IndexRanges(Vec<Range<u64>>);

/// The indexes in both ranges.
pub(crate) fn intersection(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// The first part of `wanted` that none of the sorted, disjoint `ranges` covers.
pub(crate) fn first_gap(ranges: impl Iterator<Item = Range<u64>>, mut wanted: Range<u64>) -> Option<Range<u64>> {
    for range in ranges {
        if range.start > wanted.start {
            wanted.end = wanted.end.min(range.start);
            break;
        }
        wanted.start = wanted.start.max(range.end);
    }
    (!wanted.is_empty()).then_some(wanted)
}

impl FromIterator<Range<u64>> for IndexRanges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        for range in ranges {
            set.insert(range);
        }
        set
    }
}

impl From<Range<u64>> for IndexRanges {
    fn from(range: Range<u64>) -> Self {
        Self::from_iter([range])
    }
}

impl IndexRanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> + ExactSizeIterator + Clone {
        self.0.iter().cloned()
    }

    /// The part of the set's first range that has members from `from` on.
    pub(crate) fn next_from(&self, from: u64) -> Option<Range<u64>> {
        let range = self.0.get(self.0.partition_point(|range| range.end <= from))?;
        Some(range.start.max(from)..range.end)
    }

    pub(crate) fn remove(&mut self, removed: Range<u64>) {
        let first = self.0.partition_point(|range| range.end <= removed.start);
        let end = self.0.partition_point(|range| range.start < removed.end);
        if first < end && !removed.is_empty() {
            let rest = [self.0[first].start..removed.start, removed.end..self.0[end - 1].end];
            self.0.splice(first..end, rest.into_iter().filter(|range| !range.is_empty()));
        }
    }

    pub(crate) fn insert(&mut self, mut new: Range<u64>) {
        if new.is_empty() {
            return;
        }
        let first = self.0.partition_point(|range| range.end < new.start);
        let end = self.0.partition_point(|range| range.start <= new.end);
        for touched in self.0.drain(first..end) {
            new = new.start.min(touched.start)..new.end.max(touched.end);
        }
        self.0.insert(first, new);
    }

    /// Removes all indexes outside `kept`.
    pub(crate) fn limit_to(&mut self, kept: &Range<u64>) {
        self.0.retain_mut(|range| {
            *range = intersection(range, kept);
            !range.is_empty()
        });
    }

    /// The parts of the set that lie in `bounds`.
    pub(crate) fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().map(move |range| intersection(range, &bounds)).filter(|range| !range.is_empty())
    }

    /// The first part of `wanted` that the set lacks.
    pub(crate) fn first_gap(&self, wanted: Range<u64>) -> Option<Range<u64>> {
        first_gap(self.0.iter().cloned(), wanted)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_act_like_a_set(all in prop::collection::vec((0..40u64, 0..40u64), 0..8), start in 0..40u64, end in 0..40u64) {
            let (mut ranges, mut set) = (IndexRanges::default(), BTreeSet::new());
            for (step, (start, end)) in all.into_iter().enumerate() {
                if step % 3 == 2 {
                    ranges.remove(start..end);
                    set.retain(|index| !(start..end).contains(index));
                } else {
                    ranges.insert(start..end);
                    set.extend(start..end);
                }
            }
            prop_assert_eq!(ranges.next_from(start).map(|range| range.start), set.range(start..).next().copied());
            prop_assert!(ranges.0.windows(2).all(|pair| pair[0].end < pair[1].start));
            prop_assert!(ranges.within(start..end).flatten().eq((start..end).filter(|index| set.contains(index))));
            let gap = (start..end).skip_while(|index| set.contains(index)).take_while(|index| !set.contains(index));
            prop_assert!(ranges.first_gap(start..end).unwrap_or_default().eq(gap));
        }
    }
}

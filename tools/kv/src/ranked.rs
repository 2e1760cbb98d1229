//! An ordered set that finds its n-th element, and the rank of an element, without counting through all others.

use std::ops::RangeBounds;
use std::sync::Arc;

/// Elements in one piece; a full one is halved.
const PIECE_MAX: usize = 512;

/// Elements in order, in pieces that are never empty. Copies share the pieces.
#[derive(Clone, Debug)]
pub(crate) struct Ranked<T> {
    pieces: Vec<Arc<Vec<T>>>,
    len: usize,
}

impl<T> Default for Ranked<T> {
    fn default() -> Self {
        Self { pieces: Vec::new(), len: 0 }
    }
}

impl<T: Ord + Clone> Ranked<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The first and the last one.
    pub(crate) fn ends(&self) -> Option<(&T, &T)> {
        Some((self.pieces.first()?.first()?, self.pieces.last()?.last()?))
    }

    /// The piece that has an element, or would take it, and the place there.
    fn find(&self, element: &T) -> (usize, Result<usize, usize>) {
        let after = self.pieces.partition_point(|piece| piece[0] <= *element);
        let at = after.saturating_sub(1);
        (at, self.pieces.get(at).map_or(Err(0), |piece| piece.binary_search(element)))
    }

    pub(crate) fn insert(&mut self, element: T) -> bool {
        let (at, Err(place)) = self.find(&element) else { return false };
        self.len += 1;
        let Some(piece) = self.pieces.get_mut(at).map(Arc::make_mut) else {
            self.pieces.push(Arc::new(vec![element]));
            return true;
        };
        piece.insert(place, element);
        if piece.len() > PIECE_MAX {
            let half = piece.split_off(PIECE_MAX / 2);
            self.pieces.insert(at + 1, Arc::new(half));
        }
        true
    }

    pub(crate) fn remove(&mut self, element: &T) -> bool {
        let (at, Ok(place)) = self.find(element) else { return false };
        self.len -= 1;
        Arc::make_mut(&mut self.pieces[at]).remove(place);
        if self.pieces[at].is_empty() {
            self.pieces.remove(at);
        }
        true
    }

    /// How many elements are before the first for which `is_before` is false. It must be true for all before that one.
    pub(crate) fn count(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let at = self.pieces.partition_point(|piece| is_before(&piece[0])).saturating_sub(1);
        let earlier: usize = self.pieces[..at].iter().map(|piece| piece.len()).sum();
        earlier + self.pieces.get(at).map_or(0, |piece| piece.partition_point(is_before))
    }

    /// The elements from one rank to another, which must not be past the end.
    pub(crate) fn range(&self, ranks: impl RangeBounds<usize>) -> impl DoubleEndedIterator<Item = &T> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let begin = match ranks.start_bound() {
            Included(rank) => *rank,
            Excluded(rank) => rank + 1,
            Unbounded => 0,
        };
        let end = match ranks.end_bound() {
            Included(rank) => rank + 1,
            Excluded(rank) => *rank,
            Unbounded => self.len,
        };
        let mut before = 0;
        let parts = self.pieces.iter().filter_map(move |piece| {
            let first = before;
            before += piece.len();
            let (from, to) = (begin.max(first), end.min(before));
            (from < to).then(|| &piece[from - first..to - first])
        });
        // Collected, so that they can be walked from both ends.
        parts.collect::<Vec<_>>().into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn it_is_a_set_with_ranks(steps in prop::collection::vec((any::<bool>(), 0..3000_u32), 0..4000), at in 0..3000_u32) {
            let (mut ranked, mut model) = (Ranked::default(), BTreeSet::new());
            for (adds, element) in steps {
                if adds {
                    prop_assert_eq!(ranked.insert(element), model.insert(element));
                } else {
                    prop_assert_eq!(ranked.remove(&element), model.remove(&element));
                }
            }
            prop_assert_eq!(ranked.len(), model.len());
            let rank = ranked.count(|element| *element < at);
            prop_assert_eq!(rank, model.range(..at).count());
            prop_assert!(ranked.range(rank..).eq(model.range(at..)));
            prop_assert!(ranked.range(..rank).rev().eq(model.range(..at).rev()));
        }
    }
}

//! Sorted sets, indexed both by member name and by score.

use std::ops::Range;

use super::leaf::Record;
use super::table::{Table, order_of};
use super::tree::Tree;

/// No score is NaN.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sorted {
    pub(super) scores: Table,
    /// By score, then by name. A record's value is empty, or one byte if the score is -0, which ranks as 0.
    pub(super) ranks: Tree<8>,
}

const SIGN: u64 = 1 << 63;

/// Maps a score to an integer with the same ordering.
fn order(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

fn member(Record { order, name, value }: Record<'_>) -> (&[u8], f64) {
    let score = f64::from_bits(if order & SIGN == 0 { !order } else { order ^ SIGN });
    (name, if value.is_empty() { score } else { -0.0 })
}

fn decode(score: &[u8]) -> f64 {
    f64::from_le_bytes(score.try_into().expect("only scores are stored"))
}

fn add_rank(ranks: &mut Tree<8>, name: &[u8], score: f64) {
    let value = if score.to_bits() == SIGN { &[1][..] } else { &[] };
    ranks.insert(Record { order: order(score), name, value }, |_| ());
}

impl Sorted {
    pub(super) fn from_scores(scores: Table) -> Self {
        let mut ranks = Tree::default();
        for (name, score) in scores.iter() {
            add_rank(&mut ranks, name, decode(score));
        }
        Self { scores, ranks }
    }

    pub(crate) fn len(&self) -> usize {
        self.scores.len()
    }

    pub(crate) fn score(&self, name: &[u8]) -> Option<f64> {
        self.scores.get(name).map(decode)
    }

    /// The members in the order of a [`Table`].
    pub(crate) fn unsorted(&self) -> impl Iterator<Item = (&[u8], f64)> {
        self.scores.iter().map(|(name, score)| (name, decode(score)))
    }

    /// See [`Tree::scan`].
    pub(crate) fn scan(&self, from: u64, count: usize) -> (u64, impl Iterator<Item = (&[u8], f64)>) {
        let (next, found) = self.scores.scan(from, count);
        (next, found.into_iter().map(|(name, score)| (name, decode(score))))
    }

    pub(crate) fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = (&[u8], f64)> {
        self.ranks.range(ranks).map(member)
    }

    /// The rank of a member with this score, or else its insertion rank.
    pub(crate) fn rank(&self, name: &[u8], score: f64) -> Result<usize, usize> {
        self.ranks.rank(order(score), name)
    }

    /// The number of members with a lower score, or with `or_equal`, a lower or equal score.
    pub(crate) fn count_below(&self, score: f64, or_equal: bool) -> usize {
        let end = if or_equal { order(score) + 1 } else { order(score) };
        self.ranks.count_below(end)
    }

    /// The members' score, if all have the same one.
    pub(crate) fn common_score(&self) -> Option<f64> {
        let [first, last] = [0, self.len().checked_sub(1)?].map(|rank| member(self.ranks.at(rank)).1);
        (first == last).then_some(first)
    }

    /// Returns the member's previous score.
    pub(crate) fn insert(&mut self, name: &[u8], score: f64) -> Option<f64> {
        let old = self.scores.0.insert(Record { order: order_of(name), name, value: &score.to_le_bytes() }, decode);
        if let Some(old) = old {
            self.ranks.remove(order(old), name);
        }
        add_rank(&mut self.ranks, name, score);
        old
    }

    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.score(name).is_some_and(|score| self.scores.remove(name) && self.ranks.remove(order(score), name))
    }

    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        for record in self.ranks.range(ranks.clone()) {
            self.scores.remove(record.name);
        }
        self.ranks.remove_range(ranks);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_keep_their_order_and_their_bits() {
        let scores = [f64::NEG_INFINITY, -1.5, -f64::MIN_POSITIVE, 0.0, -0.0, 0.0, 5e-324, 1e300, f64::INFINITY];
        let mut set = Sorted::default();
        (0..scores.len()).rev().for_each(|rank| _ = set.insert(&[rank as u8], scores[rank]));
        assert!(set.range(0..set.len()).map(|(_, score)| score.to_bits()).eq(scores.map(f64::to_bits)));
        let counts = [(-0.0, false), (0.0, true), (f64::INFINITY, true)].map(|(of, so)| set.count_below(of, so));
        assert_eq!(counts, [3, 6, 9]);
    }
}

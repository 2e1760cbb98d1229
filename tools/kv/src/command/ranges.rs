//! Ranges of a sorted set's members: by rank, by score or lexicographic.

use std::ops::Range;

use super::{Error, integer, span};
use crate::resp::number;
use crate::store::sorted::Sorted;

#[derive(Clone, Copy, Debug)]
pub(super) enum Bound<T> {
    Min,
    Max,
    Inclusive(T),
    Exclusive(T),
}

impl<T: Copy> Bound<T> {
    /// The rank of this bound among `len` members. `is_first` marks the lower bound. `count_below` counts the members
    /// below a value, optionally including equal ones.
    fn rank(self, is_first: bool, len: usize, count_below: impl Fn(T, bool) -> usize) -> usize {
        match self {
            Self::Min => 0,
            Self::Max => len,
            Self::Inclusive(end) => count_below(end, !is_first),
            Self::Exclusive(end) => count_below(end, is_first),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Members<'a> {
    Ranks(i64, i64),
    Scores(Bound<f64>, Bound<f64>),
    Names(Bound<&'a [u8]>, Bound<&'a [u8]>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

impl<'a> Members<'a> {
    pub(super) fn read(by: By, first: &'a [u8], last: &'a [u8]) -> Result<Self, Error> {
        Ok(match by {
            By::Rank => Self::Ranks(integer(first)?, integer(last)?),
            By::Score => Self::Scores(score(first)?, score(last)?),
            By::Name => Self::Names(name(first)?, name(last)?),
        })
    }

    pub(super) fn ranks(&self, set: &Sorted) -> Range<usize> {
        let (first, end) = match self {
            Self::Ranks(first, last) => return span(*first, *last, set.len()),
            Self::Scores(first, last) => {
                let count_below = |score, or_equal| set.count_below(score, or_equal);
                (first.rank(true, set.len(), count_below), last.rank(false, set.len(), count_below))
            }
            Self::Names(first, last) => {
                // A lexicographic range is defined only if all scores are equal.
                let Some(score) = set.common_score() else { return 0..0 };
                let count_below = |name, or_equal| match set.rank(name, score) {
                    Ok(rank) if or_equal => rank + 1,
                    Ok(rank) | Err(rank) => rank,
                };
                (first.rank(true, set.len(), count_below), last.rank(false, set.len(), count_below))
            }
        };
        first..end.max(first)
    }
}

fn score(text: &[u8]) -> Result<Bound<f64>, Error> {
    let invalid = Error::new("ERR min or max is not a float");
    match text {
        [b'(', text @ ..] => number::float(text).map(Bound::Exclusive),
        text => number::float(text).map(Bound::Inclusive),
    }
    .ok_or(invalid)
}

fn name(text: &[u8]) -> Result<Bound<&[u8]>, Error> {
    match text {
        b"-" => Ok(Bound::Min),
        b"+" => Ok(Bound::Max),
        [b'[', name @ ..] => Ok(Bound::Inclusive(name)),
        [b'(', name @ ..] => Ok(Bound::Exclusive(name)),
        _ => Err(Error::new("ERR min or max not valid string range item")),
    }
}

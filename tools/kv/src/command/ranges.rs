//! Ranges of a sorted set's members: by rank, by score or lexicographic.

use std::ops::Range;

use super::{Error, span, whole};
use crate::resp::number;
use crate::store::sorted::Sorted;

#[derive(Clone, Copy, Debug)]
pub(super) enum End<T> {
    First,
    Last,
    With(T),
    Without(T),
}

impl<T: Copy> End<T> {
    /// The rank of this bound among `len` members. `is_first` marks the lower bound. `count_below` counts the members
    /// below a value, optionally including equal ones.
    fn rank(self, is_first: bool, len: usize, count_below: impl Fn(T, bool) -> usize) -> usize {
        match self {
            Self::First => 0,
            Self::Last => len,
            Self::With(end) => count_below(end, !is_first),
            Self::Without(end) => count_below(end, is_first),
        }
    }
}

/// A range of members.
#[derive(Clone, Copy, Debug)]
pub(super) enum Members<'a> {
    Ranks(i64, i64),
    Scores(End<f64>, End<f64>),
    Names(End<&'a [u8]>, End<&'a [u8]>),
}

/// How the bounds of a range are given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

impl<'a> Members<'a> {
    pub(super) fn read(by: By, first: &'a [u8], last: &'a [u8]) -> Result<Self, Error> {
        Ok(match by {
            By::Rank => Self::Ranks(whole(first)?, whole(last)?),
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
                let count_below = |name, or_equal| {
                    set.rank(name, score).map_or_else(|rank| rank, |rank| rank + usize::from(or_equal))
                };
                (first.rank(true, set.len(), count_below), last.rank(false, set.len(), count_below))
            }
        };
        first..end.max(first)
    }
}

fn score(text: &[u8]) -> Result<End<f64>, Error> {
    let no_end = Error::new("ERR min or max is not a float");
    match text {
        [b'(', text @ ..] => number::real(text).map(End::Without),
        text => number::real(text).map(End::With),
    }
    .ok_or(no_end)
}

fn name(text: &[u8]) -> Result<End<&[u8]>, Error> {
    match text {
        b"-" => Ok(End::First),
        b"+" => Ok(End::Last),
        [b'[', name @ ..] => Ok(End::With(name)),
        [b'(', name @ ..] => Ok(End::Without(name)),
        _ => Err(Error::new("ERR min or max not valid string range item")),
    }
}

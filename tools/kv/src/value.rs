//! What a key can hold.

use std::cmp::Ordering;

use crate::list::List;
use crate::ranked::Ranked;
use crate::table::{Table, Weight};

/// A score, in the order of numbers. None is NaN.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Score(pub(crate) f64);

impl PartialEq for Score {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Score {}

impl PartialOrd for Score {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Score {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.partial_cmp(&other.0).expect("no score is NaN")
    }
}

/// Members by score, and those with the same score by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sorted {
    scores: Table<f64>,
    /// Boxed, or every string would be as large as a sorted set.
    pub(crate) ranks: Box<Ranked<(Score, Box<[u8]>)>>,
}

impl Sorted {
    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        self.scores.get(member).copied()
    }

    pub(crate) fn scores(&self) -> &Table<f64> {
        &self.scores
    }

    /// Gives a member a score, and returns the one that it had.
    pub(crate) fn insert(&mut self, member: &[u8], score: f64) -> Option<f64> {
        let old = self.scores.insert(member, score);
        if let Some(old) = old {
            self.ranks.remove(&(Score(old), member.into()));
        }
        self.ranks.insert((Score(score), member.into()));
        old
    }

    pub(crate) fn remove(&mut self, member: &[u8]) -> bool {
        let old = self.scores.remove(member);
        old.is_some_and(|old| self.ranks.remove(&(Score(old), member.into())))
    }
}

/// What a key holds.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Text(Vec<u8>),
    Hash(Table<Vec<u8>>),
    List(List),
    Set(Table<()>),
    Sorted(Sorted),
}

impl Value {
    /// The name of its type.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Text(_) => "string",
            Self::Hash(_) => "hash",
            Self::List(_) => "list",
            Self::Set(_) => "set",
            Self::Sorted(_) => "zset",
        }
    }

    /// A collection without elements is as good as none.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Text(_) => false,
            Self::Hash(hash) => hash.len() == 0,
            Self::List(list) => list.len() == 0,
            Self::Set(set) => set.len() == 0,
            Self::Sorted(sorted) => sorted.scores.len() == 0,
        }
    }
}

impl Weight for Value {
    fn weight(&self) -> usize {
        match self {
            Self::Text(text) => text.weight(),
            Self::Hash(hash) => hash.bytes(),
            Self::List(list) => list.bytes(),
            Self::Set(set) => set.bytes(),
            // Each member is there twice.
            Self::Sorted(sorted) => 2 * sorted.scores.bytes(),
        }
    }
}

/// A type that a key can hold.
pub(crate) trait Kind: Default {
    fn of(value: &Value) -> Option<&Self>;
    fn of_mut(value: &mut Value) -> Option<&mut Self>;
    fn into_value(self) -> Value;
}

macro_rules! kind {
    ($type:ty, $variant:ident) => {
        impl Kind for $type {
            fn of(value: &Value) -> Option<&Self> {
                if let Value::$variant(value) = value { Some(value) } else { None }
            }

            fn of_mut(value: &mut Value) -> Option<&mut Self> {
                if let Value::$variant(value) = value { Some(value) } else { None }
            }

            fn into_value(self) -> Value {
                Value::$variant(self)
            }
        }
    };
}

kind!(Vec<u8>, Text);
kind!(Table<Vec<u8>>, Hash);
kind!(List, List);
kind!(Table<()>, Set);
kind!(Sorted, Sorted);

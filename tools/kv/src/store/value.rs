//! The value types.

use serde::{Deserialize, Serialize};

use super::list::List;
use super::sorted::Sorted;
use super::table::Table;
use super::tree::Tree;

/// Values up to this size are stored inline in their key's record.
pub(super) const INLINE_BYTES_MAX: usize = 512;

/// The type of a value. Checkpoints and backups store its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Type {
    Text = 0,
    Hash = 1,
    List = 2,
    Set = 3,
    Sorted = 4,
}

impl Type {
    pub(crate) const ALL: [Self; 5] = [Self::Text, Self::Hash, Self::List, Self::Set, Self::Sorted];

    /// The name that `TYPE` returns.
    pub(crate) fn name(self) -> &'static str {
        ["string", "hash", "list", "set", "zset"][self as usize]
    }
}

/// A table without values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Set(pub(crate) Table);

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Text(Vec<u8>),
    Hash(Table),
    List(List),
    Set(Set),
    Sorted(Sorted),
}

impl Value {
    pub(crate) fn kind(&self) -> Type {
        match self {
            Self::Text(_) => Type::Text,
            Self::Hash(_) => Type::Hash,
            Self::List(_) => Type::List,
            Self::Set(_) => Type::Set,
            Self::Sorted(_) => Type::Sorted,
        }
    }

    /// A string's length in bytes, or a collection's number of elements.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Hash(table) | Self::Set(Set(table)) => table.len(),
            Self::List(list) => list.len(),
            Self::Sorted(sorted) => sorted.len(),
        }
    }

    /// Whether this is an empty collection, which is equivalent to a missing key.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0 && self.kind() != Type::Text
    }

    /// The size of the string or the records, which is the same on all replicas.
    pub(super) fn content_bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Hash(table) | Self::Set(Set(table)) => table.0.bytes(),
            Self::List(list) => list.0.bytes(),
            Self::Sorted(sorted) => sorted.scores.0.bytes() + sorted.ranks.bytes(),
        }
    }

    /// The value's inline encoding, if it is small enough.
    pub(super) fn inline(&self) -> Option<&[u8]> {
        let packed = match self {
            Self::Text(text) => Some(&text[..]),
            Self::Hash(table) | Self::Set(Set(table)) | Self::Sorted(Sorted { scores: table, .. }) => table.0.packed(),
            Self::List(list) => list.0.packed(),
        };
        packed.filter(|packed| packed.len() <= INLINE_BYTES_MAX)
    }

    pub(super) fn from_inline(kind: Type, bytes: &[u8]) -> Self {
        match kind {
            Type::Text => Self::Text(bytes.to_vec()),
            Type::Hash => Self::Hash(Table(Tree::from_packed(bytes))),
            Type::List => Self::List(List(Tree::from_packed(bytes))),
            Type::Set => Self::Set(Set(Table(Tree::from_packed(bytes)))),
            Type::Sorted => Self::Sorted(Sorted::from_scores(Table(Tree::from_packed(bytes)))),
        }
    }
}

/// The Rust type of a [`Type`].
pub(crate) trait Kind: Clone + Default {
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
kind!(Table, Hash);
kind!(List, List);
kind!(Set, Set);
kind!(Sorted, Sorted);

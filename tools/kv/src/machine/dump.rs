//! A snapshot of a group's keys at one log index, read in chunks for a backup.
//!
//! The dumps of all groups form a consistent *cut* if all were current at one moment, no transaction was staged then,
//! and prepared parts of uncommitted transactions are rolled back. A group with the same [`Summary`] in two
//! linearizable reads did not change in between, so two equal rounds of summaries prove the first condition.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use synod::GroupId;

use super::Machine;
use super::two_phase::{Decision, TransactionId, TxnState};
use crate::resp::number;
use crate::resp::strings::{Slices, join, split, unpack};
use crate::store::keyspace::Keyspace;
use crate::store::value::{Set, Type, Value};

/// Size limits of pieces and chunks. A single large element may exceed them.
const PIECE_ELEMENTS: usize = 1024;
const PIECE_BYTES: usize = 128 << 10;
const CHUNK_BYTES: usize = 512 << 10;

/// A string, or consecutive elements of a collection: the unit of the backup format.
///
/// Encoded as [length-prefixed](join) strings: a header, the key, and the elements. The header has the type (1 byte),
/// whether this is the key's last piece (1), the deadline or 0 (8), and the number of preceding elements (8).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) kind: Type,
    pub(crate) deadline_ms: Option<u64>,
    pub(crate) offset: u64,
    pub(crate) is_last: bool,
    /// The elements, as arguments of `SET`, `HSET`, `RPUSH`, `SADD` or `ZADD`.
    pub(crate) args: Slices<'a>,
}

impl<'a> Piece<'a> {
    fn append(&self, chunk: &mut Vec<u8>) {
        let mut head = vec![self.kind as u8, self.is_last.into()];
        for number in [self.deadline_ms.unwrap_or(0), self.offset] {
            head.extend(number.to_le_bytes());
        }
        let start = chunk.len() + 4;
        chunk.extend([0; 4]);
        join(&[&head, self.key], chunk);
        join(&self.args, chunk);
        let len = (chunk.len() - start) as u32;
        chunk[start - 4..start].copy_from_slice(&len.to_le_bytes());
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let all = unpack(bytes)?;
        let [head, key, args @ ..] = &all[..] else { return None };
        let (&[kind, is_last @ (0 | 1)], numbers) = head.split_first_chunk()? else { return None };
        let (&[deadline_ms, offset], []) = numbers.as_chunks() else { return None };
        let kind = *Type::ALL.get(usize::from(kind))?;
        let is_complete = match kind {
            Type::Text => args.len() == 1,
            Type::List | Type::Set => !args.is_empty(),
            Type::Hash | Type::Sorted => !args.is_empty() && args.len().is_multiple_of(2),
        };
        let deadline_ms = Some(u64::from_le_bytes(deadline_ms)).filter(|ms| *ms > 0);
        let offset = u64::from_le_bytes(offset);
        is_complete.then(|| Self { key, kind, deadline_ms, offset, is_last: is_last == 1, args: args.into() })
    }

    /// Whether a piece with `count` elements of `bytes` in total can take an element of `more` bytes.
    pub(crate) fn has_room(count: usize, bytes: usize, more: usize) -> bool {
        count == 0 || count < PIECE_ELEMENTS && bytes + more <= PIECE_BYTES
    }

    /// The pieces of a chunk; `None` if it is malformed.
    pub(crate) fn all_in(chunk: &'a [u8]) -> Option<Vec<Self>> {
        unpack(chunk)?.into_iter().map(Self::decode).collect()
    }
}

/// A group's log index, key count and transaction state at the time of a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    index: u64,
    pub(crate) keys: u64,
    has_staged: bool,
    /// The prepared transactions, each with its home group.
    prepared: Vec<(TransactionId, GroupId)>,
    committed: BTreeSet<TransactionId>,
}

/// Given two consecutive rounds of summaries of all groups, returns the transactions that each group's later dump must
/// roll back. `None` if the dumps are not a consistent cut.
pub(crate) fn cut(earlier: &[Summary], later: &[Summary]) -> Option<Vec<Vec<TransactionId>>> {
    let is_committed = |(id, home): &&(TransactionId, GroupId)| {
        later.get((*home as usize).wrapping_sub(1)).is_some_and(|home| home.committed.contains(id))
    };
    let undone =
        |group: &Summary| group.prepared.iter().filter(|part| !is_committed(part)).map(|(id, _)| *id).collect();
    let is_current = later.len() == 1 || earlier == later;
    (is_current && !later.iter().any(|group| group.has_staged)).then(|| later.iter().map(undone).collect())
}

pub(crate) struct Dump {
    /// The keys that have not been read yet.
    keys: Keyspace,
    txns: TxnState,
    now_ms: u64,
    /// The number of elements already read from the first key.
    offset: usize,
}

impl Machine {
    /// Takes a copy-on-write snapshot, which is cheap.
    pub(crate) fn dump(&self) -> (Summary, Dump) {
        let store = &self.store;
        let txns = &self.txns;
        let committed = txns.decided.iter().filter(|(_, decision)| matches!(decision, Decision::Committed { .. }));
        let summary = Summary {
            index: store.index(),
            keys: store.len() as u64,
            has_staged: txns.decided.values().any(|decision| matches!(decision, Decision::Staged { .. })),
            prepared: txns.prepared.iter().map(|(id, part)| (*id, part.home)).collect(),
            committed: committed.map(|(id, _)| *id).collect(),
        };
        (summary, Dump { keys: store.freeze(), txns: txns.clone(), now_ms: store.now_ms(), offset: 0 })
    }
}

/// Appends up to one piece of elements, starting at `offset`. Returns their number.
fn join_elements(value: &Value, offset: usize, out: &mut Vec<u8>) -> usize {
    let mut count = 0;
    let mut add = |args: &[&[u8]]| {
        let bytes: usize = args.iter().map(|arg| arg.len()).sum();
        let fits = Piece::has_room(count, out.len(), bytes);
        if fits {
            join(args, out);
            count += 1;
        }
        fits
    };
    match value {
        Value::Text(text) => return if add(&[text]) { text.len() } else { 0 },
        Value::Hash(hash) => hash.iter_from(offset).all(|(field, value)| add(&[field, value])),
        Value::List(list) => list.range(offset..list.len()).all(|item| add(&[item])),
        Value::Set(Set(set)) => set.iter_from(offset).all(|(member, _)| add(&[member])),
        Value::Sorted(set) => {
            set.range(offset..set.len()).all(|(name, score)| add(&[number::text(score).as_bytes(), name]))
        }
    };
    count
}

impl Dump {
    /// Rolls back these prepared transactions. Must be called before the first chunk is read.
    pub(crate) fn undo(&mut self, transactions: &[TransactionId]) {
        for (key, item) in transactions.iter().filter_map(|id| self.txns.finish(*id)).flat_map(|part| part.undo_log) {
            match item {
                Some(item) => _ = self.keys.put(&key, item),
                None => _ = self.keys.remove(&key),
            }
        }
    }

    /// Returns the next encoded pieces, or an empty chunk at the end.
    pub(crate) fn next_chunk(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        let mut joined = Vec::new();
        let mut done = 0;
        'keys: for (key, item) in self.keys.iter_from(0) {
            let value = item.value();
            let deadline_ms = item.deadline_ms;
            let mut is_last = deadline_ms.is_some_and(|deadline_ms| deadline_ms <= self.now_ms);
            while !is_last {
                if chunk.len() >= CHUNK_BYTES {
                    break 'keys;
                }
                joined.clear();
                let offset = self.offset as u64;
                self.offset += join_elements(&value, self.offset, &mut joined);
                is_last = self.offset == value.len();
                Piece { key, kind: item.kind, deadline_ms, offset, is_last, args: split(&joined).collect() }
                    .append(&mut chunk);
            }
            self.offset = 0;
            done += 1;
        }
        self.keys.remove_range(0..done);
        chunk
    }
}

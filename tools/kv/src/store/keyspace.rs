//! A group's keys, ordered by hash slot. A clone is a cheap copy-on-write snapshot.
//!
//! Each key is one tree record: flags, version, optional deadline, and a small inline value or a large value's handle.

use std::borrow::Cow;
use std::sync::Arc;

use smallvec::SmallVec;

use super::leaf::{Record, packed_len, push_varint, take_varint};
use super::slots::slot_of;
use super::table::order_of;
use super::tree::Tree;
use super::value::{INLINE_BYTES_MAX, Type, Value};

/// The low three bits of the flags are the [`Type`].
const IS_LARGE: u8 = 8;
const HAS_DEADLINE: u8 = 16;
const CHUNK: usize = 256;
/// The memory overhead of a large value.
const LARGE_OVERHEAD_BYTES: usize = 160;

#[derive(Clone, Debug)]
pub(crate) struct Item {
    /// Shared with snapshots, and copied on write.
    pub(crate) value: Arc<Value>,
    pub(crate) deadline_ms: Option<u64>,
    /// The index of the entry that last changed the key.
    pub(crate) version: u64,
}

/// A borrowed view of a stored [`Item`].
#[derive(Clone, Copy)]
pub(crate) struct ItemRef<'a> {
    pub(crate) kind: Type,
    pub(crate) deadline_ms: Option<u64>,
    pub(crate) version: u64,
    stored: Stored<'a>,
}

#[derive(Clone, Copy)]
enum Stored<'a> {
    Inline(&'a [u8]),
    Large(&'a Arc<Value>),
}

impl<'a> ItemRef<'a> {
    pub(crate) fn text(&self) -> Option<&'a [u8]> {
        match self.stored {
            Stored::Inline(bytes) => (self.kind == Type::Text).then_some(bytes),
            Stored::Large(value) => {
                if let Value::Text(text) = &**value {
                    Some(text)
                } else {
                    None
                }
            }
        }
    }

    pub(crate) fn value(&self) -> Cow<'a, Value> {
        match self.stored {
            Stored::Inline(bytes) => Cow::Owned(Value::from_inline(self.kind, bytes)),
            Stored::Large(value) => Cow::Borrowed(value),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self.stored {
            Stored::Inline(bytes) if self.kind == Type::Text => bytes.len(),
            Stored::Inline(packed) => packed_len(packed),
            Stored::Large(value) => value.len(),
        }
    }

    /// The size of the value, which is the same on all replicas.
    pub(crate) fn content_bytes(&self) -> usize {
        self.value().content_bytes()
    }

    pub(crate) fn to_item(self) -> Item {
        let value = match self.stored {
            Stored::Inline(bytes) => Arc::new(Value::from_inline(self.kind, bytes)),
            Stored::Large(value) => Arc::clone(value),
        };
        Item { value, deadline_ms: self.deadline_ms, version: self.version }
    }
}

struct Head {
    kind: Type,
    deadline_ms: Option<u64>,
    version: u64,
    handle: Option<u32>,
}

impl Head {
    /// Also returns the inline value.
    fn decode(bytes: &[u8]) -> (Self, &[u8]) {
        let flags = bytes[0];
        let mut rest = &bytes[1..];
        let version = take_varint(&mut rest);
        let deadline_ms = (flags & HAS_DEADLINE != 0).then(|| take_varint(&mut rest));
        let handle = (flags & IS_LARGE != 0).then(|| take_varint(&mut rest) as u32);
        (Self { kind: Type::ALL[usize::from(flags & 7)], deadline_ms, version, handle }, rest)
    }

    fn encode(&self, inline: &[u8]) -> SmallVec<u8, { 32 + INLINE_BYTES_MAX }> {
        let flags = self.handle.map_or(0, |_| IS_LARGE) | self.deadline_ms.map_or(0, |_| HAS_DEADLINE);
        let mut out = SmallVec::from([flags | self.kind as u8]);
        let numbers = [Some(self.version), self.deadline_ms, self.handle.map(u64::from)];
        for number in numbers.into_iter().flatten() {
            push_varint(number, &mut out);
        }
        out.extend(inline);
        out
    }
}

/// Large values by handle, in copy-on-write chunks.
#[derive(Clone, Debug, Default)]
struct LargeValues {
    chunks: Vec<Arc<[Option<Arc<Value>>; CHUNK]>>,
    free: Vec<u32>,
    bytes: usize,
}

fn large_bytes(value: &Value) -> usize {
    LARGE_OVERHEAD_BYTES + if let Value::Text(text) = value { text.capacity() } else { value.content_bytes() }
}

impl LargeValues {
    fn get(&self, handle: u32) -> &Arc<Value> {
        self.chunks[handle as usize / CHUNK][handle as usize % CHUNK].as_ref().expect("a record's handle is valid")
    }

    fn slot(&mut self, handle: u32) -> &mut Option<Arc<Value>> {
        &mut Arc::make_mut(&mut self.chunks[handle as usize / CHUNK])[handle as usize % CHUNK]
    }

    fn add(&mut self, value: Arc<Value>) -> u32 {
        if self.free.is_empty() {
            let first = self.chunks.len() * CHUNK;
            self.free.extend((first..first + CHUNK).rev().map(|handle| handle as u32));
            self.chunks.push(Arc::new([const { None }; CHUNK]));
        }
        let handle = self.free.pop().expect("the free list was just refilled");
        self.bytes += large_bytes(&value);
        *self.slot(handle) = Some(value);
        handle
    }

    /// Empties a slot, which stays reserved.
    fn take(&mut self, handle: u32) -> Option<Arc<Value>> {
        let value = self.slot(handle).take()?;
        self.bytes -= large_bytes(&value);
        Some(value)
    }

    fn release(&mut self, handle: u32) {
        self.free.push(handle);
        if let Some(value) = self.take(handle).and_then(Arc::into_inner) {
            super::reclaim::discard(large_bytes(&value), value);
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Keyspace {
    /// Ordered by hash slot and then by the key's checksum. That sort key is the `SCAN` cursor.
    keys: Tree<8>,
    large: LargeValues,
}

fn order(key: &[u8]) -> u64 {
    u64::from(slot_of(key)) << 32 | order_of(key)
}

impl Keyspace {
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The size of all records and values.
    pub(super) fn bytes(&self) -> usize {
        self.keys.bytes() + self.large.bytes
    }

    fn view<'a>(&'a self, record: &'a [u8]) -> ItemRef<'a> {
        let (Head { kind, deadline_ms, version, handle }, inline) = Head::decode(record);
        let stored = handle.map_or(Stored::Inline(inline), |handle| Stored::Large(self.large.get(handle)));
        ItemRef { kind, deadline_ms, version, stored }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<ItemRef<'_>> {
        self.keys.get(order(key), key).map(|record| self.view(record))
    }

    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.keys.prefetch(keys.map(order));
    }

    pub(super) fn has_any_from(&self, slot: u16) -> bool {
        self.keys.count_below(u64::from(slot) << 32) < self.len()
    }

    pub(crate) fn iter_from(&self, rank: usize) -> impl Iterator<Item = (&[u8], ItemRef<'_>)> {
        self.keys.range(rank..self.len()).map(|record| (record.name, self.view(record.value)))
    }

    /// See [`Tree::scan`].
    pub(super) fn scan(&self, from: u64, count: usize) -> (u64, impl Iterator<Item = (&[u8], ItemRef<'_>)>) {
        let (next, found) = self.keys.scan(from, count);
        (next, found.into_iter().map(|record| (record.name, self.view(record.value))))
    }

    /// Returns the deadline of the record that is replaced.
    fn write(&mut self, key: &[u8], head: &Head, inline: &[u8]) -> Option<u64> {
        let record = Record { order: order(key), name: key, value: &head.encode(inline) };
        let old = self.keys.insert(record, |old| Head::decode(old).0)?;
        if let Some(handle) = old.handle {
            self.large.release(handle);
        }
        old.deadline_ms
    }

    /// Returns the key's previous deadline.
    pub(crate) fn put(&mut self, key: &[u8], Item { value, deadline_ms, version }: Item) -> Option<u64> {
        let head = Head { kind: value.kind(), deadline_ms, version, handle: None };
        match value.inline() {
            Some(inline) => self.write(key, &head, inline),
            None => {
                let handle = Some(self.large.add(value));
                self.write(key, &Head { handle, ..head }, &[])
            }
        }
    }

    /// Like [`put`](Self::put), without an allocation for a short string.
    pub(super) fn put_text(&mut self, key: &[u8], text: &[u8], deadline_ms: Option<u64>, version: u64) -> Option<u64> {
        if text.len() > INLINE_BYTES_MAX {
            return self.put(key, Item { value: Arc::new(Value::Text(text.to_vec())), deadline_ms, version });
        }
        self.write(key, &Head { kind: Type::Text, deadline_ms, version, handle: None }, text)
    }

    /// Moves a key's value out, so that the caller can modify it without a copy. The caller must then
    /// [`put`](Self::put) or [`remove`](Self::remove) the key.
    pub(super) fn take(&mut self, key: &[u8]) -> Option<Item> {
        let (Head { kind, deadline_ms, version, handle }, inline) = Head::decode(self.keys.get(order(key), key)?);
        let value = match handle {
            Some(handle) => self.large.take(handle).expect("a record's handle is valid"),
            None => Arc::new(Value::from_inline(kind, inline)),
        };
        Some(Item { value, deadline_ms, version })
    }

    /// If the key was there, returns its deadline.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Option<u64>> {
        let rank = self.keys.rank(order(key), key).ok()?;
        let deadline_ms = Head::decode(self.keys.at(rank).value).0.deadline_ms;
        self.remove_range(rank..rank + 1);
        Some(deadline_ms)
    }

    /// A snapshot's reader removes the keys it has read, so that their memory is freed once the live store changes
    /// them.
    pub(crate) fn remove_range(&mut self, ranks: std::ops::Range<usize>) {
        let handles = self.keys.range(ranks.clone()).filter_map(|record| Head::decode(record.value).0.handle);
        for handle in handles {
            self.large.release(handle);
        }
        self.keys.remove_range(ranks);
    }
}

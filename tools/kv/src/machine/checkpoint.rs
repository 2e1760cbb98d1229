//! The checkpoint format.
//!
//! A checkpoint has a version, the group's time, the [layout](crate::store::layout), the two-phase commit state, the
//! locks, the deduplication table, and each key with its value. Integers are little-endian. Version 1 had only the time
//! and the keys, version 2 no staged transactions, and version 3 no layout. Version 5 adds the highest time so far
//! after the current time. It is written only while the two differ.

use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use synod::Checkpoint;

use crate::machine::dedup::{CachedReplies, DedupTable};
use crate::machine::two_phase::{Decision, Prepared, TxnState};
use crate::store::Store;
use crate::store::keyspace::{Item, Keyspace};
use crate::store::layout::Layout;
use crate::store::list::List;
use crate::store::locks::{Claim, Lock, Locks};
use crate::store::sorted::Sorted;
use crate::store::table::Table;
use crate::store::value::{Set, Value};

const VERSION: u8 = 5;
/// The writer releases its reference to the snapshot's keys in batches of this size.
const KEYS_AT_ONCE: usize = 1024;

/// A point-in-time snapshot of the state machine.
pub(crate) struct Frozen {
    pub(crate) keys: Keyspace,
    pub(crate) now_ms: u64,
    pub(crate) latest_ms: u64,
    pub(crate) layout: Layout,
    pub(crate) txns: TxnState,
    pub(crate) locks: Locks,
    pub(crate) dedup: DedupTable,
}

fn put(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    put_count(out, bytes.len())?;
    out.write_all(bytes)
}

fn put_count(out: &mut dyn Write, count: usize) -> io::Result<()> {
    out.write_all(&(count as u32).to_le_bytes())
}

fn put_head(out: &mut dyn Write, key: &[u8], deadline_ms: Option<u64>, version: u64) -> io::Result<()> {
    put(out, key)?;
    // 0 means no deadline.
    out.write_all(&deadline_ms.unwrap_or(0).to_le_bytes())?;
    out.write_all(&version.to_le_bytes())
}

fn put_value(out: &mut dyn Write, value: &Value) -> io::Result<()> {
    out.write_all(&[value.kind() as u8])?;
    put_count(out, value.len())?;
    match value {
        Value::Text(text) => out.write_all(text)?,
        Value::Hash(hash) => {
            for (field, value) in hash.iter() {
                put(out, field)?;
                put(out, value)?;
            }
        }
        Value::List(list) => {
            for item in list.iter() {
                put(out, item)?;
            }
        }
        Value::Set(Set(set)) => {
            for (member, _) in set.iter() {
                put(out, member)?;
            }
        }
        Value::Sorted(sorted) => {
            for (member, score) in sorted.unsorted() {
                put(out, member)?;
                out.write_all(&score.to_le_bytes())?;
            }
        }
    }
    Ok(())
}

fn put_item(out: &mut dyn Write, key: &[u8], item: &Item) -> io::Result<()> {
    put_head(out, key, item.deadline_ms, item.version)?;
    put_value(out, &item.value)
}

/// Nodes exchange items in the checkpoint encoding.
impl Serialize for Item {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::new();
        put_item(&mut bytes, b"", self).expect("writes to memory succeed");
        serializer.serialize_bytes(&bytes)
    }
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        take_item(&mut <&[u8]>::deserialize(deserializer)?).map(|(_, item)| item).map_err(serde::de::Error::custom)
    }
}

fn put_groups(out: &mut dyn Write, groups: &[u64]) -> io::Result<()> {
    put_count(out, groups.len())?;
    for group in groups {
        out.write_all(&group.to_le_bytes())?;
    }
    Ok(())
}

fn put_txns(out: &mut dyn Write, txns: &TxnState) -> io::Result<()> {
    put_count(out, txns.prepared.len())?;
    for (id, Prepared { home, until_ms, undo_log }) in &txns.prepared {
        out.write_all(&id.to_le_bytes())?;
        out.write_all(&home.to_le_bytes())?;
        out.write_all(&until_ms.to_le_bytes())?;
        put_count(out, undo_log.len())?;
        for (key, item) in undo_log {
            out.write_all(&[item.is_some().into()])?;
            match item {
                Some(item) => put_item(out, key, item)?,
                None => put(out, key)?,
            }
        }
    }
    put_count(out, txns.decided.len())?;
    for (id, decision) in &txns.decided {
        out.write_all(&id.to_le_bytes())?;
        match decision {
            Decision::Aborted { until_ms } => {
                out.write_all(&[0])?;
                out.write_all(&until_ms.to_le_bytes())?;
            }
            Decision::Committed { participants, response, until_ms } => {
                out.write_all(&[1])?;
                out.write_all(&until_ms.to_le_bytes())?;
                put_groups(out, participants)?;
                put(out, response)?;
            }
            Decision::Staged { participants, until_ms } => {
                out.write_all(&[2])?;
                out.write_all(&until_ms.to_le_bytes())?;
                put_groups(out, participants)?;
            }
        }
    }
    Ok(())
}

fn put_locks(out: &mut dyn Write, Locks(locks): &Locks) -> io::Result<()> {
    put_count(out, locks.len())?;
    for (name, lock) in locks {
        put(out, name)?;
        out.write_all(&lock.token.to_le_bytes())?;
        put_count(out, lock.claims.len())?;
        for claim in &lock.claims {
            put(out, &claim.owner)?;
            out.write_all(&claim.lease_ms.to_le_bytes())?;
            out.write_all(&claim.renewed.to_le_bytes())?;
        }
    }
    Ok(())
}

fn put_dedup(out: &mut dyn Write, DedupTable(servers): &DedupTable) -> io::Result<()> {
    put_count(out, servers.len())?;
    for (server, cached @ CachedReplies { watermark, last_index, .. }) in servers {
        for number in [server, watermark, last_index] {
            out.write_all(&number.to_le_bytes())?;
        }
        put_count(out, cached.replies().len())?;
        for (number, reply) in cached.replies() {
            out.write_all(&number.to_le_bytes())?;
            put(out, reply)?;
        }
    }
    Ok(())
}

impl Checkpoint for Frozen {
    fn write(mut self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let is_set_back = self.latest_ms > self.now_ms;
        out.write_all(&[if is_set_back { VERSION } else { 4 }])?;
        out.write_all(&self.now_ms.to_le_bytes())?;
        if is_set_back {
            out.write_all(&self.latest_ms.to_le_bytes())?;
        }
        out.write_all(&self.layout.encode())?;
        put_txns(out, &self.txns)?;
        put_locks(out, &self.locks)?;
        put_dedup(out, &self.dedup)?;
        while self.keys.len() > 0 {
            let count = self.keys.len().min(KEYS_AT_ONCE);
            for (key, item) in self.keys.iter_from(0).take(count) {
                put_head(out, key, item.deadline_ms, item.version)?;
                put_value(out, &item.value())?;
            }
            self.keys.remove_range(0..count);
        }
        Ok(())
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn number<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

fn long(input: &mut dyn Read) -> io::Result<u64> {
    number(input).map(u64::from_le_bytes)
}

fn count(input: &mut dyn Read) -> io::Result<u32> {
    number(input).map(u32::from_le_bytes)
}

/// Reads `len` bytes. `len` is untrusted, so the preallocation is capped.
fn take(input: &mut dyn Read, len: u32) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len.min(32 << 20) as usize);
    let read = input.take(len.into()).read_to_end(&mut bytes)?;
    if read == len as usize { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn take_one(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let len = count(input)?;
    take(input, len)
}

fn take_item(input: &mut dyn Read) -> io::Result<(Vec<u8>, Item)> {
    let key = take_one(input)?;
    let deadline_ms = Some(long(input)?).filter(|ms| *ms > 0);
    let version = long(input)?;
    let [kind] = number(input)?;
    let len = count(input)?;
    let value = match kind {
        0 => Value::Text(take(input, len)?),
        1 => {
            let mut hash = Table::default();
            for _ in 0..len {
                let field = take_one(input)?;
                hash.insert(&field, &take_one(input)?);
            }
            Value::Hash(hash)
        }
        2 => {
            let mut list = List::default();
            for _ in 0..len {
                list.push(&take_one(input)?, false);
            }
            Value::List(list)
        }
        3 => {
            let mut set = Table::default();
            for _ in 0..len {
                set.insert(&take_one(input)?, b"");
            }
            Value::Set(Set(set))
        }
        4 => {
            let mut sorted = Sorted::default();
            for _ in 0..len {
                let member = take_one(input)?;
                let score = f64::from_le_bytes(number(input)?);
                if score.is_nan() {
                    return Err(invalid("a score is not a number"));
                }
                sorted.insert(&member, score);
            }
            Value::Sorted(sorted)
        }
        _ => {
            return Err(invalid("unknown value type: the checkpoint is from a newer version, or corrupt"));
        }
    };
    Ok((key, Item { value: Arc::new(value), deadline_ms, version }))
}

fn take_groups(input: &mut dyn Read) -> io::Result<Vec<u64>> {
    (0..count(input)?).map(|_| long(input)).collect()
}

fn take_txns(input: &mut dyn Read) -> io::Result<TxnState> {
    let mut txns = TxnState::default();
    for _ in 0..count(input)? {
        let id = number(input).map(u128::from_le_bytes)?;
        let home = long(input)?;
        let until_ms = long(input)?;
        let mut undo_log = Vec::new();
        for _ in 0..count(input)? {
            let exists = number(input)? != [0];
            undo_log.push(if exists {
                take_item(input).map(|(key, item)| (key, Some(item)))?
            } else {
                (take_one(input)?, None)
            });
        }
        txns.prepare(id, Prepared { home, until_ms, undo_log });
    }
    for _ in 0..count(input)? {
        let id = number(input).map(u128::from_le_bytes)?;
        let [kind] = number(input)?;
        let until_ms = long(input)?;
        let decision = match kind {
            0 => Decision::Aborted { until_ms },
            1 => Decision::Committed { participants: take_groups(input)?, response: take_one(input)?, until_ms },
            2 => Decision::Staged { participants: take_groups(input)?, until_ms },
            _ => return Err(invalid("a transaction is in an unknown state")),
        };
        txns.decided.insert(id, decision);
    }
    Ok(txns)
}

fn take_locks(input: &mut dyn Read) -> io::Result<Locks> {
    let mut locks = Locks::default();
    for _ in 0..count(input)? {
        let name = take_one(input)?;
        let token = long(input)?;
        let waiting = count(input)?;
        let claim = |_| Ok(Claim { owner: take_one(input)?, lease_ms: long(input)?, renewed: long(input)? });
        let claims = (0..waiting).map(claim).collect::<io::Result<_>>()?;
        locks.0.insert(name, Lock { token, claims });
    }
    Ok(locks)
}

fn take_dedup(input: &mut dyn Read) -> io::Result<DedupTable> {
    let mut dedup = DedupTable::default();
    for _ in 0..count(input)? {
        let server = long(input)?;
        let mut cached = CachedReplies::new(long(input)?, long(input)?);
        for _ in 0..count(input)? {
            let number = long(input)?;
            cached.insert(number, take_one(input)?.into());
        }
        dedup.0.insert(server, cached);
    }
    Ok(dedup)
}

pub(crate) fn read(input: &mut dyn BufRead) -> io::Result<(Store, TxnState, DedupTable)> {
    let [version] = number(input)?;
    if !(1..=VERSION).contains(&version) {
        return Err(invalid("this checkpoint of a key-value store is from a newer version"));
    }
    let mut store = Store::default();
    let now_ms = long(input)?;
    store.advance(if version >= 5 { long(input)? } else { now_ms });
    store.set_back(now_ms);
    if version >= 4 {
        store.layout =
            Layout::decode(&number::<3>(input)?).ok_or_else(|| invalid("the number of groups is invalid"))?;
    }
    let txns = if version == 1 { TxnState::default() } else { take_txns(input)? };
    store.locks = if version == 1 { Locks::default() } else { take_locks(input)? };
    let dedup = if version == 1 { DedupTable::default() } else { take_dedup(input)? };
    while !input.fill_buf()?.is_empty() {
        let (key, item) = take_item(input)?;
        store.put(&key, Some(item));
    }
    Ok((store, txns, dedup))
}

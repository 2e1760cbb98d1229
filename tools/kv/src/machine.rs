//! The replicated state machine of one group of the store.
//!
//! | | |
//! |---|---|
//! | `entry`, `checkpoint` | persistent formats |
//! | `two_phase` | two-phase commit for cross-group transactions |
//! | `dedup` | deduplication of entries that a server retries |
//! | `reads`, `dump` | batched client reads; snapshots for backups |
//! | `memory`, `waiters`, `parked` | replica-local state: not checkpointed, and never affects an entry's result |

mod checkpoint;
pub(crate) mod dedup;
mod disk_room;
pub(crate) mod dump;
pub(crate) mod entry;
mod memory;
pub(crate) mod parked;
pub(crate) mod reads;
pub(crate) mod two_phase;
pub(crate) mod waiters;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{BufReader, Read};

use serde::{Deserialize, Serialize};
use synod::machine::{Format, Formats};
use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

use crate::command::{Command, Run};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::split;
use crate::store::keyspace::{Item, ItemRef};
use crate::store::layout::Layout;
use crate::store::locks::Claim;
use crate::store::{AsOf, Store, reclaim};
use checkpoint::Frozen;
use dedup::{DedupTable, Lookup};
use entry::{
    FLAG_ADMITTED, FLAG_CROSS_GROUP, FLAG_EXACT, FLAG_FULL, FLAG_REMOTE, FLAG_RESP3, FLAG_TRANSACTION, FORMAT,
    LAYOUT_NAME, Part, decode, decode_set_back, joined_argv, request_id_of,
};
pub use memory::MemoryLimit;
use memory::Share;
use parked::Parked;
use two_phase::{Action, Decision, Prepared, TransactionId, TxnMessage, TxnResult, TxnState};
use waiters::Waiters;

/// The error for a read of a key that a cross-group transaction has locked.
pub(crate) const LOCKED: &str = "LOCKED";
/// The response to a write of a locked key: no effect, and safe to retry. No RESP reply starts with this byte.
pub(crate) const LOCKED_MARKER: &[u8] = &[0xff];
/// Limit on the total size of a transaction's replies. Reads beyond it fail.
pub(crate) const REPLIES_BYTES_MAX: usize = 64 << 20;

/// How many commands have their keys prefetched into the CPU cache at a time.
pub(crate) const PREFETCHED: usize = 64;

pub(crate) fn is_locked(response: &[u8]) -> bool {
    response == LOCKED_MARKER
}

/// Unix time in microseconds, from this node's system clock.
pub(crate) fn system_us() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

/// A copy of some of a group's keys, as of one log index.
#[derive(Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) now_ms: u64,
    pub(crate) is_full: bool,
    pub(crate) items: Vec<(Vec<u8>, Option<Item>)>,
}

/// A replica's key counts and memory usage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) keys: usize,
    pub(crate) expiring: usize,
    pub(crate) bytes: usize,
    pub(crate) bytes_max: usize,
    /// The memory limit, which other groups may share, is reached.
    pub(crate) is_full: bool,
}

impl Usage {
    /// Sums the usage of groups that share a memory limit.
    pub(crate) fn total(groups: impl Iterator<Item = Self>) -> Self {
        groups.fold(Self::default(), |sum, group| Self {
            keys: sum.keys + group.keys,
            expiring: sum.expiring + group.expiring,
            bytes: sum.bytes + group.bytes,
            bytes_max: sum.bytes_max.max(group.bytes_max),
            is_full: sum.is_full || group.is_full,
        })
    }
}

/// The state machine of one group: holds the keys in the group's hash slots.
#[derive(Debug)]
pub struct Machine {
    store: Store,
    pub(crate) txns: TxnState,
    dedup: DedupTable,
    memory: Share,
    /// In a `RefCell` because queries, which only get `&self`, modify this and `parked`.
    waiters: RefCell<Waiters>,
    parked: RefCell<Parked>,
}

/// The error for a proposal that is not a valid entry of the key-value store.
#[derive(Debug, thiserror::Error)]
#[error("this is no command of a key-value store: the entry was not made with `Machine::entry`")]
struct Refusal;

impl Machine {
    /// Creates an empty store. Once its keys use about `bytes_max` of memory, commands that need more are rejected.
    pub fn new(bytes_max: usize) -> Self {
        Self::with_limit(&MemoryLimit::new(bytes_max))
    }

    /// Creates an empty store that shares a memory limit with the node's other groups.
    pub fn with_limit(limit: &MemoryLimit) -> Self {
        Self {
            store: Store::default(),
            txns: TxnState::default(),
            dedup: DedupTable::default(),
            memory: Share::new(limit),
            waiters: RefCell::default(),
            parked: RefCell::default(),
        }
    }

    /// The key's version, which changes whenever the key does; 0 if the key does not exist.
    pub fn version(&self, key: &[u8]) -> u64 {
        self.store.version(key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.store.len() == 0 && self.store.locks.0.is_empty()
    }

    pub(crate) fn layout(&self) -> Layout {
        self.store.layout
    }

    /// The holders and waiters of all locks, by lock name.
    pub(crate) fn leases(&self) -> Vec<(Vec<u8>, Claim)> {
        self.store.locks.leases()
    }

    /// Executes a read-only command. The reply is the error `LOCKED` while a cross-group transaction locks its keys.
    ///
    /// Keys are missing once this host's clock has passed their deadline, even if a write in flight then extends it.
    /// [`Server::read`](crate::Server::read) is linearizable for such keys too.
    pub fn read(&self, argv: &[&[u8]]) -> Reply {
        self.as_of(system_us() / 1000, |machine| machine.read_command(argv)).value
    }

    /// Runs `read` without the keys that have expired by `now_ms`.
    pub(crate) fn as_of<T>(&self, now_ms: u64, read: impl FnOnce(&Self) -> T) -> AsOf<T> {
        self.store.as_of(now_ms, || read(self))
    }

    /// Like [`read`](Self::read), but at the group's time, or that of an enclosing [`as_of`](Self::as_of).
    pub(crate) fn read_command(&self, argv: &[&[u8]]) -> Reply {
        let read = |command: &Command| match command.run {
            _ if self.txns.has_locks() && self.txns.locks_any(command.keys_of(argv)) => Err(Error::new(LOCKED)),
            Run::Read(run) => run(&self.store, &argv[1..]),
            Run::Write(_) => Err(Error::new("ERR this command writes: it must go through the log")),
        };
        Command::for_client(argv).and_then(read).unwrap_or_else(Reply::from)
    }

    /// Also returns the version of the command's first key. `None` while a transaction has locked a key.
    pub(crate) fn read_with_version(&self, argv: &[&[u8]]) -> Option<(Reply, u64)> {
        let keys = Command::for_client(argv).map(|command| command.keys_of(argv)).unwrap_or_default();
        let version = keys.first().map_or(0, |key| self.version(key));
        (!self.txns.locks_any(keys)).then(|| (self.read_command(argv), version))
    }

    /// Copies `keys`. `None` while a cross-group transaction has locked one of them.
    pub(crate) fn snapshot(&self, keys: Vec<Vec<u8>>) -> Option<Snapshot> {
        let with_item = |key: Vec<u8>| {
            let item = self.store.item(&key).map(ItemRef::to_item);
            (key, item)
        };
        (!self.txns.locks_any(keys.iter().map(Vec::as_slice))).then(|| Snapshot {
            now_ms: self.store.now_ms(),
            is_full: self.is_full(),
            items: keys.into_iter().map(with_item).collect(),
        })
    }

    fn is_full(&self) -> bool {
        self.memory.is_full(self.store.bytes())
    }

    /// The server asks for this periodically.
    pub(crate) fn usage(&self) -> Usage {
        self.memory.measure_disk();
        let keys = self.store.len();
        let expiring = self.store.expiring();
        let bytes = self.store.bytes();
        Usage { keys, expiring, bytes, bytes_max: self.memory.bytes_max(), is_full: self.is_full() }
    }

    /// The number of keys that have expired by `now_ms` but are not removed yet.
    pub(crate) fn due(&self, now_ms: u64) -> usize {
        self.store.due(now_ms)
    }

    /// Drops expired waiter registrations and parked replies. `now_ms` is monotonic time.
    pub(crate) fn sweep(&self, now_ms: u64) {
        self.waiters.borrow_mut().sweep(&self.store, now_ms);
        self.parked.borrow_mut().sweep(now_ms);
    }

    /// The group's time for key expiry, and its time for transaction deadlines.
    pub(crate) fn times(&self) -> (u64, u64) {
        (self.store.now_ms(), self.store.latest_ms())
    }

    /// Prefetches the first argument, usually the key, of the first [`PREFETCHED`] length-prefixed `commands`.
    pub(crate) fn prefetch<'c>(&self, commands: impl Iterator<Item = &'c [u8]>) {
        self.store.prefetch(commands.take(PREFETCHED).filter_map(|argv| split(argv).nth(1)));
    }

    fn run(&mut self, argv: &[&[u8]]) -> Reply {
        let result = Command::of(argv).and_then(|command| command.execute(&mut self.store, &argv[1..]));
        result.unwrap_or_else(Reply::from)
    }

    pub(crate) fn execute(&mut self, index: u64, entry: &[u8]) -> Option<Vec<u8>> {
        let Some((flags, now_ms, argv)) = decode(entry) else {
            self.store.set_back(decode_set_back(entry)?);
            self.store.begin(index);
            return Some(b"+OK\r\n".to_vec());
        };
        self.store.advance(now_ms);
        self.store.begin(index);
        let Some(request_id) = request_id_of(entry) else { return self.execute_argv(flags, &argv) };
        match self.dedup.look_up(request_id, index) {
            Lookup::Duplicate(reply) => Some(reply),
            Lookup::Stale => Some(b"-ERR nobody waits for this command any more: it has no effect\r\n".to_vec()),
            Lookup::New => {
                let reply = self.execute_argv(flags, &argv)?;
                // An entry that hit a lock had no effect, so a retry must execute it again.
                if !is_locked(&reply) {
                    self.dedup.insert(request_id, reply[..].into());
                }
                Some(reply)
            }
        }
    }

    /// Executes a transaction's commands and yields their replies. Reads fail beyond [`REPLIES_BYTES_MAX`].
    fn run_part(&mut self, part: &Part<'_>, protocol: Protocol) -> impl Iterator<Item = Vec<u8>> {
        let mut bytes = 0;
        part.commands.iter().map(move |argv| {
            let mut out = Vec::new();
            self.run(argv).write(protocol, &mut out);
            bytes += out.len();
            if bytes > REPLIES_BYTES_MAX && Command::of(argv).is_ok_and(|command| !command.writes()) {
                out.clear();
                Reply::from(Error::LONG_REPLY).write(protocol, &mut out);
            }
            out
        })
    }

    fn execute_argv(&mut self, flags: u8, argv: &[&[u8]]) -> Option<Vec<u8>> {
        self.store.is_full = flags & FLAG_FULL != 0;
        self.store.has_exact_versions = flags & FLAG_EXACT != 0;
        let protocol = if flags & FLAG_RESP3 != 0 { Protocol::Three } else { Protocol::Two };
        if flags & FLAG_CROSS_GROUP != 0 {
            let (message, part) = argv.split_first()?;
            return Some(self.execute_txn(&TxnMessage::decode(message)?, part, protocol)?.encode());
        }
        let reply = if let [LAYOUT_NAME, layout] = argv {
            Layout::decode(layout)?.record(&mut self.store)
        } else if flags & FLAG_TRANSACTION == 0 {
            if self.is_locked(argv) {
                return Some(LOCKED_MARKER.to_vec());
            }
            self.run(argv)
        } else {
            let part = Part::decode(argv)?;
            if self.txns.locks_any(part.keys()) {
                return Some(LOCKED_MARKER.to_vec());
            }
            if part.is_changed(&self.store) {
                Reply::NoList
            } else {
                let mut out = format!("*{}\r\n", part.commands.len()).into_bytes();
                for reply in self.run_part(&part, protocol) {
                    out.extend_from_slice(&reply);
                }
                return Some(out);
            }
        };
        let mut out = Vec::new();
        reply.write(protocol, &mut out);
        Some(out)
    }

    #[cfg(test)]
    pub(crate) fn dedup(&self) -> &DedupTable {
        &self.dedup
    }

    fn is_locked(&self, argv: &[&[u8]]) -> bool {
        if !self.txns.has_locks() {
            return false;
        }
        // A write without key arguments, such as `FLUSHALL`, may change any key.
        Command::of(argv).is_ok_and(|command| {
            let concerns_all = command.writes() && command.keys.first == 0;
            concerns_all || self.txns.locks_any(command.keys_of(argv))
        })
    }

    fn execute_txn(&mut self, message: &TxnMessage, part: &[&[u8]], protocol: Protocol) -> Option<TxnResult> {
        let id = message.id;
        let until_ms = message.until_ms;
        match &message.action {
            Action::Commit { .. } | Action::Stage { .. }
                if self.store.latest_ms() > until_ms || self.txns.decided.contains_key(&id) =>
            {
                return Some(TxnResult::Aborted);
            }
            Action::Prepare { home } | Action::Stage { home, .. } => {
                let (result, undo_log) = self.attempt(&Part::decode(part)?, message.is_strict, protocol);
                if let TxnResult::Done(_) = result {
                    self.txns.prepare(id, Prepared { home: *home, until_ms, undo_log });
                    if let Action::Stage { participants, .. } = &message.action
                        && !participants.is_empty()
                    {
                        self.txns.decided.insert(id, Decision::Staged { participants: participants.clone(), until_ms });
                    }
                }
                return Some(result);
            }
            Action::Commit { participants } => {
                let (result, _) = self.attempt(&Part::decode(part)?, message.is_strict, protocol);
                if let TxnResult::Done(_) = result {
                    let decision =
                        Decision::Committed { participants: participants.clone(), response: result.encode(), until_ms };
                    self.txns.decided.insert(id, decision);
                }
                return Some(result);
            }
            Action::Finish { is_committed } => self.finish(id, *is_committed),
            Action::Probe if self.txns.prepared.contains_key(&id) => {}
            Action::Resolve | Action::Probe => return self.resolve(id, until_ms),
            Action::Decide { is_committed } => {
                if self.txns.decide(id, *is_committed) {
                    self.finish(id, *is_committed);
                }
                return self.resolve(id, until_ms);
            }
            Action::Complete { is_forgotten } => self.txns.complete(id, *is_forgotten),
        }
        Some(TxnResult::Done(Vec::new()))
    }

    fn finish(&mut self, id: TransactionId, is_committed: bool) {
        let Some(part) = self.txns.finish(id) else { return };
        if !is_committed {
            for (key, item) in part.undo_log {
                self.store.put(&key, item);
            }
        }
    }

    fn resolve(&mut self, id: TransactionId, until_ms: u64) -> Option<TxnResult> {
        match self.txns.resolve(id, until_ms, self.store.latest_ms()) {
            Some(Decision::Staged { .. }) => Some(TxnResult::Undecided),
            Some(Decision::Committed { response, .. }) => TxnResult::decode(response),
            Some(Decision::Aborted { .. }) => Some(TxnResult::Aborted),
            None => Some(TxnResult::Forgotten),
        }
    }

    /// Executes this group's part of a transaction atomically. Also returns the undo log.
    fn attempt(&mut self, part: &Part<'_>, is_strict: bool, protocol: Protocol) -> (TxnResult, UndoLog) {
        let keys: BTreeSet<&[u8]> = part.keys().collect();
        if self.txns.locks_any(keys.iter().copied()) {
            return (TxnResult::Locked, Vec::new());
        }
        if part.is_changed(&self.store) {
            return (TxnResult::Changed, Vec::new());
        }
        let undo_log: UndoLog =
            keys.into_iter().map(|key| (key.to_vec(), self.store.item(key).map(ItemRef::to_item))).collect();
        let mut replies = Vec::new();
        let failed = self.run_part(part, protocol).find_map(|reply| {
            if is_strict && reply.starts_with(b"-") {
                return Some(reply);
            }
            replies.push(reply);
            None
        });
        if let Some(reply) = failed {
            for (key, item) in undo_log {
                self.store.put(&key, item);
            }
            return (TxnResult::Failed(reply), Vec::new());
        }
        (TxnResult::Done(replies), undo_log)
    }
}

/// Keys with their previous values.
type UndoLog = Vec<(Vec<u8>, Option<Item>)>;

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        let mut ahead = batch.iter().map(|(_, entry)| joined_argv(entry).unwrap_or_default());
        let mut remote_bytes = 0;
        for (number, (index, entry)) in batch.iter().enumerate() {
            if number.is_multiple_of(PREFETCHED) {
                self.prefetch(&mut ahead);
            }
            // Every replica skips a malformed entry.
            let Some(reply) = self.execute(index, entry) else { continue };
            batch.answer(index, || match entry[1] & FLAG_REMOTE {
                0 => reply,
                _ => self.parked.get_mut().inline_or_park(index, reply, &mut remote_bytes),
            });
            let waiters = self.waiters.get_mut();
            if !waiters.is_empty() {
                for key in Self::keys_of(entry) {
                    waiters.grant(&self.store, key);
                }
            }
        }
        self.memory.set(self.store.bytes());
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        let Some((_, time, _)) = decode(entry) else {
            return decode_set_back(entry).map(|_| None).ok_or_else(|| Refusal.into());
        };
        // Servers stamp entries with the cluster time (see `cluster::clock`). Other entries get the system time.
        let mut entry = Self::at(entry.to_vec(), if time == 0 { system_us() / 1000 } else { time });
        if self.is_full() {
            Self::mark_full(&mut entry);
        }
        entry[1] = entry[1] & !FLAG_ADMITTED | FLAG_EXACT;
        Ok(Some(entry))
    }

    fn formats(&self) -> Formats {
        Formats::default().with(FORMAT, |entry| decode_set_back(entry).is_some())
    }

    fn formats_of_state(&self) -> Vec<Format> {
        Vec::from_iter((self.store.latest_ms() > self.store.now_ms()).then_some(FORMAT))
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let keys = self.store.freeze();
        let now_ms = self.store.now_ms();
        Ok(Box::new(Frozen {
            keys,
            now_ms,
            latest_ms: self.store.latest_ms(),
            layout: self.store.layout,
            txns: self.txns.clone(),
            locks: self.store.locks.clone(),
            dedup: self.dedup.clone(),
        }))
    }

    fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        // Free the old state first: both may not fit in memory.
        self.store = Store::default();
        let (store, txns, dedup) = checkpoint::read(&mut BufReader::new(input))?;
        self.store = store;
        self.txns = txns;
        self.dedup = dedup;
        self.store.begin(index);
        self.memory.set(self.store.bytes());
        Ok(())
    }

    fn dropped(&mut self) {
        reclaim::discard(self.store.bytes(), std::mem::take(&mut self.store));
        self.memory.set(0);
    }
}

#[cfg(test)]
mod against_redis_test;

#[cfg(test)]
mod tests;

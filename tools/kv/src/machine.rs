//! The store as a state machine of a group.
//!
//! An entry is a command: a version, what the leader adds (its time, and whether there is room), and the words, each after its
//! length. In a transaction the first word has the versions of the watched keys, and each other one is a command, made of words in
//! the same way. If it has several groups, its [order](crate::ledger) comes before them.
//!
//! An entry of version 2 is only a head: it sets the time back. It is the only one that 3b0b169 does not know.

use std::collections::BTreeSet;
use std::io::{BufReader, Read};

use smallvec::SmallVec;
use synod::{Checkpoint, CommittedBatch, Format, Formats, MachineError, StateMachine};

use crate::checkpoint::{self, Frozen};
use crate::clock::system_us;
use crate::command::{Command, Error, Run};
use crate::layout::{self, Layout};
use crate::ledger::{Act, Decision, Ledger, Order, Prepared, Told, TransactionId};
use crate::locks::Turn;
use crate::receipts::{Receipt, Receipts, Seen};
use crate::reply::{Protocol, Reply};
use crate::script::sandbox::{Effects, Snapshot};
use crate::store::{Item, Store};

const ENTRY_VERSION: u8 = 1;
const SET_BACK_VERSION: u8 = 2;
/// Entries that set the time back, and checkpoints after them.
pub(crate) const FORMAT_VERSION: u32 = 2;
const FORMAT: Format = Format::new("synod-kv", FORMAT_VERSION);
/// The longest entry: a little less than the log takes.
pub(crate) const ENTRY_BYTES_MAX: usize = 63 << 20;
/// Version, flags and time.
const ENTRY_HEAD: usize = 10;
/// The answer goes to a client that speaks RESP3.
const FLAG_THREE: u8 = 1;
/// The leader's store is full: commands that need room have no effect.
const FLAG_FULL: u8 = 2;
/// The words are commands, which take effect together.
const FLAG_TOGETHER: u8 = 4;
/// They are part of a transaction that has other groups too.
const FLAG_ACROSS: u8 = 8;
/// A [receipt](Receipt) comes before the words.
const FLAG_NUMBERED: u8 = 16;
/// A command that changes nothing leaves its key's version alone. Older entries lack this, and are replayed as they were executed.
const FLAG_EXACT: u8 = 32;
/// The writes of a script, which has found room for them. Only the leader looks at this.
const FLAG_ADMITTED: u8 = 64;

/// The error of a read if a transaction across groups has locked a key.
pub(crate) const LOCKED: &str = "LOCKED";
/// The answer to an entry then: it has no effect, and a later try may have one. No reply begins like this.
pub(crate) const LOCKED_ANSWER: &[u8] = &[0xff];
/// The most bytes of replies to a transaction. Reads beyond it fail.
pub(crate) const REPLIES_BYTES_MAX: usize = 64 << 20;

/// How many commands' keys are fetched into the processor's cache at a time.
pub(crate) const PREFETCHED: usize = 64;

/// Whether an answer says that a key is locked.
pub(crate) fn is_locked(answer: &[u8]) -> bool {
    answer == LOCKED_ANSWER
}

/// All keys of a group.
#[derive(Debug)]
pub struct Machine {
    store: Store,
    pub(crate) ledger: Ledger,
    receipts: Receipts,
    bytes_max: usize,
}

/// Why an entry is not proposed.
#[derive(Debug, thiserror::Error)]
#[error("this is no command of a key-value store: the entry was not made with `Machine::entry`")]
pub struct Refusal;

impl Machine {
    /// An empty store. Once its keys take up so many bytes of memory, about, commands that need more are refused.
    pub fn new(bytes_max: usize) -> Self {
        Self { store: Store::default(), ledger: Ledger::default(), receipts: Receipts::default(), bytes_max }
    }

    /// The entry for a command that [writes](crate::Command::writes). Its answer is the reply's bytes in this protocol.
    pub fn entry(words: &[&[u8]], protocol: Protocol) -> Vec<u8> {
        let flags = if protocol == Protocol::Three { FLAG_THREE } else { 0 };
        // With room for a receipt.
        let bytes = ENTRY_HEAD + Receipt::BYTES + joined_len(words);
        let mut entry = Vec::with_capacity(bytes);
        entry.extend_from_slice(&[ENTRY_VERSION, flags]);
        entry.extend_from_slice(&[0; 8]);
        join(words, &mut entry);
        entry
    }

    /// The entry for commands that take effect together, and for none of them if one of the `watched` keys has another
    /// [version](Machine::version) than this. The answer is the list of their replies, or nothing.
    pub fn transaction<W: AsRef<[u8]>>(commands: &[Vec<W>], watched: &[(&[u8], u64)], protocol: Protocol) -> Vec<u8> {
        let mut entry = Self::entry(&[], protocol);
        entry[1] |= FLAG_TOGETHER;
        join_part(commands, watched, &mut entry);
        entry
    }

    /// The entry for the writes of scripts.
    pub(crate) fn effects(effects: &Effects) -> Vec<u8> {
        let watched: Vec<(&[u8], u64)> = effects.watched.iter().map(|(key, version)| (&key[..], *version)).collect();
        let mut entry = Self::transaction(&effects.commands, &watched, Protocol::Two);
        entry[1] |= FLAG_ADMITTED;
        entry
    }

    /// The entry that sets the time back. All replicas must know [`FORMAT_VERSION`].
    pub(crate) fn set_back(now_ms: u64) -> Vec<u8> {
        [&[SET_BACK_VERSION, 0][..], &now_ms.to_le_bytes()].concat()
    }

    /// The keys that an entry names.
    pub(crate) fn keys_of(entry: &[u8]) -> Vec<&[u8]> {
        let Some((flags, _, words)) = decode(entry) else { return Vec::new() };
        if flags & (FLAG_TOGETHER | FLAG_ACROSS) == 0 {
            return Command::of(&words).map(|command| command.keys_of(&words)).unwrap_or_default();
        }
        let part = Part::decode(&words[usize::from(flags & FLAG_ACROSS != 0)..]);
        part.map(|part| part.keys().collect()).unwrap_or_default()
    }

    /// The entry for a group's part of a transaction across groups.
    pub(crate) fn part(
        order: &Order,
        commands: &[Vec<Vec<u8>>],
        watched: &[(&[u8], u64)],
        protocol: Protocol,
    ) -> Vec<u8> {
        let mut entry = Self::entry(&[&order.encode()], protocol);
        entry[1] |= FLAG_ACROSS;
        join_part(commands, watched, &mut entry);
        entry
    }

    /// Gives an entry a number: repeated with it, it takes effect only once.
    pub(crate) fn number(entry: &mut Vec<u8>, receipt: Receipt) {
        entry[1] |= FLAG_NUMBERED;
        entry.extend_from_slice(&receipt.encode());
        entry[ENTRY_HEAD..].rotate_right(Receipt::BYTES);
    }

    pub(crate) fn is_numbered(entry: &[u8]) -> bool {
        entry[1] & FLAG_NUMBERED != 0
    }

    /// What changes whenever a key does; 0 if it is not there.
    pub fn version(&self, key: &[u8]) -> u64 {
        self.store.version(key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.store.len() == 0 && self.store.locks.0.is_empty()
    }

    pub(crate) fn layout(&self) -> Layout {
        self.store.layout
    }

    /// Who holds locks or waits for them.
    pub(crate) fn leases(&self) -> Vec<(Vec<u8>, Turn)> {
        self.store.locks.leases()
    }

    /// Executes a command that only reads. The error is `LOCKED` for as long as a transaction across groups has locked a key.
    pub fn read(&self, words: &[&[u8]]) -> Reply {
        self.read_at(words, system_us() / 1000)
    }

    /// Like [`read`](Self::read), by another clock than this node's own.
    pub(crate) fn read_at(&self, words: &[&[u8]], now_ms: u64) -> Reply {
        let read = |command: &Command| match command.run {
            _ if self.ledger.has_locks() && self.ledger.locks_any(command.keys_of(words)) => Err(Error::new(LOCKED)),
            Run::Read(run) => run(&self.store, &words[1..]),
            Run::ReadAt(run) => run(&self.store, now_ms.max(self.store.now_ms()), &words[1..]),
            Run::Write(_) => Err(Error::new("ERR this command writes: it must go through the log")),
        };
        Command::of(words).and_then(read).unwrap_or_else(Reply::from)
    }

    /// `None` while a transaction across groups has locked one of the keys.
    pub(crate) fn snapshot(&self, keys: Vec<Vec<u8>>) -> Option<Snapshot> {
        let with_item = |key: Vec<u8>| {
            let item = self.store.item(&key).cloned();
            (key, item)
        };
        (!self.ledger.locks_any(keys.iter().map(Vec::as_slice))).then(|| Snapshot {
            now_ms: self.store.now_ms(),
            is_full: self.is_full(),
            items: keys.into_iter().map(with_item).collect(),
        })
    }

    fn is_full(&self) -> bool {
        self.store.bytes() >= self.bytes_max
    }

    /// The time by which keys expire, and that by which transactions do.
    pub(crate) fn times(&self) -> (u64, u64) {
        (self.store.now_ms(), self.store.latest_ms())
    }

    /// Prepares for the first [`PREFETCHED`] of these commands, whose words are [joined](join). Most have a key after their name.
    pub(crate) fn prefetch<'c>(&self, commands: impl Iterator<Item = &'c [u8]>) {
        self.store.prefetch(commands.take(PREFETCHED).filter_map(|words| split(words).nth(1)));
    }

    /// When the next key expires, in milliseconds since 1970. Keys are gone once an entry has a later time.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.store.next_deadline_ms()
    }

    fn run(&mut self, words: &[&[u8]]) -> Reply {
        let told = Command::of(words).and_then(|command| command.execute(&mut self.store, &words[1..]));
        told.unwrap_or_else(Reply::from)
    }

    pub(crate) fn execute(&mut self, index: u64, entry: &[u8]) -> Option<Vec<u8>> {
        let Some((flags, now_ms, words)) = decode(entry) else {
            self.store.set_back(decode_set_back(entry)?);
            return Some(b"+OK\r\n".to_vec());
        };
        self.store.advance(now_ms);
        self.store.begin(index);
        let Some(receipt) = receipt_of(entry) else { return self.execute_words(flags, &words) };
        match self.receipts.look(receipt, index) {
            Seen::Before(reply) => Some(reply),
            Seen::Late => Some(b"-ERR nobody waits for this command any more: it has no effect\r\n".to_vec()),
            Seen::New => {
                let reply = self.execute_words(flags, &words)?;
                // What had no effect may be tried again.
                if !is_locked(&reply) {
                    self.receipts.keep(receipt, &reply);
                }
                Some(reply)
            }
        }
    }

    /// The replies to the commands of a transaction. Once there is too much, those that only read fail.
    fn run_part(&mut self, part: &Part<'_>, protocol: Protocol) -> impl Iterator<Item = Vec<u8>> {
        let mut bytes = 0;
        part.commands.iter().map(move |words| {
            let mut out = Vec::new();
            self.run(words).write(protocol, &mut out);
            bytes += out.len();
            if bytes > REPLIES_BYTES_MAX && Command::of(words).is_ok_and(|command| !command.writes()) {
                out.clear();
                Reply::from(Error::LONG_REPLY).write(protocol, &mut out);
            }
            out
        })
    }

    fn execute_words(&mut self, flags: u8, words: &[&[u8]]) -> Option<Vec<u8>> {
        self.store.is_full = flags & FLAG_FULL != 0;
        self.store.has_exact_versions = flags & FLAG_EXACT != 0;
        let protocol = if flags & FLAG_THREE != 0 { Protocol::Three } else { Protocol::Two };
        if flags & FLAG_ACROSS != 0 {
            let (order, part) = words.split_first()?;
            return Some(self.obey(&Order::decode(order)?, part, protocol)?.encode());
        }
        let reply = if let [layout::NAME, layout] = words {
            Layout::decode(layout)?.record(&mut self.store)
        } else if flags & FLAG_TOGETHER == 0 {
            if self.is_locked(words) {
                return Some(LOCKED_ANSWER.to_vec());
            }
            self.run(words)
        } else {
            let part = Part::decode(words)?;
            if self.ledger.locks_any(part.keys()) {
                return Some(LOCKED_ANSWER.to_vec());
            }
            if part.is_changed(&self.store) {
                Reply::NoList
            } else {
                let mut out = format!("*{}\r\n", part.commands.len()).into_bytes();
                self.run_part(&part, protocol).for_each(|reply| out.extend_from_slice(&reply));
                return Some(out);
            }
        };
        let mut out = Vec::new();
        reply.write(protocol, &mut out);
        Some(out)
    }

    #[cfg(test)]
    pub(crate) fn receipts(&self) -> &Receipts {
        &self.receipts
    }

    /// An entry as the leader proposes it at this time.
    pub(crate) fn at(mut entry: Vec<u8>, now_ms: u64) -> Vec<u8> {
        if let Some(time) = entry.get_mut(2..ENTRY_HEAD) {
            time.copy_from_slice(&now_ms.to_le_bytes());
        }
        entry
    }

    // ---- transactions across groups ----

    fn is_locked(&self, words: &[&[u8]]) -> bool {
        if !self.ledger.has_locks() {
            return false;
        }
        // One that writes and names no key may change any of them.
        Command::of(words).is_ok_and(|command| {
            let concerns_all = command.writes() && command.keys.first == 0;
            concerns_all || self.ledger.locks_any(command.keys_of(words))
        })
    }

    fn obey(&mut self, order: &Order, part: &[&[u8]], protocol: Protocol) -> Option<Told> {
        let (id, until_ms) = (order.id, order.until_ms);
        match &order.act {
            Act::Commit { .. } | Act::Stage { .. }
                if self.store.latest_ms() > until_ms || self.ledger.decided.contains_key(&id) =>
            {
                return Some(Told::Aborted);
            }
            Act::Prepare { home } | Act::Stage { home, .. } => {
                let (told, before) = self.attempt(&Part::decode(part)?, order.is_strict, protocol);
                if let Told::Done(_) = told {
                    self.ledger.prepare(id, Prepared { home: *home, until_ms, before });
                    if let Act::Stage { others, .. } = &order.act
                        && !others.is_empty()
                    {
                        self.ledger.decided.insert(id, Decision::Staged { others: others.clone(), until_ms });
                    }
                }
                return Some(told);
            }
            Act::Commit { others } => {
                let (told, _) = self.attempt(&Part::decode(part)?, order.is_strict, protocol);
                if let Told::Done(_) = told {
                    let decision = Decision::Committed { others: others.clone(), answer: told.encode(), until_ms };
                    self.ledger.decided.insert(id, decision);
                }
                return Some(told);
            }
            Act::Finish { is_committed } => self.finish(id, *is_committed),
            Act::Probe if self.ledger.prepared.contains_key(&id) => {}
            Act::Ask | Act::Probe => return self.ask(id, until_ms),
            Act::Decide { is_committed } => {
                if self.ledger.decide(id, *is_committed) {
                    self.finish(id, *is_committed);
                }
                return self.ask(id, until_ms);
            }
            Act::Settle { is_forgotten } => self.ledger.settle(id, *is_forgotten),
        }
        Some(Told::Done(Vec::new()))
    }

    fn finish(&mut self, id: TransactionId, is_committed: bool) {
        let undone = self.ledger.finish(id).filter(|_| !is_committed);
        undone.into_iter().flat_map(|part| part.before).for_each(|(key, item)| self.store.put(&key, item));
    }

    fn ask(&mut self, id: TransactionId, until_ms: u64) -> Option<Told> {
        match self.ledger.ask(id, until_ms, self.store.latest_ms()) {
            Some(Decision::Staged { .. }) => Some(Told::Undecided),
            Some(Decision::Committed { answer, .. }) => Told::decode(answer),
            Some(Decision::Aborted { .. }) => Some(Told::Aborted),
            None => Some(Told::Forgotten),
        }
    }

    /// Executes a part of a transaction, or has no effect. Returns what its keys held before.
    fn attempt(&mut self, part: &Part<'_>, is_strict: bool, protocol: Protocol) -> (Told, Before) {
        let keys: BTreeSet<&[u8]> = part.keys().collect();
        if self.ledger.locks_any(keys.iter().copied()) {
            return (Told::Locked, Vec::new());
        }
        if part.is_changed(&self.store) {
            return (Told::Changed, Vec::new());
        }
        let before: Before = keys.into_iter().map(|key| (key.to_vec(), self.store.item(key).cloned())).collect();
        let mut replies = Vec::new();
        let failed = self.run_part(part, protocol).find_map(|reply| {
            if is_strict && reply.starts_with(b"-") {
                return Some(reply);
            }
            replies.push(reply);
            None
        });
        if let Some(reply) = failed {
            before.into_iter().for_each(|(key, item)| self.store.put(&key, item));
            return (Told::Failed(reply), Vec::new());
        }
        (Told::Done(replies), before)
    }
}

/// Keys with what they held.
type Before = Vec<(Vec<u8>, Option<Item>)>;

/// Commands that take effect together if their watched keys have not changed.
struct Part<'a> {
    watched: Vec<(&'a [u8], &'a [u8])>,
    commands: Vec<Slices<'a>>,
}

impl<'a> Part<'a> {
    fn decode(words: &[&'a [u8]]) -> Option<Self> {
        let (watched, commands) = words.split_first()?;
        let pairs = unpack(watched)?;
        let (pairs, []) = pairs.as_chunks::<2>() else { return None };
        let watched = pairs.iter().map(|[key, version]| (*key, *version)).collect();
        Some(Self { watched, commands: commands.iter().map(|words| unpack(words)).collect::<Option<_>>()? })
    }

    fn keys(&self) -> impl Iterator<Item = &'a [u8]> {
        let of_command =
            |words: &Slices<'a>| Command::of(words).map(|command| command.keys_of(words)).unwrap_or_default();
        self.watched.iter().map(|(key, _)| *key).chain(self.commands.iter().flat_map(of_command))
    }

    fn is_changed(&self, store: &Store) -> bool {
        self.watched.iter().any(|(key, version)| *version != store.version(key).to_le_bytes())
    }
}

fn join_part<W: AsRef<[u8]>>(commands: &[Vec<W>], watched: &[(&[u8], u64)], out: &mut Vec<u8>) {
    let mut packed = Vec::new();
    watched.iter().for_each(|(key, version)| join(&[key, &version.to_le_bytes()], &mut packed));
    join(&[&packed], out);
    for words in commands {
        packed.clear();
        words.iter().for_each(|word| join(&[word.as_ref()], &mut packed));
        join(&[&packed], out);
    }
}

/// Appends words, each after its length.
pub(crate) fn join(words: &[&[u8]], out: &mut Vec<u8>) {
    for word in words {
        out.extend_from_slice(&(word.len() as u32).to_le_bytes());
        out.extend_from_slice(word);
    }
}

/// The words that were joined, as far as they are whole.
pub(crate) fn split(mut packed: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, after) = packed.split_first_chunk()?;
        let (word, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        packed = after;
        Some(word)
    })
}

/// The words of a command. Most have so few that they need no memory of their own.
pub(crate) type Slices<'a> = SmallVec<[&'a [u8]; 6]>;

/// The words that were joined, if all are whole.
pub(crate) fn unpack(packed: &[u8]) -> Option<Slices<'_>> {
    let words: Slices<'_> = split(packed).collect();
    (joined_len(&words) == packed.len()).then_some(words)
}

pub(crate) fn joined_len(words: &[&[u8]]) -> usize {
    words.iter().map(|word| word.len() + 4).sum()
}

fn receipt_of(entry: &[u8]) -> Option<Receipt> {
    let after = entry.get(ENTRY_HEAD..).filter(|_| Machine::is_numbered(entry))?;
    after.first_chunk().map(Receipt::decode)
}

fn joined_words(entry: &[u8]) -> Option<&[u8]> {
    let receipt = if entry.get(1)? & FLAG_NUMBERED == 0 { 0 } else { Receipt::BYTES };
    entry.get(ENTRY_HEAD + receipt..)
}

/// Flags, time and words of an entry.
fn decode(entry: &[u8]) -> Option<(u8, u64, Slices<'_>)> {
    let head = entry.get(..ENTRY_HEAD)?;
    let (&[version, flags], time) = head.split_first_chunk()?;
    let words = unpack(joined_words(entry)?)?;
    let time = u64::from_le_bytes(time.try_into().ok()?);
    (version == ENTRY_VERSION && !words.is_empty()).then_some((flags, time, words))
}

fn decode_set_back(entry: &[u8]) -> Option<u64> {
    entry.strip_prefix(&[SET_BACK_VERSION, 0])?.try_into().ok().map(u64::from_le_bytes)
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        let mut ahead = batch.iter().map(|(_, entry)| joined_words(entry).unwrap_or_default());
        for (number, (index, entry)) in batch.iter().enumerate() {
            if number.is_multiple_of(PREFETCHED) {
                self.prefetch(&mut ahead);
            }
            // What is no command has no effect, on all nodes.
            if let Some(reply) = self.execute(index, entry) {
                batch.answer(index, || reply);
            }
        }
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        let Some((flags, time, _)) = decode(entry) else {
            return decode_set_back(entry).map(|_| None).ok_or_else(|| Refusal.into());
        };
        // A server has written its [time](crate::clock) into the entry. Without one, there is only this node's clock.
        let mut entry = Self::at(entry.to_vec(), if time == 0 { system_us() / 1000 } else { time });
        entry[1] = flags & !FLAG_ADMITTED | FLAG_EXACT;
        if flags & FLAG_ADMITTED == 0 && self.is_full() {
            entry[1] |= FLAG_FULL;
        }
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
        let (keys, now_ms) = (self.store.freeze(), self.store.now_ms());
        Ok(Box::new(Frozen {
            keys,
            now_ms,
            latest_ms: self.store.latest_ms(),
            layout: self.store.layout,
            ledger: self.ledger.clone(),
            locks: self.store.locks.clone(),
            receipts: self.receipts.clone(),
        }))
    }

    fn restore(&mut self, _index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        (self.store, self.ledger, self.receipts) = checkpoint::read(&mut BufReader::new(input))?;
        Ok(())
    }
}

#[cfg(test)]
mod against_redis;

#[cfg(test)]
mod tests {
    use super::*;

    /// Executes a line at this time, and returns the reply as a client of RESP2 gets it.
    fn run(machine: &mut Machine, now_ms: u64, line: &str) -> String {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let mut entry = Machine::entry(&words, Protocol::Two);
        entry[2..ENTRY_HEAD].copy_from_slice(&now_ms.to_le_bytes());
        String::from_utf8(machine.execute(now_ms, &entry).unwrap()).unwrap()
    }

    fn restored(machine: &mut Machine) -> Machine {
        let mut bytes = Vec::new();
        machine.checkpoint().unwrap().write(&mut bytes).unwrap();
        let mut restored = Machine::new(usize::MAX);
        restored.restore(1, &mut &bytes[..]).unwrap();
        restored
    }

    #[test]
    fn a_checkpoint_has_everything_as_it_was_when_it_was_taken() {
        let mut machine = Machine::new(usize::MAX);
        for line in ["set a 1", "hset h f v", "rpush l 1 2", "sadd s x y", "zadd z 1.5 m", "psetex p 1000 v"] {
            run(&mut machine, 5, line);
        }
        let frozen = machine.checkpoint().unwrap();
        run(&mut machine, 6, "rpush l 3");
        run(&mut machine, 6, "del a s");
        let mut bytes = Vec::new();
        frozen.write(&mut bytes).unwrap();
        let mut old = Machine::new(usize::MAX);
        old.restore(1, &mut &bytes[..]).unwrap();
        assert_eq!(run(&mut old, 5, "lrange l 0 -1"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
        assert_eq!(run(&mut old, 5, "get a"), "$1\r\n1\r\n");
        assert_eq!(run(&mut old, 5, "scard s"), ":2\r\n");
        assert_eq!(run(&mut old, 5, "hget h f"), "$1\r\nv\r\n");
        assert_eq!(run(&mut old, 5, "zscore z m"), "$3\r\n1.5\r\n");
        assert_eq!(run(&mut old, 5, "pttl p"), ":1000\r\n");
        assert_eq!(run(&mut old, 1005, "exists p"), ":0\r\n");
        assert_eq!(old.store.bytes(), restored(&mut old).store.bytes());
        // Cut anywhere, it is an error or has fewer keys; nothing is made up.
        for end in 0..bytes.len() {
            let mut cut = Machine::new(usize::MAX);
            if cut.restore(1, &mut &bytes[..end]).is_ok() {
                assert!(cut.store.len() < 6);
            }
        }
    }

    /// Logs and checkpoints of this version must be read by all later ones.
    #[test]
    fn entries_and_checkpoints_stay_what_they_are() {
        let mut entry = Machine::entry(&[b"set", b"a", b"1", b"px", b"1000"], Protocol::Three);
        entry[2] = 5;
        let expected = b"\x01\x01\x05\0\0\0\0\0\0\0\x03\0\0\0set\x01\0\0\0a\x01\0\0\x001\x02\0\0\0px\x04\0\0\x001000";
        assert_eq!(entry, expected);
        let many = Machine::transaction(&[vec!["get", "a"]], &[(b"a", 7)], Protocol::Two);
        let expected = b"\x01\x04\0\0\0\0\0\0\0\0\x11\0\0\0\x01\0\0\0a\x08\0\0\0\x07\0\0\0\0\0\0\0\x0c\0\0\0\x03\0\0\0get\x01\0\0\0a";
        assert_eq!(many, expected);
        let mut machine = Machine::new(usize::MAX);
        assert_eq!(machine.execute(7, &entry), Some(b"+OK\r\n".to_vec()));
        for line in ["hset h f v", "rpush l 1 2", "sadd s x", "zadd z 1.5 m"] {
            run(&mut machine, 9, line);
        }
        run(&mut machine, 9, "lock.take l me 1000");
        let mut numbered = Machine::entry(&[b"incr", b"n"], Protocol::Two);
        Machine::number(&mut numbered, Receipt { server: 1, number: 3, settled: 2 });
        assert_eq!(
            numbered[1..],
            *b"\x10\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x04\0\0\0incr\x01\0\0\0n"
        );
        for index in 20..22 {
            assert_eq!(machine.execute(index, &numbered).unwrap(), b":1\r\n", "it takes effect once");
        }
        // Transactions across groups: one is prepared here, and two are decided.
        let order = |id, act| Order { id, until_ms: 99, is_strict: false, act };
        let set = [vec![b"set".to_vec(), b"a".to_vec(), b"2".to_vec()]];
        let prepare = Machine::part(&order(1, Act::Prepare { home: 3 }), &set, &[(b"b", 0)], Protocol::Two);
        let expected = b"\x01\x08\0\0\0\0\0\0\0\0\x22\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x63\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\
            \x11\0\0\0\x01\0\0\0b\x08\0\0\0\0\0\0\0\0\0\0\0\x11\0\0\0\x03\0\0\0set\x01\0\0\0a\x01\0\0\x002";
        assert_eq!(prepare, expected);
        let commit = Machine::part(&order(2, Act::Commit { others: vec![2, 3] }), &[], &[], Protocol::Two);
        let ask = Machine::part(&order(3, Act::Ask), &[], &[], Protocol::Two);
        let told = [prepare, commit, ask].map(|entry| Told::decode(&machine.execute(10, &entry).unwrap()).unwrap());
        assert_eq!(told, [Told::Done(vec![b"+OK\r\n".to_vec()]), Told::Done(Vec::new()), Told::Aborted]);
        let mut old = Machine::new(usize::MAX);
        old.restore(9, &mut &include_bytes!("machine/checkpoint-2")[..]).unwrap();
        assert_eq!(old.execute(10, &Machine::entry(&[b"get", b"a"], Protocol::Two)).unwrap(), LOCKED_ANSWER);
        assert_eq!(old.read(&[b"get", b"a"]), Reply::Error(LOCKED.into()));
        assert_eq!(old.ledger.decided, machine.ledger.decided);
        let stage = Machine::part(&order(4, Act::Stage { home: 3, others: vec![1, 2] }), &[], &[], Protocol::Two);
        machine.execute(11, &stage).unwrap();
        let mut third = Machine::new(usize::MAX);
        third.restore(9, &mut &include_bytes!("machine/checkpoint-3")[..]).unwrap();
        assert_eq!((&third.ledger.decided, third.layout()), (&machine.ledger.decided, Layout::default()));
        let layout = Layout { groups: 1, is_whole: true };
        machine.execute(12, &layout.entry()).unwrap();
        let mut bytes = Vec::new();
        machine.checkpoint().unwrap().write(&mut bytes).unwrap();
        assert_eq!(bytes, include_bytes!("machine/checkpoint-4"));
        assert_eq!(restored(&mut machine).layout(), layout);
        assert_eq!(restored(&mut machine).ledger.decided, machine.ledger.decided);
        let abort = Machine::part(&order(1, Act::Finish { is_committed: false }), &[], &[], Protocol::Two);
        old.execute(11, &abort).unwrap();
        assert_eq!(run(&mut old, 10, "get a"), "$1\r\n1\r\n");
        let mut older = Machine::new(usize::MAX);
        older.restore(9, &mut &include_bytes!("machine/checkpoint-1")[..]).unwrap();
        assert_eq!((older.version(b"a"), older.next_deadline_ms(), older.store.len()), (7, Some(1005), 5));
    }

    #[test]
    fn a_time_that_is_set_back_revives_neither_keys_nor_transactions() {
        let mut machine = Machine::new(usize::MAX);
        (0..200).for_each(|key| drop(run(&mut machine, 10, &format!("set {key} 1 px 100"))));
        run(&mut machine, 10, "set long 1 px 9000");
        let order = |act| Machine::part(&Order { id: 1, until_ms: 99, is_strict: false, act }, &[], &[], Protocol::Two);
        assert_eq!(machine.execute(11, &Machine::at(order(Act::Ask), 5000)).unwrap(), Told::Forgotten.encode());
        let entry = Machine::set_back(20);
        assert_eq!(entry, b"\x02\0\x14\0\0\0\0\0\0\0");
        assert_eq!((machine.formats_of_state(), machine.before_propose(&entry).unwrap()), (vec![], None));
        machine.execute(12, &entry).unwrap();
        let mut bytes = Vec::new();
        machine.checkpoint().unwrap().write(&mut bytes).unwrap();
        assert_eq!(bytes, include_bytes!("machine/checkpoint-5"));
        for mut machine in [restored(&mut machine), machine] {
            assert_eq!((machine.times(), machine.formats_of_state()), ((20, 5000), vec![FORMAT]));
            assert_eq!([run(&mut machine, 30, "dbsize"), run(&mut machine, 30, "pttl long")], [":1\r\n", ":8980\r\n"]);
            let late = machine.execute(31, &order(Act::Commit { others: vec![2] }));
            assert_eq!(late.unwrap(), Told::Aborted.encode());
            run(&mut machine, 5000, "dbsize");
            assert_eq!(machine.formats_of_state(), [], "the time has caught up");
        }
    }

    #[test]
    fn what_is_no_command_changes_nothing() {
        let mut machine = Machine::new(usize::MAX);
        for entry in [&b""[..], b"hello", &[1; 14], &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255, 1]] {
            assert_eq!(machine.execute(1, entry), None);
            assert!(machine.before_propose(entry).is_err());
        }
        let reply = run(&mut machine, 1, "nonsense a b");
        assert_eq!(reply, "-ERR unknown command 'nonsense', with args beginning with: 'a' 'b' \r\n");
        assert_eq!(run(&mut machine, 1, "get"), "-ERR wrong number of arguments for 'get' command\r\n");
    }

    #[test]
    fn a_full_store_refuses_what_needs_room() {
        let mut machine = Machine::new(1000);
        let mut propose = |line: &str| {
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let entry = machine.before_propose(&Machine::entry(&words, Protocol::Two)).unwrap().unwrap();
            String::from_utf8(machine.execute(1, &entry).unwrap()).unwrap()
        };
        assert_eq!(propose(&format!("set a {}", "x".repeat(2000))), "+OK\r\n");
        assert!(propose("set b 1").starts_with("-OOM "));
        assert_eq!(propose("get b"), "$-1\r\n");
        assert_eq!(propose("del a"), ":1\r\n");
        assert_eq!(propose("set b 1"), "+OK\r\n");
    }
}

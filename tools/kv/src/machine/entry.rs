//! The entries of a store's log.
//!
//! An entry is a command: a version, what the leader adds (its time, and whether there is room), and the words, each after its
//! length. In a transaction the first word has the versions of the watched keys, and each other one is a command, made of words in
//! the same way. If it has several groups, its [order](super::ledger) comes before them.
//!
//! An entry of version 2 is only a head: it sets the time back. It is the only one that 3b0b169 does not know.

use synod::Format;

use super::Machine;
use super::ledger::Order;
use super::receipts::Receipt;
use crate::command::Command;
use crate::resp::reply::Protocol;
use crate::resp::words::{Slices, join, joined_len, unpack};
use crate::store::Store;
use crate::store::layout::Layout;

const ENTRY_VERSION: u8 = 1;
pub(super) const SET_BACK_VERSION: u8 = 2;
/// Entries that set the time back, and checkpoints after them.
pub(crate) const FORMAT_VERSION: u32 = 2;
pub(super) const FORMAT: Format = Format::new("synod-kv", FORMAT_VERSION);
/// The longest entry: a little less than the log takes.
pub(crate) const ENTRY_BYTES_MAX: usize = 63 << 20;
/// Version, flags and time.
pub(super) const ENTRY_HEAD: usize = 10;
/// The answer goes to a client that speaks RESP3.
pub(super) const FLAG_THREE: u8 = 1;
/// The leader's store is full: commands that need room have no effect.
pub(super) const FLAG_FULL: u8 = 2;
/// The words are commands, which take effect together.
pub(super) const FLAG_TOGETHER: u8 = 4;
/// They are part of a transaction that has other groups too.
pub(super) const FLAG_ACROSS: u8 = 8;
/// A [receipt](Receipt) comes before the words.
pub(super) const FLAG_NUMBERED: u8 = 16;
/// A command that changes nothing leaves its key's version alone. Older entries lack this, and are replayed as they were executed.
pub(super) const FLAG_EXACT: u8 = 32;
/// The writes of a script, which has found room for them. Only the leader looks at this.
pub(super) const FLAG_ADMITTED: u8 = 64;
/// Its answer travels over the network, and may be [parked](super::parked). This has no effect on the state.
pub(super) const FLAG_REMOTE: u8 = 128;
/// The first word of an entry about the layout. It is no command; sent as a raw entry, it changes nothing in a store that is open.
pub(super) const LAYOUT_NAME: &[u8] = b"synod.groups";

impl Machine {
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

    pub(crate) fn layout_entry(layout: Layout) -> Vec<u8> {
        Self::entry(&[LAYOUT_NAME, &layout.encode()], Protocol::Two)
    }

    /// A transaction that is not refused for lack of room, such as the writes of a script that has found room for them.
    pub(crate) fn admitted_transaction<W: AsRef<[u8]>>(commands: &[Vec<W>], watched: &[(&[u8], u64)]) -> Vec<u8> {
        let mut entry = Self::transaction(commands, watched, Protocol::Two);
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

    /// An entry as the leader proposes it at this time.
    pub(crate) fn at(mut entry: Vec<u8>, now_ms: u64) -> Vec<u8> {
        if let Some(time) = entry.get_mut(2..ENTRY_HEAD) {
            time.copy_from_slice(&now_ms.to_le_bytes());
        }
        entry
    }

    /// Marks an entry for a group that has no room: commands that need some have no effect.
    pub(crate) fn mark_full(entry: &mut [u8]) {
        if entry[1] & FLAG_ADMITTED == 0 {
            entry[1] |= FLAG_FULL;
        }
    }

    /// Marks an entry from a node without a replica.
    pub(crate) fn mark_remote(entry: &mut [u8]) {
        entry[1] |= FLAG_REMOTE;
    }

    /// For an entry whose answer comes whole from the node that proposes it.
    pub(crate) fn unmark_remote(entry: &mut [u8]) {
        entry[1] &= !FLAG_REMOTE;
    }
}

/// Commands that take effect together if their watched keys have not changed.
pub(super) struct Part<'a> {
    watched: Vec<(&'a [u8], &'a [u8])>,
    pub(super) commands: Vec<Slices<'a>>,
}

impl<'a> Part<'a> {
    pub(super) fn decode(words: &[&'a [u8]]) -> Option<Self> {
        let (watched, commands) = words.split_first()?;
        let pairs = unpack(watched)?;
        let (pairs, []) = pairs.as_chunks::<2>() else { return None };
        let watched = pairs.iter().map(|[key, version]| (*key, *version)).collect();
        Some(Self { watched, commands: commands.iter().map(|words| unpack(words)).collect::<Option<_>>()? })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &'a [u8]> {
        let of_command =
            |words: &Slices<'a>| Command::of(words).map(|command| command.keys_of(words)).unwrap_or_default();
        self.watched.iter().map(|(key, _)| *key).chain(self.commands.iter().flat_map(of_command))
    }

    pub(super) fn is_changed(&self, store: &Store) -> bool {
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

pub(super) fn receipt_of(entry: &[u8]) -> Option<Receipt> {
    let after = entry.get(ENTRY_HEAD..).filter(|_| Machine::is_numbered(entry))?;
    after.first_chunk().map(Receipt::decode)
}

pub(super) fn joined_words(entry: &[u8]) -> Option<&[u8]> {
    let receipt = if entry.get(1)? & FLAG_NUMBERED == 0 { 0 } else { Receipt::BYTES };
    entry.get(ENTRY_HEAD + receipt..)
}

/// Flags, time and words of an entry.
pub(super) fn decode(entry: &[u8]) -> Option<(u8, u64, Slices<'_>)> {
    let head = entry.get(..ENTRY_HEAD)?;
    let (&[version, flags], time) = head.split_first_chunk()?;
    let words = unpack(joined_words(entry)?)?;
    let time = u64::from_le_bytes(time.try_into().ok()?);
    (version == ENTRY_VERSION && !words.is_empty()).then_some((flags, time, words))
}

pub(super) fn decode_set_back(entry: &[u8]) -> Option<u64> {
    entry.strip_prefix(&[SET_BACK_VERSION, 0])?.try_into().ok().map(u64::from_le_bytes)
}

//! The format of the store's log entries.
//!
//! An entry is a version, flags, a timestamp and a command's length-prefixed arguments. In a transaction, the first
//! argument holds the versions of the watched keys, and each further argument is a command, encoded the same way. In a
//! cross-group transaction, a [two-phase commit message](super::two_phase) precedes them.
//!
//! A version 2 entry is only a header, and sets the group's time back.

use synod::machine::Format;

use super::Machine;
use super::dedup::RequestId;
use super::two_phase::TxnMessage;
use crate::command::Command;
use crate::resp::reply::Protocol;
use crate::resp::strings::{Slices, join, joined_len, unpack};
use crate::store::Store;
use crate::store::layout::Layout;

const ENTRY_VERSION: u8 = 1;
pub(super) const SET_BACK_VERSION: u8 = 2;
/// The format version of entries that set the time back, and of checkpoints taken after them.
pub(crate) const FORMAT_VERSION: u32 = 2;
pub(super) const FORMAT: Format = Format::new("synod-kv", FORMAT_VERSION);
/// The maximum entry size: slightly below the engine's limit.
pub(crate) const ENTRY_BYTES_MAX: usize = 63 << 20;
/// Header size: version, flags and timestamp.
pub(super) const HEADER_BYTES: usize = 10;
/// Encode the reply in RESP3.
pub(super) const FLAG_RESP3: u8 = 1;
/// The leader is at its memory limit: commands that need more memory fail.
pub(super) const FLAG_FULL: u8 = 2;
/// The arguments are the commands of a transaction.
pub(super) const FLAG_TRANSACTION: u8 = 4;
/// The entry is a step of a cross-group transaction.
pub(super) const FLAG_CROSS_GROUP: u8 = 8;
/// A [`RequestId`] precedes the arguments.
pub(super) const FLAG_REQUEST_ID: u8 = 16;
/// A no-op write keeps its key's version. Older entries lack the flag, and replay with their original behavior.
pub(super) const FLAG_EXACT: u8 = 32;
/// Exempt from the memory limit, such as a script's writes that were checked already. Not read on apply.
pub(super) const FLAG_ADMITTED: u8 = 64;
/// The reply goes over the network, so it may be [parked](super::parked). Does not affect replicated state.
pub(super) const FLAG_REMOTE: u8 = 128;
/// The first argument of a layout entry. Clients cannot send it as a command, and it has no effect on an open store.
pub(super) const LAYOUT_NAME: &[u8] = b"synod.groups";

impl Machine {
    /// Builds the log entry for a write command. Its reply will be encoded in `protocol`.
    pub fn entry(argv: &[&[u8]], protocol: Protocol) -> Vec<u8> {
        let flags = if protocol == Protocol::Three { FLAG_RESP3 } else { 0 };
        // Reserve space for a request id.
        let bytes = HEADER_BYTES + RequestId::BYTES + joined_len(argv);
        let mut entry = Vec::with_capacity(bytes);
        entry.extend_from_slice(&[ENTRY_VERSION, flags]);
        entry.extend_from_slice(&[0; 8]);
        join(argv, &mut entry);
        entry
    }

    /// Builds the log entry for a transaction. The reply is the array of the commands' replies. If a `watched` key no
    /// longer has the given [version](Machine::version), no command runs and the reply is a null array.
    pub fn transaction<W: AsRef<[u8]>>(commands: &[Vec<W>], watched: &[(&[u8], u64)], protocol: Protocol) -> Vec<u8> {
        let mut entry = Self::entry(&[], protocol);
        entry[1] |= FLAG_TRANSACTION;
        join_part(commands, watched, &mut entry);
        entry
    }

    pub(crate) fn layout_entry(layout: Layout) -> Vec<u8> {
        Self::entry(&[LAYOUT_NAME, &layout.encode()], Protocol::Two)
    }

    /// Builds a transaction that is exempt from the memory limit, such as a script's writes, checked already.
    pub(crate) fn admitted_transaction<W: AsRef<[u8]>>(commands: &[Vec<W>], watched: &[(&[u8], u64)]) -> Vec<u8> {
        let mut entry = Self::transaction(commands, watched, Protocol::Two);
        entry[1] |= FLAG_ADMITTED;
        entry
    }

    /// Builds the entry that sets the group's time back.
    pub(crate) fn set_back(now_ms: u64) -> Vec<u8> {
        [&[SET_BACK_VERSION, 0][..], &now_ms.to_le_bytes()].concat()
    }

    /// Whether these bytes are a store's entry. For the commands that tell a store's data directory from a log's.
    #[doc(hidden)]
    pub fn is_entry(entry: &[u8]) -> bool {
        decode(entry).is_some_and(|(_, _, argv)| argv[0] == LAYOUT_NAME || Command::of(&argv).is_ok())
            || !Self::keys_of(entry).is_empty()
    }

    /// The keys that an entry accesses or watches.
    pub(crate) fn keys_of(entry: &[u8]) -> Vec<&[u8]> {
        let Some((flags, _, argv)) = decode(entry) else { return Vec::new() };
        if flags & (FLAG_TRANSACTION | FLAG_CROSS_GROUP) == 0 {
            return Command::of(&argv).map(|command| command.keys_of(&argv)).unwrap_or_default();
        }
        // In a cross-group entry, the transaction's message precedes the part.
        let first = if flags & FLAG_CROSS_GROUP == 0 { 0 } else { 1 };
        let part = Part::decode(&argv[first..]);
        part.map(|part| part.keys().collect()).unwrap_or_default()
    }

    /// Builds the entry for one group's part of a cross-group transaction.
    pub(crate) fn part(
        message: &TxnMessage,
        commands: &[Vec<Vec<u8>>],
        watched: &[(&[u8], u64)],
        protocol: Protocol,
    ) -> Vec<u8> {
        let mut entry = Self::entry(&[&message.encode()], protocol);
        entry[1] |= FLAG_CROSS_GROUP;
        join_part(commands, watched, &mut entry);
        entry
    }

    /// Adds a request id to an entry, so that retries are deduplicated.
    pub(crate) fn add_request_id(entry: &mut Vec<u8>, request_id: RequestId) {
        entry[1] |= FLAG_REQUEST_ID;
        entry.extend_from_slice(&request_id.encode());
        entry[HEADER_BYTES..].rotate_right(RequestId::BYTES);
    }

    pub(crate) fn has_request_id(entry: &[u8]) -> bool {
        entry[1] & FLAG_REQUEST_ID != 0
    }

    /// Sets the entry's timestamp.
    pub(crate) fn at(mut entry: Vec<u8>, now_ms: u64) -> Vec<u8> {
        if let Some(time) = entry.get_mut(2..HEADER_BYTES) {
            time.copy_from_slice(&now_ms.to_le_bytes());
        }
        entry
    }

    /// Marks an entry for a group at its memory limit: commands that need more memory fail.
    pub(crate) fn mark_full(entry: &mut [u8]) {
        if entry[1] & FLAG_ADMITTED == 0 {
            entry[1] |= FLAG_FULL;
        }
    }

    /// Marks an entry as submitted by a node that has no replica of the group.
    pub(crate) fn mark_remote(entry: &mut [u8]) {
        entry[1] |= FLAG_REMOTE;
    }
}

/// One group's part of a transaction: commands that run atomically if the watched keys are unchanged.
pub(super) struct Part<'a> {
    watched: Vec<(&'a [u8], &'a [u8])>,
    pub(super) commands: Vec<Slices<'a>>,
}

impl<'a> Part<'a> {
    pub(super) fn decode(argv: &[&'a [u8]]) -> Option<Self> {
        let (watched, commands) = argv.split_first()?;
        let pairs = unpack(watched)?;
        let (pairs, []) = pairs.as_chunks::<2>() else { return None };
        let watched = pairs.iter().map(|[key, version]| (*key, *version)).collect();
        Some(Self { watched, commands: commands.iter().map(|argv| unpack(argv)).collect::<Option<_>>()? })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &'a [u8]> {
        let of_command = |argv: &Slices<'a>| Command::of(argv).map(|command| command.keys_of(argv)).unwrap_or_default();
        self.watched.iter().map(|(key, _)| *key).chain(self.commands.iter().flat_map(of_command))
    }

    pub(super) fn is_changed(&self, store: &Store) -> bool {
        self.watched.iter().any(|(key, version)| *version != store.version(key).to_le_bytes())
    }
}

fn join_part<W: AsRef<[u8]>>(commands: &[Vec<W>], watched: &[(&[u8], u64)], out: &mut Vec<u8>) {
    let mut packed = Vec::new();
    for (key, version) in watched {
        join(&[key, &version.to_le_bytes()], &mut packed);
    }
    join(&[&packed], out);
    for argv in commands {
        packed.clear();
        for arg in argv {
            join(&[arg.as_ref()], &mut packed);
        }
        join(&[&packed], out);
    }
}

pub(super) fn request_id_of(entry: &[u8]) -> Option<RequestId> {
    let after = entry.get(HEADER_BYTES..)?;
    if !Machine::has_request_id(entry) {
        return None;
    }
    after.first_chunk().map(RequestId::decode)
}

pub(super) fn joined_argv(entry: &[u8]) -> Option<&[u8]> {
    let request_id = if entry.get(1)? & FLAG_REQUEST_ID == 0 { 0 } else { RequestId::BYTES };
    entry.get(HEADER_BYTES + request_id..)
}

/// Returns an entry's flags, timestamp and arguments.
pub(super) fn decode(entry: &[u8]) -> Option<(u8, u64, Slices<'_>)> {
    let head = entry.get(..HEADER_BYTES)?;
    let (&[version, flags], time) = head.split_first_chunk()?;
    let argv = unpack(joined_argv(entry)?)?;
    let time = u64::from_le_bytes(time.try_into().ok()?);
    (version == ENTRY_VERSION && !argv.is_empty()).then_some((flags, time, argv))
}

pub(super) fn decode_set_back(entry: &[u8]) -> Option<u64> {
    entry.strip_prefix(&[SET_BACK_VERSION, 0])?.try_into().ok().map(u64::from_le_bytes)
}

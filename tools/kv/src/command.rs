//! The commands: what they are called, how many arguments they take, which of these are keys, and what they do.
//!
//! Names, arguments, replies and errors are Redis's. A command of this store works within one group.
//!
//! What a command does in the log is a stored format: it never changes, and no command is added, since replicas of earlier
//! releases must come to the same state. Newer commands are [unlogged](UNLOGGED).

use std::sync::LazyLock;

use rustc_hash::FxHashMap;

use crate::resp::reply::Reply;
use crate::resp::{Error, number};
use crate::store::Store;

pub(crate) mod blocking;
pub(crate) mod constant;
mod hashes;
mod keys;
mod lists;
mod locks;
mod options;
pub(crate) mod pattern;
mod ranges;
pub(crate) mod replay;
mod scripts;
mod sets;
mod sorted;
mod strings;

/// The most bytes in a reply that may have the same thing often.
const REPLY_BYTES_MAX: usize = 256 << 20;

pub(crate) type Answer = Result<Reply, Error>;
pub(crate) type Args<'a, 'b> = &'a [&'b [u8]];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    Read(fn(&Store, Args<'_, '_>) -> Answer),
    /// Reads, and needs the time in milliseconds: outside of the log, that goes on while nobody writes.
    ReadAt(fn(&Store, u64, Args<'_, '_>) -> Answer),
    Write(fn(&mut Store, Args<'_, '_>) -> Answer),
}

/// Which arguments are keys: the first one, the last one (counted from the end if negative; 0 if the argument before the first one
/// says how many there are), and the step between them.
/// Arguments count from 1, as in the answer to `COMMAND`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The first key; 0 if there is none.
    pub first: usize,
    /// The last key.
    pub last: isize,
    /// From one key to the next.
    pub step: usize,
}

const NONE: Keys = Keys { first: 0, last: 0, step: 0 };
const ONE: Keys = Keys { first: 1, last: 1, step: 1 };
const TWO: Keys = Keys { first: 1, last: 2, step: 1 };
const ALL: Keys = Keys { first: 1, last: -1, step: 1 };
const PAIRS: Keys = Keys { first: 1, last: -1, step: 2 };
/// The word before the first one says how many there are.
const COUNTED: Keys = Keys { first: 3, last: 0, step: 1 };

/// A command.
#[derive(Debug)]
pub struct Command {
    /// Its name in small letters.
    pub name: &'static str,
    /// How many words it takes, its name included; negative: at least so many.
    pub arity: isize,
    /// Its keys.
    pub keys: Keys,
    pub(crate) run: Run,
    /// Whether it is refused when the memory is full.
    pub(crate) needs_room: bool,
    is_unlogged: bool,
}

impl Command {
    /// Whether it may change something, and so must go through the log.
    pub fn writes(&self) -> bool {
        matches!(self.run, Run::Write(_))
    }

    /// Whether its reply depends on its words alone.
    pub(crate) fn is_constant(&self) -> bool {
        constant::COMMANDS.iter().any(|command| command.name == self.name)
    }

    /// Whether servers never propose the command itself.
    pub(crate) fn is_unlogged(&self) -> bool {
        self.is_unlogged
    }

    pub(crate) fn is_publish(&self) -> bool {
        self.name == "publish"
    }

    /// Whether it is told which keys it has, and may have none.
    pub(crate) fn may_lack_keys(&self) -> bool {
        self.keys == COUNTED
    }

    /// The keys among its words, the first of which is its name.
    pub fn keys_of<'a>(&self, words: &[&'a [u8]]) -> Vec<&'a [u8]> {
        self.places_of(words).map(|at| words[at]).collect()
    }

    /// Where the keys stand among so many words.
    pub(crate) fn places_of(&self, words: &[&[u8]]) -> impl Iterator<Item = usize> + use<> {
        let Keys { first, last, step } = self.keys;
        let counted =
            || words.get(first - 1).and_then(|count| number::whole(count)).map_or(0, |count| count.max(0) as usize);
        let end = match last {
            _ if first == 0 => 0,
            0 => first.saturating_add(counted()),
            _ if last < 0 => words.len().saturating_add_signed(last) + 1,
            _ => last as usize + 1,
        };
        let end = end.min(words.len());
        (first..end).step_by(step.max(1))
    }

    /// The command that these words ask for in the log, if there are as many as it needs.
    pub(crate) fn of(words: &[&[u8]]) -> Result<&'static Self, Error> {
        Self::found_by(find, words)
    }

    /// Like [`of`](Self::of), for the words of a client or a script.
    pub(crate) fn for_client(words: &[&[u8]]) -> Result<&'static Self, Error> {
        Self::found_by(find_for_client, words)
    }

    fn found_by(find: fn(&[u8]) -> Option<&'static Self>, words: &[&[u8]]) -> Result<&'static Self, Error> {
        let command = words.first().and_then(|name| find(name)).ok_or_else(|| unknown(words))?;
        command.check(words.len()).map(|()| command)
    }

    /// Executes it. If the store is full, it has no effect if it needs room.
    pub(crate) fn execute(&self, store: &mut Store, args: Args<'_, '_>) -> Answer {
        match self.run {
            Run::Write(_) if self.needs_room && store.is_full => Err(Error::OUT_OF_MEMORY),
            Run::Write(run) => run(store, args),
            Run::Read(run) => run(store, args),
            Run::ReadAt(run) => run(store, store.now_ms(), args),
        }
    }

    fn check(&self, words: usize) -> Result<(), Error> {
        let fits = if self.arity < 0 { words >= self.arity.unsigned_abs() } else { words == self.arity.unsigned_abs() };
        if fits { Ok(()) } else { Err(Error::arguments(self.name)) }
    }
}

const fn read(name: &'static str, arity: isize, keys: Keys, run: fn(&Store, Args<'_, '_>) -> Answer) -> Command {
    Command { name, arity, keys, run: Run::Read(run), needs_room: false, is_unlogged: false }
}

const fn read_at(name: &'static str, run: fn(&Store, u64, Args<'_, '_>) -> Answer) -> Command {
    Command { name, arity: 2, keys: ONE, run: Run::ReadAt(run), needs_room: false, is_unlogged: false }
}

const fn write(name: &'static str, arity: isize, keys: Keys, run: fn(&mut Store, Args<'_, '_>) -> Answer) -> Command {
    Command { name, arity, keys, run: Run::Write(run), needs_room: true, is_unlogged: false }
}

/// A command that writes, and takes up no more room than before.
const fn free(name: &'static str, arity: isize, keys: Keys, run: fn(&mut Store, Args<'_, '_>) -> Answer) -> Command {
    Command { needs_room: false, ..write(name, arity, keys, run) }
}

const fn unlogged(command: Command) -> Command {
    Command { is_unlogged: true, ..command }
}

fn unknown(words: &[&[u8]]) -> Error {
    let text = |word: &&[u8]| format!("'{}'", String::from_utf8_lossy(&word[..word.len().min(128)]));
    let name = words.first().map_or_else(|| "''".into(), text);
    let args: String = words.iter().skip(1).take(8).map(|word| text(word) + " ").collect();
    Error(format!("ERR unknown command {name}, with args beginning with: {args}").into())
}

const TABLES: [&[Command]; 9] = [
    constant::COMMANDS,
    strings::COMMANDS,
    keys::COMMANDS,
    hashes::COMMANDS,
    lists::COMMANDS,
    sets::COMMANDS,
    sorted::COMMANDS,
    locks::COMMANDS,
    scripts::COMMANDS,
];

/// Commands that run only on a node's state or in a [sandbox](crate::script::sandbox), which records their effects as commands
/// of the log. For clients, they take the place of those with the same names.
const UNLOGGED: [&[Command]; 3] = [blocking::COMMANDS, sets::UNLOGGED, constant::UNLOGGED];

type ByName = FxHashMap<&'static [u8], &'static Command>;

fn by_name(tables: impl Iterator<Item = &'static [Command]>) -> ByName {
    tables.flatten().map(|command| (command.name.as_bytes(), command)).collect()
}

static OF_LOG: LazyLock<ByName> = LazyLock::new(|| by_name(TABLES.into_iter()));
static OF_CLIENTS: LazyLock<ByName> = LazyLock::new(|| by_name(TABLES.into_iter().chain(UNLOGGED)));

/// All commands for clients.
pub(crate) fn all() -> impl Iterator<Item = &'static Command> {
    OF_CLIENTS.values().copied()
}

/// Looks a name up, in letters of any size, in a table whose names have at most 16 bytes.
pub(crate) fn look_up<T: Copy>(table: &FxHashMap<&[u8], T>, name: &[u8]) -> Option<T> {
    let mut small = [0; 16];
    let small = small.get_mut(..name.len())?;
    small.copy_from_slice(name);
    small.make_ascii_lowercase();
    table.get(&*small).copied()
}

/// The command with this name, in letters of any size, that [`Machine`](crate::Machine) executes.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    look_up(&OF_LOG, name)
}

pub(crate) fn find_for_client(name: &[u8]) -> Option<&'static Command> {
    look_up(&OF_CLIENTS, name)
}

// ---- arguments ----

fn whole(text: &[u8]) -> Result<i64, Error> {
    number::whole(text).ok_or(Error::NO_WHOLE)
}

/// How many there shall be.
fn count(text: &[u8]) -> Result<usize, Error> {
    let count = whole(text).ok().and_then(|count| usize::try_from(count).ok());
    count.ok_or(Error::new("ERR value is out of range, must be positive"))
}

fn real(text: &[u8]) -> Result<f64, Error> {
    number::real(text).ok_or(Error::NO_REAL)
}

pub(crate) fn is(word: &[u8], option: &str) -> bool {
    word.eq_ignore_ascii_case(option.as_bytes())
}

/// The ranks from `first` to `last`, which count from the end if they are negative, in a list of this length.
fn span(first: i64, last: i64, len: usize) -> std::ops::Range<usize> {
    let len = len as i64;
    let from_start = |rank: i64| if rank < 0 { rank.saturating_add(len) } else { rank };
    let (first, end) = (from_start(first).max(0), from_start(last).saturating_add(1).min(len));
    if first < end { first as usize..end as usize } else { 0..0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_there_once_and_knows_its_keys() {
        let mut names: Vec<_> = TABLES.into_iter().flatten().map(|command| command.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        assert!(names.iter().all(|name| find(name.as_bytes()).is_some_and(|command| command.name == *name)));
        let words: [&[u8]; 5] = [b"mset", b"a", b"1", b"b", b"2"];
        assert_eq!(find(b"MSet").unwrap().keys_of(&words), [b"a", b"b"]);
        assert_eq!(find(b"del").unwrap().keys_of(&words[..3]), [&b"a"[..], b"1"]);
        assert_eq!(find(b"get").unwrap().keys_of(&words[..1]), [] as [&[u8]; 0]);
        assert_eq!(find(b"dbsize").unwrap().keys_of(&words), [] as [&[u8]; 0]);
        assert!(find(b"no").is_none());
    }

    #[test]
    fn spans_count_from_both_ends() {
        assert_eq!((span(0, -1, 5), span(-3, -2, 5), span(3, 100, 5)), (0..5, 2..4, 3..5));
        assert_eq!((span(3, 1, 5), span(i64::MIN, i64::MAX, 5), span(0, -1, 0)), (0..0, 0..5, 0..0));
    }
}

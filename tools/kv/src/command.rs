//! The command table: each command's name, arity, key positions and implementation.
//!
//! Names, arguments, replies and errors follow Redis. These implementations operate on a single group.
//!
//! The behavior of logged commands is a persistent format. It never changes, and no command is added, because replicas
//! of earlier releases must reach the same state. Newer commands are [unlogged](UNLOGGED).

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
pub(crate) mod options;
pub(crate) mod pattern;
mod ranges;
pub(crate) mod replay;
mod scripts;
mod sets;
mod sorted;
mod strings;

/// The size limit of a reply that can repeat the same value many times.
const REPLY_BYTES_MAX: usize = 256 << 20;

pub(crate) type Response = Result<Reply, Error>;
pub(crate) type Args<'a, 'b> = &'a [&'b [u8]];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    Read(fn(&Store, Args<'_, '_>) -> Response),
    Write(fn(&mut Store, Args<'_, '_>) -> Response),
}

/// The positions of a command's keys, as in the reply to `COMMAND`. The command's name is at position 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keys {
    /// The position of the first key; 0 if there is none.
    pub(crate) first: usize,
    /// The position of the last key: from the end if negative; 0 if the argument before `first` is the key count.
    pub(crate) last: isize,
    /// The distance between keys.
    pub(crate) step: usize,
}

const NONE: Keys = Keys { first: 0, last: 0, step: 0 };
const ONE: Keys = Keys { first: 1, last: 1, step: 1 };
const TWO: Keys = Keys { first: 1, last: 2, step: 1 };
const ALL: Keys = Keys { first: 1, last: -1, step: 1 };
const PAIRS: Keys = Keys { first: 1, last: -1, step: 2 };
/// The argument before the first key is the number of keys.
const COUNTED: Keys = Keys { first: 3, last: 0, step: 1 };

/// A Redis command that the store implements.
#[derive(Debug)]
pub(crate) struct Command {
    /// The name, in lowercase.
    pub(crate) name: &'static str,
    /// The number of arguments, including the name. If negative, the absolute value is the minimum.
    pub(crate) arity: isize,
    /// The positions of the keys.
    pub(crate) keys: Keys,
    pub(crate) run: Run,
    /// Whether the command is rejected at the memory limit.
    pub(crate) needs_memory: bool,
    is_unlogged: bool,
}

impl Command {
    /// Whether the command may modify the store, and so must go through the log.
    pub(crate) fn writes(&self) -> bool {
        matches!(self.run, Run::Write(_))
    }

    /// Whether the reply depends only on the arguments.
    pub(crate) fn is_constant(&self) -> bool {
        constant::COMMANDS.iter().any(|command| command.name == self.name)
    }

    /// Whether servers log only the command's effects, never the command itself.
    pub(crate) fn is_unlogged(&self) -> bool {
        self.is_unlogged
    }

    pub(crate) fn is_publish(&self) -> bool {
        self.name == "publish"
    }

    /// Whether an argument gives the number of keys, which may be 0, as for `EVAL`.
    pub(crate) fn may_lack_keys(&self) -> bool {
        self.keys == COUNTED
    }

    /// The keys in `argv`, which starts with the command's name.
    pub(crate) fn keys_of<'a>(&self, argv: &[&'a [u8]]) -> Vec<&'a [u8]> {
        self.key_indexes(argv).map(|at| argv[at]).collect()
    }

    /// The indexes of the keys in `argv`.
    pub(crate) fn key_indexes(&self, argv: &[&[u8]]) -> impl Iterator<Item = usize> + use<> {
        let Keys { first, last, step } = self.keys;
        let counted =
            || argv.get(first - 1).and_then(|count| number::integer(count)).map_or(0, |count| count.max(0) as usize);
        let end = match last {
            _ if first == 0 => 0,
            0 => first.saturating_add(counted()),
            _ if last < 0 => argv.len().saturating_add_signed(last) + 1,
            _ => last as usize + 1,
        };
        let end = end.min(argv.len());
        (first..end).step_by(step.max(1))
    }

    /// Looks up the command of a log entry, and checks its arity.
    pub(crate) fn of(argv: &[&[u8]]) -> Result<&'static Self, Error> {
        Self::found_by(find, argv)
    }

    /// Like [`of`](Self::of), for a command from a client or a script, which may be unlogged.
    pub(crate) fn for_client(argv: &[&[u8]]) -> Result<&'static Self, Error> {
        let command = Self::found_by(find_for_client, argv)?;
        Ok(if command.name == UNPAIRED_MSETNX.name && argv.len().is_multiple_of(2) {
            &UNPAIRED_MSETNX
        } else {
            command
        })
    }

    fn found_by(find: fn(&[u8]) -> Option<&'static Self>, argv: &[&[u8]]) -> Result<&'static Self, Error> {
        let command = argv.first().and_then(|name| find(name)).ok_or_else(|| unknown(argv))?;
        command.check(argv.len()).map(|()| command)
    }

    /// Executes the command. Fails with `OOM` if it needs memory and the store is full.
    pub(crate) fn execute(&self, store: &mut Store, args: Args<'_, '_>) -> Response {
        match self.run {
            Run::Write(_) if self.needs_memory && store.is_full => Err(Error::OUT_OF_MEMORY),
            Run::Write(run) => run(store, args),
            Run::Read(run) => run(store, args),
        }
    }

    fn check(&self, argc: usize) -> Result<(), Error> {
        let fits = if self.arity < 0 { argc >= self.arity.unsigned_abs() } else { argc == self.arity.unsigned_abs() };
        if fits { Ok(()) } else { Err(Error::arguments(self.name)) }
    }
}

const fn read(name: &'static str, arity: isize, keys: Keys, run: fn(&Store, Args<'_, '_>) -> Response) -> Command {
    Command { name, arity, keys, run: Run::Read(run), needs_memory: false, is_unlogged: false }
}

const fn write(name: &'static str, arity: isize, keys: Keys, run: fn(&mut Store, Args<'_, '_>) -> Response) -> Command {
    Command { name, arity, keys, run: Run::Write(run), needs_memory: true, is_unlogged: false }
}

/// A write command that is allowed at the memory limit.
const fn free(name: &'static str, arity: isize, keys: Keys, run: fn(&mut Store, Args<'_, '_>) -> Response) -> Command {
    Command { needs_memory: false, ..write(name, arity, keys, run) }
}

const fn unlogged(command: Command) -> Command {
    Command { is_unlogged: true, ..command }
}

fn unknown(argv: &[&[u8]]) -> Error {
    let text = |arg: &&[u8]| format!("'{}'", String::from_utf8_lossy(&arg[..arg.len().min(128)]));
    let name = argv.first().map_or_else(|| "''".into(), text);
    let args: String = argv.iter().skip(1).take(8).map(|arg| text(arg) + " ").collect();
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

/// Commands that are never logged. They read a node's state or run in a [sandbox](crate::script::sandbox), which
/// records their effects as logged commands. For clients, they override logged commands of the same name.
const UNLOGGED: [&[Command]; 3] = [blocking::COMMANDS, sets::UNLOGGED, constant::UNLOGGED];

/// `MSETNX` whose last key has no value. The logged command replies 0 if a key exists, and logged scripts depend on that.
/// As in Redis, it fails when it is executed, and so does not abort a transaction.
static UNPAIRED_MSETNX: Command = unlogged(free("msetnx", -3, ONE, |_, _| Err(Error::arguments("msetnx"))));

type ByName = FxHashMap<&'static [u8], &'static Command>;

fn by_name(tables: impl Iterator<Item = &'static [Command]>) -> ByName {
    tables.flatten().map(|command| (command.name.as_bytes(), command)).collect()
}

static OF_LOG: LazyLock<ByName> = LazyLock::new(|| by_name(TABLES.into_iter()));
static OF_CLIENTS: LazyLock<ByName> = LazyLock::new(|| by_name(TABLES.into_iter().chain(UNLOGGED)));

pub(crate) fn all() -> impl Iterator<Item = &'static Command> {
    OF_CLIENTS.values().copied()
}

/// Case-insensitive lookup in a table of lowercase names of at most 16 bytes.
pub(crate) fn look_up<T: Copy>(table: &FxHashMap<&[u8], T>, name: &[u8]) -> Option<T> {
    let mut small = [0; 16];
    let small = small.get_mut(..name.len())?;
    small.copy_from_slice(name);
    small.make_ascii_lowercase();
    table.get(&*small).copied()
}

/// Looks up a command that [`Machine`](crate::Machine) executes, by its case-insensitive name.
pub(crate) fn find(name: &[u8]) -> Option<&'static Command> {
    look_up(&OF_LOG, name)
}

pub(crate) fn find_for_client(name: &[u8]) -> Option<&'static Command> {
    look_up(&OF_CLIENTS, name)
}

fn integer(text: &[u8]) -> Result<i64, Error> {
    number::integer(text).ok_or(Error::NOT_INTEGER)
}

/// Parses a non-negative count.
fn count(text: &[u8]) -> Result<usize, Error> {
    let count = integer(text).ok().and_then(|count| usize::try_from(count).ok());
    count.ok_or(Error::new("ERR value is out of range, must be positive"))
}

fn float(text: &[u8]) -> Result<f64, Error> {
    number::float(text).ok_or(Error::NOT_FLOAT)
}

pub(crate) fn is(arg: &[u8], option: &str) -> bool {
    arg.eq_ignore_ascii_case(option.as_bytes())
}

/// Converts inclusive indexes, which count from the end if negative, to a range within `0..len`.
fn span(first: i64, last: i64, len: usize) -> std::ops::Range<usize> {
    let len = len as i64;
    let from_start = |rank: i64| if rank < 0 { rank.saturating_add(len) } else { rank };
    let first = from_start(first).max(0);
    let end = from_start(last).saturating_add(1).min(len);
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
        let argv: [&[u8]; 5] = [b"mset", b"a", b"1", b"b", b"2"];
        assert_eq!(find(b"MSet").unwrap().keys_of(&argv), [b"a", b"b"]);
        assert_eq!(find(b"del").unwrap().keys_of(&argv[..3]), [&b"a"[..], b"1"]);
        assert_eq!(find(b"get").unwrap().keys_of(&argv[..1]), [] as [&[u8]; 0]);
        assert_eq!(find(b"dbsize").unwrap().keys_of(&argv), [] as [&[u8]; 0]);
        assert!(find(b"no").is_none());
    }

    #[test]
    fn spans_count_from_both_ends() {
        assert_eq!((span(0, -1, 5), span(-3, -2, 5), span(3, 100, 5)), (0..5, 2..4, 3..5));
        assert_eq!((span(3, 1, 5), span(i64::MIN, i64::MAX, 5), span(0, -1, 0)), (0..0, 0..5, 0..0));
    }
}

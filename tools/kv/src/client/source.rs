//! Reads the keys of a Redis server for a [copy](super::copy()), and finds those that the store cannot hold.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use redis::{Cmd, FromRedisValue, Value};

use super::endpoint::Link;
use super::loader::{Loader, MARKER};
use super::{Endpoint, Error};
use crate::command::options::TIME_MAX;
use crate::machine::dump::Piece;
use crate::resp::request::{ARG_BYTES_MAX, BYTES_MAX};
use crate::resp::strings::Strings;
use crate::server::builtin::FORWARD;
use crate::store::value::Type;

const KEYS_AT_ONCE: usize = 256;
/// The elements in a collection's first page, and at most in the later ones, when their size is known.
const FIRST_ELEMENTS: usize = 16;
const ELEMENTS_MAX: usize = 512;
/// The intended size of the replies in one round trip, which the source must buffer.
const ROUND_BYTES: usize = 4 << 20;
/// Room for a command's name and for the lengths of its arguments.
const COMMAND_OVERHEAD: usize = 64;
/// The replies of `PEXPIRETIME`, `PTTL` and `HPTTL` that are no times.
const NO_DEADLINE: i64 = -1;
const MISSING: i64 = -2;

/// A key that the store cannot hold.
pub(super) struct Unsupported {
    pub(super) name: Vec<u8>,
    /// The type, and the reason if the store has that type.
    pub(super) kind: String,
}

/// The outcome of reading some keys. Keys that no longer exist are not counted.
#[derive(Default)]
pub(super) struct Read {
    pub(super) complete: u64,
    pub(super) unsupported: Vec<Unsupported>,
}

/// A key that is being read, one page at a time.
struct Key {
    name: Vec<u8>,
    kind: Type,
    deadline_ms: Option<u64>,
    /// The next page's start, number of elements, and estimated size. After the last page, the start is 0.
    cursor: u64,
    count: usize,
    bytes: usize,
    /// The current page as [`Piece::args`], and the number of elements before it.
    page: Strings,
    offset: u64,
    /// Why the store cannot hold the key.
    obstacle: Option<String>,
}

fn on_key(command: &str, key: &[u8]) -> Cmd {
    redis::cmd(command).arg(key).take()
}

fn bytes_of(args: &[Vec<u8>]) -> usize {
    args.iter().map(Vec::len).sum()
}

/// Whether one command can write an element whose arguments have these lengths.
fn fits(key: &[u8], lengths: impl Iterator<Item = usize> + Clone) -> bool {
    let mut lengths = lengths.chain([key.len()]);
    lengths.clone().sum::<usize>() + COMMAND_OVERHEAD <= BYTES_MAX && lengths.all(|len| len <= ARG_BYTES_MAX)
}

impl Key {
    fn elements(&self) -> std::slice::Chunks<'_, Vec<u8>> {
        self.page.chunks(if matches!(self.kind, Type::Hash | Type::Sorted) { 2 } else { 1 })
    }

    fn next_page(&self) -> Cmd {
        let mut command = on_key(["get", "hscan", "lrange", "sscan", "zscan"][self.kind as usize], &self.name);
        match self.kind {
            Type::Text => &mut command,
            Type::List => command.arg(self.cursor).arg(self.cursor + self.count as u64 - 1),
            _ => command.arg(self.cursor).arg("count").arg(self.count),
        }
        .take()
    }

    /// Takes the reply to [`next_page`](Self::next_page). A scan may return any number of elements, also none.
    fn set_page(&mut self, link: &Link, reply: Value) -> Result<(), Error> {
        match self.kind {
            Type::Text => {
                self.page = Vec::from_iter(link.parse::<Option<Vec<u8>>>(reply)?);
                self.cursor = 0;
            }
            Type::List => {
                self.page = link.parse(reply)?;
                self.cursor = if self.page.len() < self.count { 0 } else { self.cursor + self.count as u64 };
            }
            _ => {
                let (cursor, page) = link.parse(reply)?;
                self.cursor = cursor;
                self.page = page;
            }
        }
        if self.kind == Type::Sorted {
            // `ZSCAN` puts the member first, but `ZADD` takes the score first.
            for pair in self.page.chunks_mut(2) {
                pair.reverse();
            }
        }
        let element_bytes = 1 + bytes_of(&self.page) / self.elements().len().max(1);
        self.count = (ROUND_BYTES / element_bytes).clamp(1, ELEMENTS_MAX);
        self.bytes = self.count * element_bytes;
        if !self.elements().all(|element| fits(&self.name, element.iter().map(Vec::len))) {
            self.obstacle = Some(format!("with an element above {} MiB", ARG_BYTES_MAX >> 20));
        }
        Ok(())
    }

    /// Splits the page into pieces that each fit into a command.
    fn pieces(&self) -> Vec<Piece<'_>> {
        let mut pieces = Vec::<Piece<'_>>::new();
        let mut count = 0;
        let mut bytes = 0;
        for (element, offset) in self.elements().zip(self.offset..) {
            let args = element.iter().map(Vec::as_slice);
            if let Some(piece) = pieces.last_mut()
                && Piece::has_room(count, bytes, bytes_of(element))
            {
                piece.args.extend(args);
            } else {
                let Self { kind, deadline_ms, .. } = *self;
                pieces.push(Piece { key: &self.name, kind, deadline_ms, offset, is_last: false, args: args.collect() });
                count = 0;
                bytes = 0;
            }
            count += 1;
            bytes += bytes_of(element);
        }
        pieces
    }
}

/// A server that holds keys of the source.
pub(super) struct Source {
    link: Link,
    /// Before 7.0, Redis reports only a key's remaining TTL.
    has_deadlines: bool,
    /// Hash fields can expire since Redis 7.4. Unknown until the first hash.
    has_field_ttls: Option<bool>,
}

impl Source {
    fn new(mut link: Link) -> Self {
        Self { has_deadlines: link.knows("pexpiretime").unwrap_or(false), has_field_ttls: None, link }
    }

    /// Connects to the source itself, or to its cluster's primaries.
    pub(super) fn primaries(source: &Endpoint) -> Result<Vec<Self>, Error> {
        let mut link = source.connect()?;
        if !link.query::<String>(redis::cmd("info").arg("cluster"))?.contains("cluster_enabled:1") {
            return Ok(vec![Self::new(link)]);
        }
        // A Synod node scans only the groups it leads, and leadership can move at any time. So scan all through one node.
        if link.knows(FORWARD).unwrap_or(false) {
            return Ok(vec![Self::new(source.connect_to_store()?)]);
        }
        let mut ids = BTreeMap::new();
        for range in link.query::<Vec<Vec<Value>>>(redis::cmd("cluster").arg("slots"))? {
            let mut primary = link.parse::<Vec<Value>>(range.into_iter().nth(2).unwrap_or(Value::Nil))?.into_iter();
            let mut next = || primary.next().unwrap_or(Value::Nil);
            let host: Option<String> = link.parse(next())?;
            let port: u16 = link.parse(next())?;
            let id: Option<String> = link.parse(next())?;
            // No host means the one that was asked. "?" is a missing host name: the metadata then has the IP address.
            let host = match host.as_deref() {
                Some("") => None,
                Some("?") => link.parse::<BTreeMap<String, String>>(next())?.remove("ip").or(host),
                _ => host,
            };
            ids.insert((host, port), id);
        }
        // The address that a sole primary announces may be unreachable from here, as behind a container's port mapping.
        let own: Option<String> = link.query(redis::cmd("cluster").arg("myid")).ok();
        if ids.len() <= 1 && ids.values().all(|id| id.is_none() || own.is_none() || *id == own) {
            return Ok(vec![Self::new(link)]);
        }
        ids.into_keys().map(|(host, port)| source.at(host, port).connect().map(Self::new)).collect()
    }

    /// The number of keys in the server's other databases.
    pub(super) fn keys_outside(&mut self, database: i64) -> Result<u64, Error> {
        let info: String = self.link.query(redis::cmd("info").arg("keyspace"))?;
        let own = format!("db{database}");
        let others = info.lines().filter_map(|line| line.split_once(":keys=")).filter(|(name, _)| *name != own);
        Ok(others.filter_map(|(_, counts)| counts.split(',').next()?.parse::<u64>().ok()).sum())
    }

    /// Passes the names of all keys to `on_names`, in batches. A name may be in several batches, but only once in each.
    pub(super) fn scan(
        &mut self,
        mut on_names: impl FnMut(&mut Self, BTreeSet<Vec<u8>>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut cursor = 0_u64;
        loop {
            let (next, names): (u64, Strings) =
                self.link.query(redis::cmd("scan").arg(cursor).arg("count").arg(KEYS_AT_ONCE))?;
            on_names(self, names.into_iter().filter(|name| name != MARKER).collect())?;
            if next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Reads keys into `loader`, or only checks them. A key may turn out to be unsupported after its first pieces.
    pub(super) fn read(&mut self, names: BTreeSet<Vec<u8>>, mut loader: Option<&mut Loader>) -> Result<Read, Error> {
        let mut read = Read::default();
        let mut keys = self.describe(names, &mut read.unsupported)?;
        if loader.is_none() {
            // The length of a string is enough to check it.
            read.complete = keys.iter().filter(|key| key.kind == Type::Text).count() as u64;
            keys.retain(|key| key.kind != Type::Text);
        }
        while !keys.is_empty() {
            let mut round = Vec::new();
            let mut bytes = 0;
            while bytes < ROUND_BYTES
                && let Some(key) = keys.pop_front()
            {
                bytes += key.bytes;
                round.push(key);
            }
            for (reply, key) in self.pipeline(round.iter().map(Key::next_page))?.into_iter().zip(&mut round) {
                key.set_page(&self.link, reply)?;
            }
            self.check_fields(&mut round)?;
            if let Some(loader) = &mut loader {
                loader
                    .load(&Vec::from_iter(round.iter().filter(|key| key.obstacle.is_none()).flat_map(Key::pieces)))?;
            }
            for key in round {
                let offset = key.offset + key.elements().len() as u64;
                match key.obstacle {
                    Some(why) => read
                        .unsupported
                        .push(Unsupported { name: key.name, kind: format!("{} {why}", key.kind.name()) }),
                    None if key.cursor == 0 => {
                        if offset > 0 {
                            read.complete += 1;
                        }
                    }
                    None => keys.push_back(Key { page: Strings::new(), offset, ..key }),
                }
            }
        }
        Ok(read)
    }

    fn pipeline<T: FromRedisValue>(&mut self, commands: impl Iterator<Item = Cmd>) -> Result<Vec<T>, Error> {
        let mut all = redis::pipe();
        for command in commands {
            all.add_command(command);
        }
        self.link.query_all(all)?.into_iter().map(|reply| self.link.parse(reply)).collect()
    }

    /// Reads the keys' types and deadlines, and the lengths of strings.
    fn describe(
        &mut self,
        names: BTreeSet<Vec<u8>>,
        unsupported: &mut Vec<Unsupported>,
    ) -> Result<VecDeque<Key>, Error> {
        let kinds: Vec<String> = self.pipeline(names.iter().map(|name| on_key("type", name)))?;
        let strings = names.iter().zip(&kinds).filter(|(_, kind)| *kind == Type::Text.name());
        let mut lengths = self.pipeline::<usize>(strings.map(|(name, _)| on_key("strlen", name)))?.into_iter();
        let (command, (seconds, micros)): (_, (u64, u64)) = match self.has_deadlines {
            true => ("pexpiretime", (0, 0)),
            false => ("pttl", self.link.query(&redis::cmd("time"))?),
        };
        let times: Vec<i64> = self.pipeline(names.iter().map(|name| on_key(command, name)))?;
        let mut keys = VecDeque::new();
        let now_ms = seconds * 1000 + micros / 1000;
        for ((name, kind), time) in names.into_iter().zip(kinds).zip(times) {
            let bytes = if kind == Type::Text.name() { lengths.next().unwrap_or(0) } else { 0 };
            match Type::ALL.into_iter().find(|known| known.name() == kind) {
                _ if kind == "none" || time == MISSING => {}
                None => unsupported.push(Unsupported { name, kind }),
                Some(_) if !fits(&name, [bytes].into_iter()) => {
                    unsupported.push(Unsupported { name, kind: format!("{kind} above {} MiB", ARG_BYTES_MAX >> 20) });
                }
                Some(kind) => keys.push_back(Key {
                    name,
                    kind,
                    // Redis accepts later deadlines than the store, and programs use them for "never".
                    deadline_ms: u64::try_from(time).ok().map(|ms| (ms + now_ms).min(TIME_MAX as u64)),
                    cursor: 0,
                    count: FIRST_ELEMENTS,
                    bytes,
                    page: Strings::new(),
                    offset: 0,
                    obstacle: None,
                }),
            }
        }
        Ok(keys)
    }

    /// Finds hashes with expiring fields, and removes the fields that have expired since their page was read.
    fn check_fields(&mut self, keys: &mut [Key]) -> Result<(), Error> {
        let hashes: Vec<&mut Key> =
            keys.iter_mut().filter(|key| key.kind == Type::Hash && !key.page.is_empty()).collect();
        let command = |key: &Key| {
            let fields = Vec::from_iter(key.page.iter().step_by(2));
            on_key("hpttl", &key.name).arg("fields").arg(fields.len()).arg(fields).take()
        };
        if self.has_field_ttls.is_none()
            && let Some(first) = hashes.first()
        {
            // Not with `COMMAND INFO`, which a user that may only read is denied.
            self.has_field_ttls = Some(self.link.query_if_known::<Vec<i64>>(&command(first))?.is_some());
        }
        if self.has_field_ttls != Some(true) {
            return Ok(());
        }
        for (ttls, key) in self.pipeline::<Vec<i64>>(hashes.iter().map(|key| command(key)))?.into_iter().zip(hashes) {
            if ttls.iter().any(|ttl| *ttl >= 0) {
                key.obstacle = Some("with expiring fields".into());
            }
            let mut of_args = ttls.into_iter().flat_map(|ttl| [ttl; 2]);
            key.page.retain(|_| of_args.next() == Some(NO_DEADLINE));
        }
        Ok(())
    }
}

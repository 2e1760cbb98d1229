//! Imports the keys of a running Redis or Redis Cluster.

use std::collections::{BTreeMap, BTreeSet};

use redis::{Cmd, Value};

use super::endpoint::Link;
use super::loader::{Loader, MARKER};
use super::{Endpoint, Error, Progress};
use crate::machine::dump::Piece;
use crate::resp::request::ARG_BYTES_MAX;
use crate::resp::strings::{Strings, slices};
use crate::server::builtin::FORWARD;
use crate::store::value::Type;

/// The batch sizes for reading keys, and for reading one key's elements.
const KEYS_AT_ONCE: usize = 256;
const ELEMENTS_AT_ONCE: u64 = 512;

/// Options for [`copy`]. May gain fields: construct it with `..CopyOptions::default()`.
#[derive(Clone, Debug, Default)]
pub struct CopyOptions {
    /// Skips keys of an unsupported type or size, instead of failing the copy.
    pub skip_unsupported: bool,
}

struct Key {
    name: Vec<u8>,
    /// The key's type, or a description if the store does not support the key.
    kind: Result<Type, String>,
}

/// Connects to the servers that hold the source's keys: the source itself, or its cluster's primaries.
fn primaries(source: &Endpoint) -> Result<Vec<Link>, Error> {
    let mut link = source.connect()?;
    if !link.query::<String>(redis::cmd("info").arg("cluster"))?.contains("cluster_enabled:1") {
        return Ok(vec![link]);
    }
    // A Synod node scans only the groups it leads, and leadership can move at any time. So scan all through one node.
    if link.knows(FORWARD).unwrap_or(false) {
        return Ok(vec![source.connect_to_store()?]);
    }
    let mut addresses = BTreeSet::new();
    for range in link.query::<Vec<Vec<Value>>>(redis::cmd("cluster").arg("slots"))? {
        let mut primary = link.parse::<Vec<Value>>(range.into_iter().nth(2).unwrap_or(Value::Nil))?.into_iter();
        let mut next = || primary.next().unwrap_or(Value::Nil);
        addresses.insert((link.parse::<String>(next())?, link.parse::<u16>(next())?));
    }
    if addresses.len() <= 1 {
        return Ok(vec![link]);
    }
    addresses.into_iter().map(|(host, port)| source.at(host, port).connect()).collect()
}

/// The number of keys in the server's other databases.
fn keys_in_other_databases(link: &mut Link, database: i64) -> Result<u64, Error> {
    let (info, own): (String, _) = (link.query(redis::cmd("info").arg("keyspace"))?, format!("db{database}"));
    let others = info.lines().filter_map(|line| line.split_once(":keys=")).filter(|(name, _)| *name != own);
    Ok(others.filter_map(|(_, counts)| counts.split(',').next()?.parse::<u64>().ok()).sum())
}

fn pipeline(link: &mut Link, commands: impl Iterator<Item = Cmd>) -> Result<Vec<Value>, Error> {
    let mut all = redis::pipe();
    commands.for_each(|command| _ = all.add_command(command));
    link.query_all(all)
}

fn on_key(command: &str, key: &[u8]) -> Cmd {
    redis::cmd(command).arg(key).take()
}

/// Scans all keys of a server, and passes them to `on_keys` in batches.
fn scan(link: &mut Link, mut on_keys: impl FnMut(&mut Link, Vec<Key>) -> Result<(), Error>) -> Result<(), Error> {
    let mut cursor = Some(0_u64);
    while let Some(from) = cursor {
        let (next, names): (u64, Strings) = link.query(redis::cmd("scan").arg(from).arg("count").arg(KEYS_AT_ONCE))?;
        let mut keys = Vec::new();
        for (kind, name) in pipeline(link, names.iter().map(|name| on_key("type", name)))?.into_iter().zip(names) {
            let kind: String = link.parse(kind)?;
            if kind != "none" && name != MARKER {
                keys.push(Key { name, kind: Type::ALL.into_iter().find(|known| known.name() == kind).ok_or(kind) });
            }
        }
        let strings: Vec<&mut Key> = keys.iter_mut().filter(|key| key.kind == Ok(Type::Text)).collect();
        for (len, key) in
            pipeline(link, strings.iter().map(|key| on_key("strlen", &key.name)))?.into_iter().zip(strings)
        {
            if link.parse::<usize>(len)? > ARG_BYTES_MAX {
                key.kind = Err(format!("string above {} MiB", ARG_BYTES_MAX >> 20));
            }
        }
        on_keys(link, keys)?;
        cursor = Some(next).filter(|next| *next != 0);
    }
    Ok(())
}

/// The command that reads a key's elements, starting at `cursor`.
fn read(key: &[u8], kind: Type, cursor: u64) -> Cmd {
    let mut command = on_key(["get", "hscan", "lrange", "sscan", "zscan"][kind as usize], key);
    match kind {
        Type::Text => &mut command,
        Type::List => command.arg(cursor).arg(cursor + ELEMENTS_AT_ONCE - 1),
        _ => command.arg(cursor).arg("count").arg(ELEMENTS_AT_ONCE),
    }
    .take()
}

/// Parses the reply to [`read`]: the next cursor (0 at the end), and the elements for a [`Piece`].
fn elements(link: &Link, kind: Type, cursor: u64, reply: Value) -> Result<(u64, Strings), Error> {
    let (next, mut args): (u64, Strings) = match kind {
        Type::Text => (0, Vec::from_iter(link.parse::<Option<Vec<u8>>>(reply)?)),
        Type::List => {
            let items: Strings = link.parse(reply)?;
            (if (items.len() as u64) < ELEMENTS_AT_ONCE { 0 } else { cursor + ELEMENTS_AT_ONCE }, items)
        }
        _ => link.parse(reply)?,
    };
    if kind == Type::Sorted {
        args.chunks_mut(2).for_each(<[_]>::reverse);
    }
    Ok((next, args))
}

fn transfer(link: &mut Link, loader: &mut Loader, keys: &[(&[u8], Type)], has_deadlines: bool) -> Result<(), Error> {
    // Before 7.0, Redis reports only the remaining TTL, not the deadline.
    let (seconds, micros): (u64, u64) = if has_deadlines { (0, 0) } else { link.query(&redis::cmd("time"))? };
    let deadline_command = if has_deadlines { "pexpiretime" } else { "pttl" };
    let deadlines = pipeline(link, keys.iter().map(|(key, _)| on_key(deadline_command, key)))?;
    let firsts = pipeline(link, keys.iter().map(|(key, kind)| read(key, *kind, 0)))?;
    let mut small = Vec::new();
    for ((&(key, kind), deadline), first) in keys.iter().zip(deadlines).zip(firsts) {
        let deadline_ms =
            u64::try_from(link.parse::<i64>(deadline)?).ok().map(|ms| ms + seconds * 1000 + micros / 1000);
        let (mut cursor, mut args) = elements(link, kind, 0, first)?;
        let mut piece = Piece { key, kind, deadline_ms, offset: 0, is_last: false, args: Default::default() };
        while cursor != 0 {
            let reply = link.query(&read(key, kind, cursor))?;
            let (next, more) = elements(link, kind, cursor, reply)?;
            // Write a piece only once it is known not to be the last.
            if !more.is_empty() && !args.is_empty() {
                loader.load(&[Piece { args: slices(&args), ..piece.clone() }])?;
                piece.offset += std::mem::take(&mut args).len() as u64;
            }
            args.extend(more);
            cursor = next;
        }
        small.extend((!args.is_empty()).then_some((piece, args)));
    }
    let last = small.iter().map(|(piece, args)| Piece { is_last: true, args: slices(args), ..piece.clone() });
    loader.load(&last.collect::<Vec<_>>())
}

/// Copies all keys of a running Redis, with their types and deadlines, into an empty store. The source is only read.
/// Keys that change during the copy may be missed or inconsistent, so stop the writers first.
///
/// After an interruption, the same call copies everything again.
///
/// # Errors
/// If the store has other keys, the source has unsupported keys, or either server fails.
pub fn copy(
    source: &Endpoint,
    store: &Endpoint,
    options: &CopyOptions,
    on_progress: &mut dyn FnMut(Progress),
) -> Result<Progress, Error> {
    let database = source.info().redis_settings().db();
    let mut loader = Loader::connect(store, format!("{source}/{database}"))?;
    let (mut links, mut progress) = (primaries(source)?, Progress { is_checking: true, ..Progress::default() });
    // By type: the number of keys, and an example.
    let mut unsupported = BTreeMap::<String, (u64, Vec<u8>)>::new();
    for link in &mut links {
        scan(link, |_, keys| {
            progress.keys += keys.len() as u64;
            for Key { name, kind } in keys {
                kind.err().into_iter().for_each(|kind| unsupported.entry(kind).or_insert((0, name.clone())).0 += 1);
            }
            on_progress(progress);
            Ok(())
        })?;
    }
    if !unsupported.is_empty() && !options.skip_unsupported {
        let one = |(kind, (count, key)): (String, (u64, Vec<u8>))| {
            format!("{count} of type {kind}, such as \"{}\"", key.escape_ascii())
        };
        let keys = unsupported.into_iter().map(one).collect::<Vec<_>>().join("; ");
        return Err(Error::Unsupported { server: source.to_string(), keys });
    }
    loader.begin()?;
    progress = Progress { keys_total: progress.keys, ..Progress::default() };
    for link in &mut links {
        progress.in_other_databases += keys_in_other_databases(link, database)?;
        let has_deadlines = link.knows("pexpiretime").unwrap_or(false);
        scan(link, |link, keys| {
            let supported: Vec<_> =
                keys.iter().filter_map(|key| Some((&key.name[..], *key.kind.as_ref().ok()?))).collect();
            transfer(link, &mut loader, &supported, has_deadlines)?;
            progress.keys += supported.len() as u64;
            progress.skipped += (keys.len() - supported.len()) as u64;
            on_progress(progress);
            Ok(())
        })?;
    }
    loader.finish().map(|()| progress)
}

//! Commands for keys of any type.

use super::options::{Scan, Unit};
use super::{ALL, Args, Command, Error, NONE, ONE, Response, TWO, free, is, read};
use crate::command::pattern::is_match;
use crate::resp::reply::Reply;
use crate::store::Store;
use crate::store::keyspace::ItemRef;

pub(super) const COMMANDS: &[Command] = &[
    free("del", -2, ALL, delete),
    free("unlink", -2, ALL, delete),
    read("exists", -2, ALL, count),
    read("touch", -2, ALL, count),
    read("type", 2, ONE, |store, args| Ok(Reply::Word(store.item(args[0]).map_or("none", |item| item.kind.name())))),
    free("expire", -3, ONE, |store, args| expire(store, args, "ex", "expire")),
    free("pexpire", -3, ONE, |store, args| expire(store, args, "px", "pexpire")),
    free("expireat", -3, ONE, |store, args| expire(store, args, "exat", "expireat")),
    free("pexpireat", -3, ONE, |store, args| expire(store, args, "pxat", "pexpireat")),
    read("ttl", 2, ONE, |store, args| Ok(deadline(store, args[0], |ms| (ms - store.command_ms() + 500) / 1000))),
    read("pttl", 2, ONE, |store, args| Ok(deadline(store, args[0], |ms| ms - store.command_ms()))),
    read("expiretime", 2, ONE, |store, args| Ok(deadline(store, args[0], |ms| ms / 1000))),
    read("pexpiretime", 2, ONE, |store, args| Ok(deadline(store, args[0], |ms| ms))),
    free("persist", 2, ONE, |store, args| {
        let ends = store.item(args[0]).is_some_and(|item| item.deadline_ms.is_some());
        if ends {
            store.set_deadline(args[0], None);
        }
        Ok(Reply::is(ends))
    }),
    free("rename", 3, TWO, |store, args| {
        rename(store, args[0], args[1])?;
        Ok(Reply::OK)
    }),
    free("renamenx", 3, TWO, |store, args| {
        store.item(args[0]).ok_or(Error::NO_KEY)?;
        let is_new = store.item(args[1]).is_none();
        if is_new {
            rename(store, args[0], args[1])?;
        }
        Ok(Reply::is(is_new))
    }),
    read("scan", -2, NONE, scan),
    read("keys", 2, NONE, |store, args| {
        let found = store.keys_from(0).filter(|key| is_match(args[0], key));
        Ok(Reply::List(found.map(Reply::bytes).collect()))
    }),
    read("dbsize", 1, NONE, |store, _| Ok(Reply::count(store.live_len()))),
    read("randomkey", 1, NONE, |store, _| Ok(Reply::maybe(store.pick()))),
    free("flushdb", -1, NONE, flush),
    free("flushall", -1, NONE, flush),
];

fn delete(store: &mut Store, args: Args<'_, '_>) -> Response {
    Ok(Reply::count(args.iter().filter(|key| store.remove(key)).count()))
}

fn count(store: &Store, args: Args<'_, '_>) -> Response {
    Ok(Reply::count(args.iter().filter(|key| store.item(key).is_some()).count()))
}

/// The key's deadline, converted; -2 if the key does not exist, and -1 if it has no deadline.
fn deadline(store: &Store, key: &[u8], convert: impl Fn(u64) -> u64) -> Reply {
    let Some(item) = store.item(key) else { return Reply::Whole(-2) };
    Reply::Whole(item.deadline_ms.map_or(-1, |ms| convert(ms) as i64))
}

fn expire(store: &mut Store, args: Args<'_, '_>, unit: &str, command: &str) -> Response {
    let unit = Unit::named(unit.as_bytes()).expect("the unit is a valid constant");
    let until = unit.deadline(store, args[1], command)?;
    let [mut if_none, mut if_any, mut if_later, mut if_sooner] = [false; 4];
    for option in &args[2..] {
        match () {
            () if is(option, "nx") => if_none = true,
            () if is(option, "xx") => if_any = true,
            () if is(option, "gt") => if_later = true,
            () if is(option, "lt") => if_sooner = true,
            () => return Err(Error(format!("ERR Unsupported option {}", String::from_utf8_lossy(option)).into())),
        }
    }
    if if_none && (if_any || if_later || if_sooner) {
        return Err(Error::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if if_later && if_sooner {
        return Err(Error::new("ERR GT and LT options at the same time are not compatible"));
    }
    let Some(item) = store.item(args[0]) else { return Ok(Reply::Whole(0)) };
    // For `GT` and `LT`, no deadline counts as infinitely late.
    let old = item.deadline_ms.map(|old| old as i64);
    let is_refused = if_none && old.is_some()
        || if_any && old.is_none()
        || if_later && old.is_none_or(|old| until <= old)
        || if_sooner && old.is_some_and(|old| until >= old);
    if is_refused {
        return Ok(Reply::Whole(0));
    }
    if until <= store.now_ms() as i64 {
        store.remove(args[0]);
    } else {
        store.set_deadline(args[0], Some(until as u64));
    }
    Ok(Reply::Whole(1))
}

fn rename(store: &mut Store, from: &[u8], to: &[u8]) -> Result<(), Error> {
    if from == to && store.has_exact_versions {
        return store.item(from).map(drop).ok_or(Error::NO_KEY);
    }
    let item = store.item(from).map(ItemRef::to_item);
    store.remove(from);
    let item = item.ok_or(Error::NO_KEY)?;
    store.set(to, item.value, item.deadline_ms);
    Ok(())
}

fn scan(store: &Store, args: Args<'_, '_>) -> Response {
    let scan = Scan::read(args, true)?;
    let (next, found) = store.scan(scan.from, scan.count);
    let wanted = found.filter(|(key, item)| scan.wants(key) && scan.kind.is_none_or(|kind| is(kind, item.kind.name())));
    Ok(Scan::reply(next, wanted.map(|(key, _)| Reply::bytes(key)).collect()))
}

fn flush(store: &mut Store, args: Args<'_, '_>) -> Response {
    if !matches!(args, []) && !matches!(args, [how] if is(how, "async") || is(how, "sync")) {
        return Err(Error::SYNTAX);
    }
    store.clear();
    Ok(Reply::OK)
}

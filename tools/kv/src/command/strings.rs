//! String and counter commands.

use super::options::Unit;
use super::{
    ALL, Args, Command, Error, ONE, PAIRS, REPLY_BYTES_MAX, Response, float, free, integer, is, read, span, write,
};
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;

/// The maximum string size. A value must fit into one log entry.
const BYTES_MAX: usize = 32 << 20;

pub(super) const COMMANDS: &[Command] = &[
    read("get", 2, ONE, |store, args| text(store, args[0]).map(Reply::maybe)),
    write("set", -3, ONE, set),
    write("setnx", 3, ONE, |store, args| {
        let is_new = store.item(args[0]).is_none();
        if is_new {
            put(store, args[0], args[1], None);
        }
        Ok(Reply::is(is_new))
    }),
    write("setex", 4, ONE, |store, args| put_with_ttl(store, args, "ex", "setex")),
    write("psetex", 4, ONE, |store, args| put_with_ttl(store, args, "px", "psetex")),
    write("getset", 3, ONE, |store, args| {
        let old = text(store, args[0]).map(Reply::maybe)?;
        put(store, args[0], args[1], None);
        Ok(old)
    }),
    free("getdel", 2, ONE, |store, args| {
        let old = text(store, args[0]).map(Reply::maybe)?;
        store.remove(args[0]);
        Ok(old)
    }),
    free("getex", -2, ONE, getex),
    read("mget", -2, ALL, |store, args| {
        // The same key may be listed many times.
        let mut bytes = 0;
        let mut one = |key: &&[u8]| {
            let text = text(store, key).unwrap_or_default();
            bytes += text.map_or(0, |text| text.len());
            if bytes > REPLY_BYTES_MAX { Err(Error::LONG_REPLY) } else { Ok(Reply::maybe(text)) }
        };
        Ok(Reply::List(args.iter().map(&mut one).collect::<Result<_, _>>()?))
    }),
    write("mset", -3, PAIRS, |store, args| {
        put_all(store, args, "mset")?;
        Ok(Reply::OK)
    }),
    write("msetnx", -3, PAIRS, |store, args| {
        let are_new = args.chunks(2).all(|pair| store.item(pair[0]).is_none());
        if are_new {
            put_all(store, args, "msetnx")?;
        }
        Ok(Reply::is(are_new))
    }),
    write("append", 3, ONE, |store, args| {
        if text(store, args[0])?.map_or(0, <[u8]>::len) + args[1].len() > BYTES_MAX {
            return Err(Error::TOO_LONG);
        }
        store.edit(args[0], |text: &mut Vec<u8>| {
            text.extend_from_slice(args[1]);
            Reply::count(text.len())
        })
    }),
    read("strlen", 2, ONE, |store, args| Ok(Reply::count(text(store, args[0])?.map_or(0, <[u8]>::len)))),
    read("getrange", 4, ONE, range),
    read("substr", 4, ONE, range),
    write("setrange", 4, ONE, set_range),
    write("incr", 2, ONE, |store, args| add(store, args[0], 1)),
    write("decr", 2, ONE, |store, args| add(store, args[0], -1)),
    write("incrby", 3, ONE, |store, args| add(store, args[0], integer(args[1])?)),
    write("decrby", 3, ONE, |store, args| {
        let less = integer(args[1])?.checked_neg().ok_or(Error::new("ERR decrement would overflow"))?;
        add(store, args[0], less)
    }),
    write("incrbyfloat", 3, ONE, |store, args| {
        let sum = sum(text(store, args[0])?.unwrap_or(b"0"), args[1])?;
        store.edit(args[0], |text: &mut Vec<u8>| text.clone_from(&sum))?;
        Ok(Reply::Bytes(sum))
    }),
];

fn text<'a>(store: &'a Store, key: &[u8]) -> Result<Option<&'a [u8]>, Error> {
    store.text(key)
}

fn put(store: &mut Store, key: &[u8], value: &[u8], deadline_ms: Option<u64>) {
    store.set_text(key, value, deadline_ms);
}

fn put_with_ttl(store: &mut Store, args: Args<'_, '_>, unit: &str, command: &str) -> Response {
    let unit = Unit::named(unit.as_bytes()).expect("the unit is a valid constant");
    let deadline_ms = unit.positive_deadline(store, args[1], command)?;
    put(store, args[0], args[2], Some(deadline_ms));
    Ok(Reply::OK)
}

fn put_all(store: &mut Store, args: Args<'_, '_>, command: &str) -> Result<(), Error> {
    if !args.len().is_multiple_of(2) {
        return Err(Error::arguments(command));
    }
    for pair in args.chunks(2) {
        put(store, pair[0], pair[1], None);
    }
    Ok(())
}

fn set(store: &mut Store, args: Args<'_, '_>) -> Response {
    let key = args[0];
    let value = args[1];
    let mut if_there = None;
    let mut gets = false;
    let mut keeps = false;
    let mut until = None;
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        match Unit::named(option) {
            Some(unit) if until.is_none() && !keeps => {
                until = Some(unit.positive_deadline(store, options.next().ok_or(Error::SYNTAX)?, "set")?);
            }
            _ if is(option, "nx") && if_there != Some(true) => if_there = Some(false),
            _ if is(option, "xx") && if_there != Some(false) => if_there = Some(true),
            _ if is(option, "get") => gets = true,
            _ if is(option, "keepttl") && until.is_none() => keeps = true,
            _ => return Err(Error::SYNTAX),
        }
    }
    let old = if gets { text(store, key)?.map_or(Reply::Nothing, Reply::bytes) } else { Reply::OK };
    let item = if if_there.is_some() || keeps { store.item(key) } else { None };
    if if_there.is_some_and(|wanted| wanted != item.is_some()) {
        return Ok(if gets { old } else { Reply::Nothing });
    }
    let kept = if keeps { item.and_then(|item| item.deadline_ms) } else { None };
    put(store, key, value, until.or(kept));
    Ok(old)
}

fn getex(store: &mut Store, args: Args<'_, '_>) -> Response {
    let until = match args[1..] {
        [] => None,
        [option] if is(option, "persist") => Some(None),
        [unit, time] => {
            let unit = Unit::named(unit).ok_or(Error::SYNTAX)?;
            Some(Some(unit.positive_deadline(store, time, "getex")?))
        }
        _ => return Err(Error::SYNTAX),
    };
    let old = text(store, args[0]).map(Reply::maybe)?;
    if let Some(until) = until
        && old != Reply::Nothing
    {
        store.set_deadline(args[0], until);
    }
    Ok(old)
}

fn range(store: &Store, args: Args<'_, '_>) -> Response {
    let first = integer(args[1])?;
    let last = integer(args[2])?;
    let text = text(store, args[0])?.unwrap_or_default();
    // As in Redis, an end index before the start of the string is clamped to the first byte.
    let is_before = last < 0 && last.saturating_add(text.len() as i64) < 0 && !(first < 0 && first > last);
    Ok(Reply::bytes(&text[span(first, if is_before { 0 } else { last }, text.len())]))
}

fn set_range(store: &mut Store, args: Args<'_, '_>) -> Response {
    let at = usize::try_from(integer(args[1])?).map_err(|_| Error::new("ERR offset is out of range"))?;
    let len = text(store, args[0])?.map_or(0, <[u8]>::len);
    if args[2].is_empty() {
        return Ok(Reply::count(len));
    }
    let end = at.checked_add(args[2].len()).filter(|end| *end <= BYTES_MAX).ok_or(Error::TOO_LONG)?;
    store.edit(args[0], |text: &mut Vec<u8>| {
        text.resize(end.max(len), 0);
        text[at..end].copy_from_slice(args[2]);
        Reply::count(text.len())
    })
}

fn add(store: &mut Store, key: &[u8], more: i64) -> Response {
    let old = text(store, key)?.map_or(Ok(0), integer)?;
    let sum = old.checked_add(more).ok_or(Error::OVERFLOW)?;
    put(store, key, sum.to_string().as_bytes(), store.item(key).and_then(|item| item.deadline_ms));
    Ok(Reply::Whole(sum))
}

/// Adds two numbers given as text, and formats the sum without an exponent.
pub(super) fn sum(first: &[u8], second: &[u8]) -> Result<Vec<u8>, Error> {
    let sum = float(first)? + float(second)?;
    if !sum.is_finite() {
        return Err(Error::new("ERR increment would produce NaN or Infinity"));
    }
    // Use decimal arithmetic if possible, so that 0.1 + 0.2 is exactly 0.3.
    let exact =
        number::decimal(first).zip(number::decimal(second)).and_then(|(first, second)| first.checked_add(second));
    Ok(exact.map_or_else(|| format!("{sum}"), number::decimal_text).into_bytes())
}

//! List commands.

use std::borrow::Cow;

use super::{Args, Command, Error, ONE, Response, TWO, count, free, integer, is, read, span, write};
use crate::resp::reply::Reply;
use crate::store::Store;
use crate::store::list::List;

pub(super) const COMMANDS: &[Command] = &[
    write("lpush", -3, ONE, |store, args| push(store, args, true)),
    write("rpush", -3, ONE, |store, args| push(store, args, false)),
    write("lpushx", -3, ONE, |store, args| push_if_there(store, args, true)),
    write("rpushx", -3, ONE, |store, args| push_if_there(store, args, false)),
    free("lpop", -2, ONE, |store, args| pop(store, args, true, "lpop")),
    free("rpop", -2, ONE, |store, args| pop(store, args, false, "rpop")),
    read("llen", 2, ONE, |store, args| Ok(Reply::count(list(store, args[0])?.len()))),
    read("lrange", 4, ONE, |store, args| {
        let first = integer(args[1])?;
        let last = integer(args[2])?;
        let list = list(store, args[0])?;
        let items = list.range(span(first, last, list.len()));
        Ok(Reply::List(items.map(Reply::bytes).collect()))
    }),
    read("lindex", 3, ONE, |store, args| {
        let list = list(store, args[0])?;
        if list.len() == 0 {
            return Ok(Reply::Nothing);
        }
        let at = resolve_index(integer(args[1])?, list.len());
        Ok(Reply::maybe(at.map(|at| list.get(at))))
    }),
    write("lset", 4, ONE, |store, args| {
        let len = list(store, args[0])?.len();
        if len == 0 {
            return Err(Error::NO_KEY);
        }
        let at = resolve_index(integer(args[1])?, len).ok_or(Error::OUT_OF_RANGE)?;
        store.edit(args[0], |list: &mut List| list.set(at, args[2]))?;
        Ok(Reply::OK)
    }),
    write("linsert", 5, ONE, insert),
    free("lrem", 4, ONE, remove),
    free("ltrim", 4, ONE, |store, args| {
        let first = integer(args[1])?;
        let last = integer(args[2])?;
        store.edit(args[0], |list: &mut List| list.keep(span(first, last, list.len())))?;
        Ok(Reply::OK)
    }),
    write("lmove", 5, TWO, |store, args| {
        let from = at_front(args[2])?;
        let to = at_front(args[3])?;
        shift(store, args[0], args[1], from, to)
    }),
    write("rpoplpush", 3, TWO, |store, args| shift(store, args[0], args[1], false, true)),
];

fn list<'a>(store: &'a Store, key: &[u8]) -> Result<Cow<'a, List>, Error> {
    store.read(key)
}

/// Resolves an index, which counts from the end if negative. `None` if out of range.
fn resolve_index(rank: i64, len: usize) -> Option<usize> {
    let rank = if rank < 0 { rank.checked_add(len as i64)? } else { rank };
    usize::try_from(rank).ok().filter(|rank| *rank < len)
}

pub(super) fn at_front(side: &[u8]) -> Result<bool, Error> {
    match () {
        () if is(side, "left") => Ok(true),
        () if is(side, "right") => Ok(false),
        () => Err(Error::SYNTAX),
    }
}

fn push(store: &mut Store, args: Args<'_, '_>, at_front: bool) -> Response {
    store.edit(args[0], |list: &mut List| {
        for item in &args[1..] {
            list.push(item, at_front);
        }
        Reply::count(list.len())
    })
}

fn push_if_there(store: &mut Store, args: Args<'_, '_>, at_front: bool) -> Response {
    if list(store, args[0])?.len() == 0 { Ok(Reply::Whole(0)) } else { push(store, args, at_front) }
}

fn pop(store: &mut Store, args: Args<'_, '_>, at_front: bool, command: &str) -> Response {
    let count = match args[1..] {
        [] => None,
        [most] => Some(count(most)?),
        _ => return Err(Error::arguments(command)),
    };
    if list(store, args[0])?.len() == 0 {
        return Ok(if count.is_some() { Reply::NoList } else { Reply::Nothing });
    }
    let pop = |list: &mut List| match count {
        None => list.pop(1, at_front).pop().map_or(Reply::Nothing, Reply::Bytes),
        Some(count) => Reply::List(list.pop(count, at_front).into_iter().map(Reply::Bytes).collect()),
    };
    store.edit_if(args[0], pop, |_| count != Some(0))
}

fn insert(store: &mut Store, args: Args<'_, '_>) -> Response {
    let is_after = is(args[1], "after");
    let pivot = args[2];
    if !is_after && !is(args[1], "before") {
        return Err(Error::SYNTAX);
    }
    if list(store, args[0])?.len() == 0 {
        return Ok(Reply::Whole(0));
    }
    let Some(at) = list(store, args[0])?.iter().position(|item| item == pivot) else { return Ok(Reply::Whole(-1)) };
    store.edit(args[0], |list: &mut List| {
        list.insert(if is_after { at + 1 } else { at }, args[3]);
        Reply::count(list.len())
    })
}

fn remove(store: &mut Store, args: Args<'_, '_>) -> Response {
    let count = integer(args[1])?;
    let most = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
    let remove = |list: &mut List| {
        let matches = list.iter().enumerate().filter(|(_, item)| *item == args[2]).map(|(index, _)| index);
        let mut found: Vec<usize> =
            if count < 0 { matches.rev().take(most).collect() } else { matches.take(most).collect() };
        found.sort_unstable();
        for run in found.chunk_by(|index, next| index + 1 == *next).rev() {
            list.remove(run[0]..run[0] + run.len());
        }
        found.len()
    };
    store.edit_some(args[0], remove).map(Reply::count)
}

fn shift(store: &mut Store, from: &[u8], to: &[u8], from_front: bool, to_front: bool) -> Response {
    if list(store, from)?.len() == 0 {
        return Ok(Reply::Nothing);
    }
    list(store, to)?;
    let item = store.edit(from, |list: &mut List| list.pop(1, from_front).pop())?.expect("no list is empty");
    store.edit(to, |list: &mut List| list.push(&item, to_front))?;
    Ok(Reply::Bytes(item))
}

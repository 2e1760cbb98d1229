//! Set commands.

use std::borrow::Cow;
use std::collections::HashMap;

use super::options::Scan;
use super::{
    ALL, Args, Command, Error, ONE, REPLY_BYTES_MAX, Response, TWO, count, free, integer, read, unlogged, write,
};
use crate::resp::reply::Reply;
use crate::store::Store;
use crate::store::value::{Set, Value};

pub(super) const COMMANDS: &[Command] = &[
    write("sadd", -3, ONE, |store, args| {
        let add = |set: &mut Set| args[1..].iter().filter(|member| set.0.insert(member, b"")).count();
        store.edit_some(args[0], add).map(Reply::count)
    }),
    free("srem", -3, ONE, |store, args| {
        let remove = |set: &mut Set| args[1..].iter().filter(|member| set.0.remove(member)).count();
        store.edit_some(args[0], remove).map(Reply::count)
    }),
    read("sismember", 3, ONE, |store, args| Ok(Reply::is(has(&*set(store, args[0])?, args[1])))),
    read("smismember", -3, ONE, |store, args| {
        let set = set(store, args[0])?;
        Ok(Reply::List(args[1..].iter().map(|member| Reply::is(has(&set, member))).collect()))
    }),
    read("scard", 2, ONE, |store, args| Ok(Reply::count(set(store, args[0])?.0.len()))),
    read("smembers", 2, ONE, |store, args| set(store, args[0]).map(|set| all(&set))),
    free("spop", -2, ONE, |store, args| pop(store, args, Choice::ByCursor)),
    read("srandmember", -2, ONE, |store, args| pick(store, args, Choice::ByCursor)),
    free("smove", 4, TWO, |store, args| {
        if set(store, args[0])?.0.len() == 0 {
            return Ok(Reply::Whole(0));
        }
        set(store, args[1])?;
        if !has(&*set(store, args[0])?, args[2]) {
            return Ok(Reply::Whole(0));
        }
        if args[0] == args[1] && store.has_exact_versions {
            return Ok(Reply::Whole(1));
        }
        store.edit(args[0], |set: &mut Set| set.0.remove(args[2]))?;
        store.edit_if(args[1], |set: &mut Set| set.0.insert(args[2], b""), |is_new| *is_new)?;
        Ok(Reply::Whole(1))
    }),
    read("sunion", -2, ALL, |store, args| unite(store, args).map(|set| all(&set))),
    read("sinter", -2, ALL, |store, args| intersect(store, args).map(|set| all(&set))),
    read("sdiff", -2, ALL, |store, args| subtract(store, args).map(|set| all(&set))),
    write("sunionstore", -3, ALL, |store, args| store_result(store, args, unite)),
    write("sinterstore", -3, ALL, |store, args| store_result(store, args, intersect)),
    write("sdiffstore", -3, ALL, |store, args| store_result(store, args, subtract)),
    read("sscan", -3, ONE, |store, args| {
        let scan = Scan::read(&args[1..], false)?;
        let set = set(store, args[0])?;
        let (next, found) = set.0.scan(scan.from, scan.count);
        let wanted = found.into_iter().filter(|(member, _)| scan.wants(member));
        Ok(Scan::reply(next, wanted.map(|(member, _)| Reply::bytes(member)).collect()))
    }),
];

pub(super) const UNLOGGED: &[Command] = &[
    unlogged(free("spop", -2, ONE, |store, args| pop(store, args, Choice::Uniform))),
    unlogged(read("srandmember", -2, ONE, |store, args| pick(store, args, Choice::Uniform))),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Uniform,
    /// The first member after a random cursor, which is biased towards large gaps. Kept for replaying existing logs.
    ByCursor,
}

fn set<'a>(store: &'a Store, key: &[u8]) -> Result<Cow<'a, Set>, Error> {
    store.read(key)
}

fn sets<'a>(store: &'a Store, keys: Args<'_, '_>) -> Result<Vec<Cow<'a, Set>>, Error> {
    keys.iter().map(|key| set(store, key)).collect()
}

fn has(set: &Set, member: &[u8]) -> bool {
    set.0.get(member).is_some()
}

fn members(set: &Set) -> impl Iterator<Item = &[u8]> {
    set.0.iter().map(|(member, _)| member)
}

fn all(set: &Set) -> Reply {
    Reply::Set(members(set).map(Reply::bytes).collect())
}

fn collect<'a>(members: impl Iterator<Item = &'a [u8]>) -> Set {
    let mut set = Set::default();
    for member in members {
        _ = set.0.insert(member, b"");
    }
    set
}

fn cursor(store: &Store) -> u64 {
    store.next_random() & u64::from(u32::MAX)
}

fn any<'a>(store: &Store, Set(set): &'a Set, choice: Choice) -> Option<&'a [u8]> {
    (set.len() > 0).then(|| match choice {
        Choice::Uniform => set.name_at(store.random_below(set.len())),
        Choice::ByCursor => set.name_from(cursor(store)),
    })
}

fn pop(store: &mut Store, args: Args<'_, '_>, choice: Choice) -> Response {
    let count = match args[1..] {
        [] => None,
        [most] => Some(count(most)?),
        _ => return Err(Error::SYNTAX),
    };
    set(store, args[0])?;
    let mut popped = Vec::new();
    while popped.len() < count.unwrap_or(1) {
        let Some(member) = any(store, &*set(store, args[0])?, choice).map(<[u8]>::to_vec) else { break };
        store.edit(args[0], |set: &mut Set| set.0.remove(&member))?;
        popped.push(member);
    }
    Ok(match count {
        None => Reply::maybe(popped.pop()),
        Some(_) => Reply::Set(popped.into_iter().map(Reply::Bytes).collect()),
    })
}

/// The maximum number of members that `SRANDMEMBER` returns with repetition.
const PICKED_MAX: usize = 1 << 20;

fn pick(store: &Store, args: Args<'_, '_>, choice: Choice) -> Response {
    let set = set(store, args[0])?;
    let count = match args[1..] {
        [] => return Ok(Reply::maybe(any(store, &set, choice))),
        [count] => integer(count)?,
        _ => return Err(Error::SYNTAX),
    };
    let len = set.0.len();
    let most = count.unsigned_abs() as usize;
    if len == 0 {
        return Ok(Reply::List(Vec::new()));
    }
    if count < 0 {
        if most > PICKED_MAX {
            return Err(Error::new("ERR value is out of range"));
        }
        let mut bytes = 0;
        let mut one = |_| {
            let member = any(store, &set, choice).expect("the set is not empty");
            bytes += member.len();
            if bytes > REPLY_BYTES_MAX { Err(Error::LONG_REPLY) } else { Ok(Reply::bytes(member)) }
        };
        return Ok(Reply::List((0..most).map(&mut one).collect::<Result<_, _>>()?));
    }
    if choice == Choice::ByCursor {
        let neighbours = set.0.scan(cursor(store), most.min(len)).1.into_iter().map(|(member, _)| member);
        return Ok(Reply::List(neighbours.chain(members(&set)).take(most.min(len)).map(Reply::bytes).collect()));
    }
    // A partial Fisher-Yates shuffle of the ranks. Only swapped ranks are stored.
    let mut swapped = HashMap::new();
    let next = |index: usize| {
        let other = index + store.random_below(len - index);
        let own = swapped.get(&index).copied().unwrap_or(index);
        Reply::bytes(set.0.name_at(swapped.insert(other, own).unwrap_or(other)))
    };
    Ok(Reply::List((0..most.min(len)).map(next).collect()))
}

fn unite(store: &Store, keys: Args<'_, '_>) -> Result<Set, Error> {
    Ok(collect(sets(store, keys)?.iter().flat_map(|set| members(set))))
}

fn intersect(store: &Store, keys: Args<'_, '_>) -> Result<Set, Error> {
    let sets = sets(store, keys)?;
    let smallest = sets.iter().min_by_key(|set| set.0.len()).expect("the arity requires a key");
    Ok(collect(members(smallest).filter(|member| sets.iter().all(|set| has(set, member)))))
}

fn subtract(store: &Store, keys: Args<'_, '_>) -> Result<Set, Error> {
    let sets = sets(store, keys)?;
    Ok(collect(members(&sets[0]).filter(|member| !sets[1..].iter().any(|set| has(set, member)))))
}

fn store_result(
    store: &mut Store,
    args: Args<'_, '_>,
    combine: fn(&Store, Args<'_, '_>) -> Result<Set, Error>,
) -> Response {
    let set = combine(store, &args[1..])?;
    let count = Reply::count(set.0.len());
    store.set(args[0], Value::Set(set), None);
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_each_member_equally_often() {
        let mut store = Store::default();
        for line in ["spop s", "spop s 2", "srandmember s", "srandmember s 2", "srandmember s -1"] {
            let (argv, mut counts) = (line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), [0; 3]);
            for _ in 0..3000 {
                store.set(b"s", Value::Set(collect([&b"a"[..], b"b", b"c"].into_iter())), None);
                let picked = match Command::for_client(&argv).unwrap().execute(&mut store, &argv[1..]).unwrap() {
                    Reply::List(picked) | Reply::Set(picked) => picked,
                    one => vec![one],
                };
                assert!(picked.len() == 1 || picked[0] != picked[1]);
                let Some(Reply::Bytes(member)) = picked.last() else { panic!("{picked:?}") };
                counts[usize::from(member[0] - b'a')] += 1;
            }
            assert!(counts.iter().all(|count| (900..1100).contains(count)), "{line}: {counts:?}");
        }
    }
}

//! Sets.

use super::options::Scan;
use super::{ALL, Answer, Args, Command, Error, ONE, REPLY_BYTES_MAX, TWO, count, free, read, whole, write};
use crate::reply::Reply;
use crate::store::Store;
use crate::table::Table;
use crate::value::Value;

type Set = Table<()>;

pub(super) const COMMANDS: &[Command] = &[
    write("sadd", -3, ONE, |store, args| {
        let add = |set: &mut Set| args[1..].iter().filter(|member| set.insert(member, ()).is_none()).count();
        store.edit_some(args[0], add).map(Reply::count)
    }),
    free("srem", -3, ONE, |store, args| {
        let remove = |set: &mut Set| args[1..].iter().filter(|member| set.remove(member).is_some()).count();
        store.edit_some(args[0], remove).map(Reply::count)
    }),
    read("sismember", 3, ONE, |store, args| Ok(Reply::is(has(set(store, args[0])?, args[1])))),
    read("smismember", -3, ONE, |store, args| {
        let set = set(store, args[0])?;
        Ok(Reply::List(args[1..].iter().map(|member| Reply::is(has(set, member))).collect()))
    }),
    read("scard", 2, ONE, |store, args| Ok(Reply::count(set(store, args[0])?.map_or(0, Table::len)))),
    read("smembers", 2, ONE, |store, args| Ok(told(set(store, args[0])?.into_iter().flat_map(members)))),
    free("spop", -2, ONE, pop),
    read("srandmember", -2, ONE, pick),
    free("smove", 4, TWO, |store, args| {
        let Some(from) = set(store, args[0])? else { return Ok(Reply::Whole(0)) };
        set(store, args[1])?;
        if !has(Some(from), args[2]) {
            return Ok(Reply::Whole(0));
        }
        if args[0] == args[1] && store.has_exact_versions {
            return Ok(Reply::Whole(1));
        }
        store.edit(args[0], |set: &mut Set| set.remove(args[2]))?;
        store.edit_if(args[1], |set: &mut Set| set.insert(args[2], ()), Option::is_none)?;
        Ok(Reply::Whole(1))
    }),
    read("sunion", -2, ALL, |store, args| unite(store, args).map(|set| told(members(&set)))),
    read("sinter", -2, ALL, |store, args| intersect(store, args).map(|set| told(members(&set)))),
    read("sdiff", -2, ALL, |store, args| subtract(store, args).map(|set| told(members(&set)))),
    write("sunionstore", -3, ALL, |store, args| keep(store, args, unite)),
    write("sinterstore", -3, ALL, |store, args| keep(store, args, intersect)),
    write("sdiffstore", -3, ALL, |store, args| keep(store, args, subtract)),
    read("sscan", -3, ONE, |store, args| {
        let scan = Scan::read(&args[1..], false)?;
        let Some(set) = set(store, args[0])? else { return Ok(Scan::answer(0, Vec::new())) };
        let (next, found) = set.walk(scan.from, scan.count);
        let wanted = found.into_iter().filter(|(member, ())| scan.wants(member));
        Ok(Scan::answer(next, wanted.map(|(member, ())| Reply::bytes(member)).collect()))
    }),
];

fn set<'a>(store: &'a Store, key: &[u8]) -> Result<Option<&'a Set>, Error> {
    store.read(key)
}

fn has(set: Option<&Set>, member: &[u8]) -> bool {
    set.is_some_and(|set| set.get(member).is_some())
}

fn members(set: &Set) -> impl Iterator<Item = &[u8]> {
    set.iter().map(|(member, ())| member)
}

fn told<'a>(members: impl Iterator<Item = &'a [u8]>) -> Reply {
    Reply::Set(members.map(Reply::bytes).collect())
}

/// A member by chance.
fn any(store: &Store, set: &Set) -> Vec<u8> {
    let place = store.draw() & u64::from(u32::MAX);
    set.pick(place).expect("no set is empty").0.to_vec()
}

fn pop(store: &mut Store, args: Args<'_, '_>) -> Answer {
    let count = match args[1..] {
        [] => None,
        [most] => Some(count(most)?),
        _ => return Err(Error::SYNTAX),
    };
    set(store, args[0])?;
    let mut popped = Vec::new();
    while popped.len() < count.unwrap_or(1) {
        let Some(set) = set(store, args[0])? else { break };
        let member = any(store, set);
        store.edit(args[0], |set: &mut Set| set.remove(&member))?;
        popped.push(member);
    }
    Ok(match count {
        None => Reply::maybe(popped.pop()),
        Some(_) => Reply::Set(popped.into_iter().map(Reply::Bytes).collect()),
    })
}

/// The most members that one command picks, some of them more than once.
const PICKED_MAX: usize = 1 << 20;

fn pick(store: &Store, args: Args<'_, '_>) -> Answer {
    let set = set(store, args[0])?;
    let count = match args[1..] {
        [] => return Ok(Reply::maybe(set.map(|set| any(store, set)))),
        [count] => whole(count)?,
        _ => return Err(Error::SYNTAX),
    };
    let (Some(set), Ok(most)) = (set, usize::try_from(count.unsigned_abs())) else {
        return Ok(Reply::List(Vec::new()));
    };
    if count < 0 {
        if most > PICKED_MAX {
            return Err(Error::new("ERR value is out of range"));
        }
        let mut bytes = 0;
        let mut one = |_| {
            let member = any(store, set);
            bytes += member.len();
            if bytes > REPLY_BYTES_MAX { Err(Error::LONG_REPLY) } else { Ok(Reply::Bytes(member)) }
        };
        return Ok(Reply::List((0..most).map(&mut one).collect::<Result<_, _>>()?));
    }
    // Neighbours, from a place by chance on.
    let most = most.min(set.len());
    let (_, found) = set.walk(store.draw() & u64::from(u32::MAX), most);
    let first = found.len().min(most);
    let found = found.into_iter().map(|(member, ())| member).take(most);
    Ok(Reply::List(found.chain(members(set).take(most - first)).map(Reply::bytes).collect()))
}

fn unite(store: &Store, keys: Args<'_, '_>) -> Result<Set, Error> {
    let mut all = Set::default();
    for key in keys {
        set(store, key)?.into_iter().flat_map(members).for_each(|member| {
            all.insert(member, ());
        });
    }
    Ok(all)
}

fn intersect(store: &Store, keys: Args<'_, '_>) -> Result<Set, Error> {
    let sets = keys.iter().map(|key| set(store, key)).collect::<Result<Vec<_>, _>>()?;
    let mut common = Set::default();
    // The smallest set decides how much there is to do.
    if let Some(sets) = sets.into_iter().collect::<Option<Vec<_>>>()
        && let Some(least) = sets.iter().min_by_key(|set| set.len())
    {
        let wanted = members(least).filter(|member| sets.iter().all(|set| has(Some(set), member)));
        wanted.for_each(|member| {
            common.insert(member, ());
        });
    }
    Ok(common)
}

fn subtract(store: &Store, keys: Args<'_, '_>) -> Result<Set, Error> {
    let others = keys[1..].iter().map(|key| set(store, key)).collect::<Result<Vec<_>, _>>()?;
    let mut rest = Set::default();
    let first = set(store, keys[0])?.into_iter().flat_map(members);
    first.filter(|member| !others.iter().any(|set| has(*set, member))).for_each(|member| {
        rest.insert(member, ());
    });
    Ok(rest)
}

fn keep(store: &mut Store, args: Args<'_, '_>, make: fn(&Store, Args<'_, '_>) -> Result<Set, Error>) -> Answer {
    let set = make(store, &args[1..])?;
    let count = Reply::count(set.len());
    store.set(args[0], Value::Set(set), None);
    Ok(count)
}

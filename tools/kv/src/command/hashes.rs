//! Hash commands.

use super::options::Scan;
use super::strings::sum;
use super::{Args, Command, Error, ONE, float, free, integer, read, write};
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;
use crate::store::table::Table;

type Hash = Table;

pub(super) const COMMANDS: &[Command] = &[
    write("hset", -4, ONE, |store, args| set(store, args, "hset").map(Reply::count)),
    write("hmset", -4, ONE, |store, args| set(store, args, "hmset").map(|_| Reply::OK)),
    write("hsetnx", 4, ONE, |store, args| {
        let is_new = store.read::<Hash>(args[0])?.get(args[1]).is_none();
        if is_new {
            store.edit(args[0], |hash: &mut Hash| hash.insert(args[1], args[2]))?;
        }
        Ok(Reply::is(is_new))
    }),
    read("hget", 3, ONE, |store, args| Ok(field(store, args)?.map_or(Reply::Nothing, Reply::Bytes))),
    read("hmget", -3, ONE, |store, args| {
        let hash = store.read::<Hash>(args[0])?;
        let one = |field: &&[u8]| Reply::maybe(hash.get(field));
        Ok(Reply::List(args[1..].iter().map(one).collect()))
    }),
    free("hdel", -3, ONE, |store, args| {
        let remove = |hash: &mut Hash| args[1..].iter().filter(|field| hash.remove(field)).count();
        store.edit_some(args[0], remove).map(Reply::count)
    }),
    read("hlen", 2, ONE, |store, args| Ok(Reply::count(store.read::<Hash>(args[0])?.len()))),
    read("hstrlen", 3, ONE, |store, args| {
        Ok(Reply::count(store.read::<Hash>(args[0])?.get(args[1]).map_or(0, <[u8]>::len)))
    }),
    read("hexists", 3, ONE, |store, args| Ok(Reply::is(store.read::<Hash>(args[0])?.get(args[1]).is_some()))),
    read("hkeys", 2, ONE, |store, args| each(store, args, |field, _| vec![Reply::bytes(field)]).map(Reply::List)),
    read("hvals", 2, ONE, |store, args| each(store, args, |_, value| vec![Reply::bytes(value)]).map(Reply::List)),
    read("hgetall", 2, ONE, |store, args| each(store, args, pair).map(Reply::Map)),
    write("hincrby", 4, ONE, |store, args| {
        let more = integer(args[2])?;
        let old = field(store, args)?
            .map_or(Ok(0), |text| number::integer(&text).ok_or(Error::new("ERR hash value is not an integer")))?;
        let sum = old.checked_add(more).ok_or(Error::OVERFLOW)?;
        store.edit(args[0], |hash: &mut Hash| hash.insert(args[1], sum.to_string().as_bytes()))?;
        Ok(Reply::Whole(sum))
    }),
    write("hincrbyfloat", 4, ONE, |store, args| {
        if !float(args[2])?.is_finite() {
            return Err(Error::new("ERR value is NaN or Infinity"));
        }
        let old = field(store, args)?.unwrap_or_else(|| b"0".into());
        number::float(&old).ok_or(Error::new("ERR hash value is not a float"))?;
        let sum = sum(&old, args[2])?;
        store.edit(args[0], |hash: &mut Hash| hash.insert(args[1], &sum))?;
        Ok(Reply::Bytes(sum))
    }),
    read("hscan", -3, ONE, |store, args| {
        let scan = Scan::read(&args[1..], false)?;
        let hash = store.read::<Hash>(args[0])?;
        let (next, found) = hash.scan(scan.from, scan.count);
        let wanted = found.into_iter().filter(|(field, _)| scan.wants(field));
        Ok(Scan::reply(next, wanted.flat_map(|(field, value)| pair(field, value)).collect()))
    }),
];

fn pair(field: &[u8], value: &[u8]) -> Vec<Reply> {
    vec![Reply::bytes(field), Reply::bytes(value)]
}

fn field(store: &Store, args: Args<'_, '_>) -> Result<Option<Vec<u8>>, Error> {
    Ok(store.read::<Hash>(args[0])?.get(args[1]).map(<[u8]>::to_vec))
}

fn each(store: &Store, args: Args<'_, '_>, to_replies: fn(&[u8], &[u8]) -> Vec<Reply>) -> Result<Vec<Reply>, Error> {
    let hash = store.read::<Hash>(args[0])?;
    Ok(hash.iter().flat_map(|(field, value)| to_replies(field, value)).collect())
}

/// Sets fields, and returns how many are new.
fn set(store: &mut Store, args: Args<'_, '_>, command: &str) -> Result<usize, Error> {
    if args.len().is_multiple_of(2) {
        return Err(Error::arguments(command));
    }
    store.edit(args[0], |hash: &mut Hash| args[1..].chunks(2).filter(|pair| hash.insert(pair[0], pair[1])).count())
}

//! Sorted set commands.

use std::borrow::Cow;

use super::options::Scan;
use super::ranges::{By, Members};
use super::{Args, Command, Error, ONE, Response, count, float, free, integer, is, read, write};
use crate::resp::reply::Reply;
use crate::store::Store;
use crate::store::sorted::Sorted;

const NAN: Error = Error::new("ERR resulting score is not a number (NaN)");

pub(super) const COMMANDS: &[Command] = &[
    write("zadd", -4, ONE, add),
    write("zincrby", 4, ONE, |store, args| {
        let more = float(args[1])?;
        let sum = set(store, args[0])?.score(args[2]).unwrap_or(0.0) + more;
        if sum.is_nan() {
            return Err(NAN);
        }
        store.edit_if(args[0], |set: &mut Sorted| set.insert(args[2], sum), |old| *old != Some(sum))?;
        Ok(Reply::Real(sum))
    }),
    free("zrem", -3, ONE, |store, args| {
        let remove = |set: &mut Sorted| args[1..].iter().filter(|member| set.remove(member)).count();
        store.edit_some(args[0], remove).map(Reply::count)
    }),
    read("zscore", 3, ONE, |store, args| Ok(score(&*set(store, args[0])?, args[1]))),
    read("zmscore", -3, ONE, |store, args| {
        let set = set(store, args[0])?;
        Ok(Reply::List(args[1..].iter().map(|member| score(&set, member)).collect()))
    }),
    read("zcard", 2, ONE, |store, args| Ok(Reply::count(set(store, args[0])?.len()))),
    read("zrank", 3, ONE, |store, args| rank(store, args, false)),
    read("zrevrank", 3, ONE, |store, args| rank(store, args, true)),
    read("zcount", 4, ONE, |store, args| count_in(store, args, By::Score)),
    read("zlexcount", 4, ONE, |store, args| count_in(store, args, By::Name)),
    read("zrange", -4, ONE, |store, args| range(store, args, Kind { by: None, is_rev: None })),
    read("zrevrange", -4, ONE, |store, args| range(store, args, Kind { by: Some(By::Rank), is_rev: Some(true) })),
    read("zrangebyscore", -4, ONE, |store, args| range(store, args, Kind { by: Some(By::Score), is_rev: Some(false) })),
    read("zrevrangebyscore", -4, ONE, |store, args| {
        range(store, args, Kind { by: Some(By::Score), is_rev: Some(true) })
    }),
    read("zrangebylex", -4, ONE, |store, args| range(store, args, Kind { by: Some(By::Name), is_rev: Some(false) })),
    read("zrevrangebylex", -4, ONE, |store, args| range(store, args, Kind { by: Some(By::Name), is_rev: Some(true) })),
    free("zremrangebyrank", 4, ONE, |store, args| remove(store, args, By::Rank)),
    free("zremrangebyscore", 4, ONE, |store, args| remove(store, args, By::Score)),
    free("zremrangebylex", 4, ONE, |store, args| remove(store, args, By::Name)),
    free("zpopmin", -2, ONE, |store, args| pop(store, args, false)),
    free("zpopmax", -2, ONE, |store, args| pop(store, args, true)),
    read("zscan", -3, ONE, |store, args| {
        let scan = Scan::read(&args[1..], false)?;
        let set = set(store, args[0])?;
        let (next, found) = set.scan(scan.from, scan.count);
        let wanted = found.filter(|(member, _)| scan.wants(member));
        let text = |score: f64| Reply::Bytes(crate::resp::number::text(score).into_bytes());
        Ok(Scan::reply(next, wanted.flat_map(|(member, score)| [Reply::bytes(member), text(score)]).collect()))
    }),
];

fn set<'a>(store: &'a Store, key: &[u8]) -> Result<Cow<'a, Sorted>, Error> {
    store.read(key)
}

fn score(set: &Sorted, member: &[u8]) -> Reply {
    set.score(member).map_or(Reply::Nothing, Reply::Real)
}

fn add(store: &mut Store, args: Args<'_, '_>) -> Response {
    let [mut if_new, mut if_there, mut if_greater, mut if_less, mut counts_changed, mut is_incr] = [false; 6];
    let mut rest = &args[1..];
    while let [option, after @ ..] = rest {
        match () {
            () if is(option, "nx") => if_new = true,
            () if is(option, "xx") => if_there = true,
            () if is(option, "gt") => if_greater = true,
            () if is(option, "lt") => if_less = true,
            () if is(option, "ch") => counts_changed = true,
            () if is(option, "incr") => is_incr = true,
            () => break,
        }
        rest = after;
    }
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(Error::SYNTAX);
    }
    if if_new && if_there {
        return Err(Error::new("ERR XX and NX options at the same time are not compatible"));
    }
    if if_greater && if_less || if_new && (if_greater || if_less) {
        return Err(Error::new("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if is_incr && rest.len() > 2 {
        return Err(Error::new("ERR INCR option supports a single increment-element pair"));
    }
    let pairs = rest.chunks(2).map(|pair| Ok((float(pair[0])?, pair[1]))).collect::<Result<Vec<_>, Error>>()?;
    let add = |set: &mut Sorted| {
        let mut added = 0;
        let mut changed = 0;
        let mut last = Reply::Nothing;
        for (given, member) in pairs {
            let old = set.score(member);
            let new = if is_incr { old.unwrap_or(0.0) + given } else { given };
            if new.is_nan() {
                return Err(NAN);
            }
            let is_refused = match old {
                Some(old) => if_new || (if_greater && new <= old) || (if_less && new >= old),
                None => if_there,
            };
            if is_refused {
                continue;
            }
            last = Reply::Real(new);
            if old != Some(new) {
                set.insert(member, new);
                if old.is_none() {
                    added += 1;
                }
                changed += 1;
            }
        }
        Ok((if is_incr { last } else { Reply::count(if counts_changed { changed } else { added }) }, changed))
    };
    store.edit_if(args[0], add, |done| matches!(done, Ok((_, 1..))))?.map(|(reply, _)| reply)
}

fn rank(store: &Store, args: Args<'_, '_>, is_rev: bool) -> Response {
    let set = set(store, args[0])?;
    let Some(score) = set.score(args[1]) else { return Ok(Reply::Nothing) };
    let rank = set.rank(args[1], score).expect("each member has a rank");
    Ok(Reply::count(if is_rev { set.len() - 1 - rank } else { rank }))
}

fn count_in(store: &Store, args: Args<'_, '_>, by: By) -> Response {
    let members = Members::read(by, args[1], args[2])?;
    Ok(Reply::count(members.ranks(&*set(store, args[0])?).len()))
}

/// The range options that a command's name implies. `None` leaves the choice to the arguments.
struct Kind {
    by: Option<By>,
    is_rev: Option<bool>,
}

fn range(store: &Store, args: Args<'_, '_>, kind: Kind) -> Response {
    let mut by = kind.by.unwrap_or(By::Rank);
    let mut is_rev = kind.is_rev.unwrap_or(false);
    let mut has_scores = false;
    let mut limit = None;
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        match () {
            () if is(option, "withscores") => has_scores = true,
            () if is(option, "limit") => {
                let mut next = || options.next().ok_or(Error::SYNTAX).and_then(|number| integer(number));
                limit = Some((next()?, next()?));
            }
            () if is(option, "byscore") && kind.by.is_none() => by = By::Score,
            () if is(option, "bylex") && kind.by.is_none() => by = By::Name,
            () if is(option, "rev") && kind.is_rev.is_none() => is_rev = true,
            () => return Err(Error::SYNTAX),
        }
    }
    if limit.is_some() && by == By::Rank {
        return Err(Error::new(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if has_scores && by == By::Name {
        return Err(Error::new("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
    }
    // In reverse, a score or name range gives the upper bound first, and ranks count from the end.
    let is_swapped = is_rev && by != By::Rank;
    let (first, last) = if is_swapped { (args[2], args[1]) } else { (args[1], args[2]) };
    let members = Members::read(by, first, last)?;
    let set = set(store, args[0])?;
    let mut ranks = members.ranks(&set);
    if is_rev && !is_swapped {
        ranks = set.len() - ranks.end..set.len() - ranks.start;
    }
    if let Some((skipped, most)) = limit {
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX).min(ranks.len());
        // A negative count means no limit.
        let most = usize::try_from(most).unwrap_or(usize::MAX).min(ranks.len() - skipped);
        let begin = if is_rev { ranks.end - skipped - most } else { ranks.start + skipped };
        ranks = begin..begin + most;
    }
    let found = set.range(ranks);
    let found: Vec<_> = if is_rev { found.rev().collect() } else { found.collect() };
    Ok(if has_scores {
        Reply::Scores(found.into_iter().map(|(member, score)| (member.to_vec(), score)).collect())
    } else {
        Reply::List(found.into_iter().map(|(member, _)| Reply::bytes(member)).collect())
    })
}

fn remove(store: &mut Store, args: Args<'_, '_>, by: By) -> Response {
    let members = Members::read(by, args[1], args[2])?;
    let remove = |set: &mut Sorted| {
        let ranks = members.ranks(set);
        set.remove_range(ranks.clone());
        ranks.len()
    };
    store.edit_some(args[0], remove).map(Reply::count)
}

fn pop(store: &mut Store, args: Args<'_, '_>, is_rev: bool) -> Response {
    let count = match args[1..] {
        [] => None,
        [most] => Some(count(most)?),
        _ => return Err(Error::SYNTAX),
    };
    let popped = store.edit(args[0], |set: &mut Sorted| {
        let len = set.len();
        let most = count.unwrap_or(1).min(len);
        let ranks = if is_rev { len - most..len } else { 0..most };
        let found = set.range(ranks.clone());
        let mut found: Vec<_> = found.map(|(member, score)| (member.to_vec(), score)).collect();
        if is_rev {
            found.reverse();
        }
        set.remove_range(ranks);
        found
    })?;
    Ok(match (count, &popped[..]) {
        // Without a count, the reply is a flat pair, even in RESP3.
        (None, [(member, score)]) => Reply::List(vec![Reply::bytes(member), Reply::Real(*score)]),
        _ => Reply::Scores(popped),
    })
}

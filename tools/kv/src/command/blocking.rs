//! Blocking pops. The server does the [waiting](crate::cluster::blocking). As in Redis, scripts and `MULTI` never
//! block.

use std::time::Duration;

use super::{Args, Command, Error, Keys, Response, TWO, free, lists, unlogged, write};
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;
use crate::store::value::Type;

const BEFORE_TIMEOUT: Keys = Keys { first: 1, last: -2, step: 1 };

pub(super) const COMMANDS: &[Command] = &[
    unlogged(free("blpop", -3, BEFORE_TIMEOUT, |store, args| at_once(store, "blpop", args))),
    unlogged(free("brpop", -3, BEFORE_TIMEOUT, |store, args| at_once(store, "brpop", args))),
    unlogged(free("bzpopmin", -3, BEFORE_TIMEOUT, |store, args| at_once(store, "bzpopmin", args))),
    unlogged(free("bzpopmax", -3, BEFORE_TIMEOUT, |store, args| at_once(store, "bzpopmax", args))),
    unlogged(write("blmove", 6, TWO, |store, args| at_once(store, "blmove", args))),
    unlogged(write("brpoplpush", 4, TWO, |store, args| at_once(store, "brpoplpush", args))),
];

pub(crate) fn is_blocking(command: &Command) -> bool {
    COMMANDS.iter().any(|blocking| blocking.name == command.name)
}

pub(crate) struct Pop<'a, 'b> {
    /// The name of the non-blocking equivalent.
    name: &'static str,
    /// The source keys, in priority order.
    pub(crate) sources: Args<'a, 'b>,
    /// For a move: the destination key and any `LEFT`/`RIGHT` arguments.
    destination: Args<'a, 'b>,
    /// `None` blocks indefinitely.
    pub(crate) timeout: Option<Duration>,
}

fn timeout(text: &[u8]) -> Result<Option<Duration>, Error> {
    let seconds = number::float(text).ok_or(Error::new("ERR timeout is not a float or out of range"))?;
    if seconds < 0.0 {
        return Err(Error::new("ERR timeout is negative"));
    }
    if seconds * 1000.0 >= i64::MAX as f64 {
        return Err(Error::new("ERR timeout is out of range"));
    }
    Ok((seconds > 0.0).then(|| Duration::from_secs_f64(seconds)))
}

impl<'a, 'b> Pop<'a, 'b> {
    /// The number of arguments must have been checked.
    pub(crate) fn parse(name: &'static str, args: Args<'a, 'b>) -> Result<Self, Error> {
        let (last, args) = args.split_last().expect("the arity was checked");
        let name = &name[1..];
        let (sources, destination) = args.split_at(if matches!(name, "lmove" | "rpoplpush") { 1 } else { args.len() });
        for end in destination.iter().skip(1) {
            lists::at_front(end)?;
        }
        Ok(Self { name, sources, destination, timeout: timeout(last)? })
    }

    pub(crate) fn kind(&self) -> Type {
        if self.name.starts_with('z') { Type::Sorted } else { Type::List }
    }

    /// The logged command that pops from `key`.
    pub(crate) fn argv_for<'k>(&self, key: &'k [u8]) -> Vec<&'k [u8]>
    where
        'b: 'k,
    {
        [&[self.name.as_bytes(), key], self.destination].concat()
    }

    /// Converts the reply to the non-blocking pop into the client's reply. `None` if the key was empty.
    pub(crate) fn reply(&self, key: &[u8], popped: Reply) -> Option<Reply> {
        match popped {
            Reply::Bytes(_) if self.destination.is_empty() => Some(Reply::List(vec![Reply::bytes(key), popped])),
            Reply::Bytes(_) | Reply::Error(_) => Some(popped),
            Reply::List(mut pair) if pair.len() == 2 => {
                // RESP2 encodes scores as strings.
                if let Reply::Bytes(score) = &pair[1] {
                    pair[1] = Reply::Real(number::float(score)?);
                }
                Some(Reply::List([vec![Reply::bytes(key)], pair].concat()))
            }
            _ => None,
        }
    }

    /// A copy without the arguments, for a later [`undo`](Self::undo). `None` for a move.
    pub(crate) fn for_undo(&self) -> Option<Pop<'static, 'static>> {
        self.destination.is_empty().then_some(Pop { name: self.name, sources: &[], destination: &[], timeout: None })
    }

    /// The command that pushes the element in `reply` back. `None` for a move: the element is still in the store.
    pub(crate) fn undo(&self, reply: &Reply) -> Option<Vec<Vec<u8>>> {
        let Reply::List(parts) = reply else { return None };
        let push = if self.name == "lpop" { "lpush" } else { "rpush" };
        match &parts[..] {
            [Reply::Bytes(key), Reply::Bytes(item)] => Some(vec![push.into(), key.clone(), item.clone()]),
            [Reply::Bytes(key), Reply::Bytes(member), Reply::Real(score)] => {
                Some(vec![b"zadd".into(), key.clone(), b"nx".into(), number::text(*score).into(), member.clone()])
            }
            _ => None,
        }
    }
}

fn at_once(store: &mut Store, name: &'static str, args: Args<'_, '_>) -> Response {
    let pop = Pop::parse(name, args)?;
    let Some(key) = pop.sources.iter().find(|key| store.item(key).is_some()) else {
        return Ok(if pop.destination.is_empty() { Reply::NoList } else { Reply::Nothing });
    };
    let argv = pop.argv_for(key);
    let popped = Command::of(&argv)?.execute(store, &argv[1..])?;
    Ok(pop.reply(key, popped).expect("no collection is empty"))
}

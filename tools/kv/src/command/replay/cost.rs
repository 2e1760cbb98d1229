//! A deterministic cost model for the commands of a replayed script, in approximate nanoseconds.

use crate::command::Command;
use crate::resp::number;
use crate::resp::reply::Reply;
use crate::store::Store;

/// The cost of the work that the reply's size does not reflect.
pub(super) fn of_command(store: &Store, command: &Command, argv: &[&[u8]]) -> u64 {
    let len = |key: &&[u8]| store.item(key).map_or(0, |item| item.len());
    let keys = command.keys_of(argv);
    let sources = || keys.iter().skip(command.name.ends_with("store").into()).map(len);
    let first = sources().next().unwrap_or(0);
    let cost = match command.name {
        "lset" | "ltrim" => first,
        "lrem" | "linsert" => 4 * first,
        "sunion" | "sunionstore" => 100 * sources().sum::<usize>(),
        "sinter" | "sinterstore" => 100 * keys.len() * sources().min().unwrap_or(0),
        "sdiff" | "sdiffstore" => 100 * keys.len() * first,
        "hscan" | "sscan" | "zscan" => {
            let count = argv.iter().skip(3).filter_map(|arg| usize::try_from(number::integer(arg)?).ok()).max();
            20 * first.min(count.unwrap_or(0))
        }
        "incr" | "decr" | "incrby" | "decrby" | "incrbyfloat" => first,
        name if name.starts_with('z') => first / 256,
        _ => 0,
    };
    cost as u64
}

/// The cost for the size of a command's keys. A command is charged for the increase.
pub(super) fn of_size(store: &Store, command: &Command, argv: &[&[u8]]) -> u64 {
    let items = command.keys_of(argv).into_iter().filter_map(|key| store.item(key));
    items.map(|item| 2 * item.content_bytes() as u64).sum()
}

pub(super) fn of_reply(reply: &Reply) -> u64 {
    50 + match reply {
        Reply::Bytes(bytes) => bytes.len() as u64 / 8,
        Reply::List(replies) | Reply::Set(replies) | Reply::Map(replies) => replies.iter().map(of_reply).sum(),
        Reply::Scores(members) => members.iter().map(|(member, _)| 200 + member.len() as u64 / 8).sum(),
        _ => 0,
    }
}

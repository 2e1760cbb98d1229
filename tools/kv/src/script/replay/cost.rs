//! How long the commands of a replayed script take, in about nanoseconds, and the same on all replicas.

use crate::command::Command;
use crate::number;
use crate::reply::Reply;
use crate::store::Store;
use crate::value::Value;

/// The work that the reply does not show.
pub(super) fn of_command(store: &Store, command: &Command, words: &[&[u8]]) -> u64 {
    let len = |key: &&[u8]| match store.item(key).map(|item| &*item.value) {
        None => 0,
        Some(Value::Text(text)) => text.len(),
        Some(Value::Hash(hash)) => hash.len(),
        Some(Value::List(list)) => list.len(),
        Some(Value::Set(set)) => set.len(),
        Some(Value::Sorted(sorted)) => sorted.ranks.len(),
    };
    let keys = command.keys_of(words);
    let sources = || keys.iter().skip(command.name.ends_with("store").into()).map(len);
    let first = sources().next().unwrap_or(0);
    let cost = match command.name {
        "lset" | "ltrim" => first,
        "lrem" | "linsert" => 4 * first,
        "sunion" | "sunionstore" => 100 * sources().sum::<usize>(),
        "sinter" | "sinterstore" => 100 * keys.len() * sources().min().unwrap_or(0),
        "sdiff" | "sdiffstore" => 100 * keys.len() * first,
        "hscan" | "sscan" | "zscan" => {
            let count = words.iter().skip(3).filter_map(|word| usize::try_from(number::whole(word)?).ok()).max();
            20 * first.min(count.unwrap_or(0))
        }
        "incr" | "decr" | "incrby" | "decrby" | "incrbyfloat" => first,
        name if name.starts_with('z') => first / 256,
        _ => 0,
    };
    cost as u64
}

pub(super) fn of_reply(reply: &Reply) -> u64 {
    50 + match reply {
        Reply::Bytes(bytes) => bytes.len() as u64 / 8,
        Reply::List(replies) | Reply::Set(replies) | Reply::Map(replies) => replies.iter().map(of_reply).sum(),
        Reply::Scores(members) => members.iter().map(|(member, _)| 200 + member.len() as u64 / 8).sum(),
        _ => 0,
    }
}

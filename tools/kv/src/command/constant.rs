//! Commands whose replies depend on their words alone, so any group can answer them within a transaction.

use super::{Answer, Args, Command, Error, NONE, read, unlogged};
use crate::resp::reply::Reply;

pub(super) const COMMANDS: &[Command] = &[
    read("ping", -1, NONE, |_, args| ping(args)),
    read("echo", 2, NONE, |_, args| ping(args)),
    // `EXEC` has looked at the watched keys by then.
    read("unwatch", 1, NONE, |_, _| Ok(Reply::OK)),
];

/// The message is sent once the script or transaction has taken effect. Its receivers are not known before.
pub(super) const UNLOGGED: &[Command] = &[unlogged(read("publish", 3, NONE, |_, _| Ok(Reply::Whole(0))))];

pub(crate) fn ping(args: Args<'_, '_>) -> Answer {
    match args {
        [] => Ok(Reply::Word("PONG")),
        [word] => Ok(Reply::bytes(word)),
        _ => Err(Error::arguments("ping")),
    }
}

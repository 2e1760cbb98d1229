//! Commands whose replies depend only on their arguments, so any group can execute them within a transaction.

use super::{Args, Command, Error, NONE, Response, read, unlogged};
use crate::resp::reply::Reply;

pub(super) const COMMANDS: &[Command] = &[
    read("ping", -1, NONE, |_, args| ping(args)),
    read("echo", 2, NONE, |_, args| ping(args)),
    // A no-op: `EXEC` has checked the watched keys already.
    read("unwatch", 1, NONE, |_, _| Ok(Reply::OK)),
];

/// `PUBLISH` in a sandbox. The message is sent after the commit, so the number of receivers is not known yet.
pub(super) const UNLOGGED: &[Command] = &[unlogged(read("publish", 3, NONE, |_, _| Ok(Reply::Whole(0))))];

pub(crate) fn ping(args: Args<'_, '_>) -> Response {
    match args {
        [] => Ok(Reply::Word("PONG")),
        [arg] => Ok(Reply::bytes(arg)),
        _ => Err(Error::arguments("ping")),
    }
}

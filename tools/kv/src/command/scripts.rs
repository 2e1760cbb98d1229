//! `EVAL` as a log entry. Servers of this release never propose one: see [`script`](crate::script).

use super::{COUNTED, Command, free, replay, unlogged};
use crate::lua::Script;

pub(super) const COMMANDS: &[Command] =
    &[unlogged(free("eval", -3, COUNTED, |store, args| replay::run(store, Script::parse(args)?)))];

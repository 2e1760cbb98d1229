//! Scripts in the log. Servers never propose one: see [`script`](crate::script).

use super::{COUNTED, Command, free, replay, unlogged};
use crate::lua::Script;

pub(super) const COMMANDS: &[Command] =
    &[unlogged(free("eval", -3, COUNTED, |store, args| replay::run(store, Script::parse(args)?)))];

//! Scripts in the log. Servers never propose one: see [`script`](crate::script).

use super::{COUNTED, Command, free};
use crate::script::{Script, replay};

pub(super) const COMMANDS: &[Command] =
    &[free("eval", -3, COUNTED, |store, args| replay::run(store, Script::parse(args)?))];

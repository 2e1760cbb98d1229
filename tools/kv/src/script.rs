//! Scripts in Lua, as `EVAL` runs them.
//!
//! Lua is neither deterministic nor bounded, so replicas do not run it. A script runs on one node, off the shards, in a
//! [`sandbox`] with a snapshot of its keys. Its writes are proposed as an ordinary transaction, on the condition that those keys
//! are unchanged; otherwise it runs again. So it takes effect at one index of the log, once, whoever leads.
//!
//! | | |
//! |---|---|
//! | `runner`, `lanes` | snapshot, run, commit; scripts with common keys do that together |
//! | `sandbox` | executes commands on the snapshot, and records the writes |
//! | `interpreter`, `patterns`, `json`, `values` | Lua and its libraries |
//! | `running` | time limit and `SCRIPT KILL` |
//! | `replay` | entries that hold a script itself, as earlier releases wrote them |

pub(crate) mod interpreter;
mod json;
pub(crate) mod lanes;
mod patterns;
pub(crate) mod replay;
pub(crate) mod runner;
pub(crate) mod running;
pub(crate) mod sandbox;
mod values;

use crate::command::{Args, Error};
use crate::number;

/// Lua nests up to 200 calls of C, some with large buffers: more than a thread's default stack is sure to hold.
pub(crate) const STACK_BYTES: usize = 8 << 20;

/// The arguments of `EVAL`.
#[derive(Clone, Copy)]
pub(crate) struct Script<'a, 'b> {
    pub(crate) text: &'b [u8],
    pub(crate) keys: Args<'a, 'b>,
    pub(crate) args: Args<'a, 'b>,
}

impl<'a, 'b> Script<'a, 'b> {
    /// There must be at least two arguments.
    pub(crate) fn parse(args: Args<'a, 'b>) -> Result<Self, Error> {
        let count = number::whole(args[1]).ok_or(Error::NO_WHOLE)?;
        let count = usize::try_from(count).map_err(|_| Error::new("ERR Number of keys can't be negative"))?;
        let too_many = Error::new("ERR Number of keys can't be greater than number of args");
        let (keys, more) = args[2..].split_at_checked(count).ok_or(too_many)?;
        Ok(Self { text: args[0], keys, args: more })
    }
}

/// Runs Lua on a stack that is deep enough. `None` if the bindings panic, as they do beyond 8,000 references.
///
/// # Errors
/// If the system has no thread to spare.
pub(crate) fn on_deep_stack<T: Send>(run: impl FnOnce() -> T + Send) -> std::io::Result<Option<T>> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("synod-kv-lua".into()).stack_size(STACK_BYTES);
        Ok(builder.spawn_scoped(scope, run)?.join().ok())
    })
}

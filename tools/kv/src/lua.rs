//! Code shared by both ways of running a script: [on one node](crate::script), and [from the
//! log](crate::command::replay).

pub(crate) mod values;

use crate::resp::{Error, number};

/// The SHA-1 of a script's text.
pub(crate) fn name_of(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

/// Lua nests up to 200 C calls, some with large buffers, which could overflow a default thread stack.
pub(crate) const STACK_BYTES: usize = 8 << 20;

/// The arguments of `EVAL`.
#[derive(Clone, Copy)]
pub(crate) struct Script<'a, 'b> {
    pub(crate) text: &'b [u8],
    pub(crate) keys: &'a [&'b [u8]],
    pub(crate) args: &'a [&'b [u8]],
}

impl<'a, 'b> Script<'a, 'b> {
    /// There must be at least two arguments.
    pub(crate) fn parse(args: &'a [&'b [u8]]) -> Result<Self, Error> {
        let count = number::integer(args[1]).ok_or(Error::NOT_INTEGER)?;
        let count = usize::try_from(count).map_err(|_| Error::new("ERR Number of keys can't be negative"))?;
        let too_many = Error::new("ERR Number of keys can't be greater than number of args");
        let (keys, more) = args[2..].split_at_checked(count).ok_or(too_many)?;
        Ok(Self { text: args[0], keys, args: more })
    }
}

/// Runs Lua on a new thread with a large stack. `None` if mlua panics, as it does beyond 8,000 references.
pub(crate) fn on_deep_stack<T: Send>(run: impl FnOnce() -> T + Send) -> std::io::Result<Option<T>> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("synod-kv-lua".into()).stack_size(STACK_BYTES);
        Ok(builder.spawn_scoped(scope, run)?.join().ok())
    })
}

//! Loads keys into an empty store. An interrupted load can be resumed.

use super::endpoint::Link;
use super::{Endpoint, Error};
use crate::machine::dump::Piece;
use crate::resp::request::ARG_BYTES_MAX;
use crate::store::value::Type;

/// This key exists while a load is in progress. Its value is the number of loaded chunks, and their source.
pub(super) const MARKER: &[u8] = b"synod:loading";

/// A larger element of a collection may not fit into a transaction, so its deadline follows it.
const ATOMIC_BYTES_MAX: usize = ARG_BYTES_MAX / 2;

pub(super) struct Loader {
    link: Link,
    source: String,
    /// The number of chunks that an earlier run has loaded.
    done: Option<u64>,
}

impl Loader {
    /// Fails if the store has keys, unless they are from an interrupted load of the same source.
    pub(super) fn connect(store: &Endpoint, source: String) -> Result<Self, Error> {
        let mut link = store.connect_to_store()?;
        let marker: Option<String> = link.query(redis::cmd("get").arg(MARKER))?;
        let keys: u64 = link.query(&redis::cmd("dbsize"))?;
        let done = match marker.as_deref().and_then(|marker| marker.split_once(' ')) {
            Some((done, earlier)) if earlier == source => done.parse().ok(),
            Some((_, earlier)) => {
                let why = format!(
                    "{store}: the store is partly filled from {earlier}: resume that load, or empty it with FLUSHALL"
                );
                return Err(Error::Refused(why));
            }
            None if keys > 0 => {
                return Err(Error::Refused(format!("{store}: the store must be empty, but has {keys} keys")));
            }
            None => None,
        };
        Ok(Self { link, source, done })
    }

    /// Writes the marker key, and returns the number of chunks that are loaded already.
    pub(super) fn begin(&mut self) -> Result<u64, Error> {
        let done = self.done.unwrap_or(0);
        self.record(done).map(|()| done)
    }

    /// Records that the first `chunks` chunks are loaded.
    pub(super) fn record(&mut self, chunks: u64) -> Result<(), Error> {
        self.link.query(redis::cmd("set").arg(MARKER).arg(format!("{chunks} {}", self.source)))
    }

    /// Writes pieces. A key's first piece replaces any partial value from an earlier run.
    pub(super) fn load(&mut self, pieces: &[Piece<'_>]) -> Result<(), Error> {
        let mut commands = redis::pipe();
        let mut lengths = Vec::new();
        for piece @ Piece { key, kind, deadline_ms, offset, args, .. } in pieces {
            if *offset == 0 && *kind != Type::Text {
                commands.cmd("del").arg(key);
            }
            let reply_at = append_write(&mut commands, piece);
            if *kind == Type::List {
                lengths.push((reply_at, offset + args.len() as u64, deadline_ms.map(|_| key)));
            }
        }
        let replies = self.link.query_all(commands).map_err(|error| match error {
            Error::Server { server, why } => {
                Error::Server { server, why: format!("{why}; run this again to continue") }
            }
            other => other,
        })?;
        let reply_to_write = |at: usize| replies[at].as_sequence().map_or(Some(&replies[at]), <[_]>::first);
        // Only `RPUSH` is not idempotent, and one from an interrupted run may have been in flight: check the lengths.
        for (_, _, expiring) in
            lengths.into_iter().filter(|(at, len, _)| reply_to_write(*at) != Some(&redis::Value::Int(*len as i64)))
        {
            if expiring.map_or(Ok(true), |key| self.link.query(redis::cmd("exists").arg(key)))? {
                return Err(self.link.error("a list was modified concurrently; run this again to continue"));
            }
        }
        Ok(())
    }

    /// Deletes keys whose first pieces may have been written.
    pub(super) fn discard<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) -> Result<(), Error> {
        let mut commands = redis::pipe();
        for key in keys.filter(|key| key.len() <= ARG_BYTES_MAX) {
            _ = commands.cmd("del").arg(key);
        }
        self.link.query_all(commands).map(drop)
    }

    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.link.query(redis::cmd("del").arg(MARKER))
    }
}

/// Writes a piece and its deadline atomically, so that no reader sees a key that has expired. Every piece has the
/// deadline: the load may be interrupted, and a piece recreates a key that has expired meanwhile.
///
/// Returns the position of the reply that is, or begins with, the write's.
fn append_write(commands: &mut redis::Pipeline, Piece { key, kind, deadline_ms, args, .. }: &Piece<'_>) -> usize {
    let start = commands.len();
    let bytes = 2 * key.len() + args.iter().map(|arg| arg.len()).sum::<usize>();
    let mut write = redis::cmd(["set", "hset", "rpush", "sadd", "zadd"][*kind as usize]);
    write.arg(key).arg(&args[..]);
    match deadline_ms {
        None => commands.add_command(write),
        Some(deadline_ms) if *kind == Type::Text => commands.add_command(write).arg("pxat").arg(deadline_ms),
        Some(deadline_ms) if bytes <= ATOMIC_BYTES_MAX => {
            commands.cmd("multi").add_command(write).cmd("pexpireat").arg(key).arg(deadline_ms).cmd("exec");
            return commands.len() - 1;
        }
        Some(deadline_ms) => commands.add_command(write).cmd("pexpireat").arg(key).arg(deadline_ms),
    };
    start
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_and_its_deadline_are_one_write() {
        for (kind, expected) in [(Type::Text, "set k v pxat 5"), (Type::List, "multi rpush k v pexpireat k 5 exec")] {
            let args = [&b"v"[..]][..].into();
            let mut commands = redis::pipe();
            append_write(
                &mut commands,
                &Piece { key: b"k", kind, deadline_ms: Some(5), offset: 0, is_last: true, args },
            );
            let packed = String::from_utf8(commands.get_packed_pipeline()).unwrap();
            assert_eq!(Vec::from_iter(packed.lines().filter(|line| !line.starts_with(['*', '$']))).join(" "), expected);
        }
    }
}

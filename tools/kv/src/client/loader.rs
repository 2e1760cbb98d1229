//! Loads keys into an empty store. An interrupted load can be resumed.

use super::endpoint::Link;
use super::{Endpoint, Error};
use crate::machine::dump::Piece;
use crate::resp::request::ARG_BYTES_MAX;
use crate::store::value::Type;

/// This key exists while a load is in progress. Its value is the number of loaded chunks, and their source.
pub(super) const MARKER: &[u8] = b"synod:loading";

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
        for Piece { key, kind, deadline_ms, offset, args, .. } in pieces {
            if *offset == 0 && *kind != Type::Text {
                commands.cmd("del").arg(key);
            }
            if *kind == Type::List {
                lengths.push((commands.len(), offset + args.len() as u64, deadline_ms.map(|_| key)));
            }
            commands.cmd(["set", "hset", "rpush", "sadd", "zadd"][*kind as usize]).arg(key).arg(&args[..]);
            // With every piece: the load may be interrupted, and a piece recreates a key that has expired meanwhile.
            if let Some(deadline_ms) = deadline_ms {
                commands.cmd("pexpireat").arg(key).arg(deadline_ms);
            }
        }
        let replies = self.link.query_all(commands).map_err(|error| match error {
            Error::Server { server, why } => {
                Error::Server { server, why: format!("{why}; run this again to continue") }
            }
            other => other,
        })?;
        // Only `RPUSH` is not idempotent, and one from an interrupted run may have been in flight: check the lengths.
        for (_, _, expiring) in
            lengths.into_iter().filter(|(at, len, _)| replies[*at] != redis::Value::Int(*len as i64))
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

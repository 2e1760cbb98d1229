//! Tools that connect to a running store: [`backup`], [`restore`] and [`copy`].
//!
//! They need the role `admin`, and one node of the store, with or without forwarding.

mod backup_file;
mod copy;
mod endpoint;
mod loader;
pub(crate) mod lock;

use std::io;
use std::path::{Path, PathBuf};

use crate::machine::dump::Piece;
use crate::server::own::BACKUP;
use backup_file::{Reader, Writer};
pub use copy::{CopyOptions, copy};
pub use endpoint::Endpoint;
use loader::{Loader, MARKER};

/// Why a tool has not done its job.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A server cannot be reached, or refuses a command.
    #[error("{server}: {why}")]
    Server {
        /// Its address.
        server: String,
        /// The reason.
        why: String,
    },
    /// A file cannot be read or written.
    #[error("{}: {error}", .file.display())]
    Io {
        /// The file.
        file: PathBuf,
        /// The reason.
        error: io::Error,
    },
    /// A file is not a whole backup.
    #[error("{}: at byte {offset}: {why}", .file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// Where the first bad block begins.
        offset: u64,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The source of a copy has keys that the store cannot hold. Nothing has changed.
    #[error("{server} has keys that the store cannot hold: {keys}")]
    Unsupported {
        /// The source's address.
        server: String,
        /// How many there are of each type, with an example.
        keys: String,
    },
    /// The job was not begun, and nothing has changed.
    #[error("{0}")]
    Refused(String),
}

/// How far a tool has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// It is still checking its input, and has written nothing.
    pub is_checking: bool,
    /// The keys that are done.
    pub keys: u64,
    /// About how many there are in all; 0 if that is not known yet.
    pub keys_total: u64,
    /// The keys that were left out.
    pub skipped: u64,
    /// The keys in the other databases of a Redis, which a copy does not take.
    pub in_other_databases: u64,
    /// When the backup was taken, in milliseconds since 1970; 0 for a copy.
    pub time_ms: u64,
}

fn whole_keys(pieces: &[Piece<'_>]) -> u64 {
    pieces.iter().filter(|piece| piece.is_last).count() as u64
}

/// Writes all keys of a running store into one file, as they were at one moment during this call. The file appears, or is
/// replaced, only once it is whole and durable. Locks are not in it.
///
/// # Errors
/// If the store or one of the nodes that send its keys fails, or the file cannot be written.
pub fn backup(store: &Endpoint, file: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Progress, Error> {
    let (mut writer, mut link) = (Writer::create(file)?, store.connect_to_store()?);
    let (time_ms, keys_total) = link.query(redis::cmd(BACKUP).arg("begin"))?;
    let mut progress = Progress { keys_total, time_ms, ..Progress::default() };
    writer.begin(crate::cluster::random(), time_ms)?;
    while let Some(chunk) = link.query::<Option<Vec<u8>>>(redis::cmd(BACKUP).arg("next"))? {
        progress.keys += whole_keys(&Piece::all_in(&chunk).ok_or_else(|| link.error("it sends malformed keys"))?);
        writer.chunk(&chunk)?;
        on_progress(progress);
    }
    writer.finish(progress.keys).map(|()| progress)
}

/// Reads a whole backup, and checks it.
///
/// # Errors
/// If the file cannot be read, or is damaged.
pub fn verify(file: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Progress, Error> {
    let mut reader = Reader::open(file)?;
    let mut progress = Progress { is_checking: true, time_ms: reader.time_ms(), ..Progress::default() };
    while let Some(pieces) = reader.next()? {
        progress.keys += whole_keys(&pieces);
        on_progress(progress);
    }
    Ok(Progress { keys_total: progress.keys, ..progress })
}

/// Fills a store without keys from a backup, after [checking](verify) all of it. The store may have another number of groups.
///
/// Until the end, the key `synod:loading` says how far it has come: after an interruption, the same call continues from there.
///
/// # Errors
/// If the file is damaged, the store has other keys, or it refuses a command, as when its memory is full.
pub fn restore(store: &Endpoint, file: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Progress, Error> {
    let mut reader = Reader::open(file)?;
    let mut loader = Loader::connect(store, format!("backup {:016x}", reader.id()))?;
    let mut progress = Progress { is_checking: false, keys: 0, ..verify(file, on_progress)? };
    let (done, mut chunks) = (loader.begin()?, 0);
    while let Some(mut pieces) = reader.next()? {
        let ends_with_a_key = pieces.last().is_some_and(|piece| piece.is_last);
        // The backup of a store that was itself being filled.
        pieces.retain(|piece| piece.key != MARKER);
        chunks += 1;
        if chunks > done {
            loader.load(&pieces)?;
            if ends_with_a_key {
                loader.record(chunks)?;
            }
        }
        progress.keys += whole_keys(&pieces);
        on_progress(progress);
    }
    loader.finish().map(|()| progress)
}

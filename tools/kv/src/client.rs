//! Tools that connect to a running store: [`backup`], [`restore`] and [`copy()`].
//!
//! They need the `admin` role and the address of any one node, with or without forwarding.

mod backup_file;
mod copy;
mod endpoint;
mod loader;
pub(crate) mod lock;
mod route;
mod source;

use std::io;
use std::path::{Path, PathBuf};

use crate::machine::dump::Piece;
use crate::server::builtin::BACKUP;
use backup_file::{PartialFile, Reader, Writer};
pub use copy::{CopyOptions, copy};
pub use endpoint::Endpoint;
use loader::{Loader, MARKER};

/// Why a backup, restore or copy failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A server is unreachable, or rejected a command.
    #[error("{server}: {why}")]
    Server {
        /// The server's address.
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
    /// A backup file is truncated or corrupt.
    #[error("{}: at byte {offset}: {why}", .file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The offset of the first bad block.
        offset: u64,
        /// The reason.
        why: &'static str,
    },
    /// The source of a copy has keys of an unsupported type or size, or hashes with expiring fields.
    /// Nothing was written.
    #[error("{server} has keys that the store cannot hold: {keys}")]
    Unsupported {
        /// The source's address.
        server: String,
        /// The number of such keys per type, each with an example.
        keys: String,
    },
    /// A precondition failed. Nothing was written.
    #[error("{0}")]
    Refused(String),
}

/// The progress of a backup, restore or copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The input is still being validated, and nothing has been written.
    pub is_checking: bool,
    /// The number of keys processed.
    pub keys: u64,
    /// The approximate total number of keys; 0 if not known yet.
    pub keys_total: u64,
    /// The number of keys skipped.
    pub skipped: u64,
    /// The number of keys in the source's other Redis databases, which are not copied.
    pub in_other_databases: u64,
    /// When the backup was taken, in Unix milliseconds; 0 for a copy.
    pub time_ms: u64,
}

fn complete_keys(pieces: &[Piece<'_>]) -> u64 {
    pieces.iter().filter(|piece| piece.is_last).count() as u64
}

/// Writes a consistent snapshot of all keys of a running store to a file. The file is created or replaced atomically,
/// once it is complete and durable. Locks are not included.
///
/// # Errors
/// If the store or one of the nodes that send its keys fails, or the file cannot be written.
pub fn backup(store: &Endpoint, file: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Progress, Error> {
    let mut partial = PartialFile::create(file)?;
    let progress = write_backup(store, partial.writer(), on_progress)?;
    partial.finish().map(|()| progress)
}

/// Like [`backup`], to a stream. After a failure, the stream has a part of a backup, which [`verify`] rejects.
///
/// # Errors
/// As for [`backup`]; the stream is called `-`.
pub fn backup_to(
    store: &Endpoint,
    out: &mut dyn io::Write,
    on_progress: &mut dyn FnMut(Progress),
) -> Result<Progress, Error> {
    write_backup(store, Writer::new(Path::new("-"), out), on_progress)
}

fn write_backup(
    store: &Endpoint,
    mut writer: Writer<'_>,
    on_progress: &mut dyn FnMut(Progress),
) -> Result<Progress, Error> {
    let mut link = store.connect_to_store()?;
    let (time_ms, keys_total) = link.query(redis::cmd(BACKUP).arg("begin"))?;
    let mut progress = Progress { keys_total, time_ms, ..Progress::default() };
    writer.begin(crate::cluster::random(), time_ms)?;
    while let Some(chunk) = link.query::<Option<Vec<u8>>>(redis::cmd(BACKUP).arg("next"))? {
        progress.keys +=
            complete_keys(&Piece::all_in(&chunk).ok_or_else(|| link.error("received a malformed backup chunk"))?);
        writer.chunk(&chunk)?;
        on_progress(progress);
    }
    writer.finish(progress.keys).map(|()| progress)
}

/// Reads a backup file to the end, and verifies its checksums and structure.
///
/// # Errors
/// If the file cannot be read, or is damaged.
pub fn verify(file: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Progress, Error> {
    let mut reader = Reader::open(file)?;
    let mut progress = Progress { is_checking: true, time_ms: reader.time_ms(), ..Progress::default() };
    while let Some(pieces) = reader.next()? {
        progress.keys += complete_keys(&pieces);
        on_progress(progress);
    }
    Ok(Progress { keys_total: progress.keys, ..progress })
}

/// Restores a backup into an empty store, after [verifying](verify) the file. The number of groups may differ.
///
/// The key `synod:loading` records the progress until the end, so that the same call resumes after an interruption.
///
/// # Errors
/// If the file is corrupt, or the store has other keys or rejects a command, for example at its memory limit.
pub fn restore(store: &Endpoint, file: &Path, on_progress: &mut dyn FnMut(Progress)) -> Result<Progress, Error> {
    if file.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(Error::Refused(format!("{}: not a regular file: a restore reads its file twice", file.display())));
    }
    let mut reader = Reader::open(file)?;
    let mut loader = Loader::connect(store, format!("backup {:016x}", reader.id()))?;
    let mut progress = Progress { is_checking: false, keys: 0, ..verify(file, on_progress)? };
    let done = loader.begin()?;
    let mut chunks = 0;
    while let Some(mut pieces) = reader.next()? {
        let ends_with_a_key = pieces.last().is_some_and(|piece| piece.is_last);
        // The backup may be of a store that was itself being restored.
        pieces.retain(|piece| piece.key != MARKER);
        chunks += 1;
        if chunks > done {
            loader.load(&pieces)?;
            if ends_with_a_key {
                loader.record(chunks)?;
            }
        }
        progress.keys += complete_keys(&pieces);
        on_progress(progress);
    }
    loader.finish().map(|()| progress)
}

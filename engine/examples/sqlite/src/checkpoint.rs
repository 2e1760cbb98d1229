//! Checkpoints: a read snapshot of the database, copied by SQLite's online backup while entries are still applied.
//!
//! | Offset | Bytes | Field | |
//! |---:|---:|---|---|
//! | 0 | 8 | magic | `SYNODSQL` |
//! | 8 | 8 | version | 1; any other is rejected |
//! | 16 | 8 | index | the last applied entry |
//! | 24 | 8 | bytes | the size of the database |
//! | 32 | bytes | database | an SQLite file |
//!
//! All integers are little-endian. The format needs no checksum: Synod verifies its own before it restores a
//! checkpoint.
//!
//! Invariants: a view holds the state at the time it was opened, regardless of later commits. A restore replaces the
//! database in one transaction, so a crash leaves either the old or the new one, and open readers are unaffected.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};
use synod::{Checkpoint, MachineError};

use crate::database;

const MAGIC: &[u8; 8] = b"SYNODSQL";
const VERSION: u64 = 1;
const HEADER_BYTES: usize = 32;
/// The name prefix of temporary files.
const PREFIX: &str = ".synod-temporary-";
/// Pages copied per backup step.
const PAGES: i32 = 1024;

/// Removes temporary files left by a crash.
pub(crate) fn remove_temp_files(dir: &Path) -> io::Result<()> {
    let files = match std::fs::read_dir(dir) {
        Ok(files) => files,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for file in files {
        let file = file?;
        if file.file_name().to_str().is_some_and(|name| name.starts_with(PREFIX)) {
            std::fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

pub(crate) fn temporary(dir: &Path) -> io::Result<tempfile::NamedTempFile> {
    tempfile::Builder::new().prefix(PREFIX).tempfile_in(dir)
}

/// A read snapshot of the database.
pub(crate) struct View {
    /// Holds an open read transaction.
    connection: Connection,
    dir: PathBuf,
    index: u64,
}

impl View {
    /// Opens a snapshot at the applied index `index`. It costs one connection, regardless of the database's size.
    pub(crate) fn open(dir: &Path, index: u64) -> Result<Self, MachineError> {
        let connection = database::open_reader(&database::file_in(dir))?;
        // The first read establishes the transaction's snapshot.
        connection.execute_batch("BEGIN")?;
        let applied = database::applied(&connection)?;
        if applied != index {
            return Err(format!("the database's applied index is {applied} instead of {index}").into());
        }
        Ok(Self { connection, dir: dir.to_owned(), index })
    }

    /// Copies the snapshot to a file and releases it, because SQLite cannot reset its WAL while a snapshot is open.
    fn copy(self) -> io::Result<tempfile::NamedTempFile> {
        let copy = temporary(&self.dir)?;
        let mut to = Connection::open(copy.path()).map_err(io::Error::other)?;
        // The copy needs no journal or sync: after a crash it is deleted. It must end up as a single file, without a
        // WAL.
        let pragmas = "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF";
        to.execute_batch(pragmas).map_err(io::Error::other)?;
        copy_pages(&self.connection, &mut to).map_err(io::Error::other)?;
        let mode: String =
            to.query_row("PRAGMA journal_mode = DELETE", [], |row| row.get(0)).map_err(io::Error::other)?;
        if mode != "delete" {
            return Err(io::Error::other(format!("the copy's journal_mode is {mode} instead of delete")));
        }
        database::record_uid(&to, None).map_err(io::Error::other)?;
        Ok(copy)
    }
}

impl Checkpoint for View {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let index = self.index;
        let copy = self.copy()?;
        write_file(copy.path(), index, out)
    }
}

/// Writes a database file that nobody has open as the checkpoint of `index`.
pub(crate) fn write_file(path: &Path, index: u64, out: &mut dyn Write) -> io::Result<()> {
    let mut file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(MAGIC);
    [VERSION, index, bytes].iter().for_each(|number| header.extend_from_slice(&number.to_le_bytes()));
    out.write_all(&header)?;
    let copied = io::copy(&mut Read::by_ref(&mut file).take(bytes), out)?;
    if copied == bytes { Ok(()) } else { Err(io::Error::other("the copy is truncated")) }
}

fn copy_pages(from: &Connection, to: &mut Connection) -> rusqlite::Result<()> {
    let backup = Backup::new(from, to)?;
    loop {
        match backup.step(PAGES)? {
            StepResult::Done => return Ok(()),
            StepResult::More => {}
            // This process has no other user of these two connections, so there is no point in retrying.
            step => {
                return Err(rusqlite::Error::SqliteFailure(
                    rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_BUSY),
                    Some(format!("the database backup returned {step:?}: another process holds a lock")),
                ));
            }
        }
    }
}

/// Streams a checkpoint into a temporary file next to the database, and validates it.
pub(crate) fn receive(dir: &Path, index: u64, input: &mut dyn Read) -> Result<tempfile::NamedTempFile, MachineError> {
    let mut header = [0; HEADER_BYTES];
    input.read_exact(&mut header)?;
    let number = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("eight bytes"));
    if header[..8] != *MAGIC || number(8) != VERSION {
        return Err("the checkpoint has an unknown format or version".into());
    }
    let (found, bytes) = (number(16), number(24));
    if found != index {
        return Err(format!("the checkpoint has index {found} instead of {index}").into());
    }
    let mut received = temporary(dir)?;
    let copied = io::copy(&mut (&mut *input).take(bytes), &mut received)?;
    if copied != bytes || input.read(&mut [0])? != 0 {
        return Err(format!("the checkpoint's size differs from the {bytes} bytes in its header").into());
    }
    let connection = open_received(received.path())?;
    let verdict: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    if verdict != "ok" {
        return Err(format!("the checkpoint's database is damaged: {verdict}").into());
    }
    let applied = database::applied(&connection)?;
    if applied != index {
        return Err(format!("the checkpoint's database has index {applied} instead of {index}").into());
    }
    Ok(received)
}

fn open_received(path: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX)
}

/// Replaces the database with the received one, in a single transaction that is durable on return.
pub(crate) fn install(received: &tempfile::NamedTempFile, into: &mut Connection) -> Result<(), MachineError> {
    let from = open_received(received.path())?;
    // Cached statements were compiled against the old schema.
    into.flush_prepared_statement_cache();
    Ok(copy_pages(&from, into)?)
}

//! Opens the database file, and maintains the tables that hold the replication state.
//!
//! | table | holds |
//! |---|---|
//! | `synod_state` | the index of the last applied entry |
//! | `synod_outcomes` | the outcomes of the last [`OUTCOMES_KEPT`] entries, and a row with the group's uid |
//!
//! Both are written in the same transaction as the entries themselves, so they are equal on all nodes at the same index.

use std::fs::{DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, OptionalExtension};
use serde::{Deserialize, Serialize};

/// How many entries' outcomes are kept.
pub const OUTCOMES_KEPT: u64 = 4096;
/// The key of the uid's row. A table of its own would make nodes of release 0.1.3 reject each change of the schema.
pub(crate) const UID_ROW: i64 = 1 << 62;
/// The maximum length of an outcome's error message.
const ERROR_BYTES_MAX: usize = 1024;
/// Identifies this program's files in SQLite's header: "SYND".
const APPLICATION_ID: i32 = 0x5359_4e44;
/// Must be equal on all nodes, because a checkpoint is copied page by page.
pub(crate) const PAGE_BYTES: u32 = 4096;

/// Why a database cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// An error from SQLite.
    #[error("{path}: {error}")]
    Sqlite {
        /// The file.
        path: PathBuf,
        /// The error.
        error: rusqlite::Error,
    },
    /// An I/O error.
    #[error("{path}: {error}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        error: std::io::Error,
    },
    /// The file belongs to another program.
    #[error(
        "{path} belongs to another program (application id {found:#x}): move it aside. To replicate it, use the request `import`"
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The application id in the file's header.
        found: i32,
    },
}

/// The outcome of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The entry's log index.
    pub index: u64,
    /// The number of rows changed, including by triggers and foreign key actions.
    pub changes: u64,
    /// The reason, if SQLite or a determinism rule rejected the entry. It then changed nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Outcome {
    /// The outcome of a rejected entry.
    pub(crate) fn refused(index: u64, mut error: String) -> Self {
        if error.len() > ERROR_BYTES_MAX {
            let end = (0..=ERROR_BYTES_MAX).rev().find(|end| error.is_char_boundary(*end)).unwrap_or(0);
            error.truncate(end);
        }
        Self { index, changes: 0, error: Some(error) }
    }
}

/// The path of the database file in `dir`.
pub(crate) fn file_in(dir: &Path) -> PathBuf {
    dir.join("database.sqlite")
}

/// Opens or creates the database in `dir` for writing. Fails if the file belongs to another program.
pub(crate) fn open_writer(dir: &Path) -> Result<Connection, DatabaseError> {
    let path = file_in(dir);
    let io = |error| DatabaseError::Io { path: dir.to_owned(), error };
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io)?;
    // An earlier version has left it readable. It may belong to another user, if it is a volume's root.
    let _ = std::fs::set_permissions(dir, Permissions::from_mode(0o700));
    // SQLite would let other users read a new file, and gives its journals the same permissions. An existing file is not
    // opened here: closing it would release SQLite's locks.
    match File::options().write(true).create_new(true).mode(0o600).open(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(io(error)),
        _ => {}
    }
    let sqlite = |error| DatabaseError::Sqlite { path: path.clone(), error };
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(&path, flags).map_err(sqlite)?;
    let application_id = connection.query_row("PRAGMA application_id", [], |row| row.get(0)).map_err(sqlite)?;
    let tables: i64 =
        connection.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0)).map_err(sqlite)?;
    if application_id != APPLICATION_ID && (application_id != 0 || tables > 0) {
        return Err(DatabaseError::Foreign { path, found: application_id });
    }
    configure(&connection).map_err(sqlite)?;
    let sync = |path: &Path| std::fs::File::open(path).and_then(|file| file.sync_all());
    if application_id == APPLICATION_ID {
        // If the previous process was killed, its last commit may not be durable yet.
        sync(&path.with_extension("sqlite-wal")).map_err(io)?;
        return Ok(connection);
    }
    initialize(&connection, 0).map_err(sqlite)?;
    // The directory entries of the new file and directory must also survive a power cut.
    sync(dir).and_then(|()| dir.parent().filter(|parent| parent.exists()).map_or(Ok(()), sync)).map_err(io)?;
    Ok(connection)
}

/// Adds the tables of the replication state.
pub(crate) fn initialize(connection: &Connection, applied: u64) -> rusqlite::Result<()> {
    // One transaction, so that a crash leaves the file either empty or fully initialized.
    let make = format!(
        "BEGIN IMMEDIATE;
         PRAGMA application_id = {APPLICATION_ID};
         CREATE TABLE synod_state (one INTEGER PRIMARY KEY CHECK (one = 1), applied INTEGER NOT NULL);
         CREATE TABLE synod_outcomes (at INTEGER PRIMARY KEY, changes INTEGER NOT NULL, error TEXT);
         INSERT INTO synod_state VALUES (1, {applied});
         COMMIT"
    );
    connection.execute_batch(&make)
}

fn configure(connection: &Connection) -> rusqlite::Result<()> {
    // Every commit is synced, so `durable_index` is the applied index. Sort buffers and statement journals stay in
    // memory (`temp_store`), so they cannot run out of disk space.
    connection.execute_batch(&format!(
        "PRAGMA page_size = {PAGE_BYTES};
         PRAGMA synchronous = FULL;
         PRAGMA temp_store = MEMORY;
         PRAGMA foreign_keys = ON;
         PRAGMA journal_size_limit = {}",
        64 << 20
    ))?;
    let mode: String = connection.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0))?;
    if mode != "wal" {
        return Err(rusqlite::Error::SqliteFailure(
            rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CANTOPEN),
            Some(format!("the file system does not support SQLite's WAL (journal_mode is {mode}): use a local disk")),
        ));
    }
    Ok(())
}

/// Opens a read-only connection to the database file.
pub(crate) fn open_reader(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags)?;
    connection.execute_batch("PRAGMA query_only = ON; PRAGMA temp_store = MEMORY")?;
    // A query must not attach other files.
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    Ok(connection)
}

/// The index of the last applied entry.
pub(crate) fn applied(connection: &Connection) -> rusqlite::Result<u64> {
    connection.query_row("SELECT applied FROM synod_state", [], |row| row.get(0))
}

/// The uid of the group that the database belongs to.
pub(crate) fn uid(connection: &Connection) -> rusqlite::Result<Option<u128>> {
    let text = outcome(connection, UID_ROW as u64)?.and_then(|row| row.error);
    Ok(text.and_then(|text| u128::from_str_radix(&text, 16).ok()))
}

pub(crate) fn record_uid(connection: &Connection, uid: Option<u128>) -> rusqlite::Result<()> {
    match uid {
        Some(uid) => {
            connection.execute("REPLACE INTO synod_outcomes VALUES (?1, 0, ?2)", (UID_ROW, format!("{uid:032x}")))
        }
        None => connection.execute("DELETE FROM synod_outcomes WHERE at = ?1", [UID_ROW]),
    }
    .map(drop)
}

/// Durably deletes the database, and its directory unless that has other files.
pub(crate) fn delete(dir: &Path) -> std::io::Result<()> {
    let file = file_in(dir);
    // A WAL without its database would be ignored, but a database without its WAL would be at an earlier index.
    for path in [file.clone(), file.with_extension("sqlite-wal"), file.with_extension("sqlite-shm")] {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    File::open(dir)?.sync_all()?;
    let _ = std::fs::remove_dir(dir);
    Ok(())
}

/// Records the applied index, and deletes old outcomes.
pub(crate) fn record_applied(connection: &Connection, index: u64) -> rusqlite::Result<()> {
    connection.prepare_cached("UPDATE synod_state SET applied = ?1")?.execute([index])?;
    let old = index.saturating_sub(OUTCOMES_KEPT);
    connection.prepare_cached("DELETE FROM synod_outcomes WHERE at <= ?1")?.execute([old])?;
    Ok(())
}

pub(crate) fn record_outcome(connection: &Connection, outcome: &Outcome) -> rusqlite::Result<()> {
    let mut insert = connection.prepare_cached("INSERT INTO synod_outcomes VALUES (?1, ?2, ?3)")?;
    insert.execute((outcome.index, outcome.changes, &outcome.error))?;
    Ok(())
}

/// The outcome of an entry, if it is still stored.
pub(crate) fn outcome(connection: &Connection, index: u64) -> rusqlite::Result<Option<Outcome>> {
    let mut select = connection.prepare_cached("SELECT changes, error FROM synod_outcomes WHERE at = ?1")?;
    select.query_row([index], |row| Ok(Outcome { index, changes: row.get(0)?, error: row.get(1)? })).optional()
}

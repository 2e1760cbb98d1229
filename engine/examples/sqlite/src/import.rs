//! Replicates an existing SQLite database: turns a copy of it into a checkpoint, from which the empty group begins.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, OptionalExtension};
use synod::MachineError;
use synod::log::Log;

use crate::{checkpoint, database};

/// The index that the imported state counts as.
const INDEX: u64 = 1;

/// Imports the database `file`, which is only read. Temporary files go to `dir`.
pub(crate) fn import(log: &Log, file: &Path, dir: &Path) -> Result<u64, MachineError> {
    let state = prepare(file, dir).map_err(|error| format!("cannot import {}: {error}", file.display()))?;
    log.import_state(state.path(), INDEX, |sent, all| eprintln!("imported {} of {} MiB", sent >> 20, all >> 20))?;
    Ok(INDEX)
}

/// The same database gives the same bytes, as a repeated import requires.
fn prepare(file: &Path, dir: &Path) -> Result<tempfile::NamedTempFile, MachineError> {
    let source = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    let unsupported = "SELECT name FROM sqlite_schema \
                       WHERE name LIKE 'synod\\_%' ESCAPE '\\' OR sql LIKE 'CREATE VIRTUAL TABLE%'";
    if let Some(name) = source.query_row(unsupported, [], |row| row.get::<_, String>(0)).optional()? {
        return Err(
            format!("drop {name} first: virtual tables and names that begin with synod_ are not supported").into()
        );
    }
    if source.query_row("PRAGMA encoding", [], |row| row.get::<_, String>(0))? != "UTF-8" {
        return Err("its text is not UTF-8: convert it with sqlite3's `.dump`".into());
    }
    let copy = checkpoint::temporary(dir)?;
    source.execute_batch(&format!("PRAGMA page_size = {}", database::PAGE_BYTES))?;
    source.execute("VACUUM INTO ?1", [copy.path().to_str().ok_or("the node's directory has no UTF-8 name")?])?;
    database::initialize(&Connection::open(copy.path())?, INDEX)?;
    let mut state = checkpoint::temporary(dir)?;
    checkpoint::write_file(copy.path(), INDEX, &mut state)?;
    Ok(state)
}

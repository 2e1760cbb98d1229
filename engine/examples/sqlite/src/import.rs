//! Replicates an existing SQLite database: turns a copy of it into a checkpoint, from which the empty group begins.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, OptionalExtension};
use synod::MachineError;
use synod::log::Log;

use crate::content::quoted;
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
    if !file.is_file() {
        return Err("there is no such file".into());
    }
    let source = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    check(&source)?;
    let copy = checkpoint::temporary(dir)?;
    source.execute_batch(&format!("PRAGMA page_size = {}", database::PAGE_BYTES))?;
    source.execute("VACUUM INTO ?1", [copy.path().to_str().ok_or("the node's directory has no UTF-8 name")?])?;
    let adapted = Connection::open(copy.path())?;
    // A node reads statistics only at its start, so its query plans, and the order of rows, could differ from the others'.
    adapted.execute_batch("DROP TABLE IF EXISTS sqlite_stat1; DROP TABLE IF EXISTS sqlite_stat4")?;
    database::initialize(&adapted, INDEX)?;
    drop(adapted);
    let mut state = checkpoint::temporary(dir)?;
    checkpoint::write_file(copy.path(), INDEX, &mut state)?;
    Ok(state)
}

/// Fails if the database has something that no entry could have created.
fn check(source: &Connection) -> Result<(), MachineError> {
    let first = |sql: &str| source.query_row(sql, [], |row| row.get::<_, String>(0)).optional();
    if first("SELECT name FROM sqlite_schema")?.is_none() {
        return Err("it has no tables".into());
    }
    if first("PRAGMA encoding")?.is_none_or(|encoding| encoding != "UTF-8") {
        return Err("its text is not UTF-8: convert it with sqlite3's `.dump`".into());
    }
    let unsupported = "SELECT name FROM sqlite_schema \
                       WHERE name LIKE 'synod\\_%' ESCAPE '\\' OR sql LIKE 'CREATE VIRTUAL TABLE%'";
    if let Some(name) = first(unsupported)? {
        return Err(format!("drop {name}: virtual tables and names that begin with synod_ are not supported").into());
    }
    let mut tables = source.prepare("SELECT name FROM pragma_table_list WHERE type = 'table' AND NOT wr")?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        // Columns may hide some of these names.
        for rowid in ["rowid", "_rowid_", "oid"] {
            if first(&format!("SELECT '' FROM {} WHERE {rowid} = {}", quoted(&table), i64::MAX))?.is_some() {
                return Err(
                    format!("{table} has the largest rowid of all, and SQLite would draw the next at random").into()
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared(sql: &str) -> Result<Vec<u8>, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("existing");
        Connection::open(&file).unwrap().execute_batch(sql).unwrap();
        Ok(std::fs::read(prepare(&file, dir.path()).map_err(|error| error.to_string())?).unwrap())
    }

    #[test]
    fn a_database_that_could_make_replicas_differ_is_refused() {
        let largest = format!("CREATE TABLE t (rowid); INSERT INTO t (oid) VALUES ({})", i64::MAX);
        for (sql, reason) in [
            (&*largest, "largest rowid"),
            ("", "no tables"),
            ("PRAGMA encoding = 'UTF-16'; CREATE TABLE t (a)", "UTF-8"),
            ("CREATE TABLE Synod_t (a)", "drop Synod_t"),
        ] {
            assert!(prepared(sql).is_err_and(|error| error.contains(reason)), "{sql}");
        }
    }

    #[test]
    fn statistics_are_left_out() {
        let bytes = prepared("CREATE TABLE t (a UNIQUE); INSERT INTO t VALUES (1); ANALYZE").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let received = checkpoint::receive(dir.path(), INDEX, &mut &*bytes).unwrap();
        let count = "SELECT count(*) FROM sqlite_schema WHERE name LIKE 'sqlite_stat%'";
        assert_eq!(Connection::open(received.path()).unwrap().query_row(count, [], |row| row.get(0)), Ok(0));
    }
}

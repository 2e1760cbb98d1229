//! Replicates an existing SQLite database: turns a copy of it into a checkpoint, from which the empty group begins.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, OptionalExtension};
use synod::MachineError;
use synod::log::Log;

use crate::content::quoted;
use crate::{SqliteMachine, checkpoint, database};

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

/// Fails if the database has something that no entry could have created: it could stop the nodes, or make them differ.
fn check(source: &Connection) -> Result<(), MachineError> {
    if first(source, "PRAGMA encoding")?.is_none_or(|encoding| encoding != "UTF-8") {
        return Err("its text is not UTF-8: convert it with sqlite3's `.dump`".into());
    }
    check_schema(source)?;
    let mut tables = source.prepare("SELECT name FROM pragma_table_list WHERE type = 'table' AND NOT wr")?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        check_rowids(source, &table?)?;
    }
    Ok(())
}

fn first(source: &Connection, query: &str) -> rusqlite::Result<Option<String>> {
    source.query_row(query, [], |row| row.get(0)).optional()
}

/// Creates the schema in an empty state machine, so that the rules for entries judge it.
fn check_schema(source: &Connection) -> Result<(), MachineError> {
    let dir = tempfile::tempdir()?;
    let mut machine = SqliteMachine::open(dir.path())?;
    let own = "SELECT name, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY rowid";
    for object in source.prepare(own)?.query_map([], |row| <(String, String)>::try_from(row))? {
        let (name, sql) = object?;
        if let Some(reason) = machine.try_statement(&sql)? {
            return Err(format!("drop or change {name}, which could not be created here: {reason}").into());
        }
    }
    if machine.applied() == 0 { Err("it has no tables".into()) } else { Ok(()) }
}

/// After the largest rowid, SQLite picks rowids at random, or reports a full disk.
fn check_rowids(source: &Connection, table: &str) -> Result<(), MachineError> {
    let free = "SELECT column1 FROM (VALUES ('rowid'), ('_rowid_'), ('oid')) \
                WHERE column1 NOT IN (SELECT lower(name) FROM pragma_table_xinfo(?1))";
    let rowid: Option<String> = source.query_row(free, [table], |row| row.get(0)).optional()?;
    let rowid = rowid.ok_or_else(|| format!("the columns of {table} hide its rowid: rename one of them"))?;
    let column = if table == "sqlite_sequence" { "seq" } else { &rowid };
    match first(source, &format!("SELECT '' FROM {} WHERE {column} >= {}", quoted(table), i64::MAX))? {
        Some(_) => Err(format!("{table} has the largest rowid of all, after which SQLite is not deterministic").into()),
        None => Ok(()),
    }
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
        let counted = "CREATE TABLE t (a INTEGER PRIMARY KEY AUTOINCREMENT)";
        let counted = format!("{counted}; INSERT INTO t VALUES ({}); DELETE FROM t", i64::MAX);
        for (sql, reason) in [
            (&*largest, "largest rowid"),
            ("", "no tables"),
            ("PRAGMA encoding = 'UTF-16'; CREATE TABLE t (a)", "UTF-8"),
            (&*counted, "sqlite_sequence has the largest rowid"),
            ("CREATE TABLE t (rowid, OID, _rowid_)", "hide its rowid"),
            ("CREATE TABLE Synod_t (a)", "change Synod_t"),
            ("CREATE TABLE t (a); CREATE INDEX by_day ON t (date(a))", "change by_day"),
            ("CREATE TABLE t (a, b AS (date(a)))", "change t"),
            ("CREATE TABLE t (a REFERENCES synod_state (applied))", "change t"),
            ("CREATE VIRTUAL TABLE words USING fts5 (a)", "change words"),
        ] {
            assert!(prepared(sql).is_err_and(|error| error.contains(reason)), "{sql}");
        }
    }

    #[test]
    fn a_usual_schema_is_accepted_without_its_statistics() {
        let bytes = prepared(
            "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE REFERENCES later, at DEFAULT CURRENT_TIMESTAMP);
             CREATE TABLE later (a PRIMARY KEY) WITHOUT ROWID;
             CREATE VIEW v AS SELECT a FROM t;
             CREATE TRIGGER touch AFTER UPDATE ON t BEGIN UPDATE t SET at = datetime('now'); END;
             INSERT INTO later VALUES (1); INSERT INTO t (a) VALUES (1); ANALYZE",
        ).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let received = checkpoint::receive(dir.path(), INDEX, &mut &*bytes).unwrap();
        let count = "SELECT count(*) FROM sqlite_schema WHERE name LIKE 'sqlite_stat%'";
        assert_eq!(Connection::open(received.path()).unwrap().query_row(count, [], |row| row.get(0)), Ok(0));
    }
}

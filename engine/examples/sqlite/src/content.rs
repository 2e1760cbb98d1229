//! A hash of a database's logical content, independent of its page layout.

use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use crate::database;

/// A digest of a database.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Content {
    /// The index of the last applied entry.
    pub applied: u64,
    /// A 128-bit hash, in hex, of the schema and all rows in order, including the `synod_` tables. Not cryptographic.
    pub hash: String,
    /// The total number of rows in all tables.
    pub rows: u64,
}

impl Content {
    /// Computes the digest of the database's current state.
    ///
    /// # Errors
    /// If SQLite fails.
    pub fn of(connection: &mut Connection) -> rusqlite::Result<Self> {
        // Read all tables from one snapshot.
        let view = connection.transaction()?;
        let applied = database::applied(&view)?;
        let mut hash = Hash::default();
        // Page numbers are not part of the content.
        let schema = "SELECT type, name, tbl_name, sql FROM sqlite_schema ORDER BY type, name";
        hash.add_rows(&view, schema)?;
        let tables: Vec<String> = {
            let mut select = view.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name")?;
            select.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?
        };
        let mut rows = 0;
        for table in tables {
            hash.add(&[0xff]);
            rows += hash.add_rows(&view, &select_all(&view, &table)?)?;
        }
        Ok(Self { applied, hash: format!("{:032x}", hash.0), rows })
    }
}

pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Builds a query for all rows of `table`, in key order.
fn select_all(view: &Connection, table: &str) -> rusqlite::Result<String> {
    if table == "synod_outcomes" {
        return Ok(format!("SELECT rowid, * FROM synod_outcomes WHERE at < {} ORDER BY rowid", database::UID_ROW));
    }
    let without_rowid: bool =
        view.query_row("SELECT wr FROM pragma_table_list WHERE schema = 'main' AND name = ?1", [table], |row| {
            row.get(0)
        })?;
    let columns: Vec<(String, i64)> = {
        let mut select = view.prepare("SELECT name, pk FROM pragma_table_xinfo(?1)")?;
        select.query_map([table], |row| Ok((row.get(0)?, row.get(1)?)))?.collect::<Result<_, _>>()?
    };
    let from = quoted(table);
    let free = |name: &&str| !columns.iter().any(|(column, _)| column.eq_ignore_ascii_case(name));
    Ok(match ["rowid", "_rowid_", "oid"].into_iter().find(free) {
        Some(rowid) if !without_rowid => format!("SELECT {rowid}, * FROM {from} ORDER BY {rowid}"),
        _ => {
            // Order by the primary key, or by all columns if column names shadow every alias of the rowid.
            let mut key: Vec<_> = columns.iter().filter(|(_, pk)| *pk > 0).collect();
            key.sort_by_key(|(_, pk)| *pk);
            let all: Vec<_> = columns.iter().collect();
            let order = if without_rowid { key } else { all };
            let order: Vec<String> =
                order.iter().map(|(column, _)| format!("{} COLLATE BINARY", quoted(column))).collect();
            format!("SELECT * FROM {from} ORDER BY {}", order.join(", "))
        }
    })
}

/// 128-bit FNV-1a.
struct Hash(u128);

impl Default for Hash {
    fn default() -> Self {
        Self(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d)
    }
}

impl Hash {
    fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u128::from(*byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
        }
    }

    fn add_value(&mut self, value: ValueRef<'_>) {
        match value {
            ValueRef::Null => self.add(&[0]),
            ValueRef::Integer(integer) => {
                self.add(&[1]);
                self.add(&integer.to_le_bytes());
            }
            ValueRef::Real(real) => {
                self.add(&[2]);
                self.add(&real.to_bits().to_le_bytes());
            }
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => {
                self.add(&[if matches!(value, ValueRef::Text(_)) { 3 } else { 4 }]);
                self.add(&(bytes.len() as u64).to_le_bytes());
                self.add(bytes);
            }
        }
    }

    fn add_rows(&mut self, view: &Connection, select: &str) -> rusqlite::Result<u64> {
        let mut select = view.prepare(select)?;
        let columns = select.column_count();
        let (mut rows, mut count) = (select.raw_query(), 0);
        while let Some(row) = rows.next()? {
            self.add(&[5]);
            for column in 0..columns {
                self.add_value(row.get_ref(column)?);
            }
            count += 1;
        }
        Ok(count)
    }
}

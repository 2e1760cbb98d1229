//! The client API of the replicated database on one node.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use synod::{Consistency, Executed, GroupId, Handle, ReadError, RequestId, SubmitError};

use crate::content::Content;
use crate::database::{self, Outcome};
use crate::statement::{Statement, Transaction, Value};

/// The maximum number of rows that a query returns.
const ROWS_MAX: usize = 100_000;
/// The number of SQLite instructions between a query's timeout checks.
const TIMEOUT_CHECK_OPS: i32 = 10_000;

/// Why a transaction's outcome is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum ExecuteError {
    /// The submission failed. The transaction may be retried with the same request id, at any node.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The transaction was committed, but this node cannot read its outcome now. Retry with [`Database::outcome`].
    #[error("committed at index {index}, but the outcome cannot be read: {error}")]
    Unread {
        /// The transaction's log index.
        index: u64,
        /// Why the read failed.
        error: QueryError,
    },
    /// The transaction was committed, but so long ago that its outcome has been deleted.
    #[error("committed at index {0}, but the outcome has expired: query the affected rows instead")]
    Forgotten(u64),
}

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// This node could not provide the requested consistency.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// SQLite returned an error.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    /// The statement is not read-only.
    #[error("a query must not write: execute it as a transaction")]
    Writes,
    /// The query returned too many rows.
    #[error("the query returns more than 100000 rows: paginate with LIMIT")]
    TooMany,
    /// The query timed out.
    #[error("the query timed out")]
    TimedOut,
}

/// The result of a query.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Rows {
    /// The column names.
    pub columns: Vec<String>,
    /// The rows.
    pub rows: Vec<Vec<Value>>,
}

/// One node's handle to the replicated database.
///
/// Writes go through the group's log, from any node. Each has a request id, so a retry after an unknown outcome takes
/// effect only once. A read first waits until this node has applied up to the read index. It then runs on the caller's
/// thread with its own connection, so it never blocks the shard.
#[derive(Clone)]
pub struct Database {
    handle: Handle,
    group: GroupId,
    path: PathBuf,
    timeout: Duration,
}

impl Database {
    /// Creates a handle to the database that `group`'s state machine keeps in `dir`. `timeout` applies to each request.
    pub fn new(handle: Handle, group: GroupId, dir: &Path, timeout: Duration) -> Self {
        Self { handle, group, path: database::file_in(dir), timeout }
    }

    /// Executes a transaction exactly once on all nodes, and returns its outcome. A rejection by SQLite is also an
    /// outcome.
    ///
    /// # Errors
    /// If the outcome is unavailable on this node.
    pub fn execute(&self, id: RequestId, transaction: &Transaction) -> Result<Outcome, ExecuteError> {
        // Outcomes are stored in the database rather than returned as responses, so that they survive a restart.
        match self.handle.submit_once(self.group, id, &transaction.encode(), self.timeout).wait() {
            Ok(Executed { committed, .. }) | Err(SubmitError::AnswerLost(Some(committed))) => {
                self.outcome(committed.first_index)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the outcome of the entry at `index`.
    ///
    /// # Errors
    /// If this node does not apply the entry in time, or the outcome has been deleted.
    pub fn outcome(&self, index: u64) -> Result<Outcome, ExecuteError> {
        let read = || -> Result<Option<Outcome>, QueryError> {
            let connection = self.reader(Consistency::AtLeast(index))?;
            Ok(database::outcome(&connection, index)?)
        };
        let outcome = read().map_err(|error| ExecuteError::Unread { index, error })?;
        outcome.ok_or(ExecuteError::Forgotten(index))
    }

    /// Runs a query on this node's database.
    ///
    /// # Errors
    /// If this node cannot provide `consistency`, or the query fails.
    pub fn query(&self, statement: &Statement, consistency: Consistency) -> Result<Rows, QueryError> {
        let connection = self.reader(consistency)?;
        let mut prepared = connection.prepare(&statement.sql)?;
        if !prepared.readonly() {
            return Err(QueryError::Writes);
        }
        let columns = prepared.column_names().into_iter().map(str::to_owned).collect::<Vec<_>>();
        let mut found = prepared.query(rusqlite::params_from_iter(&statement.parameters))?;
        let mut rows = Vec::new();
        let timed_out = |error: rusqlite::Error| match error.sqlite_error_code() {
            Some(rusqlite::ErrorCode::OperationInterrupted) => QueryError::TimedOut,
            _ => error.into(),
        };
        while let Some(row) = found.next().map_err(timed_out)? {
            if rows.len() == ROWS_MAX {
                return Err(QueryError::TooMany);
            }
            let value = |column| row.get_ref(column).map(Value::from);
            rows.push((0..columns.len()).map(value).collect::<Result<_, _>>()?);
        }
        Ok(Rows { columns, rows })
    }

    /// Returns a digest of this node's database.
    ///
    /// # Errors
    /// If this node cannot provide `consistency`, or the database cannot be read.
    pub fn content(&self, consistency: Consistency) -> Result<Content, QueryError> {
        Ok(Content::of(&mut self.reader(consistency)?)?)
    }

    /// Waits until the database satisfies `consistency`, then opens a read-only connection.
    fn reader(&self, consistency: Consistency) -> Result<Connection, QueryError> {
        self.handle.read_index(self.group, consistency, self.timeout).wait()?;
        let connection = database::open_reader(&self.path)?;
        // Limit the reader's lifetime, because SQLite cannot reset its WAL during a read.
        let deadline = Instant::now() + self.timeout;
        connection.progress_handler(TIMEOUT_CHECK_OPS, Some(move || Instant::now() >= deadline))?;
        Ok(connection)
    }
}

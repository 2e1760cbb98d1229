//! The state machine: applies a group's entries to SQLite.
//!
//! Invariants: an entry is atomic, and the applied index advances in the same transaction even if the entry is
//! rejected. An outcome depends only on the entry and the database, not on batching. A node-local error stops the node,
//! and is never recorded as an outcome.

use std::io::Read;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

use crate::checkpoint;
use crate::database::{self, DatabaseError, Outcome};
use crate::rules::{Guard, Verdict, refusal_of_text};
use crate::statement::Transaction;

/// An SQLite database as a Synod state machine.
///
/// Run it on an apply thread: each commit waits for the disk, and a statement may be slow.
pub struct SqliteMachine {
    connection: Connection,
    guard: Guard,
    dir: PathBuf,
    applied: u64,
    uid: Option<u128>,
}

/// The result of applying entries in one transaction.
enum RunResult {
    Committed,
    /// A statement rolled back the whole transaction, including earlier entries (`INSERT OR ROLLBACK`).
    RolledBack,
}

enum EntryResult {
    Finished(Outcome),
    /// The entry rolled back the whole transaction, for this reason.
    RolledBack(String),
}

impl SqliteMachine {
    /// Opens or creates the database in `dir`, a directory of its own. All its content is durable on return.
    ///
    /// # Errors
    /// If the database cannot be opened, or belongs to another program.
    pub fn open(dir: &Path) -> Result<Self, DatabaseError> {
        checkpoint::remove_temp_files(dir).map_err(|error| DatabaseError::Io { path: dir.to_owned(), error })?;
        let connection = database::open_writer(dir)?;
        let path = database::file_in(dir);
        let sqlite = |error| DatabaseError::Sqlite { path: path.clone(), error };
        let guard = Guard::install(&connection).map_err(sqlite)?;
        let applied = database::applied(&connection).map_err(sqlite)?;
        let uid = database::uid(&connection).map_err(sqlite)?;
        Ok(Self { connection, guard, dir: dir.to_owned(), applied, uid })
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Applies a statement outside any group. Returns the reason if it is rejected.
    pub(crate) fn try_statement(&mut self, sql: &str) -> rusqlite::Result<Option<String>> {
        let index = self.applied + 1;
        self.run_separately([(index, &*Transaction::one(sql, []).encode())].into_iter())?;
        Ok(database::outcome(&self.connection, index)?.and_then(|outcome| outcome.error))
    }

    /// Simulates a disk that is full after this many pages.
    #[cfg(test)]
    pub(crate) fn limit_pages(&self, pages: u32) {
        let limit = format!("PRAGMA max_page_count = {pages}");
        self.connection.query_row(&limit, [], |_| Ok(())).expect("it is a pragma");
    }

    /// Applies entries in one transaction.
    fn run<'a>(&mut self, entries: impl Iterator<Item = (u64, &'a [u8])>) -> rusqlite::Result<RunResult> {
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        let mut last = self.applied;
        for (index, entry) in entries {
            match self.entry(index, entry)? {
                EntryResult::Finished(outcome) => database::record_outcome(&self.connection, &outcome)?,
                EntryResult::RolledBack(_) => return Ok(RunResult::RolledBack),
            }
            last = index;
        }
        self.commit(last)?;
        Ok(RunResult::Committed)
    }

    /// Applies each entry in its own transaction: the fallback if an entry rolls back the whole transaction.
    fn run_separately<'a>(&mut self, entries: impl Iterator<Item = (u64, &'a [u8])>) -> rusqlite::Result<()> {
        for (index, entry) in entries {
            self.connection.execute_batch("BEGIN IMMEDIATE")?;
            let outcome = match self.entry(index, entry)? {
                EntryResult::Finished(outcome) => outcome,
                EntryResult::RolledBack(reason) => {
                    self.connection.execute_batch("BEGIN IMMEDIATE")?;
                    Outcome::refused(index, reason)
                }
            };
            database::record_outcome(&self.connection, &outcome)?;
            self.commit(index)?;
        }
        Ok(())
    }

    fn commit(&mut self, last: u64) -> rusqlite::Result<()> {
        database::record_applied(&self.connection, last)?;
        self.connection.execute_batch("COMMIT")?;
        self.applied = last;
        Ok(())
    }

    /// Applies one entry within the open transaction.
    fn entry(&self, index: u64, entry: &[u8]) -> rusqlite::Result<EntryResult> {
        let transaction = match Transaction::decode(entry) {
            Ok(transaction) => transaction,
            Err(reason) => return Ok(EntryResult::Finished(Outcome::refused(index, reason))),
        };
        if let Some(reason) = transaction.statements.iter().find_map(|statement| refusal_of_text(&statement.sql)) {
            return Ok(EntryResult::Finished(Outcome::refused(index, reason)));
        }
        let connection = &self.connection;
        connection.execute_batch("SAVEPOINT synod_entry")?;
        let before = connection.total_changes();
        match self.guard.run(connection, || execute(connection, &transaction)) {
            Verdict::Done(()) => {
                connection.execute_batch("RELEASE synod_entry")?;
                // SQLite counts in 32 bits.
                let changes = u64::from(connection.total_changes().wrapping_sub(before) as u32);
                Ok(EntryResult::Finished(Outcome { index, changes, error: None }))
            }
            Verdict::Refused(reason) if connection.is_autocommit() => Ok(EntryResult::RolledBack(reason)),
            Verdict::Refused(reason) => {
                connection.execute_batch("ROLLBACK TO synod_entry; RELEASE synod_entry")?;
                Ok(EntryResult::Finished(Outcome::refused(index, reason)))
            }
            Verdict::Failed(error) => Err(error),
        }
    }
}

fn execute(connection: &Connection, transaction: &Transaction) -> rusqlite::Result<()> {
    for statement in &transaction.statements {
        let mut prepared = connection.prepare(&statement.sql)?;
        // Skip empty text and no-ops: SQLite reports running the former as API misuse.
        if prepared.readonly() && prepared.column_count() == 0 {
            continue;
        }
        let mut rows = prepared.query(rusqlite::params_from_iter(&statement.parameters))?;
        // Discard returned rows, since the proposer may be gone.
        while rows.next()?.is_some() {}
    }
    Ok(())
}

/// The error that stops this node.
fn fatal(dir: &Path, error: &rusqlite::Error) -> MachineError {
    format!(
        "{}: {error}: this node stops, because its database would diverge. Fix the cause (a full or failing \
         disk, or another process that locks the file) and restart the node; it then catches up from the log",
        database::file_in(dir).display()
    )
    .into()
}

impl StateMachine for SqliteMachine {
    fn durable_index(&self) -> u64 {
        self.applied
    }

    fn stored_uid(&self) -> Option<u128> {
        self.uid
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        database::record_uid(&self.connection, Some(uid))?;
        self.uid = Some(uid);
        Ok(())
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.apply_batches(&[*batch])
    }

    fn apply_batches(&mut self, batches: &[CommittedBatch<'_>]) -> Result<(), MachineError> {
        let applied = self.applied;
        let pending = || batches.iter().flat_map(CommittedBatch::iter).filter(|(index, _)| *index > applied);
        let result = match self.run(pending()) {
            Ok(RunResult::RolledBack) => self.run_separately(pending()),
            Ok(RunResult::Committed) => Ok(()),
            Err(error) => Err(error),
        };
        result.map_err(|error| fatal(&self.dir, &error))
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoints_on_demand(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(checkpoint::View::open(&self.dir, self.applied)?))
    }

    fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        let received = checkpoint::receive(&self.dir, index, input)?;
        database::record_uid(&Connection::open(received.path())?, self.uid)?;
        checkpoint::install(&received, &mut self.connection)?;
        self.applied = index;
        Ok(())
    }

    /// After a failure, the node refuses to start another group on the data that is left.
    fn dropped(&mut self) {
        let deleted = checkpoint::remove_temp_files(&self.dir).and_then(|()| database::delete(&self.dir));
        if let Err(error) = deleted
            && error.kind() != std::io::ErrorKind::NotFound
        {
            eprintln!("warning: cannot delete the dropped database in {}: {error}", self.dir.display());
        }
    }

    /// Each entry may commit separately, so a crash can leave a batch partly applied. The batch is then replayed in
    /// full.
    fn skips_what_it_holds(&self) -> bool {
        true
    }
}

//! Determinism rules: a replicated statement must have the same effect on every node.
//!
//! Three checks complement each other. An authorizer checks each statement as it is compiled. Nondeterministic
//! functions are replaced by stubs that fail, because SQLite compiles default values without calling the authorizer.
//! And a statement's effects are checked before they are committed.
//!
//! Invariants: anything not known to be deterministic is rejected. A rejection depends only on the statement and the
//! database. No statement can access the `synod_` tables. Rejection messages are stored in `synod_outcomes`, so
//! rewording one would make replicas of different builds diverge.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{Action, AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};

/// The name prefix of the tables that hold the replication state.
pub(crate) const RESERVED_PREFIX: &str = "synod_";
/// The number of such tables.
const RESERVED_TABLES: i64 = 2;
/// The maximum size of a string, blob or row. The number of rows that a statement creates is not limited.
const VALUE_BYTES_MAX: i32 = 16 << 20;

/// Functions that depend only on their arguments, on every CPU. The C math library's functions (sin, exp, pow) are
/// excluded, because their last digit depends on the CPU.
const FUNCTIONS: &str = "-> ->> abs avg ceil ceiling char coalesce concat concat_ws count cume_dist degrees dense_rank \
    first_value floor format glob group_concat hex if ifnull iif instr json json_array json_array_insert \
    json_array_length json_each json_error_position json_extract json_group_array json_group_object json_insert \
    json_object json_patch json_pretty json_quote json_remove json_replace json_set json_tree json_type json_valid jsonb \
    jsonb_array jsonb_array_insert jsonb_each jsonb_extract jsonb_group_array jsonb_group_object jsonb_insert \
    jsonb_object jsonb_patch jsonb_remove jsonb_replace jsonb_set jsonb_tree lag last_value lead length like likelihood \
    likely lower ltrim max median min mod nth_value ntile nullif octet_length percent_rank percentile percentile_cont \
    percentile_disc pi printf quote radians rank replace round row_number rtrim sign soundex sqrt string_agg substr \
    substring subtype sum total trim trunc typeof unhex unicode unistr unistr_quote unlikely upper zeroblob";
/// Functions that `ALTER TABLE` calls internally. SQLite does not let user SQL call them.
const ALTER_FUNCTIONS: &str = "sqlite_add_constraint sqlite_drop_column sqlite_drop_constraint sqlite_fail \
    sqlite_find_constraint sqlite_rename_column sqlite_rename_quotefix sqlite_rename_table sqlite_rename_test";
/// Built-in virtual tables that expose node-local details, such as pages and prepared statements.
const NODE_TABLES: &str = "dbstat sqlite_dbpage sqlite_stmt bytecode tables_used fts3tokenize";

fn is_one_of(names: &str, name: &str) -> bool {
    names.split_ascii_whitespace().any(|one| one.eq_ignore_ascii_case(name))
}

fn begins_with(name: &str, prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Whether statements may call a function.
pub(crate) fn is_allowed_function(name: &str) -> bool {
    is_one_of(FUNCTIONS, name) || is_one_of(ALTER_FUNCTIONS, name)
}

fn refusal_of_function(name: &str) -> String {
    format!(
        "{name}() may differ between nodes: compute the value before the statement is proposed, and give it as a \
         parameter"
    )
}

/// A join by column names compares `rootpage` without asking the authorizer, so only the statement's text shows it.
pub(crate) fn refusal_of_text(sql: &str) -> Option<String> {
    let has =
        |names| sql.split(|letter: char| !letter.is_alphanumeric() && letter != '_').any(|word| is_one_of(names, word));
    (has("sqlite_schema sqlite_master") && has("using natural"))
        .then(|| "join sqlite_schema with ON, since its rootpage tells of this node".into())
}

/// Enforces the rules on a connection, during [`Guard::run`] only.
pub(crate) struct Guard {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    armed: AtomicBool,
    /// The statement alters a table.
    alters: AtomicBool,
    /// The statement drops a table or an index.
    drops: AtomicBool,
    /// The schema may have changed since the guard was armed.
    defines: AtomicBool,
    reason: Mutex<Option<String>>,
}

impl Guard {
    pub(crate) fn install(connection: &Connection) -> rusqlite::Result<Self> {
        let shared = Arc::new(Shared::default());
        let state = Arc::clone(&shared);
        connection.authorizer(Some(move |context: AuthContext<'_>| state.authorize(&context)))?;
        let state = Arc::clone(&shared);
        connection.update_hook(Some(move |_: Action, _: &str, _: &str, rowid| state.on_row_written(rowid)))?;
        // Set explicit limits, so that they do not depend on how each node's SQLite was built.
        for (limit, max) in [
            (Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX),
            (Limit::SQLITE_LIMIT_SQL_LENGTH, 1 << 20),
            (Limit::SQLITE_LIMIT_COLUMN, 2000),
            (Limit::SQLITE_LIMIT_EXPR_DEPTH, 200),
            (Limit::SQLITE_LIMIT_COMPOUND_SELECT, 200),
            (Limit::SQLITE_LIMIT_FUNCTION_ARG, 100),
            (Limit::SQLITE_LIMIT_VARIABLE_NUMBER, 32_766),
            (Limit::SQLITE_LIMIT_TRIGGER_DEPTH, 100),
            (Limit::SQLITE_LIMIT_ATTACHED, 0),
            (Limit::SQLITE_LIMIT_WORKER_THREADS, 0),
        ] {
            connection.set_limit(limit, max)?;
        }
        for (name, arguments) in functions_of(connection)? {
            if !is_allowed_function(&name) {
                let reason = refusal_of_function(&name);
                let refuse = move |_: &rusqlite::functions::Context<'_>| -> rusqlite::Result<i64> {
                    Err(rusqlite::Error::UserFunctionError(reason.clone().into()))
                };
                connection.create_scalar_function(&*name, arguments, FunctionFlags::SQLITE_UTF8, refuse)?;
            }
        }
        Ok(Self { shared })
    }

    /// Runs a replicated statement under the rules. If it is rejected, the caller must roll back its effects.
    pub(crate) fn run<T>(&self, connection: &Connection, run: impl FnOnce() -> rusqlite::Result<T>) -> Verdict<T> {
        let shared = &*self.shared;
        *shared.reason() = None;
        shared.alters.store(false, Ordering::Relaxed);
        shared.drops.store(false, Ordering::Relaxed);
        shared.defines.store(false, Ordering::Relaxed);
        shared.armed.store(true, Ordering::Relaxed);
        let result = run();
        shared.armed.store(false, Ordering::Relaxed);
        match (result, shared.reason().take()) {
            // A disk error takes precedence over any broken rule.
            (Err(error), _) if !is_refusal(&error) => Verdict::Failed(error),
            (_, Some(reason)) => Verdict::Refused(reason),
            (Err(error), None) => Verdict::Refused(text_of(&error)),
            (Ok(value), None) => match self.violation(connection) {
                Ok(None) => Verdict::Done(value),
                Ok(Some(reason)) => Verdict::Refused(reason.into()),
                Err(error) => Verdict::Failed(error),
            },
        }
    }

    /// Checks the statement's effects, and returns the reason to reject it, if any.
    fn violation(&self, connection: &Connection) -> rusqlite::Result<Option<&'static str>> {
        // Otherwise the commit would fail, and take the earlier entries of the transaction with it.
        if unresolved_foreign_keys(connection)? {
            return Ok(Some("FOREIGN KEY constraint failed"));
        }
        if self.shared.defines.load(Ordering::Relaxed) {
            let reserved = "SELECT count(*) FROM sqlite_schema WHERE name LIKE 'synod\\_%' ESCAPE '\\'";
            if connection.query_row(reserved, [], |row| row.get::<_, i64>(0))? != RESERVED_TABLES {
                return Ok(Some("names that begin with synod_ are the replication's own"));
            }
            // Such a foreign key would be checked on every write to the `synod_` tables.
            let keys = "SELECT count(*) FROM sqlite_schema AS s, pragma_foreign_key_list(s.name) AS f \
                        WHERE s.type = 'table' AND f.\"table\" LIKE 'synod\\_%' ESCAPE '\\'";
            if connection.query_row(keys, [], |row| row.get::<_, i64>(0))? != 0 {
                return Ok(Some("a foreign key to the replication's own tables"));
            }
        }
        Ok(None)
    }
}

/// The result of a statement under the rules.
pub(crate) enum Verdict<T> {
    Done(T),
    /// SQLite or a rule rejected the statement, as on every other node.
    Refused(String),
    /// A node-local error: this node must stop.
    Failed(rusqlite::Error),
}

impl Shared {
    fn reason(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        if !self.armed.load(Ordering::Relaxed) {
            return Authorization::Allow;
        }
        match self.violation(context) {
            None => Authorization::Allow,
            Some(reason) => {
                self.reason().get_or_insert(reason);
                Authorization::Deny
            }
        }
    }

    /// Returns the reason to reject an action, if any.
    fn violation(&self, context: &AuthContext<'_>) -> Option<String> {
        use AuthAction as A;
        let reserved = |name: &str| {
            begins_with(name, RESERVED_PREFIX)
                .then(|| "names that begin with synod_ are the replication's own".to_owned())
        };
        match context.action {
            // SQLite's authorizer reports `temp.t` as temporary only when its name is inserted into the schema.
            A::Insert { .. } if context.database_name == Some("temp") => {
                Some("what is temporary is not replicated".into())
            }
            A::Transaction { .. } | A::Savepoint { .. } => {
                Some("an entry is a transaction already: put its statements into one entry".into())
            }
            A::Attach { .. } | A::Detach { .. } => Some("only one database is replicated".into()),
            A::CreateTempIndex { .. }
            | A::CreateTempTable { .. }
            | A::CreateTempTrigger { .. }
            | A::CreateTempView { .. }
            | A::DropTempIndex { .. }
            | A::DropTempTable { .. }
            | A::DropTempTrigger { .. }
            | A::DropTempView { .. } => Some("what is temporary is not replicated".into()),
            A::Analyze { .. } => Some("statistics are samples, and could differ between nodes".into()),
            A::CreateVtable { .. } | A::DropVtable { .. } => Some("virtual tables are not replicated".into()),
            // Without recursion every statement terminates, because it only loops over existing rows.
            A::Recursive => Some("a recursive query might never end, on all nodes".into()),
            // `ALTER TABLE` uses this pragma to validate the rows.
            A::Pragma { pragma_name, .. }
                if pragma_name.eq_ignore_ascii_case("quick_check") && self.alters.load(Ordering::Relaxed) =>
            {
                None
            }
            A::Pragma { pragma_name, .. } => Some(format!("PRAGMA {pragma_name}: pragmas are each node's own")),
            A::Function { function_name } => {
                (!is_allowed_function(function_name)).then(|| refusal_of_function(function_name))
            }
            A::Read { table_name, .. } if is_one_of(NODE_TABLES, table_name) => {
                Some(format!("{table_name} tells of this node, not of the database"))
            }
            // A page number depends on how this node has batched its transactions. `DROP` itself needs it.
            A::Read { table_name: "sqlite_master", column_name: "rootpage" }
                if context.accessor.is_some() || !self.drops.load(Ordering::Relaxed) =>
            {
                Some("sqlite_schema.rootpage tells of this node, not of the database".into())
            }
            A::DropTable { table_name } | A::DropIndex { table_name, .. } => {
                self.drops.store(true, Ordering::Relaxed);
                reserved(table_name)
            }
            A::Insert { table_name } | A::Update { table_name, column_name: "seq" }
                if table_name == "sqlite_sequence" =>
            {
                Some("sqlite_sequence is SQLite's own".into())
            }
            A::AlterTable { table_name, .. } => {
                self.alters.store(true, Ordering::Relaxed);
                self.defines.store(true, Ordering::Relaxed);
                reserved(table_name)
            }
            A::CreateTable { table_name: name } | A::CreateView { view_name: name } => {
                self.defines.store(true, Ordering::Relaxed);
                reserved(name)
            }
            A::CreateIndex { index_name: name, table_name } | A::CreateTrigger { trigger_name: name, table_name } => {
                self.defines.store(true, Ordering::Relaxed);
                reserved(name).or_else(|| reserved(table_name))
            }
            A::Read { table_name, .. }
            | A::Insert { table_name }
            | A::Update { table_name, .. }
            | A::Delete { table_name }
            | A::DropTrigger { table_name, .. } => reserved(table_name),
            A::DropView { .. } | A::Reindex { .. } | A::Select => None,
            _ => Some("SQLite asks for something that these rules do not know".into()),
        }
    }

    /// The update hook: called for each row written.
    fn on_row_written(&self, rowid: i64) {
        if rowid == i64::MAX && self.armed.load(Ordering::Relaxed) {
            // After the maximum rowid, SQLite picks rowids at random, or reports a full disk if the table has
            // AUTOINCREMENT.
            let reason = "the largest rowid of all: SQLite would draw those behind it at random";
            self.reason().get_or_insert(reason.to_owned());
        }
    }
}

/// Whether an error is caused by the statement, and is thus the same on every node. Any other error counts as
/// node-local: disk, memory or file.
pub(crate) fn is_refusal(error: &rusqlite::Error) -> bool {
    let code = match error {
        rusqlite::Error::SqliteFailure(error, _) | rusqlite::Error::SqlInputError { error, .. } => error.extended_code,
        rusqlite::Error::InvalidParameterCount(..)
        | rusqlite::Error::MultipleStatement
        | rusqlite::Error::NulError(_)
        | rusqlite::Error::InvalidQuery => return true,
        _ => return false,
    };
    // The low byte is the primary result code.
    matches!(
        code & 0xff,
        ffi::SQLITE_ERROR
            | ffi::SQLITE_CONSTRAINT
            | ffi::SQLITE_MISMATCH
            | ffi::SQLITE_TOOBIG
            | ffi::SQLITE_RANGE
            | ffi::SQLITE_AUTH
    )
}

/// SQLite's error message, without the SQL text.
fn text_of(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
        error => error.to_string(),
    }
}

/// Whether the transaction currently violates a deferred foreign key.
fn unresolved_foreign_keys(connection: &Connection) -> rusqlite::Result<bool> {
    let (mut current, mut highest) = (0, 0);
    // SAFETY: the handle belongs to a connection that stays open while it is borrowed, and only this thread uses it
    // meanwhile; both numbers are written before the call returns.
    let code = unsafe {
        let status = ffi::SQLITE_DBSTATUS_DEFERRED_FKS;
        ffi::sqlite3_db_status(connection.handle(), status, &raw mut current, &raw mut highest, 0)
    };
    match code {
        ffi::SQLITE_OK => Ok(current != 0),
        code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
    }
}

/// The name and argument count of each of the connection's functions.
fn functions_of(connection: &Connection) -> rusqlite::Result<Vec<(String, i32)>> {
    let mut statement = connection.prepare("SELECT DISTINCT name, narg FROM pragma_function_list ORDER BY 1, 2")?;
    statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
}

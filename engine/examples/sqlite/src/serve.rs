//! Runs one node as a process that reads requests from standard input and replies on standard output.

use std::error::Error;
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use synod::admin::NodeChange;
use synod::error::Rejection;
use synod::machine::MachineFactory;
use synod::{Config, Node, Options, RequestId, StateMachine, SubmitError};

use crate::import::import;
use crate::protocol::{Reply, Request, Status};
use crate::{Database, ExecuteError, Outcome, SqliteMachine, sessions};

/// The group that holds the database. Several databases, or a sharded one, would use more groups.
pub const GROUP: u64 = 1;
/// The timeout for each request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A new node must fetch the whole database in this time.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The directory of a node's database, next to its data directory.
pub fn database_dir(config: &Config) -> PathBuf {
    config.dir.with_extension("sqlite")
}

/// Starts a node, and returns it with its database.
///
/// # Errors
/// If the node fails to start.
pub fn start(config: Config) -> Result<(Node, Database), Box<dyn Error>> {
    let dir = database_dir(&config);
    let main_dir = dir.clone();
    let machines: MachineFactory = Arc::new(move |group| {
        // Any other group, such as a restored copy, is a database of its own.
        let dir = if group == GROUP { main_dir.clone() } else { main_dir.with_extension(format!("sqlite-{group}")) };
        Ok(Some(Box::new(SqliteMachine::open(&dir)?) as Box<dyn StateMachine>))
    });
    let node = Node::start(config, Options { machines: Some(machines), apply_threads: 1, ..Options::default() })?;
    let database = Database::new(node.handle(), GROUP, &dir, TIMEOUT);
    Ok((node, database))
}

/// Runs a node until the input ends or has a stop request.
///
/// # Errors
/// If the node fails to start, or the input or output fails.
pub fn serve(config: Config, input: impl BufRead, mut output: impl Write) -> Result<(), Box<dyn Error>> {
    let number = config.node;
    let dir = database_dir(&config);
    let (node, database) = start(config)?;
    let mut send = |reply: &Reply| -> Result<(), Box<dyn Error>> {
        let line = serde_json::to_string(reply)?;
        writeln!(output, "{line}")?;
        Ok(output.flush()?)
    };
    send(&Reply::Started(number))?;
    for line in input.lines() {
        let reply = match serde_json::from_str::<Request>(&line?) {
            Ok(Request::Stop) => break,
            Ok(request) => handle_request(&node, &database, &dir, request),
            Err(error) => Reply::Failed(format!("invalid request: {error}")),
        };
        send(&reply)?;
    }
    node.shutdown();
    Ok(())
}

fn handle_request(node: &Node, database: &Database, dir: &Path, request: Request) -> Reply {
    match request {
        Request::NewClient => match node.handle().new_request_id(GROUP, TIMEOUT).wait() {
            Ok(id) => Reply::Client(id.client),
            Err(error) => Reply::Again(error.to_string()),
        },
        Request::Submit { client, sequence, transaction } => {
            reply_with(database.execute(RequestId { client, sequence }, &transaction))
        }
        Request::OpenSession => sessions::open(&node.handle()),
        Request::Execute { session, sequence, transaction } => {
            sessions::execute(&node.handle(), database, (session, sequence), &transaction)
        }
        Request::Query { statement, fresh } => match database.query(&statement, fresh.into()) {
            Ok(rows) => Reply::Rows(rows),
            Err(error) => query_refused(&error),
        },
        Request::Content { fresh } => match database.content(fresh.into()) {
            Ok(content) => Reply::Content(content),
            Err(error) => query_refused(&error),
        },
        Request::Import(file) => match import(&node.handle().open_log(GROUP), &file, dir) {
            Ok(index) => Reply::Checkpoint(index),
            Err(error) => Reply::Failed(error.to_string()),
        },
        Request::Add(new) => change_nodes(node, NodeChange::Add(new)),
        Request::Replace { old, new } => change_nodes(node, NodeChange::Replace(old, new)),
        Request::Remove(old) => change_nodes(node, NodeChange::Remove(old)),
        Request::Status => match node.handle().info(GROUP) {
            Some(info) => Reply::Status(Status {
                node: node.handle().node(),
                leader: info.leader,
                leads: info.epoch > 0,
                committed: info.next_index - 1,
                first: info.first_index,
                checkpoint: info.checkpoint_index,
            }),
            None => Reply::Failed("the node is stopping".into()),
        },
        Request::Checkpoint => match node.handle().take_checkpoint(GROUP).wait() {
            Ok(index) => Reply::Checkpoint(index),
            Err(error) => Reply::Failed(error.to_string()),
        },
        Request::Stop => Reply::Failed("the node is stopping".into()),
    }
}

fn change_nodes(node: &Node, change: NodeChange) -> Reply {
    match node.handle().change_nodes(change, CHANGE_TIMEOUT, |progress| eprintln!("{progress}")).wait() {
        Ok(()) => Reply::Changed,
        Err(error) => Reply::Failed(error.to_string()),
    }
}

pub(crate) fn reply_with(outcome: Result<Outcome, ExecuteError>) -> Reply {
    use SubmitError::{IdExpired, IdOutdated, IdReused, Rejected};
    match outcome {
        Ok(outcome) => Reply::Outcome(outcome),
        Err(
            error @ (ExecuteError::Forgotten(_)
            | ExecuteError::Submit(IdReused | IdOutdated | IdExpired | Rejected(Rejection::TooLarge))),
        ) => Reply::Failed(error.to_string()),
        Err(error) => Reply::Again(error.to_string()),
    }
}

fn query_refused(error: &crate::QueryError) -> Reply {
    match error {
        crate::QueryError::Read(_) => Reply::Again(error.to_string()),
        error => Reply::Failed(error.to_string()),
    }
}

//! The requests and replies of a node process: one line of JSON each.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use synod::Consistency;

use crate::{Content, Outcome, Rows, Statement, Transaction};

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fresh {
    /// Sees every write acknowledged before the read began.
    #[default]
    Linearizable,
    /// Linearizable, but confirmed by a quorum instead of a lease, so it does not rely on clocks.
    Quorum,
    /// Sees at least the entry at this index.
    AtLeast(u64),
    /// Sees the node's local state, which may be stale.
    Stale,
}

impl From<Fresh> for Consistency {
    fn from(fresh: Fresh) -> Self {
        match fresh {
            Fresh::Linearizable => Self::Linearizable,
            Fresh::Quorum => Self::Quorum,
            Fresh::AtLeast(index) => Self::AtLeast(index),
            Fresh::Stale => Self::Stale,
        }
    }
}

/// A request to a node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Make a client id for `Submit`. It expires after `request_id_seconds` without a transaction.
    NewClient,
    /// Execute a transaction. Any node accepts this request.
    Submit {
        /// From `NewClient`.
        client: u128,
        /// Increases with each of the client's transactions. A retry uses the same number.
        sequence: u32,
        /// The statements.
        transaction: Transaction,
    },
    /// For legacy clients: open a session. Must be sent to the leader.
    OpenSession,
    /// For legacy clients: execute a transaction in a session. Must be sent to the leader.
    Execute {
        /// The session id.
        session: u64,
        /// The sequence number within the session, from 1.
        sequence: u64,
        /// The statements.
        transaction: Transaction,
    },
    /// Run a query on the node's local database.
    Query {
        /// The query.
        statement: Statement,
        /// The consistency level.
        #[serde(default)]
        fresh: Fresh,
    },
    /// Hash the node's database.
    Content {
        /// The consistency level.
        #[serde(default)]
        fresh: Fresh,
    },
    /// Give the empty group the content of this SQLite file, on the node's host. Repeat it after a failure.
    Import(PathBuf),
    /// Makes a running node a voter.
    Add(synod::Member),
    /// Gives a node's vote to a running one, and forgets the old node.
    Replace {
        /// The node that leaves.
        old: u64,
        /// The node that joins.
        new: synod::Member,
    },
    /// Takes a node's vote, and forgets the node.
    Remove(u64),
    /// Return the node's status.
    Status,
    /// Take a checkpoint now.
    Checkpoint,
    /// Shut the node down.
    Stop,
}

/// The status of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The node.
    pub node: u64,
    /// The group's leader, or 0 if unknown.
    pub leader: u64,
    /// Whether this node is the leader and accepts proposals.
    pub leads: bool,
    /// The index of the last entry that this node knows to be committed.
    pub committed: u64,
    /// The index of the first entry still in the node's log.
    pub first: u64,
    /// The index of the node's newest checkpoint, or 0 if it has none.
    pub checkpoint: u64,
}

/// A node's reply.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Reply {
    /// The first line: the node has started.
    Started(u64),
    /// The node is added, replaced or removed.
    Changed,
    /// The new client id.
    Client(u128),
    /// The id of the new session.
    Session(u64),
    /// The outcome of a transaction.
    Outcome(Outcome),
    /// This node is not the leader. Holds the leader's id, or 0 if unknown.
    NotLeader(u64),
    /// A transient failure or an unknown outcome: retry, at any node.
    Again(String),
    /// The result of a query.
    Rows(Rows),
    /// A digest of the database.
    Content(Content),
    /// The node's status.
    Status(Status),
    /// The index of the newest checkpoint.
    Checkpoint(u64),
    /// A permanent failure.
    Failed(String),
}

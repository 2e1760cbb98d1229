//! Serves legacy clients, which find the leader and manage a session themselves. A new program does not need this.

use synod::error::{ProposeError, Rejection};
use synod::{Entries, Handle};

use crate::protocol::Reply;
use crate::serve::{GROUP, reply_with};
use crate::{Database, Transaction};

pub(crate) fn open(log: &Handle) -> Reply {
    log.open_session(GROUP).wait().map_or_else(refused, |session| Reply::Session(session.id()))
}

pub(crate) fn execute(
    log: &Handle,
    database: &Database,
    (session, sequence): (u64, u64),
    transaction: &Transaction,
) -> Reply {
    if session == 0 || sequence == 0 {
        return Reply::Failed("open a session first; sequence numbers start at 1".into());
    }
    let Ok(entries) = Entries::one(&transaction.encode()) else { return refused(Rejection::TooLarge.into()) };
    let committed = log.propose_in_session(GROUP, session, sequence, entries).wait();
    committed.map_or_else(refused, |committed| reply_with(database.outcome(committed.first_index)))
}

fn refused(error: ProposeError) -> Reply {
    match error {
        ProposeError::Rejected(Rejection::NotLeader { leader }) => Reply::NotLeader(leader.unwrap_or(0)),
        // All of these are safe to retry within a session.
        ProposeError::Rejected(Rejection::Overloaded { .. } | Rejection::HandleClosed | Rejection::Stopping)
        | ProposeError::Superseded
        | ProposeError::Unknown => Reply::Again(error.to_string()),
        error => Reply::Failed(error.to_string()),
    }
}

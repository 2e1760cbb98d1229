//! The calls of a [`Client`] that append in a session.

use super::protocol::{ReplyV1, Request};
use super::{Client, ClientError, appender};
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId, Rejection};

impl Client {
    /// Opens a session in a group and gives its id. If an answer is lost, an unused session may remain; it ends by itself.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub fn open_session(&mut self, group: GroupId) -> Result<u64, ClientError> {
        match self.ask_leader(group, &Request::OpenSession { group })?.0 {
            ReplyV1::Committed { slot, .. } => Ok(slot),
            reply => Err(ClientError::Failed(format!("opening a session in group {group} was answered {reply:?}"))),
        }
    }

    /// Ends a session.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub fn close_session(&mut self, group: GroupId, session: u64) -> Result<(), ClientError> {
        self.ask_leader(group, &Request::CloseSession { group, session }).map(|_| ())
    }

    /// Appends entries exactly once, in a session; `sequence` is the number of the first entry, counted from 1. While the
    /// outcome is unknown, the append is repeated. `None`: the session committed the entries before, at a position that is no
    /// longer remembered.
    ///
    /// # Errors
    /// When no leader answers in time, the session has ended, or the sequence number does not follow on from it.
    pub fn append(
        &mut self,
        group: GroupId,
        session: u64,
        sequence: u64,
        entries: &Entries,
    ) -> Result<Option<Committed>, ClientError> {
        let request = Request::Append { group, session: Some((session, sequence)), entries: entries.clone() };
        let (reply, perhaps_committed) = self.ask_leader(group, &request)?;
        match reply {
            ReplyV1::Committed { slot, first_index, count } => Ok(Some(Committed { slot, first_index, count })),
            ReplyV1::Duplicate => Ok(None),
            ReplyV1::SessionExpired => Err(ClientError::SessionExpired { group, session, perhaps_committed }),
            reply => Err(not_next(group, session, sequence, &reply)),
        }
    }

    /// Asks the leader of a group, whichever node that is, until the outcome is known: for requests that are safe to repeat.
    /// Gives the answer, and whether an earlier attempt may have taken effect.
    fn ask_leader(&mut self, group: GroupId, request: &Request) -> Result<(ReplyV1, bool), ClientError> {
        // A large entry takes a while, even on a healthy node.
        let bytes = if let Request::Append { entries, .. } = request { entries.bytes.len() } else { 0 };
        let patience = appender::patience(bytes);
        self.try_leaders(group, |client, node| client.call(node, request, patience))
    }
}

/// The state machine refuses the entries.
pub(super) fn refused(perhaps_committed: bool) -> ClientError {
    let before = if perhaps_committed { "; an earlier try of this append may have been committed" } else { "" };
    ClientError::Failed(format!("{}{before}", Rejection::Refused))
}

/// The sequence number does not follow on from the session's.
pub(super) fn not_next(group: GroupId, session: u64, sequence: u64, reply: &ReplyV1) -> ClientError {
    ClientError::Failed(format!(
        "sequence {sequence} of session {session} in group {group} was answered {reply:?}: repeat first what comes before \
         it"
    ))
}

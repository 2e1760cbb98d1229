//! [`Client`] methods for sessions and appends.

use super::protocol::{ReplyV1, Request};
use super::{Client, ClientError, appender};
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId, Rejection};

impl Client {
    /// Opens a session in a group and returns its id. A lost response may leave an unused session, which later expires.
    ///
    /// # Errors
    /// If no leader responds in time.
    pub fn open_session(&mut self, group: GroupId) -> Result<u64, ClientError> {
        match self.call_leader(group, &Request::OpenSession { group })?.0 {
            ReplyV1::Committed { slot, .. } => Ok(slot),
            reply => Err(ClientError::Failed(format!("opening a session in group {group} failed: {reply:?}"))),
        }
    }

    /// Closes a session.
    ///
    /// # Errors
    /// If no leader responds in time.
    pub fn close_session(&mut self, group: GroupId, session: u64) -> Result<(), ClientError> {
        self.call_leader(group, &Request::CloseSession { group, session }).map(|_| ())
    }

    /// Appends entries exactly once, retrying while the outcome is unknown. `sequence` is the first entry's sequence
    /// number in the session, starting at 1. Returns `None` if the session had already committed the entries and no
    /// longer remembers their position.
    ///
    /// # Errors
    /// If no leader responds in time, the session has ended, or `sequence` is not the session's next number.
    pub fn append(
        &mut self,
        group: GroupId,
        session: u64,
        sequence: u64,
        entries: &Entries,
    ) -> Result<Option<Committed>, ClientError> {
        let request = Request::Append { group, session: Some((session, sequence)), entries: entries.clone() };
        let (reply, perhaps_committed) = self.call_leader(group, &request)?;
        match reply {
            ReplyV1::Committed { slot, first_index, count } => Ok(Some(Committed { slot, first_index, count })),
            ReplyV1::Duplicate => Ok(None),
            ReplyV1::SessionExpired => Err(ClientError::SessionExpired { group, session, perhaps_committed }),
            reply => Err(out_of_sequence(group, session, sequence, &reply)),
        }
    }

    /// Sends an idempotent request to the group's leader, retrying until the outcome is known. Returns the response,
    /// and whether an earlier attempt may have taken effect.
    fn call_leader(&mut self, group: GroupId, request: &Request) -> Result<(ReplyV1, bool), ClientError> {
        // A large entry takes a while, even on a healthy node.
        let bytes = if let Request::Append { entries, .. } = request { entries.bytes.len() } else { 0 };
        let timeout = appender::response_timeout(bytes);
        self.try_leaders(group, |client, node| client.call(node, request, timeout))
    }
}

/// The error for entries that the state machine rejected.
pub(super) fn refused(perhaps_committed: bool) -> ClientError {
    let before = if perhaps_committed { "; an earlier attempt of this append may have been committed" } else { "" };
    ClientError::Failed(format!("{}{before}", Rejection::Refused))
}

/// The error for an out-of-order sequence number.
pub(super) fn out_of_sequence(group: GroupId, session: u64, sequence: u64, reply: &ReplyV1) -> ClientError {
    ClientError::Failed(format!(
        "sequence {sequence} of session {session} in group {group} failed with {reply:?}: retry the earlier entries first"
    ))
}

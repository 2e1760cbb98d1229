//! [`Client`] methods for sessions and appends.

use std::time::Duration;

use super::error::failed;
use super::flow::ATTEMPT_TIMEOUT;
use super::{Client, ClientError};
use crate::api::batch::Entries;
use crate::api::limits::PREFIX_SHIFT;
use crate::api::outcome::{Committed, GroupId};
use crate::protocol::texts::OUT_OF_SEQUENCE;
use crate::protocol::v1::{ReplyV1, Request};

impl Client {
    /// Opens a session in a group and returns its id. A lost response may leave an unused session, which later expires.
    ///
    /// # Errors
    /// If no leader responds in time.
    pub fn open_session(&mut self, group: GroupId) -> Result<u64, ClientError> {
        let (reply, _) = self.call_leader(group, &Request::OpenSession { group })?;
        match reply {
            ReplyV1::Committed { slot, .. } => Ok(slot),
            reply => Err(ClientError::Failed(format!("opening a session in group {group} failed: {reply:?}"))),
        }
    }

    /// Opens a session in place of an `expired` one, in the same group.
    ///
    /// # Errors
    /// If no leader responds in time, or the group was dropped: also if a new group has its id.
    pub fn reopen_session(&mut self, group: GroupId, expired: u64) -> Result<u64, ClientError> {
        let _call = self.begin_call(self.timeout);
        let session = self.open_session(group)?;
        if session >> PREFIX_SHIFT == expired >> PREFIX_SHIFT {
            return Ok(session);
        }
        // An unused session expires anyway.
        let _ = self.close_session(group, session);
        Err(ClientError::Unknown(format!(
            "group {group} with the entries appended so far: it was dropped, and a new group has its id"
        )))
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
            reply => Err(append_error(group, session, sequence, &reply, perhaps_committed)),
        }
    }

    /// Sends an idempotent request to the group's leader, retrying until the outcome is known. Returns the response,
    /// and whether an earlier attempt may have taken effect.
    fn call_leader(&mut self, group: GroupId, request: &Request) -> Result<(ReplyV1, bool), ClientError> {
        // A large entry takes a while, even on a healthy node.
        let extra =
            if let Request::Append { entries, .. } = request { entries.transfer_time() } else { Duration::ZERO };
        let timeout = ATTEMPT_TIMEOUT + extra;
        self.try_leaders(group, |client, node| client.call(node, request, timeout))
    }
}

/// The error for a batch that its session does not take.
pub(super) fn append_error(
    group: GroupId,
    session: u64,
    sequence: u64,
    reply: &ReplyV1,
    perhaps_committed: bool,
) -> ClientError {
    if matches!(reply, ReplyV1::SessionExpired) {
        return ClientError::SessionExpired { group, session, perhaps_committed };
    }
    let batch = format!("sequence {sequence} of session {session} in group {group}");
    failed(format_args!("{batch} failed with {reply:?}: {OUT_OF_SEQUENCE}"), perhaps_committed)
}

impl ReplyV1 {
    /// Whether the attempt that got this response never takes effect.
    pub(super) fn has_no_effect(&self) -> bool {
        matches!(self, Self::Rejected { .. } | Self::Superseded | Self::OutOfSession | Self::SessionExpired)
    }
}

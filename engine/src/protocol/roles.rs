//! The role that each request requires. The matches have no wildcard, so every new request must be given a role.

use synod_transport::tls::Access;

use super::log_requests::{AdminRequest, LogRequest};
use super::submissions::{QUERY_TERMS_GROUP, SubmitRequest};
use super::texts::DENIED;
use super::v1::Request;
use crate::codec::wire::log_calls::{BackupCall, Operation, Stamp};
use crate::state::backup::RESTORER;

impl Request {
    pub(crate) fn needs(&self) -> Access {
        match self {
            Self::Read { .. }
            | Self::ReadPart { .. }
            | Self::ReadPoint { .. }
            | Self::Info { .. }
            | Self::Membership { .. }
            | Self::Groups { .. }
            | Self::Introductions { .. } => Access::Read,
            Self::Append { .. } | Self::AppendPart { .. } | Self::OpenSession { .. } | Self::CloseSession { .. } => {
                Access::Write
            }
            Self::ChangeMembership { .. }
            | Self::Introduce { .. }
            | Self::Transfer { .. }
            | Self::Trim { .. }
            | Self::PlaceGroup { .. } => Access::Admin,
        }
    }
}

impl LogRequest {
    pub(crate) fn needs(&self) -> Access {
        match self {
            Self::Logs { .. } | Self::Readers { .. } | Self::Peers | Self::Health | Self::Layout { .. } => Access::Read,
            Self::Statistics { .. } | Self::CheckMigration { .. } => Access::Read,
            // A hold (temporary pin on the log) expires, and is released before the WAL is full.
            Self::Hold { .. } => Access::Read,
            // A reader's cursor prevents trimming, so it can fill the disk.
            Self::PlaceReader { .. } | Self::PlaceReaderByUid { .. } | Self::DropReader { .. } => Access::Write,
            Self::Keep { .. } | Self::Place { .. } | Self::DropGroup { .. } => Access::Admin,
            Self::Admin { request: AdminRequest::Forgotten | AdminRequest::Holes(_), .. } => Access::Read,
            Self::Admin { .. } => Access::Admin,
        }
    }
}

impl SubmitRequest {
    pub(crate) fn needs(&self) -> Access {
        match self {
            Self::Terms { group: QUERY_TERMS_GROUP } => Access::Read,
            Self::Terms { .. } | Self::Uid { .. } | Self::Submit { .. } | Self::Bundle(_) | Self::Fragment { .. } => {
                Access::Write
            }
            Self::Log { call, .. } => match call.operation {
                Operation::Bounds | Operation::Read { .. } | Operation::Backup(BackupCall::State { .. }) => {
                    Access::Read
                }
                // The state follows from the entries, which this role may read.
                Operation::Query(_) => Access::Read,
                // A checkpoint has data that the log no longer shows, and costs the leader work.
                Operation::Backup(_) | Operation::Append(Stamp::Exclusive { writer_epoch: RESTORER, .. }) => {
                    Access::Admin
                }
                Operation::Survivor(_) => Access::Admin,
                Operation::OpenSession | Operation::CloseSession(_) | Operation::Append(_) => Access::Write,
                // None of them can be undone.
                Operation::Command(_) | Operation::GroupCommand => Access::Admin,
            },
        }
    }
}

/// The error text if the client's role is insufficient.
pub(crate) fn denial(has: Option<Access>, needs: Access) -> Option<String> {
    match has {
        Some(has) if has >= needs => None,
        Some(has) => Some(format!("{DENIED}this needs the role `{needs}`, and the certificate has `{has}`")),
        None => Some(format!("{DENIED}a node's certificate has no role")),
    }
}

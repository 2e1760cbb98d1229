//! One group as an archiver sees it, or one replica as a rebuild does.

use std::sync::Arc;

use futures_util::Stream;

use super::log_link::{ClientLink, SurvivorLink};
use super::{AsyncClient, CallError, reading};
use crate::api::backup::{Claim, GroupState};
use crate::api::log::LogError;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::reads::CommittedEntries;
use crate::client::log::Log;
use crate::client::log::survivor::Survivor;
use crate::state::backup::BackupCommand;

impl AsyncClient {
    /// Opens a node's replica of a group that has [lost its quorum](crate::client::Client::survey_group), to copy it.
    ///
    /// # Errors
    /// If the node does not respond in time, or has no replica with this uid; or [`LogError::Conflict`] if that replica
    /// cannot be copied.
    pub async fn open_survivor(&self, node: NodeId, group: GroupId, uid: u128) -> Result<Survivor, LogError> {
        let link = SurvivorLink::new(ClientLink::new(Arc::clone(&self.router), self.budget.clone(), group), node);
        Survivor::open(Log::new(link, Arc::clone(&self.background), self.timeout).bound_to(uid)).await
    }
}

/// A group that is being backed up. No call reaches another group with its id.
#[derive(Clone, Debug)]
pub struct Source {
    client: AsyncClient,
    group: GroupId,
    uid: u128,
    log: Log,
}

impl Source {
    /// The group with this [uid](crate::protocol::log_requests::LogInfo::uid).
    pub fn new(client: &AsyncClient, group: GroupId, uid: u128) -> Self {
        Self { client: client.clone(), group, uid, log: client.open_log(group).bound_to(uid) }
    }

    /// The group's log, for its [checkpoints](Log::fetch_checkpoint).
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The group's state, with the requests since an index. The read is linearizable unless the group is being restored.
    ///
    /// # Errors
    /// As for [`Log::bounds`].
    pub async fn state(&self, since: u64) -> Result<GroupState, LogError> {
        self.log.state(since).await
    }

    /// Like [`AsyncClient::subscribe`], but entries count as trimmed only if no reachable replica has them.
    pub fn subscribe(
        &self,
        from_index: u64,
    ) -> impl Stream<Item = Result<CommittedEntries, CallError>> + Send + Unpin + use<> {
        self.client.follow(reading::Cursor::of_backup(self.group, self.uid, from_index.max(1)))
    }

    /// With index 0, claims the group's entries for an archive. With a later index, advances that claim.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Conflict`] if another archive has the claim, or there is none to advance.
    pub async fn claim(&self, claim: Claim) -> Result<(), LogError> {
        self.log.backup_command(BackupCommand::Claim(claim)).await.map(drop)
    }

    /// Ends this archive's claim, if it has one.
    ///
    /// # Errors
    /// As for [`Log::bounds`].
    pub async fn release(&self, archive: u32) -> Result<(), LogError> {
        self.log.backup_command(BackupCommand::Release { archive }).await.map(drop)
    }
}

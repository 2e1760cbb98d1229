//! Copies one replica of a group that has lost its quorum.

use std::collections::HashSet;
use std::sync::Arc;

use super::Log;
use super::download::Download;
use crate::api::backup::GroupState;
use crate::api::batch::Entries;
use crate::api::log::LogError;
use crate::codec::wire::log_calls::{LogOutcome, Operation};
use crate::codec::wire::survivors::{Adoption, SurvivorCall};
use crate::state::varint;

/// A replica of a group without a quorum, from [`AsyncClient::open_survivor`](crate::client::AsyncClient::open_survivor).
///
/// The replica's log is the entries that it has applied, which [`Client::read`](crate::client::Client::read) returns,
/// and then the *adopted* ones. Those it has accepted without knowing them to be committed, so they may have been
/// acknowledged. Store both, [abandon](crate::client::Client::abandon_group) the group, and [begin](Log::begin) a new one.
#[derive(Debug)]
pub struct Survivor {
    log: Log,
    adoption: Adoption,
    adopted: Vec<Entries>,
}

impl Survivor {
    /// `log` sends all calls to the replica's node.
    pub(crate) async fn open(log: Log) -> Result<Self, LogError> {
        let mut adoption = fetch_adoption(&log).await?;
        let mut requests = log.state(1).await?.requests;
        let mut adopted = Vec::new();
        for batch in &adoption.batches {
            let mut body = Vec::new();
            for slot in batch.slots.clone() {
                body.extend(fetch(&log, SurvivorCall::Body { slot }).await?);
            }
            adopted.push(batch.decode(&body, &mut requests).ok_or_else(malformed)?);
        }
        // Only a client's last request counts.
        let mut clients = HashSet::new();
        requests.sort_by_key(|request| std::cmp::Reverse(request.index));
        requests.retain(|request| clients.insert(request.client));
        requests.reverse();
        adoption.state.requests = requests;
        let survivor = Self { log, adoption, adopted };
        survivor.check_unchanged().await?;
        Ok(survivor)
    }

    /// The group's state after the adopted entries, with all remembered requests.
    pub fn state(&self) -> &GroupState {
        &self.adoption.state
    }

    /// The epoch of the last leader in the replica's log. Of several survivors, the one with the highest epoch, and then
    /// with the longest log, has every committed entry that any of them has.
    pub fn epoch(&self) -> u64 {
        self.adoption.epoch
    }

    /// The index of the first adopted entry, or else the log's end.
    pub fn first_adopted_index(&self) -> u64 {
        self.adoption.batches.first().map_or(self.state().bounds.next_index, |batch| batch.first_index)
    }

    /// The adopted entries, in log order.
    pub fn adopted(&self) -> impl Iterator<Item = &[u8]> {
        self.adopted.iter().flat_map(Entries::iter)
    }

    /// Fetches a checkpoint from which the replica's log continues.
    ///
    /// # Errors
    /// If the node does not respond in time, or the group takes no checkpoints.
    pub async fn fetch_checkpoint(&self) -> Result<Download, LogError> {
        let first_index = self.state().bounds.first_index.min(self.first_adopted_index());
        self.log.fetch_checkpoint_from(first_index - 1).await
    }

    /// Confirms that the replica's log is as it was when it was opened. Call it once the copy is complete.
    ///
    /// # Errors
    /// If the node does not respond in time; or [`LogError::Conflict`] if the log has changed.
    pub async fn check_unchanged(&self) -> Result<(), LogError> {
        if fetch_adoption(&self.log).await?.chain == self.adoption.chain {
            return Ok(());
        }
        Err(LogError::Conflict("the replica's log has changed meanwhile".into()))
    }
}

async fn fetch_adoption(log: &Log) -> Result<Adoption, LogError> {
    varint::decode(&fetch(log, SurvivorCall::Adoption).await?).ok_or_else(malformed)
}

async fn fetch(log: &Log, call: SurvivorCall) -> Result<Vec<u8>, LogError> {
    let data_in = |outcome: &LogOutcome| if let LogOutcome::Data(data) = outcome { Some(data.clone()) } else { None };
    log.retry(Operation::Survivor(call), &Arc::default(), log.deadline(), data_in).await
}

fn malformed() -> LogError {
    LogError::Unavailable("the node's response is malformed".into())
}

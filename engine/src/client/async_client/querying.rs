//! Queries of state machines.

use std::sync::Arc;

use super::AsyncClient;
use super::log_link::ClientLink;
use crate::api::error::Error;
use crate::api::outcome::GroupId;
use crate::api::reads::Consistency;
use crate::client::log::Log;

impl AsyncClient {
    /// Passes a request to [`StateMachine::query_bytes`](crate::StateMachine::query_bytes) at a replica that satisfies
    /// `consistency`, and returns the response. That replica is the leader, or one [in the client's zone](Self::with_zone).
    ///
    /// # Errors
    /// As for [`Handle::query_bytes`](crate::Handle::query_bytes).
    pub async fn query_bytes(
        &self,
        group: GroupId,
        consistency: Consistency,
        request: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let link = ClientLink::new(Arc::clone(&self.readers), self.budget.clone(), group);
        Log::new(link, Arc::clone(&self.background), self.timeout).query(consistency, request).await
    }
}

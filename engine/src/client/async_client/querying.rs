//! Queries of state machines.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::connection::Connection;
use super::log_link::ClientLink;
use super::{AsyncClient, CallError};
use crate::api::error::Error;
use crate::api::outcome::GroupId;
use crate::api::reads::Consistency;
use crate::client::log::Log;
use crate::protocol::message::Response;
use crate::protocol::submissions::{KNOWS_QUERIES, SubmitRequest, SubmitResponse, Terms};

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

/// Fails unless the node accepts queries. An older node would close the connection on one, and fail the other calls there.
pub(super) async fn check_release(to: &Connection) -> Result<(), CallError> {
    if to.knows_queries.load(Ordering::Relaxed) {
        return Ok(());
    }
    let request = SubmitRequest::Terms { group: KNOWS_QUERIES }.encode();
    match to.send(to.reserve(0, 0).await?, request, Duration::ZERO).await? {
        Response::Submit(SubmitResponse::Terms(Terms { knows_uids: true, .. })) => {
            to.knows_queries.store(true, Ordering::Relaxed);
            Ok(())
        }
        // An older node may also refuse the request, for which it wants the role `write`.
        _ => Err(to.older_release()),
    }
}

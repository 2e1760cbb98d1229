//! What requests wait for before they are sent together: a route, an open connection, the group's uid and log end, and room.

use std::sync::Arc;
use std::time::Duration;

use super::CallError;
use super::batching::Load;
use super::connection::{Connection, Purpose};
use super::routing::{Attempted, Router};
use super::waiter::Reservation;
use crate::api::batch::Entries;
use crate::api::outcome::GroupId;
use crate::api::request_id::DATED_IDS_VERSION;
use crate::client::ErrorKind;
use crate::client::flow::ATTEMPT_TIMEOUT;
use crate::client::retry::Failure;
use crate::clock::now_ns;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::protocol::message::Response;
use crate::protocol::submissions::{SubmitRequest, SubmitResponse, Terms, encode_log_call};

/// Must be used at once.
pub(super) struct Clearance {
    pub(super) connection: Connection,
    pub(super) reservation: Reservation,
    /// `None` for a static group.
    pub(super) uid: Option<Uid>,
    /// The date for requests that are not in doubt.
    pub(super) log_end: u64,
    pub(super) terms: Terms,
    pub(super) now_ns: u64,
    /// How long a long request may be under way.
    pub(super) transit: Duration,
    /// Whether the client's other requests had taken the room.
    pub(super) has_queued: bool,
}

/// A dynamic group's uid.
#[derive(Clone, Copy)]
pub(super) struct Uid {
    pub(super) value: u128,
    /// The uid is from earlier calls, so its group may have been replaced before these calls began.
    pub(super) is_cached: bool,
}

impl Clearance {
    pub(super) async fn obtain(
        router: Arc<Router>,
        group: GroupId,
        load: Load,
        cached_uid: Option<u128>,
    ) -> Attempted<Self> {
        let router = &*router;
        let is_dynamic = router.is_dynamic(group);
        let attempt = |connection: Connection| async move {
            let uid = match cached_uid {
                _ if !is_dynamic => None,
                Some(value) => Some(Uid { value, is_cached: true }),
                None => Some(Uid { value: fetch_uid(&connection, group).await?, is_cached: false }),
            };
            let log_end = match router.log_end(group) {
                Some(log_end) => log_end,
                None => Box::pin(fetch_log_end(router, &connection, group)).await?,
            };
            let Load { request_bytes, response_bytes } = load;
            let has_queued = !connection.has_room(request_bytes, response_bytes);
            let reservation = connection.reserve(request_bytes, response_bytes).await.map_err(not_connected)?;
            let transit = 2 * connection.window.state().latency;
            // Read the node's clock before ours, so that a process pause in between can only shorten the wait.
            let terms = connection.terms().map_err(not_connected)?;
            Ok(Self { connection, reservation, uid, log_end, terms, now_ns: now_ns(), transit, has_queued })
        };
        router.attempt(group, Purpose::Submissions, attempt).await
    }
}

async fn fetch_uid(connection: &Connection, group: GroupId) -> Attempted<u128> {
    // A denial is final, unlike the errors of the query.
    connection.opened().await;
    connection.terms().map_err(not_connected)?;
    let uid = match connection.query(SubmitRequest::Uid { group }.encode(), 0, Duration::ZERO).await {
        Ok(Response::Submit(SubmitResponse::Uid(uid))) => uid.ok_or_else(|| CallError::no_group(group)),
        Ok(response) => Err(connection.unexpected(&response)),
        Err(error) => Err(error),
    };
    uid.map_err(Failure::transient)
}

/// Asks the leader. That is needed only if the client reaches no replica, or its last date was refused.
async fn fetch_log_end(router: &Router, connection: &Connection, group: GroupId) -> Attempted<u64> {
    connection.opened().await;
    connection.terms().map_err(not_connected)?;
    if connection.version() < DATED_IDS_VERSION {
        return Ok(1);
    }
    let call = LogCall { uid: None, wait_ms: ATTEMPT_TIMEOUT.as_millis() as u32, operation: Operation::Bounds };
    let response = connection.query(encode_log_call(group, &call, &Entries::new()), 0, ATTEMPT_TIMEOUT).await;
    match response.map_err(Failure::transient)? {
        Response::Submit(SubmitResponse::Log(LogOutcome::Bounds(bounds))) => {
            router.set_log_end(group, Some(bounds.next_index));
            Ok(bounds.next_index)
        }
        // Any date is safe. The attempt then meets the obstacle, and reports it.
        _ => Ok(1),
    }
}

fn not_connected(error: CallError) -> Failure<CallError> {
    match error.kind() {
        ErrorKind::Denied => Failure::Final(error),
        _ => Failure::transient(error),
    }
}

//! What requests wait for before they are sent together: a route, an open connection, the group's uid, and room.

use std::sync::Arc;
use std::time::Duration;

use super::CallError;
use super::batching::Load;
use super::connection::{Connection, Purpose};
use super::routing::{Attempted, Router};
use super::waiter::Reservation;
use crate::api::outcome::GroupId;
use crate::client::ErrorKind;
use crate::client::retry::Failure;
use crate::clock::now_ns;
use crate::protocol::message::Response;
use crate::protocol::submissions::{SubmitRequest, SubmitResponse, Terms};

/// Must be used at once.
pub(super) struct Clearance {
    pub(super) connection: Connection,
    pub(super) reservation: Reservation,
    /// `None` for a static group.
    pub(super) uid: Option<Uid>,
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
        let is_dynamic = router.is_dynamic(group);
        let attempt = |connection: Connection| async move {
            let uid = match cached_uid {
                _ if !is_dynamic => None,
                Some(value) => Some(Uid { value, is_cached: true }),
                None => Some(Uid { value: fetch_uid(&connection, group).await?, is_cached: false }),
            };
            let Load { request_bytes, response_bytes } = load;
            let has_queued = !connection.has_room(request_bytes, response_bytes);
            let reservation = connection.reserve(request_bytes, response_bytes).await.map_err(not_connected)?;
            let transit = 2 * connection.window.state().latency;
            // Read the node's clock before ours, so that a process pause in between can only shorten the wait.
            let terms = connection.terms().map_err(not_connected)?;
            Ok(Self { connection, reservation, uid, terms, now_ns: now_ns(), transit, has_queued })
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

fn not_connected(error: CallError) -> Failure<CallError> {
    match error.kind() {
        ErrorKind::Denied => Failure::Final(error),
        _ => Failure::transient(error),
    }
}

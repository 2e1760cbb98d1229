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
    /// `None` for a static group, and at a node of release `4b983c3`.
    pub(super) uid: Option<Uid>,
    pub(super) terms: Terms,
    /// The requests include a bundle, and the node accepts it.
    pub(super) takes_bundles: bool,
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
        has_bundle: bool,
    ) -> Attempted<Self> {
        let is_dynamic = router.is_dynamic(group);
        let attempt = |connection: Connection| async move {
            connection.opened().await;
            let needs_uid = is_dynamic && connection.terms().map_err(not_connected)?.knows_uids;
            let uid = match cached_uid {
                _ if !needs_uid => None,
                Some(value) => Some(Uid { value, is_cached: true }),
                None => Some(Uid { value: fetch_uid(&connection, group).await?, is_cached: false }),
            };
            let takes_bundles = has_bundle && connection.knows_queries().await.map_err(not_connected)?;
            let Load { request_bytes, response_bytes } = load;
            let has_queued = !connection.has_room(request_bytes, response_bytes);
            let reservation = connection.reserve(request_bytes, response_bytes).await.map_err(not_connected)?;
            let transit = 2 * connection.window.state().latency;
            // Read the node's clock before ours, so that a process pause in between can only shorten the wait.
            let terms = connection.terms().map_err(not_connected)?;
            Ok(Self { connection, reservation, uid, terms, takes_bundles, now_ns: now_ns(), transit, has_queued })
        };
        router.attempt(group, Purpose::Submissions, attempt).await
    }
}

async fn fetch_uid(connection: &Connection, group: GroupId) -> Attempted<u128> {
    let uid = match connection.query(SubmitRequest::Uid { group }.encode(), 0, Duration::ZERO).await {
        Ok(Response::Submit(SubmitResponse::Uid(uid))) => uid.ok_or_else(|| CallError::no_group(group)),
        Ok(response) => Err(connection.unexpected(&response)),
        Err(error) => Err(error),
    };
    uid.map_err(Failure::transient)
}

fn not_connected(error: CallError) -> Failure<CallError> {
    match error.kind() {
        ErrorKind::Denied | ErrorKind::NeedsUpgrade => Failure::Final(error),
        _ => Failure::transient(error),
    }
}

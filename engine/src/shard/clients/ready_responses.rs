//! Responses to submissions of the shard's own connections.
//!
//! A submitter completes calls deep inside a turn, where the connections are out of reach, and it follows its group to
//! another shard. So its callbacks leave their responses here, and the connection's shard sends them before its turn ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use super::replies::Callback;
use crate::protocol::message::Response;

#[derive(Debug)]
pub(super) struct ReadyResponse {
    pub(super) connection: u64,
    pub(super) request: u64,
    pub(super) response: Response,
}

#[derive(Debug, Default)]
pub(super) struct ReadyResponses {
    responses: Mutex<Vec<ReadyResponse>>,
    /// Spares most turns the lock.
    has_any: AtomicBool,
}

impl ReadyResponses {
    pub(super) fn callback(self: &Arc<Self>, connection: u64, request: u64) -> Callback<Response> {
        let ready = Arc::clone(self);
        Box::new(move |response| {
            let mut responses = ready.responses.lock().unwrap_or_else(PoisonError::into_inner);
            responses.push(ReadyResponse { connection, request, response });
            ready.has_any.store(true, Ordering::Relaxed);
        })
    }

    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(super) fn take(&self) -> Vec<ReadyResponse> {
        let mut responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_any.store(false, Ordering::Relaxed);
        std::mem::take(&mut responses)
    }
}

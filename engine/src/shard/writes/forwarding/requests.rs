//! Submissions with request ids: `docs/internals/request_ids.md`.
//!
//! A [`submitter`] sends many requests in one attempt. The leader drops the retries among them ([`deduplication`]),
//! proposes the others in shared slots, and [`replies`] to each request by itself. [`upkeep`] keeps the table of
//! requests complete that the leader needs for this.

pub(super) mod deduplication;
pub(crate) mod replies;
pub(crate) mod steps;
pub(super) mod submitter;
pub(crate) mod upkeep;

use crate::api::batch::Entries;
use crate::codec::wire::forwarding::ForwardedRequest;

/// One transmission of requests to the leader.
pub(crate) struct RequestAttempt {
    /// Unique in the sender's shard.
    pub(super) number: u64,
    /// Only the leader of this epoch may propose the requests.
    pub(super) epoch: u64,
    pub(super) requests: Vec<ForwardedRequest>,
    /// The entries of all requests, in order.
    pub(in crate::shard::writes) entries: Entries,
}

impl RequestAttempt {
    /// Each request with its own entries.
    fn into_requests(self) -> impl Iterator<Item = (ForwardedRequest, Entries)> {
        let is_alone = self.requests.len() == 1;
        let mut all = self.entries;
        let mut offset = 0;
        self.requests.into_iter().map(move |request| {
            let positions = offset..offset + request.entries as usize;
            offset = positions.end;
            (request, if is_alone { std::mem::take(&mut all) } else { all.slice(positions) })
        })
    }
}

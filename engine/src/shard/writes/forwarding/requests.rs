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
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, ForwardedRequest};
use crate::state::requests::RequestKey;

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
    /// The attempt of a node of release 252f41d or earlier, which has one request.
    pub(super) fn of_lone(attempt: Attempt, key: RequestKey, entries: Entries) -> Self {
        let request =
            ForwardedRequest { key: key.with_digest(&entries), entries: entries.len() as u32, is_clients_own: false };
        Self { number: attempt.number, epoch: attempt.epoch, requests: vec![request], entries }
    }

    /// The message and its entries. A leader that cannot share slots takes one request, in its release's form.
    pub(super) fn into_message(self, shares_slots: bool) -> (ForwardMessage, Entries) {
        let Self { number, epoch, requests, entries } = self;
        if shares_slots {
            return (ForwardMessage::ProposeRequests { attempt: number, epoch, requests }, entries);
        }
        assert_eq!(requests.len(), 1, "an earlier release takes one request at a time");
        let kind_fields = requests[0].key.with_crc(&entries).kind_fields();
        (ForwardMessage::Propose(Attempt { number, epoch, kind_fields }), entries)
    }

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

//! The requests that a group remembers, whether they shared their slot or were alone in it.

use std::ops::Range;

use super::Group;
use crate::api::backup::LastRequest;
use crate::state::requests::Remembered;

impl Group {
    /// The first indexes whose requests this replica should know, and does not.
    pub(crate) fn missing_requests(&self) -> Option<Range<u64>> {
        if self.replica.is_witness() { None } else { self.requests.first_missing(self.apply.request_span()) }
    }

    /// A client's last request.
    pub(crate) fn last_request_of(&self, client: u64) -> Option<Remembered> {
        let shared = self.requests.last_of(client, &self.apply.request_span());
        let lone = self.apply.lone_requests.as_ref().and_then(|requests| requests.last_of(client));
        shared.into_iter().chain(lone).max_by_key(|request| request.first_index)
    }

    /// The clients' last requests from an index on, in log order: the first `count_max` of them.
    pub(crate) fn last_requests_since(&self, index: u64, count_max: usize) -> Vec<LastRequest> {
        let is_last = |request: &Remembered| self.last_request_of(request.key.client()) == Some(*request);
        let span = self.apply.request_span();
        let shared = self.requests.requests(index.max(span.start)..span.end).filter(is_last).take(count_max);
        let lone = self.apply.lone_requests().rev().take_while(|request| request.first_index >= index).filter(is_last);
        let mut requests = Vec::from_iter(shared.chain(lone).map(LastRequest::from));
        requests.sort_by_key(|request| request.index);
        requests.truncate(count_max);
        requests
    }
}

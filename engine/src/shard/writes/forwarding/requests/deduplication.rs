//! The leader's decision whether a request is new.
//!
//! The decision is final, since replicas apply a shared slot without looking at its ids. It is sound because:
//! - the leader has applied every slot of earlier epochs, and knows all their requests;
//! - a request that the group may have forgotten is refused, unless its caller has bounded its retries;
//! - a client has at most one request between this decision and its outcome, so none of this epoch is overlooked;
//! - a slot takes effect only if all slots since the epoch's start are this leader's, and queued batches fail when the
//!   epoch ends.

use std::collections::HashSet;

use crate::api::batch::Entries;
use crate::api::limits::{MIB, REQUEST_BYTES, REQUEST_CLIENTS_MAX};
use crate::api::outcome::Overload;
use crate::codec::wire::forwarding::{ForwardedRequest, Obstacle};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::requests::table::MEMORY_PER_REQUEST;
use crate::state::requests::{RequestKey, RequestStatus, pages};

/// The pages of all requests may take 1/N of `wal_mib_max`: half of the room that windows leave for compaction.
const WAL_DIVISOR: u64 = 32;
/// The requests are counted again after this time, or after one admission for each group.
const COUNT_NS: u64 = 100_000_000;
/// The interval between log messages about a full table.
const REPORT_NS: u64 = 60_000_000_000;
const FULL_RETRY_MS: u32 = 1000;

#[derive(Default)]
pub(crate) struct Deduplication {
    /// The clients that have a request between admission and outcome.
    undecided: HashSet<(GroupIdx, u64), foldhash::fast::RandomState>,
    /// The requests in all tables of the shard at the last count, and the new ones since.
    counted: u64,
    admitted: u64,
    counted_ns: u64,
    report_ns: u64,
}

impl Group {
    /// Whether this leader knows every request that has taken effect before its epoch.
    pub(crate) fn knows_all_requests(&self) -> bool {
        let is_current = self.replica.epoch() == Some(self.apply.epoch());
        is_current && self.missing_requests().is_none()
    }

    /// Whether a request that takes effect only from this index on would be remembered if it had. It must not take
    /// effect before that index, or it could be forgotten without this turning false.
    pub(super) fn has_forgotten_nothing_since(&self, index: u64) -> bool {
        (self.apply.request_horizon()..=self.apply.next_index).contains(&index)
    }

    /// Looks a request up among all that the group remembers.
    pub(super) fn request_status(&self, key: RequestKey, entries: &Entries) -> RequestStatus {
        match self.last_request_of(key.client()) {
            Some(last) => last.status_of(key, |stored| key.is_stored_as(stored, entries)),
            None => RequestStatus::First,
        }
    }
}

impl Deduplication {
    pub(super) fn is_undecided(&self, idx: GroupIdx, key: RequestKey) -> bool {
        self.undecided.contains(&(idx, key.client()))
    }

    pub(super) fn on_proposed(&mut self, idx: GroupIdx, key: RequestKey) {
        self.undecided.insert((idx, key.client()));
    }

    pub(super) fn on_outcome(&mut self, idx: GroupIdx, key: RequestKey) {
        self.undecided.remove(&(idx, key.client()));
    }

    /// Takes room in the shard's tables for the first request of a client.
    pub(super) fn admit_client(
        &mut self,
        idx: GroupIdx,
        request: ForwardedRequest,
        cx: &Context,
        groups: &Groups,
        storage: &Storage,
    ) -> Result<(), Obstacle> {
        if self.admitted >= groups.len() as u64 || cx.now_ns >= self.counted_ns + COUNT_NS {
            self.counted =
                (groups.user_groups().map(|group| group.requests.len()).sum::<usize>() + self.undecided.len()) as u64;
            self.admitted = 0;
            self.counted_ns = cx.now_ns;
        }
        let memory_max = cx.config.request_id_mib as u64 * MIB / MEMORY_PER_REQUEST;
        let wal_max = storage.wal.writer().bytes_max() / WAL_DIVISOR / pages::REQUEST_BYTES as u64;
        let requests_max = memory_max.min(wal_max);
        // The more a group has, the more it must leave to its neighbours. Plain submissions of clients get the last part.
        let left_free =
            if request.is_clients_own { 0 } else { groups[idx].requests.len() as u64 / 8 + requests_max / 16 };
        if self.counted + self.admitted + left_free < requests_max {
            self.admitted += 1;
            return Ok(());
        }
        let setting = if memory_max <= wal_max { "request_id_mib" } else { "wal_mib_max" };
        if cx.now_ns >= self.report_ns {
            self.report_ns = cx.now_ns + REPORT_NS;
            tracing::error!(
                group = groups[idx].ids.id,
                remembered = self.counted,
                "rejecting the request ids of new clients: raise {setting}, or lower request_id_seconds"
            );
        }
        Err(Obstacle::Overloaded(Overload::RequestIds as u8, FULL_RETRY_MS))
    }
}

/// Checks that the group can take a request that is alone in its slot.
pub(super) fn admit_lone(
    idx: GroupIdx,
    key: RequestKey,
    cx: &Context,
    groups: &Groups,
    storage: &mut Storage,
) -> Result<(), Obstacle> {
    let apply = &groups[idx].apply;
    if apply.lone_requests.as_ref().is_some_and(|requests| requests.last_of(key.client()).is_some()) {
        return Ok(());
    }
    // The group's summary must fit a WAL frame, with room for the clients whose first request is in flight.
    let clients_max = REQUEST_CLIENTS_MAX.min(storage.wal.writer().frame_bytes_max() / 2 / REQUEST_BYTES as usize);
    if apply.lone_request_count() >= clients_max {
        Err(Obstacle::Overloaded(Overload::Group as u8, FULL_RETRY_MS))
    } else if !storage.space.admit_to_summary(REQUEST_BYTES, cx, groups, &storage.wal) {
        Err(Obstacle::Overloaded(Overload::RequestIds as u8, FULL_RETRY_MS))
    } else {
        Ok(())
    }
}

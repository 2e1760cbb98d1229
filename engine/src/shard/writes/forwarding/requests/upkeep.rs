//! Background work on the groups' tables of requests: removes expired requests, and fetches those that a replica lacks.
//!
//! A replica lacks requests if it has skipped their slots, or lost their pages to damage. It asks its peers in turn, for one
//! page at a time. If none has them, the gap closes when they expire. Until then the replica, as leader, admits no request.

use std::collections::BTreeMap;
use std::ops::Range;

use super::super::{replica_peers, send_forwarding_with};
use crate::api::batch::Entries;
use crate::codec::wire::forwarding::ForwardMessage;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;
use crate::state::ranges::intersection;
use crate::state::requests::pages::{self, Page};

/// A tick removes at most this many requests, which takes about a millisecond.
const SWEEP_MAX: usize = 2048;
/// The next peer is asked after this time without a page.
const FETCH_TIMEOUT_NS: u64 = 200_000_000;
/// A leader that still lacks requests after this many queries reports it.
const REPORT_AFTER: usize = 25;

#[derive(Default)]
struct Fetch {
    due_ns: u64,
    /// The queries without a response so far, which select the peer.
    unanswered: usize,
}

/// The groups whose tables may need work.
#[derive(Default)]
pub(crate) struct Upkeep {
    groups: BTreeMap<GroupIdx, Fetch>,
}

impl Upkeep {
    /// Called when a group's span or table may have changed other than by a new request.
    pub(crate) fn schedule(&mut self, group: &Group) {
        if group.apply.has_shared_requests() {
            self.groups.entry(group.idx).or_default();
        }
    }

    pub(crate) fn forget(&mut self, idx: GroupIdx) {
        self.groups.remove(&idx);
    }

    pub(crate) fn tick(&mut self, cx: &Context, groups: &mut Groups, peers: &mut Peers) {
        let mut sweeps_left = SWEEP_MAX;
        self.groups.retain(|idx, fetch| {
            let group = &mut groups[*idx];
            sweeps_left -= group.requests.sweep(group.apply.request_span().start, sweeps_left);
            let Some(missing) = group.missing_requests() else { return sweeps_left == 0 };
            if cx.now_ns >= fetch.due_ns {
                fetch.unanswered += 1;
                fetch.request_page(&groups[*idx], missing, cx, groups, peers);
            }
            true
        });
    }

    /// Takes a peer's page, and asks that peer for the next.
    pub(super) fn on_page(
        &mut self,
        idx: GroupIdx,
        page: Page,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
        storage: &mut Storage,
    ) {
        let group = &mut groups[idx];
        let is_wanted = |missing: Range<u64>| !intersection(&missing, &page.indexes).is_empty();
        if !group.missing_requests().is_some_and(is_wanted) || page.indexes.end > group.apply.request_span().end {
            return;
        }
        mark(Mark::RequestPageFetched);
        storage.pages.save_requests(group, page.indexes.end);
        group.requests.insert_page(page);
        if let Some(fetch) = self.groups.get_mut(&idx)
            && let Some(missing) = group.missing_requests()
        {
            fetch.request_page(&groups[idx], missing, cx, groups, peers);
        }
    }
}

impl Fetch {
    fn request_page(&mut self, group: &Group, indexes: Range<u64>, cx: &Context, groups: &Groups, peers: &mut Peers) {
        self.due_ns = cx.now_ns + cx.timeouts.scaled(FETCH_TIMEOUT_NS);
        if self.unanswered == REPORT_AFTER && group.replica.leads() {
            tracing::error!(
                group = group.ids.id,
                "no reachable replica has all request ids of the group: calls with ids wait until one is started, or \
                 until request_id_seconds have passed"
            );
        }
        let mut sources = replica_peers(group.ids.id, groups, peers);
        sources.retain(|peer| peers[*peer].connection.is_some() && !peers.replica_of(group, *peer).is_witness());
        if !sources.is_empty() {
            let peer = sources[self.unanswered % sources.len()];
            let message = ForwardMessage::WantPage { indexes };
            send_forwarding_with(peer, group.ids.id, group.ids.uid, &message, &Entries::new(), peers);
        }
    }
}

/// Sends a peer the first page that this replica has of some indexes.
pub(super) fn serve_page(group: &Group, peer: PeerIdx, indexes: Range<u64>, peers: &mut Peers) {
    let Some(page) = group.requests.page(indexes, pages::REQUESTS_MAX) else { return };
    let body = Entries::one(&page.encode_requests()).expect("a page is small");
    let message = ForwardMessage::Page { indexes: page.indexes };
    send_forwarding_with(peer, group.ids.id, group.ids.uid, &message, &body, peers);
}

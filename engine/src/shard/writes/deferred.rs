//! Defers proposals while the state machine whose `before_propose` hook must see them is on an apply thread.
//!
//! Invariants:
//! - A group's requests keep their order, and none waits longer than `queue_ms_max`.
//! - Deferred bytes stay within the queue limits of the group and of the shard. No group has an empty queue.

use std::collections::{BTreeMap, VecDeque};

use super::admission::has_queue_memory;
use super::batches::WriteRequest;
use crate::api::limits::GROUP_QUEUE_BYTES_MAX;
use crate::api::outcome::GroupId;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;

/// A group's deferred requests, oldest first, and their total bytes.
#[derive(Default)]
struct GroupRequests {
    requests: VecDeque<WriteRequest>,
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct DeferredRequests {
    groups: BTreeMap<GroupId, GroupRequests>,
    bytes: usize,
}

fn submitted_ns(request: &WriteRequest) -> u64 {
    match request {
        WriteRequest::Propose { submitted_ns, .. }
        | WriteRequest::Requests { submitted_ns, .. }
        | WriteRequest::Session { submitted_ns, .. } => *submitted_ns,
    }
}

/// The memory use of a request. Large entries have a separate budget.
fn bytes_of(request: &WriteRequest) -> usize {
    let entry_bytes = match request {
        WriteRequest::Propose { entries, permit: None, .. } => entries.body_bytes(),
        WriteRequest::Requests { attempt, permit: None, .. } => attempt.entries.body_bytes(),
        WriteRequest::Propose { .. } | WriteRequest::Requests { .. } | WriteRequest::Session { .. } => 0,
    };
    size_of::<WriteRequest>() + entry_bytes
}

impl DeferredRequests {
    pub(super) fn has_requests(&self) -> bool {
        !self.groups.is_empty()
    }

    pub(crate) fn requests(&self, group: GroupId) -> impl Iterator<Item = &WriteRequest> {
        self.groups.get(&group).into_iter().flat_map(|queue| &queue.requests)
    }

    /// The groups that have deferred requests.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        debug_assert_eq!(self.bytes, self.groups.values().map(|queue| queue.bytes).sum::<usize>());
        self.groups.keys().copied().collect()
    }

    /// Defers a write request. Returns the request if it exceeds a queue limit.
    pub(super) fn push(&mut self, group: GroupId, request: WriteRequest, cx: &Context) -> Option<WriteRequest> {
        let bytes = bytes_of(&request);
        let group_bytes = self.groups.get(&group).map_or(0, |queue| queue.bytes);
        if group_bytes + bytes > GROUP_QUEUE_BYTES_MAX || !has_queue_memory(group_bytes + bytes, self.bytes + bytes, cx)
        {
            return Some(request);
        }
        mark(Mark::ProposalDeferred);
        let GroupRequests { requests, bytes: group_bytes } = self.groups.entry(group).or_default();
        requests.push_back(request);
        *group_bytes += bytes;
        self.bytes += bytes;
        None
    }

    /// Takes the group's oldest request if `is_ready` accepts its submission time.
    pub(crate) fn pop(&mut self, group: GroupId, is_ready: impl Fn(u64) -> bool) -> Option<WriteRequest> {
        let GroupRequests { requests, bytes: group_bytes } = self.groups.get_mut(&group)?;
        let oldest = requests.front()?;
        if !is_ready(submitted_ns(oldest)) {
            return None;
        }
        let bytes = bytes_of(oldest);
        let request = requests.pop_front();
        *group_bytes -= bytes;
        self.bytes -= bytes;
        if requests.is_empty() {
            assert_eq!(*group_bytes, 0);
            self.groups.remove(&group);
        }
        assert!(!self.groups.is_empty() || self.bytes == 0);
        request
    }
}

/// Whether this node leads the group, and its `before_propose` hook is unavailable because of an apply job.
pub(super) fn awaits_rewrite_hook(group: GroupId, cx: &Context, groups: &Groups) -> bool {
    let awaits = |idx: GroupIdx| {
        let group = &groups[idx];
        group.delivery.rewrites_proposals && group.is_machine_in_job() && group.replica.epoch().is_some()
    };
    !cx.stopping && groups.find(group).is_some_and(awaits)
}

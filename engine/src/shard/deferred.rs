//! Defers proposals while the state machine whose `before_propose` hook must see them is on an apply thread.
//!
//! Invariants:
//! - A group's requests keep their order, and none waits longer than `queue_ms_max`.
//! - Deferred bytes stay within the queue limits of the group and of the shard. No group has an empty queue.

use std::collections::{BTreeMap, VecDeque};

use super::Shard;
use super::request::ShardRequest;
use crate::api::limits::{GROUP_QUEUE_BYTES_MAX, SHARD_QUEUE_BYTES_MAX};
use crate::api::outcome::GroupId;
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;

#[derive(Default)]
pub(super) struct Deferred {
    /// Each group's deferred requests, and their total bytes.
    groups: BTreeMap<GroupId, (VecDeque<ShardRequest>, usize)>,
    bytes: usize,
}

/// The submission time and memory use of a request that writes to the log. Large entries have a separate budget.
fn age_and_bytes(request: &ShardRequest) -> Option<(u64, usize)> {
    match request {
        ShardRequest::Propose { submitted_ns, entries, permit: None, .. } => {
            Some((*submitted_ns, size_of::<ShardRequest>() + entries.body_bytes()))
        }
        ShardRequest::Propose { submitted_ns, .. } | ShardRequest::Session { submitted_ns, .. } => {
            Some((*submitted_ns, size_of::<ShardRequest>()))
        }
        _ => None,
    }
}

impl Deferred {
    pub(super) fn is_any(&self) -> bool {
        !self.groups.is_empty()
    }

    pub(super) fn of(&self, group: GroupId) -> impl Iterator<Item = &ShardRequest> {
        self.groups.get(&group).into_iter().flat_map(|(requests, _)| requests)
    }

    /// Takes the group's oldest request if `is_ready` accepts its submission time.
    fn pop(&mut self, group: GroupId, is_ready: impl Fn(u64) -> bool) -> Option<ShardRequest> {
        let (requests, group_bytes) = self.groups.get_mut(&group)?;
        let (_, bytes) = age_and_bytes(requests.front()?).filter(|(submitted_ns, _)| is_ready(*submitted_ns))?;
        let request = requests.pop_front();
        (*group_bytes, self.bytes) = (*group_bytes - bytes, self.bytes - bytes);
        if requests.is_empty() {
            assert_eq!(*group_bytes, 0);
            self.groups.remove(&group);
        }
        assert!(!self.groups.is_empty() || self.bytes == 0);
        request
    }
}

impl Shard {
    /// Whether this node leads the group, and its `before_propose` hook is unavailable because of an apply job.
    fn awaits_preparation(&self, group: GroupId) -> bool {
        let awaits = |at: GroupIdx| {
            let group = &self.groups[at];
            group.prepares && group.is_machine_lent() && group.replica.epoch().is_some()
        };
        !self.stopping && self.groups.find(group).is_some_and(awaits)
    }

    /// Queues the request if it must wait; otherwise returns it.
    pub(super) fn defer(&mut self, group: GroupId, request: ShardRequest) -> Option<ShardRequest> {
        let Some((_, bytes)) = age_and_bytes(&request) else { return Some(request) };
        if !self.awaits_preparation(group) {
            self.resume_group(group);
            debug_assert!(self.deferred.of(group).next().is_none(), "no request overtakes a deferred one");
            return Some(request);
        }
        let group_bytes = self.deferred.groups.get(&group).map_or(0, |(_, bytes)| *bytes);
        if group_bytes + bytes > GROUP_QUEUE_BYTES_MAX || self.deferred.bytes + bytes > SHARD_QUEUE_BYTES_MAX {
            // The hook is unavailable, so the group will reject the proposal as overloaded.
            return Some(request);
        }
        mark(Mark::ProposalDeferred);
        let (requests, group_bytes) = self.deferred.groups.entry(group).or_default();
        requests.push_back(request);
        (*group_bytes, self.deferred.bytes) = (*group_bytes + bytes, self.deferred.bytes + bytes);
        None
    }

    /// Dispatches deferred requests whose state machine is back, or that have timed out.
    pub(super) fn resume_deferred(&mut self) {
        debug_assert_eq!(self.deferred.bytes, self.deferred.groups.values().map(|(_, bytes)| bytes).sum::<usize>());
        for group in Vec::from_iter(self.deferred.groups.keys().copied()) {
            self.resume_group(group);
        }
    }

    fn resume_group(&mut self, group: GroupId) {
        let (awaits, admission, now_ns) = (self.awaits_preparation(group), self.admission, self.now_ns);
        while let Some(request) = self.deferred.pop(group, |since_ns| !awaits || admission.is_late(since_ns, now_ns)) {
            self.carry_out(group, request);
        }
    }
}

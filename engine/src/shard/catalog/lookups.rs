//! Calls that wait to learn which group has their id.
//!
//! A node's catalog may lag behind an acknowledged create. So before the node tells a caller that a dynamic group is
//! unknown or dropped, it makes a linearizable read of the catalog: a *lookup*.
//!
//! Invariant: a call waits no longer than its timeout, and the waiting calls' memory is bounded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::groups::CATALOG_IDS_START;
use crate::api::limits::SHARD_QUEUE_BYTES_MAX;
use crate::api::outcome::GroupId;
use crate::api::reads::Consistency;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::reads::Reads;
use crate::shard::reads::read_index::IndexReadReply;
use crate::shard::request::ShardRequest;

/// Each turn visits all lookups.
const LOOKUPS_MAX: usize = 4096;

struct Lookup {
    id: GroupId,
    /// The group that the call is bound to.
    uid: Option<u128>,
    /// The read of the catalog has ended.
    is_read: Arc<AtomicBool>,
    call: WaitingCall,
}

/// A request whose timeout has begun.
pub(crate) struct WaitingCall {
    request: ShardRequest,
    since_ns: u64,
    deadline_ns: u64,
}

impl WaitingCall {
    /// The request, with the rest of its timeout.
    pub(crate) fn resume(mut self, cx: &Context) -> ShardRequest {
        if let ShardRequest::Read { wait_ns, .. } | ShardRequest::ReadPoint { wait_ns, .. } = &mut self.request {
            *wait_ns = self.deadline_ns.saturating_sub(cx.now_ns);
        }
        if let ShardRequest::Read { waited_ns, .. } = &mut self.request {
            *waited_ns += cx.now_ns.saturating_sub(self.since_ns);
        }
        self.request
    }
}

#[derive(Default)]
pub(crate) struct Lookups {
    waiting: Vec<Lookup>,
    bytes: usize,
}

/// The group that a call waits for, and the call's deadline.
pub(crate) struct LookupTarget {
    id: GroupId,
    /// The group that the call is bound to.
    uid: Option<u128>,
    deadline_ns: u64,
}

/// The target of a call's lookup, if the call needs a lookup and has time for one.
pub(crate) fn needs_lookup(id: GroupId, request: &ShardRequest, cx: &Context, groups: &Groups) -> Option<LookupTarget> {
    let (uid, deadline_ns) = match request {
        _ if id <= cx.shard_map.groups || id >= CATALOG_IDS_START || cx.stopping => return None,
        ShardRequest::Submit(submission) => (submission.binding().uid(), submission.deadline_ns()),
        ShardRequest::LogCall(request) => (request.call.uid, request.deadline_ns()),
        ShardRequest::Read { binding, wait_ns, .. } => (binding.uid(), cx.now_ns.saturating_add(*wait_ns)),
        ShardRequest::ReadPoint { consistency, wait_ns, .. } if *consistency != Consistency::Stale => {
            (None, cx.now_ns.saturating_add(*wait_ns))
        }
        _ => return None,
    };
    if is_known(id, uid, cx, groups) || deadline_ns <= cx.now_ns {
        return None;
    }
    Some(LookupTarget { id, uid, deadline_ns })
}

/// Whether the shard can serve or redirect a call without a lookup.
fn is_known(id: GroupId, uid: Option<u128>, cx: &Context, groups: &Groups) -> bool {
    let is_same_or_older = |uid: u128, current: u128| uid == current || cx.config.precedes(uid, current);
    if let Some(idx) = groups.find(id) {
        let group = &groups[idx];
        return match uid {
            Some(uid) => is_same_or_older(uid, group.ids.uid),
            None => !group.dropping,
        };
    }
    // There is no catalog to read here, and a drop may be waiting for this call of an archiver.
    if let Some(uid) = uid
        && let Some((_, assignment)) = groups.listings.get(id)
        && !assignment.wants(cx.node)
    {
        return groups.current_uid(id, cx).is_some_and(|current| is_same_or_older(uid, current));
    }
    let is_elsewhere = groups.assignment_of(id).is_some_and(|assignment| !assignment.wants(cx.node));
    is_elsewhere && groups.is_listed(id) && uid.is_none_or(|uid| groups.current_uid(id, cx) == Some(uid))
}

impl Lookup {
    fn is_done(&self, cx: &Context, groups: &Groups) -> bool {
        let Self { id, uid, .. } = *self;
        // A new replica waits for its predecessor's state machine. A submitter waits for that replica by itself.
        let awaits_replica = || {
            let is_meant = uid.is_none_or(|uid| groups.current_uid(id, cx) == Some(uid));
            groups.is_listed(id) && is_meant && !matches!(self.call.request, ShardRequest::Submit(_))
        };
        cx.stopping
            || cx.now_ns >= self.call.deadline_ns
            || cx.shard_table.shard(id) != cx.shard
            || is_known(id, uid, cx, groups)
            || (self.is_read.load(Ordering::Relaxed) && !awaits_replica())
    }
}

impl Lookups {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Starts a lookup. Returns the request if too many wait.
    pub(crate) fn start(
        &mut self,
        target: LookupTarget,
        request: ShardRequest,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
        reads: &mut Reads,
    ) -> Option<ShardRequest> {
        let LookupTarget { id, uid, deadline_ns } = target;
        if self.waiting.len() >= LOOKUPS_MAX
            || self.bytes + request.weight() > cx.config.buffer_share(SHARD_QUEUE_BYTES_MAX)
        {
            return Some(request);
        }
        let is_read = Arc::<AtomicBool>::default();
        // Without the catalog, the call waits until the migrated group is gone, and then goes to the catalog's shard.
        if let Some((catalog, _)) = groups.catalog_of(id) {
            let is_read = Arc::clone(&is_read);
            let reply = IndexReadReply::Callback(Box::new(move |_| is_read.store(true, Ordering::Relaxed)));
            if !reads.start_own_read(catalog, deadline_ns, reply, cx, groups, peers) {
                return Some(request);
            }
        }
        self.bytes += request.weight();
        let call = WaitingCall { request, since_ns: cx.now_ns, deadline_ns };
        self.waiting.push(Lookup { id, uid, is_read, call });
        None
    }

    /// Takes the calls whose lookups have ended.
    pub(crate) fn take_done(&mut self, cx: &Context, groups: &Groups) -> Vec<(GroupId, WaitingCall)> {
        let mut done = Vec::new();
        for Lookup { id, call, .. } in self.waiting.extract_if(.., |lookup| lookup.is_done(cx, groups)) {
            self.bytes -= call.request.weight();
            done.push((id, call));
        }
        done
    }
}

//! Forwards entries submitted at any node to the leader: `docs/internals/forwarding.md`.
//!
//! Each group has a [`submitter`] that sends batches to the leader, deduplicated by its own session or by
//! [request ids](requests). Each transmission of a batch is an *attempt*, and the leader's reply is its *verdict*. The state
//! machine's responses come from the local replica or, without one, from replicas that watch the session ([`serving`]).
//! This file sends and receives the messages.
//!
//! Who tells the submitter of a session's batch what became of the batch:
//!
//! | The batch | Reported by | With |
//! |---|---|---|
//! | is applied by the submitter's own replica | that replica | the responses |
//! | is applied by a replica that watches the session | that replica | the responses |
//! | has any outcome at a leader on another node | that leader | a verdict |
//! | fails, or is a duplicate, at a leader on this shard | that leader | a verdict |
//!
//! Only the responses let a call succeed. A verdict ends the retries, or causes the next one.
//!
//! Invariants:
//! - Any message may be lost. A loss delays a submission or loses its response, but never applies it twice.
//! - A submitter is bound to one group's uid: its entries never reach the next group with the id.

pub(crate) mod fragments;

pub(crate) mod locator;
pub(crate) mod relay;
pub(crate) mod requests;
pub(crate) mod serving;
mod session_submitter;
pub(crate) mod steps;
pub(crate) mod submission;
pub(crate) mod submitter;
mod submitters;

use std::collections::BTreeMap;

use synod_transport::frame::append_frame_with;
use synod_transport::outbox::Chunk;

use super::Writes;
use super::admission::has_queue_memory;
use crate::api::batch::Entries;
use crate::api::outcome::{GroupId, Overload, Rejection};
use crate::codec::wire::forwarding::{CommitPosition, FORWARDING, ForwardMessage, Verdict};
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupIds};
use crate::shard::groups::Groups;
use crate::shard::groups::prefetch::fetch_one;
use crate::shard::peers::{PeerConnection, Peers};
use crate::state::kind::KindFields;
use crate::state::peer_idx::PeerIdx;
use crate::state::sessions::ids::SessionId;
use fragments::Fragments;
use locator::Locator;
use relay::Relay;
use requests::deduplication::Deduplication;
use requests::submitter::RequestSubmitter;
use requests::upkeep::Upkeep;
use session_submitter::SessionSubmitter;
use submission::Submission;
use submitter::{Route, Submitter};
use submitters::{Submitters, bytes_of};

/// Timeout for the leader's reply to a forwarded batch, and for state machine responses from other nodes.
const RESPONSE_TIMEOUT_NS: u64 = 1_000_000_000;

/// The node that a submitter (a group's queue of entries to forward) runs on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SubmitterOrigin {
    Here,
    /// The peer on this connection. Not a node id, because a restarted peer reuses attempt numbers.
    Peer(u64),
}

impl SubmitterOrigin {
    fn peer(self, peers: &Peers) -> Option<PeerIdx> {
        if let Self::Peer(connection) = self { peers.peer_by_connection(connection) } else { None }
    }
}

/// Calls that submitters have completed, with one batch or in a whole turn.
#[derive(Clone, Copy, Default)]
pub(super) struct Completed {
    pub(super) calls: u32,
    /// When the last of them was sent.
    pub(super) sent_ns: u64,
}

impl Completed {
    fn add(&mut self, calls: u32, sent_ns: u64) {
        *self = Self { calls: self.calls + calls, sent_ns };
    }
}

/// The verdict on a whole attempt.
struct AttemptVerdict {
    group: GroupId,
    attempt: u64,
    verdict: Verdict,
}

/// The verdicts on some requests of an attempt.
struct RequestVerdicts {
    group: GroupId,
    attempt: u64,
    /// Each client, with the verdict on its request.
    verdicts: Vec<(u64, Verdict)>,
}

/// A shard's state for forwarding entries to leaders, and for reporting state machine responses to peers.
#[derive(Default)]
pub(crate) struct Forwarding {
    submitters: Submitters,
    /// The last number assigned to a send attempt.
    number: u64,
    /// This shard's verdicts on its own submitters' attempts. They wait here until the submitters' next step.
    verdicts: Vec<AttemptVerdict>,
    request_verdicts: Vec<RequestVerdicts>,
    completed: Completed,
    deduplication: Deduplication,
    pub(crate) upkeep: Upkeep,
    /// The session whose state machine responses a peer wants, by group and connection.
    watches: BTreeMap<(GroupId, u64), SessionId>,
    pub(crate) relay: Relay,
    pub(crate) locator: Locator,
    pub(crate) fragments: Fragments,
}

impl Forwarding {
    pub(crate) fn is_busy(&self) -> bool {
        self.submitters.bytes() > 0
    }

    /// Prefetches a group's first submitter.
    #[inline(always)]
    pub(crate) fn prefetch(&self, group: GroupId) {
        if let Some(submitter) = self.submitters.first(group) {
            fetch_one(submitter);
        }
    }

    pub(crate) fn has_watchers(&self) -> bool {
        self.is_busy() || !self.watches.is_empty()
    }

    /// Whether log calls or fragments need timer ticks. Unlike submissions, they do not delay a shutdown.
    pub(super) fn is_relaying(&self) -> bool {
        self.relay.is_busy() || self.fragments.is_sending()
    }

    pub(crate) fn wants_turn(&self) -> bool {
        self.has_due_submitters() || self.relay.has_served()
    }

    fn has_due_submitters(&self) -> bool {
        self.submitters.has_due() || !self.verdicts.is_empty() || !self.request_verdicts.is_empty()
    }

    /// Memory used by entries submitted for forwarding.
    #[cfg(feature = "simulation")]
    pub(crate) fn bytes(&self) -> usize {
        self.submitters.bytes()
    }

    /// The groups with outstanding submissions or recently relayed calls.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.submitters.busy_groups().chain(self.locator.groups())
    }

    pub(super) fn take_completed(&mut self) -> Completed {
        std::mem::take(&mut self.completed)
    }

    /// Schedules submitters, to check for timeouts and leader changes.
    pub(crate) fn tick(&mut self, now_ns: u64) {
        self.locator.forget_idle(now_ns);
        self.submitters.poll();
    }

    pub(crate) fn forget_connection(&mut self, connection: u64) {
        self.watches.retain(|(_, other), _| *other != connection);
        self.fragments.forget_connection(connection);
    }

    /// Frees the state of groups that are gone. A submitter with submissions fails them in its next step.
    pub(crate) fn forget_groups(&mut self, is_gone: impl Fn(GroupId) -> bool) {
        self.submitters.forget(&is_gone);
        self.watches.retain(|(group, _), _| !is_gone(*group));
    }

    /// The highest id for which there is any state.
    #[cfg(feature = "simulation")]
    pub(crate) fn last_group(&self) -> Option<GroupId> {
        self.submitters.groups().chain(self.watches.keys().map(|(group, _)| *group)).max()
    }

    /// Passes an event to all of a group's submitters, and schedules them.
    fn notify(&mut self, group: GroupId, mut event: impl FnMut(&mut Submitter)) {
        if self.submitters.contains(group) {
            self.submitters.update(group, |submitters| {
                for submitter in submitters {
                    event(submitter);
                }
            });
        }
    }

    /// Likewise, for the submitters of requests to this group, and not to another with its id.
    fn notify_requests(&mut self, group: GroupId, uid: Option<u128>, mut event: impl FnMut(&mut RequestSubmitter)) {
        self.notify(group, |submitter| {
            if uid.is_none_or(|uid| uid == submitter.uid)
                && let Some(requests) = submitter.requests()
            {
                event(requests);
            }
        });
    }

    /// Likewise, for those of sessions. `event` returns the calls that it has completed.
    fn notify_sessions(
        &mut self,
        group: GroupId,
        uid: Option<u128>,
        mut event: impl FnMut(&mut SessionSubmitter) -> Option<Completed>,
    ) {
        let mut completed = self.completed;
        self.notify(group, |submitter| {
            if uid.is_none_or(|uid| uid == submitter.uid)
                && let Some(Completed { calls, sent_ns }) = submitter.session().and_then(&mut event)
            {
                completed.add(calls, sent_ns);
            }
        });
        self.completed = completed;
    }

    fn on_request_verdicts(&mut self, verdicts: RequestVerdicts, now_ns: u64) {
        let RequestVerdicts { group, attempt, verdicts } = verdicts;
        self.notify_requests(group, None, |submitter| {
            for (client, verdict) in &verdicts {
                submitter.on_verdict(attempt, *client, verdict, now_ns);
            }
        });
    }

    /// Passes state machine responses to the group's submitters.
    fn on_responses(
        &mut self,
        group: GroupId,
        uid: Option<u128>,
        kind_fields: KindFields,
        position: CommitPosition,
        mut responses: Vec<Option<Vec<u8>>>,
        now_ns: u64,
    ) {
        self.notify_sessions(group, uid, |submitter| {
            submitter.on_responses(kind_fields, position, &mut responses, now_ns)
        });
    }

    /// The submitter, if any, that awaits the responses to a batch applied here. This shard's own submitter also learns
    /// that its batch has taken effect, and stops resending the batch.
    fn find_watcher(
        &mut self,
        ids: &GroupIds,
        kind_fields: KindFields,
        position: CommitPosition,
    ) -> Option<SubmitterOrigin> {
        for submitter in self.submitters.of_group(ids.id) {
            if submitter.uid == ids.uid
                && let Some(session) = submitter.session()
                && session.on_chosen(kind_fields, position)
            {
                return Some(SubmitterOrigin::Here);
            }
        }
        let watch = self
            .watches
            .range((ids.id, 0)..=(ids.id, u64::MAX))
            .find(|(_, session)| **session == kind_fields.session());
        watch.map(|((_, connection), _)| SubmitterOrigin::Peer(*connection))
    }

    /// Takes over the submitter of a group that migrated from another shard.
    pub(crate) fn adopt(&mut self, group: GroupId, mut submitter: Submitter) {
        submitter.on_migrated();
        self.submitters.update(group, |submitters| submitters.push(submitter));
    }

    /// Fails all submissions because the node is stopping.
    pub(crate) fn fail_all(&mut self) {
        for mut submitter in self.submitters.drain() {
            submitter.fail_all(Rejection::Stopping.into());
        }
        // A peer may be in the middle of a message.
        let fragments = std::mem::take(&mut self.fragments);
        let deduplication = std::mem::take(&mut self.deduplication);
        *self = Self { number: self.number, fragments, deduplication, ..Self::default() };
    }
}

impl Writes {
    pub(crate) fn send_fragments(&mut self, peers: &mut Peers) {
        if self.forwarding.fragments.is_sending() {
            self.forwarding.fragments.send(self.large.split_limits.entry_bytes_max, peers);
        }
    }

    /// Queues a submission with the group's submitter, or fails it if a queue limit is reached.
    pub(crate) fn submit_entries(&mut self, group: GroupId, mut submission: Submission, cx: &Context, groups: &Groups) {
        let uid = groups.current_uid(group, cx);
        if cx.stopping {
            return submission.fail(Rejection::Stopping.into());
        }
        let Some(uid) = uid else { return submission.fail(Rejection::UnknownGroup.into()) };
        if !submission.binding().bind(uid) {
            return submission.fail(Rejection::GroupDropped.into());
        }
        let config = &cx.config;
        let idle_ns = config.session_idle_seconds.saturating_mul(1_000_000_000);
        if let Some(submitted) = submission.id {
            let retry_ns = config.request_retry_ns();
            if let Err(error) = submitted.kind.check_lifetime(retry_ns) {
                return submission.fail(error);
            }
            submission.deadline_ns = submission.deadline_ns.min(cx.now_ns.saturating_add(retry_ns));
        }
        let bytes = self.forwarding.submitters.bytes();
        self.forwarding.submitters.update(group, |submitters| {
            let group_bytes = bytes_of(submitters) + submission.bytes();
            // The submitters of an earlier group with the id fail in their next step.
            let is_current = |submitter: &Submitter| submitter.uid == uid;
            let existing =
                submitters.iter().position(|submitter| is_current(submitter) && submitter.takes(&submission));
            let i = match existing {
                Some(i) => i,
                None => {
                    submitters.reserve_exact(1);
                    submitters.push(Submitter::new(uid, &submission));
                    submitters.len() - 1
                }
            };
            if submitters.iter().all(|submitter| group_bytes > submitter.bytes_max()) {
                submission.fail(Overload::Group.rejection().into());
            } else if !has_queue_memory(group_bytes, bytes + submission.bytes(), cx) {
                submission.fail(Overload::Memory.rejection().into());
            } else {
                submitters[i].push(submission, cx.now_ns, idle_ns);
            }
        });
    }
}

/// The peers that have a replica of a group, whether this node has one or not.
fn replica_peers(group: GroupId, groups: &Groups, peers: &Peers) -> Vec<PeerIdx> {
    match groups.find(group) {
        Some(idx) => peers.replica_peers(&groups[idx]),
        None => groups.assigned_nodes(group).filter_map(|node| peers.peer_for_absent(group, node)).collect(),
    }
}

/// Whether the local replica is arriving or leaving. Calls do not rely on it then: it may lag for as long as its copy
/// takes, skip their entries by restoring a checkpoint, or be removed before it applies them.
fn is_moving(local: &Group, cx: &Context, groups: &Groups) -> bool {
    groups.assignment_of(local.ids.id).is_some_and(|assignment| !(local.replica.votes() && assignment.wants(cx.node)))
}

/// Asks the connected replicas to report the responses for a submitter's session.
fn request_watches(group: GroupId, submitter: &mut SessionSubmitter, groups: &Groups, peers: &mut Peers) {
    let Some(session) = submitter.session else { return };
    let connection = |peer: PeerIdx| Some(PeerConnection { peer, connection: peers[peer].connection? });
    let connected: Vec<PeerConnection> =
        replica_peers(group, groups, peers).into_iter().filter_map(connection).collect();
    for replica in connected.iter().filter(|replica| !submitter.watching.contains(&replica.connection)) {
        send_forwarding(replica.peer, group, &ForwardMessage::Watch { session }, peers);
    }
    submitter.watching = connected.into_iter().map(|replica| replica.connection).collect();
}

/// The route to the group's leader, if known.
fn route(group: GroupId, locator: &mut Locator, cx: &Context, groups: &Groups, peers: &mut Peers) -> Option<Route> {
    if let Some(epoch) = groups.leader_epoch(group) {
        return Some(Route { peer: None, epoch });
    }
    let (leader, epoch) = locator.leader(group, cx.now_ns, groups, peers)?;
    Some(Route { peer: Some(leader), epoch })
}

/// Sends a forwarding message without payload.
pub(crate) fn send_forwarding(peer: PeerIdx, group: GroupId, message: &ForwardMessage, peers: &mut Peers) {
    let mut body = Vec::new();
    message.append((group, None), &Entries::new(), &mut body);
    peers.push_wire_frame(peer, FORWARDING, &body);
}

/// Queues a message with entries or responses as bulk data. Drops the message if the outbox is full.
fn send_forwarding_with(
    peer: PeerIdx,
    id: GroupId,
    uid: u128,
    message: &ForwardMessage,
    tail: &Entries,
    peers: &mut Peers,
) {
    let mut frame = Vec::with_capacity(tail.body_bytes() + 128);
    append_frame_with(&mut frame, FORWARDING, 0, |out| message.append((id, Some(uid)), tail, out));
    let _ = peers[peer].outbox.push_bulk([Chunk::Owned(frame)]);
}

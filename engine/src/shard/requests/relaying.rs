//! Relays [log calls](crate::codec::wire::log_calls) to the leader, and reads there for a node without the entries.

use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::log::LogError;
use crate::api::outcome::{GroupId, Overload, Rejection};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::codec::wire::forwarding::ForwardMessage;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::shard::Shard;
use crate::shard::clients::replies::ReadRequest;
use crate::shard::peers::PeerConnection;
use crate::shard::writes::forwarding::relay::{CallRequest, Relayed, RemoteRead, Waiter};
use crate::shard::writes::forwarding::send_forwarding;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::Stage;

/// How long a read waits for the leader's response, even if it does not wait for new entries.
const READ_TIMEOUT_NS: u64 = 10_000_000_000;
/// The longest wait for new entries at one leader, which may be deposed meanwhile.
const LONG_POLL_MS: u64 = 1000;

impl Shard {
    pub(super) fn relay_call(&mut self, id: GroupId, request: CallRequest) {
        let deadline_ns = request.deadline_ns();
        let CallRequest { call, entries, caller, .. } = request;
        let Self { cx, groups, peers, catalog, .. } = &*self;
        // A drop waits for the group's archiver, which must still reach the leader.
        let is_backup = matches!(call.operation, Operation::Backup(_)) && call.uid.is_some();
        let is_moving = || groups.assignment_of(id).is_some_and(|assignment| assignment.stage != Stage::Settled);
        let exists_for_backup = || groups.find(id).is_some() || id > cx.shard_map.groups || is_moving();
        let exists_for_all = || match groups.find(id) {
            Some(idx) => !groups[idx].dropping,
            None => catalog.absent_rejection(id, cx, groups, peers) != Rejection::UnknownGroup,
        };
        let exists = groups.is_listed(id) || (is_backup && exists_for_backup()) || exists_for_all();
        // A lookup that has ended for one of these reasons does not prove that the group is gone.
        let is_inconclusive = cx.stopping || deadline_ns <= cx.now_ns || cx.shard_table.shard(id) != cx.shard;
        let sent = match groups.current_uid(id, cx) {
            _ if is_inconclusive => Err(LogOutcome::NotLeader(None)),
            Some(uid) if exists && call.uid.is_none_or(|bound| bound == uid) => {
                self.send_to_leader(id, LogCall { uid: Some(uid), ..call }, &entries)
            }
            _ => Err(LogOutcome::Rejected(LogError::NotFound)),
        };
        match sent {
            Ok(to) => {
                let relayed = Relayed { group: id, sent_to: Some(to), deadline_ns, waiter: Waiter::Call(caller) };
                self.writes.forwarding.relay.add(relayed);
            }
            Err(outcome) => self.respond_to(caller, outcome),
        }
    }

    /// Sends a call under the relay's next number. Returns the peer and the connection.
    fn send_to_leader(&mut self, id: GroupId, call: LogCall, entries: &Entries) -> Result<PeerConnection, LogOutcome> {
        let route = self.writes.forwarding.locator.leader(id, self.cx.now_ns, &self.groups, &mut self.peers);
        let (leader, _) = route.ok_or(LogOutcome::NotLeader(None))?;
        self.send_call(leader.peer, id, call, entries)
    }

    /// Like [`Self::send_to_leader`], to this peer.
    pub(super) fn send_call(
        &mut self,
        peer: PeerIdx,
        id: GroupId,
        call: LogCall,
        entries: &Entries,
    ) -> Result<PeerConnection, LogOutcome> {
        let forwarding = &mut self.writes.forwarding;
        let peers = &mut self.peers;
        let connection = peers[peer].connection.ok_or(LogOutcome::NotLeader(None))?;
        let message = ForwardMessage::Call { number: forwarding.relay.next_number(), call };
        if forwarding.relay.is_full() {
            return Err(Overload::Shard.rejection().into());
        }
        if entries.is_empty() {
            send_forwarding(peer, id, &message, peers);
        } else if !forwarding.fragments.push(connection, (id, None), &message, entries) {
            return Err(Overload::Memory.rejection().into());
        }
        Ok(PeerConnection { peer, connection })
    }

    /// The uid of a group whose entries only other nodes store.
    fn remote_uid(&self, id: GroupId, binding: &Binding) -> Option<u128> {
        let Self { cx, groups, peers, catalog, .. } = self;
        let is_remote = match groups.find_current(id, cx) {
            Some(_) => cx.is_witness(),
            None => {
                catalog.absent_rejection(id, cx, groups, peers) != Rejection::UnknownGroup
                    && catalog.absent_read_error(id, cx, groups, peers) != ReadError::Moving
            }
        };
        if !is_remote {
            return None;
        }
        let uid = groups.current_uid(id, cx)?;
        // This binds an unbound reader to the group, and fails for a reader of another group with the same id.
        if binding.bind(uid) { Some(uid) } else { None }
    }

    /// Reads from this node's replica, or else from the leader. The call began `waited_ns` ago.
    pub(super) fn read_anywhere(&mut self, id: GroupId, binding: Binding, request: ReadRequest, waited_ns: u64) {
        let deadline_ns = request.wait_until_ns.max(self.cx.now_ns + READ_TIMEOUT_NS.saturating_sub(waited_ns));
        self.attempt_read(id, RemoteRead { binding, request, deadline_ns, fallback: Err(ReadError::TimedOut) });
    }

    fn attempt_read(&mut self, id: GroupId, read: RemoteRead) {
        let Some(uid) = self.remote_uid(id, &read.binding) else { return self.read(id, &read.binding, read.request) };
        let now_ns = self.cx.now_ns;
        let response = if self.cx.stopping {
            Err(ReadError::Stopping)
        } else if read.deadline_ns <= now_ns {
            read.fallback
        } else if self.writes.forwarding.relay.is_full() {
            Err(ReadError::Overloaded)
        } else {
            let wait_ms =
                read.request.wait_until_ns.saturating_sub(now_ns).div_ceil(1_000_000).min(LONG_POLL_MS) as u32;
            let operation = Operation::Read { from_index: read.request.from_index };
            return match self.send_to_leader(id, LogCall { uid: Some(uid), wait_ms, operation }, &Entries::new()) {
                // The leader's release serves no reads for other nodes.
                Err(LogOutcome::Rejected(_)) => self.read(id, &read.binding, read.request),
                sent => self.keep_read(id, read, sent.ok()),
            };
        };
        self.clients.send_response(read.request.reply, response, &mut self.cx);
    }

    fn keep_read(&mut self, group: GroupId, read: RemoteRead, sent_to: Option<PeerConnection>) {
        let deadline_ns = read.deadline_ns.min(self.cx.now_ns + READ_TIMEOUT_NS);
        self.writes.forwarding.relay.add(Relayed { group, sent_to, deadline_ns, waiter: Waiter::Read(read.into()) });
    }

    /// Handles the leader's response to a relayed call.
    pub(crate) fn on_relayed(&mut self, number: u64, outcome: LogOutcome, entries: Entries) {
        let forwarding = &mut self.writes.forwarding;
        let Some(Relayed { group, waiter, .. }) = forwarding.relay.take(number) else { return };
        if let LogOutcome::NotLeader(_) = outcome {
            forwarding.locator.on_miss(group);
        }
        let read = match waiter {
            Waiter::Call(caller) => return self.respond_to(caller, outcome),
            Waiter::Read(read) => *read,
        };
        let ReadRequest { from_index: first_index, wait_until_ns, .. } = read.request;
        let response = match outcome {
            LogOutcome::Entries { next_index, is_sealed } => {
                Ok(CommittedEntries { first_index, entries, next_index, parts: 0, is_sealed })
            }
            LogOutcome::Trimmed { first_index } => Err(ReadError::Trimmed { first_index }),
            LogOutcome::Rejected(LogError::Unavailable(reason)) => Err(ReadError::Disk(reason)),
            _ => return self.keep_read(group, read, None),
        };
        if response.as_ref().is_ok_and(|read| read.entries.is_empty() && !read.ends_log()) {
            return self.attempt_read(group, RemoteRead { deadline_ns: wait_until_ns, fallback: response, ..read });
        }
        self.clients.send_response(read.request.reply, response, &mut self.cx);
    }

    /// Ends or repeats the relayed calls whose responses are overdue.
    pub(crate) fn expire_relayed(&mut self) {
        let overdue = self.writes.forwarding.relay.take_overdue(self.cx.now_ns, &self.peers);
        for Relayed { group, waiter, sent_to, .. } in overdue {
            if sent_to.is_some() {
                self.writes.forwarding.locator.on_miss(group);
            }
            match waiter {
                Waiter::Call(caller) => self.respond_to(caller, LogOutcome::Unknown),
                Waiter::Read(read) => self.attempt_read(group, *read),
            }
        }
    }
}

//! Serves [log calls](crate::codec::wire::log_calls) at the leader.
//!
//! Invariant: a call fails permanently only because of applied state that never changes back, so even a deposed leader
//! responds correctly.

use crate::api::backup::GroupState;
use crate::api::batch::Entries;
use crate::api::limits::READ_BYTES_MAX;
use crate::api::log::{Bounds, LogError};
use crate::api::outcome::{GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::api::reads::{CommittedEntries, Consistency, ReadError};
use crate::codec::wire::forwarding::ForwardMessage;
use crate::codec::wire::log_calls::{BackupCall, LogOutcome, Operation, Stamp};
use crate::protocol::texts::RESTORING;
use crate::shard::Shard;
use crate::shard::clients::ClientLiveness;
use crate::shard::clients::replies::ReadRequest;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::group::Group;
use crate::shard::reads::read_index::{IndexRead, IndexReadReply};
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::{ProposalReply, ProposalRun, WriteRequest};
use crate::shard::writes::forwarding::fragments::Fragments;
use crate::shard::writes::forwarding::relay::{CallRequest, Caller, Served, ServedGroup};
use crate::shard::writes::forwarding::send_forwarding;
use crate::shard::writes::sessions::SessionRequest;
use crate::state::apply::ApplyState;
use crate::state::backup::{Phase, RESTORER};
use crate::state::control::LogCommand;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::BatchKind;

impl Shard {
    /// The group, if this shard leads it.
    pub(super) fn led_group(&self, id: GroupId, uid: Option<u128>) -> Option<GroupIdx> {
        let idx = self.groups.find(id)?;
        let group = &self.groups[idx];
        let is_meant = match uid {
            Some(uid) => uid == group.ids.uid,
            None => !group.dropping,
        };
        if is_meant && group.epoch().is_some() { Some(idx) } else { None }
    }

    pub(crate) fn on_log_call(&mut self, id: GroupId, request: CallRequest) {
        match request.call.operation {
            Operation::GroupCommand => self.serve_group_command(id, request),
            Operation::Query(consistency) => self.on_query(id, consistency, request),
            Operation::Survivor(call) => self.serve_survivor(id, call, request),
            _ => self.on_call_for_leader(id, request),
        }
    }

    fn on_call_for_leader(&mut self, id: GroupId, request: CallRequest) {
        match (self.led_group(id, request.call.uid), &request.caller) {
            (Some(idx), _) => self.serve_log_call(idx, request),
            (None, Caller::Peer(..)) => {
                let leader = self.groups.find(id).and_then(|idx| self.groups[idx].leader_node());
                self.respond_to(request.caller, LogOutcome::NotLeader(leader.filter(|node| *node != self.cx.node)));
            }
            (None, _) => self.relay_call(id, request),
        }
    }

    fn serve_log_call(&mut self, idx: GroupIdx, request: CallRequest) {
        let deadline_ns = request.deadline_ns();
        let CallRequest { call, entries, permit, caller, .. } = request;
        let group = &self.groups[idx];
        let operation = call.operation;
        let count = entries.len();
        if let Some(entry) = operation.refused_entry() {
            let reason = self.writes.reasons().find(group.ids.uid, entry).unwrap_or_default().into();
            return self.respond_to(caller, LogOutcome::Data(reason));
        }
        // If the apply state already shows the call's outcome, a retry gets that outcome and is not proposed again.
        if let Some(outcome) = decided_outcome(&group.apply, operation, count) {
            return self.respond_to(caller, outcome);
        }
        if let Some(outcome) = obstacle(group, operation) {
            return self.respond_to(caller, outcome);
        }
        let id = group.ids.id;
        let name = ServedGroup { id, uid: group.ids.uid };
        let submitted_ns = self.cx.now_ns;
        let relay = &mut self.writes.forwarding.relay;
        let client = ClientLiveness::default();
        let served = move |outcome| Served::Proposal(operation, count, outcome);
        let reply = |caller| ProposalReply::Callback(relay.on_served(name, caller, served));
        let request = match operation {
            Operation::Bounds => {
                let reply = IndexReadReply::Callback(relay.on_served(name, caller, Served::ReadIndex));
                return self
                    .start_index_read(id, IndexRead::new(Consistency::Linearizable, deadline_ns, client, reply));
            }
            Operation::Read { from_index } => {
                let reply = relay.on_served(name, caller, Served::Read).into();
                let bytes_max = READ_BYTES_MAX;
                let read =
                    ReadRequest { from_index, bytes_max, wait_until_ns: deadline_ns, whole: true, client, reply };
                return self.read_at(idx, read);
            }
            Operation::Command(command) => {
                let run = ProposalRun { reply: reply(caller), tag: 0, count: 0, submitted_ns, handle: None };
                let proposed = self.propose_header(idx, BatchKind::Log(command), run);
                return self.report_rejection(proposed);
            }
            Operation::GroupCommand | Operation::Query(_) | Operation::Survivor(_) => {
                unreachable!("it is not for the group's leader")
            }
            Operation::Backup(call) => return self.serve_backup(idx, call, entries, deadline_ns, caller),
            Operation::OpenSession => ShardRequest::Write(WriteRequest::Session {
                request: SessionRequest::Open,
                submitted_ns,
                reply: reply(caller),
            }),
            Operation::CloseSession(session) => {
                let request = SessionRequest::Close(session.toggle_prefix(group.kind.session_id_prefix()));
                ShardRequest::Write(WriteRequest::Session { request, submitted_ns, reply: reply(caller) })
            }
            Operation::Append(stamp) => {
                let kind_fields = group.convert_session_id(Some(BatchKind::from(stamp).kind_fields()));
                ShardRequest::Write(WriteRequest::Propose {
                    entries,
                    kind_fields,
                    handle: None,
                    submitted_ns,
                    permit,
                    reply: reply(caller),
                })
            }
        };
        self.on_request(id, request);
    }

    /// Responds to the calls whose proposals or reads have ended.
    pub(crate) fn finish_log_calls(&mut self) {
        while let Some((ServedGroup { id, uid }, caller, served)) = self.writes.forwarding.relay.next_served() {
            let group = self.groups.find(id).map(|idx| &self.groups[idx]).filter(|group| group.ids.uid == uid);
            let outcome = match (served, group) {
                (Served::Read(Ok(read)), _) if send_entries(&caller, &read, &mut self.writes.forwarding.fragments) => {
                    continue;
                }
                (Served::Read(Ok(_)), _) => Overload::Memory.rejection().into(),
                (Served::Read(Err(ReadError::Trimmed { first_index })), _) => LogOutcome::Trimmed { first_index },
                (Served::Read(Err(ReadError::Disk(reason))), _) => LogOutcome::Rejected(LogError::Unavailable(reason)),
                (Served::Read(Err(error)) | Served::ReadIndex(Err(error)) | Served::State(_, Err(error)), _) => {
                    LogOutcome::retry(error)
                }
                (Served::ReadIndex(Ok(_)), Some(group)) if group.dropping => LogOutcome::Rejected(LogError::NotFound),
                (Served::ReadIndex(Ok(_)), Some(group)) => LogOutcome::Bounds(group.bounds()),
                (Served::Proposal(operation, count, outcome), Some(group)) => {
                    decided_outcome(&group.apply, operation, count)
                        .unwrap_or_else(|| outcome_of(group, operation, outcome))
                }
                (Served::State(since, Ok(formats)), Some(group)) => {
                    let formats = formats.iter().map(|format| format.name().into()).collect();
                    LogOutcome::State(GroupState { formats, ..group.backup_state(since, &self.cx) }.into())
                }
                (Served::Outcome(outcome) | Served::Query { outcome, .. }, _) => outcome,
                (Served::ReadIndex(Ok(_)) | Served::State(..) | Served::Proposal(..), None) => LogOutcome::Unknown,
            };
            self.respond_to(caller, outcome);
        }
    }

    pub(crate) fn respond_to(&mut self, caller: Caller, outcome: LogOutcome) {
        match caller {
            Caller::Callback(reply) => reply(outcome),
            Caller::Client(address) => {
                self.clients.reply_to_call(address, outcome, &mut self.cx);
            }
            // These may be large. If there is no room, the caller repeats its read.
            Caller::Peer(RequestAddress { connection, request: number })
                if matches!(outcome, LogOutcome::State(_) | LogOutcome::Data(_) | LogOutcome::Queried(_)) =>
            {
                let message = ForwardMessage::Return { number, outcome };
                self.writes.forwarding.fragments.push(connection, (0, None), &message, &Entries::new());
            }
            Caller::Peer(RequestAddress { connection, request: number }) => {
                if let Some(peer) = self.peers.peer_by_connection(connection) {
                    send_forwarding(peer, 0, &ForwardMessage::Return { number, outcome }, &mut self.peers);
                }
            }
        }
    }
}

impl Group {
    pub(super) fn bounds(&self) -> Bounds {
        Bounds {
            first_index: self.visible_first_index(),
            next_index: self.apply.next_index,
            writer_epoch: self.apply.control().writer_epoch(),
            is_sealed: self.apply.control().is_sealed(),
            uid: self.ids.uid,
        }
    }
}

/// Queues a read's response for the peer that has relayed the read. Returns false if there is no room.
fn send_entries(caller: &Caller, read: &CommittedEntries, fragments: &mut Fragments) -> bool {
    let &Caller::Peer(RequestAddress { connection, request: number }) = caller else {
        unreachable!("only peers send reads")
    };
    let outcome = LogOutcome::Entries { next_index: read.next_index, is_sealed: read.is_sealed };
    fragments.push(connection, (0, None), &ForwardMessage::Return { number, outcome }, &read.entries)
}

/// The outcome that all attempts of a call have, if the apply state shows it.
fn decided_outcome(state: &ApplyState, operation: Operation, count: usize) -> Option<LogOutcome> {
    let control = state.control();
    match operation {
        Operation::Append(Stamp::Exclusive { writer_epoch: RESTORER, index }) => {
            let end = state.backup().restored_end(state.next_index);
            if index.saturating_add(count as u64) <= end {
                return Some(LogOutcome::Done(index));
            }
            if index < end || state.backup().phase() == Phase::Open {
                return Some(LogOutcome::Failed(LogError::UnexpectedIndex { expected: index }));
            }
            None
        }
        Operation::Backup(BackupCall::Command(command)) => {
            let result = state.backup().result(command, state.next_index, control)?;
            Some(result.map_or_else(LogOutcome::Failed, LogOutcome::Done))
        }
        Operation::Append(Stamp::Exclusive { writer_epoch, index }) => {
            match control.end_of(writer_epoch, state.next_index) {
                Some(end) if index.saturating_add(count as u64) <= end => Some(LogOutcome::Done(index)),
                Some(_) => control.refusal(writer_epoch).map(LogOutcome::Failed),
                None => control.refusal(writer_epoch).map(LogOutcome::Rejected),
            }
        }
        Operation::Append(stamp) => state.refusal(stamp.into(), count).map(LogOutcome::Failed),
        Operation::Command(command) => {
            let result = control.result(command, state.next_index)?;
            Some(result.map_or_else(LogOutcome::Failed, LogOutcome::Done))
        }
        Operation::OpenSession => control.refusal(0).map(LogOutcome::Failed),
        Operation::Bounds
        | Operation::Read { .. }
        | Operation::CloseSession(_)
        | Operation::Backup(_)
        | Operation::GroupCommand
        | Operation::Query(_)
        | Operation::Survivor(_) => None,
    }
}

/// Why the leader does not propose a call now.
fn obstacle(group: &Group, operation: Operation) -> Option<LogOutcome> {
    match operation {
        Operation::Backup(_) | Operation::Read { .. } => None,
        Operation::Append(Stamp::Exclusive { writer_epoch: RESTORER, .. }) => match group.apply.backup().phase() {
            Phase::Filling => None,
            _ => Some(LogOutcome::retry("the group waits for its checkpoint")),
        },
        _ if group.apply.backup().is_restoring() => Some(LogOutcome::Retry { reason: RESTORING.into(), after_ms: 100 }),
        Operation::Command(LogCommand::Truncate { before, .. }) => {
            group.pinned_below(before).map(|reason| LogOutcome::Rejected(LogError::Pinned(reason)))
        }
        // A leader that does not know the writer epoch is deposed.
        Operation::Append(Stamp::Exclusive { writer_epoch, .. }) => {
            (writer_epoch > group.apply.control().writer_epoch()).then_some(LogOutcome::NotLeader(None))
        }
        _ => None,
    }
}

fn outcome_of(group: &Group, operation: Operation, outcome: Outcome) -> LogOutcome {
    match (operation, outcome) {
        (Operation::Append(_), Ok(committed)) => LogOutcome::Done(committed.first_index),
        (Operation::Command(_) | Operation::Backup(_), Ok(_)) => LogOutcome::retry("the command is ahead of the log"),
        (_, Ok(committed)) => LogOutcome::Done(committed.slot ^ group.kind.session_id_prefix()),
        (Operation::Append(Stamp::Conditional { index, .. }), Err(ProposeError::OutOfSession)) => {
            LogOutcome::Failed(LogError::UnexpectedIndex { expected: index })
        }
        (Operation::Backup(_), Err(error @ ProposeError::Rejected(Rejection::GroupDropped))) => {
            LogOutcome::retry(error)
        }
        (_, Err(ProposeError::Duplicate)) => LogOutcome::Done(0),
        (_, Err(error @ (ProposeError::OutOfSession | ProposeError::Superseded))) => LogOutcome::retry(error),
        (_, Err(ProposeError::SessionExpired)) => LogOutcome::Rejected(LogError::SessionExpired),
        (_, Err(ProposeError::Rejected(rejection))) => rejection.into(),
        (_, Err(ProposeError::Unknown)) => LogOutcome::Unknown,
    }
}

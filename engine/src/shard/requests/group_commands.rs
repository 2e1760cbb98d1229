//! Carries [a handle's commands](crate::shard::catalog::handle_commands) to the catalog's leader, and serves them there.

use crate::api::batch::Entries;
use crate::api::groups::GroupOutcome;
use crate::api::outcome::{GroupId, Overload, Rejection};
use crate::api::placement::{PlacementCommand, PlacementOutcome};
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::shard::Shard;
use crate::shard::catalog::handle_commands::{HandleCommand, Leader, Step, UNKNOWN, created_in};
use crate::shard::catalog::receipts::Creation;
use crate::shard::clients::replies::{Callback, ReplyTo};
use crate::shard::context::due::Part;
use crate::shard::reads::read_index::{IndexReadReply, possible_leaders};
use crate::shard::writes::forwarding::relay::{CallRequest, Caller, Relayed, Served, ServedGroup, Waiter};
use crate::state::group_idx::GroupIdx;
use crate::state::varint;

/// The leader responds at the command's deadline at the latest. This is the time for that response's way back.
const RESPONSE_NS: u64 = 250_000_000;

impl Shard {
    /// Advances the handles' commands. Called once a turn.
    pub(crate) fn step_handle_commands(&mut self) {
        if self.catalog.handle_commands.is_empty() {
            return;
        }
        for command in self.catalog.handle_commands.take_all() {
            self.step_handle_command(command);
        }
    }

    pub(super) fn step_handle_command(&mut self, mut command: HandleCommand) {
        let id = command.command().group();
        let (catalog, _) = self.groups.catalog_of(id).expect("routed to the catalog's shard");
        match command.next_step(self.cx.now_ns, self.cx.stopping, self.catalog.is_settled(id, &self.groups)) {
            Step::Wait => {}
            Step::Attempt if self.groups[catalog].epoch().is_some() || command.has_receipt(&self.catalog) => {
                let reply = command.begin_attempt(Leader::Local);
                self.execute_group_command(
                    command.command().clone(),
                    Some(command.token()),
                    command.deadline_ns(),
                    reply,
                );
            }
            Step::Attempt => {
                if let Err(rejection) = self.relay_group_command(catalog, &mut command) {
                    return command.respond(rejection.into(), &self.catalog, &self.cx);
                }
            }
            Step::ReadCatalog(on_read) => {
                let deadline_ns = command.deadline_ns();
                let reply = IndexReadReply::Callback(Box::new(|_| on_read(())));
                // Without room for the read, the caller gets its result at the deadline.
                self.reads.start_own_read(catalog, deadline_ns, reply, &self.cx, &self.groups, &mut self.peers);
            }
            Step::Respond(outcome) => return command.respond(outcome, &self.catalog, &self.cx),
        }
        self.catalog.handle_commands.keep(command);
        self.cx.due.mark(Part::Catalog);
    }

    /// Begins an attempt at another node.
    ///
    /// # Errors
    /// If a later attempt would fail too.
    fn relay_group_command(&mut self, catalog: GroupIdx, command: &mut HandleCommand) -> Result<(), Rejection> {
        let leader = self.groups[catalog].leader_node();
        let not_leader = Rejection::NotLeader { leader };
        let wait_ms = command.deadline_ns().saturating_sub(self.cx.now_ns) / 1_000_000;
        // A replica without a vote may not know the leader, and tries each voter in turn.
        let mut candidates = possible_leaders(&self.groups[catalog], &self.peers);
        candidates.retain(|peer| self.peers[*peer].is_up());
        if wait_ms == 0 {
            return Err(not_leader);
        }
        let entries = Entries::one(&varint::encode(command.command())).map_err(|_| Rejection::TooLarge)?;
        let peer = if candidates.is_empty() { None } else { Some(candidates[command.attempts() % candidates.len()]) };
        let reply = command.begin_attempt(Leader::Remote);
        let caller = Caller::Callback(Box::new(move |outcome| reply(decode_outcome(outcome, not_leader))));
        let id = command.command().group();
        let call = LogCall {
            uid: Some(command.token().into()),
            wait_ms: wait_ms.try_into().unwrap_or(u32::MAX),
            operation: Operation::GroupCommand,
        };
        let sent = match peer {
            Some(peer) => self.send_call(peer, id, call, &entries),
            None => Err(LogOutcome::NotLeader(None)),
        };
        match sent {
            Ok(to) => {
                let deadline_ns = command.deadline_ns().saturating_add(RESPONSE_NS);
                let relayed = Relayed { group: id, sent_to: Some(to), deadline_ns, waiter: Waiter::Call(caller) };
                self.writes.forwarding.relay.add(relayed);
            }
            Err(outcome) => self.respond_to(caller, outcome),
        }
        Ok(())
    }

    /// Serves a command that a peer has relayed.
    pub(super) fn serve_group_command(&mut self, id: GroupId, request: CallRequest) {
        let command = varint::decode::<GroupCommand>(&request.entries.bytes);
        // The peer may have reached another of this node's shards, after one of the nodes was resharded.
        let Some(command) = command.filter(|command| self.groups.catalog_of(command.group()).is_some()) else {
            return self.respond_to(request.caller, LogOutcome::NotLeader(None));
        };
        let deadline_ns = request.deadline_ns();
        let token = request.call.uid.and_then(|token| token.try_into().ok());
        let served = |outcome: CommandOutcome| Served::Outcome(LogOutcome::Data(varint::encode(&outcome)));
        let reply = self.writes.forwarding.relay.on_served(ServedGroup { id, uid: 0 }, request.caller, served);
        self.execute_group_command(command, token, deadline_ns, reply);
    }

    fn execute_group_command(
        &mut self,
        command: GroupCommand,
        token: Option<u64>,
        deadline_ns: u64,
        reply: Callback<CommandOutcome>,
    ) {
        let token = if command.is_creation() { token } else { None };
        match token.map(|token| self.catalog.earlier_creation(command.group(), token, &self.groups)) {
            Some(Ok(Creation::Own(slot))) => return reply(created_in(slot, &command, &self.cx)),
            Some(Err(obstacle)) => return reply(CommandOutcome::Failed(obstacle)),
            Some(Ok(Creation::Exists { .. } | Creation::None)) | None => {}
        }
        match command {
            GroupCommand::Change(change) => {
                let reply = Box::new(|outcome: GroupOutcome| reply(outcome.into()));
                self.change_groups_with(change, token, deadline_ns, ReplyTo::Callback(reply));
            }
            GroupCommand::CreateOn { group, replicas, phase_2 } => {
                let reply = Box::new(|outcome: PlacementOutcome| reply(outcome.into()));
                let command = PlacementCommand::Create { group, replicas, phase_2 };
                self.execute_placement_with(&command, token, deadline_ns, reply);
            }
        }
    }
}

fn decode_outcome(outcome: LogOutcome, not_leader: Rejection) -> CommandOutcome {
    match outcome {
        LogOutcome::Data(encoded) => varint::decode(&encoded).unwrap_or(UNKNOWN),
        LogOutcome::NotLeader(_) | LogOutcome::Rejected(_) => not_leader.into(),
        LogOutcome::Retry { .. } => Overload::Shard.rejection().into(),
        _ => UNKNOWN,
    }
}

//! Serves the [calls](crate::codec::wire::survivors) that copy a replica of a group without a quorum.
//!
//! Invariant: the replica's accepted values are applied only to a copy of its apply state. So a rebuild that is given up
//! leaves the replica fit to continue with voters that return.

use synod_core::{Body, Slot};

use crate::api::backup::GroupState;
use crate::api::batch::Entries;
use crate::api::log::{Bounds, LogError};
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::codec::wire::log_calls::{BackupCall, LogOutcome};
use crate::codec::wire::survivors::{AdoptedBatch, Adoption, SurvivorCall};
use crate::protocol::texts::RESTORING;
use crate::protocol::v1::ReplyV1;
use crate::shard::Shard;
use crate::shard::clients::ClientLiveness;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::writes::forwarding::relay::{CallRequest, Caller, Served, ServedGroup};
use crate::state::apply::Effect;
use crate::state::group_idx::GroupIdx;
use crate::state::varint;

impl Shard {
    pub(super) fn serve_survivor(&mut self, id: GroupId, call: SurvivorCall, request: CallRequest) {
        let deadline_ns = request.deadline_ns();
        let uid = request.call.uid;
        let caller = request.caller;
        let Some(idx) = self.groups.find(id).filter(|idx| Some(self.groups[*idx].ids.uid) == uid) else {
            return self.respond_to(caller, LogOutcome::Rejected(LogError::NotFound));
        };
        let group = &self.groups[idx];
        if self.cx.is_witness() {
            return self.respond_to(caller, conflict(ReadError::Witness));
        }
        if group.frozen {
            return self.respond_to(caller, LogOutcome::retry(ReadError::Moving));
        }
        let backup_call = match call {
            SurvivorCall::Adoption => {
                let outcome = match adopt(group, &self.cx) {
                    Ok(adoption) => LogOutcome::Data(varint::encode(&adoption)),
                    Err(reason) => conflict(reason),
                };
                return self.respond_to(caller, outcome);
            }
            SurvivorCall::Body { slot } => return self.serve_body(idx, Slot(slot), caller),
            SurvivorCall::State { since } => {
                let state = group.backup_state(since, &self.cx);
                return self.respond_to(caller, LogOutcome::State(state.into()));
            }
            SurvivorCall::Checkpoint { index } => BackupCall::Checkpoint { index },
            SurvivorCall::Download { slot, id, offset } => BackupCall::Download { slot, id, offset },
        };
        self.serve_backup(idx, backup_call, Entries::new(), deadline_ns, caller);
    }

    /// The first parts of an adopted large entry may be applied, and only in the WAL.
    fn serve_body(&mut self, idx: GroupIdx, slot: Slot, caller: Caller) {
        let group = &self.groups[idx];
        let log = group.replica.log();
        let is_batch = log.get(slot).is_some_and(|entry| matches!(entry.value.body, Body::Batch(_)));
        if slot <= group.apply.entry_boundary() || (slot > log.floor() && !is_batch) {
            return self.respond_to(caller, conflict("the replica has changed meanwhile"));
        }
        let name = ServedGroup { id: group.ids.id, uid: group.ids.uid };
        let index = group.apply.next_index;
        let served = |reply| {
            Served::Outcome(match reply {
                ReplyV1::Part { bytes, .. } => LogOutcome::Data(bytes),
                ReplyV1::Failed { text } => conflict(text),
                _ => conflict("the replica has changed meanwhile"),
            })
        };
        let reply = self.writes.forwarding.relay.on_served(name, caller, served);
        let response = |bytes| ReplyV1::Part { index, part: 0, parts: 0, next_index: index, bytes };
        self.read_slot(idx, slot, index, response, ClientLiveness::default(), reply.into());
    }
}

/// Adopts the replica's votes as a [repair](crate::start::repair) does: the lost voters may have acknowledged them.
fn adopt(group: &Group, cx: &Context) -> Result<Adoption, String> {
    if group.apply.backup().is_restoring() {
        return Err(RESTORING.into());
    }
    if group.lacks_state() {
        return Err(group.describe_missing_state());
    }
    if let Some(index) = group.machine_beyond_log() {
        return Err(format!("its state machine has applied index {index}, but its log ends before that"));
    }
    let log = group.replica.log();
    let mut apply = group.apply.clone();
    let mut batches = Vec::new();
    while let Some(entry) = log.get(apply.slot.next()) {
        let slot = apply.slot.next();
        let effect = apply.apply(slot, &entry.value);
        match (&entry.value.body, effect) {
            (Body::Batch(payload), Effect::Entries { first_index }) => {
                let header = payload.header();
                let slots = slot.0 + 1 - header.slots()..=slot.0;
                batches.push(AdoptedBatch { first_index, slots, client: header.client, sequence: header.sequence });
            }
            // Later votes are from before this configuration, which voids them.
            (Body::Configuration(_), _) if slot > log.chosen() => break,
            _ => {}
        }
    }
    let applied = group.backup_state(u64::MAX, cx);
    let bounds = Bounds {
        first_index: applied.bounds.first_index.max(apply.control().first_index()),
        next_index: apply.next_index,
        writer_epoch: apply.control().writer_epoch(),
        is_sealed: apply.control().is_sealed(),
        uid: group.ids.uid,
    };
    let state = GroupState { bounds, keep: apply.retention(applied.keep), ..applied };
    Ok(Adoption { state, epoch: apply.epoch().pack(), chain: apply.chain, batches })
}

fn conflict(reason: impl ToString) -> LogOutcome {
    LogOutcome::Rejected(LogError::Conflict(reason.to_string()))
}

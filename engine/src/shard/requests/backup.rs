//! Serves the [log calls](crate::codec::wire::log_calls) of backups and restores at the leader.

use synod_core::Slot;

use crate::api::backup::{Beginning, CheckpointFile, Claim, GroupState, LastRequest};
use crate::api::batch::Entries;
use crate::api::groups::catalog_number;
use crate::api::log::LogError;
use crate::api::outcome::{GroupId, Overload};
use crate::api::reads::Consistency;
use crate::checkpoint::format::Head;
use crate::checkpoint::streams::{StreamOp, Streamed};
use crate::codec::checkpoints::PULL_BYTES_MAX;
use crate::codec::wire::log_calls::{BackupCall, LISTED_REQUESTS_MAX, LogOutcome, Operation, REMEMBERED_MAX};
use crate::protocol::log_requests::{AdminReply, retry};
use crate::protocol::texts;
use crate::shard::Shard;
use crate::shard::clients::ClientLiveness;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::reads::read_index::{IndexRead, IndexReadReply};
use crate::shard::writes::batches::{ProposalReply, ProposalRun};
use crate::shard::writes::forwarding::relay::{Caller, Served, ServedGroup};
use crate::state::backup::BackupCommand;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::BatchKind;
use crate::state::requests::pages::Page;
use crate::state::requests::{Remembered, RequestKey};
use crate::state::varint;

/// How to serve a call that has no outcome yet.
enum Work {
    /// Reads the state, with the requests since an index.
    Read(u64),
    Propose(Vec<BackupCommand>),
    /// Proposes a command with this entry.
    ProposeWith(BackupCommand, Vec<u8>),
    Store(StreamOp),
}

impl Shard {
    pub(super) fn serve_backup(
        &mut self,
        idx: GroupIdx,
        call: BackupCall,
        data: Entries,
        deadline_ns: u64,
        caller: Caller,
    ) {
        let id = self.groups[idx].ids.id;
        let name = ServedGroup { id, uid: self.groups[idx].ids.uid };
        let work = self.work_for(idx, call, data.bytes);
        let relay = &mut self.writes.forwarding.relay;
        match work {
            Err(outcome) => self.respond_to(caller, outcome),
            Ok(Work::Store(op)) if self.catch_up.has_stream_room() => {
                self.catch_up
                    .start_stream(op, relay.on_served(name, caller, |result| Served::Outcome(outcome_of(result))));
            }
            Ok(Work::Store(_)) => self.respond_to(caller, Overload::Shard.rejection().into()),
            Ok(Work::Read(since)) => {
                let respond = relay.on_served(name, caller, move |formats| Served::State(since, formats));
                let reply = match since {
                    0 => IndexReadReply::Query(Box::new(|read| {
                        respond(read.map(|(_, machine)| machine.map(|machine| machine.formats()).unwrap_or_default()));
                    })),
                    _ => IndexReadReply::Callback(Box::new(|read| respond(read.map(|_| Default::default())))),
                };
                let client = ClientLiveness::default();
                self.start_index_read(id, IndexRead::new(Consistency::Linearizable, deadline_ns, client, reply));
            }
            Ok(Work::Propose(mut commands)) => {
                let last = commands.pop().expect("there is a command");
                self.propose_backup(idx, commands, last, Vec::new(), caller);
            }
            Ok(Work::ProposeWith(command, entry)) => self.propose_backup(idx, Vec::new(), command, entry, caller),
        }
    }

    /// Proposes some commands, and a last one with its entry.
    fn propose_backup(
        &mut self,
        idx: GroupIdx,
        commands: Vec<BackupCommand>,
        last: BackupCommand,
        entry: Vec<u8>,
        caller: Caller,
    ) {
        let name = ServedGroup { id: self.groups[idx].ids.id, uid: self.groups[idx].ids.uid };
        let submitted_ns = self.cx.now_ns;
        let served = move |outcome| Served::Proposal(Operation::Backup(BackupCall::Command(last)), 0, outcome);
        let reply = self.writes.forwarding.relay.on_served(name, caller, served);
        let run =
            |reply| ProposalRun { reply: ProposalReply::Callback(reply), tag: 0, count: 0, submitted_ns, handle: None };
        // A prefix of the commands takes effect, so the last one's outcome stands for all.
        for command in commands {
            if let Err((_, rejection)) = self.propose_header(idx, BatchKind::Backup(command), run(Box::new(drop))) {
                return self.report_rejection(Err((run(reply), rejection)));
            }
        }
        let entries = Entries::one(&entry).expect("the entry is small");
        let proposed = self.propose(idx, entries, Some(BatchKind::Backup(last).kind_fields()), run(reply));
        self.report_rejection(proposed);
    }

    /// One step towards a catalog's claim. The client asks again for the effect of a proposal.
    pub(super) fn claim_catalog(&mut self, catalog: GroupId, claim: Option<Claim>) -> AdminReply {
        let is_current = |group: &Group| group.epoch().is_some() && group.apply.slot == group.replica.log().last();
        let idx = catalog_number(catalog).and_then(|number| self.groups.catalog(number));
        let Some(idx) = idx.filter(|idx| is_current(&self.groups[*idx]) && self.writes[*idx].is_empty()) else {
            return retry("the catalog has no idle leader");
        };
        let apply = &self.groups[idx].apply;
        let command = match (claim, apply.backup().claim()) {
            (Some(claim), _) => BackupCommand::Claim(Claim { next_index: 0, ..claim }),
            (None, Some(Claim { archive, .. })) => BackupCommand::Release { archive },
            (None, None) => return AdminReply::Done,
        };
        match apply.backup().result(command, apply.next_index, apply.control()) {
            Some(Ok(_)) => AdminReply::Done,
            Some(Err(_)) => AdminReply::Exists { is_foreign: true },
            None => {
                self.queue_command(idx, command);
                retry("the claim is not committed yet")
            }
        }
    }

    /// Makes a new leader's first proposal the cluster's claim, if its group has never had one.
    #[cold]
    pub(crate) fn inherit_claim(&mut self, idx: GroupIdx) {
        let group = &self.groups[idx];
        let claim_of = |catalog: GroupIdx| self.groups[catalog].apply.backup().claim();
        let inherited = || {
            let own = self.groups.catalog(self.cx.shard_map.catalog(group.ids.id)).map(claim_of);
            // Another catalog has the same claim, but may lag.
            own.or_else(|| self.cx.shard_table.published_claim(group.ids.id))
                .or_else(|| self.groups.catalogs().next().map(claim_of))?
        };
        if group.kind.is_user_group()
            && !group.apply.has_backup()
            && !group.dropping
            && let Some(claim) = inherited()
        {
            self.queue_command(idx, BackupCommand::Claim(Claim { next_index: 0, ..claim }));
            self.writes.require_first_batch(idx);
        }
    }

    /// Makes a new leader begin its unused group before any entry, if a client has announced a restore.
    #[cold]
    pub(crate) fn begin_expected_restore(&mut self, idx: GroupIdx) {
        let group = &self.groups[idx];
        let Some(beginning) = self.catalog.expected_restores.get(group.ids.id, self.cx.now_ns) else { return };
        let command = BackupCommand::Begin(beginning);
        let is_unused = group.apply.backup().result(command, group.apply.next_index, group.apply.control()).is_none();
        if is_unused && !group.dropping && mismatch(group, beginning).is_none() {
            self.queue_command(idx, command);
        }
    }

    /// Bypasses admission, so that an overload leaves no group unprotected.
    fn queue_command(&mut self, idx: GroupIdx, command: BackupCommand) {
        let reply = ProposalReply::Callback(Box::new(drop));
        let submitted_ns = self.cx.now_ns;
        let run = ProposalRun { reply, tag: 0, count: 0, submitted_ns, handle: None };
        let entries = Entries::one(b"").expect("an empty entry always fits");
        self.queue_proposal(idx, entries, Some(BatchKind::Backup(command).kind_fields()), run);
    }

    /// Decides how to serve a call. `Err` is the outcome of a call that needs no work, which may be a success.
    fn work_for(&mut self, idx: GroupIdx, call: BackupCall, data: Vec<u8>) -> Result<Work, LogOutcome> {
        let Self { cx, groups, peers, catch_up, .. } = self;
        let group = &mut groups[idx];
        let uid = group.ids.uid;
        let is_restoring = group.apply.backup().is_restoring();
        match call {
            BackupCall::State { .. } if is_restoring => Err(LogOutcome::State(group.backup_state(u64::MAX, cx).into())),
            BackupCall::State { since } if group.missing_requests().is_some_and(|missing| missing.end > since) => {
                Err(pending("the leader has yet to fetch the group's request ids"))
            }
            BackupCall::State { since } => Ok(Work::Read(since)),
            BackupCall::Command(command @ BackupCommand::Begin(beginning)) => match mismatch(group, beginning) {
                Some(reason) => Err(conflict(reason)),
                None => Ok(Work::Propose(vec![command])),
            },
            BackupCall::Command(BackupCommand::Loaded) | BackupCall::StartUpload { .. } | BackupCall::Upload { .. }
                if !group.is_loading() =>
            {
                // A leader that has not seen the beginning is deposed.
                Err(if group.apply.backup().restored_end(1) == 0 {
                    LogOutcome::NotLeader(None)
                } else {
                    LogOutcome::Done(0)
                })
            }
            BackupCall::Command(BackupCommand::Loaded) if group.awaits_upload() => Err(LogOutcome::Done(0)),
            BackupCall::Command(BackupCommand::Loaded) if group.checkpoints.is_restore_pending() => {
                Err(pending(texts::LEADER_RESTORES))
            }
            BackupCall::Command(BackupCommand::Loaded) if group.has_rejected_upload() => {
                // Each failure is reported once. The next call tries again, since the cause may have passed.
                let Some(reason) = group.checkpoints.streams.rejection.take() else {
                    catch_up.begin_restore(idx, groups);
                    return Err(pending(texts::LEADER_RESTORES));
                };
                Err(conflict(&format!(
                    "the state machine of node {} cannot restore the state: {reason}. Repeat the call if the cause has passed. \
                     To upload another state, drop the group and create it again, or for a static group create a new cluster",
                    cx.node
                )))
            }
            BackupCall::Command(BackupCommand::Loaded) => {
                if group.spread_first_checkpoint(cx, peers) {
                    Ok(Work::Propose(vec![BackupCommand::Loaded]))
                } else {
                    Err(pending("a majority of the replicas has yet to fetch the checkpoint"))
                }
            }
            BackupCall::Command(BackupCommand::Requests { .. }) => Err(conflict("the list of requests is missing")),
            BackupCall::Command(command) => Ok(Work::Propose(vec![command])),
            BackupCall::Remember => {
                let requests =
                    varint::decode::<Vec<LastRequest>>(&data).filter(|list| (1..=REMEMBERED_MAX).contains(&list.len()));
                requests
                    .as_deref()
                    .and_then(remember_together)
                    .ok_or_else(|| conflict("the list of requests is invalid"))
            }
            BackupCall::StartUpload { .. } | BackupCall::Upload { .. } if !group.awaits_upload() => {
                Err(LogOutcome::Done(0))
            }
            BackupCall::StartUpload { upload } => {
                let head = Head::new(
                    cx.config.cluster_id().expect("the config is valid"),
                    uid,
                    group.apply.at_entry_boundary(),
                );
                let head =
                    varint::decode::<Option<Vec<CheckpointFile>>>(&data).and_then(|files| head.with_files(files));
                let bytes = head.ok_or_else(|| conflict("the checkpoint's list of files is invalid"))?.encode();
                Ok(Work::Store(StreamOp::Upload { uid, upload, offset: 0, bytes, is_last: false }))
            }
            BackupCall::Upload { upload, offset, is_last } => {
                Ok(Work::Store(StreamOp::Upload { uid, upload, offset: offset.get(), bytes: data, is_last }))
            }
            BackupCall::Checkpoint { .. } if !group.role.has_checkpoints() => {
                Err(conflict("the group has no state machine that takes checkpoints"))
            }
            BackupCall::Checkpoint { index } => match group.checkpoints.newest().filter(|kept| kept.index() >= index) {
                Some(kept) => {
                    let slot = kept.slot();
                    let id = kept.id;
                    let bytes = kept.bytes;
                    group.checkpoints.streams.retain(slot, cx);
                    Err(LogOutcome::Checkpoint { slot: slot.0, id, bytes })
                }
                None => {
                    catch_up.schedule_checkpoint(&mut groups[idx], cx);
                    Err(pending("the leader has not finished a checkpoint: its log reports any failure"))
                }
            },
            BackupCall::Download { slot, id, offset } => {
                let kept = group.checkpoints.retained.iter().find(|kept| kept.slot().0 == slot && kept.id == id);
                let kept = kept.ok_or_else(|| outcome_of(Err("the leader no longer has that checkpoint".into())))?;
                if offset.saturating_add(PULL_BYTES_MAX.into()) < kept.bytes {
                    group.checkpoints.streams.retain(Slot(slot), cx);
                } else {
                    group.checkpoints.streams.release(Slot(slot));
                }
                Ok(Work::Store(StreamOp::Download { uid, slot, offset, bytes: PULL_BYTES_MAX as usize }))
            }
        }
    }
}

impl Group {
    pub(super) fn backup_state(&self, since: u64, cx: &Context) -> GroupState {
        GroupState {
            bounds: self.bounds(),
            keep: self.keep(cx),
            has_machine: self.role.has_machine(),
            takes_checkpoints: self.role.has_checkpoints(),
            formats: Vec::new(),
            has_large_entries: self
                .indexes
                .has_large_from(self.apply.backup().claim().map_or(0, |claim| claim.next_index)),
            is_restoring: self.apply.backup().is_restoring(),
            claim: self.apply.backup().claim(),
            requests: self.last_requests_since(since, LISTED_REQUESTS_MAX),
            first_request_index: self.apply.first_request_index().unwrap_or(self.apply.next_index),
        }
    }
}

/// One command that restores some requests; `None` if they are invalid.
fn remember_together(requests: &[LastRequest]) -> Option<Work> {
    let remembered = |request: &LastRequest| {
        let key = RequestKey::of(request.client, request.fingerprint)?;
        Some(Remembered { key, slot: Slot::ZERO, first_index: request.index })
    };
    let last_index = requests.last()?.index;
    let command = BackupCommand::Requests { last_index };
    let page = Page {
        indexes: 1..last_index.checked_add(1)?,
        requests: requests.iter().map(remembered).collect::<Option<_>>()?,
    };
    let entry = page.encode_requests();
    if !command.is_valid() || Page::decode(page.indexes, &entry).is_none() {
        return None;
    }
    Some(Work::ProposeWith(command, entry))
}

/// Why the group's state machine cannot start from the backup's beginning.
fn mismatch(group: &Group, beginning: Beginning) -> Option<&'static str> {
    if beginning.has_checkpoint && !group.role.has_checkpoints() {
        Some("the backup is a checkpoint, but the group has no state machine that takes one")
    } else if !beginning.has_checkpoint && group.role.has_machine() && beginning.first_index > 1 {
        Some("the group's state machine needs a checkpoint, or the log from index 1")
    } else {
        None
    }
}

fn conflict(reason: &str) -> LogOutcome {
    LogOutcome::Rejected(LogError::Conflict(reason.into()))
}

fn pending(reason: &str) -> LogOutcome {
    LogOutcome::Retry { reason: reason.into(), after_ms: 20 }
}

fn outcome_of(result: Result<Streamed, String>) -> LogOutcome {
    match result {
        Ok(Streamed::Read(bytes)) => LogOutcome::Data(bytes),
        Ok(Streamed::Stored(bytes)) => LogOutcome::Done(bytes),
        Ok(Streamed::Complete(_)) => LogOutcome::Done(0),
        Err(reason) => {
            LogOutcome::Rejected(LogError::Unavailable(format!("the checkpoint's transfer must start over: {reason}")))
        }
    }
}

//! Dispatches each [`ShardRequest`] to its handler, and reports on the shard.
//!
//! Invariant: a [`ShardRequest`] from a client is handled on the shard that its target names. If it needs a callback, it
//! passes through the mailbox even if the connection is on that shard.

mod abandon;
pub(crate) mod admin;
mod backup;
#[cfg(feature = "simulation")]
pub(crate) mod census;
pub(crate) mod connections;
mod group_commands;
mod log_calls;
pub(crate) mod producers;
pub(crate) mod queries;
mod relaying;
pub(crate) mod sleepers;
pub(crate) mod status;
mod survivors;
pub(crate) mod translation;

use super::Shard;
use super::catalog::handle_commands::HandleCommand;
use super::catalog::lookups::{LookupTarget, needs_lookup};
use super::catalog::migration::MigrationBody;
use super::clients::replies::ReadRequest;
use super::leadership::membership::membership;
use super::reads::read_index::IndexRead;
use super::request::ShardRequest;
use crate::api::groups::page_after;
use crate::api::outcome::{GroupId, Overload};
use crate::api::reads::ReadError;
use crate::protocol::log_requests::LogRequest;
use crate::shard::context::due::Part;

impl Shard {
    /// Handles a request about a group, or about this shard; `group` is the number of its
    /// [`Target`](crate::api::shard_map::Target).
    ///
    /// # Panics
    /// On `Introduce`, which the driver handles.
    #[inline(always)]
    pub(crate) fn on_request(&mut self, group: GroupId, request: ShardRequest) {
        match request {
            ShardRequest::Write(request) => return self.on_write(group, request),
            ShardRequest::Submit(ref submission) => self.writes.scheduler.on_proposals(submission.calls()),
            _ => {}
        }
        if let Some(target) = needs_lookup(group, &request, &self.cx, &self.groups) {
            return self.start_lookup(target, request);
        }
        self.dispatch(group, request);
    }

    /// Holds a request until its lookup has ended, or rejects the request if too many wait.
    fn start_lookup(&mut self, target: LookupTarget, request: ShardRequest) {
        let Self { cx, groups, peers, reads, catalog, clients, .. } = self;
        cx.due.mark(Part::Catalog);
        match catalog.lookups.start(target, request, cx, groups, peers, reads) {
            None => {}
            Some(ShardRequest::Submit(mut submission)) => submission.fail(Overload::Group.rejection().into()),
            Some(ShardRequest::LogCall(request)) => self.respond_to(request.caller, Overload::Group.rejection().into()),
            Some(ShardRequest::Read { reply, .. }) => clients.send_response(reply, Err(ReadError::Overloaded), cx),
            Some(ShardRequest::ReadPoint { reply, .. }) => {
                self.complete_index_read(None, reply, Err(ReadError::Overloaded))
            }
            Some(_) => unreachable!("no other request needs a lookup"),
        }
    }

    /// Handles the requests whose lookups have ended.
    pub(super) fn resume_lookups(&mut self) {
        if self.catalog.lookups.is_empty() {
            return;
        }
        for (group, call) in self.catalog.lookups.take_done(&self.cx, &self.groups) {
            match self.cx.shard_table.shard(group) {
                shard if shard == self.cx.shard || self.cx.stopping => self.dispatch(group, call.resume(&self.cx)),
                shard => self.catalog.mail.forward(group, shard, MigrationBody::Request(Box::new(call)), &self.cx),
            }
        }
        self.serve_index_reads();
    }

    /// Like [`Self::on_request`], for a request that needs no lookup, or has had one.
    pub(crate) fn dispatch(&mut self, group: GroupId, request: ShardRequest) {
        let deadline = |wait_ns| self.cx.now_ns.saturating_add(wait_ns);
        match request {
            ShardRequest::Write(request) => self.on_write(group, request),
            ShardRequest::Submit(submission) => self.writes.submit_entries(group, submission, &self.cx, &self.groups),
            ShardRequest::LogCall(request) => self.on_log_call(group, *request),
            ShardRequest::Uid { reply } => {
                let is_live = self.groups.is_listed(group)
                    || self.groups.find(group).is_some_and(|idx| !self.groups[idx].dropping);
                let uid = if is_live { self.groups.current_uid(group, &self.cx) } else { None };
                reply(uid);
            }
            ShardRequest::Bind(binding) => {
                if let Some(idx) = self.groups.find(group).filter(|idx| !self.groups[*idx].dropping) {
                    binding.bind(self.groups[idx].ids.uid);
                }
            }
            ShardRequest::Read { binding, from_index, bytes_max, wait_ns, waited_ns, whole, client, reply } => {
                let request =
                    ReadRequest { from_index, bytes_max, wait_until_ns: deadline(wait_ns), whole, client, reply };
                if whole {
                    self.read_anywhere(group, binding, request, waited_ns)
                } else {
                    self.read(group, &binding, request)
                }
            }
            ShardRequest::ReadPart { index, part, client, reply } => self.read_part(group, index, part, client, reply),
            ShardRequest::ReadPoint { consistency, wait_ns, client, reply } => {
                self.start_index_read(group, IndexRead::new(consistency, deadline(wait_ns), client, reply));
            }
            ShardRequest::Transfer { to, timeout_ns, reply } => self.transfer(group, to, timeout_ns, reply),
            ShardRequest::Resign { reply } => reply(self.resign(group)),
            ShardRequest::Info { after, reply } => {
                let infos = self.group_infos(group, after);
                self.clients.send_response(reply, infos, &mut self.cx);
            }
            ShardRequest::GroupInfo { reply } => {
                reply(self.groups.find_group_or_catalog(group).map(|idx| self.group_info_for_handle(idx)));
            }
            ShardRequest::Epoch { reply } => {
                let group = self.groups.find(group).map(|idx| &self.groups[idx]);
                reply(group.and_then(|group| Some((group.epoch()?, group.kind.session_id_prefix()))));
            }
            ShardRequest::Membership { reply } => {
                let membership = self
                    .groups
                    .find_group_or_catalog(group)
                    .map(|idx| membership(&self.groups[idx], &self.cx, &self.peers))
                    .ok_or_else(|| self.catalog.absent_rejection(group, &self.cx, &self.groups, &self.peers));
                self.clients.send_response(reply, membership, &mut self.cx);
            }
            ShardRequest::ChangeMembership { version, change, wait_ns, reply } => {
                self.change_membership(group, version, change, deadline(wait_ns), reply);
            }
            ShardRequest::Introduce { .. } => unreachable!("handled by the driver"),
            ShardRequest::Introductions { reply } => {
                let list = self.peers.registrations();
                self.clients.send_response(reply, list, &mut self.cx);
            }
            ShardRequest::ChangeGroups { change, wait_ns, reply } => {
                self.change_groups(change, deadline(wait_ns), reply)
            }
            ShardRequest::GroupCommand { reply, .. } if self.catalog.handle_commands.is_full() => {
                reply(Overload::Group.rejection().into())
            }
            ShardRequest::GroupCommand { command, token, wait_ns, reply } => {
                self.step_handle_command(HandleCommand::new(command, token, deadline(wait_ns), reply))
            }
            ShardRequest::Groups { after, reply } => {
                let all = self.dynamic_groups();
                let page = if let Some(after) = after { page_after(all, after) } else { all };
                self.clients.send_response(reply, page, &mut self.cx);
            }
            ShardRequest::Place { order, wait_ns, reply } => self.execute_placement(&order, deadline(wait_ns), reply),
            ShardRequest::Layout { from, count, reply } => reply(self.layout(group, from, count)),
            ShardRequest::Metrics { each_group, reply } => reply(self.metrics(each_group)),
            ShardRequest::Checkpoint { reply } => {
                self.catch_up.request_checkpoint(group, reply, &self.cx, &mut self.groups)
            }
            ShardRequest::Pin { name, index, reply } => reply(self.pin(group, name, index)),
            ShardRequest::PlaceReader { binding, name, step, reply } => {
                reply(self.update_cursor(group, &binding, name, step))
            }
            ShardRequest::Log { request: LogRequest::Admin { request, .. }, reply } => {
                self.on_admin(group, request, Box::new(|response| reply(Ok(response))));
            }
            ShardRequest::Log { request, reply } => reply(self.handle_log_query(&request)),
            ShardRequest::Trim { before, wait_ns, reply } => self.trim(group, before, deadline(wait_ns), reply),
            ShardRequest::Sleep { wait_ns, reply } => self.sleepers.add(deadline(wait_ns), reply),
        }
    }
}

#[cfg(test)]
mod tests;

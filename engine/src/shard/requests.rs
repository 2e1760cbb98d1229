//! Dispatches each [`ShardRequest`] to its handler.

pub(crate) mod admin;
#[cfg(feature = "simulation")]
pub(crate) mod census;
pub(crate) mod connections;
pub(crate) mod producers;
pub(crate) mod sleepers;
pub(crate) mod status;
pub(crate) mod translation;

use super::Shard;
use super::clients::Clients;
use super::context::Context;
use super::group::{Reply, Run};
use super::groups::Groups;
use super::leadership::membership::membership;
use super::peers::Peers;
use super::reads::read_index::PointRead;
use super::request::{ReadRequest, ShardRequest};
use super::storage::pins::pause_trimming;
use super::writes::Writes;
use crate::api::groups::told_at_once;
use crate::api::outcome::{GroupId, Rejection};
use crate::client::log_requests::LogRequest;

impl Shard {
    /// Handles a request about a group, or about this shard; `group` is the number of its
    /// [`Target`](crate::api::shard_map::Target).
    ///
    /// # Panics
    /// On `Introduce`, which the driver handles.
    pub(crate) fn on_request(&mut self, group: GroupId, request: ShardRequest) {
        if matches!(request, ShardRequest::Propose { .. } | ShardRequest::Submit(_)) {
            self.writes.refill().note_proposal();
        }
        let request = if self.applier.feeding().has_threads() { self.defer(group, request) } else { Some(request) };
        request.into_iter().for_each(|request| self.carry_out(group, request));
    }

    pub(crate) fn carry_out(&mut self, group: GroupId, request: ShardRequest) {
        let until = |wait_ns| self.cx.now_ns.saturating_add(wait_ns);
        match request {
            ShardRequest::Propose { entries, session, handle, submitted_ns, permit, reply } => {
                let (count, number) = (entries.len() as u32, handle.map(|(number, _)| number));
                let run = Run { reply, tag: 0, count, submitted_ns, handle: number };
                let refused = match self.groups.find(group) {
                    None => Err((run, self.catalog.not_here(group, &self.cx, &self.groups, &self.peers))),
                    Some(at) => match handle {
                        Some((handle, epoch)) if !self.writes.handle_is_open(handle, at, epoch, &self.groups) => {
                            Err((run, Rejection::HandleClosed))
                        }
                        _ => self.propose_any(at, entries, session, run, permit).inspect_err(|_| {
                            number.into_iter().for_each(|handle| self.writes.close_handle(handle));
                        }),
                    },
                };
                refuse(refused, &mut self.cx, &self.groups, &mut self.clients, &mut self.peers, &mut self.writes);
            }
            ShardRequest::Submit(submission) => self.writes.submit_entries(group, submission, &self.cx),
            ShardRequest::Session { ask, submitted_ns, reply } => {
                let run = Run { reply, tag: 0, count: 0, submitted_ns, handle: None };
                let refused = match self.groups.find(group) {
                    None => Err((run, self.catalog.not_here(group, &self.cx, &self.groups, &self.peers))),
                    Some(at) => self.ask(at, ask, run),
                };
                refuse(refused, &mut self.cx, &self.groups, &mut self.clients, &mut self.peers, &mut self.writes);
            }
            ShardRequest::Read { from_index, bytes_max, wait_ns, whole, asker, reply } => {
                let wait_until_ns = until(wait_ns);
                self.read(group, ReadRequest { from_index, bytes_max, wait_until_ns, whole, asker, reply });
            }
            ShardRequest::ReadPart { index, part, reply } => self.read_part(group, index, part, reply),
            ShardRequest::ReadPoint { consistency, wait_ns, asker, reply } => {
                self.read_point(group, PointRead::new(consistency, until(wait_ns), asker, reply));
            }
            ShardRequest::Transfer { to, timeout_ns, reply } => self.transfer(group, to, timeout_ns, reply),
            ShardRequest::Resign { reply } => reply(self.resign(group)),
            ShardRequest::Info { after, reply } => {
                let infos = self.infos(group, after);
                self.clients.answer(reply, infos, &mut self.cx);
            }
            ShardRequest::Epoch { reply } => reply(self.groups.find(group).and_then(|at| self.groups[at].epoch_of())),
            ShardRequest::Membership { reply } => {
                let membership = self
                    .groups
                    .find_group_or_catalog(group)
                    .map(|at| membership(&self.groups[at], &self.cx, &self.peers))
                    .ok_or_else(|| self.catalog.not_here(group, &self.cx, &self.groups, &self.peers));
                self.clients.answer(reply, membership, &mut self.cx);
            }
            ShardRequest::ChangeMembership { version, change, wait_ns, reply } => {
                self.change_membership(group, version, change, until(wait_ns), reply);
            }
            ShardRequest::Introduce { .. } => unreachable!("handled by the driver"),
            ShardRequest::Introductions { reply } => {
                let list = self.peers.introductions();
                self.clients.answer(reply, list, &mut self.cx);
            }
            ShardRequest::ChangeGroups { change, wait_ns, reply } => self.change_groups(change, until(wait_ns), reply),
            ShardRequest::Groups { after, reply } => {
                let made = self.made_groups();
                self.clients.answer(
                    reply,
                    if let Some(after) = after { told_at_once(made, after) } else { made },
                    &mut self.cx,
                );
            }
            ShardRequest::Place { order, wait_ns, reply } => self.place(&order, until(wait_ns), reply),
            ShardRequest::Layout { from, count, reply } => reply(self.layout(group, from, count)),
            ShardRequest::Metrics { each_group, reply } => reply(self.metrics(each_group)),
            ShardRequest::Checkpoint { reply } => {
                self.catch_up.request_checkpoint(group, reply, &self.cx, &mut self.groups)
            }
            ShardRequest::Pin { name, index, reply } => reply(self.pin(group, name, index)),
            ShardRequest::PlaceReader { name, step, reply } => reply(self.place_reader(group, name, step)),
            ShardRequest::Log { asked: LogRequest::Admin { request, .. }, reply } => {
                self.on_admin(group, request, Box::new(|response| reply(Ok(response))));
            }
            ShardRequest::Log { asked, reply } => reply(self.tell_of_logs(&asked)),
            ShardRequest::Trim { before, wait_ns, reply } => self.trim(group, before, until(wait_ns), reply),
            ShardRequest::Sleep { wait_ns, reply } => self.sleepers.add(until(wait_ns), reply),
            ShardRequest::PauseTrimming { paused, reply } => reply(pause_trimming(group, paused, &mut self.groups)),
        }
    }
}

/// Reports a rejection, if any, to the proposer.
fn refuse(
    proposed: Result<(), (Run, Rejection)>,
    cx: &mut Context,
    groups: &Groups,
    clients: &mut Clients,
    peers: &mut Peers,
    writes: &mut Writes,
) {
    if let Err((run, rejection)) = &proposed {
        cx.measures.count(run.count, Some((*rejection).into()));
    }
    match proposed {
        Ok(()) => {}
        Err((Run { reply: Reply::Client(connection, request), .. }, rejection)) => {
            clients.reply_append(connection, request, Err(rejection.into()), cx);
        }
        Err((Run { reply: Reply::Forwarded(forwarded), .. }, rejection)) => {
            writes.judge_attempt(*forwarded, Err(rejection.into()), cx, groups, peers);
        }
        Err((run, rejection)) => run.reply.refuse(rejection),
    }
}

#[cfg(test)]
mod tests;

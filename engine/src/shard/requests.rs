//! Dispatches each [`ShardRequest`] to its handler.

pub(super) mod admin;

use super::Shard;
use super::group::{Reply, Run};
use super::points::PointRead;
use super::reads::ReadRequest;
use crate::api::groups::told_at_once;
use crate::api::outcome::{GroupId, Rejection};
use crate::client::log_requests::LogRequest;
use crate::client::protocol::ReplyV1;
use crate::shard::request::{ReplyTo, ShardRequest};

impl Shard {
    /// Handles a request about a group, or about this shard; `group` is the number of its
    /// [`Target`](crate::api::shard_map::Target).
    ///
    /// # Panics
    /// On `Introduce`, which the driver handles.
    pub(crate) fn on_request(&mut self, group: GroupId, request: ShardRequest) {
        if matches!(request, ShardRequest::Propose { .. } | ShardRequest::Submit(_)) {
            self.proposals.refill.note_proposal();
        }
        let request = if self.feeding.has_threads() { self.defer(group, request) } else { Some(request) };
        request.into_iter().for_each(|request| self.carry_out(group, request));
    }

    pub(super) fn carry_out(&mut self, group: GroupId, request: ShardRequest) {
        let until = |wait_ns| self.now_ns.saturating_add(wait_ns);
        match request {
            ShardRequest::Propose { entries, session, handle, submitted_ns, permit, reply } => {
                let (count, number) = (entries.len() as u32, handle.map(|(number, _)| number));
                let run = Run { reply, tag: 0, count, submitted_ns, handle: number };
                let refused = match self.groups.find(group) {
                    None => Err((run, self.not_here(group))),
                    Some(at) => match handle {
                        Some((handle, epoch)) if !self.handle_is_open(handle, at, epoch) => {
                            Err((run, Rejection::HandleClosed))
                        }
                        _ => self.propose_any(at, entries, session, run, permit).inspect_err(|_| {
                            number.into_iter().for_each(|handle| self.close_handle(handle));
                        }),
                    },
                };
                self.refuse(refused);
            }
            ShardRequest::Submit(submission) => self.submit_entries(group, submission),
            ShardRequest::Session { ask, submitted_ns, reply } => {
                let run = Run { reply, tag: 0, count: 0, submitted_ns, handle: None };
                let refused = match self.groups.find(group) {
                    None => Err((run, self.not_here(group))),
                    Some(at) => self.ask(at, ask, run),
                };
                self.refuse(refused);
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
                self.answer(reply, infos);
            }
            ShardRequest::Epoch { reply } => reply(self.groups.find(group).and_then(|at| self.epoch_of(at))),
            ShardRequest::Membership { reply } => {
                let membership = self
                    .groups
                    .find_group_or_catalog(group)
                    .map(|at| self.membership(at))
                    .ok_or_else(|| self.not_here(group));
                self.answer(reply, membership);
            }
            ShardRequest::ChangeMembership { version, change, wait_ns, reply } => {
                self.change_membership(group, version, change, until(wait_ns), reply);
            }
            ShardRequest::Introduce { .. } => unreachable!("handled by the driver"),
            ShardRequest::Introductions { reply } => {
                let list = self.introductions();
                self.answer(reply, list);
            }
            ShardRequest::ChangeGroups { change, wait_ns, reply } => self.change_groups(change, until(wait_ns), reply),
            ShardRequest::Groups { after, reply } => {
                let made = self.made_groups();
                self.answer(reply, if let Some(after) = after { told_at_once(made, after) } else { made });
            }
            ShardRequest::Place { order, wait_ns, reply } => self.place(&order, until(wait_ns), reply),
            ShardRequest::Layout { from, count, reply } => reply(self.layout(group, from, count)),
            ShardRequest::Metrics { each_group, reply } => reply(self.metrics(each_group)),
            ShardRequest::Checkpoint { reply } => self.request_checkpoint(group, reply),
            ShardRequest::Pin { name, index, reply } => reply(self.pin(group, name, index)),
            ShardRequest::PlaceReader { name, step, reply } => reply(self.place_reader(group, name, step)),
            ShardRequest::Log { asked: LogRequest::Admin { request, .. }, reply } => {
                self.on_admin(group, request, Box::new(|response| reply(Ok(response))));
            }
            ShardRequest::Log { asked, reply } => reply(self.tell_of_logs(&asked)),
            ShardRequest::Trim { before, wait_ns, reply } => self.trim(group, before, until(wait_ns), reply),
            ShardRequest::Sleep { wait_ns, reply } => self.sleepers.add(until(wait_ns), reply),
            ShardRequest::PauseTrimming { paused, reply } => reply(self.pause_trimming(group, paused)),
        }
    }

    /// Sends a response to the caller.
    pub(super) fn answer<T>(&mut self, to: ReplyTo<T>, answer: T)
    where
        ReplyV1: From<T>,
    {
        match to {
            ReplyTo::Client(connection, request) => self.reply(connection, request, &answer.into()),
            ReplyTo::Callback(reply) => reply(answer),
        }
    }

    /// Reports a rejection, if any, to the proposer.
    fn refuse(&mut self, proposed: Result<(), (Run, Rejection)>) {
        if let Err((run, rejection)) = &proposed {
            self.measures.count(run.count, Some((*rejection).into()));
        }
        match proposed {
            Ok(()) => {}
            Err((Run { reply: Reply::Client(connection, request), .. }, rejection)) => {
                self.reply_append(connection, request, Err(rejection.into()));
            }
            Err((Run { reply: Reply::Forwarded(forwarded), .. }, rejection)) => {
                self.judge_attempt(*forwarded, Err(rejection.into()));
            }
            Err((run, rejection)) => run.reply.refuse(rejection),
        }
    }
}

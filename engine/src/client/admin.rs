//! [`Client`] methods for admin commands: membership changes, leadership transfers and group management.
//!
//! The leader may change at any time: a disk stall of half a second is enough. So a command is retried at the next
//! leader if it certainly had no effect, or if it cannot take effect twice.

pub(crate) mod abandon;
pub(crate) mod change_nodes;
mod create;
mod create_hidden;
mod forget;
mod holes;

use std::time::Duration;

use super::error::{failed, unexpected};
use super::nodes::membership;
use super::retry::{Failure, PAUSE};
use super::{Client, ClientError, ErrorKind, RESPONSE_TIMEOUT, milliseconds};
use crate::api::backup::Claim;
use crate::api::groups::catalog_group;
use crate::api::membership::{Membership, MembershipChange, MembershipError};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::GroupLayout;
use crate::protocol::log_requests::{AdminReply, AdminRequest, LogReply, LogRequest};
use crate::protocol::message::Response;
use crate::protocol::v1::{MadeGroupV1, RejectionV1, ReplyV1, Request};

/// How long a node has to say whether a migration fits.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Changes a group's membership if it is still at `version`. Retries across leader changes until the timeout.
    ///
    /// # Errors
    /// If no leader responds in time, or the leader rejects the change: the text says why.
    pub fn change_membership(
        &mut self,
        group: GroupId,
        version: u64,
        change: MembershipChange,
    ) -> Result<Membership, ClientError> {
        let deadline = self.begin_call(self.timeout);
        // Whether an earlier attempt may have taken effect. The version check stops a retry from applying it twice.
        let mut lost = false;
        let unknown = || ClientError::Failed(MembershipError::Unknown.to_string());
        deadline.retry(|_| {
            let (leader, _) = self.leader(group).map_err(|error| if lost { unknown() } else { error })?;
            let left = deadline.left();
            let request = Request::ChangeMembership { group, version, change, wait_ms: milliseconds(left) };
            match self.call(leader, &request, left.saturating_add(RESPONSE_TIMEOUT)) {
                Ok(ReplyV1::Rejected { rejection: RejectionV1::NotLeader | RejectionV1::Stopping, .. }) => {}
                Ok(ReplyV1::Failed { text }) => match ErrorKind::of_text(&text) {
                    ErrorKind::OutcomeUnknown => lost = true,
                    ErrorKind::Busy if lost => {}
                    _ if lost => {
                        let now = self.leader(group).and_then(|(leader, _)| self.membership_at(leader, group));
                        let now = now.ok().filter(|now| now.version > version && reflects(now, change));
                        return now.ok_or_else(|| failed(text, true).into());
                    }
                    _ => return Err(ClientError::Failed(text).into()),
                },
                Ok(reply) => return Ok(membership(leader, reply)?),
                Err(ClientError::Connection { .. }) => lost = true,
                Err(error) => return Err(error.into()),
            }
            Err(match lost {
                true => Failure::transient(unknown()),
                false => Failure::no_leader(group, format!("node {leader} no longer leads"), PAUSE),
            })
        })
    }

    /// Transfers a group's leadership to node `to`. If a third node is elected meanwhile, retries there.
    ///
    /// # Errors
    /// If there is no leader, or the target does not take over in time.
    pub fn transfer_leadership(&mut self, group: GroupId, to: NodeId, timeout: Duration) -> Result<(), ClientError> {
        let deadline = self.begin_call(timeout);
        deadline.retry(|_| {
            let (leader, _) = self.leader(group)?;
            let left = deadline.left();
            let request = Request::Transfer { group, to, timeout_ms: milliseconds(left) };
            match self.call(leader, &request, left.saturating_add(RESPONSE_TIMEOUT))? {
                ReplyV1::Done => Ok(()),
                ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {leader}: {text}")).into()),
                ReplyV1::Rejected { rejection: RejectionV1::NotLeader, .. } => {
                    Err(Failure::transient(ClientError::Failed(format!(
                        "node {leader} lost the leadership of group {group} to a concurrent election; try again"
                    ))))
                }
                reply => Err(unexpected(leader, &reply).into()),
            }
        })
    }

    /// Drops a dynamic or placed group and all its data. Retries across leader changes. The command carries the group's
    /// uid, so it cannot drop a later group with the same id. It needs the group's quorum: see [`Client::abandon_group`].
    ///
    /// # Errors
    /// If no leader responds in time, or the group is not dropped yet: the text says why.
    pub fn drop_group(&mut self, group: GroupId) -> Result<MadeGroupV1, ClientError> {
        let mut dropping = Dropping { group, uid: 0, may_be_done: false };
        let deadline = self.begin_call(self.timeout);
        deadline.retry(|_| match self.catalog_command(group, |client, node, left| dropping.send(client, node, left)) {
            Err(error) if error.is_outcome_unknown() && dropping.may_be_done => Err(Failure::transient(error)),
            Err(error) if dropping.may_be_done && !error.may_have_taken_effect() => Err(failed(error, true).into()),
            outcome => Ok(outcome?),
        })
    }

    /// Migrates a group to another shard on every node. Once the command is committed, each node acts on its own.
    ///
    /// # Errors
    /// If no leader responds in time, or the command is rejected: the text says why. So it is if the group would not fit
    /// into the WAL of that shard on one of the nodes.
    pub fn migrate_group(&mut self, group: GroupId, shard: u32) -> Result<MadeGroupV1, ClientError> {
        let _call = self.begin_call(self.timeout);
        self.check_migration(group, shard)?;
        let send = |client: &mut Self, node, left: Duration| {
            let request = Request::PlaceGroup { group, shard, wait_ms: milliseconds(left) };
            client.call(node, &request, left.saturating_add(RESPONSE_TIMEOUT))
        };
        self.catalog_command(group, send).map_err(|error| {
            let is_placed = |layout: GroupLayout| layout.policy.is_some();
            if error.kind() == ErrorKind::Busy && self.locate(group).is_ok_and(|layout| layout.is_some_and(is_placed)) {
                return ClientError::Failed(format!(
                    "group {group} is placed on nodes, so it migrates only if it is a dynamic group, and no other \
                     command for it is in progress"
                ));
            }
            error
        })
    }

    /// Asks each node with a replica whether the group fits. A node that does not respond checks before it migrates.
    fn check_migration(&mut self, group: GroupId, shard: u32) -> Result<(), ClientError> {
        let mut nodes = match self.locate(group) {
            Ok(Some(placed)) if placed.policy.is_some() => placed.nodes,
            _ => self.candidates(),
        };
        // Of concurrent commands, the same one then gets the room on all nodes.
        nodes.sort_unstable();
        for node in nodes {
            let timeout = self.deadline().share(CHECK_TIMEOUT);
            if let Err(refusal @ ClientError::Failed(_)) =
                self.call_log(node, &LogRequest::CheckMigration { group, shard }, timeout)
            {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Sets the [claim](crate::backup::Source::claim) that new groups begin with, or releases it. Returns false if another
    /// archive has that claim.
    ///
    /// # Errors
    /// If a catalog has no leader in time.
    pub fn claim_cluster(&mut self, claim: Option<Claim>) -> Result<bool, ClientError> {
        let deadline = self.begin_call(self.timeout);
        for catalog in (0..self.catalog_count()?).map(catalog_group) {
            let is_done = deadline.retry(|_| {
                let request = AdminRequest::Claim(claim);
                match self
                    .leader(catalog)
                    .and_then(|(leader, _)| self.admin(leader, catalog, request, RESPONSE_TIMEOUT))
                {
                    Ok(AdminReply::Retry { reason }) => Err(Failure::no_leader(catalog, reason, PAUSE)),
                    Ok(reply) => Ok(reply == AdminReply::Done),
                    Err(error @ ClientError::Connection { .. }) => Err(Failure::transient(error)),
                    Err(error) => Err(error.into()),
                }
            })?;
            if !is_done {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Sends one step of an admin command to a node; `target` is a group, a catalog or a shard.
    fn admin(
        &mut self,
        node: NodeId,
        target: GroupId,
        request: AdminRequest,
        timeout: Duration,
    ) -> Result<AdminReply, ClientError> {
        match self.exchange(node, &LogRequest::Admin { group: target, request }, timeout)? {
            Response::Log(LogReply::Admin(reply)) => Ok(reply),
            Response::V1(ReplyV1::Failed { text }) => Err(ClientError::Failed(text)),
            response => Err(unexpected(node, &response)),
        }
    }

    /// Sends a command to the leader of a group's catalog, trying each node in turn. `send` sends it to one node, given
    /// the remaining time.
    fn catalog_command(
        &mut self,
        group: GroupId,
        mut send: impl FnMut(&mut Self, NodeId, Duration) -> Result<ReplyV1, ClientError>,
    ) -> Result<MadeGroupV1, ClientError> {
        let deadline = self.begin_call(self.timeout);
        let mut last = String::from("the catalog has no leader");
        let mut lost = false;
        deadline.retry(|_| {
            for node in self.candidates() {
                // The command would wait at a frozen node for all of the remaining time.
                if let Err(error) = self.group_info(node, group, self.probe_timeout()) {
                    last = error.to_string();
                    continue;
                }
                match send(self, node, deadline.left()) {
                    Ok(ReplyV1::Groups { groups }) if groups.len() == 1 => return Ok(groups[0]),
                    Ok(ReplyV1::Failed { text }) if ErrorKind::of_text(&text) == ErrorKind::Superseded => last = text,
                    Ok(ReplyV1::Failed { text }) if lost => return Err(failed(text, true).into()),
                    Ok(ReplyV1::Failed { text }) => return Err(ClientError::Failed(text).into()),
                    Ok(ReplyV1::Rejected { leader: 0, .. }) => {}
                    Ok(ReplyV1::Rejected { leader, .. }) => {
                        // Adds the leader to the candidates, if the cluster file lacks it.
                        let _ = self.cluster.find_by(leader, *deadline);
                    }
                    Ok(reply) => return Err(unexpected(node, &reply).into()),
                    Err(error) => {
                        lost = true;
                        last = error.to_string();
                    }
                }
            }
            Err(Failure::no_leader(group, &last, PAUSE))
        })
    }
}

/// The state of a command to drop a group, across retries.
struct Dropping {
    group: GroupId,
    /// The group's uid; 0 until the catalog's leader has reported it.
    uid: u128,
    /// Whether a drop command that carried the group's uid may have taken effect.
    may_be_done: bool,
}

impl Dropping {
    /// Sends the drop command to one node. A response that lists a group means that the group is dropped.
    fn send(&mut self, client: &mut Client, node: NodeId, left: Duration) -> Result<ReplyV1, ClientError> {
        let group = self.group;
        let uid = self.uid;
        let wait_ms = milliseconds(left);
        let limit = left.saturating_add(RESPONSE_TIMEOUT);
        let request = LogRequest::DropGroup { group, uid, wait_ms };
        let reply = match client.exchange(node, &request, limit) {
            Ok(Response::V1(reply)) => reply,
            Ok(response) => ReplyV1::Failed { text: unexpected(node, &response).to_string() },
            Err(error) => {
                self.may_be_done |= uid != 0;
                return Err(error);
            }
        };
        let gone = || ReplyV1::Groups { groups: vec![MadeGroupV1 { group, uid, ending: true }] };
        Ok(match &reply {
            ReplyV1::Groups { groups } => match groups[..] {
                [found] if uid == 0 && found.uid != 0 => {
                    self.uid = found.uid;
                    return self.send(client, node, left);
                }
                [found] if found.uid != uid => gone(),
                _ => reply,
            },
            ReplyV1::Failed { text } if self.may_be_done && ErrorKind::of_text(text) == ErrorKind::NotFound => gone(),
            ReplyV1::Failed { text } => {
                self.may_be_done |= ErrorKind::of_text(text) == ErrorKind::OutcomeUnknown;
                reply
            }
            _ => reply,
        })
    }
}

/// Whether the membership `now` reflects `change`.
fn reflects(now: &Membership, change: MembershipChange) -> bool {
    let votes = |node| now.voters.contains(&node);
    match change {
        MembershipChange::Add(node) | MembershipChange::AddWitness(node) => votes(node),
        MembershipChange::Remove(node) => !votes(node),
        MembershipChange::Replace(old, node) => !votes(old) && votes(node),
        MembershipChange::Quorum(0) => now.majority,
        MembershipChange::Quorum(phase_2) => !now.majority && now.phase_2 == usize::from(phase_2),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::sync::Mutex;

    use synod_transport::frame::{Decoder, append_frame};

    use super::*;
    use crate::api::groups::GroupError;
    use crate::api::outcome::Rejection;
    use crate::client::tests::{client_of, led, serve};
    use crate::codec::wire::CLIENT_REPLY;
    use crate::protocol::v1::rejected;

    const ADD: MembershipChange = MembershipChange::Add(2);

    fn voters(version: u64, voters: &[NodeId]) -> Membership {
        let (voters, witnesses, learners) = (voters.to_vec(), Vec::new(), Vec::new());
        Membership { version, phase_1: 2, phase_2: 2, majority: true, voters, witnesses, learners }
    }

    fn not_leader() -> Option<ReplyV1> {
        Some(rejected(Rejection::NotLeader { leader: None }))
    }

    fn failed(error: impl ToString) -> Option<ReplyV1> {
        Some(ReplyV1::Failed { text: error.to_string() })
    }

    /// Says that it leads, and gives all other requests the next of these replies; for `None`, it closes the connection.
    fn answer(stream: &mut TcpStream, replies: &Mutex<VecDeque<Option<ReplyV1>>>) -> Option<()> {
        let mut decoder = Decoder::new();
        loop {
            while let Some(frame) = decoder.next().ok()? {
                let told = match Request::decode(frame.body) {
                    Ok(Request::Info { group, .. }) => {
                        let groups = vec![led(group)];
                        ReplyV1::Info { node: 1, process: 7, shards: 1, groups }
                    }
                    _ => replies.lock().unwrap().pop_front()??,
                };
                let mut bytes = Vec::new();
                append_frame(&mut bytes, CLIENT_REPLY, frame.header.tag, &told.encode());
                stream.write_all(&bytes).ok()?;
            }
            let read = stream.read(decoder.space()).ok().filter(|read| *read > 0)?;
            decoder.filled(read);
        }
    }

    fn with<R>(
        replies: Vec<Option<ReplyV1>>,
        call: impl FnOnce(&mut Client) -> Result<R, ClientError>,
    ) -> Result<R, String> {
        let replies = Mutex::new(VecDeque::from(replies));
        let node = serve(move |stream| {
            let _ = answer(stream, &replies);
        });
        call(&mut client_of(&[&node])).map_err(|error| error.to_string())
    }

    #[test]
    fn an_order_that_has_changed_nothing_goes_to_the_next_leader() {
        let done = voters(1, &[1, 2]);
        let replies = vec![not_leader(), not_leader(), Some(done.clone().into())];
        assert_eq!(with(replies, |client| client.change_membership(1, 0, ADD)), Ok(done));
        let replies = vec![not_leader(), Some(ReplyV1::Done)];
        assert_eq!(with(replies, |client| client.transfer_leadership(1, 2, Duration::from_secs(60))), Ok(()));
        let made = MadeGroupV1 { group: 9, uid: 5, ending: true };
        let listed = || Some(ReplyV1::Groups { groups: vec![made] });
        let replies = vec![not_leader(), failed(GroupError::Superseded), listed(), listed()];
        assert_eq!(with(replies, |client| client.drop_group(9)), Ok(made));
    }

    #[test]
    fn a_change_of_voters_whose_answer_is_lost_is_done_only_if_the_voters_show_it() {
        let conflict = || failed(MembershipError::VersionConflict { version: 1 });
        let change = |replies| with(replies, |client| client.change_membership(1, 0, ADD));
        let (done, other) = (voters(1, &[1, 2]), voters(1, &[1, 3]));
        for lost in [|| None, || failed(MembershipError::Unknown)] {
            assert_eq!(change(vec![lost(), Some(done.clone().into())]), Ok(done.clone()));
            let busy = failed(MembershipError::Busy);
            assert_eq!(change(vec![lost(), busy, conflict(), Some(done.clone().into())]), Ok(done.clone()));
            let error = change(vec![lost(), conflict(), Some(other.clone().into())]).unwrap_err();
            assert!(error.contains("version 1 now") && error.contains("may have been carried out"), "{error}");
        }
        let error = change(vec![conflict(), Some(done.into())]).unwrap_err();
        assert!(error.ends_with("fetch the membership and retry"), "it was somebody else's change: {error}");
    }

    #[test]
    fn a_drop_is_repeated_only_by_uid() {
        let made = |uid, ending| MadeGroupV1 { group: 9, uid, ending };
        let listed = |uid, ending| Some(ReplyV1::Groups { groups: vec![made(uid, ending)] });
        let drop = |replies| with(replies, |client| client.drop_group(9));
        let none = || failed(GroupError::UnknownGroup(9));
        for lost in [|| None, || failed(GroupError::Unknown)] {
            for last in [listed(5, true), listed(6, false), none()] {
                assert_eq!(drop(vec![listed(5, false), lost(), last]), Ok(made(5, true)));
            }
        }
        assert_eq!(drop(vec![none()]), Err(GroupError::UnknownGroup(9).to_string()));
    }
}

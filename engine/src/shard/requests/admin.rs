//! Handles the steps of admin commands: see [`AdminRequest`].

use synod_core::Slot;

use crate::api::groups::{GroupChange, GroupError, GroupOutcome, catalog_number};
use crate::api::holes::Hole;
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId, Outcome, ProposeError, Rejection};
use crate::api::placement::{PlacementCommand, PlacementError, Replicas};
use crate::codec::wire::holes::RANGES_MAX;
use crate::protocol::log_requests::{AdminReply, AdminRequest, AdminResult, LogReply, retry};
use crate::shard::Shard;
use crate::shard::catalog::receipts::Creation;
use crate::shard::clients::replies::{Callback, ReplyTo};
use crate::shard::group::Group;
use crate::shard::writes::batches::{ProposalReply, ProposalRun};
use crate::shard::writes::sessions::SessionRequest;
use crate::state::backup::BackupCommand;

impl Shard {
    /// `target` is the group, catalog or shard that the request was sent to.
    pub(super) fn on_admin(&mut self, target: GroupId, request: AdminRequest, reply: Callback<LogReply>) {
        let respond: Callback<AdminResult> =
            Box::new(|response| reply(response.map_or_else(|text| LogReply::Failed { text }, LogReply::Admin)));
        let now_ns = self.cx.now_ns;
        let deadline = |ms: u32| now_ns.saturating_add(u64::from(ms) * 1_000_000);
        match request {
            AdminRequest::Create { group, .. } if catalog_number(target) != Some(self.cx.shard_map.catalog(group)) => {
                respond(Err(format!("group {group} belongs to directory {}", self.cx.shard_map.catalog(group))));
            }
            AdminRequest::Create { group, phase_2, replicas, token, wait_ms } => {
                let response = match self.catalog.earlier_creation(group, token, &self.groups) {
                    Ok(Creation::Own(slot)) => {
                        AdminReply::Created { uid: self.cx.config.uid_of_group(group, slot), version: slot.0 }
                    }
                    Ok(Creation::Exists { is_foreign }) => AdminReply::Exists { is_foreign },
                    Ok(Creation::None) => {
                        return self.create(group, phase_2, replicas, token, deadline(wait_ms), respond);
                    }
                    Err(obstacle) => retry(obstacle),
                };
                respond(Ok(response));
            }
            AdminRequest::Keep { uid, keep } => self.keep_by_uid(target, uid, keep, respond),
            AdminRequest::Abandon { group, uid, voters, quorum } => {
                respond(self.abandon_group(target, group, uid, &voters, quorum.into()))
            }
            AdminRequest::ExpectRestore { beginning, .. } if !BackupCommand::Begin(beginning).is_valid() => {
                respond(Err("the beginning's index is out of range".into()))
            }
            AdminRequest::ExpectRestore { group, beginning, hold_ms } => {
                self.catalog.expected_restores.set(group, beginning, deadline(hold_ms), now_ns);
                respond(Ok(AdminReply::Done))
            }
            AdminRequest::Claim(claim) => respond(Ok(self.claim_catalog(target, claim))),
            AdminRequest::Fence { node, hold_ms: 1.., .. } if let Some(refusal) = self.why_needed(node) => {
                respond(Err(refusal))
            }
            AdminRequest::Fence { node, token, hold_ms } => respond(Ok(self.ban(node, token, deadline(hold_ms)))),
            AdminRequest::Holes(from) => respond(Ok(AdminReply::Holes(self.holes(target, from)))),
            AdminRequest::AcceptLoss(node) => {
                self.accept_loss(target, node);
                respond(Ok(AdminReply::Done));
            }
            AdminRequest::Forget { node, token } => respond(self.peers.request_forgetting(node, token, &mut self.cx)),
            AdminRequest::Forgotten => respond(Ok(AdminReply::Nodes(self.peers.forgotten_nodes().collect()))),
        }
    }

    /// Why a node must not be forgotten: it has a copy of each group that is not placed, with or without a vote.
    fn why_needed(&self, node: NodeId) -> Option<String> {
        let may_need = |group: &&Group| !group.is_placed() && !self.storage.repairs.missing(group).is_empty();
        let nodes = if self.cx.config.is_witness(node) { &[][..] } else { &[node] };
        self.groups.user_groups().filter(may_need).find_map(|group| {
            let needed = self.storage.repairs.needed_copy(group, nodes, &self.cx)?;
            Some(format!(
                "node {node} cannot be forgotten: {needed} of group {}, which node {} lacks. Start node {node}, and wait \
                 until they are copied, or give them up with `--accept-loss`",
                group.ids.id, self.cx.node
            ))
        })
    }

    /// A page of a group's holes, from an index on.
    fn holes(&self, id: GroupId, from: u64) -> Vec<Hole> {
        let Some(idx) = self.groups.find(id) else { return Vec::new() };
        let mut holes = self.storage.repairs.holes(&self.groups[idx], &self.cx, &self.peers);
        holes.retain(|hole| hole.indexes.end > from);
        holes.truncate(RANGES_MAX);
        holes
    }

    pub(crate) fn accept_loss(&mut self, id: GroupId, node: NodeId) {
        if let Some(idx) = self.groups.find(id) {
            self.groups[idx].retention.peers.write_off(node, self.cx.now_ns);
        }
    }

    /// Creates a group: on the given nodes, or on all.
    fn create(
        &mut self,
        group: GroupId,
        phase_2: u16,
        replicas: Option<Replicas>,
        token: u64,
        deadline_ns: u64,
        respond: Callback<AdminResult>,
    ) {
        if let Some(replicas) = replicas {
            let config = self.cx.config.clone();
            let reply = Box::new(move |outcome| {
                respond(match outcome {
                    Ok(version) => Ok(AdminReply::Created { uid: config.uid_of_group(group, Slot(version)), version }),
                    Err(PlacementError::Rejected(rejection)) => Ok(retry(rejection)),
                    Err(PlacementError::Unknown) => Ok(AdminReply::Unknown),
                    Err(PlacementError::Refused(text)) => Err(text),
                });
            });
            let request = PlacementCommand::Create { group, replicas, phase_2 };
            return self.execute_placement_with(&request, Some(token), deadline_ns, reply);
        }
        let reply = Box::new(move |outcome: GroupOutcome| {
            respond(match outcome {
                Ok(created) => Ok(AdminReply::Created { uid: created.uid, version: 0 }),
                Err(GroupError::Unknown) => Ok(AdminReply::Unknown),
                // If the group exists, the retry finds out which request created it.
                Err(error @ (GroupError::Rejected(_) | GroupError::Superseded | GroupError::Exists(_))) => {
                    Ok(retry(error))
                }
                Err(error) => Err(error.to_string()),
            });
        });
        self.change_groups_with(
            GroupChange::Create(group, phase_2),
            Some(token),
            deadline_ns,
            ReplyTo::Callback(reply),
        );
    }

    /// Sets a group's log retention, unless another group has taken its id.
    fn keep_by_uid(&mut self, id: GroupId, uid: u128, keep: Retention, respond: Callback<AdminResult>) {
        let Some(idx) = self.groups.find(id) else {
            return respond(Ok(retry(self.catalog.absent_rejection(id, &self.cx, &self.groups, &self.peers))));
        };
        if self.groups[idx].ids.uid != uid {
            return respond(Err(format!("group {id} was dropped, and another group has its number now")));
        }
        let reply = ProposalReply::Callback(Box::new(move |outcome: Outcome| {
            respond(match outcome {
                Ok(_) => Ok(AdminReply::Done),
                Err(ProposeError::Rejected(Rejection::GroupDropped)) => Err(Rejection::GroupDropped.to_string()),
                Err(ProposeError::Unknown) => Ok(AdminReply::Unknown),
                Err(error) => Ok(retry(error)),
            });
        }));
        let run = ProposalRun { reply, tag: 0, count: 0, submitted_ns: self.cx.now_ns, handle: None };
        let proposed = self.propose_session_request(idx, SessionRequest::Keep(keep), run);
        self.report_rejection(proposed);
    }
}

//! Finds out whether a group has lost its quorum, and drops such a group.

use crate::api::groups::{GroupError, catalog_group};
use crate::api::membership::Membership;
use crate::api::outcome::{GroupId, NodeId};
use crate::client::error::unexpected;
use crate::client::retry::{Failure, PAUSE};
use crate::client::{Client, ClientError, ErrorKind, RESPONSE_TIMEOUT};
use crate::protocol::log_requests::{AdminReply, AdminRequest, LogInfo, LogRequest};
use crate::protocol::message::Response;
use crate::protocol::v1::{GroupInfoV1, ReplyV1};

/// What is left of a group: see [`Client::survey_group`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct GroupSurvey {
    /// The group.
    pub group: GroupId,
    /// The group's uid.
    pub uid: u128,
    /// The replicas that have responded.
    pub replicas: Vec<SurveyedReplica>,
    /// The nodes that may have a replica, but have not responded.
    pub silent: Vec<NodeId>,
    /// The newest voters that a replica knows, or else the assigned nodes.
    pub voters: Vec<NodeId>,
    /// How many voters the group needs to elect a leader and commit.
    pub quorum: usize,
    /// The group's phase 2 quorum; 0 means a majority.
    pub phase_2: u16,
}

/// One replica in a [`GroupSurvey`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SurveyedReplica {
    /// The replica's node.
    pub node: NodeId,
    /// The replica's part in the group.
    pub info: GroupInfoV1,
    /// The replica's log.
    pub log: LogInfo,
}

impl SurveyedReplica {
    /// A leader takes a moment to step down once its followers are gone.
    fn leads_a_quorum(&self) -> bool {
        self.info.epoch > 0 && self.log.health.voters_available >= self.info.phase_2 as usize
    }
}

impl GroupSurvey {
    /// The voters that have responded, and whose votes can elect a leader.
    pub fn available(&self) -> Vec<NodeId> {
        let full = self.replicas.iter().filter(|replica| !replica.info.witness);
        let stored = full.map(|replica| replica.info.chosen_slot).max();
        let mut available = Vec::new();
        for SurveyedReplica { node, info, .. } in &self.replicas {
            // A witness's promise counts only for a candidate that has the witness's chosen slots.
            if info.votes && self.voters.contains(node) && Some(info.chosen_slot) <= stored {
                available.push(*node);
            }
        }
        available
    }

    /// Whether the group has enough voters to elect a leader and commit.
    pub fn has_quorum(&self) -> bool {
        self.replicas.iter().any(SurveyedReplica::leads_a_quorum) || self.available().len() >= self.quorum.max(1)
    }
}

impl Client {
    /// Asks each node of a group what it has of the group. This needs the catalog's leader, but not the group's.
    ///
    /// # Errors
    /// If the catalog has no leader in time, there is no such group, or the group is static and was never placed.
    pub fn survey_group(&mut self, group: GroupId) -> Result<GroupSurvey, ClientError> {
        let _call = self.begin_call(self.timeout);
        let query_uid = |client: &mut Self, node, _| {
            client.last_contact = Some(node);
            let request = LogRequest::DropGroup { group, uid: 0, wait_ms: 0 };
            match client.exchange(node, &request, client.probe_timeout())? {
                Response::V1(reply) => Ok(reply),
                response => Ok(ReplyV1::Failed { text: unexpected(node, &response).to_string() }),
            }
        };
        let uid = self.catalog_command(group, query_uid)?.uid;
        let layout = match self.locate(group)? {
            Some(layout) if layout.moving || !layout.is_dropped() => layout,
            _ => return Err(ClientError::Failed(GroupError::UnknownGroup(group).to_string())),
        };
        let mut holders = [layout.nodes.clone(), layout.leaving.clone()].concat();
        if layout.policy.is_none() {
            holders = Vec::from_iter(self.current_layout()?.nodes.iter().map(|known| known.node));
        }
        holders.sort_unstable();
        let voters = if layout.moving || layout.nodes.is_empty() { holders.clone() } else { layout.nodes };
        let quorum = voters.len() / 2 + 1;
        let mut survey =
            GroupSurvey { group, uid, replicas: Vec::new(), silent: Vec::new(), voters, quorum, phase_2: 0 };
        let mut newest = None;
        for node in holders {
            match self.survey_replica(node, group, uid) {
                Ok(None) => {}
                Ok(Some((replica, membership))) => {
                    if !membership.voters.is_empty() && newest < Some(membership.version) {
                        newest = Some(membership.version);
                        survey.quorum = membership.phase_1.max(membership.phase_2);
                        survey.phase_2 = if membership.majority { 0 } else { membership.phase_2 as u16 };
                        survey.voters = membership.voters;
                    }
                    survey.replicas.push(replica);
                }
                Err(ClientError::Connection { .. } | ClientError::Unknown(_)) => survey.silent.push(node),
                Err(error) => return Err(error),
            }
        }
        Ok(survey)
    }

    /// `None` if the node has no replica with this uid.
    fn survey_replica(
        &mut self,
        node: NodeId,
        group: GroupId,
        uid: u128,
    ) -> Result<Option<(SurveyedReplica, Membership)>, ClientError> {
        let timeout = self.probe_timeout();
        let Some(log) = self.log(node, group, timeout)?.filter(|log| log.uid == uid) else { return Ok(None) };
        let Some(info) = self.group_info(node, group, timeout)? else { return Ok(None) };
        Ok(Some((SurveyedReplica { node, info, log }, self.membership_at(node, group)?)))
    }

    /// Drops a group that has lost its quorum, and **all its entries**, also those that an archive has yet to copy. A
    /// node deletes its replica when it learns of the drop. After an interruption, call it again.
    ///
    /// # Errors
    /// If the group has a quorum, according to the survey or to the catalog's leader; or if the catalog has no leader
    /// in time.
    pub fn abandon_group(&mut self, survey: &GroupSurvey) -> Result<(), ClientError> {
        let GroupSurvey { group, uid, quorum, .. } = *survey;
        if survey.has_quorum() {
            return Err(ClientError::Failed(format!("group {group} has its quorum: use `synod group drop`")));
        }
        let mut voters = survey.available();
        voters.extend(survey.silent.iter().filter(|node| survey.voters.contains(node)));
        let request = AdminRequest::Abandon { group, uid, voters, quorum: quorum as u16 };
        let deadline = self.begin_call(self.timeout);
        let catalog = catalog_group(group % self.catalog_count()?);
        deadline.retry(|_| {
            // A deposed leader may not know the group, and would call it gone.
            let leader = self.confirmed_leader(catalog)?;
            match self.admin(leader, catalog, request.clone(), RESPONSE_TIMEOUT) {
                Ok(AdminReply::Done) => Ok(()),
                Ok(AdminReply::Retry { reason }) => {
                    let text = format!("group {group} may not be dropped yet ({reason}): try again");
                    Err(Failure::Transient(ClientError::Failed(text), PAUSE))
                }
                Ok(reply) => Err(unexpected(leader, &reply).into()),
                Err(error @ ClientError::Connection { .. }) => Err(Failure::transient(error)),
                Err(error) if error.kind() == ErrorKind::NeedsUpgrade => Err(ClientError::Failed(format!(
                    "node {leader} leads the catalog, and its release cannot drop a group without a quorum: upgrade \
                     that node ({error})"
                ))
                .into()),
                Err(error) => Err(error.into()),
            }
        })
    }
}

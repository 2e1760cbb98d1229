//! Creates a group exactly once. All attempts carry the same idempotency token, so the catalog's leader can tell the
//! caller's group from one that another client created concurrently.

use std::time::Duration;

use crate::api::groups::{CATALOG_IDS_START, GroupError};
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::{PlacementCommand, Replicas};
use crate::client::error::{failed, unexpected};
use crate::client::retry::{Failure, PAUSE};
use crate::client::{Client, ClientError, ErrorKind, RESPONSE_TIMEOUT, milliseconds};
use crate::protocol::log_requests::{AdminReply, AdminRequest, LogRequest};
use crate::protocol::message::Response;
use crate::protocol::v1::{MadeGroupV1, ReplyV1, Request};
use crate::random::random_u128;

/// The result of creating a group.
pub(in crate::client) struct Created {
    /// The group's uid; `None` if a catalog leader of an older release created the group on specific nodes.
    uid: Option<u128>,
    pub(in crate::client) version: u64,
}

impl Client {
    /// Creates a group with a replica on every node. `phase_2` is its phase 2 quorum; 0 means a majority.
    ///
    /// Retries across leader changes. Of concurrent calls for the same id, at most one succeeds.
    ///
    /// # Errors
    /// If no leader responds in time, or the group is not created: the text says why.
    pub fn create_group(&mut self, group: GroupId, phase_2: u16) -> Result<MadeGroupV1, ClientError> {
        let _call = self.begin_call(self.timeout);
        let created = self.create(group, phase_2, None)?;
        self.describe(group, &created)
    }

    /// Like [`Client::create_group`], on some of the nodes.
    ///
    /// # Errors
    /// As for [`Client::create_group`].
    pub fn create_group_on(
        &mut self,
        group: GroupId,
        phase_2: u16,
        replicas: &Replicas,
    ) -> Result<MadeGroupV1, ClientError> {
        let _call = self.begin_call(self.timeout);
        let created = self.create(group, phase_2, Some(replicas))?;
        self.describe(group, &created)
    }

    /// Like [`Client::set_retention`], but spares a later group with the same id, unless the leader runs an older release.
    ///
    /// # Errors
    /// If no leader responds in time, or the group was dropped.
    pub fn set_retention_of(&mut self, made: MadeGroupV1, keep: Retention) -> Result<(), ClientError> {
        let MadeGroupV1 { group, uid, .. } = made;
        self.begin_call(self.timeout).retry(|_| {
            let request = AdminRequest::Keep { uid, keep };
            let last =
                match self.leader(group).and_then(|(leader, _)| self.admin(leader, group, request, RESPONSE_TIMEOUT)) {
                    Ok(AdminReply::Done) => return Ok(()),
                    Ok(AdminReply::Retry { reason }) => reason,
                    Ok(_) => GroupError::Unknown.to_string(),
                    Err(error) if error.is_older_release() => return Ok(self.set_retention(group, keep)?),
                    Err(error @ ClientError::Connection { .. }) => error.to_string(),
                    Err(error) => return Err(error.into()),
                };
            Err(Failure::no_leader(group, last, PAUSE))
        })
    }

    pub(in crate::client) fn create(
        &mut self,
        group: GroupId,
        phase_2: u16,
        replicas: Option<&Replicas>,
    ) -> Result<Created, ClientError> {
        let token = random_u128() as u64;
        // Whether an earlier attempt may have taken effect, and whether such an attempt had no idempotency token.
        let mut lost = false;
        let mut lost_without_token = false;
        let unknown = || ClientError::Failed(GroupError::Unknown.to_string());
        let transient = |lost, obstacle: String| match lost {
            true => Failure::transient(unknown()),
            false => Failure::no_leader(group, obstacle, PAUSE),
        };
        self.begin_call(self.timeout).retry(|_| {
            let (directory, leader) = match self.catalog_leader(group) {
                Ok(found) => found,
                // Nodes of the first release do not report the number of catalogs.
                Err(error) if error.is_older_release() && !lost && replicas.is_none() => {
                    let made =
                        self.catalog_command(group, |wait_ms| Request::CreateGroup { group, phase_2, wait_ms })?;
                    return Ok(Created { uid: Some(made.uid), version: 0 });
                }
                Err(error @ ClientError::Connection { .. }) => return Err(transient(lost, error.to_string())),
                Err(_) if lost => return Err(unknown().into()),
                Err(error) => return Err(error.into()),
            };
            let left = self.deadline().left();
            let wait_ms = milliseconds(left);
            let limit = left.saturating_add(RESPONSE_TIMEOUT);
            let request = AdminRequest::Create { group, phase_2, replicas: replicas.cloned(), token, wait_ms };
            let mut response = self.admin(leader, directory, request, limit);
            let has_token = !response.as_ref().is_err_and(ClientError::is_older_release);
            if !has_token {
                response = self.create_without_token(leader, group, phase_2, replicas, left);
            }
            match response {
                Ok(AdminReply::Created { uid, version }) => Ok(Created { uid: (uid != 0).then_some(uid), version }),
                Ok(AdminReply::Exists { is_foreign }) => {
                    let text = GroupError::Exists(group).to_string();
                    let is_certain = !lost || (is_foreign && !lost_without_token);
                    Err(failed(text, !is_certain).into())
                }
                Ok(AdminReply::Retry { reason }) => Err(transient(lost, format!("node {leader}: {reason}"))),
                Err(error @ ClientError::Failed(_)) if !error.is_outcome_unknown() => {
                    Err(failed(error, lost && !has_token).into())
                }
                Ok(_) | Err(_) => {
                    lost = true;
                    lost_without_token = lost_without_token || !has_token;
                    Err(Failure::transient(unknown()))
                }
            }
        })
    }

    /// One attempt to create a group at a leader of an older release. The group's uid is 0 if it is not reported.
    fn create_without_token(
        &mut self,
        leader: NodeId,
        group: GroupId,
        phase_2: u16,
        replicas: Option<&Replicas>,
        left: Duration,
    ) -> Result<AdminReply, ClientError> {
        let wait_ms = milliseconds(left);
        let limit = left.saturating_add(RESPONSE_TIMEOUT);
        let reply = match replicas.cloned() {
            None => self.call(leader, &Request::CreateGroup { group, phase_2, wait_ms }, limit)?,
            Some(replicas) => {
                let request =
                    LogRequest::Place { order: PlacementCommand::Create { group, replicas, phase_2 }, wait_ms };
                match self.exchange(leader, &request, limit)? {
                    Response::V1(reply) => reply,
                    response => return Err(unexpected(leader, &response)),
                }
            }
        };
        let is_transient = |text: &str| matches!(ErrorKind::of_text(text), ErrorKind::Superseded | ErrorKind::Busy);
        match reply {
            ReplyV1::Groups { groups } if groups.len() == 1 => {
                Ok(AdminReply::Created { uid: groups[0].uid, version: 0 })
            }
            ReplyV1::Committed { slot, .. } => Ok(AdminReply::Created { uid: 0, version: slot }),
            ReplyV1::Rejected { rejection, .. } => Ok(AdminReply::Retry { reason: format!("{rejection:?}") }),
            ReplyV1::Failed { text } if is_transient(&text) => Ok(AdminReply::Retry { reason: text }),
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(unexpected(leader, &reply)),
        }
    }

    fn describe(&mut self, group: GroupId, created: &Created) -> Result<MadeGroupV1, ClientError> {
        if let Some(uid) = created.uid {
            return Ok(MadeGroupV1 { group, uid, ending: false });
        }
        let (_, leader) = self.catalog_leader(group)?;
        let made = self.dynamic_groups(leader, RESPONSE_TIMEOUT)?.into_iter().find(|made| made.group == group);
        made.ok_or_else(|| ClientError::Failed(format!("group {group} was created, and has been dropped since")))
    }

    /// Whether the catalog's leader lists a dynamic group. Other nodes may not know a new group yet.
    pub(in crate::client) fn exists(&mut self, group: GroupId) -> bool {
        if group <= self.cluster.groups || group >= CATALOG_IDS_START {
            return false;
        }
        let _call = self.begin_call(self.timeout);
        self.last_contact = self.catalog_leader(group).ok().map(|(_, leader)| leader);
        matches!(self.locate(group), Ok(Some(placed)) if !placed.is_dropped())
    }
}

//! Creates a group exactly once. All attempts carry the same idempotency token, so the catalog's leader can tell the
//! caller's group from one that another client created concurrently.

use crate::api::groups::{CATALOG_IDS_START, GroupError, catalog_group};
use crate::api::keep::Retention;
use crate::api::outcome::GroupId;
use crate::api::placement::{GroupLayout, Replicas};
use crate::client::error::failed;
use crate::client::retry::{Failure, PAUSE};
use crate::client::{Client, ClientError, RESPONSE_TIMEOUT, milliseconds};
use crate::protocol::log_requests::{AdminReply, AdminRequest, LogRequest};
use crate::protocol::v1::MadeGroupV1;
use crate::random::random_u128;

/// The result of creating a group.
pub(in crate::client) struct Created {
    uid: u128,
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
        let Created { uid, .. } = self.create(group, phase_2, None)?;
        Ok(MadeGroupV1 { group, uid, ending: false })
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
        let Created { uid, .. } = self.create(group, phase_2, Some(replicas))?;
        Ok(MadeGroupV1 { group, uid, ending: false })
    }

    /// Like [`Client::set_retention`], but spares a later group with the same id.
    ///
    /// # Errors
    /// If no leader responds in time, or the group was dropped.
    pub fn set_retention_of(&mut self, made: MadeGroupV1, keep: Retention) -> Result<(), ClientError> {
        let MadeGroupV1 { group, uid, .. } = made;
        self.begin_call(self.timeout).retry(|_| {
            let request = AdminRequest::Keep { uid, keep: keep.resolve(false) };
            let last =
                match self.leader(group).and_then(|(leader, _)| self.admin(leader, group, request, RESPONSE_TIMEOUT)) {
                    Ok(AdminReply::Done) => return Ok(()),
                    Ok(AdminReply::Retry { reason }) => reason,
                    Ok(_) => GroupError::Unknown.to_string(),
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
        // Whether an earlier attempt may have taken effect.
        let mut lost = false;
        let unknown = || ClientError::Failed(GroupError::Unknown.to_string());
        let transient = |lost, obstacle: String| match lost {
            true => Failure::transient(unknown()),
            false => Failure::no_leader(group, obstacle, PAUSE),
        };
        self.begin_call(self.timeout).retry(|_| {
            let (directory, leader) = match self.catalog_leader(group) {
                Ok(found) => found,
                Err(error @ ClientError::Connection { .. }) => return Err(transient(lost, error.to_string())),
                Err(_) if lost => return Err(unknown().into()),
                Err(error) => return Err(error.into()),
            };
            let left = self.deadline().left();
            let wait_ms = milliseconds(left);
            let limit = left.saturating_add(RESPONSE_TIMEOUT);
            let request = AdminRequest::Create { group, phase_2, replicas: replicas.cloned(), token, wait_ms };
            match self.admin(leader, directory, request, limit) {
                Ok(AdminReply::Created { uid, version }) => Ok(Created { uid, version }),
                Ok(AdminReply::Exists { is_foreign }) => {
                    Err(failed(GroupError::Exists(group), lost && !is_foreign).into())
                }
                Ok(AdminReply::Retry { reason }) => Err(transient(lost, format!("node {leader}: {reason}"))),
                Err(error @ ClientError::Failed(_)) if !error.is_outcome_unknown() => Err(error.into()),
                Ok(_) | Err(_) => {
                    lost = true;
                    Err(Failure::transient(unknown()))
                }
            }
        })
    }

    /// Whether a group is known to be missing from the catalog. Only a confirmed leader can tell: other nodes may not know
    /// a new group yet.
    pub(in crate::client) fn is_unlisted(&mut self, group: GroupId) -> bool {
        if group <= self.cluster.groups || group >= CATALOG_IDS_START {
            return true;
        }
        let _call = self.begin_call(self.timeout);
        let leader = self.catalog_count().and_then(|count| self.confirmed_leader(catalog_group(group % count)));
        let request = LogRequest::Layout { group, from: group, count: 1 };
        let layout = leader.and_then(|leader| self.fetch_layout(leader, &request, self.probe_timeout()));
        layout.is_ok_and(|layout| layout.group(group).is_none_or(GroupLayout::is_dropped))
    }
}

//! Membership changes and node registration.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds, wrap_in_some};
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, RegisterError, RegisterOutcome};
use crate::shard::request::ShardRequest;

/// # Members
impl Handle {
    /// The voters of a group or a catalog ([`catalog_group`](crate::admin::catalog_group)), as far as this node knows;
    /// `None` if the node has no such group or is stopping.
    pub fn membership(&self, group: GroupId) -> Option<Membership> {
        let lost = Err(Rejection::Stopping);
        self.request_or(group, lost, |reply| ShardRequest::Membership { reply: reply.into() }).wait().ok()
    }

    /// Changes the voters of a group or a catalog ([`catalog_group`](crate::admin::catalog_group)) that this node leads,
    /// if its configuration is still at `version`. An added node must catch up first; `timeout` covers both the
    /// catch-up and the change.
    pub fn change_membership(
        &self,
        group: GroupId,
        version: u64,
        change: MembershipChange,
        timeout: Duration,
    ) -> Pending<MembershipOutcome> {
        let wait_ns = nanoseconds(timeout);
        self.request_or_reject(Target::Group(group), MembershipError::Unknown, |reply| ShardRequest::ChangeMembership {
            version,
            change,
            wait_ns,
            reply: reply.into(),
        })
        .or_after(timeout, || Err(MembershipError::Unknown))
    }

    /// Registers a node with this one, and so with the whole cluster: from now on, even after restarts, all nodes
    /// accept and dial it as if their configs listed it. It does not vote until [`Handle::change_membership`] adds it.
    /// The future resolves once this node has persisted the registration, which then spreads to the other nodes as they
    /// connect.
    ///
    /// Registering a node again, on any node, is harmless. To change a node's address, register the new one on a node
    /// that knows the earlier registration ([`Handle::registered_nodes`]), or on all nodes. Otherwise both registrations
    /// may get the same version, and then the greater address wins.
    ///
    /// `witness` must match the node's own config.
    pub fn register_node(&self, member: Member, witness: bool) -> Pending<RegisterOutcome> {
        let request = |reply| ShardRequest::Introduce { member, witness, reply };
        self.request_or_reject(Target::Shard(0), RegisterError::Unknown, request)
    }

    /// The registered nodes known to this node, sorted by id; `None` if it is stopping. A node's entry in the config
    /// takes precedence over its entry in this list.
    pub fn registered_nodes(&self) -> Option<Vec<NodeRegistration>> {
        self.request(Target::Shard(0), None, |reply| ShardRequest::Introductions { reply: wrap_in_some(reply).into() })
            .ok()?
            .wait()
    }
}

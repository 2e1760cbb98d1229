//! Membership changes and node registration.

use std::time::Duration;

use super::pending::{GRACE, pending};
use super::{Handle, Pending, answered, nanoseconds, wrap_in_some};
use crate::api::error::{Error, ErrorKind};
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::client::admin::change_nodes::{NodeChange, NodeProgress};
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, RegisterError, RegisterOutcome};
use crate::node::cpus;
use crate::platform::threads;
use crate::shard::request::ShardRequest;

fn unfinished() -> Error {
    Error::new(ErrorKind::OutcomeUnknown, "the change is not complete: repeat the call").with_effect(true)
}

/// # Members
impl Handle {
    /// Adds, replaces or removes a node. Any node takes the call.
    ///
    /// Create a new node with [`Node::init_joining`](crate::Node::init_joining), and start it. The call registers it,
    /// waits until it has caught up, and then gives it its votes, so `timeout` must cover the transfer of all data. The
    /// groups stay available. A node that leaves is forgotten in the end: stop it then, and delete its data.
    ///
    /// `progress` is called on another thread, whenever there is news. Dropping the future does not end the change.
    ///
    /// # Errors
    /// If a change would cost a group its quorum or the last copy of an entry, a group does not fit, or the time is up.
    /// After any failure, also of this node, repeat the call at any node: it continues. An unfinished change leaves a
    /// leaving node with placed groups [drained](crate::placement::PlacementCommand::Drain).
    #[doc(alias("add_node", "replace_node", "remove_node", "decommission"))]
    pub fn change_nodes(
        &self,
        change: NodeChange,
        timeout: Duration,
        mut progress: impl FnMut(&NodeProgress) + Send + 'static,
    ) -> Pending<Result<(), Error>> {
        let Some(network) = self.calls.network() else { return answered(Err(Rejection::Stopping.into())) };
        let mut client = network.connector().client();
        let (completer, pending) = pending(Err(unfinished()));
        let handle = self.clone();
        let run = move || {
            let is_wanted = || !handle.senders[0].is_closed() && !handle.shard_table.is_forgotten();
            let outcome = client.change_nodes_while(change, timeout, &mut progress, &is_wanted);
            completer.complete(outcome.or_else(|error| handle.has_left(change).then_some(()).ok_or(error)));
        };
        match cpus::as_helper(|| threads::spawn("synod-admin", run)) {
            Ok(_) => pending.or_after(timeout.saturating_add(GRACE / 2), || Err(unfinished())),
            Err(error) => answered(Err(Error::new(ErrorKind::Io, format!("cannot start a thread: {error}")))),
        }
    }

    /// Whether a change has removed this node, which the others then no longer answer. That is the change's last step.
    fn has_left(&self, change: NodeChange) -> bool {
        let (NodeChange::Remove(old) | NodeChange::Replace(old, _)) = change else { return false };
        old == self.node && self.shard_table.is_forgotten()
    }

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
    /// accept and dial it as if their configs listed it. It gets no vote: [`Handle::change_nodes`] does both.
    /// The future resolves once this node has persisted the registration, which then spreads to the other nodes as they
    /// connect.
    ///
    /// Registering a node again, on any node, is harmless. A node that moves tells the others its new address itself.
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

//! Membership changes and node registration.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds, some};
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::config::Member;
use crate::config::introductions::{IntroduceError, IntroduceOutcome, Introduction};
use crate::shard::request::ShardRequest;

impl Handle {
    /// Who votes in a group, or in a directory ([`directory_group`](crate::directory_group)), as this node knows it; `None`
    /// when it has no such group or is stopping.
    pub fn membership(&self, group: GroupId) -> Option<Membership> {
        let lost = Err(Rejection::Stopping);
        self.ask_or(group, lost, |reply| ShardRequest::Membership { reply: reply.into() }).wait().ok()
    }

    /// Changes who votes in a group, or in a directory ([`directory_group`](crate::directory_group)), that this node leads,
    /// provided its voters are still those of `version`. A node that is added must catch up first; `timeout` covers that and
    /// the change together.
    pub fn change_membership(
        &self,
        group: GroupId,
        version: u64,
        change: MembershipChange,
        timeout: Duration,
    ) -> Pending<MembershipOutcome> {
        let wait_ns = nanoseconds(timeout);
        self.ask_told(Target::Group(group), MembershipError::Unknown, |reply| ShardRequest::ChangeMembership {
            version,
            change,
            wait_ns,
            reply: reply.into(),
        })
    }

    /// Introduces a node to this one, and so to the whole cluster: from now on the nodes accept or dial it as if their
    /// configs named it, even after a restart. It has no vote until it is given one: see
    /// [`Handle::change_membership`]. The outcome is reported once this node has stored the introduction durably; the others
    /// learn of it as soon as they are connected to a node that knows it.
    ///
    /// Introducing a node again does no harm, on any node. A new address means that the node has moved there: introduce it at
    /// a node that knows the earlier introduction ([`Handle::introductions`]), or at all nodes. Otherwise both introductions
    /// may get the same version, and then the greater address wins.
    pub fn introduce(&self, member: Member) -> Pending<IntroduceOutcome> {
        self.introduce_as(member, false)
    }

    /// Like [`Handle::introduce`], for a node that is a witness by its own config.
    pub fn introduce_witness(&self, member: Member) -> Pending<IntroduceOutcome> {
        self.introduce_as(member, true)
    }

    fn introduce_as(&self, member: Member, witness: bool) -> Pending<IntroduceOutcome> {
        let request = |reply| ShardRequest::Introduce { member, witness, reply };
        self.ask_told(Target::Shard(0), IntroduceError::Unknown, request)
    }

    /// The nodes that were introduced, by number, as this node knows them; `None` when it is stopping. If the config
    /// names a node as well, it takes precedence over this list.
    pub fn introductions(&self) -> Option<Vec<Introduction>> {
        self.ask(Target::Shard(0), None, |reply| ShardRequest::Introductions { reply: some(reply).into() }).ok()?.wait()
    }
}

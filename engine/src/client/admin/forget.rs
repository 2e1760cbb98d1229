//! Permanently removes a node: checks that nothing depends on it, bans it, checks again, and stores a tombstone.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::groups::catalog_group;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::{Layout, NodeLayout};
use crate::client::error::unexpected;
use crate::client::nodes::membership;
use crate::client::retry::{Deadline, Failure, PAUSE};
use crate::client::{CONNECT_TIMEOUT, Client, ClientError, RESPONSE_TIMEOUT, milliseconds};
use crate::protocol::log_requests::{AdminReply, AdminRequest};
use crate::protocol::texts::OUTCOME_UNKNOWN;
use crate::protocol::v1::{Request, SHARDS};
use crate::random::random_u128;

/// The maximum number of groups listed in an error.
const GROUPS_LISTED_MAX: usize = 8;

/// One attempt to permanently remove ("forget") a node.
struct Forgetting {
    node: NodeId,
    token: u64,
    deadline: Deadline,
    /// The nodes that were asked to ban the node being removed, with their shard counts.
    asked: BTreeMap<NodeId, u64>,
}

impl Client {
    /// Permanently removes a node, running or not, from the cluster. The other nodes stop dialing it, reject it and its
    /// certificate, and no longer report it as missing. Its id cannot be reused. The call is idempotent.
    ///
    /// The node must not vote in any group or catalog, nor be assigned a replica by placement. Returns the nodes that
    /// are down or have not persisted the removal yet; they learn of it from the others.
    ///
    /// # Errors
    /// If the node still has a vote, a replica, or entries that another replica [lacks](Client::accept_loss), or a group
    /// has no leader to confirm that it has none. Nothing has changed then, unless the
    /// [outcome is unknown](ClientError::is_outcome_unknown).
    pub fn forget(&mut self, node: NodeId) -> Result<Vec<NodeId>, ClientError> {
        let call = self.begin_call(self.timeout);
        let deadline = *call;
        let layout = self.current_layout()?;
        let others: Vec<NodeId> = layout.nodes.iter().map(|known| known.node).filter(|other| *other != node).collect();
        let unaware = self.unaware_of(node, &others);
        if unaware.len() < others.len() {
            return Ok(unaware);
        }
        if layout.node(node).is_none() {
            return Err(ClientError::Unknown(format!("node {node}")));
        }
        // Check before banning too, so that the common error needs no ban.
        self.check_unused(node, deadline)?;
        let mut forgetting = Forgetting { node, token: random_u128() as u64, deadline, asked: BTreeMap::new() };
        let outcome = self.ban_and_forget(&mut forgetting, &layout);
        if outcome.as_ref().is_err_and(|error| !error.is_outcome_unknown()) {
            // The bans are lifted even if the call has timed out.
            drop(call);
            let _call = self.begin_call(deadline.left());
            self.lift_bans(&forgetting);
        }
        let stored = outcome?;
        Ok(others.into_iter().filter(|other| !stored.contains(other)).collect())
    }

    /// Lists the [permanently removed](Client::forget) nodes that `node` knows, sorted by id.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn forgotten(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<NodeId>, ClientError> {
        match self.admin(node, SHARDS, AdminRequest::Forgotten, timeout)? {
            AdminReply::Nodes(nodes) => Ok(nodes),
            reply => Err(unexpected(node, &reply)),
        }
    }

    /// The nodes in `others` that do not confirm the permanent removal of `node`.
    fn unaware_of(&mut self, node: NodeId, others: &[NodeId]) -> Vec<NodeId> {
        let is_unaware =
            |other: &NodeId| !self.forgotten(*other, self.probe_timeout()).is_ok_and(|nodes| nodes.contains(&node));
        others.iter().copied().filter(is_unaware).collect()
    }

    /// Returns the nodes that have stored the removed node's tombstone.
    fn ban_and_forget(&mut self, forgetting: &mut Forgetting, layout: &Layout) -> Result<Vec<NodeId>, ClientError> {
        let Forgetting { node, token, deadline, .. } = *forgetting;
        for NodeLayout { node: other, .. } in layout.nodes.iter().filter(|known| known.node != node) {
            self.ban_at(*other, forgetting)?;
        }
        self.check_unused(node, deadline)?;
        let mut stored = Vec::new();
        let mut is_sent = false;
        let mut refusal = None;
        for other in forgetting.asked.keys().copied() {
            let outcome = Deadline::after(RESPONSE_TIMEOUT).retry(|_| {
                match self.admin(other, SHARDS, AdminRequest::Forget { node, token }, RESPONSE_TIMEOUT)? {
                    AdminReply::Done => Ok(()),
                    reply => {
                        is_sent = true;
                        Err(Failure::Transient(unexpected(other, &reply), PAUSE / 10))
                    }
                }
            });
            match outcome {
                Ok(()) => stored.push(other),
                // The first node's ban expires first; after that, the other bans guarantee nothing.
                Err(error @ ClientError::Failed(_)) if !is_sent && stored.is_empty() => return Err(error),
                Err(_) => {
                    is_sent = true;
                    refusal = Some(other);
                }
            }
        }
        match refusal {
            _ if !stored.is_empty() => Ok(stored),
            Some(other) => Err(ClientError::Failed(format!(
                "the removal of node {node} {OUTCOME_UNKNOWN}: see the log of node {other}, and try again"
            ))),
            None => Err(ClientError::Failed(format!("no node other than node {node} responds"))),
        }
    }

    /// Tells all shards of `other`, unless it is down, to give the node being removed no vote or replica.
    fn ban_at(&mut self, other: NodeId, forgetting: &mut Forgetting) -> Result<(), ClientError> {
        let Forgetting { node, token, deadline, .. } = *forgetting;
        let hold_ms = milliseconds(self.timeout.saturating_add(RESPONSE_TIMEOUT));
        deadline.retry(|_| {
            let obstacle = self.shards(other, self.probe_timeout()).and_then(|shards| {
                forgetting.asked.insert(other, shards);
                for shard in 0..shards {
                    let request = AdminRequest::Fence { node, token, hold_ms };
                    if let AdminReply::Retry { reason } =
                        self.admin(other, SHARDS + shard, request, RESPONSE_TIMEOUT)?
                    {
                        return Ok(Some(reason));
                    }
                }
                Ok(None)
            });
            let obstacle = match obstacle {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => reason,
                // A node that only this client cannot reach could still be a leader.
                Err(error @ ClientError::Connection { .. }) if self.is_connected(other)? => error.to_string(),
                Err(ClientError::Connection { .. }) => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            Err(Failure::transient(ClientError::Failed(format!("node {node} is not forgotten: {obstacle}"))))
        })
    }

    /// Whether the leader of catalog 0 can reach a node.
    fn is_connected(&mut self, node: NodeId) -> Result<bool, ClientError> {
        let (leader, _) = self.leader(catalog_group(0))?;
        Ok(self.nodes_known_to(leader, 0)?.node(node).is_some_and(|known| known.up))
    }

    /// Best effort: a ban that is not lifted expires.
    fn lift_bans(&mut self, Forgetting { node, token, asked, .. }: &Forgetting) {
        for (other, shards) in asked {
            for shard in 0..*shards {
                let lift = AdminRequest::Fence { node: *node, token: *token, hold_ms: 0 };
                if self.admin(*other, SHARDS + shard, lift, CONNECT_TIMEOUT).is_err() {
                    break;
                }
            }
        }
    }

    /// Fails if a node has a vote, or is assigned a replica by placement.
    fn check_unused(&mut self, node: NodeId, deadline: Deadline) -> Result<(), ClientError> {
        let uses = deadline.retry(|_| match self.uses_of(node) {
            // A leader changed, or a group is being created or dropped.
            Err(error @ (ClientError::Connection { .. } | ClientError::Unknown(_))) => Err(Failure::transient(error)),
            uses => Ok(uses?),
        });
        Err(ClientError::Failed(match uses {
            Ok(uses) if uses.is_empty() => return Ok(()),
            Ok(uses) => format!("node {node} cannot be forgotten: {}", uses.join("; ")),
            Err(error) => format!("node {node} is not forgotten, since it may still vote: {error}"),
        }))
    }

    /// Describes each vote or replica that a node still has, with the command that removes it.
    fn uses_of(&mut self, node: NodeId) -> Result<Vec<String>, ClientError> {
        let mut directories = Vec::new();
        // Check the catalogs before listing the groups: a new group inherits its catalog's voters.
        for number in 0..self.catalog_count()? {
            if self.membership(catalog_group(number))?.voters.contains(&node) {
                directories.push(number);
            }
        }
        let layout = self.current_layout()?;
        let leaders = self.leaders_among(&layout);
        let mut votes = Vec::new();
        let mut replicas = Vec::new();
        for listed in &layout.groups {
            if listed.policy.is_some() {
                if listed.is_on(node) {
                    replicas.push(listed.group);
                }
                continue;
            }
            let voters = match leaders.get(&listed.group) {
                Some(&(_, leader)) => {
                    let reply = self.call(leader, &Request::Membership { group: listed.group }, RESPONSE_TIMEOUT)?;
                    membership(leader, reply).or_else(|_| self.membership(listed.group))?.voters
                }
                None => self.membership(listed.group)?.voters,
            };
            if voters.contains(&node) {
                votes.push(listed.group);
            }
        }
        let uses = [
            ("votes in", ["group", "groups"], votes, format!("synod member remove --group G --node {node}")),
            (
                "votes in",
                ["directory", "directories"],
                directories,
                format!("synod member remove --directory D --node {node}"),
            ),
            ("has a replica of", ["group", "groups"], replicas, format!("synod balance --drain {node}")),
        ];
        let uses = uses.into_iter().filter(|(_, _, numbers, _)| !numbers.is_empty());
        Ok(uses
            .map(|(verb, noun, numbers, remedy)| format!("it {verb} {} (`{remedy}`)", list_with_noun(noun, &numbers)))
            .collect())
    }

    /// Each group's newest epoch and its leader, collected per node: a leader search per group would be too slow.
    fn leaders_among(&mut self, layout: &Layout) -> BTreeMap<GroupId, (u64, NodeId)> {
        let mut leaders = BTreeMap::new();
        for node in layout.nodes.iter().filter(|known| known.up).map(|known| known.node) {
            let groups = self.info(node, CONNECT_TIMEOUT).map(|info| info.groups).unwrap_or_default();
            for info in groups.into_iter().filter(|info| info.leader == node && info.epoch > 0) {
                let newest = leaders.entry(info.group).or_default();
                *newest = (info.epoch, node).max(*newest);
            }
        }
        leaders
    }
}

fn list_with_noun([one, many]: [&str; 2], numbers: &[u64]) -> String {
    let (first, more) = numbers.split_at(numbers.len().min(GROUPS_LISTED_MAX));
    let first: Vec<String> = first.iter().map(u64::to_string).collect();
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    format!("{} {}{more}", if numbers.len() == 1 { one } else { many }, first.join(", "))
}

//! Drops a group that has lost its quorum: see `docs/internals/placement.md`.
//!
//! The catalog's leader proposes the two commands of any drop, but does not wait for the group's final slot between
//! them. So the replicas, also those of the last release, see what a node sees that was down during a drop.
//!
//! Invariant: neither command is proposed while this leader can reach a quorum of the group's voters.

use synod_core::Slot;

use crate::api::groups::catalog_number;
use crate::api::outcome::{GroupId, NodeId, Rejection};
use crate::protocol::log_requests::{AdminReply, AdminResult, retry};
use crate::shard::Shard;
use crate::shard::catalog::placement::layout::node_layouts;
use crate::state::catalog::CatalogCommand;
use crate::state::placements::{Command, Stage};

impl Shard {
    /// Proposes the next command that abandons a group. The client asks again until the group is gone.
    pub(super) fn abandon_group(
        &mut self,
        target: GroupId,
        id: GroupId,
        uid: u128,
        voters: &[NodeId],
        quorum: usize,
    ) -> AdminResult {
        let number = self.cx.shard_map.catalog(id);
        let Some((idx, catalog)) = self.groups.catalog_of(id) else { return Ok(retry(Rejection::UnknownGroup)) };
        if catalog_number(target) != Some(number) {
            return Err(format!("group {id} belongs to directory {number}"));
        }
        let replica = &self.groups[idx].replica;
        if replica.epoch().is_none() || self.groups[idx].apply.slot < replica.log().chosen() {
            return Ok(retry(Rejection::NotLeader { leader: self.groups[idx].leader_node() }));
        }
        let made = match catalog.find(id) {
            Some((made, _)) => made,
            None if id <= self.cx.shard_map.groups => Slot::ZERO,
            None => return Ok(AdminReply::Done),
        };
        let is_dropping = catalog.is_dropping(id);
        let assignment = catalog.assignment(id);
        let has_ended = is_dropping && assignment.is_some_and(|assignment| assignment.stage == Stage::Settled);
        if has_ended || self.cx.config.uid_of_group(id, made) != uid {
            return Ok(AdminReply::Done);
        }
        // The client may be cut off from voters that are up, or those may have returned since it asked them.
        let nodes = node_layouts(idx, &self.cx, &self.groups, &self.peers, &self.storage);
        let up = nodes.iter().filter(|layout| layout.up && voters.contains(&layout.node)).count();
        if up >= quorum {
            return Err(format!(
                "the catalog's leader reaches {up} voters of group {id}, which are a quorum: use `synod group drop`"
            ));
        }
        let proposed = if made == Slot::ZERO {
            let assignment = assignment.ok_or_else(|| format!("group {id} is static, and was never placed"))?;
            let version = assignment.version;
            let command = if is_dropping {
                Command::Settle { id, version }
            } else {
                Command::Set { id, version, policy: assignment.policy, nodes: Vec::new() }
            };
            self.propose_command(idx, &command, drop)
        } else {
            let command =
                if is_dropping { CatalogCommand::FinishDrop { made } } else { CatalogCommand::BeginDrop { made } };
            self.propose_catalog_command(idx, command, drop)
        };
        Ok(match proposed {
            Ok(()) => retry("the drop is not committed yet"),
            Err(rejection) => retry(rejection),
        })
    }
}

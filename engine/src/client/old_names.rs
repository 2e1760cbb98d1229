//! The names that released programs use. They are hidden and not deprecated, so that those programs get no warnings.

use std::time::Duration;

use super::{Client, ClientError};
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::PlacementCommand;
use crate::config::Member;
use crate::config::introductions::NodeRegistration;
use crate::protocol::log_requests::Cursor;
use crate::protocol::v1::MadeGroupV1;

#[doc(hidden)]
impl Client {
    pub fn transfer(&mut self, group: GroupId, to: NodeId, timeout: Duration) -> Result<(), ClientError> {
        self.transfer_leadership(group, to, timeout)
    }

    pub fn introduce(
        &mut self,
        node: NodeId,
        member: Member,
        witness: bool,
        timeout: Duration,
    ) -> Result<NodeRegistration, ClientError> {
        self.register_node(node, member, witness, timeout)
    }

    pub fn introductions(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<NodeRegistration>, ClientError> {
        self.registered_nodes(node, timeout)
    }

    pub fn keep_log(&mut self, group: GroupId, keep: Retention) -> Result<(), ClientError> {
        self.set_retention(group, keep)
    }

    pub fn readers(
        &mut self,
        node: NodeId,
        group: Option<GroupId>,
        timeout: Duration,
    ) -> Result<Vec<Cursor>, ClientError> {
        self.cursors(node, group, timeout)
    }

    pub fn place_reader(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        index: u64,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.set_cursor(node, group, name, index, timeout)
    }

    pub fn drop_reader(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.drop_cursor(node, group, name, timeout)
    }

    pub fn place_group(&mut self, group: GroupId, shard: u32) -> Result<MadeGroupV1, ClientError> {
        self.migrate_group(group, shard)
    }

    pub fn place(&mut self, order: &PlacementCommand) -> Result<u64, ClientError> {
        self.place_replicas(order)
    }

    pub fn made_groups(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<MadeGroupV1>, ClientError> {
        self.dynamic_groups(node, timeout)
    }

    pub fn keep_log_of(&mut self, made: MadeGroupV1, keep: Retention) -> Result<(), ClientError> {
        self.set_retention_of(made, keep)
    }
}

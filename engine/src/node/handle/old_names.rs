//! The names that released programs use. They are hidden and not deprecated, so that those programs get no warnings.

use std::time::Duration;

use super::retention::Failure;
use super::{Handle, Pending};
use crate::api::error::Error;
use crate::api::groups::{DynamicGroup, GroupOutcome};
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId, Outcome, Rejection, TransferError};
use crate::api::placement::{PlacementCommand, PlacementOutcome};
use crate::api::reads::ReadError;
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, RegisterOutcome};
use crate::protocol::log_requests::Cursor;

impl Failure for String {
    fn of(error: Error) -> Self {
        error.to_string()
    }
}

#[doc(hidden)]
impl Handle {
    pub fn transfer(&self, group: GroupId, to: NodeId, timeout: Duration) -> Pending<Result<(), TransferError>> {
        self.transfer_leadership(group, to, timeout)
    }

    pub fn resign(&self, group: GroupId) -> Pending<bool> {
        self.step_down(group)
    }

    pub fn introduce(&self, member: Member) -> Pending<RegisterOutcome> {
        self.register_node(member)
    }

    pub fn introduce_witness(&self, member: Member) -> Pending<RegisterOutcome> {
        self.register_witness(member)
    }

    pub fn introductions(&self) -> Option<Vec<NodeRegistration>> {
        self.registered_nodes()
    }

    pub fn keep_log(&self, group: GroupId, keep: Retention) -> Pending<Outcome> {
        self.set_retention(group, keep)
    }

    pub fn readers(&self, group: GroupId) -> Result<Vec<Cursor>, ReadError> {
        self.cursors(group)
    }

    pub fn place_reader(&self, group: GroupId, name: &str, index: u64) -> Pending<Result<(), String>> {
        self.queue_cursor_update(group, name, Some(index))
    }

    pub fn drop_reader(&self, group: GroupId, name: &str) -> Pending<Result<(), String>> {
        self.queue_cursor_update(group, name, None)
    }

    pub fn place_group(&self, group: GroupId, shard: usize, timeout: Duration) -> Pending<GroupOutcome> {
        self.migrate_group(group, shard, timeout)
    }

    pub fn place(&self, order: PlacementCommand, timeout: Duration) -> Pending<PlacementOutcome> {
        self.place_replicas(order, timeout)
    }

    pub fn made_groups(&self) -> Result<Vec<DynamicGroup>, Rejection> {
        self.dynamic_groups()
    }

    pub fn checkpoint(&self, group: GroupId) -> Pending<Result<u64, String>> {
        self.request_checkpoint(group)
    }

    pub fn pin(&self, group: GroupId, name: &str, index: u64, age: Duration) -> Result<(), String> {
        self.pin_log(group, name, index, age).map_err(String::of)
    }

    pub fn unpin(&self, group: GroupId, name: &str) -> Result<(), String> {
        self.unpin_log(group, name).map_err(String::of)
    }

    pub fn trim(&self, group: GroupId, before: u64, timeout: Duration) -> Pending<Result<u64, String>> {
        self.request_trim(group, before, timeout)
    }

    pub fn pause_trimming(&self, group: GroupId, paused: bool) -> Result<(), String> {
        self.set_trimming_paused(group, paused).map_err(String::of)
    }
}

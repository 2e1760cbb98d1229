//! One node's view of a group, for the embedding program.

use std::ops::Deref;

use super::v1::GroupInfoV1;
use crate::monitoring::FollowerMetrics;

/// A node's view of a group or a catalog: the fields below, and all that a client gets.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The leader's epoch, which is Raft's term: it grows with each election. 0 while this node knows no leader.
    pub term: u64,
    /// The progress of the other voters, if this node leads.
    pub followers: Vec<FollowerMetrics>,
    replica: GroupInfoV1,
}

impl GroupInfo {
    pub(crate) fn new(replica: GroupInfoV1, term: u64, followers: Vec<FollowerMetrics>) -> Self {
        Self { term, followers, replica }
    }
}

impl Deref for GroupInfo {
    type Target = GroupInfoV1;

    fn deref(&self) -> &GroupInfoV1 {
        &self.replica
    }
}

//! A node's view of its groups.

use std::mem::MaybeUninit;

use synod::Node;
use synod::monitoring::{FollowerMetrics, GroupMetrics, GroupState, ShardMetrics};

use self::synod_group_state::*;
use crate::boundary::{create, required};
use crate::error::synod_code::SYNOD_ERROR_UNAVAILABLE;
use crate::error::synod_error;
use crate::handle::synod_handle;
use crate::result::{Value, pointer_or_null, synod_result};

/// A node's state in a group.
#[repr(C)]
pub enum synod_group_state {
    /// The node knows no leader, or cannot reach it.
    SYNOD_GROUP_NO_LEADER = 0,
    /// The node leads the group.
    SYNOD_GROUP_LEADER = 1,
    /// The node votes, and another one leads.
    SYNOD_GROUP_FOLLOWER = 2,
    /// The node receives entries, but does not vote.
    SYNOD_GROUP_LEARNER = 3,
    /// The node fetches or replays entries, or has yet to regain its vote.
    SYNOD_GROUP_CATCHING_UP = 4,
}

/// A leader's view of another voter.
#[repr(C)]
pub struct synod_follower_status {
    node: u64,
    /// How many of the committed entries in the leader's log the voter has yet to confirm as committed and durable.
    lag: u64,
    /// Whether the voter responds to heartbeats.
    is_reachable: bool,
}

/// A node's view of a group.
#[repr(C)]
pub struct synod_group_status {
    group: u64,
    /// A synod_group_state.
    state: u32,
    /// 0 if no leader is known.
    leader: u64,
    /// The first index that can be read.
    first_index: u64,
    /// The last committed entry in this node's log, and the last that its state machine has applied.
    commit_index: u64,
    applied_index: u64,
    /// The group's share of the WAL.
    log_bytes: u64,
    /// The other voters, if this node leads.
    followers: *const *const synod_follower_status,
    follower_count: usize,
    /// The leader's epoch, which is Raft's term; 0 if no leader is known.
    term: u64,
}

/// An array of pointers, so that later releases can add fields to the items.
struct List<T> {
    pointers: Vec<*const T>,
    _items: Vec<T>,
}

impl<T> List<T> {
    fn new(items: Vec<T>) -> Self {
        Self { pointers: items.iter().map(std::ptr::from_ref).collect(), _items: items }
    }
}

/// The statuses of groups, with the memory that they point to.
pub(crate) struct Groups {
    groups: List<synod_group_status>,
    _followers: Vec<List<synod_follower_status>>,
}

// SAFETY: all pointers lead to heap memory that the value owns and never changes.
unsafe impl Send for Groups {}

impl Groups {
    fn new(shards: &[ShardMetrics]) -> Self {
        let all = shards.iter().flat_map(|shard| shard.groups.iter().map(move |group| describe(shard, group)));
        let (mut groups, followers): (Vec<_>, _) = all.unzip();
        groups.sort_unstable_by_key(|status| status.group);
        // Two shards may report a group that migrates between them.
        groups.dedup_by_key(|status| status.group);
        Self { groups: List::new(groups), _followers: followers }
    }

    pub(crate) fn pointers(&self) -> &[*const synod_group_status] {
        &self.groups.pointers
    }
}

fn describe(shard: &ShardMetrics, metrics: &GroupMetrics) -> (synod_group_status, List<synod_follower_status>) {
    let GroupMetrics { group, state, leader, first_index, next_index, applied_index, log_bytes, .. } = *metrics;
    let follower = |&FollowerMetrics { node, lag, is_reachable, .. }| synod_follower_status { node, lag, is_reachable };
    let list = List::new(shard.followers.get(&group).into_iter().flatten().map(follower).collect());
    let followers = pointer_or_null(&list.pointers);
    let follower_count = list.pointers.len();
    let state = match state {
        GroupState::Leader => SYNOD_GROUP_LEADER,
        GroupState::Follower => SYNOD_GROUP_FOLLOWER,
        GroupState::Learner => SYNOD_GROUP_LEARNER,
        GroupState::CatchingUp => SYNOD_GROUP_CATCHING_UP,
        _ => SYNOD_GROUP_NO_LEADER,
    };
    let status = synod_group_status {
        group,
        state: state as u32,
        leader: leader.unwrap_or(0),
        first_index,
        commit_index: next_index.saturating_sub(1),
        applied_index,
        log_bytes,
        followers,
        follower_count,
        term: metrics.term,
    };
    (status, list)
}

/// Sets `groups` to those with a replica on this node, sorted by id. It asks no other node, and blocks for up to half a
/// second. Not for clients.
#[unsafe(no_mangle)]
pub extern "C" fn synod_status(
    handle: Option<&synod_handle>,
    out: Option<&mut MaybeUninit<*mut synod_result>>,
) -> *mut synod_error {
    create(out, || {
        let metrics = required(handle, "handle")?.inspect(Node::group_metrics)?;
        if let Some(shard) = metrics.stuck_shards.first() {
            let text = format!("shard {shard} does not respond: a state machine or the disk may be blocking it");
            return Err(synod_error::new(SYNOD_ERROR_UNAVAILABLE, text));
        }
        Ok(Value::Groups(Groups::new(&metrics.shards).into()).into_raw())
    })
}

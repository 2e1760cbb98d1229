//! Admin commands to real nodes: sent to the catalog's leader, and retried until there is one. If that leader changes
//! meanwhile, a command's outcome is unknown.

use std::time::{Duration, Instant};

use synod::admin::{DynamicGroup, GroupOutcome};
use synod::error::GroupError;
use synod::{GroupId, Handle, Pending};

use crate::PATIENCE;

/// Sends an admin command to whichever of these nodes leads the catalog.
///
/// # Panics
/// If no node leads the catalog in time.
pub fn order(nodes: &[Handle], ask: impl Fn(&Handle) -> Pending<GroupOutcome>) -> GroupOutcome {
    let end = Instant::now() + PATIENCE;
    loop {
        for node in nodes {
            match ask(node).wait() {
                Err(GroupError::Rejected(_) | GroupError::Superseded) => {}
                outcome => return outcome,
            }
        }
        assert!(Instant::now() < end, "nobody leads the directory");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Creates a group, retrying if the outcome is unknown.
///
/// # Errors
/// If the catalog rejects the command.
pub fn create(nodes: &[Handle], group: GroupId) -> GroupOutcome {
    let mut lost = false;
    loop {
        match order(nodes, |handle| handle.create_group(group, PATIENCE)) {
            Err(GroupError::Unknown) => lost = true,
            Err(GroupError::Exists(_)) if lost => {
                let known = nodes.iter().flat_map(|node| node.dynamic_groups().expect("it runs"));
                let made = known.filter(|made| made.group == group);
                return Ok(made.max_by_key(|made| made.uid).expect("a node has said so"));
            }
            outcome => return outcome,
        }
    }
}

/// Drops a group, retrying if the outcome is unknown.
///
/// # Errors
/// If the catalog rejects the command.
pub fn drop_group(nodes: &[Handle], group: GroupId) -> Result<(), GroupError> {
    let mut lost = false;
    loop {
        match order(nodes, |handle| handle.drop_group(group, PATIENCE)) {
            Err(GroupError::Unknown) => lost = true,
            Err(GroupError::UnknownGroup(_)) if lost => return Ok(()),
            outcome => return outcome.map(|made| assert!(made.group == group && made.ending)),
        }
    }
}

/// Migrates a group to a shard.
///
/// # Errors
/// If the catalog rejects the command.
pub fn place(nodes: &[Handle], group: GroupId, shard: usize) -> Result<DynamicGroup, GroupError> {
    loop {
        match order(nodes, |handle| handle.migrate_group(group, shard, PATIENCE)) {
            Err(GroupError::Unknown | GroupError::Busy) => {}
            outcome => return outcome,
        }
    }
}

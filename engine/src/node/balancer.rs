//! The background replica balancer, enabled by `balance_seconds`.
//!
//! Nodes with the same layout compute the same plan, and each starts the replica moves of the catalogs that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::handle::Handle;
use super::{Node, spawn};
use crate::api::groups::catalog_group;
use crate::api::outcome::Rejection;
use crate::api::placement::{PlacementCommand, PlacementError, plan};

/// The most concurrent replica moves.
const MOVES_MAX: usize = 4;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    pub(super) fn start_balancer(&mut self) {
        let shared = Arc::clone(&self.shared);
        let handle = self.handle();
        let pause = Duration::from_secs(shared.config.balance_seconds);
        if pause.is_zero() {
            return;
        }
        self.threads.push(spawn("synod-balancer", move || {
            while !shared.stopping.load(Ordering::Relaxed) {
                std::thread::park_timeout(pause);
                if let Err(error) = balance(&handle, shared.config.first_shards() as u64) {
                    tracing::debug!(%error, "skipping this balancing round");
                }
            }
        }));
    }
}

fn balance(handle: &Handle, directories: u64) -> Result<(), Rejection> {
    let leads = |number| handle.info(catalog_group(number)).is_some_and(|info| info.epoch > 0);
    let led: Vec<bool> = (0..directories).map(leads).collect();
    if !led.contains(&true) {
        return Ok(());
    }
    let mut layout = handle.layout()?;
    // Skip groups that an operator has never placed on specific nodes.
    layout.groups.retain(|group| group.policy.is_some());
    // A move that is blocked on a down node does not count against the limit.
    let is_up = |node: &_| layout.node(*node).is_some_and(|node| node.up);
    let moving = layout.groups.iter().filter(|group| group.moving && group.nodes.iter().all(is_up)).count();
    let moves = plan(&layout, &BTreeMap::new(), None).moves.into_iter();
    for step in moves.filter(|step| led[(step.group % directories) as usize]).take(MOVES_MAX.saturating_sub(moving)) {
        match handle.place_replicas(PlacementCommand::Move(step.clone()), COMMAND_TIMEOUT).wait() {
            Ok(_) => tracing::info!(group = step.group, nodes = ?step.nodes, "the balancer moves a group"),
            Err(PlacementError::Rejected(rejection)) => return Err(rejection),
            Err(error) => tracing::warn!(group = step.group, %error, "the balancer cannot move a group"),
        }
    }
    Ok(())
}

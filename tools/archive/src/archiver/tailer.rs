//! Copies the entries of busy groups between two rounds.
//!
//! A busy node caches its entries for less time than a round's uploads may take. The next round takes over the copier.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{Either, join_all, select};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval_at};

use super::Key;
use super::copy::{COPIES_IN_FLIGHT, Copier};
use crate::error::Result;

/// The time between two copies of a group.
const INTERVAL: Duration = Duration::from_millis(100);
/// Bounds a group's records while no round takes them.
const COPIES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Tailer {
    groups: BTreeSet<Key>,
    task: JoinSet<Copier>,
    /// Dropping this ends the task after the copies in flight.
    running: watch::Sender<()>,
}

impl Tailer {
    /// Follows the groups that the copier [continues](Copier::continuing).
    pub(super) fn start(copier: Copier) -> Self {
        let mut this = Self { groups: copier.groups(), ..Self::default() };
        let groups = this.groups.clone();
        let stopped = this.running.subscribe();
        // All reads at once would delay the nodes' commits.
        if let Some(spacing) = INTERVAL.checked_div(groups.len() as u32) {
            this.task.spawn(async move {
                let permits = Semaphore::new(COPIES_IN_FLIGHT);
                join_all(
                    (1..)
                        .zip(groups)
                        .map(|(number, key)| follow(key, number * spacing, &copier, &permits, stopped.clone())),
                )
                .await;
                copier
            });
        }
        this
    }

    pub(super) fn groups(&self) -> &BTreeSet<Key> {
        &self.groups
    }

    pub(super) async fn stop(mut self) -> Result<Option<Copier>> {
        drop(self.running);
        Ok(self.task.join_next().await.transpose()?)
    }
}

/// After a failure or a large entry, the group is left to the next round.
async fn follow(key: Key, delay: Duration, copier: &Copier, permits: &Semaphore, mut stopped: watch::Receiver<()>) {
    let source = copier.source(key);
    let mut ticks = interval_at((Instant::now() + delay).into(), INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for _ in 0..COPIES_MAX {
        let due = async {
            ticks.tick().await;
            (Instant::now(), source.state(u64::MAX).await, permits.acquire().await)
        };
        let Either::Right(((asked, state, _permit), _)) = select(pin!(stopped.changed()), pin!(due)).await else {
            break;
        };
        let Ok(state) = state else { break };
        if state.has_large_entries || copier.copy_cached(key, 0..state.bounds.next_index, asked).await.is_err() {
            break;
        }
    }
}

//! The thread that watches the shard threads and the host's clock.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::mailbox::Mail;
use super::{Node, spawn};
use crate::clock::{PauseDetector, time_text};

/// How often the watchdog checks the shard threads and the host's clock.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    /// Starts the watchdog, which wakes stuck shard threads and detects jumps of the host's clock.
    pub(super) fn start_watchdog(&mut self) {
        let shared = Arc::clone(&self.shared);
        let senders = self.senders.clone();
        self.threads.push(spawn("synod-watch", move || {
            let mut turns = vec![0; senders.len()];
            let mut pauses = PauseDetector::new();
            while !shared.ended.load(Ordering::Relaxed) {
                std::thread::park_timeout(WATCHDOG_INTERVAL);
                if let Some(time) = pauses.check() {
                    for sender in &senders {
                        let _ = sender.send(Mail::Run(Box::new(|local| local.shard.on_host_paused())));
                    }
                    tracing::warn!(
                        "the wall clock jumped ahead by {}: if this host was paused along with its clock, reads \
                         at nodes with `quorum_reads = false` may have been stale",
                        time_text(time)
                    );
                }
                for (sender, turn) in senders.iter().zip(&mut turns) {
                    *turn = sender.rescue(*turn);
                }
            }
        }));
    }
}

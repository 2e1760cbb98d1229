//! Pins a group's log against trimming during an export.
//!
//! The pin is a short lease on each node, so it expires if the export is killed. One thread per node renews it, because
//! the export may block on its output, and a hung node must not delay renewals on the others.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use synod::client::Connector;
use synod::{GroupId, NodeId};

const LEASE: Duration = Duration::from_secs(15);
const RENEW_EVERY: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps a group's log from being trimmed, until dropped.
pub(crate) struct LogPin {
    shared: Arc<Shared>,
    /// Dropping a sender stops its thread.
    threads: Vec<(Sender<()>, JoinHandle<()>)>,
}

struct Shared {
    /// The first log index that the export still needs.
    next: AtomicU64,
    /// The last error from pinning the log on each node.
    failures: Mutex<BTreeMap<NodeId, String>>,
}

impl LogPin {
    /// Pins the log from `index`, or from its start if that is later. Also returns the first index on each node that
    /// granted the pin.
    pub(crate) fn begin(
        cluster: &Connector,
        group: GroupId,
        nodes: &[NodeId],
        index: u64,
    ) -> (Self, BTreeMap<NodeId, u64>) {
        let shared = Arc::new(Shared { next: index.into(), failures: Mutex::default() });
        let id = RandomState::new().hash_one(std::process::id());
        let (began, beginnings) = channel();
        let start = |&node: &NodeId| {
            let (stop, stopped) = channel();
            let (mut client, shared, mut began) = (cluster.client(), Arc::clone(&shared), Some(began.clone()));
            let thread = std::thread::spawn(move || {
                loop {
                    let held = client.hold_log(node, group, id, shared.next.load(Ordering::Relaxed), LEASE, TIMEOUT);
                    if let Some((began, log)) = began.take().zip(held.as_ref().ok()) {
                        let _ = began.send((node, log.first_index));
                    }
                    if let Err(error) = &held {
                        shared.failures.lock().expect("no holder panics").insert(node, error.to_string());
                    }
                    if stopped.recv_timeout(RENEW_EVERY) != Err(RecvTimeoutError::Timeout) {
                        // If releasing the pin fails, its lease expires anyway.
                        let _ = held.and_then(|_| client.hold_log(node, group, id, 0, Duration::ZERO, TIMEOUT));
                        return;
                    }
                }
            });
            (stop, thread)
        };
        let threads = nodes.iter().map(start).collect();
        drop(began);
        (Self { shared, threads }, beginnings.iter().collect())
    }

    /// Entries before `index` may be trimmed.
    pub(crate) fn advance(&self, index: u64) {
        self.shared.next.store(index, Ordering::Relaxed);
    }

    /// Why the log was trimmed despite the pin.
    pub(crate) fn why_lost(&self) -> String {
        let failures = self.shared.failures.lock().expect("no holder panics");
        // A node can drop the pin and trim between two renewals, without any renewal failing.
        if failures.is_empty() {
            return "the export was paused, or a WAL or disk was nearly full: try again, or raise `wal_mib_max`".into();
        }
        format!("the export could not pin the log: {}", failures.values().cloned().collect::<Vec<_>>().join("; "))
    }
}

impl Drop for LogPin {
    fn drop(&mut self) {
        let (stops, threads): (Vec<_>, Vec<_>) = std::mem::take(&mut self.threads).into_iter().unzip();
        drop(stops);
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}

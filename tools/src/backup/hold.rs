//! Keeps a group's log from being trimmed while it is exported.
//!
//! Each node grants a short lease, so the hold of a killed export ends by itself. One thread per node renews it: the export
//! may be blocked on its output, and a node that hangs must not cost the lease on another.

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

/// Holds the log until it is dropped.
pub(crate) struct Hold {
    shared: Arc<Shared>,
    /// Dropping the sender ends the thread.
    threads: Vec<(Sender<()>, JoinHandle<()>)>,
}

struct Shared {
    /// The first index that is still needed.
    next: AtomicU64,
    /// The last failure on each node.
    failures: Mutex<BTreeMap<NodeId, String>>,
}

impl Hold {
    /// Holds the log from `index` on, or from its beginning. Also returns where it begins on the nodes that have agreed.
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
                        // If this fails, the lease runs out.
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

    /// Why the log was trimmed in spite of the hold.
    pub(crate) fn why_lost(&self) -> String {
        let failures = self.shared.failures.lock().expect("no holder panics");
        // A node can give a hold up and trim between two renewals, so that none is refused.
        if failures.is_empty() {
            return "the export was paused, or a log or disk was nearly full: try again, or raise `wal_mib_max`".into();
        }
        format!("the export could not hold it: {}", failures.values().cloned().collect::<Vec<_>>().join("; "))
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let (stops, threads): (Vec<_>, Vec<_>) = std::mem::take(&mut self.threads).into_iter().unzip();
        drop(stops);
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}

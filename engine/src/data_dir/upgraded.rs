//! The peers that last ran a release with request ids, and the file `upgraded`, which remembers them across restarts.
//!
//! A group's first request id needs all replicas on such a release. Without the file, it would fail after a restart for
//! as long as one replica is down. Losing the file has no other effect.
//!
//! Invariant: a file counts only at the boot after the one that wrote it. An earlier release that ran in between has
//! not updated the file, and its peers were probably rolled back too.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;

use super::sealed;
use crate::api::outcome::NodeId;
use crate::state::compact;

const UPGRADED: &str = "upgraded";
const MAGIC: [u8; 8] = *b"SYNODUPG";
const FORMAT: u32 = 1;

/// Shared by a node and its shards.
#[derive(Default, Debug)]
pub(crate) struct UpgradedPeers {
    nodes: Mutex<BTreeSet<NodeId>>,
    /// The thread that writes the file.
    writer: OnceLock<Thread>,
}

impl UpgradedPeers {
    /// The peers that the boot before `boot` has stored.
    pub(crate) fn open(dir: &Path, boot: u64) -> Self {
        let read = || {
            let body = sealed::unseal(MAGIC, FORMAT, &sealed::read(&dir.join(UPGRADED)).ok()?).ok()?;
            let (written_at, nodes): (u64, BTreeSet<NodeId>) = compact::decode(&body)?;
            (written_at.checked_add(1) == Some(boot)).then_some(nodes)
        };
        Self { nodes: Mutex::new(read().unwrap_or_default()), writer: OnceLock::new() }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.lock().contains(&node)
    }

    pub(crate) fn record(&self, node: NodeId, is_upgraded: bool) {
        let has_changed = if is_upgraded { self.lock().insert(node) } else { self.lock().remove(&node) };
        self.writer.get().filter(|_| has_changed).into_iter().for_each(Thread::unpark);
    }

    /// Writes the file whenever the peers change. Returns once `has_ended`; unpark the thread then.
    pub(crate) fn run_writer(&self, dir: &Path, boot: u64, has_ended: impl Fn() -> bool) {
        self.writer.get_or_init(std::thread::current);
        let mut written = BTreeSet::new();
        loop {
            let (is_last, nodes) = (has_ended(), self.lock().clone());
            if nodes != written {
                match write(dir, boot, &nodes) {
                    Ok(()) => written = nodes,
                    Err(error) => tracing::warn!(%error, "cannot store which peers support request ids"),
                }
            }
            if is_last {
                return;
            }
            std::thread::park();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write(dir: &Path, boot: u64, nodes: &BTreeSet<NodeId>) -> io::Result<()> {
    let bytes = sealed::seal(MAGIC, FORMAT, &compact::encode(&(boot, nodes)));
    // The previous file may list a peer that has been rolled back.
    sealed::replace(dir, UPGRADED, &bytes).inspect_err(|_| drop(std::fs::remove_file(dir.join(UPGRADED))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_its_bytes_and_counts_only_at_the_next_boot() {
        let (dir, peers) = (tempfile::tempdir().unwrap(), UpgradedPeers::default());
        for (node, is_upgraded) in [(2, true), (3, true), (2, false)] {
            peers.record(node, is_upgraded);
        }
        peers.run_writer(dir.path(), 7, || true);
        assert_eq!(std::fs::read(dir.path().join("upgraded")).unwrap(), sealed::seal(*b"SYNODUPG", 1, &[7, 1, 3]));
        let known = |boot| [2, 3].map(|node| UpgradedPeers::open(dir.path(), boot).contains(node));
        assert_eq!((known(8), known(9)), ([false, true], [false, false]));
        std::fs::write(dir.path().join("upgraded"), "damaged").unwrap();
        assert_eq!(known(8), [false, false]);
    }
}

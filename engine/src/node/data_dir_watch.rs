//! Stops the node if its data directory is removed or replaced, or its host is restored from a VM snapshot. In the
//! first case, open files keep accepting writes that can never be found again. In the second, the node has forgotten
//! votes, both on disk and in memory.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use super::fatal::{self, Fatal};
use super::{OnFatal, spawn};
use crate::node::mailbox::MailSender;
use crate::platform::vm_restore;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const RESTORED: &str = "this host was restored from a snapshot, or cloned, while the node ran, so the node may have forgotten votes. \
     Start it again: its peers know how far it has voted. Never run both a clone and its original";

/// A watched file or directory, and its inode at startup.
struct WatchedPath {
    path: PathBuf,
    inode: (u64, u64),
}

impl WatchedPath {
    fn now(path: PathBuf) -> Option<Self> {
        let found = std::fs::metadata(&path).ok()?;
        Some(Self { path, inode: (found.dev(), found.ino()) })
    }

    /// Whether the path is missing or has a different inode. Other I/O errors prove neither.
    fn is_gone(&self) -> bool {
        match std::fs::metadata(&self.path) {
            Ok(found) => (found.dev(), found.ino()) != self.inode,
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
    }
}

/// Watches those of these paths that exist, until the sender is dropped.
pub(super) fn start(paths: Vec<PathBuf>, senders: Vec<MailSender>, on_fatal: Option<OnFatal>) -> Sender<()> {
    let (stop, stopped) = channel();
    let watched: Vec<_> = paths.into_iter().filter_map(WatchedPath::now).collect();
    // The thread is never joined, because it blocks if the disk hangs.
    drop(spawn("synod-directory", move || watch(&watched, &senders, on_fatal.as_ref(), &stopped)));
    stop
}

fn watch(watched: &[WatchedPath], senders: &[MailSender], on_fatal: Option<&OnFatal>, stopped: &Receiver<()>) {
    let events = vm_restore::listen();
    while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let reason = if events.as_ref().is_some_and(vm_restore::is_announced) {
            RESTORED.into()
        } else if let Some(gone) = watched.iter().find(|path| path.is_gone()) {
            format!(
                "{} was removed or replaced while the node ran, along with the node's data: put the directory back as \
                 it was and start again; if it is lost, see `synod init --replace`",
                gone.path.display()
            )
        } else {
            continue;
        };
        fatal::stop_shards(senders);
        return fatal::end(Fatal::Reason(reason), on_fatal);
    }
}

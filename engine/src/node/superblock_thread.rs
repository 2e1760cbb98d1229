//! The thread that writes a shard's superblock, and watches the segments which it names, and the free space.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use synod_wal::segment_name;

use super::mailbox::{Mail, MailSender};
use crate::data_dir::meta::log_dir;
use crate::data_dir::superblock::{Superblock, SuperblockFile};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct SuperblockThread {
    updates: Sender<Box<Superblock>>,
    thread: JoinHandle<()>,
}

impl SuperblockThread {
    /// `logs` is the directory of the node's WALs. Results go to the shard's mailbox.
    pub(crate) fn start(logs: &Path, shard: usize, syncs: bool, mailbox: MailSender) -> Self {
        let (updates, queue) = mpsc::channel();
        let file = SuperblockFile::new(logs, shard);
        let wal = log_dir(logs, shard);
        let worker = Worker {
            file,
            wal_inode: inode(&wal),
            wal,
            newest: 0,
            newest_inode: None,
            syncs,
            mailbox,
            has_files: false,
            has_failed: false,
        };
        Self { updates, thread: super::spawn(&format!("synod-super-{shard}"), move || worker.run(&queue)) }
    }

    pub(crate) fn submit(&self, superblock: Box<Superblock>) {
        self.updates.send(superblock).expect("the thread runs until it is stopped");
    }

    /// Writes the last update. The mailbox must be closed.
    pub(crate) fn stop(self, last: Superblock) {
        self.submit(Box::new(last));
        drop(self.updates);
        let _ = self.thread.join();
    }
}

struct Worker {
    file: SuperblockFile,
    wal: PathBuf,
    wal_inode: Option<u64>,
    /// The newest segment's generation.
    newest: u64,
    /// The newest segment's inode when it was opened.
    newest_inode: Option<u64>,
    syncs: bool,
    mailbox: MailSender,
    /// A segment was seen in `wal`. A custom log store may keep them elsewhere.
    has_files: bool,
    has_failed: bool,
}

impl Worker {
    fn run(mut self, queue: &Receiver<Box<Superblock>>) {
        let mut latest = Superblock::default();
        let mut due = Instant::now();
        loop {
            match queue.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(superblock) => {
                    latest = *superblock;
                    if self.newest != latest.newest {
                        self.newest = latest.newest;
                        self.newest_inode = inode(&self.segment(latest.newest));
                        if self.newest_inode.is_some() {
                            self.has_files = true;
                        }
                    }
                    let mail = match self.write(&latest) {
                        Ok(()) => Mail::SuperblockWritten,
                        Err(reason) => Mail::Failed(reason),
                    };
                    self.mailbox.send_wait(mail);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if due <= Instant::now() {
                self.check(&latest);
                due = Instant::now() + CHECK_INTERVAL;
            }
        }
    }

    fn write(&mut self, superblock: &Superblock) -> Result<(), String> {
        // A node whose WAL was removed or replaced is about to stop. It must expose a copy of its own files, and
        // leave any others alone.
        let is_own = |found: Superblock| (found.log, found.boot) == (superblock.log, superblock.boot);
        if inode(&self.wal) != self.wal_inode && !self.file.read().is_ok_and(is_own) {
            return Ok(());
        }
        let written = self.file.write(superblock, self.syncs);
        let had_failed = std::mem::replace(&mut self.has_failed, written.is_err());
        let Err(error) = written else { return Ok(()) };
        if !had_failed {
            tracing::warn!(%error, "cannot write the superblock: only peers can detect a loss at the WAL's end");
        }
        self.file.remove().map_err(|_| format!("cannot write the superblock of {}: {error}", self.wal.display()))
    }

    fn check(&self, latest: &Superblock) {
        if let Ok(disk) = rustix::fs::statvfs(&self.wal) {
            let _ = self.mailbox.send(Mail::FreeSpace(disk.f_bavail.saturating_mul(disk.f_frsize)));
        }
        if self.has_files && inode(&self.wal) == self.wal_inode {
            if inode(&self.segment(latest.newest)).is_some_and(|now| Some(now) != self.newest_inode) {
                let _ = self.mailbox.send(Mail::SegmentReplaced(latest.newest));
            }
            let missing = (latest.oldest..=latest.newest).filter(|generation| self.is_missing(*generation));
            for generation in missing {
                drop(self.mailbox.send(Mail::SegmentMissing(generation)));
            }
            // Only the shard knows how many spare segments there should be.
            if let Some(end) = (latest.newest + 1..).find(|generation| inode(&self.segment(*generation)).is_none()) {
                let _ = self.mailbox.send(Mail::SparesEnd(end));
            }
        }
    }

    fn is_missing(&self, generation: u64) -> bool {
        self.segment(generation).try_exists().is_ok_and(|exists| !exists)
    }

    fn segment(&self, generation: u64) -> PathBuf {
        self.wal.join(segment_name(generation))
    }
}

fn inode(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.ino())
}

//! The thread that writes a shard's superblock, and checks that the segments which it names still exist.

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
        let (file, wal) = (SuperblockFile::new(logs, shard), log_dir(logs, shard));
        let worker = Worker { file, wal, syncs, mailbox, has_files: false, has_failed: false };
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
    syncs: bool,
    mailbox: MailSender,
    /// A segment was seen in `wal`. A custom log store may keep them elsewhere.
    has_files: bool,
    has_failed: bool,
}

impl Worker {
    fn run(mut self, queue: &Receiver<Box<Superblock>>) {
        let (mut latest, mut due) = (Superblock::default(), Instant::now());
        loop {
            match queue.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(superblock) => {
                    latest = *superblock;
                    self.has_files = self.has_files || !self.is_missing(latest.newest);
                    let result = self.write(&latest);
                    self.mailbox.send_wait(result.map_or_else(Mail::Failed, |()| Mail::SuperblockWritten));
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
        // A node whose directory was emptied is about to stop, and must leave it empty.
        if !self.wal.exists() {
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
        if self.has_files && self.wal.exists() {
            let missing = (latest.oldest..=latest.newest).filter(|generation| self.is_missing(*generation));
            missing.for_each(|generation| drop(self.mailbox.send(Mail::SegmentMissing(generation))));
        }
    }

    fn is_missing(&self, generation: u64) -> bool {
        self.wal.join(segment_name(generation)).try_exists().is_ok_and(|exists| !exists)
    }
}

//! An archiver in the test's process, and blocking calls of its archive.

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime};

use synod::Config;
use synod_archive::{Archive, Error, RestoreOptions, Round, RunOptions};
use tokio::runtime::Runtime;

use synod_sim::PATIENCE;

/// An archive in a temporary directory.
pub(crate) struct TestArchive {
    /// For async calls.
    pub(crate) runtime: Runtime,
    /// The archive.
    pub(crate) archive: Archive,
    dir: tempfile::TempDir,
}

/// A running archiver, which ends at once when it is dropped.
pub(crate) struct Archiver {
    rounds: Receiver<Result<Round, Error>>,
    runtime: Runtime,
    archive: Archive,
}

impl Default for TestArchive {
    fn default() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { runtime: Runtime::new().unwrap(), archive: Archive::open(dir.path().to_str().unwrap()).unwrap(), dir }
    }
}

impl TestArchive {
    /// The archive's directory.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Starts to archive the cluster of a node, with short rounds.
    pub(crate) fn start(&self, node: &Config, change: impl FnOnce(&mut RunOptions)) -> Archiver {
        let (archive, cluster, mut options) = (self.archive.clone(), node.cluster().into(), RunOptions::default());
        options.interval = Duration::from_millis(50);
        options.allows_tmpfs = true;
        change(&mut options);
        let (runtime, (sender, rounds)) = (Runtime::new().unwrap(), channel());
        runtime.spawn(async move {
            if let Err(error) = archive.run(&cluster, &options, |round| drop(sender.send(Ok(round.clone())))).await {
                let _ = sender.send(Err(error));
            }
        });
        Archiver { rounds, runtime, archive: self.archive.clone() }
    }

    /// Restores into the cluster of a node, in a task.
    ///
    /// # Errors
    /// Those of the restore.
    pub(crate) fn restore(&self, node: &Config, change: impl FnOnce(&mut RestoreOptions)) -> Result<(), Error> {
        let (archive, cluster, mut options) = (self.archive.clone(), node.cluster().into(), RestoreOptions::default());
        change(&mut options);
        let task = self.runtime.spawn(async move { archive.restore(&cluster, &options, |_| {}).await });
        let done = self.runtime.block_on(task).unwrap()?;
        assert!(done.entries.0 == done.entries.1 && done.checkpoint_bytes.0 == done.checkpoint_bytes.1, "{done:?}");
        Ok(())
    }
}

impl Archiver {
    /// Waits for a round that begins after this call, and satisfies a condition.
    ///
    /// # Errors
    /// If the archiver ends.
    pub(crate) fn wait(&self, is_it: impl Fn(&Round) -> bool) -> Result<Round, Error> {
        self.rounds.try_iter().try_for_each(|round| round.map(drop))?;
        let (started, next) = (Instant::now(), || self.rounds.recv_timeout(PATIENCE).expect("a round ends"));
        next()?;
        loop {
            let round = next()?;
            if is_it(&round) {
                return Ok(round);
            }
            assert!(started.elapsed() < PATIENCE, "{round:?}");
        }
    }

    /// Waits until all commits so far are archived. Returns the time of a point that has them.
    pub(crate) fn catch_up(&self) -> SystemTime {
        self.wait(|round| round.is_caught_up).unwrap();
        // A pruning may overtake the first attempt.
        let list = || self.runtime.block_on(self.archive.list());
        list().or_else(|_| list()).unwrap().newest
    }
}

//! The benchmark's state machine: it records the applied entries, and saves that record across restarts.
//!
//! Each group's record is an [`Observer`]. A shard's records are thread-local, and are accessed through
//! `Handle::on_shard`. Another thread saves them at least once a second, off the commit path.
//!
//! Invariant: `durable_index` matches the saved file, so that after a kill the engine replays all later entries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use synod::machine::MachineFactory;
use synod::{CommittedBatch, GroupId, Handle, StateMachine};

use crate::trace::{ApplyTimes, EntryId, Sampled};
use crate::verify::Observer;

thread_local! {
    static GROUPS: RefCell<Vec<Arc<ObservedGroup>>> = const { RefCell::new(Vec::new()) };
}

/// One group's record of applied entries, and how many of them are saved to disk.
#[derive(Debug)]
struct ObservedGroup {
    group: GroupId,
    /// Contended only between the saving thread and an apply thread.
    observer: Mutex<Observer>,
    saved: AtomicU64,
}

impl ObservedGroup {
    fn observer(&self) -> MutexGuard<'_, Observer> {
        self.observer.lock().expect("no holder panics")
    }
}

struct Machine {
    observed: Arc<ObservedGroup>,
    apply_times: Arc<ApplyTimes>,
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        self.observed.saved.load(Ordering::Relaxed)
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let first = EntryId { group: self.observed.group, index: batch.first_index };
        self.apply_times.on_applied(first, batch.entries.len() as u64);
        let mut observer = self.observed.observer();
        if batch.first_index != observer.entries() + 1 {
            let (found, expected) = (batch.first_index, observer.entries() + 1);
            return Err(format!("the engine delivers index {found}, but {expected} comes next").into());
        }
        observer.apply_batch(batch.entries.iter());
        Ok(())
    }
}

/// The file contents for one shard: each group's record of applied entries.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedShard {
    groups: BTreeMap<GroupId, Observer>,
}

/// A file that records applied entries cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}; remove the run directory and start again", path.display())]
pub struct SaveError {
    path: PathBuf,
    reason: String,
}

fn failed(path: &Path) -> impl FnOnce(&dyn std::fmt::Display) -> SaveError + '_ {
    move |reason| SaveError { path: path.to_owned(), reason: reason.to_string() }
}

/// A node's records of applied entries, one per group, for verification.
#[derive(Debug, Clone)]
pub struct Observers {
    dir: PathBuf,
    shards: u64,
    apply_times: Arc<ApplyTimes>,
}

impl Observers {
    /// Keeps the records in `dir`, in one file for each of `shards` shards.
    #[must_use]
    pub fn new(dir: &Path, shards: usize) -> Self {
        Self { dir: dir.to_owned(), shards: shards as u64, apply_times: Arc::default() }
    }

    /// When the sampled entries were applied.
    pub(crate) fn apply_times(&self) -> Sampled<u64> {
        self.apply_times.copy()
    }

    fn path(&self, shard: u64) -> PathBuf {
        self.dir.join(format!("observers-{shard}.json"))
    }

    /// The state machine factory. Each state machine resumes from its saved record of applied entries.
    ///
    /// # Errors
    /// When a saved file is damaged.
    pub fn machines(&self) -> Result<MachineFactory, SaveError> {
        let mut saved = BTreeMap::new();
        for shard in 0..self.shards {
            let path = self.path(shard);
            let text = match std::fs::read(&path) {
                Ok(text) => text,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => return Err(failed(&path)(&error)),
            };
            let save: SavedShard = serde_json::from_slice(&text).map_err(|error| failed(&path)(&error))?;
            saved.extend(save.groups);
        }
        let apply_times = Arc::clone(&self.apply_times);
        Ok(Arc::new(move |group| {
            let observer = saved.get(&group).cloned().unwrap_or_default();
            let saved = AtomicU64::new(observer.entries());
            let watch = Arc::new(ObservedGroup { group, observer: Mutex::new(observer), saved });
            GROUPS.with_borrow_mut(|watches| watches.push(Arc::clone(&watch)));
            Ok(Some(Box::new(Machine { observed: watch, apply_times: Arc::clone(&apply_times) })))
        }))
    }

    /// A copy of each group's record of applied entries. Omits the groups of a stopping shard.
    #[must_use]
    pub fn copy(&self, handle: &Handle) -> BTreeMap<GroupId, Observer> {
        (0..self.shards).flat_map(|shard| copy_shard(handle, shard)).collect()
    }

    /// How many applied entries are recorded, by group.
    #[must_use]
    pub fn observed(&self, handle: &Handle) -> BTreeMap<GroupId, u64> {
        let one = |watch: &Arc<ObservedGroup>| (watch.group, watch.observer().entries());
        let shard =
            |shard| handle.on_shard(shard, move |_| GROUPS.with_borrow(|all| all.iter().map(one).collect::<Vec<_>>()));
        (0..self.shards).filter_map(|number| shard(number).ok()).flatten().collect()
    }

    /// Saves each group's record of applied entries. The files are renamed into place but not synced: they only have to
    /// survive a process crash, and a sync would disturb the measurement.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn save(&self, handle: &Handle) -> Result<(), SaveError> {
        for shard in 0..self.shards {
            let save = SavedShard { groups: copy_shard(handle, shard) };
            let path = self.path(shard);
            let text = serde_json::to_vec(&save).expect("an observer has string keys only");
            let new = path.with_extension("new");
            std::fs::write(&new, text)
                .and_then(|()| std::fs::rename(&new, &path))
                .map_err(|error| failed(&path)(&error))?;
            let counts: BTreeMap<GroupId, u64> = save.groups.iter().map(|(g, o)| (*g, o.entries())).collect();
            let note = move |watch: &Arc<ObservedGroup>| {
                if let Some(entries) = counts.get(&watch.group) {
                    watch.saved.store(*entries, Ordering::Relaxed);
                }
            };
            // A stopping shard no longer trims its log, so the error does not matter.
            let _ = handle.on_shard(shard, move |_| GROUPS.with_borrow(|all| all.iter().for_each(note)));
        }
        Ok(())
    }
}

fn copy_shard(handle: &Handle, shard: u64) -> BTreeMap<GroupId, Observer> {
    let one = |watch: &Arc<ObservedGroup>| (watch.group, watch.observer().clone());
    handle.on_shard(shard, move |_| GROUPS.with_borrow(|all| all.iter().map(one).collect())).unwrap_or_default()
}

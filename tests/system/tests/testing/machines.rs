//! State machines that are correct, or have one typical flaw.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex};

use synod::machine::{CheckpointFiles, ReceivedFiles};
use synod::testing::{Disk, File};
use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flaw {
    None,
    // Of a cache.
    EvictsInHashOrder,
    StampsBatches,
    CheckpointOmitsKey,
    ViewIsNotFrozen,
    RestoreMerges,
    CheckpointsFail,
    RefusesAll,
    /// No flaw, but unusual.
    EnlargesEntries,
    // Of a counter.
    ReportsUnsyncedIndex,
    ReportsNextIndex,
    TrustsUnsyncedFile,
    WritesIndexSeparately,
    RestoresInTwoSteps,
    /// No flaw: checkpoints on demand, as sets of files.
    SendsFiles,
    /// No flaw: the durable index may be inside a batch.
    SyncsSingleEntries,
}

/// An entry on which a [`Cache`] fails.
pub(super) const POISON: &[u8] = b"poison";
const CACHE_KEYS_MAX: usize = 8;

/// In memory: the most recent keys, each with the low byte of its index. An entry begins with its key.
pub(super) struct Cache {
    keys: Arc<Mutex<HashMap<u8, u8>>>,
    flaw: Flaw,
}

impl Cache {
    pub(super) fn new(flaw: Flaw) -> Self {
        Self { keys: Arc::default(), flaw }
    }

    pub(super) fn sorted(&self) -> Vec<(u8, u8)> {
        let mut pairs = Vec::from_iter(self.keys.lock().unwrap().clone());
        pairs.sort_unstable();
        pairs
    }
}

impl Checkpoint for Cache {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let omitted = usize::from(self.flaw == Flaw::CheckpointOmitsKey);
        self.sorted().iter().skip(omitted).try_for_each(|(key, value)| out.write_all(&[*key, *value]))
    }
}

impl StateMachine for Cache {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        let mut keys = self.keys.lock().unwrap();
        for (index, entry) in batch.iter() {
            if entry == POISON {
                return Err("the cache is poisoned".into());
            }
            keys.insert(entry[0], if self.flaw == Flaw::StampsBatches { batch.first_index } else { index } as u8);
            if keys.len() > CACHE_KEYS_MAX {
                let oldest = keys.iter().min_by_key(|(key, value)| (**value, **key));
                let evicted =
                    *if self.flaw == Flaw::EvictsInHashOrder { keys.iter().next() } else { oldest }.unwrap().0;
                keys.remove(&evicted);
            }
        }
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        matches!(self.flaw, Flaw::RefusesAll | Flaw::EnlargesEntries)
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        if self.flaw == Flaw::RefusesAll { Err("refused".into()) } else { Ok(Some(entry.repeat(100_000))) }
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let keys = match self.flaw {
            Flaw::CheckpointsFail => return Err("no view today".into()),
            Flaw::ViewIsNotFrozen => Arc::clone(&self.keys),
            _ => Arc::new(Mutex::new(self.keys.lock().unwrap().clone())),
        };
        Ok(Box::new(Self { keys, flaw: self.flaw }))
    }

    fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        let (mut keys, mut bytes) = (self.keys.lock().unwrap(), Vec::new());
        input.read_to_end(&mut bytes)?;
        if self.flaw != Flaw::RestoreMerges {
            keys.clear();
        }
        keys.extend(bytes.chunks(2).map(|pair| (pair[0], pair[1])));
        Ok(())
    }
}

/// On disk: the sum of the entries' first bytes, stored in one sector with the index. It syncs now and then.
pub(super) struct Counter {
    pub(super) sum: u64,
    applied: u64,
    synced: u64,
    file: File,
    flaw: Flaw,
}

impl Counter {
    pub(super) fn open(disk: &Disk, flaw: Flaw) -> Result<Self, MachineError> {
        let file = disk.open("counter");
        if flaw != Flaw::TrustsUnsyncedFile {
            file.sync()?;
        }
        let mut bytes = file.read_all();
        bytes.resize(16, 0);
        let (sum, applied) = (u64::from_le_bytes(bytes[..8].try_into()?), u64::from_le_bytes(bytes[8..].try_into()?));
        Ok(Self { sum, applied, synced: applied, file, flaw })
    }

    fn store(&mut self, in_two_steps: bool, sync: bool) -> Result<(), MachineError> {
        let bytes = [self.sum.to_le_bytes(), self.applied.to_le_bytes()].concat();
        if in_two_steps {
            self.file.write_at(0, &bytes[..8])?;
            self.file.sync()?;
        }
        self.file.write_at(0, &bytes)?;
        if sync || in_two_steps {
            self.file.sync()?;
            self.synced = self.applied;
        }
        Ok(())
    }
}

impl StateMachine for Counter {
    fn durable_index(&self) -> u64 {
        match self.flaw {
            Flaw::ReportsUnsyncedIndex => self.applied,
            Flaw::ReportsNextIndex if self.synced > 0 => self.synced + 1,
            _ => self.synced,
        }
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        for (index, entry) in batch.iter() {
            (self.sum, self.applied) = (self.sum + u64::from(entry[0]), index);
            if self.flaw == Flaw::SyncsSingleEntries {
                self.store(false, index.is_multiple_of(7))?;
            }
        }
        self.store(self.flaw == Flaw::WritesIndexSeparately, self.applied >= self.synced + 20)
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        if self.flaw != Flaw::SendsFiles {
            return Ok(Box::new(self.sum.to_le_bytes().to_vec()));
        }
        let directory = tempfile::tempdir()?.keep();
        std::fs::write(directory.join("sum"), self.sum.to_le_bytes())?;
        Ok(Box::new(CheckpointFiles::new(directory)))
    }

    fn checkpoints_on_demand(&self) -> bool {
        self.flaw == Flaw::SendsFiles
    }

    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let parent = tempfile::tempdir()?;
        files.install(&parent.path().join("received"))?;
        self.restore(index, &mut std::fs::File::open(parent.path().join("received/sum"))?)
    }

    fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        (self.sum, self.applied) = (u64::from_le_bytes(bytes), index);
        self.store(self.flaw == Flaw::RestoresInTwoSteps, true)
    }
}

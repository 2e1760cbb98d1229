//! The state machines of a simulated cluster: on disk or in memory, with or without checkpoints.
//!
//! The state is the applied index and a hash of all applied entries. A checkpoint holds both, plus padding derived from
//! the hash, so that it has a realistic size and any altered byte is detected.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::{Arc, Mutex};

use synod::{Checkpoint, CommittedBatch, MachineError, StateMachine};

use crate::disk::Dice;

/// An on-disk state machine syncs after this many batches.
pub(crate) const SYNC_EVERY: usize = 4;
/// The largest padding in a checkpoint.
const FILLING_BYTES_MAX: u64 = 6000;

/// The kind of state machine in a plan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// On disk, with checkpoints for replicas that lag.
    OnDisk,
    /// In memory.
    InMemory,
    /// On disk, without checkpoints.
    WithoutCheckpoints,
    /// On disk, with checkpoints only when a replica needs one.
    OnDemand,
}

impl Kind {
    /// The kind with this number in a plan.
    pub fn of(number: u64) -> Self {
        match number {
            1 => Self::InMemory,
            2 => Self::WithoutCheckpoints,
            3 => Self::OnDemand,
            _ => Self::OnDisk,
        }
    }
}

/// The hash of a state after one more entry.
pub fn hash_after(hash: u64, index: u64, entry: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (hash, index, entry).hash(&mut hasher);
    hasher.finish()
}

/// The state machine's response to an entry.
pub fn answer_to(index: u64, entry: &[u8]) -> Vec<u8> {
    hash_after(0, index, entry).to_le_bytes().to_vec()
}

/// A state machine's data. An on-disk state machine keeps it across restarts.
#[derive(Debug, Default)]
pub struct MachineState {
    /// The applied index and hash after each batch since the last sync. The first element is the synced state.
    boundaries: Vec<(u64, u64)>,
}

impl MachineState {
    /// The durable applied index.
    pub fn durable(&self) -> u64 {
        self.boundaries.first().map_or(0, |(index, _)| *index)
    }

    /// The applied index and the hash.
    pub(crate) fn last(&self) -> (u64, u64) {
        self.boundaries.last().copied().unwrap_or_default()
    }

    /// Makes all applied entries durable.
    pub fn sync(&mut self) {
        if let [_, .., last] = self.boundaries[..] {
            self.boundaries = vec![last];
        }
    }

    /// Simulates a crash: a random prefix of the unsynced batches survives.
    pub fn crash(&mut self, choose: &mut dyn FnMut(usize) -> usize) {
        if !self.boundaries.is_empty() {
            let kept = choose(self.boundaries.len());
            self.boundaries = vec![self.boundaries[kept]];
        }
    }
}

/// An input to a state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// An applied entry: group, index and bytes.
    Entry(u64, u64, Vec<u8>),
    /// A restored checkpoint: group, index and hash.
    Restored(u64, u64, u64),
}

/// The inputs to a node's state machines that the observer has not checked yet.
pub type Delivered = Arc<Mutex<Vec<Delivery>>>;

/// A replica's state machine.
pub struct Machine {
    pub(crate) kind: Kind,
    pub(crate) group: u64,
    pub(crate) held: Arc<Mutex<MachineState>>,
    pub(crate) delivered: Delivered,
    /// The number of `before_propose` calls.
    pub(crate) asked: u64,
}

/// The bytes of a checkpoint.
fn frozen((index, hash): (u64, u64)) -> Vec<u8> {
    let mut bytes = [index.to_le_bytes(), hash.to_le_bytes()].concat();
    let mut dice = Dice::new(hash);
    for _ in 0..hash % (FILLING_BYTES_MAX / 8) {
        bytes.extend_from_slice(&dice.roll().to_le_bytes());
    }
    bytes
}

impl StateMachine for Machine {
    fn durable_index(&self) -> u64 {
        if self.kind == Kind::InMemory { 0 } else { self.held.lock().expect("no holder panics").durable() }
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        let mut held = self.held.lock().expect("no holder panics");
        let (_, mut hash) = held.last();
        let mut index = batch.first_index;
        let mut delivered = self.delivered.lock().expect("no holder panics");
        for entry in batch.entries.iter() {
            hash = hash_after(hash, index, entry);
            delivered.push(Delivery::Entry(self.group, index, entry.to_vec()));
            batch.answer(index, || answer_to(index, entry));
            index += 1;
        }
        if held.boundaries.is_empty() {
            held.boundaries.push((0, 0));
        }
        held.boundaries.push((index - 1, hash));
        if held.boundaries.len() > SYNC_EVERY {
            held.sync();
        }
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        self.kind == Kind::InMemory
    }

    /// Rewrites every other entry to a copy, and rejects one in 64, so that the entries queued behind it must be
    /// proposed again.
    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        self.asked += 1;
        if self.asked.is_multiple_of(64) {
            return Err("refused on purpose".into());
        }
        Ok(self.asked.is_multiple_of(2).then(|| entry.to_vec()))
    }

    fn takes_checkpoints(&self) -> bool {
        self.kind != Kind::WithoutCheckpoints
    }

    fn checkpoints_on_demand(&self) -> bool {
        self.kind == Kind::OnDemand
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(frozen(self.held.lock().expect("no holder panics").last())))
    }

    fn restore(&mut self, index: u64, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let number = |at: usize| bytes.get(at..at + 8).map(|n| u64::from_le_bytes(n.try_into().expect("eight bytes")));
        let (stated, hash) = (number(0).ok_or("too short")?, number(8).ok_or("too short")?);
        if stated != index || bytes != frozen((index, hash)) {
            return Err(format!("a checkpoint of index {index} has another state: index {stated}").into());
        }
        self.held.lock().expect("no holder panics").boundaries = vec![(index, hash)];
        self.delivered.lock().expect("no holder panics").push(Delivery::Restored(self.group, index, hash));
        Ok(())
    }
}

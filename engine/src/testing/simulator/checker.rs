//! Compares each replica's state machine with a reference, which applies a batch as soon as any replica has.
//!
//! After a crash, a state machine that tolerates replayed entries may be ahead of its durable index. So a replica is
//! compared only once it is back at the highest index that it has ever applied. Only the first failure is reported.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use super::outcome::{Check, Failure, Report};
use crate::api::batch::{Batch, Entries};
use crate::api::machine::{CommittedBatch, MachineError, StateMachine};
use crate::api::outcome::NodeId;
use crate::testing::Disk;

/// How often the log is replayed after a mismatch, to distinguish nondeterminism from a recovery bug.
const REPLAYS: usize = 16;
/// Characters of a state that a failure shows, before and after the first difference.
const EXCERPT_CHARS: usize = 100;

/// The value that the user's `state` closure returns.
pub(super) trait State: Any + Debug + Send {
    fn equals(&self, other: &dyn State) -> bool;
}

impl<S: PartialEq + Debug + Send + 'static> State for S {
    fn equals(&self, other: &dyn State) -> bool {
        (other as &dyn Any).downcast_ref() == Some(self)
    }
}

type Opened = Result<Box<dyn StateMachine>, MachineError>;
type StateOf = dyn Fn(&dyn StateMachine) -> Box<dyn State> + Send + Sync;

/// The state machine under test.
pub(super) struct Subject {
    pub(super) open: Box<dyn Fn(&Disk) -> Opened + Send + Sync>,
    pub(super) state: Box<StateOf>,
}

/// The state from which a state machine started applying entries.
#[derive(Clone, Copy, Default)]
enum Origin {
    #[default]
    New,
    /// Its disk after a crash, with this durable index.
    Disk(u64),
    /// The checkpoint at this index.
    Checkpoint(u64),
}

#[derive(Clone, Copy, Default)]
struct Replica {
    origin: Origin,
    applied: u64,
    /// The highest index whose effects the state machine may contain.
    held: u64,
    /// The highest durable index that it has reported.
    promised: u64,
}

pub(super) struct Checker {
    subject: Arc<Subject>,
    seed: u64,
    reference: Option<Box<dyn StateMachine>>,
    /// The committed batches, encoded, by first index, each with its slot.
    log: BTreeMap<u64, (u64, Vec<u8>)>,
    /// The reference's initial state, and its state after each batch, by last index.
    states: BTreeMap<u64, Box<dyn State>>,
    replicas: Vec<Replica>,
    /// For each checkpoint's index, the highest index whose effects the checkpoint may contain.
    checkpoints: BTreeMap<u64, u64>,
    /// The engine retries a checkpoint, so an error counts only if no checkpoint ever succeeds.
    checkpoint_error: Option<String>,
    pub(super) has_checkpoint: bool,
    /// The node and index of the latest state machine call.
    position: (Option<NodeId>, u64),
    events: Vec<String>,
    failure: Option<Failure>,
    /// The largest entry that the WAL's segments are sized for.
    pub(super) entry_bytes_max: usize,
    /// The size of a larger entry that `before_propose` produced. It aborts the run.
    pub(super) oversized: Option<usize>,
    pub(super) now_ms: u64,
    pub(super) report: Report,
}

impl Checker {
    pub(super) fn new(subject: Arc<Subject>, seed: u64, nodes: u64, entry_bytes_max: usize, report: Report) -> Self {
        Self {
            subject,
            seed,
            reference: None,
            log: BTreeMap::new(),
            states: BTreeMap::new(),
            replicas: vec![Replica::default(); nodes as usize],
            checkpoints: BTreeMap::new(),
            checkpoint_error: None,
            has_checkpoint: false,
            position: (None, 0),
            events: Vec::new(),
            failure: None,
            entry_bytes_max,
            oversized: None,
            now_ms: 0,
            report,
        }
    }

    /// Sets the node and index to report if a check fails.
    pub(super) fn enter(&mut self, node: NodeId, index: u64) {
        self.position = (Some(node), index);
    }

    pub(super) fn record(&mut self, node: NodeId, event: &str) {
        self.events.push(format!("{:>6} ms: node {node} {event}", self.now_ms));
    }

    pub(super) fn fail(&mut self, check: Check, detail: String) {
        let seed = self.seed;
        let (node, index) = self.position;
        self.failure.get_or_insert_with(|| Failure { seed, check, node, index, detail, events: self.events.clone() });
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some() || self.oversized.is_some()
    }

    /// The last index that any replica has applied.
    pub(super) fn last_index(&self) -> u64 {
        self.states.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The last index that a node's state machine has applied.
    pub(super) fn applied(&self, node: NodeId) -> u64 {
        self.replicas[node as usize - 1].applied
    }

    pub(super) fn verdict(&mut self) -> Result<Report, Failure> {
        if self.last_index() == 0 {
            self.fail(Check::Progress, "no entry was committed: does `before_propose` reject every entry?".into());
        }
        if let Some(error) = self.checkpoint_error.take()
            && !self.has_checkpoint
        {
            self.fail(Check::Checkpoint, format!("every checkpoint has failed, the last one with: {error}"));
        }
        self.report.entries += self.last_index();
        self.failure.take().map_or_else(|| Ok(self.report.clone()), Err)
    }

    /// Opens a node's state machine, and checks the state that it recovered from its disk.
    pub(super) fn open(&mut self, node: NodeId, disk: &Disk) -> Opened {
        self.enter(node, self.applied(node));
        if self.reference.is_none() {
            let reference = (self.subject.open)(&Disk::default())?;
            self.states.insert(0, (self.subject.state)(&*reference));
            self.reference = Some(reference);
        }
        let machine = (self.subject.open)(disk)?;
        let durable = machine.durable_index();
        self.enter(node, durable);
        let replica = self.replica(node);
        replica.applied = durable;
        replica.origin = if replica.held == 0 { Origin::New } else { Origin::Disk(durable) };
        let promised = replica.promised;
        if durable < promised {
            let detail =
                format!("`durable_index` returned {promised} before the crash, and returns {durable} after it");
            self.fail(Check::DurableIndex, detail + ": report only what is synced");
        }
        self.on_durable_index(node, durable, disk);
        self.compare(node, &*machine);
        Ok(machine)
    }

    pub(super) fn on_durable_index(&mut self, node: NodeId, durable: u64, disk: &Disk) {
        let replica = self.replica(node);
        // A process that crashed during a call runs on briefly, but its reports no longer count.
        if !disk.has_crashed() {
            replica.promised = replica.promised.max(durable);
        }
        let held = replica.held;
        if durable > held {
            self.enter(node, held);
            self.fail(
                Check::DurableIndex,
                format!("`durable_index` returns {durable}, an index that was never applied"),
            );
        }
    }

    pub(super) fn on_applied(&mut self, node: NodeId, batches: &[CommittedBatch<'_>], machine: &dyn StateMachine) {
        for batch in batches {
            self.extend_reference(batch);
            let replica = self.replica(node);
            replica.applied = last_index(batch);
            replica.held = replica.held.max(replica.applied);
        }
        self.compare(node, machine);
    }

    pub(super) fn on_restored(&mut self, node: NodeId, index: u64, machine: &dyn StateMachine) {
        self.record(node, &format!("restores the checkpoint of index {index}"));
        let held = self.checkpoints[&index];
        let replica = self.replica(node);
        *replica =
            Replica { origin: Origin::Checkpoint(index), applied: index, held: replica.held.max(held), ..*replica };
        self.compare(node, machine);
    }

    /// Called when a node freezes a view of its state machine. Returns the checkpoint's index.
    pub(super) fn on_checkpoint_taken(&mut self, node: NodeId) -> u64 {
        let Replica { applied, held, .. } = *self.replica(node);
        self.enter(node, applied);
        let highest = self.checkpoints.entry(applied).or_default();
        *highest = held.max(*highest);
        applied
    }

    pub(super) fn on_checkpoint_error(&mut self, error: String) {
        self.checkpoint_error = Some(error);
    }

    /// Restores each checkpoint into a fresh state machine, since replicas restore only a few of them.
    pub(super) fn on_checkpoint_written(&mut self, index: u64, mut bytes: &[u8]) {
        self.has_checkpoint = true;
        self.report.checkpoints += 1;
        let restored = (self.subject.open)(&Disk::default())
            .and_then(|mut machine| machine.restore(index, &mut bytes).map(|()| machine));
        match restored {
            Ok(machine) if self.checkpoints[&index] == index => {
                self.expect(&*machine, index, Origin::Checkpoint(index))
            }
            Ok(_) => {}
            Err(error) => {
                self.fail(Check::Checkpoint, format!("a fresh state machine cannot restore the checkpoint: {error}"))
            }
        }
    }

    fn replica(&mut self, node: NodeId) -> &mut Replica {
        &mut self.replicas[node as usize - 1]
    }

    fn extend_reference(&mut self, batch: &CommittedBatch<'_>) {
        let mut entries = Entries::new();
        for entry in batch.entries.iter() {
            entries.append_one(entry);
        }
        let committed = (batch.slot, entries.with_parts(|parts| parts.concat()));
        // After a restart, a replica may get only the rest of a batch.
        if batch.first_index <= self.last_index()
            && let Some((first_index, (slot, body))) = self.log.range(..=batch.first_index).next_back()
        {
            let known = Batch::decode(body).expect("the checker has encoded it").iter();
            let is_same = known.skip((batch.first_index - first_index) as usize).eq(batch.entries.iter());
            return assert!(*slot == batch.slot && is_same, "a bug in Synod: replicas have different entries");
        }
        assert_eq!(batch.first_index, self.last_index() + 1, "a bug in Synod: the log has a gap");
        let reference = self.reference.as_mut().expect("it is opened before the first replica");
        let (slot, body) = &committed;
        match apply(&mut **reference, batch.first_index, *slot, body) {
            Ok(()) => drop(self.states.insert(last_index(batch), (self.subject.state)(&**reference))),
            Err(error) => {
                self.fail(Check::Error, format!("the reference state machine cannot apply the batch: {error}"))
            }
        }
        self.log.insert(batch.first_index, committed);
    }

    fn compare(&mut self, node: NodeId, machine: &dyn StateMachine) {
        let Replica { origin, applied, held, .. } = *self.replica(node);
        if applied == held {
            self.expect(machine, applied, origin);
        }
    }

    fn expect(&mut self, machine: &dyn StateMachine, index: u64, origin: Origin) {
        if self.has_failed() {
            return;
        }
        let found = (self.subject.state)(machine);
        let expected = &*self.states[&index];
        if found.equals(expected) {
            return;
        }
        let is_deterministic = || (0..REPLAYS).all(|_| self.replay(index).is_ok_and(|state| state.equals(expected)));
        let (check, what) = match origin {
            Origin::Checkpoint(from) if is_deterministic() => (
                Check::Checkpoint,
                format!("a state machine restored from the checkpoint at index {from} differs from the reference"),
            ),
            Origin::Disk(from) if is_deterministic() => (
                Check::DurableIndex,
                format!("a state machine that restarted with durable index {from} differs from the reference"),
            ),
            _ => (Check::Determinism, "state machines that applied the same entries differ".into()),
        };
        let [found, expected] = excerpts([format!("{found:?}"), format!("{expected:?}")]);
        self.fail(check, format!("{what}\n     found: {found}\n  expected: {expected}"));
    }

    /// Replicas get the same batches, so they agree even if the state depends on the batches' boundaries. But timing decides
    /// those boundaries, and an export drops them.
    pub(super) fn check_batch_boundaries(&mut self) {
        if self.has_failed() {
            return;
        }
        // A state machine may store the slot, or skip a slot that it has seen.
        let Some((index, detail)) =
            self.replay_singly(|_, index| index).and_then(|_| self.replay_singly(|slot, _| slot))
        else {
            return;
        };
        self.position = (None, index);
        self.fail(Check::Determinism, format!("the state depends on how entries are grouped into batches\n{detail}"));
    }

    /// Applies each entry as a batch, in the slot that `slot_of` derives from its slot and index. Returns the first
    /// index at which the state differs from the reference, and the difference.
    fn replay_singly(&self, slot_of: fn(u64, u64) -> u64) -> Option<(u64, String)> {
        let mut machine = (self.subject.open)(&Disk::default()).ok()?;
        for (first_index, (slot, body)) in &self.log {
            let batch =
                CommittedBatch::new(*slot, *first_index, Batch::decode(body).expect("the checker has encoded it"));
            for (index, entry) in batch.iter() {
                let end = (entry.len() as u32).to_le_bytes();
                if let Err(error) =
                    machine.apply(&CommittedBatch::new(slot_of(*slot, index), index, Batch::of_one(&end, entry)))
                {
                    return Some((index, format!("  one by one: {error}")));
                }
            }
            let found = (self.subject.state)(&*machine);
            let expected = &*self.states[&last_index(&batch)];
            if !found.equals(expected) {
                let [found, expected] = excerpts([format!("{found:?}"), format!("{expected:?}")]);
                return Some((last_index(&batch), format!("  one by one: {found}\n  in batches: {expected}")));
            }
        }
        None
    }

    /// The state of a fresh state machine that has applied the log up to `index`.
    fn replay(&self, index: u64) -> Result<Box<dyn State>, MachineError> {
        let mut machine = (self.subject.open)(&Disk::default())?;
        for (first_index, (slot, body)) in self.log.range(..=index) {
            apply(&mut *machine, *first_index, *slot, body)?;
        }
        Ok((self.subject.state)(&*machine))
    }
}

pub(super) fn last_index(batch: &CommittedBatch<'_>) -> u64 {
    batch.first_index + batch.entries.len() as u64 - 1
}

fn apply(machine: &mut dyn StateMachine, first_index: u64, slot: u64, body: &[u8]) -> Result<(), MachineError> {
    machine.apply(&CommittedBatch::new(slot, first_index, Batch::decode(body).expect("the checker has encoded it")))
}

/// The parts of two texts around their first difference.
fn excerpts(texts: [String; 2]) -> [String; 2] {
    let common = texts[0].chars().zip(texts[1].chars()).take_while(|(one, other)| one == other).count();
    let start = common.saturating_sub(EXCERPT_CHARS);
    let end = common + EXCERPT_CHARS;
    texts.map(|text| {
        let dots = |is_cut| if is_cut { "..." } else { "" };
        let excerpt: String = text.chars().take(end).skip(start).collect();
        format!("{}{excerpt}{}", dots(start > 0), dots(text.chars().count() > end))
    })
}

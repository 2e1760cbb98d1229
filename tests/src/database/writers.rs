//! Rival writers, seals and truncations, over a link that loses calls and responses, and delivers calls late. The promises:
//!
//! - The log holds a prefix of each writer's rows, in order, and the writer's outcomes say which.
//! - After a fence, only rows of that epoch or later ones follow. After a seal, none does.
//! - Bounds reflect every command that was acknowledged before they were requested.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::mpsc::Receiver;
use std::task::{Context, Poll, Waker};

use synod::GroupId;
use synod::log::{Bounds, Commit, LogError};
use synod::simulation::{SimCall, SimOutcome, SimWriter};

use super::cluster::{Cluster, PART_BYTES};
use super::features::Feature;
use super::link::{Link, Pipe, receive};
use super::machine::{Database, Row};

/// The rows of other callers are lower.
const FIRST_ROW: Row = 1 << 40;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Goal {
    Bounds,
    Share,
    Fence,
    Seal,
    Truncate,
}

/// The acknowledged commands of one group.
#[derive(Clone, Default, Debug)]
struct Promises {
    /// Each epoch's first index.
    fences: BTreeMap<u64, u64>,
    end: Option<u64>,
    first_index: u64,
}

/// A call of `Log`: it reads the bounds, and then sends its command.
struct Command {
    id: GroupId,
    goal: Goal,
    promised: BTreeMap<u128, Promises>,
    seen: Option<(u128, Bounds)>,
    call: SimCall,
    outcome: Receiver<SimOutcome>,
}

struct Append {
    row: Row,
    expected: Option<u64>,
    commit: Commit,
}

struct Writer {
    uid: u128,
    opened_at: Bounds,
    pipe: Pipe,
    appends: Vec<Append>,
}

#[derive(Default)]
pub(super) struct Writers {
    link: Link,
    commands: Vec<Command>,
    writers: Vec<Writer>,
    promises: BTreeMap<u128, Promises>,
    rows: u64,
}

impl Writers {
    pub(super) fn start(&mut self, cluster: &mut Cluster, id: GroupId, goal: Goal) {
        let (call, promised) = (SimCall::bounds(), self.promises.clone());
        let outcome = self.link.send_anywhere(cluster, id, call.clone());
        self.commands.push(Command { id, goal, promised, seen: None, call, outcome });
    }

    /// Lets one of the newest writers append a few rows, whether or not it is fenced.
    pub(super) fn append(&mut self, cluster: &mut Cluster) {
        let Some(writer) = self.writers.iter_mut().rev().nth(cluster.below(4) as usize) else { return };
        for _ in 0..cluster.below(7) {
            self.rows += 1;
            let (row, end) = (FIRST_ROW + self.rows, cluster.shared.lock().history(writer.uid).len() as u64 + 1);
            let expected =
                (cluster.below(24) == 0).then(|| [end, end, end, end - 1, end + 2][cluster.below(5) as usize]);
            let copies = if cluster.below(32) == 0 && cluster.uses(Feature::LargeEntries) { PART_BYTES / 2 } else { 1 };
            let commit = writer.pipe.writer.append(expected, &row.to_le_bytes().repeat(copies));
            writer.appends.extend(commit.map(|commit| Append { row, expected, commit }));
        }
    }

    pub(super) fn are_done(&self) -> bool {
        self.commands.is_empty() && self.writers.iter().all(|writer| writer.pipe.writer.settled().is_some())
    }

    /// No replica that has caught up may show an earlier first index.
    pub(super) fn first_index(&self, uid: u128) -> u64 {
        self.promises.get(&uid).map_or(0, |promises| promises.first_index)
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster) {
        self.link.deliver_late(cluster);
        for command in std::mem::take(&mut self.commands) {
            let open = self.step_command(cluster, command);
            self.commands.extend(open);
        }
        self.writers.iter_mut().for_each(|writer| writer.pipe.step(cluster, &mut self.link));
    }

    fn step_command(&mut self, cluster: &mut Cluster, mut command: Command) -> Option<Command> {
        let Some(outcome) = receive(&command.outcome) else { return Some(command) };
        tracing::debug!(ms = cluster.now_ms(), command.id, ?command.call, ?outcome);
        if let Some((uid, bounds)) = outcome.bounds() {
            let Promises { fences, end, first_index } = command.promised.remove(&uid).unwrap_or_default();
            assert!(fences.keys().all(|epoch| *epoch <= bounds.writer_epoch), "a fence is forgotten: {bounds:?}");
            assert!(end.is_none_or(|end| bounds.is_sealed && end == bounds.next_index), "a seal is broken: {bounds:?}");
            assert!(first_index <= bounds.first_index, "the first index goes back from {first_index}: {bounds:?}");
            command.seen = Some((uid, bounds));
            command.call = match command.goal {
                Goal::Bounds => return None,
                Goal::Share => SimCall::open(bounds),
                Goal::Fence => SimCall::fence(bounds, cluster.below(u64::MAX)),
                Goal::Seal => SimCall::seal(bounds),
                Goal::Truncate => {
                    // The history of a bare log comes from reads.
                    let known = cluster.shared.lock().history(uid).len() as u64;
                    SimCall::truncate(bounds, 1 + cluster.below(bounds.next_index.min(known + 1)))
                }
            };
        } else if let Some(result) = outcome.result() {
            self.on_done(cluster, &command, result.ok()?);
            return None;
        }
        Some(Command { outcome: self.link.send_anywhere(cluster, command.id, command.call.clone()), ..command })
    }

    fn on_done(&mut self, cluster: &mut Cluster, &Command { id, goal, seen, .. }: &Command, number: u64) {
        let (uid, mut opened_at) = seen.expect("the bounds come first");
        let promises = self.promises.entry(uid).or_default();
        let session = match goal {
            Goal::Bounds | Goal::Share => number,
            Goal::Fence => {
                (opened_at.writer_epoch, opened_at.next_index) = (opened_at.writer_epoch + 1, number);
                assert_eq!(promises.fences.insert(opened_at.writer_epoch, number), None, "two writers share an epoch");
                0
            }
            Goal::Seal => return assert_eq!(*promises.end.get_or_insert(number), number, "a sealed log grows"),
            Goal::Truncate => return promises.first_index = promises.first_index.max(number),
        };
        let timeout_ns = [2 * cluster.failover_ns(), u64::MAX][cluster.below(2) as usize];
        let pipe = Pipe::new(id, cluster.any_node(), SimWriter::new(opened_at, session, timeout_ns, 40));
        self.writers.push(Writer { uid, opened_at, pipe, appends: Vec::new() });
    }

    pub(super) fn check_histories(&mut self, cluster: &Cluster) {
        let (database, mut epochs) = (cluster.shared.lock(), BTreeMap::new());
        for writer in &mut self.writers {
            writer.check(&database);
            epochs.extend(writer.appends.iter().map(|append| (append.row, writer.opened_at.writer_epoch)));
        }
        for (uid, Promises { fences, end, .. }) in &self.promises {
            for (index, row) in (1..).zip(database.history(*uid)) {
                let epoch = epochs.get(row).copied().unwrap_or(0);
                assert!(fences.range(epoch + 1..).all(|(_, start)| index < *start), "row {row} has passed a fence");
                assert!(end.is_none_or(|end| index < end), "row {row} follows a seal");
            }
        }
    }
}

impl Writer {
    /// A group may be dropped before a state machine has applied its last rows, so the history may end early.
    fn check(&mut self, database: &Database) {
        let (history, settled) = (database.history(self.uid), self.pipe.writer.settled().and_then(Result::ok));
        let mut previous = Some(0);
        for (number, Append { row, expected, commit }) in (0..).zip(&mut self.appends) {
            let position = database.position(*row);
            if let Some((uid, index)) = position {
                assert!(uid == self.uid && previous.is_some_and(|previous| previous < index), "a gap before row {row}");
                assert!(expected.is_none_or(|expected| expected == index), "row {row} has not named index {index}");
                assert!(settled.is_none_or(|count| number < count), "row {row} is beyond the settled prefix");
            }
            previous = position.map(|(_, index)| index);
            match Pin::new(commit).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(index)) => {
                    assert!(
                        history.get(index as usize - 1).is_none_or(|found| found == row),
                        "row {row} is not at {index}"
                    );
                    assert!(self.opened_at.writer_epoch == 0 || index == self.opened_at.next_index + number);
                }
                Poll::Ready(Err(LogError::OutcomeUnknown(_) | LogError::IndexLost)) | Poll::Pending => {}
                Poll::Ready(Err(error)) => assert_eq!(position, None, "row {row} has failed: {error}"),
            }
        }
    }
}

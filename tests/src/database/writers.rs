//! Rival writers, seals and truncations, over a link that loses calls and responses, and delivers calls late. The promises:
//!
//! - The log holds a prefix of each writer's rows, in order, and the writer's outcomes say which.
//! - After a fence, only rows of that epoch or later ones follow. After a seal, none does.
//! - Bounds reflect every command that was acknowledged before they were requested.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::task::{Context, Poll, Waker};

use synod::GroupId;
use synod::log::{Bounds, Commit, LogError};
use synod::simulation::{SimCall, SimOutcome, SimWriter};

use super::cluster::{Cluster, PART_BYTES};
use super::features::Feature;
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
    id: GroupId,
    uid: u128,
    node: usize,
    opened_at: Bounds,
    pipeline: SimWriter,
    outcomes: VecDeque<Receiver<SimOutcome>>,
    appends: Vec<Append>,
}

#[derive(Default)]
struct Link {
    /// Attempts that their callers have given up on, with the times of their arrivals.
    late: Vec<(u64, GroupId, SimCall)>,
}

impl Link {
    fn send(&mut self, cluster: &mut Cluster, node: usize, id: GroupId, call: SimCall) -> Receiver<SimOutcome> {
        let ((sender, outcome), at) = (channel(), cluster.host_of(node, id));
        let has_faults = cluster.shared.lock().has_faults;
        // An attempt arrives at most once, as over TCP: its rejection proves that it has no effect.
        match has_faults.then(|| cluster.below(24)) {
            Some(0..2) => self.late.push((cluster.now_ns + cluster.below(4 * cluster.failover_ns()), id, call)),
            _ if !cluster.runs(at) => {}
            Some(2) => {}
            Some(3) => cluster.with_shard(at, |shard| shard.log_call(id, call, drop)),
            _ => cluster.with_shard(at, |shard| shard.log_call(id, call, move |outcome| drop(sender.send(outcome)))),
        }
        outcome
    }

    fn send_anywhere(&mut self, cluster: &mut Cluster, id: GroupId, call: SimCall) -> Receiver<SimOutcome> {
        let node = cluster.any_node();
        self.send(cluster, node, id, call)
    }
}

fn receive(outcome: &Receiver<SimOutcome>) -> Option<SimOutcome> {
    outcome.try_recv().map_or_else(|error| (error == TryRecvError::Disconnected).then_some(SimOutcome::UNKNOWN), Some)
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
            let commit = writer.pipeline.append(expected, &row.to_le_bytes().repeat(copies));
            writer.appends.extend(commit.map(|commit| Append { row, expected, commit }));
        }
    }

    pub(super) fn are_done(&self) -> bool {
        self.commands.is_empty() && self.writers.iter().all(|writer| writer.pipeline.settled().is_some())
    }

    /// No replica that has caught up may show an earlier first index.
    pub(super) fn first_index(&self, uid: u128) -> u64 {
        self.promises.get(&uid).map_or(0, |promises| promises.first_index)
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster) {
        let now_ns = cluster.now_ns;
        for (_, id, call) in Vec::from_iter(self.link.late.extract_if(.., |(at_ns, ..)| *at_ns <= now_ns)) {
            self.link.send_anywhere(cluster, id, call);
        }
        for command in std::mem::take(&mut self.commands) {
            let open = self.step_command(cluster, command);
            self.commands.extend(open);
        }
        self.writers.iter_mut().for_each(|writer| writer.step(cluster, &mut self.link));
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
                Goal::Truncate => SimCall::truncate(bounds, 1 + cluster.below(bounds.next_index)),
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
        let (pipeline, node) = (SimWriter::new(opened_at, session, timeout_ns, 40), cluster.any_node());
        self.writers.push(Writer {
            id,
            uid,
            node,
            opened_at,
            pipeline,
            outcomes: VecDeque::new(),
            appends: Vec::new(),
        });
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
    fn step(&mut self, cluster: &mut Cluster, link: &mut Link) {
        loop {
            let outcome = self.outcomes.front().and_then(receive);
            let has_outcome = outcome.is_some() && self.outcomes.pop_front().is_some();
            if outcome.as_ref().is_some_and(|outcome| outcome.result().is_none()) {
                tracing::debug!(ms = cluster.now_ms(), self.id, node = self.node + 1, ?outcome, "a writer retries");
                self.node = cluster.any_node();
            }
            if !self.pipeline.advance(outcome, cluster.now_ns) {
                self.outcomes.clear();
            }
            if !has_outcome {
                break;
            }
        }
        while let Some(call) = self.pipeline.next_call(cluster.now_ns) {
            self.outcomes.push_back(link.send(cluster, self.node, self.id, call));
        }
    }

    /// A group may be dropped before a state machine has applied its last rows, so the history may end early.
    fn check(&mut self, database: &Database) {
        let (history, settled) = (database.history(self.uid), self.pipeline.settled().and_then(Result::ok));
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

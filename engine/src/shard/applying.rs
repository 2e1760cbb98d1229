//! Applies chosen slots, then delivers the outcomes to their proposers.
//!
//! Invariants:
//! - Slots are applied one at a time, in order, and only once chosen.
//! - A proposal succeeds only if the value chosen in its slot has the ballot at which it was proposed.

use synod_core::planted::{Bug, is};
use synod_core::{Body, Slot, Value};

use super::Shard;
use super::callers::Callers;
use super::group::{GroupKind, Reply, rewind};
use super::prefetch::Work;
use crate::api::outcome::{Committed, Executed, ExecutedBatch, ProposeError};
use crate::marks::{Mark, mark};
use crate::metrics::RecordWeighted;
use crate::state::apply::Effect;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::placements::Piece;
use crate::state::requests::{RequestKey, Standing};

impl Shard {
    pub(super) fn on_chosen(&mut self, at: GroupIdx, up_to: Slot) {
        let group = &mut self.groups[at];
        for pending in group.pending.iter_mut().take_while(|p| p.slot <= up_to) {
            if pending.times.chosen == 0 {
                pending.times.chosen = self.now_ns;
            }
        }
        if !group.chosen {
            group.chosen = true;
            self.chosen.push(at);
        }
        self.beat(at);
    }

    pub(super) fn apply_chosen(&mut self) {
        for step in 0.. {
            self.prefetch(Work::Apply, step, |later| self.chosen.iter().rev().nth(later - step).copied());
            let Some(at) = self.chosen.pop() else { return };
            self.groups[at].chosen = false;
            let chosen = self.groups[at].replica.log().chosen();
            while self.groups[at].apply.slot < chosen {
                self.apply_next(at);
                if self.fatal.is_some() {
                    return;
                }
            }
            self.wake_readers(at);
            self.hint_interested(at);
        }
    }

    fn apply_next(&mut self, at: GroupIdx) {
        let now_ns = self.now_ns;
        let group = &mut self.groups[at];
        let slot = group.apply.slot.next();
        debug_assert!(slot <= group.replica.log().chosen(), "only chosen slots are applied");
        let entry = group.replica.log().get(slot).expect("unapplied chosen slots are in memory");
        let value: Value<Payload> = entry.value.clone();
        let made = group.apply.directory.len();
        let request = match &value.body {
            Body::Batch(batch) => RequestKey::of(batch.header().client, batch.header().sequence),
            _ => None,
        };
        let standing = request.map(|key| group.apply.standing(key));
        let effect = group.apply.apply(slot, &value);
        match effect {
            Effect::Void => mark(Mark::BatchVoid),
            Effect::Duplicate(_) => mark(Mark::BatchDuplicate),
            Effect::Sessions if group.kind == GroupKind::Directory => {
                // A placement command affects one group, so avoid rescanning a catalog that may have very many.
                let is_piece = matches!(&value.body, Body::Batch(of) if Piece::of(of.header().client, 0).is_some());
                if !is_piece || group.apply.directory.len() < made {
                    self.made.note_applied(group.names.home);
                }
                if let (Some(created), Body::Batch(batch)) = (group.apply.directory.get(slot), &value.body) {
                    self.made.receipts.record(created.id, slot, batch.header().crc);
                }
                self.note_placements(at, false);
            }
            Effect::Sessions => {
                self.expiry.note_session(at, slot, now_ns);
                if let Some(requests) = &group.apply.requests {
                    group.answers.release(0..requests.oldest().map_or(u64::MAX, |(_, index)| index));
                }
            }
            Effect::Entries { .. } if request.is_some() => {
                self.expiry.note_request(at, slot, now_ns);
                if let Some(Standing::Follows(index)) = standing {
                    group.answers.release(index..index + 1);
                }
            }
            Effect::UnknownSession => mark(Mark::SessionUnknown),
            _ => {}
        }
        let group = &mut self.groups[at];
        if value.is_stub() {
            // A witness stores no payloads and has no state machine.
        } else if let (Effect::Entries { first_index }, Body::Batch(payload)) = (effect, &value.body) {
            let header = payload.header();
            group.indexes.push(slot, header.slots(), first_index);
            group.expect_answers(slot, value.origin, first_index);
            let committed = Committed { slot: slot.0, first_index, count: header.entries };
            let watcher = if header.client == 0 { None } else { self.watch_batch(at, header, committed) };
            if header.part.is_some() {
                if self.groups[at].machine_next == first_index {
                    self.feed_machine(at);
                }
            } else if self.may_hand_over(at) {
                payload.with_body(|body| self.hand_over(at, slot, first_index, body));
                if self.fatal.is_some() {
                    return;
                }
            }
            self.note_applied(at, u64::from(header.entries), u64::from(header.bytes));
            watcher.into_iter().for_each(|run| self.note_outcome(at, run, Ok(committed)));
        } else if let (Effect::Part, Body::Batch(payload)) = (effect, &value.body) {
            self.note_applied(at, 0, u64::from(payload.header().bytes));
        }
        self.note_chain(at);
        let session_mark = self.groups[at].kind.session_mark();
        while let Some(pending) = self.groups[at].pending.front()
            && pending.slot <= slot
        {
            let queue = &mut self.groups[at].pending;
            let pending = queue.pop_front().expect("the queue is not empty");
            rewind(queue);
            self.note_unanswered(at, &pending);
            self.proposals.slots -= 1;
            self.proposals.slot_bytes -= pending.bytes;
            debug_assert!(self.proposals.slots > 0 || self.proposals.slot_bytes == 0);
            pending.times.record(&mut self.phases, now_ns, u64::from(pending.entries));
            self.proposals.rounds.end(&pending.times);
            self.admission.note_slot(now_ns.saturating_sub(pending.times.closed));
            let ours = value.origin == pending.origin && pending.slot == slot;
            let mut first = match effect {
                Effect::Entries { first_index } => first_index,
                _ => 0,
            };
            for run in pending.runs {
                let count = run.count;
                let outcome = match effect {
                    _ if !ours => Err(ProposeError::Superseded),
                    Effect::Entries { .. } => Ok(Committed { slot: slot.0, first_index: first, count }),
                    Effect::Duplicate(Some((slot, first_index))) => Ok(Committed { slot: slot.0, first_index, count }),
                    Effect::Duplicate(None) => Err(ProposeError::Duplicate),
                    Effect::OutOfSession => Err(ProposeError::OutOfSession),
                    Effect::UnknownSession => Err(ProposeError::SessionExpired),
                    // A session's id is derived from the slot that opened it.
                    Effect::Sessions => Ok(Committed { slot: slot.0 ^ session_mark, first_index: 0, count: 0 }),
                    Effect::Void | Effect::Part | Effect::Nothing => Err(ProposeError::Superseded),
                };
                first += u64::from(count);
                self.note_outcome(at, run, outcome);
            }
        }
    }

    /// Delivers outcomes to proposers, then wakes this shard's producers so that they can propose again in this turn.
    pub(super) fn deliver_completions(&mut self) {
        let (mut callers, mut took_ns) = (0, 0);
        while !self.proposals.completions.is_empty() {
            let mut completions = std::mem::take(&mut self.proposals.completions);
            if is(Bug::AnswersAreDropped) {
                completions.truncate(64);
            }
            let (mut completions, mut tasks) = (completions.into_iter(), Callers::default());
            while let Some((run, at, outcome)) = completions.next() {
                Callers::prefetch(completions.as_slice());
                self.proposals.completed += outcome.map_or(0, |_| u64::from(run.count));
                // Forwarded entries are counted by the leader, not by watching replicas.
                let is_counted = !matches!(run.reply, Reply::Watched(_));
                if is_counted {
                    self.measures.count(run.count, outcome.err());
                }
                if is_counted && outcome.is_ok() {
                    let total = self.now_ns.saturating_sub(run.submitted_ns);
                    self.phases.total.record_weighted(total, u64::from(run.count));
                }
                if outcome.is_ok() && matches!(run.reply, Reply::Awaited(_) | Reply::Callback(_) | Reply::Executed(_)) {
                    (callers, took_ns) = (callers + 1, self.now_ns.saturating_sub(run.submitted_ns));
                }
                match run.reply {
                    Reply::Local(producer) => self.complete_producer(producer, at, run.tag, run.count, outcome),
                    Reply::Client(connection, request) => self.reply_append(connection, request, outcome),
                    Reply::Awaited(caller) => tasks.complete(caller, outcome),
                    Reply::Callback(reply) => reply(outcome),
                    Reply::Executed(reply) => reply(outcome.map(|committed| {
                        let answer = self.groups[at].answers.take(committed.first_index);
                        Executed { committed, answer }
                    })),
                    Reply::ExecutedBatch(reply) => reply(outcome.map(|committed| ExecutedBatch {
                        committed,
                        answers: self.groups[at].answers.take_all(committed),
                    })),
                    Reply::Forwarded(forwarded) => self.judge_attempt(*forwarded, outcome),
                    Reply::Watched(watched) => outcome.into_iter().for_each(|of| self.report_answers(at, &watched, of)),
                }
            }
        }
        let (submitters, submitted_ns) = self.forwarding.take_answered();
        let took_ns = if submitters > 0 { self.now_ns.saturating_sub(submitted_ns) } else { took_ns };
        self.proposals.refill.note_answered(callers + submitters, took_ns, self.now_ns);
        self.wake_producers();
    }
}

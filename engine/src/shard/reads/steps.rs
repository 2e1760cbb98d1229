//! Steps that drive a replica or span many parts: starting reads and responding to them.

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Ballot, Body, Slot};

use super::entries::read_memory;
use super::interest::hint_now;
use super::read_index::{Asked, PointRead, PointReply, on_round, push_list, set_targets, who_may_lead};
use crate::api::limits::{LOG_READS_MAX, POINT_READS_MAX, READ_BYTES_MAX};
use crate::api::outcome::{Epoch, GroupId};
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
use crate::client::protocol::ReplyV1;
use crate::codec::wire::points::{ListEntry, ListHeader};
use crate::codec::wire::{Malformed, points};
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::request::{Purpose, ReadRequest, ReplyTo};
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Reads one part of the large entry at an index.
    pub(crate) fn read_part(&mut self, id: GroupId, index: u64, part: u32, reply: ReplyTo<ReplyV1>) {
        let failed = |text: &str| ReplyV1::Failed { text: text.into() };
        let Some(at) = self.groups.find(id) else {
            return self.clients.answer(
                reply,
                failed(&self.catalog.not_readable_here(id, &self.cx, &self.groups, &self.peers).to_string()),
                &mut self.cx,
            );
        };
        let group = &self.groups[at];
        let (first_index, next_index) = (group.first_index(), group.apply.next_index);
        if index < first_index {
            return self.clients.answer(reply, ReplyV1::Trimmed { first_index }, &mut self.cx);
        }
        let place = group.indexes.partition_point(|(_, first)| *first < index);
        let large = group.indexes.get(place).filter(|(_, first)| *first == index);
        let Some((first, slots)) = large.map(|(first, _)| (*first, group.indexes.slots(*first))) else {
            return self.clients.answer(reply, failed("there is no large entry at this index"), &mut self.cx);
        };
        if u64::from(part) >= slots || slots == 1 {
            return self.clients.answer(reply, failed("the entry has no such part"), &mut self.cx);
        }
        let slot = Slot(first.0 + u64::from(part));
        let answer = |bytes| ReplyV1::Part { index, part, parts: slots as u32, next_index, bytes };
        let log = group.replica.log();
        if slot > log.floor() {
            let entry = log.get(slot).expect("chosen slots above the floor are in memory");
            let Body::Batch(payload) = &entry.value.body else { unreachable!("parts are batches") };
            let answer = answer(payload.with_body(<[u8]>::to_vec));
            return self.clients.answer(reply, answer, &mut self.cx);
        }
        match self.storage.index().get(group.names.uid, slot.0) {
            Some(place) => {
                let answer = answer(Vec::new());
                self.storage.read_disk(vec![place.record()], Purpose::Part { group: at, slot, answer, reply });
            }
            None => self.clients.answer(reply, ReplyV1::Trimmed { first_index: index + 1 }, &mut self.cx),
        }
    }

    /// Queues a read, to be served at the end of this turn at the earliest.
    pub(crate) fn read_point(&mut self, id: GroupId, read: PointRead) {
        let refused = match self.groups.find(id) {
            None => self.catalog.not_readable_here(id, &self.cx, &self.groups, &self.peers),
            Some(_) if self.cx.stopping => ReadError::Stopping,
            Some(_) if self.cx.is_witness() => ReadError::Witness,
            Some(_) if self.reads.points.waiting >= POINT_READS_MAX => ReadError::Overloaded,
            Some(at) => return self.reads.wait_for_point(at, read, &self.cx, &mut self.groups, &mut self.peers),
        };
        self.answer_point(None, read.reply, Err(refused));
    }

    /// Serves the reads that are ready. Runs after all inputs of the turn, and after applying the slots that they
    /// chose.
    pub(crate) fn serve_points(&mut self) {
        for at in std::mem::take(&mut self.reads.points.groups) {
            self.serve_points_of(at);
            if !self.groups[at].reads.points.is_empty() {
                self.reads.points.groups.push(at);
            }
        }
        debug_assert_eq!(self.reads.points.groups.is_empty(), self.reads.points.waiting == 0);
    }

    fn serve_points_of(&mut self, at: GroupIdx) {
        let now_ns = self.cx.now_ns;
        let mut reads = std::mem::take(&mut self.groups[at].reads.points);
        debug_assert!(reads.len() <= self.reads.points.waiting);
        let by_lease = set_targets(&self.groups[at], &mut reads, &self.cx, &self.peers, &self.leadership);
        let group = &self.groups[at];
        let applied = group.apply.next_index - 1;
        // An entry counts as applied only once the state machine has applied it.
        let machine_next =
            if is_any(AnyBug::ReadsOutrunApplyThreads) { group.delivery.machine_next() } else { group.applied_next() };
        let ready = if group.has_machine() { applied.min(machine_next - 1) } else { applied };
        // A frozen group must not start an apply job.
        let holds_queries = group.is_machine_lent() || group.still && self.applier.feeding().has_threads();
        let away = group.checkpoints.away;
        let point = |index, ballot: Option<Ballot>| ReadPoint { index, epoch: ballot.map(Epoch) };
        let servable = |read: &PointRead| match (&read.reply, read.consistency) {
            // The follower waits for its own state machine.
            (PointReply::Peer(..), _) => read.target.map(|(index, ballot)| point(index, Some(ballot))),
            // A checkpoint is being restored, so the state machine's data is unreadable, even in external storage.
            _ if away => None,
            (PointReply::Query(_), _) if holds_queries => None,
            (_, Consistency::Stale) => Some(point(ready, None)),
            (_, Consistency::AtLeast(index)) => (index <= ready).then(|| point(ready, None)),
            _ => read.target.filter(|(index, _)| *index <= ready).map(|(_, ballot)| point(ready, Some(ballot))),
        };
        let mut answered = Vec::new();
        let mut expired = Vec::new();
        let is_over = |read: &PointRead| read.until_ns <= now_ns || read.asker.is_gone();
        for read in reads.extract_if(.., |read| servable(read).is_some() || is_over(read)) {
            match servable(&read) {
                Some(point) => answered.push((read.reply, point)),
                None => expired.push(read),
            }
        }
        self.reads.points.waiting -= answered.len() + expired.len();
        self.reads.ask_point(at, &mut reads, by_lease, &self.cx, &mut self.groups, &self.peers);
        debug_assert!(self.groups[at].reads.points.is_empty(), "no read arrives while reads are served");
        self.groups[at].reads.points = reads;
        for (reply, point) in answered {
            self.answer_point(Some(at), reply, Ok(point));
        }
        for read in expired {
            mark(Mark::PointReadExpired);
            let is_led =
                self.groups[at].leader_of().is_some() || !who_may_lead(&self.groups[at], &self.peers).is_empty();
            let error = if is_led || read.consistency == Consistency::Stale {
                ReadError::TimedOut
            } else {
                ReadError::NotLeader { leader: None }
            };
            self.answer_point(None, read.reply, Err(error));
        }
    }

    /// Handles a confirmation or ReadIndex message from a peer.
    pub(crate) fn on_list(&mut self, peer: usize, kind: u8, body: &[u8]) -> Result<(), Malformed> {
        let (header, entries) = points::decode(body)?;
        match kind {
            points::ROUND => {
                on_round(peer, header, entries, &self.cx, &mut self.groups, &mut self.peers, &mut self.storage)
            }
            points::ROUND_ANSWER => {
                self.reads.on_round_answer(peer, header, entries, &self.cx, &mut self.groups, &self.peers)
            }
            points::POINTS => self.reads.on_points(peer, header, entries, &self.cx, &mut self.groups, &mut self.peers),
            points::POINTS_ANSWER => self.on_points_answer(peer, header, entries),
            _ => return Err(Malformed("the kind of list")),
        }
        Ok(())
    }

    /// Handles a ReadIndex response, which serves all reads that were waiting when the request was sent.
    fn on_points_answer(&mut self, peer: usize, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        if header.number >= self.reads.points.next {
            return;
        }
        for entry in entries {
            let Some(at) = self.groups.find_uid(entry.uid) else { continue };
            for read in &mut self.groups[at].reads.points {
                if let Asked::Leader(number, _) = read.asked
                    && number <= header.number
                    && read.target.is_none()
                {
                    read.target = Some((entry.number, entry.ballot));
                }
            }
            if self.groups[at].apply.next_index <= entry.number {
                // A voter receives the missing entries anyway, but a non-voter would not fetch them until later.
                let leader = self.peers.address(&self.groups[at], peer);
                self.act(at, &[], |r, out| r.learn_now(leader, out));
            }
        }
    }

    fn answer_point(&mut self, at: Option<GroupIdx>, reply: PointReply, answer: Result<ReadPoint, ReadError>) {
        match reply {
            PointReply::Callback(reply) => reply(answer),
            PointReply::Query(query) => match (at.filter(|at| self.groups[*at].delivery.machine().is_some()), answer) {
                (Some(at), Ok(point)) if self.applier.feeding().has_threads() => {
                    self.applier.queue_query(at, (point, query), &mut self.groups)
                }
                (at, answer) => {
                    let machine = at.and_then(|at| self.groups[at].delivery.machine());
                    query(answer.map(|point| (point, machine)));
                }
            },
            PointReply::Client(connection, request) => {
                self.clients.reply(connection, request, &answer.into(), &mut self.cx);
            }
            PointReply::Peer(connection, number) => {
                let peer = self.peers.peer_with(connection);
                if let (Some(peer), Some(at), Ok(ReadPoint { index, epoch: Some(Epoch(ballot)) })) = (peer, at, answer)
                {
                    let header = ListHeader { number, ..ListHeader::default() };
                    let entry = ListEntry { uid: self.groups[at].names.uid, ballot, number: index };
                    push_list(peer, points::POINTS_ANSWER, &header, &[entry], &self.cx, &mut self.peers);
                    // The follower may not know yet that the read index is chosen.
                    hint_now(&self.groups[at], peer, &self.cx, &mut self.peers);
                }
            }
        }
    }

    /// Fails the reads of a removed group.
    pub(crate) fn forget_points(&mut self, at: GroupIdx, error: &ReadError) {
        self.reads.points.groups.retain(|of| *of != at);
        self.reads.points.round.retain(|(of, _)| *of != at);
        self.reads.points.forward.retain(|(_, of, _)| *of != at);
        for read in std::mem::take(&mut self.groups[at].reads.points) {
            self.reads.points.waiting -= 1;
            self.answer_point(None, read.reply, Err(error.clone()));
        }
    }

    /// Fails all reads because the node is stopping.
    pub(crate) fn fail_points(&mut self) {
        for at in std::mem::take(&mut self.reads.points.groups) {
            for read in std::mem::take(&mut self.groups[at].reads.points) {
                self.reads.points.waiting -= 1;
                self.answer_point(None, read.reply, Err(ReadError::Stopping));
            }
        }
        debug_assert_eq!(self.reads.points.waiting, 0);
    }

    /// Reads committed entries, or waits for them.
    pub(crate) fn read(&mut self, id: GroupId, mut request: ReadRequest) {
        request.bytes_max = request.bytes_max.min(READ_BYTES_MAX);
        let Some(at) = self.groups.find(id) else {
            let error = self.catalog.not_readable_here(id, &self.cx, &self.groups, &self.peers);
            self.clients.answer(request.reply, Err(error), &mut self.cx);
            return;
        };
        if self.cx.is_witness() {
            return self.clients.answer(request.reply, Err(ReadError::Witness), &mut self.cx);
        }
        self.read_at(at, request);
    }

    fn read_at(&mut self, at: GroupIdx, request: ReadRequest) {
        self.storage.want_cache(&self.cx);
        let group = &mut self.groups[at];
        let next_index = group.apply.next_index;
        group.retention.note_read(request.from_index.min(next_index));
        if request.from_index >= next_index {
            if request.wait_until_ns > self.cx.now_ns && !self.cx.stopping && !request.asker.is_gone() {
                if self.reads.tailing.waiters >= LOG_READS_MAX {
                    return self.clients.answer(request.reply, Err(ReadError::Overloaded), &mut self.cx);
                }
                self.reads.tailing.waiters += 1;
                group.reads.waiters.push(request);
                debug_assert!(group.reads.waiters.len() <= self.reads.tailing.waiters);
                self.reads.tailing.waiting.push(at);
                self.reads.show_interest(at, &self.cx, &self.groups, &mut self.peers);
            } else {
                let first_index = request.from_index;
                let none = CommittedEntries { first_index, next_index, ..CommittedEntries::default() };
                self.clients.answer(request.reply, Ok(none), &mut self.cx);
            }
            return;
        }
        let first_index = group.first_index();
        if request.from_index < first_index {
            self.clients.answer(request.reply, Err(ReadError::Trimmed { first_index }), &mut self.cx);
            return;
        }
        let start = group.indexes.partition_point(|(_, first)| *first <= request.from_index) - 1;
        let (slot, index) = group.indexes[start];
        let slots = group.indexes.slots(slot);
        if slots > 1 && request.whole {
            return self.applier.gather_for_reader(at, start, request, &mut self.cx, &self.groups, &mut self.clients);
        }
        if slots > 1 {
            let parts = slots as u32;
            let large = CommittedEntries { first_index: index, next_index, parts, ..CommittedEntries::default() };
            return self.clients.answer(request.reply, Ok(large), &mut self.cx);
        }
        if slot > group.replica.log().floor() {
            let answer = read_memory(group, start, &request);
            self.clients.answer(request.reply, Ok(answer), &mut self.cx);
            return;
        }
        let (slots, places) = self.storage.places_from(&self.groups[at], start, request.bytes_max);
        let firsts = slots.iter().map(|(_, first)| *first).collect();
        self.storage.read_disk(places, Purpose::Entries { group: at, request, firsts });
    }

    pub(crate) fn wake_readers(&mut self, at: GroupIdx) {
        if !self.groups[at].reads.waiters.is_empty() {
            for request in self.reads.take_waiters(&mut self.groups[at]) {
                self.read_at(at, request);
            }
        }
    }

    /// Completes waiting reads that have timed out or whose caller is gone. Visits only groups with readers.
    pub(crate) fn expire_reads(&mut self) {
        let mut waiting = std::mem::take(&mut self.reads.tailing.waiting);
        waiting.sort_unstable();
        waiting.dedup();
        for at in waiting {
            let now_ns = self.cx.now_ns;
            let waiters = &self.groups[at].reads.waiters;
            if waiters.iter().any(|r| r.wait_until_ns <= now_ns || r.asker.is_gone()) {
                self.wake_readers(at);
            } else if !waiters.is_empty() {
                self.reads.tailing.waiting.push(at);
            }
        }
    }
}

//! The read path's steps that span components: starting, serving and failing log reads and linearizable reads, and
//! handling ReadIndex messages.

use synod_core::{Ballot, Body, Slot};

use super::entries::{is_short_tail, read_memory, response_to};
use super::hints::send_hint_now;
use super::postponed::{PostponedRead, QueuedRead};
use super::read_index::{
    IndexRead, IndexReadReply, IssuedIndex, ReadRequestSent, assign_read_indexes, possible_leaders, push_list,
    read_position,
};
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::limits::{LOG_READS_MAX, PART_BYTES_MAX, POINT_READS_MAX, READ_BYTES_MAX};
use crate::api::outcome::{Epoch, GroupId};
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
use crate::codec::wire::read_index::{ListEntry, ListHeader};
use crate::codec::wire::{Malformed, read_index};
use crate::marks::{Mark, mark};
use crate::protocol::texts::RESTORING;
use crate::protocol::v1::ReplyV1;
use crate::shard::Shard;
use crate::shard::apply::delivery::ahead_of_history;
use crate::shard::clients::ClientLiveness;
use crate::shard::clients::replies::{ReadRequest, ReplyTo};
use crate::shard::context::request_address::RequestAddress;
use crate::shard::group::apply_job::Query;
use crate::shard::leadership::leases::{Confirmation, ConfirmationRequest};
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

impl Shard {
    /// Reads one part of the large entry at an index.
    pub(crate) fn read_part(
        &mut self,
        id: GroupId,
        index: u64,
        part: u32,
        client: ClientLiveness,
        reply: ReplyTo<ReplyV1>,
    ) {
        let failed = |text: &str| ReplyV1::Failed { text: text.into() };
        let Some(idx) = self.groups.find(id) else {
            let error = self.catalog.absent_read_error(id, &self.cx, &self.groups, &self.peers);
            return self.clients.send_response(reply, failed(&error.to_string()), &mut self.cx);
        };
        let group = &self.groups[idx];
        let first_index = group.visible_first_index();
        let next_index = group.apply.next_index;
        if group.apply.backup().hides(next_index) {
            return self.clients.send_response(reply, failed(RESTORING), &mut self.cx);
        }
        if index < group.first_readable_index() {
            return self.clients.send_response(reply, ReplyV1::Trimmed { first_index }, &mut self.cx);
        }
        let position = group.indexes.partition_point(|(_, first)| *first < index);
        let Some((first_slot, _)) = group.indexes.get(position).filter(|(_, first)| *first == index) else {
            return self.clients.send_response(reply, failed("there is no large entry at this index"), &mut self.cx);
        };
        let slots = group.indexes.slots(first_slot);
        if u64::from(part) >= slots || slots == 1 {
            return self.clients.send_response(reply, failed("the entry has no such part"), &mut self.cx);
        }
        if self.reads.postponed.blocks(&client) {
            let read = PostponedRead::Part { index, part, client, reply };
            return self.reads.postponed.push(group, read, &mut self.cx, &mut self.clients);
        }
        let slot = Slot(first_slot.0 + u64::from(part));
        let response = |bytes| ReplyV1::Part { index, part, parts: slots as u32, next_index, bytes };
        self.read_slot(idx, slot, index, response, client, reply);
    }

    /// Responds with the body of a batch in memory, or of a part of the large entry at `index`.
    pub(crate) fn read_slot(
        &mut self,
        idx: GroupIdx,
        slot: Slot,
        index: u64,
        response: impl Fn(Vec<u8>) -> ReplyV1,
        mut client: ClientLiveness,
        reply: ReplyTo<ReplyV1>,
    ) {
        let failed = |text: &str| ReplyV1::Failed { text: text.into() };
        let group = &self.groups[idx];
        let log = group.replica.log();
        if slot > log.floor() {
            let entry = log.get(slot).expect("chosen slots above the floor are in memory");
            let Body::Batch(payload) = &entry.value.body else { unreachable!("parts are batches") };
            return self.clients.send_response(reply, response(payload.with_body(<[u8]>::to_vec)), &mut self.cx);
        }
        if let Some(repair) = self.storage.repairs.repair_of_slots(idx, slot.0..slot.0 + 1, group) {
            client.set_charge(0);
            return match self.storage.repairs.damage_error(repair, group, index, &self.cx, &self.peers) {
                Some(error) => self.clients.send_response(reply, failed(&error.to_string()), &mut self.cx),
                None => self.storage.repairs.await_repair(ReadPurpose::Part {
                    group: idx,
                    slot,
                    response: response(Vec::new()),
                    client,
                    reply,
                }),
            };
        }
        match self.storage.wal.index().get(group.ids.uid, slot.0) {
            Some(location) => {
                client.set_charge(PART_BYTES_MAX);
                let purpose = ReadPurpose::Part { group: idx, slot, response: response(Vec::new()), client, reply };
                self.storage.wal.read_disk(vec![location.record()], purpose);
            }
            None => self.clients.send_response(reply, ReplyV1::Trimmed { first_index: index + 1 }, &mut self.cx),
        }
    }

    /// Queues a linearizable read, to be served at the end of this event loop turn at the earliest.
    pub(crate) fn start_index_read(&mut self, id: GroupId, read: IndexRead) {
        let error = match self.groups.find_current(id, &self.cx) {
            None => self.catalog.absent_read_error(id, &self.cx, &self.groups, &self.peers),
            Some(_) if self.cx.stopping => ReadError::Stopping,
            Some(_) if self.cx.is_witness() => ReadError::Witness,
            Some(_) if self.reads.read_index.waiting >= POINT_READS_MAX => ReadError::Overloaded,
            Some(idx) => return self.reads.queue_index_read(idx, read, &self.cx, &self.groups, &mut self.peers),
        };
        self.complete_index_read(None, read.reply, Err(error));
    }

    /// Serves the reads that are ready. Runs after all inputs of the turn, and after applying the slots that they
    /// chose.
    #[inline]
    pub(crate) fn serve_index_reads(&mut self) {
        if self.reads.read_index.groups.is_empty() {
            return;
        }
        for idx in std::mem::take(&mut self.reads.read_index.groups) {
            self.serve_group_index_reads(idx);
            if !self.reads.groups[idx].index_reads.is_empty() {
                self.reads.read_index.groups.push(idx);
            }
        }
        debug_assert_eq!(self.reads.read_index.groups.is_empty(), self.reads.read_index.waiting == 0);
    }

    /// Serves a group's reads that are ready, fails the expired ones, and requests a read index for the others.
    fn serve_group_index_reads(&mut self, idx: GroupIdx) {
        let now_ns = self.cx.now_ns;
        let mut reads = std::mem::take(&mut self.reads.groups[idx].index_reads);
        debug_assert!(reads.len() <= self.reads.read_index.waiting);
        let by_lease = assign_read_indexes(&self.groups[idx], &mut reads, &self.cx, &self.peers, &self.leadership);
        let group = &self.groups[idx];
        let applied = read_position(group);
        // An entry counts as applied only once the state machine has applied it.
        let machine_next = group.applied_next();
        let ready = if group.role.has_machine() { applied.min(machine_next - 1) } else { applied };
        // A migrating group must not start an apply job.
        let defers_queries = group.is_machine_in_job() || group.frozen && self.applier.scheduler().has_threads();
        let is_restoring = group.checkpoints.restoring || group.lacks_state() || group.apply.backup().hides(ready + 1);
        let point = |index, ballot: Option<Ballot>| ReadPoint { index, epoch: ballot.map(Epoch) };
        // The point at which a read is served now; `None` if the read must wait.
        let servable = |read: &IndexRead| match (&read.reply, read.consistency) {
            // These need only the read index. A follower waits for its own state machine.
            (IndexReadReply::Peer(..) | IndexReadReply::Audit(_), _) => {
                read.read_index.map(|issued| point(issued.index, Some(issued.ballot)))
            }
            // A checkpoint is awaited or restored, so the state machine's data is unreadable, even in external storage.
            _ if is_restoring => None,
            (IndexReadReply::Query(_), _) if defers_queries => None,
            (_, Consistency::Stale) => Some(point(ready, None)),
            (_, Consistency::AtLeast(index)) if index <= ready => Some(point(ready, None)),
            (_, Consistency::AtLeast(_)) => None,
            // The read index covers every write that completed before the read arrived, so the read is linearizable
            // once the state machine has applied that index.
            _ => match read.read_index {
                Some(issued) if issued.index <= ready => Some(point(ready, Some(issued.ballot))),
                _ => None,
            },
        };
        let mut served = Vec::new();
        let mut expired = Vec::new();
        let is_sealed = group.apply.control().is_sealed();
        // A sealed log never reaches an index beyond its end.
        let is_futile = |read: &IndexRead| match read.consistency {
            Consistency::AtLeast(index) => is_sealed && index >= group.apply.next_index,
            _ => false,
        };
        let is_expired = |read: &IndexRead| read.until_ns <= now_ns || is_futile(read) || read.client.is_disconnected();
        for read in reads.extract_if(.., |read| servable(read).is_some() || is_expired(read)) {
            match servable(&read) {
                Some(point) => served.push((read.reply, point)),
                None => expired.push(read),
            }
        }
        self.reads.read_index.waiting -= served.len() + expired.len();
        self.reads.request_read_index(
            &self.groups[idx],
            &mut reads,
            by_lease,
            &self.cx,
            &self.peers,
            &mut self.leadership,
        );
        debug_assert!(self.reads.groups[idx].index_reads.is_empty(), "no read arrives while reads are served");
        self.reads.groups[idx].index_reads = reads;
        for (reply, point) in served {
            self.complete_index_read(Some(idx), reply, Ok(point));
        }
        for read in expired {
            mark(Mark::PointReadExpired);
            let error = self.expired_read_error(idx, read.consistency);
            self.complete_index_read(None, read.reply, Err(error));
        }
    }

    /// The reason why a read could not be served before it expired.
    fn expired_read_error(&self, idx: GroupIdx, consistency: Consistency) -> ReadError {
        let group = &self.groups[idx];
        let has_leader = group.leader_node().is_some() || !possible_leaders(group, &self.peers).is_empty();
        if group.is_stranded(&self.cx, &self.peers) {
            ReadError::Disk(group.describe_missing_state())
        } else if group.apply.backup().is_restoring() {
            ReadError::Disk(RESTORING.into())
        } else if has_leader || consistency == Consistency::Stale {
            ReadError::TimedOut
        } else {
            ReadError::NotLeader { leader: None }
        }
    }

    /// Handles a confirmation or ReadIndex message from a peer.
    pub(crate) fn on_read_index_message(&mut self, peer: PeerIdx, kind: u8, body: &[u8]) -> Result<(), Malformed> {
        let (header, entries) = read_index::decode(body)?;
        match kind {
            read_index::ROUND => self.on_round(peer, header, entries),
            read_index::ROUND_RESPONSE => self.on_round_response(peer, header, entries),
            read_index::READ_INDEX => {
                self.reads.on_read_index_request(peer, header, entries, &self.cx, &self.groups, &mut self.peers)
            }
            read_index::READ_INDEX_RESPONSE => self.on_read_index_response(peer, header, entries),
            _ => return Err(Malformed("the kind of list")),
        }
        Ok(())
    }

    /// Handles a voter's confirmations of this node's ballots.
    fn on_round_response(&mut self, peer: PeerIdx, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        let Self { cx, groups, peers, leadership, reads, .. } = self;
        // A round that was never sent would confirm reads that have not arrived yet.
        if header.number >= reads.read_index.next {
            return;
        }
        for entry in entries {
            let Some(idx) = groups.find_uid(entry.uid) else { continue };
            // A learner is in no quorum, so its confirmation does not rule out another leader.
            let is_voter = peers.member_id_of(&groups[idx], peer).learner_peer().is_none();
            if is_voter {
                let has_promised = entry.number == 1 && header.grant_id > 0;
                let confirmation = Confirmation {
                    peer,
                    ballot: entry.ballot,
                    round: header.number,
                    sent_ns: header.sent_ns,
                    promised_under: has_promised.then_some(header.grant_id),
                };
                leadership.on_leader_confirmed(&groups[idx], confirmation, cx, peers);
            }
        }
    }

    /// Confirms to a leader which of its ballots this node still has promised.
    fn on_round(&mut self, peer: PeerIdx, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        let Self { cx, groups, peers, leadership, storage, .. } = self;
        if !storage.may_vote(cx, peers) {
            return;
        }
        let mut confirmed = Vec::new();
        for entry in entries {
            let request = ConfirmationRequest { peer, ballot: entry.ballot, wants_promise: entry.number == 1 };
            if let Some(idx) = groups.find_uid(entry.uid)
                && let Some(promised) = leadership.confirm_leader(&groups[idx], request, cx, peers, storage)
            {
                confirmed.push(ListEntry { number: u64::from(promised), ..entry });
                let group = &groups[idx];
                // A renewed lease promise keeps this voter from the pre-vote that would find its leader again.
                if promised && group.replica.leader().is_none() {
                    peers.send_message(group, entry.ballot.member(), &group.replica.leader_query());
                }
            }
        }
        let header = ListHeader { grant_id: peers.issued_grant_id(peer, cx), ..header };
        push_list(peer, read_index::ROUND_RESPONSE, &header, &confirmed, peers);
    }

    /// Handles a ReadIndex response, which serves all reads that were waiting when the request was sent.
    fn on_read_index_response(&mut self, peer: PeerIdx, header: ListHeader, entries: impl Iterator<Item = ListEntry>) {
        // A response to a request that was never sent proves nothing about the waiting reads.
        if header.number >= self.reads.read_index.next {
            return;
        }
        for entry in entries {
            let Some(idx) = self.groups.find_uid(entry.uid) else { continue };
            for read in &mut self.reads.groups[idx].index_reads {
                // A read with a higher number arrived after this request was sent, so the index may be too old for it.
                if let ReadRequestSent::Leader { number, .. } = read.sent
                    && number <= header.number
                    && read.read_index.is_none()
                {
                    read.read_index = Some(IssuedIndex { index: entry.number, ballot: entry.ballot });
                }
            }
            if read_position(&self.groups[idx]) < entry.number {
                // A voter receives the missing entries anyway, but a non-voter would not fetch them until later.
                let leader = self.peers.member_id_of(&self.groups[idx], peer);
                self.redirect_learner(idx, leader);
            }
        }
    }

    /// Responds to a read. `idx` is `None` if the read failed.
    pub(crate) fn complete_index_read(
        &mut self,
        idx: Option<GroupIdx>,
        reply: IndexReadReply,
        result: Result<ReadPoint, ReadError>,
    ) {
        match reply {
            IndexReadReply::Callback(reply) => reply(result),
            IndexReadReply::Audit(durable_index) => {
                if let (Some(idx), Ok(point)) = (idx, result)
                    && point.index < durable_index
                {
                    self.cx.fail(ahead_of_history(self.groups[idx].ids.id, durable_index, point.index));
                }
            }
            IndexReadReply::Query(query) => {
                let machine = idx.and_then(|idx| self.groups[idx].delivery.machine());
                let runs_on_apply_thread = machine.is_some() && self.applier.scheduler().has_threads();
                match (idx, result) {
                    (Some(idx), Ok(point)) if runs_on_apply_thread => {
                        self.applier.queue_query(idx, Query { point, run: query }, &mut self.groups)
                    }
                    (_, result) => query(result.map(|point| (point, machine))),
                }
            }
            IndexReadReply::Client(address) => {
                self.clients.reply(address, &result.into(), &mut self.cx);
            }
            IndexReadReply::Peer(RequestAddress { connection, request: number }) => {
                let peer = self.peers.peer_by_connection(connection);
                if let (Some(peer), Some(idx), Ok(ReadPoint { index, epoch: Some(Epoch(ballot)) })) =
                    (peer, idx, result)
                {
                    let header = ListHeader { number, ..ListHeader::default() };
                    let entry = ListEntry { uid: self.groups[idx].ids.uid, ballot, number: index };
                    push_list(peer, read_index::READ_INDEX_RESPONSE, &header, &[entry], &mut self.peers);
                    // The follower may not know yet that the read index is chosen.
                    send_hint_now(&self.groups[idx], peer, &mut self.peers);
                }
            }
        }
    }

    /// Fails a group's index reads, because the group is removed or the node is stopping.
    pub(crate) fn fail_group_index_reads(&mut self, idx: GroupIdx, error: &ReadError) {
        self.reads.read_index.groups.retain(|other| *other != idx);
        self.reads.read_index.round.retain(|request| request.group != idx);
        self.reads.read_index.forward.retain(|request| request.group != idx);
        for read in std::mem::take(&mut self.reads.groups[idx].index_reads) {
            self.reads.read_index.waiting -= 1;
            self.complete_index_read(None, read.reply, Err(error.clone()));
        }
    }

    /// Fails the index reads of all groups, because the node is stopping. Reads of log entries are not affected.
    pub(crate) fn fail_index_reads(&mut self) {
        for idx in std::mem::take(&mut self.reads.read_index.groups) {
            self.fail_group_index_reads(idx, &ReadError::Stopping);
        }
        debug_assert_eq!(self.reads.read_index.waiting, 0);
    }

    /// Reads committed entries, or waits for them.
    pub(crate) fn read(&mut self, id: GroupId, binding: &Binding, mut request: ReadRequest) {
        request.bytes_max = request.bytes_max.min(READ_BYTES_MAX);
        let is_meant = |idx: &GroupIdx| binding.bind(self.groups[*idx].ids.uid);
        let Some(idx) = self.groups.find_current(id, &self.cx).filter(is_meant) else {
            let error = self.catalog.absent_read_error(id, &self.cx, &self.groups, &self.peers);
            return self.clients.send_response(request.reply, Err(error), &mut self.cx);
        };
        if self.cx.is_witness() {
            return self.clients.send_response(request.reply, Err(ReadError::Witness), &mut self.cx);
        }
        self.read_at(idx, request);
    }

    /// Like [`Self::read`], in a group that has been looked up.
    pub(crate) fn read_at(&mut self, idx: GroupIdx, mut request: ReadRequest) {
        let Self { cx, groups, clients, peers, storage, applier, reads, .. } = self;
        storage.wal.enable_full_cache(cx);
        let group = &mut groups[idx];
        let next_index = group.apply.next_index;
        if group.apply.backup().hides(next_index) {
            return clients.send_response(request.reply, Err(ReadError::Disk(RESTORING.into())), cx);
        }
        group.retention.record_read(request.from_index.min(next_index));
        if request.from_index >= next_index {
            // The response to a client cannot show the seal, so the client would repeat its read without a pause.
            let can_see_seal = request.whole;
            let has_ended = can_see_seal && group.apply.control().is_sealed();
            let may_wait = !has_ended && request.wait_until_ns > cx.now_ns && !cx.stopping;
            if may_wait && !request.client.is_disconnected() {
                if reads.tailing.waiters >= LOG_READS_MAX {
                    return clients.send_response(request.reply, Err(ReadError::Overloaded), cx);
                }
                reads.tailing.waiters += 1;
                reads.groups[idx].waiters.push(request);
                debug_assert!(reads.groups[idx].waiters.len() <= reads.tailing.waiters);
                reads.tailing.waiting.push(idx);
                reads.subscribe_to_hints(idx, cx, groups, peers);
            } else {
                let empty = response_to(&request, Entries::new(), group);
                clients.send_response(request.reply, Ok(empty), cx);
            }
            return;
        }
        if let Some(repair) = storage.repairs.repair_of_entry(idx, request.from_index, group) {
            let error = match storage.repairs.damage_error(repair, group, request.from_index, cx, peers) {
                Some(error) => error,
                None if cx.stopping => ReadError::Stopping,
                None if group.frozen => ReadError::Moving,
                None if reads.tailing.waiters >= LOG_READS_MAX => ReadError::Overloaded,
                None => {
                    request.client.set_charge(0);
                    // A waiting read that has timed out is retried on every tick.
                    reads.tailing.waiters += 1;
                    reads.groups[idx].waiters.push(ReadRequest { wait_until_ns: 0, ..request });
                    return reads.tailing.waiting.push(idx);
                }
            };
            return clients.send_response(request.reply, Err(error), cx);
        }
        if request.from_index < group.first_readable_index() {
            let first_index = group.visible_first_index();
            return clients.send_response(request.reply, Err(ReadError::Trimmed { first_index }), cx);
        }
        let start = group.indexes.partition_point(|(_, first)| *first <= request.from_index) - 1;
        let (slot, index) = group.indexes.at(start);
        let slot_count = group.indexes.slots(slot);
        if slot_count > 1 && request.whole {
            return applier.reassemble_for_reader(idx, start, request, cx, groups, clients);
        }
        if slot_count > 1 {
            let parts = slot_count as u32;
            let large = CommittedEntries { first_index: index, next_index, parts, ..CommittedEntries::default() };
            return clients.send_response(request.reply, Ok(large), cx);
        }
        if reads.postponed.blocks(&request.client) && !is_short_tail(group, start) {
            return reads.postponed.push(group, PostponedRead::Entries(request), cx, clients);
        }
        if slot > group.replica.log().floor() {
            let response = read_memory(group, start, &request);
            return clients.send_response(request.reply, response, cx);
        }
        let bytes_max = request.bytes_max;
        let (slots, locations) = storage.wal.locations_from(group, start, bytes_max);
        // A reader that continues from its last response starts at a batch's first entry.
        let skip = (request.from_index - index) as usize;
        let ahead = if skip == 0 { storage.wal.take_read_ahead(&locations) } else { None };
        match ahead.filter(|(entries, _)| entries.body_bytes() <= bytes_max || slots.len() == 1) {
            Some((entries, expansion)) => {
                group.records.expansion = expansion;
                let response = response_to(&request, entries, group);
                clients.send_response(request.reply, Ok(response), cx);
            }
            None => {
                // A batch is read whole, even if it exceeds the request's limit.
                let first_batch_bytes = locations.first().map_or(0, |first| first.bytes as usize);
                request.client.set_charge(bytes_max.max(first_batch_bytes));
                storage.wal.read_disk_or_join(locations, ReadPurpose::Entries { group: idx, request, skip });
            }
        }
        if skip == 0 && !slots.is_empty() {
            let (_, next_locations) = storage.wal.locations_from(group, start + slots.len(), bytes_max);
            storage.wal.read_ahead(next_locations);
        }
    }

    /// Serves the reads that have waited for memory, as far as there is room.
    pub(crate) fn resume_postponed_reads(&mut self) {
        while let Some(QueuedRead { id, uid, read }) = self.reads.postponed.resume_next() {
            match read {
                _ if read.client().is_disconnected() => {}
                PostponedRead::Entries(request) => self.read(id, &Binding::to(uid), request),
                _ if self.groups.find(id).is_some_and(|idx| self.groups[idx].ids.uid != uid) => {
                    read.fail(ReadError::UnknownGroup(id), &mut self.cx, &mut self.clients)
                }
                PostponedRead::Part { index, part, client, reply } => self.read_part(id, index, part, client, reply),
            }
        }
    }

    /// Retries a group's tailing reads. A read that still has no entries and has not timed out waits again.
    #[inline(always)]
    pub(crate) fn wake_readers(&mut self, idx: GroupIdx) {
        if self.reads.tailing.waiters > 0 && !self.reads.groups[idx].waiters.is_empty() {
            for request in self.reads.take_waiters(idx) {
                self.read_at(idx, request);
            }
        }
    }

    /// Completes waiting reads that have timed out or whose caller is gone. Visits only groups with readers.
    pub(crate) fn expire_reads(&mut self) {
        self.storage.wal.expire_reads_ahead(self.cx.now_ns);
        let mut waiting = std::mem::take(&mut self.reads.tailing.waiting);
        waiting.sort_unstable();
        waiting.dedup();
        for idx in waiting {
            let now_ns = self.cx.now_ns;
            let waiters = &self.reads.groups[idx].waiters;
            if waiters.iter().any(|read| read.wait_until_ns <= now_ns || read.client.is_disconnected()) {
                self.wake_readers(idx);
            } else if !waiters.is_empty() {
                self.reads.tailing.waiting.push(idx);
            }
        }
    }
}

//! The steps of a slot: its proposal, its Accepts, and the votes. Each takes the core's [shortcut](synod_core::steady)
//! where that applies, and otherwise [`Shard::step_replica`].

use synod_core::steady::{Acceptance, Tally};
use synod_core::{RecordSeq, Timer, Vote};
use synod_wal::record::RecordHeader;

use super::Shard;
use super::groups::prefetch::PrefetchFor;
use super::storage::wal::frames::LastRecord;
use super::storage::wal::ledger::Grant;
use crate::api::outcome::GroupId;
use crate::codec::wire::{Ack, accept_header, decode_accept};
use crate::state::group_idx::GroupIdx;
use crate::state::payload::{BatchHeader, Payload, PayloadLocation};
use crate::state::peer_idx::PeerIdx;

impl Shard {
    /// Like [`Groups::prefetch`](super::groups::Groups::prefetch), for a loop that also uses the parts' columns.
    #[inline(always)]
    pub(super) fn prefetch(&self, work: PrefetchFor, idx: Option<GroupIdx>) {
        let Some(idx) = idx else { return };
        self.groups.prefetch(work, idx);
        self.writes.prefetch(work, idx);
        if matches!(work, PrefetchFor::Vote | PrefetchFor::Close) {
            self.leadership.prefetch(idx);
        }
    }

    /// Prefetches for the calls that are about to arrive, each given by its group and by whether it is a submission.
    pub(crate) fn expect_calls(&self, calls: impl Iterator<Item = (GroupId, bool)>) {
        for (group, is_submission) in calls {
            if !self.groups.are_many() {
                return;
            }
            match self.groups.find(group) {
                Some(idx) if is_submission => {
                    self.groups.prefetch(PrefetchFor::Submit, idx);
                    self.writes.forwarding.prefetch(group);
                }
                idx => self.prefetch(PrefetchFor::Admit, idx),
            }
        }
    }

    /// Proposes a batch in a group that can propose.
    #[inline(always)]
    pub(super) fn propose_slot(&mut self, grant: &Grant, idx: GroupIdx, batch: BatchHeader, location: PayloadLocation) {
        let spare = if location.with_parts(&[], |body| self.propose_next(grant, idx, batch, body)).is_some() {
            Some(location)
        } else {
            let payload = Payload::new(batch, location);
            self.step_granted(grant, idx, &[], |replica, out| _ = replica.propose(payload.clone(), out));
            payload.into_location()
        };
        if let Some(PayloadLocation::Closed(entries)) = spare {
            self.writes.recycle(entries);
        }
    }

    /// Proposes a batch by the shortcut. `None` if the shortcut does not apply.
    #[inline(never)]
    fn propose_next(&mut self, grant: &Grant, idx: GroupIdx, batch: BatchHeader, body: &[&[u8]]) -> Option<()> {
        let Self { cx, groups, peers, storage, catch_up, writes, .. } = self;
        let group = &mut groups[idx];
        if !group.is_live() {
            return None;
        }
        let mut appended = None;
        let recipients = group.replica.propose_next(|seq, record| {
            let last = LastRecord { group: idx, seq, is_awaited: true };
            let header = accept_header(group.ids.uid, record, batch);
            let (payload, span) = storage.wal.append_value(grant, last, &mut group.records, &header, body, cx);
            appended = Some(span);
            payload
        })?;
        catch_up.record_live_traffic(cx);
        writes.on_accepted(group, batch, cx.now_ns);
        for position in recipients {
            match peers.routes(group).peer_at(position) {
                Some(peer) => storage.wal.send_appended(peer, appended.expect("the core has called `append`")),
                None => group.replica.disconnected(group.replica.members()[position]),
            }
        }
        if self.leadership.timer(idx) != Timer::Progress {
            self.arm_timer(idx);
        }
        Some(())
    }

    /// Handles a record of a live group if it is the leader's next Accept. The shard must be allowed to vote.
    #[inline(always)]
    pub(super) fn accept_next(
        &mut self,
        grant: &Grant,
        idx: GroupIdx,
        peer: PeerIdx,
        header: &RecordHeader,
        body: &[u8],
    ) -> Option<()> {
        let Self { cx, groups, peers, storage, catch_up, writes, applier, reads, .. } = self;
        let accept = decode_accept(header, body)?;
        if storage.wal.memory_full() {
            return None;
        }
        let group = &mut groups[idx];
        let batch = BatchHeader::of(header);
        let leader = peers.voter_on(group, peer)?;
        let Acceptance { vote, chosen } = group.replica.accept_next(
            leader,
            accept,
            #[inline(always)]
            |seq, record| {
                let last = LastRecord { group: idx, seq, is_awaited: false };
                let header = accept_header(header.uid, record, batch);
                let (payload, _span) = storage.wal.append_value(grant, last, &mut group.records, &header, &[body], cx);
                payload
            },
        )?;
        catch_up.record_live_traffic(cx);
        writes.on_accepted(group, batch, cx.now_ns);
        storage.wal.send_vote_when_durable(group, peer, vote, peers);
        if chosen.is_some() {
            applier.schedule(idx, group);
        }
        reads.subscribe_to_hints(idx, cx, groups, peers);
        Some(())
    }

    /// Handles a vote in a live group.
    #[inline(always)]
    pub(super) fn count_vote(&mut self, idx: GroupIdx, peer: PeerIdx, ack: Ack) {
        let Ack { ballot, up_to, stable, .. } = ack;
        let group = &mut self.groups[idx];
        let member = self.peers.voter_on(group, peer).unwrap_or_else(|| self.peers.member_id_of(group, peer));
        if up_to > group.replica.log().chosen() {
            let needed = (group.replica.quorums().phase_2 - 1).max(1);
            self.writes.proposals_of(idx).record_ack_time(&ack, needed, self.cx.now_ns);
        }
        match group.replica.count_vote(member, ballot, up_to, stable) {
            Some(tally) => self.on_tally(idx, tally),
            None => self.step_replica(idx, move |replica, out| {
                replica.receive_vote(member, Vote::Accepted { ballot, up_to, stable }, out)
            }),
        }
        self.leadership.end_lingering(idx, &self.groups);
    }

    #[inline]
    pub(super) fn count_own_votes(&mut self, idx: GroupIdx, durable: RecordSeq) {
        match self.groups[idx].live_replica().and_then(|replica| replica.count_own_votes(durable)) {
            Some(tally) => self.on_tally(idx, tally),
            None => self.step_replica(idx, |replica, out| replica.durable(durable, out)),
        }
    }

    /// The progress timer stays armed: the next slot usually comes first.
    #[inline(always)]
    fn on_tally(&mut self, idx: GroupIdx, tally: Tally) {
        if let Tally::Chosen(up_to) = tally {
            self.on_chosen(idx, up_to);
        }
    }
}

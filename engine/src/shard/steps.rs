//! The steps of a slot: its proposal, its Accepts, and the votes. Each takes the core's [shortcut](synod_core::steady)
//! where that applies, and otherwise [`Shard::step_replica`].

use synod_core::steady::{Acceptance, Appended, Tally};
use synod_core::{MemberId, Message, RecordSeq, Vote};

use super::Shard;
use super::peers::peer::RecordChunk;
use crate::codec::wire::Ack;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

impl Shard {
    /// Proposes a batch in a group that can propose.
    pub(super) fn propose_slot(&mut self, idx: GroupIdx, batch: Payload) {
        let Some((appended, voters)) = self.groups[idx].live_replica().and_then(|of| of.propose_next(&batch)) else {
            return self.step_replica(idx, &[], |replica, out| _ = replica.propose(batch, out));
        };
        self.persist_batch(idx, appended, &batch, &[]);
        let ((frame, span), group) = (batch.framed().expect("it was just appended"), &mut self.groups[idx]);
        for to in voters {
            self.storage.send_record(
                group,
                to,
                RecordChunk::Shared(frame.clone(), span.start, span.end),
                &mut self.peers,
            );
        }
        self.leadership.arm_timer(idx, false, &mut self.cx, &mut self.groups, &self.peers);
    }

    /// `received` is the buffer that holds the message's value.
    #[inline]
    pub(super) fn receive(
        &mut self,
        idx: GroupIdx,
        (peer, member): (usize, MemberId),
        message: Message<Payload>,
        received: &[u8],
    ) {
        let accepted = self.groups[idx].live_replica().and_then(|replica| replica.accept_next(member, &message));
        let Some((Acceptance { appended, vote, chosen }, batch)) = accepted else {
            return self.step_replica(idx, received, |replica, out| replica.receive(member, message, out));
        };
        self.persist_batch(idx, appended, batch, received);
        self.storage.send_vote_after(idx, appended.seq, (peer as u16, vote), &self.groups, &mut self.peers);
        chosen.into_iter().for_each(|up_to| self.on_chosen(idx, up_to));
    }

    #[inline]
    pub(super) fn count_vote(&mut self, idx: GroupIdx, member: MemberId, Ack { ballot, up_to, stable, .. }: Ack) {
        match self.groups[idx].live_replica().and_then(|replica| replica.count_vote(member, ballot, up_to, stable)) {
            Some(tally) => self.on_tally(idx, tally),
            None => self
                .step_replica(idx, &[], |r, out| r.receive_vote(member, Vote::Accepted { ballot, up_to, stable }, out)),
        }
    }

    #[inline]
    pub(super) fn count_own_votes(&mut self, idx: GroupIdx, durable: RecordSeq) {
        match self.groups[idx].live_replica().and_then(|replica| replica.count_own_votes(durable)) {
            Some(tally) => self.on_tally(idx, tally),
            None => self.step_replica(idx, &[], |replica, out| replica.durable(durable, out)),
        }
    }

    #[inline]
    fn on_tally(&mut self, idx: GroupIdx, tally: Tally) {
        if let Tally::Chosen(up_to) = tally {
            self.on_chosen(idx, up_to);
            self.leadership.arm_timer(idx, false, &mut self.cx, &mut self.groups, &self.peers);
        }
    }

    /// The one copy of [`Self::persist`] that is specialised for batches.
    #[inline(never)]
    fn persist_batch(&mut self, idx: GroupIdx, appended: Appended, batch: &Payload, received: &[u8]) {
        self.persist(idx, (appended.seq, appended.chosen), &appended.record(batch.clone()), received);
    }
}

//! Leadership transfer: the leader stops proposing, and tells an up-to-date follower to campaign immediately.
//!
//! Invariants: the target is never a witness, and campaigns only while the old leader's ballot is still its promise.
//! Its Prepare carries that ballot.

use crate::action::Action;
use crate::ids::{Ballot, MemberId};
use crate::marks::{Mark, mark};
use crate::message::Message;
use crate::replica::{Out, Replica, Role};
use crate::value::Payload;

impl<P: Payload> Replica<P> {
    /// For an established leader: how many slots are unacknowledged by this voter, or not yet chosen.
    pub fn lag_of(&self, member: MemberId) -> Option<u64> {
        self.epoch()?;
        let index = self.members().iter().position(|voter| *voter == member)?;
        let (acked, _stable) = self.progress()[index];
        let acknowledged = acked.min(self.log().chosen());
        Some(self.log().last().0.saturating_sub(acknowledged.0))
    }

    /// Tells a voter to campaign. The caller must have stopped proposing, and must stop serving lease reads. `stays` is
    /// passed through to the voter.
    pub fn transfer_leadership(&self, to: MemberId, stays: bool, out: Out<'_, P>) {
        if let Some(ballot) = self.epoch()
            && let Role::Leader(leader) = &self.role
            && !self.electorate.is_witness(to)
        {
            // A target that lacks the commit index would have to fetch slots from this node, which may be slow or stop.
            out.push(Action::Send { to, message: leader.commit_message(self.log().chosen(), self.low) });
            out.push(Action::Send { to, message: Message::Campaign { ballot, stays } });
        }
    }

    pub(crate) fn on_campaign(&mut self, from: MemberId, ballot: Ballot, out: Out<'_, P>) {
        // A newer ballot makes the leadership transfer stale.
        let is_current = ballot.member() == from && ballot == self.promised();
        let may_campaign = matches!(self.role, Role::Follower) && !self.is_witness();
        if is_current && may_campaign {
            mark(Mark::CampaignOrdered);
            self.learning = None;
            self.campaign(ballot, out);
        }
    }
}

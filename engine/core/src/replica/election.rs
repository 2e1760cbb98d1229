//! Elections: pre-vote, then phase 1 over all open slots.
//!
//! Invariants:
//! - a candidate campaigns under its own id, above its promise, and persists its own promise before sending a Prepare,
//!   so no ballot is used twice;
//! - a promise counts once per voter, for its exact ballot and attempt, and only when all its reports have arrived;
//! - a promise counts only once the candidate has learned that acceptor's chosen prefix.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::action::{Action, Record};
use crate::held_vote::HeldVote;
use crate::ids::{Ballot, MemberId, RecordSeq, Slot};
use crate::leader::Leader;
use crate::marks::{Mark, mark};
use crate::message::{Message, Vote};
use crate::replica::{Out, Replica, Role, VOTERS_MAX};
use crate::value::{Body, Payload, Value};

/// The number of phase-1 attempts at one ballot before a new pre-vote.
const ATTEMPTS_MAX: u32 = 3;

const _: () = assert!(VOTERS_MAX <= u32::BITS as usize, "the pre-vote bitmap has a bit per voter");

/// A received promise, with the reports of accepted values that have arrived so far.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Promise<P> {
    chosen: Slot,
    expected: u32,
    reports: Vec<(Slot, Ballot, Value<P>)>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Stage<P> {
    /// `granted` is a bitmap, indexed by voter.
    PreVote {
        granted: u32,
    },
    Phase1 {
        own: RecordSeq,
        own_durable: bool,
        attempt: u32,
        promises: Vec<Option<Promise<P>>>,
    },
}

/// A campaigning replica's state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Candidate<P> {
    ballot: Ballot,
    /// In a leadership transfer, the old leader's ballot; otherwise zero.
    order: Ballot,
    stage: Stage<P>,
}

impl<P> Candidate<P> {
    /// True when the candidate's own promise has just become durable.
    pub(crate) fn own_promise_durable(&mut self, seq: RecordSeq) -> bool {
        match &mut self.stage {
            Stage::Phase1 { own, own_durable, .. } if !*own_durable && *own <= seq => {
                *own_durable = true;
                true
            }
            _ => false,
        }
    }
}

impl<P: Payload> Replica<P> {
    /// Asks all voters whether they would promise. No promise changes, so a replica that cannot win disrupts nobody.
    fn start_pre_vote(&mut self, out: Out<'_, P>) {
        assert!(!self.leads() && !self.is_witness(), "neither a leader nor a witness campaigns");
        // Reset `round_seen`, so that one stray message cannot inflate the rounds permanently.
        let round = core::mem::take(&mut self.round_seen).max(self.promised().round()) + 1;
        if round > Ballot::ROUND_MAX {
            return; // The rounds are used up: refuse to lead rather than wrap around.
        }
        let ballot = Ballot::new(round, self.electorate.own());
        let granted = 1 << self.electorate.index_of(ballot.member());
        self.following = None;
        self.learning = None;
        self.role = Role::Candidate(Candidate { ballot, order: Ballot::ZERO, stage: Stage::PreVote { granted } });
        let version = self.configuration.version;
        self.broadcast(&Message::PreVote { ballot, version }, out);
        self.conclude_pre_vote(out);
    }

    pub(crate) fn on_election_timeout(&mut self, out: Out<'_, P>) {
        if let Role::Candidate(candidate) = &mut self.role
            && let Stage::Phase1 { own, attempt, promises, .. } = &mut candidate.stage
            && *attempt < ATTEMPTS_MAX
        {
            mark(Mark::Phase1TriedAgain);
            *attempt += 1;
            for p in promises.iter_mut() {
                *p = None;
            }
            let version = self.configuration.version;
            let ballot = candidate.ballot;
            let order = candidate.order;
            let seq = *own;
            let vote = Vote::Prepare { ballot, attempt: *attempt, version, order };
            self.learning = None;
            for to in self.electorate.peers() {
                out.push(Action::SendAfter { to, vote: HeldVote::new(seq, vote.clone()) });
            }
            out.push(Action::RestartTimer);
            return;
        }
        self.start_pre_vote(out);
        out.push(Action::RestartTimer);
    }

    pub(crate) fn on_candidate_connected(&mut self, member: MemberId, out: Out<'_, P>) {
        let Role::Candidate(candidate) = &self.role else { return };
        let ballot = candidate.ballot;
        let version = self.configuration.version;
        match &candidate.stage {
            Stage::PreVote { .. } => {
                mark(Mark::PreVoteOverNewConnection);
                out.push(Action::Send { to: member, message: Message::PreVote { ballot, version } });
            }
            Stage::Phase1 { own, attempt, .. } => {
                mark(Mark::PrepareOverNewConnection);
                let vote = Vote::Prepare { ballot, attempt: *attempt, version, order: candidate.order };
                out.push(Action::SendAfter { to: member, vote: HeldVote::new(*own, vote) });
            }
        }
    }

    pub(crate) fn on_pre_vote(&mut self, from: MemberId, ballot: Ballot, out: Out<'_, P>) {
        if let Role::Leader(leader) = &self.role {
            mark(Mark::PreVoteAtLeader);
            // The sender does not know the leader: tell it.
            let message = leader.commit_message(self.log().chosen(), self.low);
            out.push(Action::Send { to: from, message });
        }
        if self.following.is_some_and(|following| following.ballot.member() == from) {
            mark(Mark::PreVoteFromLeader);
            // A leader that campaigns has stepped down, and its Resign was lost.
            self.leader_lost(out);
        }
        let led = matches!(self.role, Role::Leader(_)) || self.following.is_some();
        let promised = self.promised();
        let granted = !led && ballot > promised && ballot.round() <= promised.round() + Ballot::ROUND_JUMP_MAX;
        out.push(Action::Send { to: from, message: Message::PreVoteReply { ballot, granted, promised } });
    }

    pub(crate) fn on_pre_vote_reply(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        granted: bool,
        promised: Ballot,
        out: Out<'_, P>,
    ) {
        let index = self.electorate.index_of(from);
        let Role::Candidate(candidate) = &mut self.role else { return };
        let Stage::PreVote { granted: voters } = &mut candidate.stage else { return };
        if candidate.ballot != ballot {
            return;
        }
        if granted {
            *voters |= 1 << index;
            self.conclude_pre_vote(out);
        } else if promised.round() <= self.round_seen.saturating_add(Ballot::ROUND_JUMP_MAX) {
            mark(Mark::PreVoteRefused);
            // The next campaign uses a ballot above the rejecting voter's promise.
            self.round_seen = self.round_seen.max(promised.round());
        }
    }

    fn conclude_pre_vote(&mut self, out: Out<'_, P>) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        let Stage::PreVote { granted } = &candidate.stage else { return };
        assert_eq!(granted >> self.electorate.voters.len(), 0, "only voters grant pre-votes");
        // Require both the phase-1 and the phase-2 quorum: a leader that can commit nothing is useless.
        if (granted.count_ones() as usize) < self.electorate.quorums.both() {
            return;
        }
        let ballot = candidate.ballot;
        if ballot <= self.acceptor.promised {
            // A higher ballot was promised meanwhile; the timer starts a new pre-vote above it.
            self.role = Role::Follower;
            return;
        }
        self.begin_phase_1(ballot, Ballot::ZERO, out);
    }

    /// Persists the candidate's own promise, then sends Prepare to all voters.
    pub(crate) fn begin_phase_1(&mut self, ballot: Ballot, order: Ballot, out: Out<'_, P>) {
        assert!(!self.is_witness(), "a witness never leads");
        assert!(!self.leads(), "a leader steps down before it campaigns");
        assert!(ballot > self.promised(), "no ballot is used twice");
        assert_eq!(ballot.member(), self.electorate.own(), "a candidate uses its own ballot");
        self.following = None;
        self.acceptor.promised = ballot;
        self.round_seen = ballot.round();
        let own = self.persist(Record::Promise { ballot }, out);
        let promises = self.electorate.voters.iter().map(|_| None).collect();
        self.role = Role::Candidate(Candidate {
            ballot,
            order,
            stage: Stage::Phase1 { own, own_durable: false, attempt: 1, promises },
        });
        let version = self.configuration.version;
        for to in self.electorate.peers() {
            out.push(Action::SendAfter {
                to,
                vote: HeldVote::new(own, Vote::Prepare { ballot, attempt: 1, version, order }),
            });
        }
        out.push(Action::RestartTimer);
    }

    pub(crate) fn on_promise(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        attempt: u32,
        chosen: Slot,
        reports: u32,
        out: Out<'_, P>,
    ) {
        let index = self.electorate.index_of(from);
        let Role::Candidate(candidate) = &mut self.role else { return };
        let Stage::Phase1 { attempt: current, promises, .. } = &mut candidate.stage else { return };
        if candidate.ballot != ballot || *current != attempt {
            mark(Mark::PromiseStale);
            return;
        }
        promises[index] = Some(Promise { chosen, expected: reports, reports: Vec::new() });
        self.conclude_phase_1(out);
    }

    #[allow(clippy::too_many_arguments)]
    pub(crate) fn on_report(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        attempt: u32,
        slot: Slot,
        accepted: Ballot,
        value: Value<P>,
        out: Out<'_, P>,
    ) {
        let index = self.electorate.index_of(from);
        let Role::Candidate(candidate) = &mut self.role else { return };
        let Stage::Phase1 { attempt: current, promises, .. } = &mut candidate.stage else { return };
        let stale = candidate.ballot != ballot || *current != attempt;
        if stale || accepted >= ballot || value.origin > accepted {
            mark(Mark::ReportStale);
            return;
        }
        let Some(promise) = &mut promises[index] else { return };
        // Reports of accepted values follow their promise in slot order; drop any that is out of order.
        if slot.0.checked_sub(promise.chosen.0) != Some(1 + promise.reports.len() as u64)
            || promise.reports.len() as u32 == promise.expected
        {
            return;
        }
        promise.reports.push((slot, accepted, value));
        debug_assert!(promise.reports.len() <= promise.expected as usize);
        self.conclude_phase_1(out);
    }

    /// Becomes leader once a phase-1 quorum of complete promises has arrived.
    pub(crate) fn conclude_phase_1(&mut self, out: Out<'_, P>) {
        let Role::Candidate(candidate) = &self.role else { return };
        let Stage::Phase1 { own_durable: true, promises, .. } = &candidate.stage else { return };
        assert_eq!(promises.len(), self.electorate.voters.len(), "a new configuration ends a campaign");
        assert!(promises[self.electorate.index_of(self.electorate.own())].is_none(), "its own promise counts once");
        let prefix = self.log().chosen();
        // The candidate's own promise, which is durable.
        let mut counted = 1;
        let mut witness_promises = 0;
        let mut behind = None;
        for (index, promise) in promises.iter().enumerate() {
            let Some(promise) = promise else { continue };
            if promise.reports.len() as u32 != promise.expected {
                continue;
            }
            if promise.chosen > prefix {
                // Count the promise only after catching up to its commit index: never re-propose chosen slots.
                let member = self.electorate.voters[index];
                if behind.is_none() || !self.electorate.is_witness(member) {
                    behind = Some((member, promise.chosen));
                }
            } else {
                counted += 1;
                witness_promises += usize::from(self.electorate.is_witness(self.electorate.voters[index]));
            }
        }
        let needed = self.electorate.quorums.phase_1;
        let all = |_: usize| true;
        let full = |index: usize| !self.electorate.is_witness(self.electorate.voters[index]);
        let adopted = (counted >= needed).then(|| self.adopt(promises, prefix, all)).flatten();
        // If the non-witnesses are a quorum by themselves, a value that none of them holds was never chosen.
        let enough = counted - witness_promises >= needed && witness_promises > 0;
        let adopted = adopted.or_else(|| enough.then(|| self.adopt(promises, prefix, full)).flatten());
        // If only witnesses report a value, wait for its payload from another promise or from catch-up.
        let Some(adopted) = adopted else {
            if let Some((member, target)) = behind {
                mark(Mark::PromiseAhead);
                self.learn(member, target, out);
            }
            return;
        };
        if needed * 2 <= self.electorate.voters.len() {
            mark(Mark::ElectedByFew);
        }
        let ballot = candidate.ballot;
        assert!(ballot == self.promised(), "a candidate has promised its own ballot");
        if !adopted.is_empty() {
            mark(Mark::ValuesAdopted);
        }
        self.learning = None;
        self.lead(Leader::new(ballot, prefix.next(), &self.electorate, &self.config), adopted, out);
    }

    /// The values to re-propose after `prefix`: per slot, the one accepted at the highest ballot among the valid
    /// promises of the voters that `counts` selects, or a no-op for a hole. `None` if one of these values is available
    /// only as a stub: it may be chosen, so its payload must be found first.
    fn adopt(
        &self,
        promises: &[Option<Promise<P>>],
        prefix: Slot,
        counts: impl Fn(usize) -> bool,
    ) -> Option<Vec<Value<P>>> {
        let mut best: BTreeMap<Slot, (Ballot, &Value<P>)> = BTreeMap::new();
        let own_last = self.log().last();
        for slot in (prefix.0 + 1..=own_last.0).map(Slot) {
            let entry = self.log().get(slot).expect("the log is contiguous");
            best.insert(slot, (entry.accepted, &entry.value));
        }
        let counted = promises.iter().enumerate().filter(|(index, _)| counts(*index)).filter_map(|(_, p)| p.as_ref());
        let counted = counted.filter(|p| p.chosen <= prefix && p.reports.len() as u32 == p.expected);
        for (slot, accepted, value) in counted.flat_map(|p| &p.reports) {
            let better = best.get(slot).is_none_or(|(highest, _)| highest < accepted);
            // A ballot proposes at most one value per slot, so equal ballots mean equal values.
            if value.is_stub() && best.get(slot).is_some_and(|(highest, held)| highest == accepted && !held.is_stub()) {
                mark(Mark::StubMadeWhole);
            }
            if *slot > prefix && better {
                if best.contains_key(slot) {
                    mark(Mark::HigherBallotAdopted);
                }
                best.insert(*slot, (*accepted, value));
            }
        }
        let last = best.keys().next_back().copied().unwrap_or(prefix);
        let fill = Value { origin: self.promised(), body: Body::Noop };
        let mut adopted: Vec<(Slot, &Value<P>)> = (prefix.0 + 1..=last.0)
            .map(|slot| (Slot(slot), best.get(&Slot(slot)).map_or(&fill, |(_, value)| *value)))
            .collect();
        // Stop at a membership change: later slots need a phase 1 under the new configuration.
        if let Some(at) = adopted.iter().position(|(_, value)| matches!(value.body, Body::Configuration(_))) {
            adopted.truncate(at + 1);
        }
        let complete = adopted.into_iter().map(|(slot, value)| self.find_payload(promises, slot, value).cloned());
        complete.collect()
    }

    /// Finds the payload of a slot's value. (slot, origin) identifies a value, so any copy will do, whatever its
    /// accepted ballot and whether or not its promise counts.
    fn find_payload<'a>(
        &'a self,
        promises: &'a [Option<Promise<P>>],
        slot: Slot,
        value: &'a Value<P>,
    ) -> Option<&'a Value<P>> {
        if !value.is_stub() {
            return Some(value);
        }
        let reports = promises.iter().flatten().flat_map(|promise| &promise.reports);
        let reported = reports.filter(|(reported, ..)| *reported == slot).map(|(.., value)| value);
        let held = self.log().get(slot).map(|entry| &entry.value);
        let complete = held.into_iter().chain(reported).find(|other| other.completes(value));
        mark(if complete.is_some() { Mark::StubMadeWhole } else { Mark::OnlyAStub });
        complete
    }
}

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
    /// The acceptor's chosen prefix. Its reports start in the next slot.
    chosen: Slot,
    /// The number of reports that the acceptor has announced.
    expected: u32,
    reports: Vec<Report<P>>,
}

impl<P> Promise<P> {
    /// Whether all reports have arrived. Until then, a missing report may hide a chosen value.
    fn is_complete(&self) -> bool {
        self.reports.len() as u32 == self.expected
    }
}

/// A received [`Vote::Report`]: an acceptor's value in one slot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Report<P> {
    slot: Slot,
    accepted: Ballot,
    value: Value<P>,
}

/// Of the values found for a slot so far, the one accepted at the highest ballot.
struct Highest<'a, P> {
    accepted: Ballot,
    value: &'a Value<P>,
}

/// The voters whose reports decide which values a new leader adopts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reporters {
    All,
    /// All but the witnesses.
    FullVoters,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Stage<P> {
    /// `granted` is a bitmap, indexed by voter.
    PreVote { granted: u32 },
    Phase1 {
        /// The WAL record of the candidate's own promise.
        own: RecordSeq,
        own_durable: bool,
        attempt: u32,
        /// The other voters' promises, indexed by voter, so that no voter counts twice.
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
    /// Records that the WAL is durable up to `seq`. Returns true if the candidate's promise has just become durable.
    pub(crate) fn record_own_promise(&mut self, seq: RecordSeq) -> bool {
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

    /// The message with which a voter that must not campaign finds the leader of an idle group. A leader responds to
    /// every pre-vote with a Commit, and nobody grants this ballot.
    pub fn leader_query(&self) -> Message<P> {
        Message::PreVote { ballot: Ballot::ZERO, version: self.configuration.version }
    }

    /// Retries phase 1 at the same ballot while attempts remain, and otherwise starts a new pre-vote. A witness only sends
    /// a leader query.
    pub(crate) fn on_election_timeout(&mut self, out: Out<'_, P>) {
        if self.is_witness() {
            self.broadcast(&self.leader_query(), out);
            out.push(Action::RestartTimer);
            return;
        }
        if let Role::Candidate(candidate) = &mut self.role
            && let Stage::Phase1 { own, attempt, promises, .. } = &mut candidate.stage
            && *attempt < ATTEMPTS_MAX
        {
            mark(Mark::Phase1TriedAgain);
            *attempt += 1;
            promises.fill_with(|| None);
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

    /// Repeats the current request to a voter, which may have missed it.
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

    /// Grants a pre-vote if this replica has no leader and would promise the ballot.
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
        let has_leader = self.leads() || self.following.is_some();
        let promised = self.promised();
        let would_promise = ballot > promised && !ballot.jumps_too_far_from(promised.round());
        let granted = !has_leader && would_promise;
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
        } else if !promised.jumps_too_far_from(self.round_seen) {
            mark(Mark::PreVoteRefused);
            // The next campaign uses a ballot above the rejecting voter's promise.
            self.round_seen = self.round_seen.max(promised.round());
        }
    }

    /// Begins phase 1 once enough voters have granted the pre-vote.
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
        // Every Prepare waits for this record. After a restart the replica therefore campaigns above this ballot, and
        // cannot propose a second value in a slot at the same ballot.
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

    /// Stores a promise for the current ballot and attempt. An older promise could omit values accepted since.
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

    /// Adds a report of an accepted value to its sender's promise.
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
        // A valid report is of a vote before this ballot, for a value that was first proposed no later than that vote.
        let is_valid = accepted < ballot && value.origin <= accepted;
        if stale || !is_valid {
            mark(Mark::ReportStale);
            return;
        }
        let Some(promise) = &mut promises[index] else { return };
        // Reports follow their promise in slot order. Dropping any other report ensures that a duplicate cannot stand
        // in for a missing one.
        let is_next = slot.0.checked_sub(promise.chosen.0) == Some(1 + promise.reports.len() as u64);
        if !is_next || promise.is_complete() {
            return;
        }
        promise.reports.push(Report { slot, accepted, value });
        debug_assert!(promise.reports.len() <= promise.expected as usize);
        self.conclude_phase_1(out);
    }

    /// Becomes leader once a phase-1 quorum of complete promises has arrived. That quorum shares a voter with every
    /// phase-2 quorum, so its reports include every value that a lower ballot may have chosen after the chosen prefix.
    pub(crate) fn conclude_phase_1(&mut self, out: Out<'_, P>) {
        let Role::Candidate(candidate) = &self.role else { return };
        let Stage::Phase1 { own_durable: true, promises, .. } = &candidate.stage else { return };
        assert_eq!(promises.len(), self.electorate.voters.len(), "a new configuration ends a campaign");
        assert!(promises[self.electorate.index_of(self.electorate.own())].is_none(), "its own promise counts once");
        let prefix = self.log().chosen();
        // The candidate's own promise, which is durable.
        let mut counted = 1;
        let mut witness_promises = 0;
        // A voter whose chosen prefix is ahead of the candidate's, and that prefix.
        let mut ahead = None;
        for (index, promise) in promises.iter().enumerate() {
            let Some(promise) = promise else { continue };
            if !promise.is_complete() {
                continue;
            }
            let member = self.electorate.voters[index];
            let is_witness = self.electorate.is_witness(member);
            if promise.chosen > prefix {
                // The voter does not report its chosen slots, so they would look empty. Its promise counts only after
                // the candidate has learned those slots, preferably from a voter that has the payloads.
                if ahead.is_none() || !is_witness {
                    ahead = Some((member, promise.chosen));
                }
                continue;
            }
            counted += 1;
            if is_witness {
                witness_promises += 1;
            }
        }
        let needed = self.electorate.quorums.phase_1;
        let mut adopted = None;
        if counted >= needed {
            adopted = self.adopt(promises, prefix, Reporters::All);
        }
        // If the full voters are a quorum by themselves, a value that none of them holds was never chosen.
        let full_voters_suffice = counted - witness_promises >= needed;
        if adopted.is_none() && witness_promises > 0 && full_voters_suffice {
            adopted = self.adopt(promises, prefix, Reporters::FullVoters);
        }
        let Some(adopted) = adopted else {
            // There is no quorum yet, or only witnesses report a value. Wait for another promise, or for catch-up.
            if let Some((member, target)) = ahead {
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

    /// The values to re-propose after `prefix`: per slot, the one accepted at the highest ballot, or else a no-op.
    /// `None` if one of these values is available only as a stub: it may be chosen, so its payload must be found first.
    fn adopt(&self, promises: &[Option<Promise<P>>], prefix: Slot, reporters: Reporters) -> Option<Vec<Value<P>>> {
        let best = self.highest_accepted(promises, prefix, reporters);
        let last = best.keys().next_back().copied().unwrap_or(prefix);
        let noop = Value { origin: self.promised(), body: Body::Noop };
        let mut adopted = Vec::new();
        for slot in (prefix.0 + 1..=last.0).map(Slot) {
            let value = best.get(&slot).map_or(&noop, |highest| highest.value);
            adopted.push(self.find_payload(promises, slot, value)?.clone());
            if matches!(value.body, Body::Configuration(_)) {
                // Later slots need a phase 1 under the new configuration.
                break;
            }
        }
        Some(adopted)
    }

    /// For each slot after `prefix`, the value accepted at the highest ballot, in the candidate's own log or in a
    /// promise that counts.
    ///
    /// This is the central rule of Paxos. If a value was chosen at some ballot, a voter of the quorum has accepted it,
    /// and all higher ballots have proposed the same value. So the highest ballot's value is the only one that can have
    /// been chosen.
    fn highest_accepted<'a>(
        &'a self,
        promises: &'a [Option<Promise<P>>],
        prefix: Slot,
        reporters: Reporters,
    ) -> BTreeMap<Slot, Highest<'a, P>> {
        let mut best = BTreeMap::new();
        // The candidate counts towards the quorum, so its own log is a report too.
        let own_last = self.log().last();
        for slot in (prefix.0 + 1..=own_last.0).map(Slot) {
            let entry = self.log().get(slot).expect("the log is contiguous");
            best.insert(slot, Highest { accepted: entry.accepted, value: &entry.value });
        }
        for (index, promise) in promises.iter().enumerate() {
            let Some(promise) = promise else { continue };
            if reporters == Reporters::FullVoters && self.electorate.is_witness(self.electorate.voters[index]) {
                continue;
            }
            // These are the promises that `conclude_phase_1` has counted.
            let counts = promise.chosen <= prefix && promise.is_complete();
            if !counts {
                continue;
            }
            for &Report { slot, accepted, ref value } in &promise.reports {
                let so_far = best.get(&slot);
                // A ballot proposes at most one value per slot, so equal ballots mean equal values.
                let is_higher = so_far.is_none_or(|highest| highest.accepted < accepted);
                let has_payload =
                    so_far.is_some_and(|highest| highest.accepted == accepted && !highest.value.is_stub());
                if value.is_stub() && has_payload {
                    mark(Mark::StubMadeWhole);
                }
                if slot > prefix && is_higher {
                    if so_far.is_some() {
                        mark(Mark::HigherBallotAdopted);
                    }
                    best.insert(slot, Highest { accepted, value });
                }
            }
        }
        best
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
        let reported = reports.filter(|report| report.slot == slot).map(|report| &report.value);
        let held = self.log().get(slot).map(|entry| &entry.value);
        let complete = held.into_iter().chain(reported).find(|other| other.completes(value));
        mark(if complete.is_some() { Mark::StubMadeWhole } else { Mark::OnlyAStub });
        complete
    }
}

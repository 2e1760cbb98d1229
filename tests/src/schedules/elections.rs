//! Messages that reach a candidate in an order that random runs rarely produce.

use synod_core::{
    Action, Ballot, Body, Config, Configuration, MemberId, Message, RecordSeq, Recovered, Replica, ReplicaId, Slot,
    Value, Vote,
};

use super::{Schedule, schedules};
use crate::model::Batch;

/// A replica in phase 1 with a durable promise, which holds two values of round 1; its ballot; and another voter.
fn candidate() -> (Replica<Batch>, Ballot, MemberId) {
    let genesis = Configuration::genesis((1..=3).map(|node| (node, ReplicaId(node.into()).of_kind(false))));
    let (replica, other) = (genesis.voters[0].replica, genesis.voters[1].member);
    let [old, promised] = [1, 2].map(|round| Ballot::new(round, other));
    let entries = vec![(old, Value { origin: old, body: Body::EpochStart }); 2];
    let config = Config { replica, genesis, peers: 2, window_slots: 64, window_bytes: 1 << 20 };
    let (mut replica, out) =
        (Replica::new(config, Recovered { promised, entries, ..Recovered::default() }), &mut Vec::new());
    let ballot = Ballot::new(3, replica.members()[0]);
    replica.timeout(out);
    replica.receive(other, Message::PreVoteReply { ballot, granted: true, promised }, out);
    replica.durable(RecordSeq(1), out);
    (replica, ballot, other)
}

/// The voter may have accepted values since it made that promise.
fn a_promise_for_an_earlier_ballot_elects_nobody() {
    let (mut replica, ballot, other) = candidate();
    for (round, is_elected) in [(1, false), (3, true)] {
        let promise =
            Vote::Promise { ballot: Ballot::new(round, ballot.member()), attempt: 1, chosen: Slot::ZERO, reports: 0 };
        replica.receive_vote(other, promise, &mut Vec::new());
        assert_eq!(replica.leads(), is_elected);
    }
}

fn a_new_leader_sends_the_values_that_it_adopts_and_not_those_that_they_replace() {
    let ((mut replica, ballot, other), mut out) = (candidate(), Vec::new());
    let accepted = Ballot::new(2, other);
    replica.receive_vote(other, Vote::Promise { ballot, attempt: 1, chosen: Slot::ZERO, reports: 2 }, &mut out);
    for slot in [1, 2].map(Slot) {
        let value = Value { origin: accepted, body: Body::EpochStart };
        replica.receive_vote(other, Vote::Report { ballot, attempt: 1, slot, accepted, value }, &mut out);
    }
    let sent = out.iter().filter_map(|action| match action {
        Action::Send { to, message: Message::Accept { value, .. } } if *to == other => Some(value.origin),
        _ => None,
    });
    assert_eq!(Vec::from_iter(sent), [accepted, accepted, ballot]);
}

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_promise_for_an_earlier_ballot_elects_nobody shows StalePromisesCount,
    a_new_leader_sends_the_values_that_it_adopts_and_not_those_that_they_replace shows UnproposedIsSent,
};

//! Tests of the election queue.

use synod_core::{Ballot, MemberId, Vote};

use crate::shard::Shard;
use crate::shard::tests::started_with;
use crate::state::group_idx::GroupIdx;

/// Arms the group's election timer, and lets it fire.
fn time_out(shard: &mut Shard, idx: GroupIdx) {
    shard.restart_timer(idx);
    shard.cx.now_ns += 60_000_000_000;
    shard.fire_timers();
}

#[test]
fn a_transfer_that_interrupts_a_queued_election_leaks_no_place_in_the_limit() {
    let (mut shard, idx) = (started_with(1), GroupIdx::new(0));
    // Only this group has a timer, not the catalog.
    shard.leadership.cancel_election(GroupIdx::new(1));
    shard.leadership.elections.max = 0;
    time_out(&mut shard, idx);
    let ballot = |round| Ballot::new(round, MemberId(2));
    let prepare = Vote::Prepare { ballot: ballot(2), attempt: 0, version: 0, order: ballot(1) };
    shard.leadership.defer_to_transfer_target(&shard.groups[idx], &prepare);
    time_out(&mut shard, idx);
    assert_eq!(shard.leadership.elections.due, [idx, idx]);

    shard.leadership.elections.max = 2;
    shard.fire_timers();
    assert_eq!(shard.leadership.elections.running, 1);
    shard.leadership.cancel_election(idx);
    assert_eq!(shard.leadership.elections.running, 0);
}

#[test]
fn a_group_that_is_frozen_while_its_election_is_queued_does_not_campaign() {
    let (mut shard, idx) = (started_with(1), GroupIdx::new(0));
    shard.leadership.cancel_election(GroupIdx::new(1));
    shard.leadership.elections.max = 0;
    time_out(&mut shard, idx);
    assert_eq!(shard.leadership.elections.due, [idx]);
    shard.leadership.cancel_election(idx);
    shard.groups.freeze(idx);

    shard.leadership.elections.max = 1;
    shard.fire_timers();
    assert_eq!(shard.leadership.elections.running, 0);
    assert!(shard.leadership.elections.due.is_empty());
}

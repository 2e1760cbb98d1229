//! Membership changes.

use synod::Consistency;
use synod::admin::MembershipChange;
use synod::error::MembershipError;

use super::{Schedule, schedules};
use crate::disk::Dice;
use crate::shards::{Setup, Shards};

/// Node 1 leads, and is asked for a change of voters while an entry that only it has is in flight. Node 2 is elected, puts
/// the start of its epoch in the entry's slot, and ends before any other node has that; when it comes back, its log and
/// node 1's decide. The entry is lost, and so must be the change that was asked for after it.
fn a_change_of_voters_waits_for_what_was_proposed_before_it() {
    let mut world = Shards::new(Setup::default()).led();
    world.cut_off(0);
    let lost = world.propose(0);
    world.remove_voter(0, 3, 50);
    world.run(650);
    assert_eq!(world.info(1).leader, 0, "node 1 is silent");
    world.hold(1, 2);
    world.wire(2, 1).clear();
    world.wire(1, 2).clear();
    world.still = vec![2];
    for _ in 0..1000 {
        world.run(1);
        world.deliver_one(1, 2);
        world.deliver_one(2, 1);
        if world.info(1).leader == 2 {
            break;
        }
    }
    assert!(world.info(1).leader == 2 && !world.leads(1), "its epoch start is its own alone");
    world.kill(2);
    world.kill(1);
    world.held.clear();
    world.start(1);
    world.run_until(3000, |world| world.info(0).applied_slot.min(world.info(1).applied_slot) > 2);
    world.run(200);
    assert!(!matches!(*lost.lock().unwrap(), Some(Ok(_))));
    world.agree(&[0, 1]);
    let applied = world.info(0).next_index;
    assert!(applied == 2 || world.info(0).configuration == 0, "the change has overtaken the entry");
    assert_eq!(applied, 1, "the entry was to be lost");
}

/// Node 3 asks for votes while node 4's vote is taken away. A voter that knows of the change promises node 3 nothing.
fn one_who_knows_older_voters_is_promised_nothing() {
    let mut world = Shards::new(Setup { nodes: 4, ..Setup::default() }).led();
    let first = world.propose(0);
    world.run(100);
    assert!(matches!(*first.lock().unwrap(), Some(Ok(_))));
    // Node 1 orders node 3 to take over, but from then on nobody hears node 3, and node 1 goes on.
    world.held = vec![(2, 0), (2, 1), (2, 3)];
    let order = world.transfer(0, 3, 50);
    world.run(60);
    assert!(matches!(*order.lock().unwrap(), Some(Err(_))) && world.leads(0));
    world.cut_off(2);
    let change = world.remove_voter(0, 4, 1000);
    world.run(100);
    assert!(matches!(*change.lock().unwrap(), Some(Ok(_))));
    assert_eq!((world.info(1).configuration, world.info(2).configuration), (1, 0));
    // Now node 3's request reaches node 2.
    let promised = world.shard(1).held(1).unwrap().promised;
    world.deliver_one(2, 1);
    assert_eq!(
        world.shard(1).held(1).unwrap().promised,
        promised,
        "node 2 has promised an older configuration's candidate"
    );
    let second = world.propose(0);
    world.run(20);
    assert!(matches!(*second.lock().unwrap(), Some(Ok(_))), "node 1's leadership was ended by it");
}

/// Node 1 proposes a change of voters that reaches nobody, and another node is elected. The caller need not wait for its time-out.
fn a_change_of_voters_that_is_lost_with_its_leader_is_answered() {
    let mut world = Shards::new(Setup { nodes: 4, ..Setup::default() }).led();
    world.run(200);
    world.cut_off(0);
    let change = world.remove_voter(0, 4, 60_000);
    world.run_until(5000, |world| (1..4).any(|at| world.leads(at)));
    assert!(change.lock().unwrap().is_none(), "node 1 cannot know yet");
    world.held.clear();
    world.run_until(5000, |_| change.lock().unwrap().is_some());
    assert_eq!(*change.lock().unwrap(), Some(Err(MembershipError::Unknown)));
    assert_eq!(world.info(0).configuration, 0);
}

/// A voter shows entries that it has learned before they are on its disk. If it is stopped then, they must be there at its
/// next start: whoever saw them may stop the other copy next.
fn a_node_that_stops_writes_what_it_has_learned() {
    let mut world = Shards::new(Setup::default()).led();
    world.kill(2);
    for _ in 0..5 {
        world.propose(0);
        world.run(5);
    }
    world.start(2);
    world.turn(2);
    world.nodes[2].stalled = true;
    world.run_until(1000, |world| world.info(2).next_index == 6);
    assert_eq!(world.info(2).next_index, 6);
    world.shard(2).stop();
    assert!(!world.shard(2).may_end(), "its disk has none of them");
    let ends = (0..8).any(|_| {
        world.release_disk(2);
        world.propose(0);
        world.run(5);
        world.shard(2).may_end()
    });
    assert!(ends, "later entries do not prolong the stop");
    world.cut_power(2, &mut Dice::new(1));
    world.nodes[2].stalled = false;
    world.cut_off(2);
    world.start(2);
    world.run(10);
    assert!(world.info(2).next_index >= 6, "{:?}", world.info(2));
}

/// Node 2 is down, so the witness may not vote yet when the leader announces itself.
fn a_restarted_witness_knows_the_leader_of_an_idle_group() {
    let mut world = with_witness();
    world.run(2000);
    world.kill(1);
    world.kill(2);
    world.start(2);
    world.run(2000);
    assert_eq!(world.info(2).leader, 1);
}

fn with_witness() -> Shards {
    Shards::new(Setup::default()).configured(|config| config.witnesses = vec![3]).led()
}

fn a_witness_finds_its_idle_leader_again() {
    let mut world = with_witness();
    crate::leases::abandon_leader(&mut world);
    world.run(2000);
    assert_eq!(world.info(2).leader, 1);
}

/// Only the witness knows the candidate's ballot, so the old leader gets no confirmation for its reads.
fn an_idle_group_recovers_after_its_witness_has_promised_a_candidate_that_dies() {
    let mut world = with_witness();
    world.run(1000);
    let ballot = world.promised(0);
    world.held.push((1, 0));
    world.held.push((2, 1));
    world.transfer(0, 2, 50);
    world.run(10);
    assert!(ballot < world.promised(2) && world.leads(0));
    world.kill(1);
    world.held.clear();
    world.run(3000);
    for at in [0, 2] {
        assert_eq!(world.info(at).leader, 1, "node {}", at + 1);
    }
    let read = world.read(0, Consistency::Linearizable, 1000);
    world.run(100);
    assert_eq!(crate::leases::index(&read), Some(0));
}

/// The new voter's last poll has had no response, and the group commits nothing without its vote.
fn a_new_voter_learns_of_its_promotion_at_once() {
    let mut world = Shards::new(Setup::default()).led();
    for node in [3, 2] {
        world.remove_voter(0, node, 1000);
        world.run(100);
    }
    // A learner that has just fetched an entry still polls often, so no report of progress redirects it.
    world.propose(0);
    world.run(10);
    // Its next poll arrives before the configuration is chosen.
    world.nodes[0].sync_ms = 5;
    world.change_voters(0, MembershipChange::Add(2), 5000);
    world.run_until(5000, |world| world.info(0).configuration == 3);
    world.run(50);
    assert!(world.info(1).votes && world.leads(0));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_node_that_stops_writes_what_it_has_learned shows StopsWriteNothing,
    a_change_of_voters_waits_for_what_was_proposed_before_it shows ConfigurationOvertakes,
    one_who_knows_older_voters_is_promised_nothing shows OldConfigurationsVote,
    a_change_of_voters_that_is_lost_with_its_leader_is_answered,
    a_new_voter_learns_of_its_promotion_at_once shows NewVotersWaitForTheirNextPoll,
    a_restarted_witness_knows_the_leader_of_an_idle_group shows WitnessesMissTheirLeader,
    a_witness_finds_its_idle_leader_again shows WitnessesMissTheirLeader,
    an_idle_group_recovers_after_its_witness_has_promised_a_candidate_that_dies shows WitnessesMissTheirLeader,
};

//! Leads each caller of the rule to a copy that must stay, so that the audit has something to catch.

use synod::admin::catalog_group;
use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::config::Retention;
use synod::simulation::{DIRECTORIES, SimBackup};
use synod::{GroupId, NodeId};

use super::{BUSY, Run};
use crate::disk::Dice;
use crate::disk::harm::Harm;
use crate::placed::World;
use crate::schedules::{Schedule, schedules};
use crate::shards::{MS, answer};

const GROUP: GroupId = 2;

pub(crate) const SCHEDULES: &[Schedule] = schedules! {
    random_rot_loses_no_intact_entry,
    a_hole_that_lacks_only_indexes_closes shows HolesWaitForIndexes,
    the_audit_follows_a_move_off_the_last_good_copy shows MovesIgnoreTheRule,
    the_audit_follows_the_forgetting_of_the_last_good_copy shows ForgettingIgnoresTheRule,
    the_audit_follows_a_drop_under_a_claim shows DropsIgnoreClaims,
    the_audit_follows_a_repair_from_a_lagging_log_and_one_without_its_start shows RepairsIgnoreTheRule,
};

impl Run {
    /// Three nodes, on which [`GROUP`] is placed, and [`BUSY`] is not.
    fn on_three_nodes() -> Self {
        let world = World::new(3, 1, false, |config| (config.keep, config.retain_mib) = (Retention::UntilTrimmed, 100));
        let mut run = Self::new(world, Dice::new(1), &[]);
        run.world.place(GROUP, &[1, 2, 3]);
        run.world.settle();
        run
    }

    fn append(&mut self, group: GroupId, entries: u64) {
        for _ in 0..entries {
            self.wait("a leader", |world, _| world.leader(group).is_some());
            let leader = self.world.leader(group).expect("it was waited for");
            self.audit.append(&mut self.world.shards, leader, group, 100);
            self.idle(100);
        }
    }

    /// Stops a node once it knows its votes to be chosen.
    fn stop(&mut self, node: NodeId) {
        self.idle(1000);
        self.audit.look_at_all(&self.world);
        self.world.shards.stop(node as usize - 1);
    }

    /// Only node 3, which is down, has an intact copy of one entry.
    fn with_last_good_copy(group: GroupId) -> Self {
        let mut run = Self::on_three_nodes();
        run.append(group, 20);
        run.stop(3);
        run.rot_entry(group, 5, &[1, 2], Harm::BodyBit, true);
        run.idle(5000);
        run
    }

    /// Tells a group's leader that the archive has the entries before an index.
    fn claim(&mut self, group: GroupId, next_index: u64) {
        let leader = self.world.leader(group).expect("the group has a leader");
        let shard = self.world.shards.shard(leader);
        shard.log_call(group, SimBackup(shard.uid(group).expect("it leads")).claim(next_index), drop);
        self.audit.on_trim(group, next_index);
        self.idle(500);
    }
}

fn random_rot_loses_no_intact_entry() {
    // In the later ones, a move waits for a learner that is sent a state, a group migrates while its hole is filled, a
    // value below the floor is lost everywhere, twice a lone replica loses the start of its log, a log is trimmed
    // past a hole to a summary within a large entry, the others have trimmed a part of a damaged span, a learner that
    // has skipped entries polls the wrong peer, a record with an intact body lies behind a long lost span, a log that
    // uses an earlier incarnation's votes migrates, a damaged node crashes before a new replica's first record,
    // compaction cuts a log at a hole whose first value is intact, a released replica compacts its log, and a lagging
    // replica has votes whose proof a lost sector hides.
    for seed in [
        1, 2, 3, 4, 12_501_197, 12_502_916, 12_560_766, 12_580_590, 12_620_427, 12_622_681, 12_623_580, 12_650_267,
        14_003_462, 14_109_867, 14_110_008, 14_122_692, 14_200_926, 14_340_168, 14_345_103,
    ] {
        super::run(seed);
    }
}

/// A returning node fills the start of a hole. Only one replica has the rest, after a lost sector.
fn a_hole_that_lacks_only_indexes_closes() {
    super::run(14_350_755);
}

fn the_audit_follows_a_move_off_the_last_good_copy() {
    let mut run = Run::with_last_good_copy(GROUP);
    run.world.place(GROUP, &[1, 2]);
    run.idle(10_000);
    run.check_end();
    assert!(run.audit.readable(GROUP).contains(&5));
}

fn the_audit_follows_the_forgetting_of_the_last_good_copy() {
    let mut run = Run::with_last_good_copy(BUSY);
    let forget = |run: &mut Run| {
        let agrees = |at| {
            let (told, tell) = answer();
            let fence = AdminRequest::Fence { node: 3, token: 7, hold_ms: 100 };
            run.world.shards.shard(at).admin(catalog_group(0), fence, tell);
            *told.lock().unwrap() == Some(Ok(AdminReply::Done))
        };
        let is_forgotten = (0..2).all(agrees);
        if is_forgotten {
            run.audit.on_forgotten(&run.world, 3);
        }
        is_forgotten
    };
    assert!(!forget(&mut run));
    run.heal();
    run.stop(3);
    assert!(forget(&mut run));
}

fn the_audit_follows_a_drop_under_a_claim() {
    let mut run = Run::on_three_nodes();
    run.claim(GROUP, 0);
    run.append(GROUP, 10);
    let leader = run.world.leader(DIRECTORIES).expect("the catalog has a leader");
    run.world.checker.dropped.insert(GROUP);
    run.world.shards.shard(leader).change_groups(GROUP, None, 10_000 * MS, Box::new(drop));
    run.idle(5000);
    run.claim(GROUP, 11);
    run.wait("the drop", |world, _| world.holders(GROUP).is_empty());
}

fn the_audit_follows_a_repair_from_a_lagging_log_and_one_without_its_start() {
    let mut run = Run::on_three_nodes();
    run.append(GROUP, 10);
    run.stop(2);
    // Each start begins a segment.
    for _ in 0..2 {
        run.append(GROUP, 10);
        run.stop(3);
        run.world.shards.start(2);
    }
    run.append(GROUP, 10);
    run.stop(3);
    run.world.shards.nodes[2].disk.lose_file(1);
    run.audit.on_replaced(&run.world, 2);
    run.audit.check_repair(&run.world, GROUP, &[1, 2]);
}

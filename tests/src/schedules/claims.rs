//! An archive's claim on the cluster.

use synod::GroupId;
use synod::admin::catalog_group;
use synod::backup::Claim;
use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::simulation::SimBackup;

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards, answer};

const GROUP: GroupId = 9;

fn claim_cluster(world: &mut Shards) {
    for _ in 0..100 {
        let (told, tell) = answer();
        let claim = Claim { archive: 7, next_index: 0, blocks_writes: true };
        world.shard(0).admin(catalog_group(0), AdminRequest::Claim(Some(claim)), tell);
        world.run(50);
        if *told.lock().unwrap() == Some(Ok(AdminReply::Done)) {
            return;
        }
    }
    panic!("the cluster is never claimed");
}

/// The claim waits for the start of the epoch, which takes longer than a proposal may wait.
fn a_new_group_gets_the_claim_although_its_first_slot_is_slow() {
    let mut world = Shards::new(Setup::default()).configured(|config| config.queue_ms_max = 20).led();
    claim_cluster(&mut world);
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 60);
    world.change_groups(0, GROUP, true, 5000);
    world.run_until(5000, |world| world.leads_in(GROUP, 0));
    world.run(500);

    // Only index 0 would make a first claim.
    let call = SimBackup(world.shard(0).uid(GROUP).expect("the group exists")).claim(1);
    let (told, tell) = answer();
    world.shard(0).log_call(GROUP, call, tell);
    world.run(500);
    let outcome = told.lock().unwrap().take().expect("the call has an outcome");
    assert!(matches!(outcome.result(), Some(Ok(_))), "{outcome:?}");
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_new_group_gets_the_claim_although_its_first_slot_is_slow shows InheritedClaimsTimeOut,
};

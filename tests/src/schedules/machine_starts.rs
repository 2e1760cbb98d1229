//! How a state machine starts: it is opened, resumes at its durable index, and catches up at a new leader.

use std::sync::{Arc, Mutex};

use synod::error::{ProposeError, Rejection};
use synod::placement::{PlacementCommand, Replicas};
use synod::{CommittedBatch, Entries, Event, MachineError, StateMachine};

use super::embedding::{cluster, outcome, submit};
use super::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, answer};
use crate::sim::machine::Kind;

#[derive(Default)]
struct Disk {
    entries: Vec<Vec<u8>>,
    uid: Option<u128>,
    calls: Vec<&'static str>,
}

/// Stores each entry with its index.
struct Stored(Arc<Mutex<Disk>>);

impl StateMachine for Stored {
    fn durable_index(&self) -> u64 {
        self.0.lock().unwrap().entries.len() as u64
    }

    fn stored_uid(&self) -> Option<u128> {
        self.0.lock().unwrap().uid
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        self.0.lock().unwrap().uid = Some(uid);
        Ok(())
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        assert_eq!(batch.first_index, self.durable_index() + 1);
        self.0.lock().unwrap().entries.extend(batch.entries.iter().map(Vec::from));
        Ok(())
    }

    fn dropped(&mut self) {
        let mut disk = self.0.lock().unwrap();
        disk.entries.clear();
        disk.uid = None;
        disk.calls.push("dropped");
    }
}

/// One node, and the disk of its future group 9.
fn lone(apply_threads: bool) -> (Shards, Arc<Mutex<Disk>>) {
    let (mut world, disk) = (Shards::new(Setup { nodes: 1, apply_threads, ..Setup::default() }), Arc::default());
    let shared: Arc<Mutex<Disk>> = Arc::clone(&disk);
    world.machines = Some(Arc::new(move |group| {
        Ok((group == 9).then(|| {
            shared.lock().unwrap().calls.push("open");
            Box::new(Stored(Arc::clone(&shared))) as _
        }))
    }));
    world.start(0);
    world.run(2000);
    (world, disk)
}

fn change_group(world: &mut Shards, creates: bool) {
    let changed = world.change_groups(0, 9, creates, 3000);
    outcome(world, &changed).unwrap();
}

fn a_machine_resumes_in_the_middle_of_a_batch() {
    let all = [&b"one"[..], b"", b"three", b"4"];
    for apply_threads in [false, true] {
        let ((mut world, disk), mut entries, (done, respond)) = (lone(apply_threads), Entries::new(), answer());
        change_group(&mut world, true);
        all.iter().for_each(|entry| entries.push(entry).unwrap());
        world.shard(0).submit(9, None, entries, 5000 * MS, respond);
        outcome(&mut world, &done).unwrap();
        for kept in 0..=all.len() {
            world.kill(0);
            disk.lock().unwrap().entries.truncate(kept);
            world.start(0);
            world.run(2000);
            assert_eq!(disk.lock().unwrap().entries, all);
        }
    }
}

fn a_new_groups_machine_is_opened_once_and_holds_up_only_its_own_group() {
    let (mut world, disk) = lone(true);
    world.nodes[0].blocked.push(9);
    let created = world.change_groups(0, 9, true, 10_000);
    world.run(1000);
    let [own, other] = [9, 1].map(|group| submit(&mut world, 0, group, b"entry", 10_000));
    outcome(&mut world, &other).unwrap();
    let proposed = world.propose_in(9, 0, b"entry");
    assert_eq!(outcome(&mut world, &proposed), Err(ProposeError::Rejected(Rejection::NotLeader { leader: None })));
    assert!(created.lock().unwrap().is_none() && disk.lock().unwrap().calls.is_empty());
    world.nodes[0].blocked.clear();
    outcome(&mut world, &created).unwrap();
    outcome(&mut world, &own).unwrap();
    assert_eq!(disk.lock().unwrap().calls, ["open"]);
}

fn a_new_groups_machine_keeps_data_that_the_node_did_not_create() {
    for apply_threads in [false, true] {
        let (mut world, disk) = lone(apply_threads);
        disk.lock().unwrap().entries.push(b"old".into());
        world.nodes[0].may_end = true;
        world.change_groups(0, 9, true, 3000);
        world.run(1000);
        let reason = format!("{:?}", world.nodes[0].ended);
        assert!(reason.contains("group 9 has data up to index 1"), "{reason}");
        assert_eq!(disk.lock().unwrap().calls, ["open"]);
    }
}

fn a_start_deletes_only_the_data_that_a_dropped_group_has_left() {
    let (mut world, disk) = lone(false);
    change_group(&mut world, true);
    let submitted = submit(&mut world, 0, 9, b"entry", 3000);
    outcome(&mut world, &submitted).unwrap();
    change_group(&mut world, false);
    world.run(100);
    disk.lock().unwrap().entries.push(b"the user's".into());
    world.kill(0);
    world.start(0);
    assert_eq!(disk.lock().unwrap().calls, ["open", "dropped"]);
}

fn a_machine_with_another_groups_uid_is_refused() {
    let (mut world, disk) = lone(false);
    change_group(&mut world, true);
    let submitted = submit(&mut world, 0, 9, b"entry", 3000);
    outcome(&mut world, &submitted).unwrap();
    world.kill(0);
    let uid = disk.lock().unwrap().uid.replace(7);
    assert!(world.try_start(0).is_err());
    disk.lock().unwrap().uid = uid;
    world.start(0);
}

fn a_machine_that_was_opened_for_a_dropped_group_is_not_its_successors() {
    let mut world = Shards::new(Setup { apply_threads: true, ..Setup::default() });
    let last = Arc::<Mutex<Arc<Mutex<Disk>>>>::default();
    let opened = Arc::clone(&last);
    world.machines = Some(Arc::new(move |_| {
        let disk = Arc::default();
        *opened.lock().unwrap() = Arc::clone(&disk);
        Ok(Some(Box::new(Stored(disk))))
    }));
    let mut world = world.led();
    world.nodes[2].blocked.push(9);
    for creates in [true, false, true] {
        change_group(&mut world, creates);
        world.run(1000);
    }
    world.nodes[2].blocked.clear();
    world.run(1000);
    assert_eq!(last.lock().unwrap().lock().unwrap().uid, world.shard(2).uid(9));
}

fn a_machine_whose_replica_goes_during_its_opening_deletes_its_data() {
    for is_dropped in [true, false] {
        let mut world = Shards::new(Setup { apply_threads: true, ..Setup::default() });
        let disks = Arc::<Mutex<Vec<Arc<Mutex<Disk>>>>>::default();
        let opened = Arc::clone(&disks);
        world.machines = Some(Arc::new(move |_| {
            let disk = Arc::default();
            opened.lock().unwrap().push(Arc::clone(&disk));
            Ok(Some(Box::new(Stored(disk))))
        }));
        let mut world = world.led();
        world.nodes[2].blocked.push(9);
        change_group(&mut world, true);
        if is_dropped {
            change_group(&mut world, false);
        } else {
            let command = PlacementCommand::Place { group: 9, replicas: Replicas::Nodes(vec![1, 2]), force: true };
            world.run(1000);
            world.shard(0).order(&command, 1000 * MS, |placed| assert!(placed.is_ok(), "{placed:?}"));
        }
        world.run(5000);
        disks.lock().unwrap().clear();
        world.nodes[2].blocked.clear();
        world.run(1000);
        assert!(world.shard(2).info(9).is_none());
        assert_eq!(disks.lock().unwrap()[0].lock().unwrap().calls, ["dropped"]);
    }
}

fn a_leader_is_ready_once_it_has_applied_all_earlier_entries() {
    let (mut world, (sender, epochs)) = (cluster(Kind::OnDisk, true), std::sync::mpsc::channel());
    world.shard(1).set_listener(Arc::new(move |event| {
        if let Event::LeaderReady { group: 1, epoch } = event {
            sender.send(epoch.number()).unwrap();
        }
    }));
    world.nodes[1].blocked.push(1);
    world.propose(0);
    // The first of the two leaderships ends before it is ready.
    for (from, to) in [(0, 2), (1, 1), (0, 2)] {
        let transferred = world.transfer(from, to, 1000);
        outcome(&mut world, &transferred).unwrap();
        world.run(50);
    }
    assert!(world.leads(1) && epochs.try_recv().is_err());
    world.nodes[1].blocked.clear();
    world.run(100);
    assert_eq!((Vec::from_iter(epochs.try_iter()), world.machine_index(1)), (vec![world.info(1).epoch], 1));
}

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_machine_resumes_in_the_middle_of_a_batch shows MachinesAreFedAgain,
    a_new_groups_machine_is_opened_once_and_holds_up_only_its_own_group,
    a_new_groups_machine_keeps_data_that_the_node_did_not_create shows ForeignDataIsUsed,
    a_start_deletes_only_the_data_that_a_dropped_group_has_left shows DeletionsAreForgotten,
    a_machine_with_another_groups_uid_is_refused shows AnyUidWillDo,
    a_machine_that_was_opened_for_a_dropped_group_is_not_its_successors shows SuccessorsTakeOverOpenings,
    a_machine_whose_replica_goes_during_its_opening_deletes_its_data shows UnclaimedMachinesKeepTheirData,
    a_leader_is_ready_once_it_has_applied_all_earlier_entries shows LeadersAreReadyAtOnce,
};

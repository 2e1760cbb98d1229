//! Compressed batches: what their readers get.

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards, answer};
use crate::sim::machine::Kind;

fn entry(index: u64) -> Vec<u8> {
    index.to_le_bytes().repeat(20_000)
}

fn cluster() -> Shards {
    let setup = Setup { machines: Some(Kind::InMemory), ..Setup::default() };
    Shards::new(setup).configured(|config| config.compression = config.node == 1)
}

/// Commits the next entry, and returns the larger of the bytes that the leader has sent and a follower has written.
fn commit(world: &mut Shards) -> u64 {
    let (sent, written) = (world.nodes[0].sent, world.nodes[1].written);
    let told = world.propose_in(1, 0, &entry(world.info(0).next_index));
    world.run(1);
    assert!(matches!(*told.lock().unwrap(), Some(Ok(_))), "{told:?}");
    (world.nodes[0].sent - sent).max(world.nodes[1].written - written)
}

fn readers_get_plain_entries_within_their_limit_from_memory_and_from_the_wal() {
    let mut world = cluster().led();
    world.kill(2);
    (0..40).for_each(|_| assert!(commit(&mut world) < 10_000));
    world.run(1000);
    world.kill(1);
    (1..3).for_each(|at| world.start(at));
    world.run(3000);
    for at in 0..3 {
        assert_eq!(world.machine_state(1, at), world.machine_state(1, 0));
        let mut index = 1;
        while index <= 40 {
            let (told, tell) = answer();
            world.shard(at).read(1, index, tell);
            world.run(1);
            let read = told.lock().unwrap().take().expect("a response").unwrap();
            assert_eq!(read.entries.len(), 1);
            assert!(read.entries.iter().zip(index..).all(|(found, index)| found == entry(index)));
            index += read.entries.len() as u64;
        }
    }
}

fn a_read_is_limited_although_no_earlier_one_predicts_its_size() {
    let mut world = Shards::lone(1, |config| (config.compression, config.cache_mib) = (true, 0));
    world.run(2000);
    for index in 1..=20 {
        world.propose_in(1, 0, &entry(index)[..400]);
        world.run(2);
    }
    let (told, tell) = answer();
    world.shard(0).read(1, 1, tell);
    world.run(1);
    let read = told.lock().unwrap().take().expect("a response").unwrap();
    assert_eq!(read.entries.len(), 2, "a simulated read has a limit of 1 KiB");
}

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    readers_get_plain_entries_within_their_limit_from_memory_and_from_the_wal,
    a_read_is_limited_although_no_earlier_one_predicts_its_size shows ReadsCountCompressedBytes,
};

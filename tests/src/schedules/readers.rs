//! Named readers, whose cursors all replicas of a group share.

use synod::config::Retention;

use super::damage::{ALL, check_logs, cluster, fill};
use super::{Schedule, schedules};
use crate::shards::{Setup, Shards};

/// Three nodes that keep only the entries that a reader needs.
fn without_window() -> Shards {
    let mut world = cluster(Setup::default(), |config| (config.keep, config.retain_mib) = (Retention::Window, 0));
    fill(&mut world, 1, 1..=5);
    world
}

fn cursors(world: &mut Shards) -> [Option<u64>; 3] {
    ALL.map(|at| world.shard(at).cursor(1, "search"))
}

fn a_cursor_on_one_node_holds_the_log_on_all() {
    let mut world = without_window();
    world.shard(1).set_cursor(1, "search", Some(4)).unwrap();
    fill(&mut world, 1, 6..=200);
    check_logs(&mut world, 1, [4, 100, 200]);

    world.shard(1).set_cursor(1, "search", None).unwrap();
    fill(&mut world, 1, 201..=400);
    assert!(ALL.iter().all(|at| world.info(*at).first_index > 200));
}

fn a_cursor_outlives_the_node_that_stored_it() {
    let mut world = without_window();
    world.shard(0).set_cursor(1, "search", Some(4)).unwrap();
    world.run(10);
    // A simulated node starts without cursors, as a replaced one does.
    for at in ALL {
        world.kill(at);
        world.start(at);
        world.run(6000);
    }
    assert_eq!(cursors(&mut world), [Some(4); 3]);
}

fn a_node_that_missed_a_drop_does_not_bring_the_reader_back() {
    let mut world = without_window();
    world.shard(0).set_cursor(1, "search", Some(4)).unwrap();
    world.run(10);
    world.shard(0).set_cursor(1, "search", None).unwrap();
    world.turn(0);
    world.lose(0, 2);
    world.run(6000);
    assert_eq!(cursors(&mut world), [None; 3]);
}

fn a_node_that_missed_a_drop_forgets_its_own_cursor() {
    let mut world = without_window();
    for at in ALL {
        world.shard(at).set_cursor(1, "search", Some(5)).unwrap();
    }
    world.run(10);
    world.shard(0).set_cursor(1, "search", None).unwrap();
    world.shard(0).set_cursor(1, "search", Some(2)).unwrap();
    world.turn(0);
    world.lose(0, 2);
    world.run(6000);
    assert_eq!(cursors(&mut world), [Some(2); 3]);
}

fn a_node_that_missed_an_update_advances_its_own_cursor() {
    let mut world = without_window();
    for at in ALL {
        world.shard(at).set_cursor(1, "search", Some(2)).unwrap();
    }
    world.run(10);
    world.shard(0).set_cursor(1, "search", Some(5)).unwrap();
    world.turn(0);
    world.lose(0, 2);
    world.run(6000);
    assert_eq!(cursors(&mut world), [Some(5); 3]);
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_cursor_on_one_node_holds_the_log_on_all shows CursorsStayOnTheirNode,
    a_cursor_outlives_the_node_that_stored_it,
    a_node_that_missed_a_drop_does_not_bring_the_reader_back,
    a_node_that_missed_a_drop_forgets_its_own_cursor,
    a_node_that_missed_an_update_advances_its_own_cursor shows OwnCursorsStayBehind,
];

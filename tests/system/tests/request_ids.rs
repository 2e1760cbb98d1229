//! A group's request ids go wherever its log goes, also when their entries are trimmed. A late retry is refused.

use synod::admin::repair::{Repair, RepairNote, RepairOptions};
use synod::client::AsyncClient;
use synod::config::new_cluster_id;
use synod::{Config, Error, GroupId, Handle, Node, Options, RequestId, SubmitError};
use synod_sim::{Cluster, PATIENCE, orders};

use crate::archiver::TestArchive;

const GROUP: GroupId = 3;
/// More than one page, and more than one command of a restore.
const CLIENTS: u128 = 20_000;

fn start(nodes: usize) -> Cluster {
    Cluster::start(nodes, |config| {
        config.preferred_leader = Some(1);
        (config.groups, config.shards, config.pin) = (3, 2, Some(false));
        (config.keep, config.segment_mib, config.retain_mib, config.wal_mib_max) =
            (synod::config::Retention::Window, 4, 4, 256);
        config.request_id_seconds = 3600;
    })
}

/// Submits each client's only request, and returns the indexes.
fn submit_all(node: &Handle) -> Vec<u64> {
    let submit = |client| node.submit_once(GROUP, RequestId { client, sequence: 0 }, b"entry", PATIENCE);
    let mut indexes = Vec::new();
    for first in (0..CLIENTS).step_by(1000) {
        for pending in Vec::from_iter((first..first + 1000).map(submit)) {
            indexes.push(match pending.wait() {
                Ok(executed) => executed.committed.first_index,
                Err(SubmitError::AnswerLost(Some(committed))) => committed.first_index,
                Err(error) => panic!("{error}"),
            });
        }
    }
    indexes
}

fn trim_the_requests(node: &Handle) {
    for _ in 0..1000 {
        if node.info(GROUP).unwrap().first_index > CLIENTS as u64 {
            return;
        }
        node.submit(GROUP, &vec![7; 256 << 10], PATIENCE).wait().unwrap();
    }
    panic!("the log is not trimmed");
}

fn restart(cluster: &mut Cluster) {
    (1..=2).for_each(|node| cluster.stop_node(node));
    (1..=2).for_each(|node| cluster.start_node(node));
}

#[test]
fn request_ids_survive_a_resharding_a_migration_and_a_repair() {
    let mut cluster = start(2);
    let indexes = submit_all(&cluster.leader(GROUP));
    trim_the_requests(&cluster.node(1));

    cluster.configs.iter_mut().for_each(|config| (config.shards, config.first_shards) = (3, Some(2)));
    restart(&mut cluster);
    assert!(submit_all(&cluster.leader(GROUP)) == indexes, "after the resharding");

    orders::place(&cluster.handles(), GROUP, 2).unwrap();
    synod_sim::wait_until("the migration", || cluster.node(1).info(GROUP).is_some_and(|group| group.shard == 2));
    restart(&mut cluster);
    assert!(submit_all(&cluster.leader(GROUP)) == indexes, "after the migration");

    (1..=2).for_each(|node| cluster.stop_node(node));
    let old = &cluster.configs[0];
    let new =
        Config { cluster: format!("{:032x}", new_cluster_id()), dir: old.dir.with_file_name("new"), ..old.clone() };
    let repair = Repair::examine(old, &RepairOptions::default()).unwrap();
    repair.carry_out(&new, &RepairNote { seconds: 0, command: "test".into() }).unwrap();
    let repaired = Node::start(new, Options::default()).unwrap();
    assert!(submit_all(&repaired.handle()) == indexes, "after the repair");
}

#[test]
fn request_ids_survive_a_restore() {
    let (old, archive) = (start(1), TestArchive::default());
    let indexes = submit_all(&old.leader(GROUP));
    trim_the_requests(&old.node(1));
    let unused = old.node(1).new_request_id(GROUP, PATIENCE).wait().unwrap();
    archive.start(&old.configs[0], |_| ()).catch_up();

    let new = start(1);
    new.leader(GROUP);
    archive.restore(&new.configs[0], |_| ()).unwrap();
    assert!(submit_all(&new.node(1)) == indexes);
    // The old group may have forgotten either.
    for id in [unused, RequestId { client: CLIENTS, sequence: 0 }] {
        assert_eq!(new.node(1).submit_once(GROUP, id, b"entry", PATIENCE).wait(), Err(SubmitError::IdExpired));
    }
    let id = new.node(1).new_request_id(GROUP, PATIENCE).wait().unwrap();
    new.node(1).submit_once(GROUP, id, b"entry", PATIENCE).wait().unwrap();
}

#[tokio::test]
async fn a_late_retry_is_refused_at_a_handle_and_at_a_client() {
    let cluster = Cluster::start(3, |config| (config.groups, config.request_id_seconds) = (1, 2));
    let follower = cluster.node(cluster.leader(1).node() % 3 + 1);
    let client = AsyncClient::new(cluster.configs[0].cluster()).unwrap().with_timeout(PATIENCE);
    let ids = [client.new_request_id(1).await.unwrap(), RequestId { client: 7, sequence: 1 }];
    synod_sim::wait_until("the expiry", || {
        ids.map(|id| follower.submit_once(1, id, b"pay", PATIENCE).wait()) == [const { Err(SubmitError::IdExpired) }; 2]
    });
    for id in ids {
        let error = Error::from(client.submit_once(1, id, b"pay").await.unwrap_err());
        assert!(error.may_have_taken_effect() && error.to_string().contains("too old"), "{error}");
    }
    let id = follower.new_request_id(1, PATIENCE).wait().unwrap();
    assert_eq!(client.submit_once(1, id, b"next").await.unwrap().committed.first_index, 3);
}

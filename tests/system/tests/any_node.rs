//! Calls that any real node takes, whether or not it leads or has a replica.

use futures_util::future::join_all;
use synod::placement::{PlacementCommand, PlacementError, Replicas};
use synod::{GroupError, GroupId};
use synod_sim::{Cluster, PATIENCE};

fn create_on(group: GroupId, nodes: &[u64]) -> PlacementCommand {
    PlacementCommand::Create { group, replicas: Replicas::Nodes(nodes.into()), phase_2: 0 }
}

#[tokio::test]
async fn any_handle_creates_uses_and_drops_groups() {
    let cluster = Cluster::start(3, |config| config.shards = 2);
    let handles = cluster.handles();
    for (group, node) in (10..).zip(&handles) {
        node.create_group(group, PATIENCE).await.unwrap();
        node.submit(group, b"entry", PATIENCE).await.unwrap();
        node.drop_group(group, PATIENCE).await.unwrap();
        assert_eq!(node.dynamic_groups(), Ok(Vec::new()));

        node.place_replicas(create_on(group, &[2, 3]), PATIENCE).await.unwrap();
        assert_eq!(node.submit(group, b"entry", PATIENCE).await.unwrap().committed.first_index, 1);
        assert!(matches!(node.place_replicas(create_on(group, &[1]), PATIENCE).await, Err(PlacementError::Refused(_))));
        node.drop_group(group, PATIENCE).await.unwrap();
        assert_eq!(node.create_group(1, PATIENCE).await, Err(GroupError::Configured(1)));
    }
    let outcomes = join_all(handles.iter().map(|node| node.create_group(20, PATIENCE))).await;
    let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    assert_eq!(errors, [GroupError::Exists(20); 2]);
}

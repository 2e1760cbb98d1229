//! Real nodes that are added, replaced and removed in one call, and the clients that outlive them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::admin::{NodeChange, catalog_group};
use synod::client::{AsyncClient, Client, Connector};
use synod::config::{Member, hosts};
use synod::placement::{PlacementCommand, Policy, Replicas};
use synod::{Config, Entries, ErrorKind, GroupId, Node, NodeId};
use synod_sim::{Cluster, PATIENCE, free_addresses, wait_until};

/// Starts the next node, whose config lists only itself and `seed`.
pub(crate) fn start_joining(cluster: &mut Cluster, seed: NodeId, change: impl FnOnce(&mut Config)) -> Member {
    let member = prepare_joining(cluster, seed, change);
    cluster.start_node(member.node);
    member
}

pub(crate) fn prepare_joining(cluster: &mut Cluster, seed: NodeId, change: impl FnOnce(&mut Config)) -> Member {
    let node = cluster.configs.len() as u64 + 1;
    let model = &cluster.configs[seed as usize - 1];
    let members = vec![own(model), Member { node, address: free_addresses(1)[0] }];
    let dir = cluster.dir().join(format!("node-{node}"));
    let mut config = Config { node, dir, members, preferred_leader: None, ..model.clone() };
    change(&mut config);
    Node::init_joining(&config).unwrap();
    let member = own(&config);
    cluster.configs.push(config);
    cluster.nodes.push(None);
    member
}

fn own(config: &Config) -> Member {
    *config.members.iter().find(|member| member.node == config.node).unwrap()
}

fn change_at(cluster: &Cluster, node: NodeId, change: NodeChange) {
    cluster.node(node).change_nodes(change, PATIENCE, |_| ()).wait().unwrap();
}

/// A client of the running nodes.
fn client(cluster: &Cluster) -> Client {
    let running = cluster.configs.iter().zip(&cluster.nodes).filter(|(_, node)| node.is_some());
    let members = running.map(|(config, _)| own(config)).collect();
    let mut client = Client::new(synod::config::Cluster { members, ..cluster.configs[0].cluster() });
    client.set_timeout(PATIENCE);
    client
}

fn voters(cluster: &Cluster, group: GroupId) -> Vec<NodeId> {
    let mut voters = client(cluster).membership(group).unwrap().voters;
    voters.sort_unstable();
    voters
}

fn submit(cluster: &Cluster, node: NodeId, group: GroupId) -> u64 {
    cluster.node(node).submit(group, b"entry", PATIENCE).wait().unwrap().committed.first_index
}

#[test]
fn one_node_grows_to_three_that_know_each_other_without_it() {
    let mut cluster = Cluster::start(1, |config| (config.groups, config.shards) = (3, 2));
    cluster.node(1).create_group(9, PATIENCE).wait().unwrap();
    submit(&cluster, 1, 9);
    let second = start_joining(&mut cluster, 1, |_| ());
    let last = Arc::new(Mutex::new(None));
    let seen = Arc::clone(&last);
    let report = move |progress: &synod::admin::NodeProgress| *seen.lock().unwrap() = Some(progress.to_string());
    cluster.node(1).change_nodes(NodeChange::Add(second), PATIENCE, report).wait().unwrap();
    assert_eq!(last.lock().unwrap().as_deref(), Some("6 of 6 groups are done"));

    // The new node has a host name, and takes the call itself.
    let third = start_joining(&mut cluster, 1, |config| {
        let port = config.members[1].address.port();
        config.members[1].address = hosts::parse(&format!("localhost:{port}")).unwrap();
    });
    for _ in 0..2 {
        change_at(&cluster, 3, NodeChange::Add(third));
    }
    for group in [1, 2, 3, 9, catalog_group(0), catalog_group(1)] {
        assert_eq!(voters(&cluster, group), [1, 2, 3]);
    }
    let address_at_2 = || client(&cluster).peers(2, PATIENCE).unwrap().pop().map(|peer| peer.address);
    wait_until("node 2 knows node 3 by its name", || address_at_2() == Some(hosts::show(third.address)));
    for node in 1..=3 {
        cluster.stop_node(node);
    }
    for node in 2..=3 {
        cluster.start_node(node);
    }
    assert_eq!(submit(&cluster, 3, 9), 2);
}

#[test]
fn a_node_that_knows_one_seed_is_in_a_quorum_without_it_and_follows_moves() {
    let mut cluster = Cluster::start(3, |_| ());
    let fourth = start_joining(&mut cluster, 1, |_| ());
    client(&cluster).change_nodes(NodeChange::Add(fourth), PATIENCE, |_| ()).unwrap();
    let knows_all = |cluster: &Cluster, node: NodeId| {
        let known = client(cluster).peers(node, PATIENCE).unwrap().into_iter().map(|peer| peer.address);
        let others = cluster.configs.iter().filter(|config| config.node != node);
        known.eq(others.map(|config| hosts::show(own(config).address)))
    };
    // Only a moving node's own config changes.
    for node in [2, 3] {
        wait_until("all know all", || (1..=4).all(|node| knows_all(&cluster, node)));
        cluster.stop_node(node);
        cluster.configs[node as usize - 1].members[node as usize - 1].address = free_addresses(1)[0];
        cluster.start_node(node);
    }
    wait_until("all know all", || (1..=4).all(|node| knows_all(&cluster, node)));
    for node in 1..=4 {
        cluster.stop_node(node);
    }
    for node in 2..=4 {
        cluster.start_node(node);
    }
    assert_eq!(submit(&cluster, 4, 1), 1);
}

#[test]
fn a_dead_node_is_replaced_and_a_live_one_removes_itself_with_placed_groups() {
    let mut cluster = Cluster::start(4, |_| ());
    let mut admin = client(&cluster);
    admin.place_replicas(&PlacementCommand::Create { group: 8, replicas: Replicas::Copies(3), phase_2: 0 }).unwrap();
    submit(&cluster, 1, 8);
    let before = admin.locate(8).unwrap().unwrap().nodes;
    let (dead, leaving, staying) = (before[0], before[1], before[2]);
    cluster.stop_node(dead);
    let fifth = start_joining(&mut cluster, staying, |_| ());
    for _ in 0..2 {
        change_at(&cluster, staying, NodeChange::Replace(dead, fifth));
    }
    let placed = client(&cluster).locate(8).unwrap().unwrap();
    assert_eq!((placed.nodes, placed.policy), (vec![5, leaving, staying], Some(Policy::Free)));

    change_at(&cluster, leaving, NodeChange::Remove(leaving));
    let is_unready = || {
        let why = cluster.nodes[leaving as usize - 1].as_ref().unwrap().metrics().unready_for_reads();
        why.concat().contains("has forgotten this node")
    };
    wait_until("the forgotten node is not ready", is_unready);
    cluster.stop_node(leaving);
    let left = Vec::from_iter((1..=5).filter(|node| ![dead, leaving].contains(node)));
    for group in [1, 8, catalog_group(0)] {
        assert_eq!(voters(&cluster, group), left);
    }
    assert_eq!(submit(&cluster, 5, 8), 2);

    let error = cluster.node(5).change_nodes(NodeChange::Remove(staying), PATIENCE, |_| ()).wait().unwrap_err();
    assert!(error.to_string().contains("group 8 cannot leave") && !error.may_have_taken_effect(), "{error}");
}

#[test]
fn a_change_that_cannot_work_changes_nothing() {
    let mut cluster = Cluster::start(1, |_| ());
    let stranger = Cluster::start(1, |_| ());
    let second = start_joining(&mut cluster, 1, |_| ());
    let nobody = Member { node: 2, address: free_addresses(1)[0] };
    for (change, timeout, kind, words) in [
        (NodeChange::Add(nobody), Duration::from_secs(3), ErrorKind::Unavailable, "not complete in time"),
        (NodeChange::Add(Member { node: 3, ..second }), PATIENCE, ErrorKind::Invalid, "this is node 2"),
        (NodeChange::Add(Member { node: 2, ..own(&stranger.configs[0]) }), PATIENCE, ErrorKind::Invalid, "cluster"),
        (NodeChange::Replace(7, second), PATIENCE, ErrorKind::NotFound, "no node 7"),
        (NodeChange::Remove(1), PATIENCE, ErrorKind::Invalid, "last voter"),
    ] {
        let error = cluster.node(1).change_nodes(change, timeout, |_| ()).wait().unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(words), "{change:?}: {error:?}");
    }
    assert_eq!((cluster.node(1).registered_nodes().unwrap(), voters(&cluster, 1)), (vec![], vec![1]));
}

#[test]
fn a_witness_is_added_as_one() {
    let mut cluster = Cluster::start(2, |_| ());
    let witness = start_joining(&mut cluster, 1, |config| config.witnesses = vec![3]);
    change_at(&cluster, 2, NodeChange::Add(witness));
    assert_eq!(client(&cluster).membership(1).unwrap().witnesses, [3]);
}

#[tokio::test]
async fn idle_clients_outlive_the_nodes_that_they_began_with() {
    let mut cluster = Cluster::start(1, |_| ());
    let connector = || Connector::from(cluster.configs[0].cluster());
    let (mut blocking, watched) = (connector().client(), connector());
    let concurrent = AsyncClient::new(watched.clone()).unwrap().with_timeout(PATIENCE);
    blocking.set_timeout(PATIENCE);
    let session = blocking.open_session(1).unwrap();
    concurrent.submit(1, b"first").await.unwrap();

    let second = start_joining(&mut cluster, 1, |_| ());
    change_at(&cluster, 1, NodeChange::Add(second));
    for connector in [blocking.connector(), &watched] {
        wait_until("the client has heard of node 2", || connector.nodes() == [1, 2]);
    }
    change_at(&cluster, 2, NodeChange::Remove(1));
    cluster.stop_node(1);
    blocking.append(1, session, 1, &Entries::one(b"second").unwrap()).unwrap();
    assert_eq!(concurrent.submit(1, b"third").await.unwrap().committed.first_index, 3);
    concurrent.create_group(9, None).await.unwrap();
    wait_until("the client leaves node 1 out", || watched.nodes() == [2]);
}

#[test]
fn info_has_the_term_and_at_the_leader_each_followers_progress() {
    let mut cluster = Cluster::start(3, |_| ());
    submit(&cluster, 1, 1);
    let leader = cluster.leader(1).node();
    let absent = leader % 3 + 1;
    let present = absent % 3 + 1;
    wait_until("all have the entry", || cluster.leader(1).info(1).unwrap().followers.iter().all(|of| of.lag == 0));
    cluster.stop_node(absent);
    submit(&cluster, present, 1);
    wait_until("the leader reports the absent node", || {
        let info = cluster.leader(1).info(1).unwrap();
        let lags = info.followers.iter().map(|of| (of.node == absent, of.lag, of.is_reachable));
        let terms = [leader, present].map(|node| cluster.node(node).info(1).unwrap().term);
        let expected = [(true, 1, false), (false, 0, true)];
        lags.filter(|lag| expected.contains(lag)).count() == 2 && terms == [info.epoch; 2]
    });
}

#[test]
fn a_founder_that_has_founded_again_misleads_no_change() {
    let mut cluster = Cluster::start(1, |_| ());
    for _ in 0..2 {
        let new = start_joining(&mut cluster, 1, |_| ());
        change_at(&cluster, 1, NodeChange::Add(new));
    }
    cluster.stop_node(1);
    std::fs::remove_dir_all(&cluster.configs[0].dir).unwrap();
    Node::init(&cluster.configs[0]).unwrap();
    cluster.start_node(1);
    let refused = cluster.node(2).change_nodes(NodeChange::Replace(1, own(&cluster.configs[2])), PATIENCE, |_| ());
    assert!(refused.wait().unwrap_err().to_string().contains("node 3 votes already"));
    change_at(&cluster, 2, NodeChange::Remove(1));
    cluster.stop_node(1);
    assert_eq!(voters(&cluster, 1), [2, 3]);
}

#[test]
fn of_two_replacements_of_one_node_only_a_complete_one_succeeds() {
    let mut cluster = Cluster::start(3, |config| config.groups = 4);
    let new = [1, 2].map(|seed| (seed, start_joining(&mut cluster, seed, |_| ())));
    let calls =
        new.map(|(at, new)| (new, cluster.node(at).change_nodes(NodeChange::Replace(3, new), PATIENCE, |_| ())));
    let outcomes = calls.map(|(new, call)| (new, call.wait()));
    cluster.stop_node(3);
    for (new, outcome) in outcomes {
        let votes = |group| voters(&cluster, group).contains(&new.node);
        let has_all = [1, 2, 3, 4, catalog_group(0)].into_iter().all(votes);
        assert_eq!(outcome.map_err(|error| error.kind()), if has_all { Ok(()) } else { Err(ErrorKind::Conflict) });
    }
}

#[test]
fn a_voter_that_has_missed_a_replacement_forms_a_quorum_with_the_new_node() {
    let mut cluster = Cluster::start(3, |_| ());
    submit(&cluster, 3, 1);
    cluster.stop_node(3);
    let fourth = start_joining(&mut cluster, 2, |_| ());
    change_at(&cluster, 2, NodeChange::Replace(1, fourth));
    cluster.stop_node(1);
    cluster.stop_node(2);
    cluster.start_node(3);
    assert_eq!(submit(&cluster, 4, 1), 2);
}

/// Three nodes with four logs of 11 MiB, and a fourth node with room for about one of them.
fn with_small_newcomer(are_placed: bool) -> (Cluster, Member) {
    let mut cluster = Cluster::start(3, |config| {
        (config.groups, config.segment_mib, config.retain_mib, config.wal_mib_max) = (4, 4, 8, 128)
    });
    for group in 1..=4 {
        for _ in 0..44 {
            cluster.node(1).submit(group, &[7; 256 << 10], PATIENCE).wait().unwrap();
        }
        if are_placed {
            let place = PlacementCommand::Place { group, replicas: Replicas::Nodes(vec![1, 2, 3]), force: false };
            client(&cluster).place_replicas(&place).unwrap();
        }
    }
    let small = start_joining(&mut cluster, 1, |config| config.wal_mib_max = 24);
    (cluster, small)
}

#[test]
fn a_node_without_room_for_all_groups_gets_no_vote() {
    for (are_placed, replaces) in [(false, false), (false, true), (true, true)] {
        let (cluster, small) = with_small_newcomer(are_placed);
        let change = if replaces { NodeChange::Replace(3, small) } else { NodeChange::Add(small) };
        let refusal = client(&cluster).change_nodes(change, PATIENCE, |_| ()).unwrap_err();
        assert!(refusal.to_string().contains("within `wal_mib_max`"), "{refusal}");
        for group in [1, 2, 3, 4, catalog_group(0)] {
            assert_eq!(voters(&cluster, group), [1, 2, 3], "{refusal}");
        }
        change_at(&cluster, 1, NodeChange::Remove(4));
        assert_eq!(submit(&cluster, 3, 4), 45);
    }
}

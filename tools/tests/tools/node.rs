//! `synod node`: a cluster grows, replaces a node and shrinks, with one command each.

use synod::{Config, Node, NodeId};
use synod_sim::free_addresses;

use crate::cluster::TestCluster;

/// Starts a node that knows only node 1, and returns its address.
fn start_joining(cluster: &mut TestCluster, node: NodeId) -> String {
    let mut config = Config { node, dir: cluster.node_dir(node), ..Config::read(&cluster.config_file(1)).unwrap() };
    let address = free_addresses(1)[0];
    config.members.truncate(1);
    config.members.push(synod::Member { node, address });
    std::fs::write(cluster.config_file(node), toml::to_string(&config).unwrap()).unwrap();
    Node::init_joining(&config).unwrap();
    cluster.serve(node);
    address.to_string()
}

fn text(cluster: &TestCluster, command: &str) -> String {
    String::from_utf8(cluster.run(command).success()).unwrap()
}

#[test]
fn nodes_are_added_replaced_and_removed_with_one_command_each() {
    let mut cluster = TestCluster::start(2, 2, 1);
    cluster.append_all(2, b"one\n").success();
    let third = start_joining(&mut cluster, 3);
    cluster.run(&format!("node add --node 5 --address {third}")).check_failure(&["this is node 3"]);
    assert_eq!(text(&cluster, &format!("node add --node 3 --address {third}")), "node 3 is added\n");

    cluster.kill(2);
    cluster.run("node remove --node 3 --timeout 8").check_failure(&["too few voters", "Run the command again"]);
    let fourth = start_joining(&mut cluster, 4);
    let said = text(&cluster, &format!("node replace --node 2 --with 4 --address {fourth}"));
    assert!(said.starts_with("node 4 has taken over\nnode 2 is forgotten"), "{said}");
    assert!(text(&cluster, "node remove --node 3").starts_with("node 3 is forgotten"));
    for voters in ["--group 1", "--group 2", "--directory 0"] {
        assert!(text(&cluster, &format!("member show {voters}")).contains("voters 1, 4,"));
    }
    cluster.append_all(2, b"two\n").success();
    cluster.check_tails_at(&[1], 2, b"one\ntwo\n");
}

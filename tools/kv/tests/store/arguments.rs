//! Commands with a wrong number of arguments get Redis's error.

use crate::nodes::Cluster;

fn error(name: &str) -> String {
    format!("-ERR wrong number of arguments for '{name}' command")
}

#[test]
fn every_command_checks_the_arity_that_it_advertises() {
    let cluster = Cluster::start_with(1, 1, true);
    let mut client = cluster.client(1);
    for name in client.ask("command list").split(' ') {
        let arity: isize = client.ask(&format!("command info {name}")).split(' ').nth(1).unwrap()[1..].parse().unwrap();
        for count in (0..arity.unsigned_abs() - 1).chain(usize::try_from(arity)) {
            assert_eq!(client.ask(&format!("{name}{}", " x".repeat(count))), error(name));
        }
    }
}

#[test]
fn a_key_without_a_value_is_an_error_whether_or_not_the_keys_exist() {
    let cluster = Cluster::start_with(1, 2, true);
    let mut client = cluster.client(1);
    for before in ["del a", "set a 1"] {
        client.ask(before);
        // `b` is in another group.
        for line in ["msetnx a 2 {a}b", "msetnx a 2 b", "eval \"return redis.pcall('msetnx', 'a', 2, 'a')\" 1 a"] {
            assert_eq!(client.ask(line), error("msetnx"), "{line}");
        }
        let replies = ["multi", "msetnx a 2 a", "set c 1", "exec"].map(|line| client.ask(line));
        assert_eq!(replies[3], error("msetnx") + " +OK");
    }
    assert_eq!(client.ask("mget a b"), "1 $-1");
}

//! Calls between the embedding programs of real nodes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::config::TlsConfig;
use synod::rpc::{Call, RpcError};
use synod::tls::{DevAuthority, Principal};
use synod_sim::{Cluster, PATIENCE, free_addresses, wait_until};

fn echo(call: Call) {
    let response = [&[call.from() as u8], call.request()].concat();
    call.respond(response);
}

#[test]
fn a_call_gets_its_response_or_the_reason() {
    let mut cluster = Cluster::start(2, |_| ());
    let (caller, callee) = (cluster.node(1), cluster.node(2));
    let call = |node, request: &[u8]| caller.call(node, request.to_vec(), PATIENCE).wait();
    wait_until("the connection", || call(2, b"") == Err(RpcError::NoHandler));
    assert!([1, 9].iter().all(|node| matches!(call(*node, b""), Err(RpcError::Unreachable(_)))));
    callee.on_call(echo);
    assert!(call(2, &vec![1; 5 << 20]) == Ok(vec![1; (5 << 20) + 1]));
    callee.on_call(drop);
    assert_eq!(call(2, b""), Err(RpcError::NoResponse));

    let kept = Arc::new(Mutex::new(Vec::new()));
    let keeps = Arc::clone(&kept);
    callee.on_call(move |call| keeps.lock().unwrap().push(call));
    let sent: Vec<_> = (0..100).map(|number| caller.call(2, vec![number], PATIENCE)).collect();
    assert_eq!(caller.call(2, vec![100], Duration::from_millis(20)).wait(), Err(RpcError::NoResponse));
    wait_until("all requests", || kept.lock().unwrap().len() == 101);
    assert!(kept.lock().unwrap().iter().map(|call| call.request()[0]).eq(0..=100), "they arrive in order");
    kept.lock().unwrap().drain(1..).rev().for_each(echo);
    cluster.stop_node(2);
    for (number, response) in (0..).zip(sent) {
        // A stop may drop responses, but mixes none up.
        assert!(response.wait().map_or_else(|error| error == RpcError::NoResponse, |response| response == [1, number]));
    }
    wait_until("the refusal", || matches!(call(2, b""), Err(RpcError::Unreachable(_))));
    cluster.start_node(2);
    cluster.node(2).on_call(echo);
    wait_until("the new connection", || call(2, b"x") == Ok(b"\x01x".into()));
}

#[test]
fn a_call_reaches_a_node_at_an_address_that_only_that_node_knows() {
    let mut cluster = Cluster::start(2, |_| ());
    cluster.leader(1);
    for _ in 0..2 {
        cluster.stop_node(2);
        cluster.configs[1].members[1].address = free_addresses(1)[0];
        cluster.start_node(2);
        cluster.node(2).on_call(echo);
        wait_until("the response", || cluster.node(1).call(2, b"x".into(), PATIENCE).wait() == Ok(b"\x01x".into()));
    }
}

#[test]
fn calls_use_the_certificates_of_the_nodes_and_end_when_those_are_revoked() {
    let cluster = Cluster::start(2, |config| {
        let (dir, principal) = (config.dir.with_file_name("certs"), Principal::Node(config.node));
        DevAuthority::open(&dir).unwrap().issue(config.cluster().id().unwrap(), principal).unwrap();
        let mut tls = TlsConfig::dev(&dir, principal);
        std::fs::write(tls.revoked.insert(dir.join(format!("revoked-{}", config.node))), "").unwrap();
        config.tls = Some(tls);
    });
    cluster.node(2).on_call(echo);
    let call = || cluster.node(1).call(2, b"x".into(), PATIENCE).wait();
    wait_until("the response", || call().is_ok());
    std::fs::write(cluster.configs[1].tls.as_ref().unwrap().revoked.as_ref().unwrap(), "node/1").unwrap();
    wait_until("the refusal", || matches!(call(), Err(RpcError::Unreachable(why)) if why.contains("revoked")));
}

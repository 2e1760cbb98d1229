use proptest::prelude::*;

use super::*;

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn member(node: NodeId, port: u16) -> Member {
    Member { node, address: address(port) }
}

/// Node 1 of three.
fn config() -> Config {
    Config::new(7, 1, "", vec![member(1, 7001), member(2, 7002), member(3, 7003)])
}

fn of(node: NodeId, port: u16, version: u64) -> NodeRegistration {
    NodeRegistration { node, address: address(port), witness: false, version }
}

#[test]
fn what_cannot_be_introduced_is_refused_by_name() {
    let mut known = Introductions::default();
    let mut refused = |member, witness| {
        let before = known.clone();
        let error = known.introduce(&config(), member, witness).unwrap_err();
        assert_eq!(known, before, "{error}");
        error
    };
    assert_eq!(refused(member(0, 7004), false), RegisterError::NoNumber);
    assert_eq!(refused(member(1, 7004), false), RegisterError::Itself(1));
    assert_eq!(refused(member(4, 0), false), RegisterError::NoAddress(address(0)));
    let anywhere = SocketAddr::from(([0, 0, 0, 0], 7004));
    assert_eq!(refused(Member { node: 4, address: anywhere }, false), RegisterError::NoAddress(anywhere));
    let configured = RegisterError::Configured { node: 2, address: address(7002), witness: false };
    assert_eq!(refused(member(2, 7004), false), configured);
    assert_eq!(refused(member(2, 7002), true), configured, "another kind");
    assert_eq!(refused(member(4, 7003), false), RegisterError::AddressInUse { address: address(7003), node: 3 });
    let mapped = Member { node: 4, address: "[::ffff:127.0.0.1]:7003".parse().unwrap() };
    assert_eq!(refused(mapped, false), RegisterError::AddressInUse { address: address(7003), node: 3 });
    let far = SocketAddr::from(([10, 0, 0, 4], 7004));
    assert_eq!(refused(Member { node: 4, address: far }, false), RegisterError::Plaintext(far));
    let open = Config { allow_plaintext: true, ..config() };
    assert_eq!(known.introduce(&open, Member { node: 4, address: far }, false).map(|of| of.version), Ok(1));
    assert_eq!(
        known.introduce(&open, Member { node: 5, address: far }, false),
        Err(RegisterError::AddressInUse { address: far, node: 4 })
    );
}

#[test]
fn a_tombstone_outranks_introductions_and_the_config() {
    let mut known = Introductions::default();
    known.merge(&[of(4, 7004, 9), of(5, 7005, 1)]);
    known.merge(&[1, 3, 4].map(|node| NodeRegistration::tombstone(member(node, 7000 + node as u16), false)));
    known.merge(&[of(4, 7009, 10)]);
    let config = config();
    assert_eq!(
        known.members(&config).iter().map(|of| of.node).collect::<Vec<_>>(),
        [1, 2, 5],
        "it stays its own member"
    );
    for node in [3, 4] {
        let error = known.introduce(&config, member(node, 7000 + node as u16), false).unwrap_err();
        assert!(error.to_string().contains("was forgotten"), "{error}");
        known.introduce(&config, member(10 + node, 7000 + node as u16), false).expect("its address is free");
    }
}

#[test]
fn a_tombstone_has_an_address_that_every_release_reads() {
    let named = Member { node: 4, address: hosts::parse("never-looked-up.invalid:7000").unwrap() };
    for member in [member(4, 7004), member(4, 0), named] {
        let list = [NodeRegistration::tombstone(member, true)];
        let bytes = crate::codec::wire::registrations::encode(&list);
        assert_eq!(crate::codec::wire::registrations::decode(&bytes).unwrap(), list);
        assert!(!hosts::is_name(list[0].address));
    }
}

#[test]
fn a_list_has_its_bound() {
    let mut known = Introductions::default();
    for node in 4..4 + INTRODUCED_MAX as u64 {
        assert_eq!(known.introduce(&config(), member(node, 7000 + node as u16), false).map(|of| of.version), Ok(1));
    }
    assert_eq!(known.introduce(&config(), member(9000, 6100), false), Err(RegisterError::TooMany));
    assert_eq!(known.introduce(&config(), member(4, 6100), false), Ok(of(4, 6100, 2)), "who is in it may move");
    let before = known.clone();
    known.merge(&[of(9000, 6101, 9)]);
    assert_eq!(known, before);
}

#[test]
fn a_node_that_is_introduced_again_moves() {
    let mut known = Introductions::default();
    assert_eq!(known.introduce(&config(), member(4, 7004), false), Ok(of(4, 7004, 1)));
    assert_eq!(known.introduce(&config(), member(4, 7004), false), Ok(of(4, 7004, 1)), "it is known");
    assert_eq!(known.introduce(&config(), member(4, 7005), false), Ok(of(4, 7005, 2)));
    assert_eq!(known.introduce(&config(), member(5, 7004), false), Ok(of(5, 7004, 1)), "nobody is there any more");
    // A node that missed this takes it over, and an older introduction changes nothing.
    let mut other = Introductions::default();
    other.merge(&[of(4, 7004, 1)]);
    other.merge(known.list());
    assert_eq!(other, known);
    other.merge(&[of(4, 7009, 1)]);
    assert_eq!(other, known);
}

#[test]
fn the_configuration_counts_more() {
    let mut known = Introductions::default();
    assert_eq!(known.introduce(&config(), member(2, 7002), false), Ok(of(2, 7002, 0)));
    assert!(known.list().is_empty(), "there is nothing to remember");
    known.merge(&[of(1, 7011, 3), of(2, 7012, 3), of(4, 7004, 1)]);
    assert_eq!(known.list().len(), 3, "others may need them");
    assert_eq!(known.members(&config()), [config().members, vec![member(4, 7004)]].concat());
    // Node 2's address by the config is in use; the one it was introduced at is not.
    assert_eq!(known.introduce(&config(), member(5, 7012), false), Ok(of(5, 7012, 1)));
}

/// What a node knows after it has started at an address, and heard of `earlier`.
fn started(own: Member, earlier: &Introductions) -> Introductions {
    let config = Config::new(7, own.node, "", vec![own]);
    let mut known = Introductions::default();
    known.advertise(&config);
    known.merge_all(earlier);
    known.advertise(&config);
    known
}

#[test]
fn a_node_is_where_it_says_and_may_have_a_host_name() {
    let mut known = Introductions::from(vec![of(4, 7004, 1)]);
    let named = Member { node: 4, address: hosts::parse("four.localhost:7004").unwrap() };
    for own in [named, member(5, 7005)] {
        known.merge_all(&started(own, &Introductions::default()));
    }
    assert_eq!(known.members(&config())[3..], [named, member(5, 7005)]);
    assert_eq!(known.given_address(4, &config()), Some(address(7004)));
    known.merge_all(&vec![NodeRegistration::tombstone(member(5, 7005), false)].into());
    known.merge_all(&started(member(5, 7005), &Introductions::default()));
    assert_eq!(known.members(&config())[3..], [named], "a forgotten node stays out");
}

#[test]
fn a_configured_address_counts_until_its_node_leaves_it() {
    let mut known = started(member(1, 7001), &Introductions::default());
    // Node 2 has its configured address. Node 3 is reached through a proxy. Each move is that of a new data directory.
    for own in [member(2, 7002), member(3, 9003), member(2, 7022), member(2, 7012), member(3, 9013)] {
        known.merge_all(&started(own, &known));
    }
    assert_eq!(known.members(&config()), [member(1, 7001), member(2, 7012), member(3, 7003)]);
}

fn any_introduction() -> impl Strategy<Value = NodeRegistration> {
    (1u64..5, 7001u16..7004, any::<bool>(), 1u64..4).prop_map(|(node, port, witness, version)| NodeRegistration {
        node,
        address: address(port),
        witness,
        version,
    })
}

proptest! {
    /// Whatever is said to which node, and in whatever order it spreads, all end up with the same list.
    #[test]
    fn all_orders_lead_to_one_list(said in prop::collection::vec(any_introduction(), 0..12), turn in 0usize..12) {
        let mut in_order = Introductions::default();
        in_order.merge(&said);
        let mut turned = said.clone();
        turned.rotate_left(turn.min(said.len()));
        turned.reverse();
        let mut other = Introductions::default();
        turned.iter().for_each(|introduction| other.merge(&[*introduction]));
        other.merge(in_order.list());
        prop_assert_eq!(&in_order, &other);
        prop_assert!(in_order.list().windows(2).all(|pair| pair[0].node < pair[1].node));
    }
}

//! TLS on real nodes: authentication, authorisation and certificate rotation.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, SystemTime};

use synod::admin::{MembershipChange, NodeChange};
use synod::client::protocol::{ReplyV1, Request};
use synod::client::{AsyncClient, Client, Connector};
use synod::config::{ClusterConfig, Retention, TlsConfig};
use synod::log::LogError;
use synod::tls::{Access, DevAuthority, Principal};
use synod::{Config, Entries};
use synod_sim::{Cluster, PATIENCE, hello, http_get, wait_until};
use synod_transport::hello::Extension;
use synod_transport::net::listen::dial_tls;
use synod_transport::tls::{Settings, Tls};
use synod_transport::{Decoder, Role, Socket, encode_frame};

/// The kind of a request's frame.
const CLIENT_REQUEST: u8 = 7;

/// Makes a certificate in the cluster's directory.
fn certify(config: &Config, principal: Principal) -> TlsConfig {
    let dir = config.dir.with_file_name("certs");
    DevAuthority::open(&dir).unwrap().issue(config.cluster().id().unwrap(), principal).unwrap();
    TlsConfig::dev(&dir, principal)
}

fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes, |config| {
        let mut tls = certify(config, Principal::Node(config.node));
        std::fs::write(tls.revoked.insert(config.dir.with_file_name("revoked")), "").unwrap();
        config.tls = Some(tls);
    });
    commit(&cluster, 1);
    cluster
}

fn commit(cluster: &Cluster, sequence: u64) {
    cluster.commit(1, 1, sequence, &Entries::one(b"entry").unwrap());
}

fn connector(cluster: &Cluster, access: Access) -> Connector {
    let config = &cluster.configs[0];
    Connector::new(ClusterConfig::new(config.cluster(), Some(certify(config, Principal::Client(access))))).unwrap()
}

fn says<T>(result: Result<T, impl ToString>, words: &str) {
    let text = result.err().unwrap_or_else(|| panic!("it should fail with {words}")).to_string();
    assert!(text.contains(words), "{text} should say {words}");
}

fn wait_problem(cluster: &Cluster, words: &str) {
    wait_until(words, || cluster.nodes[0].as_ref().unwrap().metrics().problems().concat().contains(words));
}

#[test]
fn each_role_may_do_its_part_and_no_more() {
    let cluster = start(1);
    let [mut reader, mut writer, mut admin] =
        [Access::Read, Access::Write, Access::Admin].map(|role| connector(&cluster, role).client());
    let (session, entries) = (writer.open_session(1).unwrap(), Entries::one(b"mine").unwrap());
    says(reader.open_session(1), "needs the role `write`, and the certificate has `read`");
    says(reader.append(1, session, 1, &entries), "`write`");
    says(reader.append(1, session, 1, &Entries::one(&vec![0; 2 << 20]).unwrap()), "`write`");
    let mut appender = reader.appender(1, session, 1);
    says(appender.append(&entries).and_then(|_| appender.flush()), "`write`");
    says(reader.set_cursor(1, 1, "me", 1, PATIENCE), "`write`");
    writer.append(1, session, 1, &entries).unwrap();
    assert_eq!(reader.read(1, 1, 1, PATIENCE).unwrap().next_index, 3);
    says(writer.trim(1, 1, 2, PATIENCE), "`admin`");
    says(writer.transfer_leadership(1, 1, PATIENCE), "`admin`");
    says(writer.change_membership(1, 0, MembershipChange::Remove(1)), "`admin`");
    says(writer.register_node(1, cluster.configs[0].members[0], false, PATIENCE), "`admin`");
    says(writer.set_retention(1, Retention::Window), "`admin`");
    says(writer.create_group(9, 0), "`admin`");
    admin.create_group(9, 0).unwrap();
    says(writer.drop_group(9), "`admin`");
}

#[tokio::test]
async fn a_reader_may_query() {
    let cluster = start(1);
    let reader = AsyncClient::new(connector(&cluster, Access::Read)).unwrap().with_timeout(PATIENCE);
    let error = reader.query_bytes(1, synod::Consistency::Linearizable, b"").await.unwrap_err();
    assert!(error.to_string().contains("no state machine"), "{error}");
}

#[tokio::test]
async fn only_an_admin_may_fence_seal_or_truncate() {
    let cluster = start(1);
    let [reader, writer, admin] = [Access::Read, Access::Write, Access::Admin]
        .map(|role| AsyncClient::new(connector(&cluster, role)).unwrap().with_timeout(PATIENCE).open_log(1));
    let denied = [
        reader.writer().await.err(),
        writer.exclusive_writer().await.err(),
        writer.seal().await.err(),
        writer.truncate(2).await.err(),
    ];
    assert!(denied.iter().all(|error| matches!(error, Some(LogError::Denied(_)))), "{denied:?}");
    assert_eq!(writer.writer().await.unwrap().append(&vec![0; 2 << 20]).await.unwrap().await, Ok(2));
    assert_eq!(admin.exclusive_writer().await.map(|writer| writer.opened_at()), reader.bounds().await);
}

#[test]
fn a_member_changes_the_nodes_with_its_own_certificate_but_a_stranger_does_not() {
    let mut cluster = start(2);
    let third = crate::node_changes::start_joining(&mut cluster, 1, |config| {
        config.tls = Some(certify(config, Principal::Node(3)));
    });
    let change_at = |node, change| cluster.node(node).change_nodes(change, Duration::from_secs(3), |_| ()).wait();
    says(change_at(3, NodeChange::Add(third)), "a node's certificate has no role");
    for (node, change) in [(2, NodeChange::Add(third)), (1, NodeChange::Remove(1))] {
        cluster.node(node).change_nodes(change, PATIENCE, |_| ()).wait().unwrap();
    }
    assert_eq!(cluster.node(2).membership(1).unwrap().voters, [2, 3]);
}

#[test]
fn the_certificate_of_a_forgotten_node_opens_nothing() {
    let mut cluster = start(3);
    let mut admin = connector(&cluster, Access::Admin).client();
    for group in [1, synod::admin::catalog_group(0)] {
        let version = admin.membership(group).unwrap().version;
        admin.change_membership(group, version, MembershipChange::Remove(3)).unwrap();
    }
    says(connector(&cluster, Access::Write).client().forget(3), "`admin`");
    assert!(admin.forget(3).unwrap().is_empty(), "all nodes have confirmed it");
    let config = cluster.configs[0].clone();
    let (id, address) = (config.cluster().id().unwrap(), config.members[0].address);
    let TlsConfig { certificate, key, ca, revoked, accept_plaintext, .. } = certify(&config, Principal::Node(3));
    let settings =
        Settings { cluster: id, node: Some(3), certificate, key, ca, revoked, names: [].into(), accept_plaintext };
    let three = Tls::load(settings).unwrap();
    wait_until("node 3 is told why it is refused", || {
        let peers = admin.peers(3, PATIENCE).unwrap();
        peers.iter().all(|peer| peer.away.as_ref().is_some_and(|(_, why)| why.contains("forgotten")))
    });
    for _ in 0..2 {
        for (role, node) in [(Role::Peer, 3), (Role::Client, 0)] {
            let dialled = dial_tls(&three, address, &hello(role, id, node), Extension::default(), PATIENCE);
            says(dialled, "the certificate of node/3 is revoked");
        }
        cluster.stop_node(1);
        cluster.start_node(1);
    }
    commit(&cluster, 2);
}

#[test]
fn nobody_passes_for_another() {
    let cluster = start(3);
    let config = &cluster.configs[0];
    let (id, address) = (config.cluster().id().unwrap(), config.members[0].address);
    let as_who = |principal, node| {
        let TlsConfig { certificate, key, ca, revoked, accept_plaintext, .. } = certify(config, principal);
        Tls::load(Settings { cluster: id, node, certificate, key, ca, revoked, names: [].into(), accept_plaintext })
            .unwrap()
    };
    let (two, admin) = (as_who(Principal::Node(2), Some(2)), as_who(Principal::Client(Access::Admin), None));
    let dial = |tls, role, node| dial_tls(tls, address, &hello(role, id, node), Extension::default(), PATIENCE);
    says(dial(&two, Role::Peer, 3), "node 3 shows the certificate of node/2");
    says(dial(&two, Role::Caller, 3), "node 3 shows the certificate of node/2");
    says(dial(&admin, Role::Caller, 3), "node 3 shows the certificate of client/admin");
    says(dial(&admin, Role::Peer, 3), "node 3 shows the certificate of client/admin");
    says(
        dial_tls(&admin, config.members[1].address, &hello(Role::Client, id, 0), Extension::default(), PATIENCE),
        "of node/2, not of node/1",
    );
    says(Client::new(config.cluster()).info(1, PATIENCE), "takes only TLS");
    assert!(
        http_get(address, "/metrics", "*/*").is_some_and(|(status, text)| status == 400 && text.contains("[metrics]"))
    );

    // A node may knock as a client, to see who is there, but ask nothing.
    let (_, Socket::Tls(stream)) = dial(&two, Role::Client, 0).unwrap() else { panic!("it is encrypted") };
    stream.write_all(&encode_frame(CLIENT_REQUEST, 1, &Request::Info { group: 1, behind: 0 }.encode())).unwrap();
    let mut decoder = Decoder::new();
    let read = stream.read(decoder.space()).unwrap();
    decoder.filled(read);
    let reply = ReplyV1::decode(decoder.next().unwrap().unwrap().body).unwrap();
    assert!(matches!(&reply, ReplyV1::Failed { text } if text.contains("has no role")), "{reply:?}");
    commit(&cluster, 2);
}

#[test]
fn much_goes_through_also_when_sockets_are_full() {
    let cluster = start(3);
    let connector = connector(&cluster, Access::Write);
    let (mut client, large): (_, Vec<u8>) = (connector.client(), (0..6 << 20).map(|at| (at % 251) as u8).collect());
    let session = client.open_session(1).unwrap();
    client.append(1, session, 1, &Entries::one(&large).unwrap()).unwrap();
    for node in 1..=3 {
        assert!(client.read(node, 1, 2, PATIENCE).unwrap().entries.iter().next() == Some(&large[..]));
    }
    // More than the kernel holds for a client that does not read yet.
    let mut slow = connector.connect(cluster.configs[0].members[0], 1, PATIENCE).unwrap();
    slow.send(&vec![Request::ReadPart { group: 1, index: 2, part: 0 }; 30]).unwrap();
    std::thread::sleep(Duration::from_millis(200));
    for _ in 0..30 {
        assert!(
            matches!(slow.receive(PATIENCE).unwrap(), Some((_, ReplyV1::Part { bytes, .. })) if large.starts_with(&bytes))
        );
    }
}

#[test]
fn a_revoked_certificate_loses_its_connections_and_gets_no_more() {
    let cluster = start(3);
    let mut client = connector(&cluster, Access::Read).client();
    client.info(1, PATIENCE).unwrap();
    std::fs::write(cluster.dir().join("revoked"), "node/3\nclient/read\n").unwrap();
    wait_until("the open connection ends", || client.info(1, PATIENCE).is_err());
    says(client.info(1, PATIENCE), "client/read is revoked");
    wait_problem(&cluster, "is revoked");
    wait_until("node 3 is cut off", || {
        cluster.nodes[2].as_ref().unwrap().metrics().peers.iter().all(|peer| peer.round_trip.is_err())
    });
    commit(&cluster, 2);
    assert!(cluster.node(3).info(1).unwrap().next_index <= 2);
}

#[test]
fn certificates_and_their_ca_change_while_the_node_runs() {
    let cluster = start(1);
    let (config, dir) = (&cluster.configs[0], cluster.dir().join("certs"));
    let (id, now, day) = (config.cluster().id().unwrap(), SystemTime::now(), Duration::from_secs(86_400));
    DevAuthority::open(&dir).unwrap().issue_for(id, Principal::Node(1), now - 90 * day..now + day).unwrap();
    wait_problem(&cluster, "node-1.pem expires on");

    let (next, reader) = (cluster.dir().join("next"), Principal::Client(Access::Read));
    [Principal::Node(1), reader].into_iter().for_each(|who| DevAuthority::open(&next).unwrap().issue(id, who).unwrap());
    let cas = [&dir, &next].map(|dir| std::fs::read(dir.join("ca.pem")).unwrap());
    let new = Connector::new(ClusterConfig::new(config.cluster(), Some(TlsConfig::dev(&next, reader)))).unwrap();
    let ask = || new.client().info(1, PATIENCE);
    says(ask(), "its certificate is not signed by a CA");
    std::fs::write(next.join("ca.pem"), cas.concat()).unwrap();
    says(ask(), "does not trust the CA of our certificate");
    std::fs::write(dir.join("ca.pem"), cas.concat()).unwrap();
    wait_until("both CAs are trusted", || ask().is_ok());
    std::fs::copy(next.join("node-1.key"), dir.join("node-1.key")).unwrap();
    wait_problem(&cluster, "this key does not match");
    ask().unwrap();
    std::fs::copy(next.join("node-1.pem"), dir.join("node-1.pem")).unwrap();
    std::fs::write(next.join("ca.pem"), &cas[1]).unwrap();
    wait_until("the new certificate is shown", || ask().is_ok());
}

#[test]
fn a_running_cluster_moves_to_tls_node_by_node() {
    let mut cluster = Cluster::start(3, |_| ());
    commit(&cluster, 1);
    says(connector(&cluster, Access::Read).client().info(1, PATIENCE), "it has no [tls]");
    let steps = [true, false].into_iter().flat_map(|accepts| [3, 1, 2].map(|node| (accepts, node)));
    for ((accepts, node), sequence) in steps.zip(2..) {
        cluster.stop_node(node);
        // Only the two others can have chosen this.
        commit(&cluster, sequence);
        let config = &mut cluster.configs[node as usize - 1];
        let tls = certify(config, Principal::Node(node));
        config.tls.insert(tls).accept_plaintext = accepts;
        cluster.start_node(node);
        assert_eq!(cluster.log(node, 1, sequence).len() as u64, sequence);
        assert_eq!(Client::new(cluster.configs[0].cluster()).info(node, PATIENCE).is_ok(), accepts);
    }
}

#[test]
fn a_flood_of_half_open_connections_stops_no_commit() {
    let cluster = start(2);
    let mut flood = Vec::new();
    for sequence in 2..12 {
        for bytes in [&[][..], &[22, 3, 1], &[22, 3, 1, 63, 0, 1]].repeat(7) {
            let mut stream = TcpStream::connect(cluster.configs[0].members[0].address).unwrap();
            let _ = stream.write_all(bytes);
            flood.push(stream);
        }
        commit(&cluster, sequence);
    }
    for mut stream in flood {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let end = stream.read_to_end(&mut Vec::new());
        assert!(!end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "the node closes each");
    }
    let mut client = connector(&cluster, Access::Read).client();
    wait_until("a client gets in", || client.info(1, PATIENCE).is_ok());
}

#[test]
fn a_handshake_without_end_is_cut_off_for_its_length() {
    let cluster = start(1);
    let (id, listener) =
        (cluster.configs[0].cluster().id().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let TlsConfig { certificate, key, ca, revoked, accept_plaintext, .. } =
        certify(&cluster.configs[0], Principal::Node(2));
    let tls = Tls::load(Settings {
        cluster: id,
        node: Some(2),
        certificate,
        key,
        ca,
        revoked,
        names: [].into(),
        accept_plaintext,
    });
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        // Three full records of a message of 60 KiB. Both ends of a connection have the same limit.
        let record = [&[22, 3, 3, 64, 0, 2, 0, 240, 0][..], &[0; (16 << 10) - 4]].concat();
        let _ = stream.write_all(&record.repeat(3));
        stream
    });
    says(
        dial_tls(&tls.unwrap(), address, &hello(Role::Peer, id, 2), Extension::default(), PATIENCE),
        "longer than 32 KiB",
    );
    server.join().unwrap();
}

#[test]
fn a_node_whose_certificate_has_expired_is_not_ready() {
    let cluster = start(1);
    let (config, node) = (&cluster.configs[0], cluster.nodes[0].as_ref().unwrap());
    let (id, authority) = (config.cluster().id().unwrap(), DevAuthority::open(&cluster.dir().join("certs")).unwrap());
    let mut expiry = SystemTime::UNIX_EPOCH;
    wait_until("a short-lived certificate is in use", || {
        // The node rejects a certificate that has expired before it is loaded.
        if expiry < SystemTime::now() {
            expiry = SystemTime::now() + Duration::from_secs(3);
            authority.issue_for(id, Principal::Node(1), expiry - Duration::from_secs(60)..expiry).unwrap();
        }
        node.metrics().certificate.unwrap().seconds_left < 60
    });
    wait_until("the node is not ready", || node.metrics().unready_for_reads().concat().contains("has expired"));
    assert!(connector(&cluster, Access::Read).client().info(1, PATIENCE).is_err());
    certify(config, Principal::Node(1));
    wait_until("the node is ready again", || node.metrics().unready().is_empty());
}

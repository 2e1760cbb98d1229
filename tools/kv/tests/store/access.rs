//! Authentication and TLS on the client port.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use synod::tls::Access;
use synod_kv::client::{self, Endpoint};
use synod_kv::{LockClient, NewUser, TlsFiles};

use crate::nodes::{Client, Cluster, PATIENCE, framed, wait_until};

const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.";

fn has_problem(cluster: &Cluster, words: &str) -> bool {
    cluster.node(1).metrics().problems().iter().any(|problem| problem.contains(words))
}

#[test]
fn without_users_it_is_a_redis_without_a_password() {
    let cluster = Cluster::start(1, 1);
    let mut client = cluster.client(1);
    assert_eq!([client.ask("hello 2 auth nobody wrong"), client.ask("auth nobody wrong")], [WRONG; 2]);
    assert_eq!([client.ask("auth default anything"), client.ask("acl whoami")], ["+OK", "default"]);
    assert!(client.ask("auth secret").starts_with("-ERR AUTH <password> called without any password"));
}

#[test]
fn users_may_do_what_their_roles_allow_while_they_are_in_the_file() {
    let mut cluster = Cluster::stopped(1, 1, false);
    let file = cluster.dir.path().join("users");
    let [reader, writer, admin] =
        [("ann", Access::Read, None), ("default", Access::Write, Some("pw")), ("root", Access::Admin, None)]
            .map(|(name, role, password)| NewUser::new(name, role, password).unwrap());
    let write = |lines: &[&str]| fs::write(&file, format!("\u{feff}# ours\r\n{}", lines.join(" \r\n"))).unwrap();
    write(&[&reader.line, &writer.line, &admin.line]);
    cluster.options.users = Some(file.clone());
    cluster.run(1);
    let connect = || Client::connect(cluster.clients[&1]).unwrap();
    let [mut ann, mut app, mut root] = [(); 3].map(|()| connect());
    for line in ["get a", "ping", "multi", "subscribe c", "evalsha x 0", "eval x 0", "synod.backup begin", "info"] {
        assert_eq!(ann.ask(line), "-NOAUTH Authentication required.", "{line}");
    }
    assert!(ann.ask("hello 3").starts_with("-NOAUTH HELLO"));
    assert_eq!([ann.ask("auth ann pw"), ann.ask("auth nobody pw"), ann.ask("hello 2 auth root pw")], [WRONG; 3]);
    for (long, reason) in [(framed(&["x"; 11]), "multibulk"), ("*2\r\n$4\r\nauth\r\n$20000\r\n".into(), "bulk")] {
        assert_eq!(connect().ask(&long), format!("-ERR Protocol error: unauthenticated {reason} length"));
    }
    assert!(ann.ask(&format!("hello 2 auth ann {}", reader.password)).starts_with("server redis"));
    assert_eq!([app.ask("auth pw"), root.ask(&format!("auth root {}", admin.password))], ["+OK"; 2]);
    wait_until("the store", || app.ask("set a 1") == "+OK");
    assert_eq!(ann.ask("get a"), "1");
    assert_eq!(ann.ask("set a 2"), "-NOPERM User ann has no permissions to run the 'set' command");
    for line in ["eval \"return 1\" 0", "publish c m", "blpop a 1", "spop s", "script load x", "lock.take l me 100"] {
        assert!(ann.ask(line).starts_with("-NOPERM"), "{line}");
    }
    assert_eq!(
        [ann.ask("multi"), ann.ask("del a"), ann.ask("exec")].map(|reply| reply[..3].to_owned()),
        ["+OK", "-NO", "-EX"]
    );
    for line in ["flushall", "script flush", "synod.backup begin", "synod.forward", "lock.end l me 1"] {
        assert!(app.ask(line).starts_with("-NOPERM"), "{line}");
    }
    assert_eq!(
        [root.ask("flushall"), root.ask("reset"), root.ask("get a")],
        ["+OK", "+RESET", "-NOAUTH Authentication required."]
    );

    write(&["ann admin"]);
    wait_until("the problem", || has_problem(&cluster, "users: line 2: expected a name"));
    assert_eq!(app.ask("set a 1"), "+OK");
    write(&[&reader.line.replace(" read ", " write ")]);
    wait_until("the new role", || ann.ask("set a 2") == "+OK");
    assert_eq!([app.ask("get a"), connect().ask("auth pw")], ["", WRONG]);
    wait_until("the all-clear", || !has_problem(&cluster, "users"));
}

/// Writes a new CA, and certificates from it for the server and for a client.
fn certify(dir: &Path, host: &str) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    fs::write(dir.join("ca.pem"), ca.pem()).unwrap();
    for name in ["server", "client"] {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new([host.to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
        fs::write(dir.join(format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

#[test]
fn tls_takes_only_its_clients_and_follows_its_files() {
    for threads in [0, 1] {
        let mut cluster = Cluster::stopped(1, 2, false);
        let (dir, address) = (cluster.dir.path().to_owned(), cluster.clients[&1]);
        let root = NewUser::new("root", Access::Admin, None).unwrap();
        fs::write(dir.join("users"), &root.line).unwrap();
        certify(&dir, &address.ip().to_string());
        let mut files = TlsFiles::new(dir.join("server.pem"), dir.join("server.key"));
        files.client_ca = Some(dir.join("ca.pem"));
        (cluster.options.tls, cluster.options.users) = (Some(files), Some(dir.join("users")));
        cluster.threads.insert(1, threads);
        cluster.run(1);
        assert!(Client::connect(address).unwrap().ask("ping").starts_with("-ERR this port takes only TLS"));

        let stranger = format!("rediss://root@{address}").parse::<Endpoint>().unwrap().ca(dir.join("ca.pem"));
        let certified = stranger.clone().certificate(dir.join("client.pem"), dir.join("client.key"));
        let store = certified.clone().password(&root.password);
        let back_up = |store: &Endpoint| client::backup(store, &dir.join("backup"), &mut |_| ()).map(|done| done.keys);
        // Longer than a record of TLS, and than the sockets' buffers.
        let long = vec![7; 9 << 20];
        wait_until("the store", || cluster.server(1).execute(&[&[b"set", b"a", &long]], &[]).is_ok());
        assert_eq!(back_up(&store).unwrap(), 1);
        cluster.server(1).execute(&[&[b"del", b"a"]], &[]).unwrap();
        client::restore(&store, &dir.join("backup"), &mut |_| ()).unwrap();
        assert!(cluster.server(1).read(&[b"get", b"a"]).unwrap().0 == synod_kv::Reply::Bytes(long));
        cluster.server(1).execute(&[&[b"del", b"a"]], &[]).unwrap();
        assert!(
            back_up(&stranger.password(&root.password)).is_err() && back_up(&certified.clone().password("x")).is_err()
        );
        let lock = |store| LockClient::with_endpoints(&[store]).unwrap().lock("l", Duration::from_secs(30), PATIENCE);
        assert!(lock(store.clone()).unwrap().is_some() && lock(certified.password("x")).is_err());

        fs::write(dir.join("server.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
        wait_until("the problem", || has_problem(&cluster, "server.key: this key does not work with"));
        assert!(back_up(&store).is_ok());
        certify(&dir, &address.ip().to_string());
        wait_until("the new certificates", || back_up(&store).is_ok());
    }
}

#[test]
fn a_store_whose_certificate_has_expired_is_not_ready() {
    let mut cluster = Cluster::stopped(1, 1, false);
    let (dir, key) = (cluster.dir.path().to_owned(), KeyPair::generate().unwrap());
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    fs::write(dir.join("server.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("server.key"), key.serialize_pem()).unwrap();
    cluster.options.tls = Some(TlsFiles::new(dir.join("server.pem"), dir.join("server.key")));
    cluster.run(1);
    wait_until("the reason", || cluster.node(1).metrics().unready_for_reads().concat().contains("has expired"));
    certify(&dir, "localhost");
    wait_until("readiness", || cluster.node(1).metrics().unready().is_empty());
}

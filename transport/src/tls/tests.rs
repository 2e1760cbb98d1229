use std::collections::BTreeMap;
use std::fs;
use std::io::IoSlice;
use std::path::Path;
use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use rcgen::SanType;

use super::dev::from_now;
use super::*;

const DAY: Duration = Duration::from_secs(86_400);
const NODE: Principal = Principal::Node(1);
const READER: Principal = Principal::Client(Access::Read);

fn settings(dir: &Path, principal: Principal) -> Settings {
    let certificate = DevAuthority::file(dir, principal);
    let (node, key) = ((principal == NODE).then_some(1), certificate.with_extension("key"));
    let (ca, revoked) = (dir.join("ca.pem"), Some(dir.join("revoked")));
    Settings { cluster: 7, node, certificate, key, ca, revoked, names: BTreeMap::new(), accept_plaintext: false }
}

/// A CA, a node and a client.
fn trial() -> (tempfile::TempDir, DevAuthority, Tls, Tls) {
    let dir = tempfile::tempdir().unwrap();
    let ca = DevAuthority::open(dir.path()).unwrap();
    fs::write(dir.path().join("revoked"), "").unwrap();
    let [node, client] = [NODE, READER].map(|principal| {
        ca.issue(7, principal).unwrap();
        Tls::load(settings(dir.path(), principal)).unwrap()
    });
    (dir, ca, node, client)
}

/// Feeds a session bytes in pieces of this size, and collects the plaintext.
fn feed(to: &mut Session, bytes: &[u8], piece: usize, out: &mut Vec<u8>) -> io::Result<()> {
    let (mut inbox, mut buf) = (Inbox::default(), vec![0; piece]);
    for piece in bytes.chunks(piece) {
        inbox.space()[..piece.len()].copy_from_slice(piece);
        inbox.filled(piece.len());
        while let Some(read @ 1..) = to.decrypt(&mut inbox, &mut buf)? {
            out.extend_from_slice(&buf[..read]);
        }
    }
    Ok(())
}

fn pass(from: &mut Session, to: &mut Session) -> io::Result<()> {
    let mut bytes = Vec::new();
    from.send(&mut bytes)?;
    feed(to, &bytes, 100, &mut Vec::new())
}

fn connect(client: &Tls, node: &Tls) -> io::Result<(Session, Session)> {
    let (mut dialer, mut listener) = (client.dial(1)?, node.accept()?);
    for _ in 0..2 {
        assert!(node.prove(&listener).is_err(), "nothing is proved before the handshake is over");
        pass(&mut dialer, &mut listener)?;
        pass(&mut listener, &mut dialer)?;
    }
    Ok((dialer, listener))
}

#[test]
fn both_ends_know_each_other_and_resumption_does_not_outlast_a_revocation() {
    let (dir, _, node, client) = trial();
    for is_resumed in [false, true] {
        let (dialer, listener) = connect(&client, &node).unwrap();
        assert_eq!(listener.is_resumed(), is_resumed);
        assert_eq!(
            (client.prove(&dialer).unwrap().principal, node.prove(&listener).unwrap().principal),
            (NODE, READER)
        );
    }
    // A list that cannot be read leaves the last one in force.
    for (list, is_new) in [("\u{feff}# gone\r\n client/read # too\r\n", true), ("node 4", false)] {
        fs::write(dir.path().join("revoked"), list).unwrap();
        assert_eq!((node.reload(), node.errors().is_empty()), (is_new, is_new));
        let (_, listener) = connect(&client, &node).unwrap();
        assert!(listener.is_resumed() && node.prove(&listener).unwrap_err().contains("revoked"));
    }
}

#[test]
fn each_end_must_trust_the_ca_of_the_other() {
    let ((one, _, node, _), (other, _, _, client)) = (trial(), trial());
    let files = [other.path().join("ca.pem"), one.path().join("ca.pem")];
    let both =
        files.each_ref().map(|file| fs::read_to_string(file).unwrap()).join("# the old one\n\n").replace('\n', " \r\n");
    for (file, end) in files.iter().zip([&client, &node]) {
        assert!(connect(&client, &node).err().unwrap().to_string().contains("not signed by a CA"));
        fs::write(file, &both).unwrap();
        assert!(end.reload());
    }
    connect(&client, &node).unwrap();
}

#[test]
fn wrong_files_are_named_and_the_last_good_ones_stay_in_use() {
    let (dir, ca, node, client) = trial();
    let Settings { certificate, key, .. } = &settings(dir.path(), NODE);
    let now = SystemTime::now();
    let named = |nodes: &[u64]| {
        let names = nodes.iter().map(|node| SanType::URI(Principal::Node(*node).uri(7).try_into().unwrap()));
        ca.issue_as(certificate, NODE, names.collect(), from_now(DAY)).unwrap();
    };
    let cases: [(&dyn Fn(), &str); 13] = [
        (&|| named(&[2]), "node-1.pem: this certificate is for node/2, and this is node 1"),
        (&|| named(&[1, 2]), "names both"),
        (&|| named(&[]), "names nobody"),
        (&|| ca.issue(8, NODE).unwrap(), "is for cluster 00000000000000000000000000000008"),
        (
            &|| ca.issue_for(7, NODE, SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH + DAY).unwrap(),
            "expired on 1970-01-02 at 00:00 UTC",
        ),
        (&|| ca.issue_for(7, NODE, now + DAY..now + 2 * DAY).unwrap(), "is not valid before"),
        (&|| drop(fs::copy(key, certificate)), "no certificate in it"),
        (&|| drop(fs::copy(&client.settings.key, key)), "node-1.key: this key does not match"),
        (&|| drop(fs::copy(certificate, key)), "no private key"),
        (&|| fs::write(certificate, "-----BEGIN CERTIFICATE-----\nMIIB").unwrap(), "truncated"),
        (&|| fs::write(certificate, b"\xff\xfe-\0").unwrap(), "UTF-16"),
        (&|| fs::remove_file(key).unwrap(), "node-1.key: cannot be read"),
        (&|| fs::remove_file(key).and_then(|()| fs::create_dir(key)).unwrap(), "a directory"),
    ];
    for (spoil, words) in cases {
        ca.issue(7, NODE).unwrap();
        assert!(node.reload() && node.errors().is_empty());
        spoil();
        let error = Tls::load(node.settings.clone()).unwrap_err();
        assert!(error.to_string().contains(words), "{error} should say {words}");
        assert_eq!((node.reload(), node.errors()), (false, vec![error]));
        connect(&client, &node).unwrap();
    }
}

#[test]
fn a_dns_name_stands_for_whom_the_list_says() {
    let (dir, ca, node, _) = trial();
    let name = SanType::DnsName("app.internal".try_into().unwrap());
    ca.issue_as(&DevAuthority::file(dir.path(), READER), READER, vec![name], from_now(DAY)).unwrap();
    let listing = |own, role| {
        Tls::load(Settings {
            names: [("App.internal".into(), Principal::Client(role))].into(),
            ..settings(dir.path(), own)
        })
        .unwrap()
    };
    let client = listing(READER, Access::Admin);
    let proved = |node: &Tls| node.prove(&connect(&client, node).unwrap().1).map(|proof| proof.principal);
    assert!(proved(&node).unwrap_err().contains("names nobody"));
    assert_eq!(proved(&listing(NODE, Access::Read)), Ok(READER), "the node's list counts, not the client's");
}

#[test]
fn an_end_is_near_in_the_last_two_weeks_of_a_long_life() {
    let ((_dir, ca, node, _), now) = (trial(), SystemTime::now());
    for (lived, left, is_near) in [(300, 15, false), (300, 13, true), (1, 1, false), (6, 1, true)] {
        ca.issue_for(7, NODE, now - lived * DAY..now + left * DAY).unwrap();
        assert_eq!((node.reload(), node.expiry().is_near()), (true, is_near), "{lived} {left}");
    }
}

#[test]
fn bytes_arrive_unchanged_or_not_at_all_and_noise_proves_nothing() {
    let (_dir, _, node, client) = trial();
    let config =
        ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() };
    proptest!(config, |(len in 16..50_000usize, piece in 1..4096usize, flip: Option<prop::sample::Index>)| {
        let (mut dialer, mut listener) = connect(&client, &node).unwrap();
        let (sent, mut wire, mut got): (Vec<u8>, _, _) = ((0..len).map(|at| (at % 251) as u8).collect(), Vec::new(), Vec::new());
        prop_assert_eq!(dialer.encrypt(&[IoSlice::new(&sent)]).unwrap(), len);
        dialer.send(&mut wire).unwrap();
        prop_assert!(wire.windows(16).all(|window| window != &sent[..16]));
        if let Some(flip) = flip {
            *flip.get_mut(&mut wire) ^= 1;
        }
        let _ = feed(&mut listener, &wire, piece, &mut got);
        prop_assert!(sent.starts_with(&got) && (flip.is_some() || got == sent));
        let mut stranger = node.accept().unwrap();
        let _ = feed(&mut stranger, &wire, piece, &mut got);
        prop_assert!(node.prove(&stranger).is_err());
    });
}

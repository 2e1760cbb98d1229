//! Copies from a scripted source, with replies that Redis documents but that one installed version rarely gives.

use std::io::BufReader;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use synod_kv::client::{self, CopyOptions, Error, Progress};
use synod_sim::free_addresses;

use crate::nodes::{Client, Cluster, framed};

/// Serves the replies of `script`, or else those of a Redis whose keys are named for their types.
fn source(keys: &[&str], script: impl Fn(&[&str]) -> Option<String> + Send + Sync + 'static) -> SocketAddr {
    let (address, keys) = (free_addresses(1)[0], last_page(keys));
    let listener = TcpListener::bind(address).unwrap();
    let reply = Arc::new(move |argv: &[&str]| {
        script(argv).unwrap_or_else(|| match argv {
            ["info", _] => "+\r\n".into(),
            ["command", "info", "pexpiretime"] => "*1\r\n*0\r\n".into(),
            ["scan", ..] => keys.clone(),
            ["type", key] => format!("+{}\r\n", key.split('-').next().unwrap()),
            ["pexpiretime", _] => ":-1\r\n".into(),
            ["strlen", _] => ":1\r\n".into(),
            ["get", _] => "$1\r\nv\r\n".into(),
            _ => "-ERR unknown command\r\n".into(),
        })
    });
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut peer, reply) = (Client(BufReader::new(stream.unwrap())), Arc::clone(&reply));
            std::thread::spawn(move || {
                while let Some(line) = Some(peer.told()).filter(|line| !line.is_empty()) {
                    peer.send(&reply(&Vec::from_iter(line.split(' '))));
                }
            });
        }
    });
    address
}

fn last_page(elements: &[&str]) -> String {
    format!("*2\r\n$1\r\n0\r\n{}", framed(elements))
}

/// The reply to `LRANGE` for a list of equal elements.
fn range(argv: &[&str], len: usize, element: &str) -> Option<String> {
    let ["lrange", _, first, last] = argv else { return None };
    Some(framed(&vec![element; (first.parse().unwrap()..len.min(last.parse::<usize>().unwrap() + 1)).len()]))
}

fn store() -> (Cluster, Client) {
    let cluster = Cluster::start_with(1, 1, true);
    let client = cluster.client(1);
    (cluster, client)
}

fn copy(from: SocketAddr, to: &Cluster, skip_unsupported: bool) -> Result<Progress, Error> {
    let [from, to] = [from, to.clients[&1]].map(|address| address.to_string().parse().unwrap());
    client::copy(&from, &to, &CopyOptions { skip_unsupported }, &mut |_| ())
}

#[test]
fn fields_with_deadlines_never_become_permanent() {
    let (store, mut client) = store();
    let from = source(&["hash-expiring", "hash-expired"], |argv| match argv {
        ["hscan", "hash-expiring", "0", ..] => Some(format!("*2\r\n+7\r\n{}", framed(&["a", "1"]))),
        ["hscan", "hash-expiring", "7", ..] => Some(last_page(&["expiring", "2"])),
        ["hscan", ..] => Some(last_page(&["expired", "3", "b", "4"])),
        ["hpttl", _, _, count, fields @ ..] => {
            let ttl = |field: &&str| match *field {
                "expiring" => ":5000\r\n",
                "expired" => ":-2\r\n",
                _ => ":-1\r\n",
            };
            Some(format!("*{count}\r\n{}", String::from_iter(fields.iter().map(ttl))))
        }
        _ => None,
    });
    let error = copy(from, &store, false).unwrap_err().to_string();
    assert!(error.ends_with("1 of type hash with expiring fields, such as \"hash-expiring\""), "{error}");
    let forbidden = source(&["hash"], |argv| match argv[0] {
        "hscan" => Some(last_page(&["a", "1"])),
        "hpttl" => Some("-NOPERM hpttl\r\n".into()),
        _ => None,
    });
    assert!(copy(forbidden, &store, true).unwrap_err().to_string().ends_with("NOPERM hpttl"));
    assert_eq!(client.ask("dbsize"), ":0");
    assert_eq!(copy(from, &store, true).map(|done| (done.keys, done.skipped)).unwrap(), (1, 1));
    assert_eq!([client.ask("keys *"), client.ask("hgetall hash-expired")], ["hash-expired", "b 4"]);
}

#[test]
fn a_list_may_exceed_a_command_but_an_element_may_not() {
    let (store, mut client) = store();
    let huge = source(&["list"], |argv| range(argv, 1, &"x".repeat((32 << 20) + 1)));
    assert!(matches!(copy(huge, &store, false), Err(Error::Unsupported { .. })));
    copy(source(&["list"], |argv| range(argv, 470, &"x".repeat(110_000))), &store, false).unwrap();
    assert_eq!((client.ask("llen list"), client.ask("lindex list -1").len()), (":470".into(), 110_000));
}

#[test]
fn keys_may_be_repeated_or_gone_and_have_any_deadline() {
    let (store, mut client) = store();
    let from = source(&["list", "none", "list", "string-gone", "list-expired"], |argv| match argv {
        ["pexpiretime", "string-gone"] => Some(":-2\r\n".into()),
        ["pexpiretime", "list"] => Some(format!(":{}\r\n", i64::MAX)),
        ["pexpiretime", "list-expired"] => Some(":1000\r\n".into()),
        _ => range(argv, 600, "x"),
    });
    copy(from, &store, false).unwrap();
    assert_eq!([client.ask("keys *"), client.ask("llen list")], ["list", ":600"]);
}

#[test]
fn an_interrupted_copy_leaves_no_key_without_its_deadline() {
    static IS_WRITING: AtomicBool = AtomicBool::new(false);
    let (store, mut client) = store();
    let from = source(&["list"], |argv| {
        let is_writing = IS_WRITING.fetch_or(argv == ["info", "keyspace"], Ordering::SeqCst);
        match argv {
            ["pexpiretime", _] => Some(":4000000000000\r\n".into()),
            ["lrange", _, first, _] if is_writing && first.len() > 3 => Some("-LOADING restarted\r\n".into()),
            _ => range(argv, 2000, &"x".repeat(2000)),
        }
    });
    assert!(copy(from, &store, false).unwrap_err().to_string().contains("LOADING"));
    assert_eq!(client.ask("pexpiretime list"), ":4000000000000");
}

#[test]
fn a_node_without_slots_leads_to_the_primary_however_it_names_the_host() {
    let (store, mut client) = store();
    let primary = source(&["string"], |_| None);
    for host in [&format!("+{}", primary.ip()), "$-1", "+", "+?"] {
        let more = if host == "+?" { framed(&["ip", &primary.ip().to_string()]) } else { framed(&[]) };
        let slots = format!("*1\r\n*3\r\n:0\r\n:16383\r\n*4\r\n{host}\r\n:{}\r\n+primary\r\n{more}", primary.port());
        let from = source(&[], move |argv| match argv {
            ["info", "cluster"] => Some("+cluster_enabled:1\r\n".into()),
            ["cluster", "myid"] => Some("+empty\r\n".into()),
            ["cluster", "slots"] => Some(slots.clone()),
            _ => None,
        });
        copy(from, &store, false).unwrap();
        assert_eq!(client.ask("getdel string"), "v", "{host}");
    }
}

use super::*;
use crate::config::{IoDriver, Retention};

const REQUIRED: [(&str, &str); 4] = [
    ("SYNOD_CLUSTER", "00000000000000000000000000000007"),
    ("SYNOD_DIR", "/data"),
    ("SYNOD_MEMBERS", "1=db-1.internal:7000, 2=db-2.internal:7000,\n3=[fd00::3]:7000"),
    ("SYNOD_ALLOW_PLAINTEXT", "True"),
];

fn read(file: Option<&Path>, more: &[(&str, &str)], host: &str) -> Result<Config, String> {
    let variables: BTreeMap<OsString, OsString> =
        REQUIRED.iter().chain(more).map(|(name, text)| (name.into(), text.into())).collect();
    node_config(file, variables.into_iter(), host).map_err(|error| error.to_string())
}

#[test]
fn every_key_comes_from_its_variable() {
    let mut tls = TlsConfig::new("1", "2", "3");
    (tls.revoked, tls.names) = (Some("4".into()), [("db".into(), "node/1".into())].into());
    let config = Config {
        first_shards: Some(2),
        witnesses: vec![3],
        io: IoDriver::Portable,
        preferred_leader: Some(2),
        keep: Retention::Window,
        leader_timeout_ms: 700,
        request_id_seconds: 5,
        request_id_mib: 7,
        scrub_mib_per_second: 5,
        wal_dirs: vec!["/a".into(), "/b".into()],
        checkpoint_dir: Some("/c".into()),
        allow_tmpfs: true,
        compression: true,
        buffer_mib: 100,
        zone: Some("1".into()),
        pin: Some(false),
        listen: Some(([0; 4], 7000).into()),
        tls: Some(tls),
        metrics: Some(MetricsConfig::default()),
        ..read(None, &[], "db-2").unwrap()
    };
    let table = Value::try_from(&config).unwrap();
    let text = |key: &str| match (key, key.split('.').fold(&table, |table, name| &table[name])) {
        ("members", _) => REQUIRED[2].1.into(),
        ("witnesses", _) => "3".into(),
        ("wal_dirs", _) => "/a, /b".into(),
        ("tls.names", _) => "db=node/1".into(),
        (_, Value::String(text)) => text.clone(),
        (_, value) => value.to_string(),
    };
    let variables = all_keys().into_iter().map(|key| (variable(&key).into(), text(&key).into()));
    assert_eq!(node_config(None, variables, "laptop").unwrap(), config);
}

#[test]
fn the_host_name_gives_the_node() {
    let node = |host| read(None, &[], host).map(|config| config.node);
    assert_eq!(["synod-0", "my-log-2.svc-9.local", "DB-1"].map(node), [Ok(1), Ok(3), Ok(1)]);
    for (host, words) in [("laptop", "no ordinal"), ("4f2a90c1", "no ordinal"), ("synod-3", "node 4")] {
        assert!(node(host).is_err_and(|error| error.contains(words) && error.contains("SYNOD_NODE")), "{host}");
    }
}

#[test]
fn a_wrong_variable_is_named_with_the_cure() {
    for (name, text, words) in [
        ("SYNOD_SHARD", "2", "SYNOD_SHARD: unknown variable: did you mean SYNOD_SHARDS?"),
        ("SYNOD_METRIC_LISTEN", "x", "did you mean SYNOD_METRICS_LISTEN?"),
        ("SYNOD_SHARDS", "two", "SYNOD_SHARDS: invalid type"),
        ("SYNOD_IO", "epoll", "`portable`"),
        ("SYNOD_KEEP", "", "SYNOD_KEEP: the value is empty"),
        ("SYNOD_RETAIN_MIB", "5 s", "is in MiB"),
        ("SYNOD_MEMBERS", "a:1", "1=HOST:PORT"),
        ("SYNOD_MEMBERS", "1=a", "no port"),
        ("SYNOD_TLS_CA", "ca.pem", "set SYNOD_TLS_CERTIFICATE, SYNOD_TLS_KEY"),
        ("SYNOD_SYNC", "durable\"\nshards = \"2", "unknown variant"),
    ] {
        let error = read(None, &[(name, text)], "db-1").unwrap_err();
        assert!(error.contains(words), "{error}");
    }
    let foreign = ["SYNOD_PORT_7000_TCP", "SYNOD_CLIENTS_SERVICE_HOST", "SYNOD_KV_PASSWORD"].map(|name| (name, "x"));
    assert_eq!(read(None, &foreign, "db-1"), read(None, &[], "db-1"));
}

#[test]
fn variables_complete_a_file_and_must_not_contradict_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    let with = |text, more: &[_]| {
        std::fs::write(&file, text).unwrap();
        read(Some(&file), more, "db-1")
    };
    let more = [("SYNOD_RETAIN_MIB", "2 GiB"), ("SYNOD_TLS_KEY", "k"), ("SYNOD_TLS_CERTIFICATE", "c")];
    let config = with("retain_mib = '2048'\n[tls]\nca = 'ca.pem'", &more).unwrap();
    assert_eq!((config.retain_mib, config.tls), (2048, Some(TlsConfig::new("c", "k", dir.path().join("ca.pem")))));
    assert!(with("retain_mib = 64", &more).unwrap_err().contains("contradicts `retain_mib = 64`"));
    assert!(with("retain_mb = 64", &[]).unwrap_err().contains("did you mean `retain_mib`?"));
    assert!(with("[tls]", &[]).unwrap_err().contains("SYNOD_TLS_CA"));
}

#[test]
fn a_tls_directory_supplies_the_files_that_no_variable_names() {
    let tls = read(None, &[("SYNOD_TLS_DIR", "/tls"), ("SYNOD_TLS_CA", "/all.pem")], "db-2").unwrap().tls;
    let files = TlsConfig::new("/tls/node-2.pem", "/tls/node-2.key", "/all.pem");
    assert_eq!(tls, Some(TlsConfig { revoked: Some("/tls/revoked".into()), ..files }));
}

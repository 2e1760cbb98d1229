use super::*;

fn config() -> Config {
    let member = |node: u64| Member { node, address: format!("127.0.0.1:{}", 7000 + node).parse().unwrap() };
    Config::new(7, 1, "data", vec![member(1), member(2), member(3)])
}

#[test]
fn what_cannot_work_is_refused_by_name() {
    let check = |change: fn(&mut Config), word: &str| {
        let mut config = config();
        change(&mut config);
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains(word), "{error} should name {word}");
    };
    config().validate().unwrap();
    check(|c| c.cluster = "12".into(), "cluster");
    check(|c| c.members.clear(), "members");
    check(|c| c.members[1].node = 1, "same `node`");
    check(|c| c.members[1].address = c.members[0].address, "same `address`");
    let same_name: fn(&mut Config) = |c| {
        c.members[..2].iter_mut().for_each(|member| member.address = hosts::parse("localhost:7000").unwrap());
    };
    check(same_name, "same `address`, localhost:7000");
    check(|c| c.node = 9, "node");
    check(|c| c.spin_us = 100_001, "spin_us");
    check(|c| (c.tls, c.udp_lane) = (Some(TlsConfig::new("a", "b", "c")), true), "udp_lane");
    check(|c| c.groups = 0, "groups");
    check(|c| c.shards = 1025, "shards");
    check(|c| c.first_shards = Some(0), "first_shards");
    check(|c| c.phase_2 = 4, "phase_2");
    check(|c| c.segment_mib = 2, "segment_mib");
    check(|c| c.retain_mib = 1, "retain_mib");
    check(|c| c.wal_mib_max = 1024, "wal_mib_max");
    check(|c| c.sessions_max = 1025, "sessions_max");
    check(|c| c.session_idle_seconds = 0, "session_idle_seconds");
    check(|c| c.request_id_mib = 0, "request_id_mib");
    check(|c| c.request_id_seconds = 0, "request_id_seconds");
    check(|c| c.preferred_leader = Some(8), "preferred_leader");
    check(|c| c.witnesses = vec![9], "witnesses");
    check(|c| c.witnesses = vec![1, 2, 3], "witnesses");
    check(|c| (c.preferred_leader, c.witnesses) = (Some(3), vec![3]), "preferred_leader");
    check(|c| c.clock_drift_percent = 80, "clock_drift_percent");
    check(|c| c.members[0].address = "10.0.0.1:1".parse().unwrap(), "allow_plaintext");
    check(|c| c.members[0].address = hosts::parse("db-1.internal:1").unwrap(), "allow_plaintext");
    check(|c| c.listen = Some("0.0.0.0:7001".parse().unwrap()), "allow_plaintext");
    check(|c| c.listen = Some("127.0.0.1:0".parse().unwrap()), "listen");
}

#[test]
fn witnesses_that_could_choose_alone_are_refused() {
    let founders = |witnesses: &[u64], phase_2| {
        let config = Config { witnesses: witnesses.to_vec(), phase_2, ..config() };
        config.validate().unwrap();
        config.check_initial_voters(&[1, 2, 3]).map_err(|error| error.to_string())
    };
    assert_eq!(founders(&[3], 0), Ok(()));
    assert_eq!(founders(&[2, 3], 3), Ok(()));
    for (witnesses, phase_2) in [(&[2, 3][..], 0), (&[3], 1), (&[2, 3], 2)] {
        assert!(founders(witnesses, phase_2).unwrap_err().contains("keep no entries"));
    }
    let config = Config { witnesses: vec![3], ..config() };
    assert!((1..9).all(|group| config.preferred(group) != 3), "a witness never leads");
}

#[test]
fn a_file_comes_back_and_unknown_names_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let text = toml::to_string(&config()).unwrap();
    std::fs::write(&path, &text).unwrap();
    let read = Config::read(&path).unwrap();
    assert_eq!(read.dir, dir.path().join("data"));
    std::fs::write(&path, format!("colour = 3\n{text}")).unwrap();
    assert!(Config::read(&path).unwrap_err().to_string().contains("colour"));
}

/// Compares the tables in a section of docs/configuration.md with the keys of a file and their defaults.
fn check_page<T: Serialize + serde::de::DeserializeOwned>(page: &str, heading: &str, least: &T) {
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).expect(heading);
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
    let mut told: Vec<(String, &str)> = rows
        .map(|row| {
            let (key, rest) = row.split_once("` | ").expect(row);
            (key.to_owned(), rest.split(" |").next().expect("there is a first part"))
        })
        .collect();
    let full = toml::Table::try_from(least).unwrap();
    let is_required = |key: &str| {
        let mut without = full.clone();
        without.remove(key).is_some() && without.try_into::<T>().is_err()
    };
    // Some keys are not written at their defaults: the page's value must then change nothing.
    let unwritten = |key: &str| {
        let value = told.iter().find(|(of, _)| of == key)?.1.strip_prefix('`')?.strip_suffix('`')?;
        let mut with = full.clone();
        with.insert(key.into(), value.parse().ok()?);
        (toml::Table::try_from(with.try_into::<T>().ok()?).ok()? == full).then(|| format!("`{value}`"))
    };
    let default = |key: &str| match full.get(key) {
        _ if is_required(key) => "required".into(),
        Some(value) => format!("`{value}`"),
        None => unwritten(key).unwrap_or("none".into()),
    };
    let mut known: Vec<(String, String)> =
        environment::keys_of::<T>().iter().map(|key| ((*key).to_owned(), default(key))).collect();
    told.sort_unstable();
    known.sort_unstable();
    let known: Vec<(String, &str)> = known.iter().map(|(key, default)| (key.clone(), default.as_str())).collect();
    assert_eq!(told, known, "left: what docs/configuration.md says in {heading:?}; right: what the code does");
}

#[test]
fn the_page_has_every_key_with_its_default() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/configuration.md");
    if !path.is_file() {
        eprintln!("skipped: a package has no pages");
        return;
    }
    let page = std::fs::read_to_string(path).unwrap();
    check_page(&page, "Node file", &config());
    check_page(&page, "Members", &config().members[0]);
    check_page(&page, "Cluster file", &ClusterConfig::new(config().cluster(), None));
    check_page(&page, "TLS", &TlsConfig::new("a", "b", "c"));
    check_page(&page, "Metrics", &MetricsConfig::default());
    let example = page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("an example");
    toml::from_str::<Config>(example).unwrap().validate().unwrap();
}

#[test]
fn names_of_hosts_come_back_from_a_file() {
    let address = |text: &str| hosts::parse(text).unwrap();
    let mut config = config();
    (config.allow_plaintext, config.listen) = (true, Some(address("localhost:7001")));
    config.members[1].address = address("DB-2.internal:7000");
    config.validate().unwrap();
    let text = toml::to_string(&config).unwrap();
    assert!(text.contains("address = \"db-2.internal:7000\"") && text.contains("listen = \"localhost:7001\""));
    assert_eq!(toml::from_str::<Config>(&text).unwrap(), config);
    assert_eq!(toml::from_str::<Cluster>(&toml::to_string(&config.cluster()).unwrap()).unwrap(), config.cluster());
    config.members[2].address = address("db-2.Internal:7000");
    assert!(config.validate().unwrap_err().to_string().contains("same `address`"));
}

#[test]
fn uids_differ_by_group_and_cluster() {
    let one = config();
    let two = Config { cluster: format!("{:032x}", 8), ..config() };
    assert_ne!(one.group_uid(1), one.group_uid(2));
    assert_ne!(one.group_uid(1), two.group_uid(1));
    let made = [one.dynamic_uid(0, 1), one.dynamic_uid(1, 1), one.dynamic_uid(0, 2), one.dynamic_uid(1023, 1 << 62)];
    let others = [one.group_uid(1), one.group_uid(1 << 20), one.catalog_uid(0), one.catalog_uid(1023)];
    assert!(made.iter().all(|uid| one.is_dynamic_uid(*uid)) && !others.iter().any(|uid| one.is_dynamic_uid(*uid)));
    let all: std::collections::HashSet<u128> = made.into_iter().chain(others).collect();
    assert_eq!(all.len(), 8);
}

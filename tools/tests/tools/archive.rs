//! `synod archive` and `synod tail --archive`, on a directory and on a real S3 server.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use rustix::process::Signal;
use synod::config::{MetricsConfig, Retention};
use synod_sim::small_disk::SmallDisk;
use synod_sim::{free_addresses, http_get};

use crate::cluster::{TestCluster, input};
use crate::process::{Running, SYNOD, arg, check, temporary, wait_for};

const SECRET: &str = "never-in-a-log";

/// Where an archive is. The endpoint and the credentials are always explicit, so nothing asks a metadata service.
struct Store {
    url: String,
    endpoint: SocketAddr,
    secret: String,
}

impl Store {
    fn new(url: &str, endpoint: SocketAddr) -> Self {
        Self { url: url.into(), endpoint, secret: SECRET.into() }
    }

    fn in_directory(dir: &Path) -> Self {
        Self::new(arg(&dir.join("an archive/größer #1")), free_addresses(1)[0])
    }

    fn start(&self, line: &str, cluster: Option<&TestCluster>) -> Running {
        let words = Vec::from_iter(line.split(' ').map(|word| if word == "URL" { &self.url } else { word }));
        Running::start_with(&words, |command| {
            command.args(cluster.into_iter().flat_map(|cluster| ["--cluster".into(), cluster.cluster_file()]));
            command.env_clear().env("AWS_ENDPOINT_URL", format!("http://{}", self.endpoint));
            command.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", &self.secret);
        })
    }

    fn text(&self, line: &str, cluster: Option<&TestCluster>) -> String {
        String::from_utf8(self.start(line, cluster).finish().success()).unwrap()
    }
}

fn survives_kills_and_the_loss_of_the_cluster(store: &Store) {
    let mut old = TestCluster::start_with(3, 2, 1, |config| config.keep = Retention::UntilTrimmed);
    store.start("archive list URL", None).finish().check_failure(&["there is no archive"]);
    let mut expected = Vec::new();
    for round in 0..3 {
        let mut archivers = [0, 1].map(|_| store.start("archive run --to URL --interval 20ms", Some(&old)));
        archivers[0].wait_stdout("caught up");
        expected.extend(input(round, 2000));
        old.append_all(1, &input(round, 2000)).success();
        archivers.iter().for_each(|archiver| archiver.signal(Signal::KILL));
        if round == 1 {
            old.kill(old.leader(1).0);
        }
    }
    old.append_all(2, b"a\nb\nc\n").success();
    assert!(store.text("archive run --to URL --once", Some(&old)).starts_with("caught up: 2 groups"));
    old.run("log truncate --group 2 --before 3").success();
    old.append_all(2, b"d\n").success();
    assert_eq!(store.text("tail --archive URL --group 2 --until-end", Some(&old)), "a\nb\nc\nd\n");
    drop(old);

    assert_eq!(store.text("tail --archive URL --group 2 --from 2", None), "b\nc\n");
    assert!(store.text("archive prune URL --older-than 1day", None).starts_with("deleted 0 objects"));
    let listed = store.text("archive list URL", None);
    assert!(store.text("archive prune URL --older-than 0s --dry-run", None).starts_with("would delete"));
    let refused = store.start("archive prune URL --older-than 0m", None).finish();
    assert!(!refused.status.success() && refused.stderr.contains("`m` means minutes"), "{refused:?}");
    assert_eq!(store.text("archive list URL", None), listed);
    assert!(store.text("archive restore --from URL --dry-run", None).contains("group 2: entries 1 to 3\n"));
    assert!(!store.text("archive prune URL --older-than 0s", None).starts_with("deleted 0 objects"));
    assert!(store.text("archive verify URL", None).contains("intact"));
    assert!(store.text("archive list URL", None).contains("group 2: entries 1 to 3\n"));
    let new = TestCluster::start(1, 1, 1);
    let restore = |flags: &str| store.start(&format!("archive restore --from URL {flags}"), Some(&new));
    restore("--index 2").finish().check_failure(&["one group"]);
    restore("--time 2020-01-01T00:00:00Z").finish().check_failure(&["the archive begins at"]);
    assert_eq!(restore("--time 2030-01-01T00:00:00").finish().status.code(), Some(2));
    let interrupted = restore("--group 1");
    wait_for("restored entries", || (new.leader(1).1 > 1).then_some(()));
    drop(interrupted);
    restore("--group 1").finish().success();
    restore("--group 2 --index 2").finish().success();
    restore("--group 2").finish().check_failure(&["has entries up to index 2", "drop the group"]);
    restore("--group 2 --as 7").finish().success();
    new.check_tails(7, b"a\nb\nc\n");
    new.check_tails(1, &expected);
    new.check_tails(2, b"a\nb\n");
}

#[test]
fn a_run_to_an_outdated_copy_is_refused() {
    let (dir, cluster) = (temporary(), TestCluster::start(1, 1, 1));
    let [real, copy] = ["real", "copy"].map(|name| Store::new(arg(&dir.path().join(name)), free_addresses(1)[0]));
    let run = |store: &Store| store.start("archive run --to URL --once", Some(&cluster)).finish();
    cluster.append_all(1, b"x\ny\n").success();
    cluster.run("log truncate --group 1 --before 2").success();
    run(&real).success();
    assert!(Command::new("cp").args(["-a", &real.url, &copy.url]).status().unwrap().success());
    cluster.append_all(1, b"a\nb\n").success();
    run(&real).success();
    cluster.run("log truncate --group 1 --before 4").success();
    run(&copy).check_failure(&["outdated copy"]);
    run(&real).success();

    // Only the cluster knows that the copy is outdated.
    copy.text("archive verify URL", None);
    copy.start("archive verify URL", Some(&cluster)).finish().check_failure(&["lacks the entries 3 to 4"]);
    real.text("archive verify URL", Some(&cluster));
    let manifests = std::fs::read_dir(dir.path().join("real/manifests")).unwrap();
    std::fs::remove_file(manifests.map(|entry| entry.unwrap().path()).max().unwrap()).unwrap();
    for line in ["archive verify URL", "archive restore --from URL --dry-run", "tail --archive URL --group 1 --from 2"]
    {
        real.start(line, None).finish().check_failure(&["has lost its newest manifests", "--time "]);
    }
}

#[test]
fn a_directory_survives_kills_and_the_loss_of_the_cluster() {
    let dir = temporary();
    survives_kills_and_the_loss_of_the_cluster(&Store::in_directory(dir.path()));
}

#[test]
#[ignore = "needs SeaweedFS and curl"]
fn a_bucket_survives_kills_and_the_loss_of_the_cluster() {
    let weed = Path::new(SYNOD).with_file_name("../seaweedfs/bin/weed");
    let (dir, addresses, mut server) = (temporary(), free_addresses(8), Command::new(weed));
    let ip = addresses[0].ip();
    server.args([
        "server",
        "-s3",
        "-dir=.",
        "-master.volumeSizeLimitMB=64",
        "-volume.max=64",
        "-master.telemetry=false",
    ]);
    server.args(["-s3.port.iceberg=0", &format!("-ip={ip}"), &format!("-ip.bind={ip}")]);
    for (part, ports) in ["s3", "master", "volume", "filer"].into_iter().zip(addresses.chunks(2)) {
        server.args([format!("-{part}.port={}", ports[0].port()), format!("-{part}.port.grpc={}", ports[1].port())]);
    }
    server.current_dir(&dir).env_clear().env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", SECRET);
    let _server = Running::spawn(server, |_| ());
    let put = |path: &str, flags: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-sf", "-m5", "--noproxy", "*", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]).args(flags);
        curl.args(["-u", &format!("test:{SECRET}"), &format!("http://{}/{path}", addresses[0])]).stdout(Stdio::null());
        wait_for(path, || curl.status().unwrap().success().then_some(()));
    };
    put("backups", &[]);
    put("locked", &["-H", "x-amz-bucket-object-lock-enabled: true"]);
    let retention = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                     <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    put(
        "locked?object-lock=",
        &["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "content-type: text/xml", "--data", retention],
    );

    survives_kills_and_the_loss_of_the_cluster(&Store::new("s3://locked", addresses[0]));
    let store = Store::new("s3://backups/some prefix", addresses[0]);
    survives_kills_and_the_loss_of_the_cluster(&store);
    let refused = Store { secret: format!("{SECRET}-wrong"), ..store }.start("archive list URL", None).finish();
    refused.check_failure(&["s3://backups/some prefix/summaries", "403", "credentials"]);
}

#[test]
fn no_secret_reaches_a_message() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = Store::new("s3://backups", listener.local_addr().unwrap());
    let listing = store.start("archive list URL", None);
    // S3 repeats the signed headers, of which a session token is one.
    let body =
        format!("<Error><Code>SignatureDoesNotMatch</Code><CanonicalRequest>{SECRET}</CanonicalRequest></Error>");
    let (mut client, _) = listener.accept().unwrap();
    BufReader::new(&client).lines().find(|line| line.as_ref().unwrap().is_empty());
    write!(client, "HTTP/1.1 403 Forbidden\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    let in_url = store.start(&format!("archive list s3://test:{SECRET}@backups"), None);
    for (refused, word) in [(listing.finish(), "SignatureDoesNotMatch"), (in_url.finish(), "AWS_SECRET_ACCESS_KEY")] {
        refused.check_failure(&[word]);
        assert!(!refused.stderr.contains(SECRET), "{refused:?}");
    }
    for url in ["gs://backups", "s3:/backups/x", "s3:backups", "s3//backups", "host:/backups", "~/backups"] {
        check(&["archive", "list", url], &["s3://BUCKET/PREFIX"]);
    }
    let from_windows = Store { secret: format!("{SECRET}\r"), ..store };
    from_windows.start("archive list URL", None).finish().check_failure(&["AWS_SECRET_ACCESS_KEY", "line ending"]);
}

/// An S3 server for the first summary alone, which every write replaces.
fn overwrite_always(listener: &TcpListener) {
    let mut summary = Vec::new();
    for client in listener.incoming() {
        let mut client = BufReader::new(client.unwrap());
        let head = Vec::from_iter((&mut client).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
        let body = if head[0].starts_with("PUT") {
            assert!(head.iter().any(|line| line.starts_with("x-amz-checksum-")), "Object Lock needs a checksum");
            summary =
                vec![0; head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap()];
            client.read_exact(&mut summary).map(|()| Vec::new()).unwrap()
        } else if head[0].contains("list-type") {
            let listed = "<Contents><Key>summaries/0000000000000000</Key><Size>1</Size>\
                          <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>";
            let listed = if head[0].contains("summaries") && !summary.is_empty() { listed } else { "" };
            format!("<ListBucketResult>{listed}</ListBucketResult>").into()
        } else {
            summary.clone()
        };
        let head = format!("HTTP/1.1 200 OK\r\netag: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
        client.get_mut().write_all(&[head.as_bytes(), &body].concat()).unwrap();
    }
}

#[test]
fn a_store_without_conditional_writes_is_refused() {
    let (listener, cluster) = (TcpListener::bind("127.0.0.1:0").unwrap(), TestCluster::start(1, 1, 1));
    let store = Store::new("s3://backups", listener.local_addr().unwrap());
    std::thread::spawn(move || overwrite_always(&listener));
    let refused = store.start("archive run --to URL --once", Some(&cluster)).finish();
    refused.check_failure(&["s3://backups ignores conditional writes"]);
}

#[test]
#[ignore = "needs root"]
fn a_full_store_shows_as_lag_until_it_has_space() {
    let (dir, address) = (temporary(), free_addresses(1)[0]);
    let disk = SmallDisk::tmpfs(dir.path().join("disk"), 16);
    let cluster = TestCluster::start_with(1, 1, 1, |config| config.metrics = Some(MetricsConfig::new(address)));
    let lags =
        || !http_get(address, "/metrics", "").unwrap().1.contains("synod_archive_lag_seconds{shard=\"0\"} 0.0\n");
    let (store, ballast) = (Store::in_directory(disk.path()), disk.path().join("ballast"));
    let mut archiver = store.start("archive run --to URL --interval 50ms --allow-tmpfs", Some(&cluster));
    archiver.wait_stdout("caught up");
    std::fs::write(&ballast, vec![1; 32 << 20]).unwrap_err();
    cluster.append_all(1, &input(1, 4000)).success();
    archiver.wait_stderr("No space left");
    wait_for("lag", || lags().then_some(()));
    std::fs::remove_file(&ballast).unwrap();
    wait_for("no lag", || (!lags()).then_some(()));
    assert!(store.start("tail --archive URL --group 1", None).finish().success() == input(1, 4000));

    cluster.run(&format!("log truncate --group 1 --before {}", cluster.leader(1).1)).success();
    drop(archiver);
    store.text("archive run --to URL --once --allow-tmpfs", Some(&cluster));
    std::fs::write(&ballast, vec![1; 32 << 20]).unwrap_err();
    assert!(!store.text("archive prune URL --older-than 0s", None).starts_with("deleted 0"));
    store.text("archive verify URL", None);
}

#[test]
fn an_archive_that_has_never_seen_a_group_fails_to_verify() {
    let dir = temporary();
    let store = Store::in_directory(dir.path());
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.run("group create --group 3 --nodes 3").success();
    for group in [1, 3] {
        cluster.append_all(group, b"entry\n").success();
    }
    cluster.kill(3);
    let archiver = store.start("archive run --to URL --interval 50ms", Some(&cluster));
    wait_for("a point", || store.start("archive list URL", None).finish().status.success().then_some(()));
    drop(archiver);
    store.start("archive verify URL", None).finish().check_failure(&["all groups"]);
}

#[test]
fn only_a_throwaway_archive_is_in_memory() {
    let (cluster, memory) = (TestCluster::start(1, 1, 1), tempfile::tempdir_in("/dev/shm").unwrap());
    let store = Store::in_directory(memory.path());
    store.start("archive run --to URL --once", Some(&cluster)).finish().check_failure(&["--allow-tmpfs"]);
    assert_eq!(cluster.run("archive release").success(), b"released 0 groups\n");
    store.text("archive run --to URL --once --allow-tmpfs", Some(&cluster));
}

#[test]
fn a_key_value_store_is_pointed_to_its_own_backup() {
    let (mut cluster, dir) = (TestCluster::prepare(1, 2, 1, |_| ()), temporary());
    cluster.serve_with(SYNOD.as_ref(), &["kv", "serve", &format!("--client=1={}", free_addresses(1)[0])], 1);
    let refused = Store::in_directory(dir.path()).start("archive run --to URL", Some(&cluster)).finish();
    refused.check_failure(&["half a transaction", "synod kv backup"]);
    assert_eq!(cluster.run("archive release").success(), b"released 0 groups\n");
}

/// The files in an archive's folder of entries, oldest first.
fn data_objects(store: &Store) -> Vec<PathBuf> {
    let mut objects =
        Vec::from_iter(fs::read_dir(Path::new(&store.url).join("data")).unwrap().map(|of| of.unwrap().path()));
    objects.sort();
    objects
}

#[test]
fn a_missing_object_names_the_last_whole_point() {
    let (dir, old) = (temporary(), TestCluster::start(1, 1, 1));
    let store = Store::in_directory(dir.path());
    for line in [b"a\n", b"b\n"] {
        old.append_all(1, line).success();
        store.text("archive run --to URL --once", Some(&old));
    }
    fs::remove_file(data_objects(&store).pop().unwrap()).unwrap();
    let verified = store.start("archive verify URL", None).finish();
    assert!(!verified.status.success() && verified.stderr.contains("--time "), "{verified:?}");
    let dry_run = store.start("archive restore --from URL --dry-run", None).finish();
    dry_run.check_failure(&["is missing", "--time "]);
    let time = dry_run.stderr.rsplit_once("--time ").unwrap().1.trim();
    let new = TestCluster::start(1, 1, 1);
    store.text(&format!("archive restore --from URL --time {time}"), Some(&new));
    new.check_tails(1, b"a\n");
}

#[test]
fn a_prune_deletes_abandoned_uploads_only() {
    let (dir, cluster) = (temporary(), TestCluster::start(1, 1, 1));
    let store = Store::in_directory(dir.path());
    cluster.append_all(1, b"a\n").success();
    store.text("archive run --to URL --once", Some(&cluster));
    let object = data_objects(&store).pop().unwrap();
    let [abandoned, running] = [1, 2].map(|number| PathBuf::from(format!("{}#{number}", object.display())));
    fs::File::create(&abandoned).unwrap().set_modified(SystemTime::now() - Duration::from_secs(7200)).unwrap();
    fs::File::create(&running).unwrap();
    assert!(store.text("archive prune URL --older-than 1day", None).starts_with("deleted 1 object"));
    assert_eq!(data_objects(&store), [object, running]);
}

#[test]
fn a_copy_that_does_not_fit_is_refused_and_leaves_no_group() {
    let cluster = TestCluster::start_with(1, 1, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib, config.wal_mib_max) = (Retention::UntilTrimmed, 4, 4, 48);
    });
    let dir = temporary();
    let store = Store::in_directory(dir.path());
    cluster.append_all(1, &[&[b'x'; 99_999][..], b"\n"].concat().repeat(180)).success();
    store.text("archive run --to URL --once", Some(&cluster));
    let copy = store.start("archive restore --from URL --group 1 --as 9", Some(&cluster)).finish();
    copy.check_failure(&["nothing was restored", "wal_mib_max"]);
    cluster.append_all(1, b"more\n").success();
    cluster.run("group create --group 9").success();
}

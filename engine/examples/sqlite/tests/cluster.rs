//! Three real nodes, each a process: one is killed with SIGKILL, and catches up from the log or from a checkpoint.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::archiver::TestArchive;
use synod::Config;
use synod_sqlite::cluster::{self, Cluster};
use synod_sqlite::protocol::{Fresh, Reply, Request};
use synod_sqlite::{Content, Outcome, Statement, Transaction, Value};

#[path = "../../../../tests/system/tests/archiver.rs"]
#[expect(dead_code, reason = "the system tests use more of it")]
mod archiver;

const NODES: [u64; 3] = [1, 2, 3];

/// A cluster in a directory that is deleted with it.
struct Nodes {
    cluster: Cluster,
    // Declared after the processes that use it, so it is dropped last.
    dir: tempfile::TempDir,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        synod_sim::panics::check_logs(self.dir());
    }
}

impl Nodes {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        cluster::create(dir.path(), 3, cluster::unique_loopback()).unwrap();
        let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_synod-sqlite"), dir.path());
        cluster.start(&NODES).unwrap();
        Self { cluster, dir }
    }

    /// Starts the four nodes whose directories are packed in `tests/released`, at new addresses.
    fn unpack(archive: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(archive);
        let mut tar = Command::new("tar");
        tar.arg("xJf").arg(&archive).arg("--strip-components=1").arg("-C").arg(dir.path());
        assert!(tar.status().unwrap().success(), "tar and xz are needed for {}", archive.display());
        let others = dir.path().join("others");
        cluster::create(&others, 4, cluster::unique_loopback()).unwrap();
        for node in 1..=4 {
            let file = cluster::config_file(dir.path(), node);
            let members = Config::read(&cluster::config_file(&others, node)).unwrap().members;
            let config = Config { members, ..Config::read(&file).unwrap() };
            std::fs::write(file, toml::to_string(&config).unwrap()).unwrap();
        }
        let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_synod-sqlite"), dir.path());
        cluster.start(&[1, 2, 3, 4]).unwrap();
        Self { cluster, dir }
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Executes a statement on all nodes, and returns whether it was rejected.
    fn refuses(&mut self, sql: &str, parameters: impl IntoIterator<Item = Value>) -> bool {
        self.cluster.execute(&Transaction::one(sql, parameters)).unwrap().error.is_some()
    }

    /// Runs a mix of statements that succeed and statements that are rejected.
    fn work(&mut self, rounds: std::ops::Range<i64>) {
        for round in rounds {
            assert!(!self.refuses("INSERT INTO t VALUES (?1, ?2, 0.1 * ?1)", [round.into(), "text".into()]));
            assert!(self.refuses("INSERT INTO t VALUES (?1, ?2, 0)", [round.into(), "again".into()]), "{round}");
            assert!(self.refuses("INSERT OR ROLLBACK INTO t VALUES (?1, NULL, 0)", [round.into()]), "{round}");
            assert!(self.refuses("INSERT INTO t VALUES (random(), NULL, 0)", []));
            assert!(self.refuses("INSERT INTO missing VALUES (1)", []));
            assert!(!self.refuses("UPDATE t SET b = b || ?1 WHERE a % 3 = ?1 % 3", [round.into()]));
            let both = Transaction {
                statements: vec![
                    Statement::new("DELETE FROM t WHERE a < ?1 - 20", [round.into()]),
                    Statement::new("INSERT INTO log (what) VALUES (?1)", [Value::Blob(vec![round as u8; 100])]),
                ],
            };
            assert_eq!(self.cluster.execute(&both).unwrap().error, None);
        }
    }

    /// The content of the databases at `nodes`, which must all be equal.
    fn equal(&mut self, nodes: &[u64]) -> Content {
        let contents: Vec<Content> =
            nodes.iter().map(|node| self.cluster.content(*node, Fresh::Linearizable).unwrap()).collect();
        assert!(contents.windows(2).all(|two| two[0] == two[1]), "in {}: {contents:?}", self.dir().display());
        contents[0].clone()
    }

    fn number(&mut self, node: u64, sql: &str) -> Value {
        self.cluster.query(node, &Statement::new(sql, []), Fresh::Linearizable).unwrap().rows[0][0].clone()
    }

    fn follower(&mut self) -> u64 {
        let leader = self.cluster.leader().unwrap();
        NODES.into_iter().find(|node| *node != leader).unwrap()
    }
}

fn filler(number: u64) -> Transaction {
    let row = [Value::Integer((number % 16) as i64), Value::Blob(vec![number as u8; 128 << 10])];
    Transaction::one("INSERT OR REPLACE INTO filler VALUES (?1, ?2)", row)
}

#[test]
fn databases_stay_equal_through_kills_and_checkpoints() {
    let mut nodes = Nodes::start();
    for sql in [
        "CREATE TABLE t (a INTEGER PRIMARY KEY, b TEXT, c REAL)",
        "CREATE TABLE log (n INTEGER PRIMARY KEY AUTOINCREMENT, what BLOB)",
        "CREATE TABLE filler (a INTEGER PRIMARY KEY, b BLOB)",
        "CREATE TRIGGER gone AFTER DELETE ON t BEGIN INSERT INTO log (what) VALUES (old.b); END",
    ] {
        assert!(!nodes.refuses(sql, []), "{sql}");
    }
    nodes.work(0..20);
    nodes.equal(&NODES);

    // A follower is killed, and misses so little that the log still has it.
    let victim = nodes.follower();
    nodes.cluster.kill(victim).unwrap();
    nodes.work(20..30);
    nodes.cluster.start(&[victim]).unwrap();
    nodes.equal(&NODES);

    // The next time it misses entries that the others' logs no longer have.
    let victim = nodes.follower();
    let held = nodes.cluster.content(victim, Fresh::Linearizable).unwrap().applied;
    nodes.cluster.kill(victim).unwrap();
    let first = nodes.cluster.write_until_trimmed(held, filler).unwrap();
    assert!(held + 1 < first);
    nodes.work(30..35);
    // Killed once more, perhaps while its database is being replaced.
    nodes.cluster.start(&[victim]).unwrap();
    nodes.cluster.kill(victim).unwrap();
    nodes.cluster.start(&[victim]).unwrap();
    let content = nodes.equal(&NODES);
    assert!(first <= content.applied);
    // Its log has a gap where the checkpoint replaces the entries.
    assert!(held + 1 < nodes.cluster.status(victim).unwrap().first);

    // It counts as a voter again: without it and one of the others nothing would be committed.
    let leader = nodes.cluster.leader().unwrap();
    let other = NODES.into_iter().find(|node| *node != leader && *node != victim).unwrap();
    nodes.cluster.kill(other).unwrap();
    nodes.work(35..40);
    nodes.equal(&[leader, victim]);
    nodes.cluster.start(&[other]).unwrap();
    let content = nodes.equal(&NODES);

    // All at once: everything acknowledged is still there.
    NODES.into_iter().for_each(|node| nodes.cluster.kill(node).unwrap());
    nodes.cluster.start(&NODES).unwrap();
    assert_eq!(nodes.equal(&NODES), content);
}

#[test]
fn a_transaction_takes_effect_once_whoever_leads() {
    let mut nodes = Nodes::start();
    assert!(!nodes.refuses("CREATE TABLE t (a)", []));
    let insert = Transaction::one("INSERT INTO t VALUES ('once')", []);
    let refused = Transaction::one("INSERT INTO nowhere VALUES (1)", []);
    for transaction in [&insert, &refused] {
        let outcome = nodes.cluster.execute(transaction).unwrap();
        // Its answer was lost, and its leader died.
        let leader = nodes.cluster.leader().unwrap();
        nodes.cluster.kill(leader).unwrap();
        assert_eq!(nodes.cluster.repeat(transaction).unwrap(), outcome);
        nodes.cluster.start(&[leader]).unwrap();
        assert_eq!(nodes.cluster.repeat(transaction).unwrap(), outcome);
    }
    for node in NODES {
        assert_eq!(nodes.number(node, "SELECT count(*) FROM t"), Value::Integer(1));
    }
    nodes.equal(&NODES);
}

/// In the fixture, node 4 is no longer a voter, and node 1 lags behind the start of the other nodes' logs.
#[test]
fn checkpoints_and_sessions_of_a_release_go_on() {
    let mut nodes = Nodes::unpack("sqlite-bb8ef8d.tar.xz");
    // The last request is repeated in its session: it had already taken effect.
    let transaction = Transaction::one("INSERT INTO t VALUES (?1, ?2)", [120.into(), "after 120".into()]);
    let last = Request::Execute { session: 2, sequence: 171, transaction };
    let said = (0..600).find_map(|_| {
        let leader = nodes.cluster.leader().unwrap();
        match nodes.cluster.request(leader, &last).unwrap() {
            Reply::NotLeader(_) | Reply::Again(_) => {
                std::thread::sleep(Duration::from_millis(100));
                None
            }
            reply => Some(reply),
        }
    });
    assert_eq!(said, Some(Reply::Outcome(Outcome { index: 171, changes: 1, error: None })));
    assert_eq!(nodes.equal(&[1, 2, 3, 4]).hash, "e7dbae5e202c39d13f802fac62c338ff");
    // Node 1 caught up from a checkpoint written by that release, or from one made from it.
    assert!(nodes.cluster.status(1).unwrap().first > 103);
    // Node 4 still has no vote: two of the three others are enough, and node 4 is not one of them.
    // A group's first request id needs all replicas, and this one has no effect.
    assert!(nodes.refuses("INSERT INTO nowhere VALUES (1)", []));
    nodes.cluster.kill(4).unwrap();
    nodes.cluster.kill(1).unwrap();
    assert!(!nodes.refuses("INSERT INTO t VALUES (121, 'by this release')", []));
    assert_eq!(nodes.equal(&[2, 3]).applied, 173);
}

#[test]
fn the_demonstration_runs() {
    use std::io::Write;
    use std::process::{Command, Stdio};

    let program = env!("CARGO_BIN_EXE_synod-sqlite");
    let mut child = Command::new(program)
        .args(["demo", "--kill", "none", "--sql", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let sql = "CREATE TABLE t (a,\n b);\nINSERT INTO t VALUES (1, 'one'), (2, NULL);\nINSERT INTO t VALUES (random(), 3);\n\
               SELECT * FROM t ORDER BY a DESC";
    child.stdin.take().unwrap().write_all(sql.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    for said in ["2 rows changed", "random() may differ", "a | b\n    2 | null\n    1 | one", "All databases are equal"]
    {
        assert!(text.contains(said), "{said:?} is not in:\n{text}");
    }
}

#[test]
fn the_database_comes_back_from_its_archive() {
    let (mut old, archive) = (Nodes::start(), TestArchive::default());
    let config = |nodes: &Nodes| Config::read(&cluster::config_file(nodes.dir(), 1)).unwrap();
    for sql in ["CREATE TABLE filler (a INTEGER PRIMARY KEY, b BLOB)", "CREATE TABLE t (n INTEGER PRIMARY KEY)"] {
        assert!(!old.refuses(sql, []));
    }
    old.cluster.write_until_trimmed(2, filler).unwrap();
    let archiver = archive.start(&config(&old), |_| ());
    let insert = |nodes: &mut Nodes| (0..20).for_each(|_| assert!(!nodes.refuses("INSERT INTO t VALUES (NULL)", [])));
    archiver.catch_up();
    insert(&mut old);
    let (content, before) = (old.equal(&NODES), archiver.catch_up());
    assert!(!old.refuses("DELETE FROM filler", []));
    archiver.catch_up();
    // All nodes are killed and deleted while the archiver follows these rows.
    insert(&mut old);
    drop(old);
    drop(archiver);

    for time in [None, Some(before)] {
        let mut new = Nodes::start();
        archive.restore(&config(&new), |options| options.time = time).unwrap();
        if time.is_some() {
            assert_eq!(new.equal(&NODES), content);
        } else {
            assert_eq!(new.number(1, "SELECT count(*) FROM filler"), Value::Integer(0));
            assert_eq!(
                new.number(2, "SELECT count(*) = max(n) AND max(n) BETWEEN 20 AND 40 FROM t"),
                Value::Integer(1)
            );
        }
        insert(&mut new);
        let content = new.equal(&NODES);

        // A copy beside the database is a database of its own.
        archive.restore(&config(&new), |options| (options.groups, options.into) = (vec![1], Some(9))).unwrap();
        assert_eq!(new.equal(&NODES), content);
        insert(&mut new);
    }
}

#[test]
fn an_existing_database_is_imported_and_reaches_a_replacement() {
    let mut nodes = Nodes::start();
    let file = nodes.dir().join("existing.sqlite");
    let existing = rusqlite::Connection::open(&file).unwrap();
    let fill = "PRAGMA page_size = 1024; PRAGMA journal_mode = WAL; CREATE TABLE t (a); INSERT INTO t VALUES (1000)";
    existing.execute_batch(fill).unwrap();
    nodes.cluster.leader().unwrap();
    for node in [2, 3] {
        assert_eq!(nodes.cluster.request(node, &Request::Import(file.clone())).unwrap(), Reply::Checkpoint(1));
    }
    assert!(!nodes.refuses("UPDATE t SET a = a + 1", []));
    existing.execute_batch("INSERT INTO t VALUES (2)").unwrap();
    assert!(matches!(nodes.cluster.request(1, &Request::Import(file)).unwrap(), Reply::Failed(_)));

    nodes.cluster.kill(3).unwrap();
    let config = Config::read(&cluster::config_file(nodes.dir(), 3)).unwrap();
    for dir in [config.dir.clone(), synod_sqlite::serve::database_dir(&config)] {
        std::fs::remove_dir_all(dir).unwrap();
    }
    synod::Node::init_replacement(&config).unwrap();
    nodes.cluster.start(&[3]).unwrap();
    let select = Statement { sql: "SELECT a FROM t".into(), parameters: Vec::new() };
    for node in NODES {
        assert_eq!(nodes.cluster.query(node, &select, Fresh::Linearizable).unwrap().rows, [[Value::Integer(1001)]]);
    }
}

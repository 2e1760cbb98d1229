//! The commands of `docs/first-hour.md` for this example run as written, while a client writes.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use synod::Config;
use synod::client::{AsyncClient, Connector};
use synod_sim::{PATIENCE, SEGMENT_MIB, free_addresses, wait_until};
use synod_sqlite::Transaction;

const PAGE: &str = include_str!("../../../../docs/first-hour.md");
const END: &str = "=== end of block";
const ROWS: u64 = 1000;

/// A shell, with the nodes that it has started.
struct Shell {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Shell {
    fn start(dir: &Path) -> Self {
        let programs = Path::new(env!("CARGO_BIN_EXE_synod-sqlite")).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell.arg("-e").current_dir(dir).env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        let mut child = shell.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Runs commands, and returns the lines that they print.
    fn run(&mut self, commands: &str) -> Vec<String> {
        writeln!(self.child.stdin.as_ref().unwrap(), "{commands}\necho {END}").unwrap();
        let mut lines = Vec::new();
        for line in (&mut self.output).lines().map(Result::unwrap) {
            if line == END {
                return lines;
            }
            assert!(!line.contains("failed") && !line.contains("again"), "{commands}: {line}");
            lines.push(line);
        }
        panic!("{commands} has failed after {lines:?}");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = Command::new("sh").arg("-c").arg(format!("kill -9 -{}", self.child.id())).status();
        let _ = self.child.wait();
    }
}

/// The blocks of the section, with free addresses and small files.
fn blocks() -> Vec<String> {
    let (_, section) = PAGE.split_once("## Bring a database").unwrap();
    let port = |node: usize| format!("127.0.0.1:{}", 7010 + node);
    let mut section = section.replace("\ndir = ", &format!("\nsegment_mib = {SEGMENT_MIB}\ndir = "));
    for (node, address) in (1..).zip(free_addresses(4)) {
        section = section.replace(&port(node), &address.to_string());
    }
    section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_database_file_grows_to_three_nodes_and_loses_its_first_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let rows =
        format!("WITH RECURSIVE n(a) AS (SELECT 1 UNION ALL SELECT a + 1 FROM n WHERE a < {ROWS}) SELECT a FROM n");
    let existing = rusqlite::Connection::open(dir.path().join("existing.sqlite")).unwrap();
    existing.execute_batch(&format!("CREATE TABLE t (a INTEGER PRIMARY KEY); INSERT INTO t {rows}")).unwrap();
    drop(existing);

    let [helpers, import, grow, replace, compare, stop] = &blocks()[..] else { panic!("the page has other steps") };
    let mut shell = Shell::start(dir.path());
    shell.run(helpers);
    shell.run(import);
    // The client knows only node 1.
    let connector = Connector::from(Config::read(&dir.path().join("1.toml")).unwrap().cluster());
    let client = AsyncClient::new(connector.clone()).unwrap().with_timeout(PATIENCE);
    let (written, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _ends_the_load = SetOnDrop(&is_done);
        let writer = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let entry = serde_json::to_vec(&Transaction::one("INSERT INTO t VALUES (NULL)", [])).unwrap();
            while !is_done.load(Ordering::Relaxed) {
                runtime.block_on(client.submit(1, &entry)).unwrap();
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        for step in [grow, replace] {
            assert!(shell.run(step).iter().any(|line| line == "\"changed\""));
            wait_until("the client has heard of the new nodes", || connector.nodes().len() >= 3);
            let before = written.load(Ordering::Relaxed);
            wait_until("more writes", || written.load(Ordering::Relaxed) > before + 10 || writer.is_finished());
        }
    });

    let contents = shell.run(compare);
    assert!(contents.len() == 3 && contents.iter().all(|content| *content == contents[0]), "{contents:?}");
    let count = shell.run(r#"ask 4 '{"query":{"statement":{"sql":"SELECT count(*) FROM t"}}}'"#);
    assert!(count[0].contains(&format!("[[{}]]", ROWS + written.into_inner())), "{count:?}");
    shell.run(stop);
}

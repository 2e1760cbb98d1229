//! The program against a real PostgreSQL.

mod failover;
#[path = "../../src/demo/host.rs"]
#[expect(dead_code, reason = "the demos use the rest")]
mod host;
mod receiver;

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_synod-postgres");

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn invalid(text: impl ToString) -> Box<dyn std::error::Error> {
    text.to_string().into()
}

fn check_demo(name: &str, lines: &[&str]) {
    let output = Command::new(PROGRAM).arg(name).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() && !text.contains("panicked"), "{text}");
    for line in lines {
        assert!(text.contains(line), "{line:?} is missing in {text}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_loses_no_acknowledged_commit() {
    check_demo(
        "demo",
        &["not the log's primary", "another PostgreSQL system: ", "lacks the WAL", "that server 3 acknowledged"],
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_comes_back_from_the_archive() {
    check_demo("disaster", &["server 2 has 0 tellers", "server 3 has 10 tellers"]);
}

#[test]
fn a_failed_restore_does_not_look_like_the_end_of_the_wal() {
    for arguments in ["restore --cluster missing.toml --group 1 00000002.history out", "restore --mistyped"] {
        assert_eq!(Command::new(PROGRAM).args(arguments.split(' ')).output().unwrap().status.code(), Some(255));
    }
}

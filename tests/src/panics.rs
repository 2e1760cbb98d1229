//! Fails a test in which a node panics. A node survives the panic of a task or of a helper thread, and clients retry,
//! so the test's own assertions may all hold.

use std::io::Write;
use std::path::Path;
use std::sync::{Mutex, Once};

/// The exit status of a test program that has failed.
const FAILED: i32 = 101;

static EXPECTED: Mutex<Vec<&str>> = Mutex::new(Vec::new());

/// From now on, a panic on a thread of an in-process node ends the test program: a thread does not know its test.
/// Panics in the tests' own files, such as those of a faulty state machine, are exempt.
pub fn forbid() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous(panic);
            let (thread, text) = (std::thread::current(), panic.to_string());
            let Some(name) = thread.name().filter(|name| name.starts_with("synod-")) else { return };
            let is_in_test = panic.location().is_some_and(|at| at.file().split('/').any(|part| part == "tests"));
            let is_expected = EXPECTED.lock().is_ok_and(|all| all.iter().any(|words| text.contains(words)));
            if !is_in_test && !is_expected {
                // `eprintln!` would be captured, and lost.
                let _ = writeln!(std::io::stderr(), "error: a node's thread '{name}' {text}");
                std::process::exit(FAILED);
            }
        }));
    });
}

/// Exempts panics whose message has these words from [`forbid`], for a test that provokes them.
pub fn allow(words: &'static str) {
    EXPECTED.lock().expect("no holder panics").push(words);
}

/// Checks the output of a process. Does nothing if the test is failing already, so destructors may call this.
///
/// # Panics
/// If the output reports a panic.
pub fn check_output(process: &str, output: &[u8]) {
    let output = String::from_utf8_lossy(output);
    if let Some(start) = output.find("panicked at ").filter(|_| !std::thread::panicking()) {
        panic!("{process} {}", output[start..].lines().take(20).collect::<Vec<_>>().join("\n"));
    }
}

/// Applies [`check_output`] to each `*.log` file below a directory.
pub fn check_logs(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            check_logs(&path);
        } else if path.extension().is_some_and(|extension| extension == "log") {
            check_output(&path.display().to_string(), &std::fs::read(&path).unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    #[test]
    fn a_panic_that_a_node_survives_fails_the_test() {
        const CHILD: &str = "SYNOD_TEST_PANICS";
        if std::env::var_os(CHILD).is_some() {
            super::forbid();
            // The overflow panics in the standard library, outside the tests' files.
            let thread = std::thread::Builder::new().name("synod-task".into()).spawn(|| Duration::MAX * 2);
            return assert!(thread.unwrap().join().is_err());
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.arg("a_panic_that_a_node_survives").env(CHILD, "1").output().unwrap();
        assert_eq!(output.status.code(), Some(super::FAILED));

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node-1.log"), "is ready").unwrap();
        super::check_logs(dir.path());
        std::fs::write(dir.path().join("node-2.log"), output.stderr).unwrap();
        assert!(std::panic::catch_unwind(|| super::check_logs(dir.path())).is_err());
    }
}

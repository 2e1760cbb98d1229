//! Host prerequisites: checking for root, and running external commands.

use std::io::Write;
use std::process::{Command, Stdio};

use super::RunError;

/// Why the privileges are missing, if they are.
pub(super) fn lacks_root() -> Option<String> {
    (!rustix::process::geteuid().is_root()).then(|| "only root may do this".into())
}

/// Runs a command to its end, with this text on its stdin.
pub(super) fn call(words: &[&str], stdin: &str) -> Result<String, RunError> {
    let command = words.join(" ");
    let failed = |text: String| RunError::Tool { command: command.clone(), text };
    let mut child = Command::new(words[0])
        .args(&words[1..])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| failed(error.to_string()))?;
    let mut pipe = child.stdin.take().expect("it was asked for");
    // A command that ends early does not read it; its exit status is what counts.
    let _ = pipe.write_all(stdin.as_bytes());
    drop(pipe);
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

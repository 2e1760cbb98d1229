//! A child process's side of the protocol with the controller (the parent process, which runs the benchmark).
//!
//! Invariant: a child never outlives its controller. It exits as soon as stdin closes.

use std::io::{BufRead, Write};
use std::sync::mpsc::{Receiver, channel};

use crate::messages::{Request, Response};

/// The exit status when the controller is gone or sends a malformed request.
const ORPHANED_EXIT_STATUS: i32 = 3;

/// The controller's requests, as they arrive.
#[must_use]
pub fn requests() -> Receiver<Request> {
    let (send, receive) = channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let request = line.ok().and_then(|line| serde_json::from_str(&line).ok());
            let Some(request) = request else { break };
            if send.send(request).is_err() {
                break;
            }
        }
        std::process::exit(ORPHANED_EXIT_STATUS);
    });
    receive
}

/// Sends a response to the controller.
pub fn respond(response: &Response) {
    let mut line = serde_json::to_string(response).expect("a response has string keys only");
    line.push('\n');
    let mut out = std::io::stdout().lock();
    if out.write_all(line.as_bytes()).and_then(|()| out.flush()).is_err() {
        std::process::exit(ORPHANED_EXIT_STATUS);
    }
}

/// Logs to stderr, which the controller redirects to a file. `RUST_LOG` sets the level.
pub fn log() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
}

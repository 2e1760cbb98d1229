//! A child process's side of the protocol with the controller (the parent process, which runs the benchmark).
//!
//! Invariant: a child never outlives its controller. It exits as soon as stdin closes.

use std::io::{BufRead, Write};
use std::sync::mpsc::{Receiver, channel};

use tracing::Level;
use tracing_subscriber::{filter::Targets, prelude::*};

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
    log_at(Level::INFO);
}

/// Logs to stderr at this level, unless `RUST_LOG` has levels such as `info,synod=debug`.
pub(crate) fn log_at(level: Level) {
    // `EnvFilter` would add a regex engine to the build.
    let wanted = std::env::var("RUST_LOG").ok().and_then(|text| text.parse().ok());
    let filter = wanted.unwrap_or_else(|| Targets::new().with_default(level));
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    tracing_subscriber::registry().with(lines).with(filter).init();
}

//! The child process: runs one node until the parent exits or kills it.
//!
//! Invariant: a node never outlives the test, even with another process (such as a tracer) in between: it gets SIGKILL
//! when its parent dies, and exits when its stdin closes.

use std::io::{Read, Write};
use std::path::Path;

use rustix::process::{Signal, set_parent_process_death_signal};
use synod::{Config, Node, Options};

/// What a node prints on stdout once it serves.
pub(super) const READY: &str = "ready";
/// The exit status of a node whose parent is gone.
const ORPHANED: i32 = 3;

/// Runs a node. It prints `ready` on stdout once it serves; its log goes to stderr.
///
/// # Errors
/// If the node cannot start.
pub fn run(config: &Path) -> Result<(), String> {
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(|e| format!("cannot be bound to the parent: {e}"))?;
    std::thread::spawn(|| {
        // Nothing is ever written to stdin: the read returns when the parent exits.
        let _ = std::io::stdin().lock().read(&mut [0]);
        std::process::exit(ORPHANED);
    });
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
    plant()?;
    let config = Config::read(config).map_err(|error| error.to_string())?;
    let _node = Node::start(config, Options::default()).map_err(|error| error.to_string())?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{READY}").and_then(|()| out.flush()).map_err(|error| error.to_string())?;
    drop(out);
    loop {
        std::thread::park();
    }
}

/// Enables the planted bug named in `SYNOD_PLANTED`, to prove that a run can fail.
fn plant() -> Result<(), String> {
    let Ok(name) = std::env::var("SYNOD_PLANTED") else { return Ok(()) };
    if !crate::bugs::are_built_in() || !crate::bugs::all().contains_key(&name) {
        return Err(format!("this build has no bug that is called {name}"));
    }
    crate::bugs::plant(Some(&name));
    Ok(())
}

//! Fatal error handling.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::OnFatal;
use super::mailbox::{Mail, MailSender};

/// The exit status after a fatal error.
const EXIT_STATUS: i32 = 1;
/// How long the exit waits for the reason to be written.
const LOG_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the shards get to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a node cannot continue.
pub(super) enum Fatal {
    /// A problem with the host or its operation: the message helps, and a core dump would not.
    Reason(String),
    /// A bug in Synod: a core dump may help to find it.
    Bug(String),
}

/// Stops all shards, and waits for them. One whose thread is blocked stops when that thread returns.
pub(super) fn stop_shards(senders: &[MailSender]) {
    let deadline = Instant::now() + STOP_TIMEOUT;
    for sender in senders {
        sender.send_until(Mail::Stop, Some(deadline));
    }
    while !senders.iter().all(MailSender::is_closed) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Calls the embedder's handler, or exits the process: a partly failed node must never keep running.
pub(super) fn end(fatal: Fatal, on_fatal: Option<&OnFatal>) {
    let (Fatal::Reason(reason) | Fatal::Bug(reason)) = &fatal;
    if let Some(on_fatal) = on_fatal {
        return on_fatal(reason);
    }
    let terminate: fn() -> ! = match fatal {
        Fatal::Reason(_) => exit,
        Fatal::Bug(_) => std::process::abort,
    };
    // Logging must not prevent the exit: the reader of the output may be stalled or gone.
    let _ = std::thread::Builder::new().name("synod-exit".into()).spawn(move || {
        std::thread::sleep(LOG_TIMEOUT);
        terminate();
    });
    // A subscriber that queues its output flushes on this target.
    let _ = catch_unwind(AssertUnwindSafe(|| tracing::error!(target: "synod::node::fatal", "{reason}")));
    let _ = writeln!(std::io::stderr(), "synod: {reason}");
    terminate()
}

/// Exits at once, without exit handlers: they must not run while other threads do.
#[allow(unsafe_code)]
fn exit() -> ! {
    // SAFETY: `_exit` takes a plain integer and does not return.
    unsafe { libc::_exit(EXIT_STATUS) }
}

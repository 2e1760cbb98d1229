//! Fatal error handling.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::OnFatal;

/// The exit status after a fatal error.
const EXIT_STATUS: i32 = 1;

/// Why a node cannot continue.
pub(super) enum Fatal {
    /// A problem with the host or its operation: the message helps, and a core dump would not.
    Reason(String),
    /// A bug in Synod: a core dump may help to find it.
    Bug(String),
}

/// Calls the embedder's handler, or exits the process: a partly failed node must never keep running.
pub(super) fn end(fatal: Fatal, on_fatal: Option<&OnFatal>) {
    let (Fatal::Reason(reason) | Fatal::Bug(reason)) = &fatal;
    if let Some(on_fatal) = on_fatal {
        return on_fatal(reason);
    }
    // A failure to log must not prevent the exit: the reader of the output may be gone.
    let _ = catch_unwind(AssertUnwindSafe(|| tracing::error!("{reason}")));
    let _ = writeln!(std::io::stderr(), "synod: {reason}");
    match fatal {
        Fatal::Reason(_) => exit(),
        Fatal::Bug(_) => std::process::abort(),
    }
}

/// Exits at once, without exit handlers: they must not run while other threads do.
#[allow(unsafe_code)]
fn exit() -> ! {
    // SAFETY: `_exit` takes a plain integer and does not return.
    unsafe { libc::_exit(EXIT_STATUS) }
}

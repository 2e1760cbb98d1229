//! SIGINT and SIGTERM.
//!
//! The kernel delivers no signal to a container's process 1 unless that has a handler. So there a handler stands in for
//! the default action, until the command handles the signals itself.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;

static EXITS_ON_SIGNAL: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes process 1 end on a signal, as any other process does.
pub(crate) fn exit_by_default() -> io::Result<()> {
    if is_process_1() { exit_if(&EXITS_ON_SIGNAL) } else { Ok(()) }
}

/// Lets the caller handle SIGINT, SIGTERM, and `more`.
pub(crate) fn watch(more: &[i32]) -> io::Result<Signals> {
    let signals = Signals::new([SIGINT, SIGTERM].iter().chain(more))?;
    EXITS_ON_SIGNAL.store(false, Ordering::SeqCst);
    Ok(signals)
}

/// The first signal sets the flag, and the second ends the process.
pub(crate) fn interrupt_once(interrupted: &Arc<AtomicBool>) -> io::Result<()> {
    exit_if(interrupted)?;
    for signal in [SIGINT, SIGTERM] {
        flag::register(signal, Arc::clone(interrupted))?;
    }
    EXITS_ON_SIGNAL.store(false, Ordering::SeqCst);
    Ok(())
}

fn exit_if(condition: &Arc<AtomicBool>) -> io::Result<()> {
    for signal in [SIGINT, SIGTERM] {
        if is_process_1() {
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(condition))?;
        } else {
            flag::register_conditional_default(signal, Arc::clone(condition))?;
        }
    }
    Ok(())
}

fn is_process_1() -> bool {
    std::process::id() == 1
}

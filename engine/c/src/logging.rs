//! The library's log messages.

use std::ffi::{c_char, c_void};
use std::io;

use tracing::subscriber::NoSubscriber;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use self::synod_level::*;
use crate::boundary::{c_string, call_back, choose, enter, required};
use crate::error::{invalid, synod_error};
use crate::stderr::{self, Stderr};

/// The severity of a log message.
#[repr(C)]
pub enum synod_level {
    /// Failures that need an operator.
    SYNOD_LOG_ERROR = 1,
    /// Problems that the node works around.
    SYNOD_LOG_WARN = 2,
    /// Elections, connections and checkpoints.
    SYNOD_LOG_INFO = 3,
    /// Details for diagnosis.
    SYNOD_LOG_DEBUG = 4,
}

const LEVELS: [(u32, Level); 4] = [
    (SYNOD_LOG_ERROR as u32, Level::ERROR),
    (SYNOD_LOG_WARN as u32, Level::WARN),
    (SYNOD_LOG_INFO as u32, Level::INFO),
    (SYNOD_LOG_DEBUG as u32, Level::DEBUG),
];

#[derive(Clone, Copy)]
struct Logger {
    log: unsafe extern "C-unwind" fn(*mut c_void, u32, *const c_char),
    context: *mut c_void,
    level: u32,
}

// SAFETY: the header says that the callback runs on any thread.
unsafe impl Send for Logger {}
// SAFETY: the header says that several threads run the callback at a time.
unsafe impl Sync for Logger {}

impl MakeWriter<'_> for Logger {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self {
        let level = LEVELS.iter().find(|(_, level)| level == metadata.level());
        Self { level: level.map_or(self.level, |(number, _)| *number), ..*self }
    }
}

impl io::Write for Logger {
    /// The subscriber writes each message at once.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let message = c_string(line.trim_ascii());
        // SAFETY: the callback and its context are valid as long as the process.
        call_back(|| unsafe { (self.log)(self.context, self.level, message.as_ptr()) });
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes standard error safe to write to, and logs there unless the process has a logger.
pub(crate) fn log_by_default() {
    stderr::occupy_closed_streams();
    // Even a failed attempt would take the locks of `tracing`, which a forked child may find held.
    if tracing::dispatcher::get_default(|current| !current.is::<NoSubscriber>()) {
        return;
    }
    let builder = tracing_subscriber::fmt().with_ansi(false).log_internal_errors(false);
    if builder.with_max_level(Level::WARN).with_writer(Stderr::default()).try_init().is_ok() {
        // SAFETY: the handler may run on any thread, at any time.
        unsafe { libc::atexit(stderr::flush) };
    }
}

/// Sends messages up to a synod_level to `log`, for the life of the process. Call it once, before the first node or
/// client; otherwise warnings and errors go to standard error. `log` runs on any thread, on several at a time. It must
/// return quickly, and must not call this library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_set_logger(
    level: u32,
    log: Option<unsafe extern "C-unwind" fn(context: *mut c_void, level: u32, message: *const c_char)>,
    context: *mut c_void,
) -> *mut synod_error {
    enter(|| {
        let logger = Logger { log: required(log, "log")?, context, level };
        let level = choose(level, "synod_level", LEVELS)?;
        let builder = tracing_subscriber::fmt().with_ansi(false).without_time().with_level(false).with_target(false);
        let installed = builder.with_max_level(level).with_writer(logger).try_init();
        installed.map_err(|_| invalid("the process has a logger already: set it once, before the first node or client"))
    })
}

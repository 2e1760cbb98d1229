//! Errors, in both directions.

use std::ffi::{CStr, CString, c_char};
use std::fmt::{self, Display};

use synod::ErrorKind;

use self::synod_code::*;
use crate::boundary::c_string;

/// The category of an error.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub enum synod_code {
    /// Any other failure.
    SYNOD_ERROR_OTHER = 1,
    /// An argument or the config is invalid.
    SYNOD_ERROR_INVALID = 2,
    /// A callback has called a function that blocks.
    SYNOD_ERROR_IN_CALLBACK = 3,
    /// The handle is stopping, or has stopped.
    SYNOD_ERROR_STOPPED = 4,
    /// No leader or replica has responded in time.
    SYNOD_ERROR_UNAVAILABLE = 5,
    /// Backpressure: retry later.
    SYNOD_ERROR_OVERLOADED = 6,
    /// The call may or may not take effect, at most once.
    SYNOD_ERROR_OUTCOME_UNKNOWN = 7,
    /// The entry is committed, but its response or index is not available.
    SYNOD_ERROR_RESPONSE_LOST = 8,
    /// The call needs the leader. The message names that node.
    SYNOD_ERROR_NOT_LEADER = 9,
    /// There is no such group, node or data directory.
    SYNOD_ERROR_NOT_FOUND = 10,
    /// The group or the data directory exists already.
    SYNOD_ERROR_EXISTS = 11,
    /// The log begins after that index.
    SYNOD_ERROR_TRIMMED = 12,
    /// The entry exceeds 64 MiB.
    SYNOD_ERROR_TOO_LARGE = 13,
    /// The state machine has refused the entry or the query.
    SYNOD_ERROR_REFUSED = 14,
    /// Another exclusive writer has the log.
    SYNOD_ERROR_FENCED = 15,
    /// The log is sealed.
    SYNOD_ERROR_SEALED = 16,
    /// An expected index or version differs, a request id was used for another entry, or a reader needs the entries.
    SYNOD_ERROR_CONFLICT = 17,
    /// Another change is in progress, or another process has the data directory.
    SYNOD_ERROR_BUSY = 18,
    /// A shared writer was idle for too long.
    SYNOD_ERROR_EXPIRED = 19,
    /// The client's certificate lacks the role.
    SYNOD_ERROR_DENIED = 20,
    /// A node, or this library, is too old for the call.
    SYNOD_ERROR_NEEDS_UPGRADE = 21,
    /// A file or a socket has failed, or data is damaged.
    SYNOD_ERROR_IO = 22,
    /// A bug in Synod.
    SYNOD_ERROR_INTERNAL = 23,
}

/// A failure. Only the library allocates one; do not change it.
#[repr(C)]
#[derive(Debug)]
pub struct synod_error {
    /// A synod_code.
    code: u32,
    /// Whether the write or command has taken effect, or still can. If not, it is safe to repeat.
    may_have_taken_effect: bool,
    /// The cause and the remedy, for people. It lives as long as the error.
    message: *const c_char,
}

// SAFETY: the error owns its message, like a `CString`.
unsafe impl Send for synod_error {}

pub(crate) type Fallible<T> = Result<T, synod_error>;

impl synod_error {
    pub(crate) fn new(code: synod_code, message: impl Display) -> Self {
        Self { code: code as u32, may_have_taken_effect: false, message: c_string(message.to_string()).into_raw() }
    }

    pub(crate) fn with_effect(mut self, may_have_taken_effect: bool) -> Self {
        self.may_have_taken_effect = may_have_taken_effect;
        self
    }

    /// Takes over the return value of a callback, which is null or an error from this library.
    pub(crate) unsafe fn take(error: *mut Self) -> Fallible<()> {
        // SAFETY: the library hands out errors in boxes.
        if error.is_null() { Ok(()) } else { Err(*unsafe { Box::from_raw(error) }) }
    }
}

pub(crate) fn invalid(message: impl Display) -> synod_error {
    synod_error::new(SYNOD_ERROR_INVALID, message)
}

pub(crate) fn io_error(error: std::io::Error) -> synod_error {
    synod_error::new(SYNOD_ERROR_IO, error)
}

pub(crate) fn stopped() -> synod_error {
    synod_error::new(SYNOD_ERROR_STOPPED, "the handle was stopped")
}

impl Display for synod_error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // SAFETY: the message is from `CString::into_raw`.
        unsafe { CStr::from_ptr(self.message) }.to_string_lossy().fmt(f)
    }
}

impl Drop for synod_error {
    fn drop(&mut self) {
        // SAFETY: the message is from `CString::into_raw`, and has no other owner.
        drop(unsafe { CString::from_raw(self.message.cast_mut()) });
    }
}

impl<E: Into<synod::Error>> From<E> for synod_error {
    fn from(error: E) -> Self {
        let error: synod::Error = error.into();
        let code = match error.kind() {
            ErrorKind::Invalid | ErrorKind::Witness => SYNOD_ERROR_INVALID,
            ErrorKind::Stopping => SYNOD_ERROR_STOPPED,
            ErrorKind::Unavailable | ErrorKind::Unreachable | ErrorKind::Disconnected | ErrorKind::Superseded => {
                SYNOD_ERROR_UNAVAILABLE
            }
            ErrorKind::Overloaded => SYNOD_ERROR_OVERLOADED,
            ErrorKind::OutcomeUnknown => SYNOD_ERROR_OUTCOME_UNKNOWN,
            ErrorKind::AnswerLost => SYNOD_ERROR_RESPONSE_LOST,
            ErrorKind::NotLeader => SYNOD_ERROR_NOT_LEADER,
            ErrorKind::NotFound => SYNOD_ERROR_NOT_FOUND,
            ErrorKind::Exists => SYNOD_ERROR_EXISTS,
            ErrorKind::Trimmed => SYNOD_ERROR_TRIMMED,
            ErrorKind::TooLarge => SYNOD_ERROR_TOO_LARGE,
            ErrorKind::Refused => SYNOD_ERROR_REFUSED,
            ErrorKind::Fenced => SYNOD_ERROR_FENCED,
            ErrorKind::Sealed => SYNOD_ERROR_SEALED,
            ErrorKind::Conflict | ErrorKind::IdReused | ErrorKind::Pinned => SYNOD_ERROR_CONFLICT,
            ErrorKind::Busy | ErrorKind::AlreadyMoving => SYNOD_ERROR_BUSY,
            ErrorKind::SessionExpired => SYNOD_ERROR_EXPIRED,
            ErrorKind::Denied => SYNOD_ERROR_DENIED,
            ErrorKind::NeedsUpgrade => SYNOD_ERROR_NEEDS_UPGRADE,
            ErrorKind::Io | ErrorKind::Damaged => SYNOD_ERROR_IO,
            _ => SYNOD_ERROR_OTHER,
        };
        Self::new(code, &error).with_effect(error.may_have_taken_effect())
    }
}

/// The library's version, such as "0.1.1". The string is static.
#[unsafe(no_mangle)]
pub extern "C" fn synod_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}

/// Creates an error for a state machine's callback to return; the library then frees it. `message` may be any text, or NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_error_new(message: *const c_char) -> *mut synod_error {
    // SAFETY: the caller passes a string.
    let message = if message.is_null() { c"a callback has failed" } else { unsafe { CStr::from_ptr(message) } };
    Box::into_raw(Box::new(synod_error::new(SYNOD_ERROR_REFUSED, message.to_string_lossy())))
}

/// Frees an error, or ignores NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_error_free(error: Option<Box<synod_error>>) {
    drop(error);
}

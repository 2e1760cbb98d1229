//! Crossing between C and Rust: arguments, panics, callbacks and signals.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_void};
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use std::{ptr, slice, thread};

use crate::error::synod_code::{
    SYNOD_ERROR_IN_CALLBACK, SYNOD_ERROR_INTERNAL, SYNOD_ERROR_NEEDS_UPGRADE, SYNOD_ERROR_TOO_LARGE,
};
use crate::error::{Fallible, invalid, io_error, synod_error};
use crate::{thread_exit, threads};

/// A larger `struct_size` is garbage.
const STRUCT_BYTES_MAX: usize = 1024;

thread_local! {
    static IS_IN_CALLBACK: Cell<bool> = const { Cell::new(false) };
}

/// Runs the body of an exported function.
pub(crate) fn enter(body: impl FnOnce() -> Fallible<()>) -> *mut synod_error {
    let body = || if thread_exit::is_exiting() { on_other_thread(body) } else { body() };
    let result = catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|_| Err(panicked()));
    result.err().map_or(ptr::null_mut(), |error| Box::into_raw(Box::new(error)))
}

/// Runs the body of an exported function for a thread that cannot, and waits for it.
#[cold]
fn on_other_thread(body: impl FnOnce() -> Fallible<()>) -> Fallible<()> {
    struct Body<'a>(Box<dyn FnOnce() -> Fallible<()> + 'a>);
    // SAFETY: a body captures only its function's arguments, and their thread waits while the other one uses them.
    unsafe impl Send for Body<'_> {}
    // Not generic, so that it is compiled once.
    fn run(body: Body<'_>) -> Fallible<()> {
        let is_in_callback = IS_IN_CALLBACK.get();
        on_new_thread(move || {
            IS_IN_CALLBACK.set(is_in_callback);
            { body }.0()
        })
    }
    run(Body(Box::new(body)))
}

/// Like [`enter`], for a function that returns an object.
pub(crate) fn create<T>(
    out: Option<&mut MaybeUninit<*mut T>>,
    body: impl FnOnce() -> Fallible<*mut T>,
) -> *mut synod_error {
    enter(|| {
        let out = required(out, "out")?.write(ptr::null_mut());
        body().map(|object| *out = object)
    })
}

pub(crate) fn boxed<T>(object: T) -> *mut T {
    Box::into_raw(Box::new(object))
}

/// Like [`boxed`], for an object that a callback may free while the call that has started it is still returning.
pub(crate) fn counted<T>(object: T) -> *mut T {
    Arc::into_raw(Arc::new(object)).cast_mut()
}

/// `object` must be null, or from [`counted`] and not yet [released](release).
pub(crate) unsafe fn retain<T>(object: *const T, name: &str) -> Fallible<Arc<T>> {
    required((!object.is_null()).then_some(()), name)?;
    // SAFETY: see above.
    unsafe {
        Arc::increment_strong_count(object);
        Ok(Arc::from_raw(object))
    }
}

/// The contract is that of [`retain`]. Only the panic hook reports a panic. A forked child leaks its parent's object.
pub(crate) unsafe fn release<T>(object: *mut T, is_inherited: fn(&T) -> bool) {
    // SAFETY: see above.
    if unsafe { object.as_ref() }.is_some_and(|object| !is_inherited(object)) {
        // SAFETY: the caller gives up its reference.
        let _ = catch_unwind(AssertUnwindSafe(|| unsafe { Arc::decrement_strong_count(object) }));
    }
}

pub(crate) fn panicked() -> synod_error {
    synod_error::new(SYNOD_ERROR_INTERNAL, "a bug in Synod: standard error has the details").with_effect(true)
}

/// Runs the user's code.
pub(crate) fn call_back<T>(callback: impl FnOnce() -> T) -> T {
    let before = IS_IN_CALLBACK.replace(true);
    let value = thread_exit::intercept(callback);
    IS_IN_CALLBACK.set(before);
    value
}

pub(crate) fn may_block() -> Fallible<()> {
    let text =
        "a callback must not wait for Synod, which could deadlock: use a callback for this call, or another thread";
    if IS_IN_CALLBACK.get() { Err(synod_error::new(SYNOD_ERROR_IN_CALLBACK, text)) } else { Ok(()) }
}

/// Runs blocking work on a thread that blocks SIGPIPE, as all threads that it starts do. Unlike Rust programs, C
/// programs die of that signal by default.
pub(crate) fn without_sigpipe<T: Send>(work: impl FnOnce() -> Fallible<T> + Send) -> Fallible<T> {
    may_block()?;
    on_new_thread(work)
}

/// Runs a blocking call that has no timeout of its own. After `timeout`, returns `None` and lets the call end on its thread.
pub(crate) fn within<T: Send + 'static>(
    timeout: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> Fallible<Option<T>> {
    let (sender, result) = mpsc::channel();
    let thread = threads::spawn("synod-admin", move || drop(sender.send(call()))).map_err(io_error)?;
    let result = result.recv_timeout(timeout);
    if !matches!(result, Err(mpsc::RecvTimeoutError::Timeout)) {
        thread.join().unwrap_or_else(|panic| resume_unwind(panic));
    }
    Ok(result.ok())
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> Fallible<T> + Send) -> Fallible<T> {
    thread::scope(|scope| {
        let thread =
            threads::spawn_with("synod-admin", |builder| builder.spawn_scoped(scope, work)).map_err(io_error)?;
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

pub(crate) fn required<T>(pointer: Option<T>, name: &str) -> Fallible<T> {
    pointer.ok_or_else(|| invalid(format_args!("`{name}` is NULL")))
}

/// `text` must be null, or a string that lives for `'a`.
pub(crate) unsafe fn optional_text<'a>(text: *const c_char, name: &str) -> Fallible<Option<&'a str>> {
    // SAFETY: see above.
    let text = (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_str());
    text.transpose().map_err(|error| invalid(format_args!("`{name}` is not UTF-8: {error}")))
}

/// Like [`optional_text`], but null is an error.
pub(crate) unsafe fn text<'a>(text: *const c_char, name: &str) -> Fallible<&'a str> {
    // SAFETY: the contract is the same.
    required(unsafe { optional_text(text, name) }?, name)
}

/// `data` must be null, or `size` bytes that live for `'a`.
pub(crate) unsafe fn bytes<'a>(data: *const c_void, size: usize) -> Fallible<&'a [u8]> {
    match size {
        0 => Ok(&[]),
        _ if data.is_null() => required(None, "data"),
        // SAFETY: see above.
        1..=synod::limits::LARGE_ENTRY_BYTES_MAX => Ok(unsafe { slice::from_raw_parts(data.cast(), size) }),
        _ => Err(synod_error::new(SYNOD_ERROR_TOO_LARGE, format_args!("{size} bytes are more than 64 MiB"))),
    }
}

/// Copies a struct of any version of the header. Fields that the caller's version lacks are zero.
///
/// `from` must be null or begin with its size, and all fields of `T` must be words for which zero is valid.
pub(crate) unsafe fn versioned<T>(from: *const T, name: &str) -> Fallible<T> {
    // SAFETY: the struct begins with its size.
    let size = *required(unsafe { from.cast::<usize>().as_ref() }, name)?;
    if size == 0 || size > STRUCT_BYTES_MAX || size % size_of::<usize>() != 0 {
        return Err(invalid(format_args!("`{name}` has a struct_size of {size}: set that to the struct's sizeof")));
    }
    // SAFETY: the struct has this size, and no padding.
    let (known, newer) = unsafe { slice::from_raw_parts(from.cast::<u8>(), size) }.split_at(size.min(size_of::<T>()));
    if newer.iter().any(|byte| *byte != 0) {
        let text =
            format!("`{name}` sets a field that libsynod {} lacks: upgrade the library", env!("CARGO_PKG_VERSION"));
        return Err(synod_error::new(SYNOD_ERROR_NEEDS_UPGRADE, text));
    }
    let mut copy = MaybeUninit::<T>::zeroed();
    // SAFETY: `known` consists of whole fields of `T`, and the other fields may be zero.
    unsafe {
        ptr::copy_nonoverlapping(known.as_ptr(), copy.as_mut_ptr().cast(), known.len());
        Ok(copy.assume_init())
    }
}

/// The value that a number of one of the header's enums stands for.
pub(crate) fn choose<T, const N: usize>(number: u32, name: &str, values: [(u32, T); N]) -> Fallible<T> {
    let found = values.into_iter().find_map(|(known, value)| (known == number).then_some(value));
    found.ok_or_else(|| invalid(format_args!("{number} is not a {name}")))
}

pub(crate) fn timeout(milliseconds: u32) -> Duration {
    if milliseconds == 0 { Duration::from_secs(30) } else { Duration::from_millis(milliseconds.into()) }
}

pub(crate) fn c_string(text: impl Into<Vec<u8>>) -> CString {
    let mut text = text.into();
    text.retain(|byte| *byte != 0);
    CString::new(text).unwrap_or_default()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_an_error_and_returns_no_object() {
        let mut out = MaybeUninit::new(ptr::dangling_mut::<u8>());
        let error = create(Some(&mut out), || without_sigpipe(|| resume_unwind(Box::new(()))).map(boxed));
        // SAFETY: the error is this library's, and `out` was initialized above.
        let (error, out) = unsafe { (synod_error::take(error), out.assume_init()) };
        assert_eq!((error.unwrap_err().to_string(), out), (panicked().to_string(), ptr::null_mut()));
    }
}

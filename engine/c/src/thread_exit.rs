//! Threads that exit while they use the library: a caller's in its destructors, and the library's own in a callback.

use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, Ordering};

static HAS_LOST_A_THREAD: AtomicBool = AtomicBool::new(false);

unsafe extern "C-unwind" {
    fn call_with_exit_handler(
        body: unsafe extern "C-unwind" fn(*mut c_void),
        argument: *mut c_void,
        on_exit: extern "C" fn(*mut c_void),
    );
}

/// Whether this thread's thread-locals are destroyed, as in a static destructor. tokio would panic then.
pub(crate) fn is_exiting() -> bool {
    struct Sentinel;
    impl Drop for Sentinel {
        fn drop(&mut self) {}
    }
    thread_local! {
        // Created right after tokio's context, and so destroyed right before it.
        static SENTINEL: Sentinel = {
            drop(tokio::runtime::Handle::try_current());
            Sentinel
        };
    }
    SENTINEL.try_with(|_| ()).is_err()
}

/// Runs a callback, and parks the thread forever if the callback calls `pthread_exit`, as Python does during its
/// shutdown. Unwinding the rest of the thread would abort the process.
///
/// The callback's type must have the ABI `C-unwind`.
pub(crate) fn intercept<T>(callback: impl FnOnce() -> T) -> T {
    unsafe extern "C-unwind" fn run(body: *mut c_void) {
        // SAFETY: this is the argument below.
        unsafe { (*body.cast::<&mut dyn FnMut()>())() }
    }
    extern "C" fn park(_: *mut c_void) {
        HAS_LOST_A_THREAD.store(true, Ordering::Relaxed);
        loop {
            std::thread::park();
        }
    }
    let mut callback = Some(callback);
    let mut value = None;
    let mut body: &mut dyn FnMut() = &mut || value = callback.take().map(|callback| callback());
    // SAFETY: `body` outlives the call. The frames that an exit skips belong to a thread that never continues.
    unsafe { call_with_exit_handler(run, (&raw mut body).cast(), park) };
    value.expect("the body has run")
}

/// Whether [`intercept`] has parked a thread. Waiting for the library's threads may then take forever.
pub(crate) fn has_lost_a_thread() -> bool {
    HAS_LOST_A_THREAD.load(Ordering::Relaxed)
}

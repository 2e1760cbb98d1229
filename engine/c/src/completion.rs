//! How the caller gets the outcome of a call.

use std::ffi::c_void;
use std::ptr;

use crate::boundary::{call_back, enter, may_block};
use crate::error::{Fallible, stopped, synod_error};
use crate::result::{OwnedResult, Value, synod_result};

/// Receives the outcome of a call: either `error` or `result` is NULL. The library frees them.
pub type synod_callback =
    Option<unsafe extern "C-unwind" fn(context: *mut c_void, error: *const synod_error, result: *const synod_result)>;

/// How a call completes: made by synod_then or synod_wait. This struct never grows.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct synod_completion {
    callback: synod_callback,
    context: *mut c_void,
}

/// The call returns at once. If it returns an error, it has no effect and `callback` never runs. Otherwise `callback`
/// runs exactly once, on the handle's callback thread, before synod_stop returns. All calls of a handle share that
/// thread. The callback may begin before the call returns, and may free the call's writer or subscription. With a NULL
/// `callback`, the outcome is discarded. While 128 MiB of calls await their callbacks, at up to 2 KiB each plus entries,
/// further calls may fail with SYNOD_ERROR_OVERLOADED.
#[unsafe(no_mangle)]
pub extern "C" fn synod_then(callback: synod_callback, context: *mut c_void) -> synod_completion {
    extern "C-unwind" fn discard(_: *mut c_void, _: *const synod_error, _: *const synod_result) {}
    synod_completion { callback: callback.or(Some(discard)), context }
}

/// The call blocks, and returns its error or stores its result in `*out`. `out` may be NULL.
#[unsafe(no_mangle)]
pub extern "C" fn synod_wait(out: *mut *mut synod_result) -> synod_completion {
    synod_completion { callback: None, context: out.cast() }
}

/// Fails inside a callback. Call it before you wait for a callback yourself, as the futures of synod.hpp do.
#[unsafe(no_mangle)]
pub extern "C" fn synod_may_block() -> *mut synod_error {
    enter(may_block)
}

impl synod_completion {
    /// Runs the body of an exported function. The body returns a value if it has blocked for one.
    pub(crate) fn enter(self, body: impl FnOnce() -> Fallible<Option<Value>>) -> *mut synod_error {
        let out = self.context.cast::<*mut synod_result>();
        let wants_result = self.blocks() && !out.is_null();
        let store = |value: Option<Value>| {
            if wants_result {
                // SAFETY: the argument of `synod_wait` is valid during the call.
                unsafe { out.write(value.map_or(ptr::null_mut(), Value::into_raw)) }
            }
        };
        enter(|| {
            store(None);
            if self.blocks() {
                may_block()?;
            }
            body().map(store)
        })
    }

    pub(crate) fn blocks(self) -> bool {
        self.callback.is_none()
    }
}

/// The callback of an accepted call. It runs exactly once: at the latest, when this value is dropped.
pub(crate) struct Callback(synod_completion);

// SAFETY: `synod_then` says that the callback runs on another thread.
unsafe impl Send for Callback {}

impl Callback {
    pub(crate) fn new(completion: synod_completion) -> Self {
        Self(completion)
    }

    pub(crate) fn run(&mut self, outcome: Fallible<Value>) {
        let Some(callback) = self.0.callback.take() else { return };
        // SAFETY: the context is valid until the callback has run, and the outcome outlives the callback.
        call_back(|| unsafe {
            match outcome {
                Ok(value) => callback(self.0.context, ptr::null(), &OwnedResult::new(value).view),
                Err(error) => callback(self.0.context, &error, ptr::null()),
            }
        });
    }
}

impl Drop for Callback {
    fn drop(&mut self) {
        if self.0.callback.is_some() {
            self.run(Err(if std::thread::panicking() {
                crate::boundary::panicked()
            } else {
                stopped().with_effect(true)
            }));
        }
    }
}

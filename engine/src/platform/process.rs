//! Tells a forked child from its parent. The child has the parent's objects, sockets and file locks, but none of its
//! threads: it must neither wait for those threads, nor shut down anything that the parent still uses.
//!
//! `libsynod` compiles this file too.
#![allow(unsafe_code)]

use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};

/// Greater in a child than in any of its ancestors. Unlike the process id, it takes no system call to read.
static GENERATION: AtomicUsize = AtomicUsize::new(0);

/// The process that has created an object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process(usize);

impl Process {
    pub(crate) fn current() -> Self {
        extern "C" fn in_child() {
            GENERATION.fetch_add(1, Ordering::Relaxed);
        }
        // A child could find a `Once` locked forever, whereas a second handler does no harm.
        static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
        // SAFETY: the handler is async-signal-safe.
        if !IS_REGISTERED.load(Ordering::Acquire) && unsafe { libc::pthread_atfork(None, None, Some(in_child)) } == 0 {
            IS_REGISTERED.store(true, Ordering::Release);
        }
        Self(GENERATION.load(Ordering::Relaxed))
    }

    pub(crate) fn is_current(self) -> bool {
        self.0 == GENERATION.load(Ordering::Relaxed)
    }
}

/// A lazy static that a forked child creates anew. Every static that has a thread must be one.
pub(crate) struct PerProcess<T> {
    /// Null, or a box that is never freed.
    slot: AtomicPtr<(Process, OnceLock<T>)>,
    create: fn() -> T,
}

impl<T: Send + Sync> PerProcess<T> {
    pub(crate) const fn new(create: fn() -> T) -> Self {
        Self { slot: AtomicPtr::new(ptr::null_mut()), create }
    }

    pub(crate) fn get(&self) -> &T {
        loop {
            let seen = self.slot.load(Ordering::Acquire);
            // SAFETY: see the field.
            if let Some((process, value)) = unsafe { seen.as_ref() }
                && process.is_current()
            {
                return value.get_or_init(self.create);
            }
            let new = Box::into_raw(Box::new((Process::current(), OnceLock::new())));
            if self.slot.compare_exchange(seen, new, Ordering::Release, Ordering::Relaxed).is_err() {
                // SAFETY: no other thread has seen this box.
                drop(unsafe { Box::from_raw(new) });
            }
        }
    }
}

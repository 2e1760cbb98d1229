//! Starts threads that fit into any program: they have a full stack, and leave the signals to the program's threads.
//!
//! `libsynod` compiles this file too.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::thread::{Builder, JoinHandle};
use std::{io, ptr};

use libc::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGPROF, SIGSEGV, SIGSYS, SIGTRAP, SIGVTALRM, c_int, sigset_t};
use tokio::runtime::{self, Runtime};

/// The usual `ulimit -s`. It is a floor because an entry that overflows a stack does so again at every replay.
const STACK_BYTES_MIN: usize = 8 << 20;
/// Crash handlers and profilers must run on the thread that has caused their signal.
const UNBLOCKED: [c_int; 9] = [SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGTRAP, SIGSYS, SIGABRT, SIGPROF, SIGVTALRM];

fn stack_bytes() -> usize {
    let mut attributes = MaybeUninit::uninit();
    let mut of_platform = 0;
    // SAFETY: the attributes are used only between their initialization and their destruction.
    unsafe {
        if libc::pthread_attr_init(attributes.as_mut_ptr()) == 0 {
            libc::pthread_attr_getstacksize(attributes.as_ptr(), &mut of_platform);
            libc::pthread_attr_destroy(attributes.as_mut_ptr());
        }
    }
    let of_rust = std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok());
    STACK_BYTES_MIN.max(of_platform).max(of_rust.unwrap_or(0))
}

/// Returns the thread's previous mask.
fn block_signals() -> sigset_t {
    // SAFETY: a set consists of integers, and the calls only access the two sets.
    unsafe {
        let [mut blocked, mut previous]: [sigset_t; 2] = std::mem::zeroed();
        libc::sigfillset(&mut blocked);
        for signal in UNBLOCKED {
            libc::sigdelset(&mut blocked, signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, &blocked, &mut previous);
        previous
    }
}

/// Runs code that starts threads. They inherit the mask, so no signal reaches them even while they start.
pub(crate) fn with_signals_blocked<T>(start: impl FnOnce() -> T) -> T {
    struct Restore(sigset_t);
    impl Drop for Restore {
        fn drop(&mut self) {
            // SAFETY: the call only reads the set.
            unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &self.0, ptr::null_mut()) };
        }
    }
    let _restore = Restore(block_signals());
    start()
}

/// Like [`spawn`], for a scoped thread.
pub(crate) fn spawn_with<T>(name: &str, start: impl FnOnce(Builder) -> T) -> T {
    with_signals_blocked(|| start(Builder::new().name(name.into()).stack_size(stack_bytes())))
}

pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    // Boxed, so that the start of a thread is compiled once and not for each closure.
    let run: Box<dyn FnOnce() + Send> = Box::new(run);
    spawn_with(name, |builder| builder.spawn(run))
}

/// Starts a runtime with one worker.
pub(crate) fn runtime(name: &str, enable: fn(&mut runtime::Builder) -> &mut runtime::Builder) -> io::Result<Runtime> {
    let mut builder = runtime::Builder::new_multi_thread();
    builder.worker_threads(1).thread_name(name).thread_stack_size(stack_bytes());
    // The program's own threads may start those of the blocking pool.
    builder.on_thread_start(|| _ = block_signals());
    with_signals_blocked(|| enable(&mut builder).build())
}

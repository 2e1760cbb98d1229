//! Starts processes under a seccomp filter.

use rustix::io::Errno;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

/// `io_uring_setup`, `io_uring_enter` and `io_uring_register`, on x86-64 and aarch64.
pub(crate) const IO_URING_CALLS: [i64; 3] = [425, 426, 427];

/// Processes that `start` spawns get `errno` from these system calls.
pub(crate) fn refusing<T: Send>(calls: &[i64], errno: Errno, start: impl FnOnce() -> T + Send) -> T {
    let answer = SeccompAction::Errno(errno.raw_os_error().unsigned_abs());
    let rules = calls.iter().map(|call| (*call, vec![])).collect();
    let arch = std::env::consts::ARCH.try_into().expect("seccompiler knows this architecture");
    let filter = BpfProgram::try_from(SeccompFilter::new(rules, SeccompAction::Allow, answer, arch).unwrap()).unwrap();
    // A filter cannot be removed, so it is applied in a thread that ends.
    let start = move || {
        seccompiler::apply_filter(&filter).unwrap();
        start()
    };
    std::thread::scope(|scope| scope.spawn(start).join()).unwrap()
}

/// As in a container with the default profile.
pub(crate) fn without_uring<T: Send>(start: impl FnOnce() -> T + Send) -> T {
    refusing(&IO_URING_CALLS, Errno::PERM, start)
}

/// False if the tests themselves run where io_uring is refused.
pub(crate) fn has_uring() -> bool {
    synod::config::IoDriver::Uring.resolve(1).is_ok()
}

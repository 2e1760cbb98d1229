//! Platform-specific code.

use std::io;

use rustix::process::{Pid, Signal};

/// Delivers `signal` to this process when its parent exits, for any reason.
#[cfg(target_os = "linux")]
pub(crate) fn signal_on_parent_exit(signal: Signal) -> io::Result<()> {
    Ok(rustix::process::set_parent_process_death_signal(Some(signal))?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn signal_on_parent_exit(signal: Signal) -> io::Result<()> {
    use rustix::process::{getpid, getppid, kill_process};
    let parent = getppid();
    let watch = move || {
        while getppid() == parent {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        kill_process(getpid(), signal)
    };
    std::thread::Builder::new().name("synod-parent".into()).spawn(watch).map(drop)
}

/// The calling thread's children; the first thread also gets the orphans. Fails where the system does not list them.
pub(crate) fn children() -> io::Result<Vec<Pid>> {
    let list = std::fs::read_to_string("/proc/thread-self/children")?;
    Ok(list.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect())
}

/// Makes this process the parent of its orphaned descendants, where the system allows that.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

/// Sets the name by which `killall` finds this process, where the system keeps one beside the arguments.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(crate) fn name_process(name: &str) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::thread::set_name(&std::ffi::CString::new(name)?)?;
    Ok(())
}

/// Whether this process ignores a signal, as one under `nohup` does. False where the system does not tell.
pub(crate) fn ignores(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}

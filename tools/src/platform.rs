//! Platform-specific code.

use std::io;

use rustix::process::Signal;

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

/// Makes this process the parent of its orphaned descendants, where the system allows that.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

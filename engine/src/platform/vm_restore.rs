//! Detects that this virtual machine was restored from a snapshot or cloned. The hypervisor then changes the VM
//! generation id, and newer kernels announce that in a uevent.

use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};

/// The kernel's own events, not those processed by `udev`.
const KERNEL_EVENTS: u32 = 1;
const EVENT_BYTES_MAX: usize = 4096;
/// The field that marks the event. Fields are NUL-terminated.
const NEW_GENERATION: &[u8] = b"NEW_VMGENID=1";

/// Subscribes to uevents; `None` if that is not permitted.
pub(crate) fn listen() -> Option<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(KOBJECT_UEVENT)).ok()?;
    bind(&socket, &SocketAddrNetlink::new(0, KERNEL_EVENTS)).ok()?;
    Some(socket)
}

/// Drains the pending events, and returns whether any announces a new generation.
pub(crate) fn is_announced(events: impl AsFd) -> bool {
    let mut event = [0; EVENT_BYTES_MAX];
    let mut announced = false;
    loop {
        match recv(&events, &mut event, RecvFlags::DONTWAIT) {
            Ok((bytes, _)) => announced |= event[..bytes].split(|byte| *byte == 0).any(|line| line == NEW_GENERATION),
            // The receive buffer overflowed, or a signal interrupted the call.
            Err(Errno::NOBUFS | Errno::INTR) => {}
            Err(_) => return announced,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn another_generation_is_heard_among_other_events() {
        let (kernel, socket) = UnixDatagram::pair().unwrap();
        let send = |event: &[u8]| kernel.send(event).unwrap();
        assert!(!is_announced(&socket));
        send(b"add@/devices/virtual/block/loop7\0ACTION=add\0SUBSYSTEM=block\0SEQNUM=1\0");
        send(b"change@/devices/x\0COMMENT=NEW_VMGENID=1\0");
        assert!(!is_announced(&socket));
        send(b"change@/devices/platform/VMGENCTR:00\0ACTION=change\0DRIVER=vmgenid\0NEW_VMGENID=1\0SEQNUM=3\0");
        send(b"remove@/devices/virtual/block/loop7\0ACTION=remove\0SEQNUM=4\0");
        assert!(is_announced(&socket));
        assert!(!is_announced(&socket), "it is told once");
    }

    #[test]
    fn a_machine_that_was_not_restored_says_nothing() {
        assert!(!listen().is_some_and(is_announced));
    }
}

//! Platform-specific code.

use std::io;
use std::time::Duration;

use rustix::net::SendFlags;

#[cfg(all(feature = "uring", target_os = "linux"))]
pub(super) mod ring;

#[cfg(not(all(feature = "uring", target_os = "linux")))]
pub(super) mod ring {
    use crate::net::reactor::Backend;

    pub(in crate::net) fn open(_may_receive: bool) -> std::io::Result<std::rc::Rc<dyn Backend>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

#[cfg(target_os = "linux")]
pub(super) mod socket_owners;

#[cfg(not(target_os = "linux"))]
pub(super) mod socket_owners {
    use std::io;
    use std::net::SocketAddr;

    #[derive(Debug)]
    pub(in crate::net) enum SocketOwners {}

    impl SocketOwners {
        pub(in crate::net) fn open() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub(in crate::net) fn owner(&self, _local: SocketAddr, _remote: SocketAddr) -> io::Result<u32> {
            match *self {}
        }
    }
}

/// For a send that neither blocks nor raises SIGPIPE.
#[cfg(not(target_vendor = "apple"))]
pub(super) const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);
#[cfg(target_vendor = "apple")]
pub(super) const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT;

/// Apple's systems need socket options in place of [`SEND_FLAGS`].
pub(super) fn prepare_socket(_socket: impl std::os::fd::AsFd) -> io::Result<()> {
    #[cfg(target_vendor = "apple")]
    {
        rustix::io::ioctl_fionbio(&_socket, true)?;
        rustix::net::sockopt::set_socket_nosigpipe(&_socket, true)?;
    }
    Ok(())
}

/// `epoll_wait` rounds timeouts up to milliseconds, and a shard times its batches in microseconds: so `ppoll` does the waiting.
#[cfg(target_os = "linux")]
pub(super) fn poll(poll: &mut mio::Poll, events: &mut mio::Events, timeout: Duration) -> io::Result<()> {
    use rustix::event::{PollFd, PollFlags};
    if !timeout.is_zero() {
        rustix::event::poll(&mut [PollFd::new(poll.registry(), PollFlags::IN)], timeout.try_into().ok().as_ref())?;
    }
    poll.poll(events, Some(Duration::ZERO))
}

#[cfg(not(target_os = "linux"))]
pub(super) fn poll(poll: &mut mio::Poll, events: &mut mio::Events, timeout: Duration) -> io::Result<()> {
    poll.poll(events, Some(timeout))
}

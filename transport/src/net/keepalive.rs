//! TCP keepalive. A host that loses its power or its network closes no connection.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

const IDLE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);
const PROBES: u32 = 5;

/// Makes an idle connection fail within 20 seconds of the other host vanishing, unless it has keepalive already.
///
/// `TCP_USER_TIMEOUT` stays unset: it would also disconnect a live client that pauses with a full receive buffer.
///
/// # Errors
/// If the socket is broken, or is neither a TCP nor a Unix socket.
pub fn enable(socket: &impl AsFd) -> io::Result<()> {
    let socket = SockRef::from(socket);
    if socket.keepalive()? || socket.local_addr()?.is_unix() {
        return Ok(());
    }
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(IDLE).with_interval(INTERVAL).with_retries(PROBES))
}

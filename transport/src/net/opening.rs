//! The steps before the hello: protocol detection from the first bytes, and TLS authentication.
//!
//! An error of the kind [`PermissionDenied`](io::ErrorKind::PermissionDenied) needs an operator to fix it.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use super::encrypted::TlsStream;
use super::socket::{Socket, read_tcp_by};
use crate::hello::{Hello, Role};
use crate::tls::{Principal, Tls};

/// The first byte of a TLS record: an alert, or a part of the handshake.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
/// How long, and for how many reads, a rejected dialer's input is drained.
const LINGER: Duration = Duration::from_millis(500);
const LINGER_READS: usize = 8;

const NO_HTTP: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This is the port of a Synod node's log. Its metrics and status page are at the `listen` address of its [metrics].\n";

pub(super) fn denied(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, why.into())
}

/// The listener's side of protocol detection: the TLS connection, or `None` if the dialer uses plaintext.
pub(super) fn accept(socket: &Socket, tls: Option<&Tls>, deadline: Instant) -> io::Result<Option<Socket>> {
    let Socket::Tcp(socket) = socket else { return Ok(None) };
    let mut first = [0; 4];
    read_tcp_by(socket, deadline, |socket| socket.peek(&mut first))?;
    let refused = match (&first, tls) {
        ([HANDSHAKE, ..], Some(tls)) => {
            let stream = TlsStream::new(socket.try_clone()?, tls.accept()?);
            match stream.shake_hands(deadline) {
                Ok(()) => return Ok(Some(Socket::Tls(Box::new(stream)))),
                Err(error) => error,
            }
        }
        ([HANDSHAKE, ..], None) => denied("the dialer uses TLS, and this node has no [tls] in its config"),
        (b"GET " | b"HEAD" | b"POST" | b"PUT ", _) => {
            (&*socket).write_all(NO_HTTP)?;
            denied("the dialer uses HTTP, and this is the replication port, not that of [metrics]")
        }
        _ => return Ok(None),
    };
    linger(socket, deadline.min(Instant::now() + LINGER));
    Err(refused)
}

/// Drains the socket: closing it with unread bytes would reset it, and the dialer would miss the rejection's reason.
fn linger(socket: &TcpStream, deadline: Instant) {
    let _ = socket.shutdown(Shutdown::Write);
    for _ in 0..LINGER_READS {
        let read = read_tcp_by(socket, deadline, |mut socket| socket.read(&mut [0; 4096]));
        if matches!(read, Ok(0) | Err(_)) {
            return;
        }
    }
}

/// Checks that the dialer's certificate matches its hello.
pub(super) fn admit(encrypted: Option<&mut Socket>, tls: &Tls, hello: &Hello) -> Result<(), String> {
    match encrypted {
        Some(Socket::Tls(stream)) => {
            let principal = stream.prove(tls)?.principal;
            if hello.role == Role::Client || principal == Principal::Node(hello.node) {
                return Ok(());
            }
            Err(format!("node {} shows the certificate of {principal}", hello.node))
        }
        _ if tls.settings().accept_plaintext => Ok(()),
        _ => Err("this port takes only TLS: the dialer needs a [tls] table with a certificate".into()),
    }
}

/// The dialer's side of the TLS handshake: the connection to `node`, or `None` if the listener has no TLS.
pub(super) fn dial(socket: TcpStream, tls: &Tls, node: u64, deadline: Instant) -> io::Result<Option<Socket>> {
    socket.set_nodelay(true)?;
    let mut stream = TlsStream::new(socket, tls.dial(node)?);
    stream.send()?;
    let mut first = [0];
    match read_tcp_by(stream.socket(), deadline, |socket| socket.peek(&mut first)) {
        Ok(0) => return Ok(None),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(None),
        peeked => peeked?,
    };
    if !matches!(first, [ALERT | HANDSHAKE]) {
        // The reply is unauthenticated, so its contents are ignored.
        return Err(io::Error::other(
            "the reply is in plaintext: the node is busy with other handshakes, or is not a Synod node",
        ));
    }
    stream.shake_hands(deadline)?;
    match stream.prove(tls).map_err(denied)?.principal {
        Principal::Node(found) if found == node => Ok(Some(Socket::Tls(Box::new(stream)))),
        other => {
            Err(denied(format!("the node presents the certificate of {other}, not of node/{node}: check the address")))
        }
    }
}

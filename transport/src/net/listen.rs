//! A node's listener, and both ends of the handshake. They run on blocking threads, so that they work before an
//! executor starts and no shard waits for a slow dialer.
//!
//! Invariants:
//! - One process per port: `SO_REUSEPORT` is never set, so a second one fails instead of taking half the connections.
//! - A handshake has one overall deadline, not one per read, and the number of concurrent handshakes is limited.
//! - No byte after the hello or its reply is read here: those bytes belong to the socket's next owner.
//! - An unidentified dialer costs one thread, and may send 32 KiB of TLS handshake and 4 KiB of hello.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockRef, Type};

use super::opening;
use super::own_user::OwnUser;
use super::socket::{Socket, time_left};
use super::transport::{Acceptor, Transport};
use crate::frame::{
    FRAME_HEADER_BYTES, FrameError, FrameHeader, KIND_HELLO, KIND_HELLO_REPLY, encode_frame, padded_len,
};
use crate::hello::{Extension, HELLO_BYTES_MAX, Hello, HelloError, HelloReply, HelloStatus};
use crate::tls::Tls;

/// Connections that the kernel holds until they are accepted.
const BACKLOG: i32 = 1024;
/// How long to pause accepting when the process is out of file descriptors.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(50);
/// The cap on dial timeouts.
const DIAL_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The timeout for writing a handshake reply. The socket's buffer is normally empty.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits for the listener's side of the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HandshakeLimits {
    /// The time limit from accepting a connection to receiving its whole hello.
    pub timeout: Duration,
    /// The limit on concurrent handshakes; further dialers get [`HelloStatus::Busy`].
    pub at_once_max: usize,
}

impl Default for HandshakeLimits {
    /// A timeout of 5 seconds, and 64 concurrent handshakes.
    fn default() -> Self {
        Self { timeout: Duration::from_secs(5), at_once_max: 64 }
    }
}

/// A port that is bound, but not served yet.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    addr: SocketAddr,
    admission: Admission,
}

/// Called with a rejected dialer's address and the reason.
type OnRefusal = dyn Fn(&str, &str) + Send + Sync;

/// How dialers are authenticated, and where rejections are reported.
struct Admission {
    tls: Option<Arc<Tls>>,
    /// The check of dialers without TLS.
    own_user: Option<OwnUser>,
    on_refusal: Box<OnRefusal>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            tls: None,
            own_user: None,
            on_refusal: Box::new(|from, why| tracing::debug!(from, why, "a connection is refused")),
        }
    }
}

impl Admission {
    /// Why a dialer is refused, if it is.
    fn admit(&self, plain: &Socket, encrypted: Option<&mut Socket>, hello: &Hello) -> Result<(), String> {
        let is_encrypted = encrypted.is_some();
        if let Some(tls) = &self.tls {
            opening::admit(encrypted, tls, hello)?;
        }
        match (&self.own_user, plain) {
            (Some(own_user), Socket::Tcp(stream)) if !is_encrypted => own_user
                .admit(stream)
                .map_err(|why| format!("{why}. Other users need TLS, or `allow_plaintext = true` on the node")),
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.tls.fmt(f)
    }
}

enum Endpoint {
    Tcp(TcpListener),
    Own(Box<dyn Acceptor>),
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Tcp(_)) { "Tcp" } else { "Own" })
    }
}

impl Endpoint {
    /// The next connection, and its remote address.
    fn accept(&self) -> io::Result<(Socket, String)> {
        match self {
            Self::Tcp(socket) => socket.accept().map(|(stream, from)| (Socket::Tcp(stream), from.to_string())),
            Self::Own(acceptor) => acceptor.accept().map(|(stream, from)| (Socket::Own(stream), from)),
        }
    }

    /// Wakes the accepting thread.
    fn stop(&self) {
        match self {
            Self::Tcp(socket) => {
                // Only Linux shuts a listening socket down. Elsewhere a connection ends the `accept`.
                if SockRef::from(socket).shutdown(Shutdown::Both).is_err()
                    && let Ok(mut own) = socket.local_addr()
                {
                    if own.ip().is_unspecified() {
                        own.set_ip(if own.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
                    }
                    let _ = TcpStream::connect_timeout(&own, REPLY_TIMEOUT);
                }
            }
            Self::Own(acceptor) => acceptor.stop(),
        }
    }
}

impl Listener {
    /// Binds a port. Port 0 binds a free one: see [`local_addr`](Self::local_addr).
    ///
    /// # Errors
    /// If the port is in use, or the address does not belong to this host.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        let explain = |error: io::Error| explain_bind(addr, &error);
        let socket =
            socket2::Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP)).map_err(explain)?;
        // After a restart there is no need to wait for old connections to time out. Two listeners at once remain
        // impossible.
        socket.set_reuse_address(true).map_err(explain)?;
        socket.bind(&addr.into()).map_err(explain)?;
        socket.listen(BACKLOG).map_err(explain)?;
        let socket = TcpListener::from(socket);
        let addr = socket.local_addr()?;
        Ok(Self { endpoint: Endpoint::Tcp(socket), addr, admission: Admission::default() })
    }

    /// Binds an address of a custom transport.
    ///
    /// # Errors
    /// If the transport cannot listen.
    pub fn over(transport: &dyn Transport, addr: SocketAddr) -> io::Result<Self> {
        Ok(Self { endpoint: Endpoint::Own(transport.listen(addr)?), addr, admission: Admission::default() })
    }

    /// With `tls`, admits only authenticated dialers. `on_refusal` gets the address and the reason for each dialer that
    /// is rejected or uses another protocol.
    #[must_use]
    pub fn guarded(self, tls: Option<Arc<Tls>>, on_refusal: impl Fn(&str, &str) + Send + Sync + 'static) -> Self {
        Self { admission: Admission { tls, on_refusal: Box::new(on_refusal), ..self.admission }, ..self }
    }

    /// Admits plaintext only from [this process's user](OwnUser). A custom transport checks its own dialers.
    ///
    /// # Errors
    /// If the system cannot tell who dials.
    pub fn keep_out_other_users(&mut self) -> io::Result<()> {
        if matches!(self.endpoint, Endpoint::Tcp(_)) {
            self.admission.own_user = Some(OwnUser::at(self.addr)?);
        }
        Ok(())
    }

    /// The address that others dial.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Accepts connections from now on, with the default [`HandshakeLimits`].
    ///
    /// `on_hello` gets each hello and its socket; a system socket is blocking and has no timeouts. It runs
    /// concurrently, on a short-lived thread per connection. It must check the hello, send a [`reply`], and pass the
    /// socket on or drop it.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn serve(self, on_hello: impl Fn(Hello, Socket) + Send + Sync + 'static) -> io::Result<ServingListener> {
        self.serve_with(HandshakeLimits::default(), move |hello, _, socket| on_hello(hello, socket))
    }

    /// Like [`serve`](Self::serve), with other limits; `on_hello` also gets the hello's [`Extension`].
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn serve_with(
        self,
        limits: HandshakeLimits,
        on_hello: impl Fn(Hello, Extension<'_>, Socket) + Send + Sync + 'static,
    ) -> io::Result<ServingListener> {
        let handshakes = Arc::new(Handshakes {
            limits,
            admission: self.admission,
            on_hello: Box::new(on_hello),
            running: Mutex::new(Running::default()),
            ended: Condvar::new(),
        });
        let endpoint = Arc::new(self.endpoint);
        let accepts = {
            let endpoint = Arc::clone(&endpoint);
            let handshakes = Arc::clone(&handshakes);
            thread::Builder::new().name("synod-accept".into()).spawn(move || accept_all(&endpoint, &handshakes))?
        };
        Ok(ServingListener { endpoint, addr: self.addr, handshakes, accepts: Some(accepts) })
    }
}

fn explain_bind(addr: SocketAddr, error: &io::Error) -> io::Error {
    let text = match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!(
                "port {} of {} is in use: stop the program that holds it, or listen on another",
                addr.port(),
                addr.ip()
            )
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("{} is not an address of this host: listen on one that is", addr.ip())
        }
        _ => format!("cannot listen on {addr}: {error}"),
    };
    io::Error::new(error.kind(), text)
}

/// A port that is served until [`stop`](Self::stop) or drop.
pub struct ServingListener {
    endpoint: Arc<Endpoint>,
    addr: SocketAddr,
    handshakes: Arc<Handshakes>,
    accepts: Option<JoinHandle<()>>,
}

impl ServingListener {
    /// The address that others dial.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Stops accepting, aborts the handshakes in progress, and waits for their threads, including any in `on_hello`:
    /// never call it from there. Idempotent.
    pub fn stop(&mut self) {
        self.handshakes.stop();
        if let Some(accepts) = self.accepts.take() {
            self.endpoint.stop();
            if accepts.join().is_err() {
                tracing::error!(addr = %self.addr, "the accepting thread had panicked");
            }
        }
        self.handshakes.wait_until_idle();
    }
}

impl Drop for ServingListener {
    fn drop(&mut self) {
        self.stop();
    }
}

fn accept_all(endpoint: &Endpoint, handshakes: &Arc<Handshakes>) {
    let mut failing = false;
    loop {
        let accepted = endpoint.accept();
        if handshakes.running().stopping {
            return;
        }
        match accepted {
            Ok((stream, from)) => {
                failing = false;
                handshakes.begin(stream, from);
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted) => {}
            Err(error) => {
                // Usually a full descriptor table: the connection stays in the backlog. Logged once, not per retry.
                if !failing {
                    tracing::warn!(%error, "cannot accept connections, retrying: raise the limit of open files (ulimit -n)");
                }
                failing = true;
                thread::sleep(EXHAUSTED_PAUSE);
            }
        }
    }
}

type OnHello = dyn Fn(Hello, Extension<'_>, Socket) + Send + Sync;

/// State shared by the accepting thread and the handshake threads.
struct Handshakes {
    limits: HandshakeLimits,
    admission: Admission,
    on_hello: Box<OnHello>,
    running: Mutex<Running>,
    /// Notified when a handshake ends.
    ended: Condvar,
}

#[derive(Default)]
struct Running {
    next_id: u64,
    /// The sockets of the handshakes in progress, so that `stop` can abort them; `None` once the hello has been read.
    sockets: BTreeMap<u64, Option<Arc<Socket>>>,
    stopping: bool,
}

impl Handshakes {
    fn running(&self) -> MutexGuard<'_, Running> {
        // Each change is a single step, so a panicking thread leaves consistent data.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(self: &Arc<Self>, stream: Socket, from: String) {
        let stream = Arc::new(stream);
        let mut running = self.running();
        if running.stopping {
            return;
        }
        if self.limits.at_once_max <= running.sockets.len() {
            drop(running);
            tracing::debug!(%from, "connection closed: too many handshakes at once");
            refuse(&stream, 0, HelloStatus::Busy, "too many handshakes at once: dial again in a moment");
            return;
        }
        let id = running.next_id;
        running.next_id += 1;
        running.sockets.insert(id, Some(Arc::clone(&stream)));
        drop(running);
        let handshake = Handshake { handshakes: Arc::clone(self), id };
        let remote = from.clone();
        let spawned = thread::Builder::new().name("synod-handshake".into()).spawn(move || handshake.run(stream, &from));
        if let Err(error) = spawned {
            tracing::warn!(%error, from = %remote, "connection closed, no thread for its handshake: raise the limit of threads");
        }
    }

    fn stop(&self) {
        let mut running = self.running();
        running.stopping = true;
        for socket in running.sockets.values().flatten() {
            // Wakes the handshake thread that is blocked on this socket.
            socket.shutdown();
        }
    }

    fn wait_until_idle(&self) {
        let running = self.running();
        drop(self.ended.wait_while(running, |running| !running.sockets.is_empty()));
    }
}

/// One handshake in progress. Dropping it, even in a panic, frees its share of the concurrency limit.
struct Handshake {
    handshakes: Arc<Handshakes>,
    id: u64,
}

struct ReceivedHello {
    hello: Hello,
    /// The hello's bytes, which also hold its [`Extension`].
    body: Vec<u8>,
    /// With TLS, the connection to continue on.
    encrypted: Option<Socket>,
}

impl Handshake {
    fn run(self, stream: Arc<Socket>, from: &str) {
        match self.read_hello(&stream) {
            Ok(ReceivedHello { hello, body, encrypted }) => {
                if let Some(stream) = self.take_socket(stream) {
                    (self.handshakes.on_hello)(hello, Hello::extension_in(&body), encrypted.unwrap_or(stream));
                }
            }
            Err(error) if error.is_denial() => (self.handshakes.admission.on_refusal)(from, &error.to_string()),
            Err(error) => tracing::debug!(%error, %from, "connection closed before its hello"),
        }
    }

    /// Reads the hello, and authenticates its sender.
    fn read_hello(&self, plain: &Socket) -> Result<ReceivedHello, HandshakeError> {
        let deadline = Instant::now() + self.handshakes.limits.timeout;
        let tls = self.handshakes.admission.tls.as_deref();
        plain.configure()?;
        let mut encrypted = opening::accept(plain, tls, deadline)?;
        let body = read_frame(encrypted.as_ref().unwrap_or(plain), KIND_HELLO, deadline)?;
        let hello = Hello::decode(&body)?;
        if let Err(why) = self.handshakes.admission.admit(plain, encrypted.as_mut(), &hello) {
            // Reject with `UnknownNode`, a status that all releases know.
            refuse(encrypted.as_ref().unwrap_or(plain), hello.target_node, HelloStatus::UnknownNode, &why);
            return Err(opening::denied(why).into());
        }
        plain.clear_timeouts()?;
        Ok(ReceivedHello { hello, body, encrypted })
    }

    /// Takes sole ownership of the socket, unless a stop has begun: a later stop no longer touches it.
    fn take_socket(&self, stream: Arc<Socket>) -> Option<Socket> {
        let mut running = self.handshakes.running();
        if running.stopping {
            return None;
        }
        running.sockets.insert(self.id, None);
        Some(Arc::into_inner(stream).expect("only the table shared the socket"))
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.handshakes.running().sockets.remove(&self.id);
        self.handshakes.ended.notify_all();
    }
}

/// Sends a handshake rejection with only a status and a text, if that is possible without blocking.
fn refuse(stream: &Socket, node: u64, status: HelloStatus, text: &str) {
    let reply = HelloReply::bare(status, node, text);
    stream.try_write_once(&encode_frame(KIND_HELLO_REPLY, 0, &reply.encode()));
}

/// Replies to a hello. If the status is not [`HelloStatus::Ok`], drop the socket afterwards.
///
/// # Errors
/// If the dialer is gone or does not read for 5 seconds: drop the socket.
pub fn reply(stream: &Socket, reply: &HelloReply) -> io::Result<()> {
    let deadline = Instant::now() + REPLY_TIMEOUT;
    stream.write_all_by(&encode_frame(KIND_HELLO_REPLY, 0, &reply.encode()), deadline)?;
    stream.clear_timeouts()
}

/// Why a dial failed. Retry later, unless the rejection is permanent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// The connection could not be established.
    #[error("cannot connect to {addr}: {source}")]
    Connect {
        /// The dialled address.
        addr: SocketAddr,
        /// The I/O error.
        source: io::Error,
    },
    /// The connection was established, but the handshake failed or timed out.
    #[error("no handshake with {addr}: {source}")]
    Handshake {
        /// The dialled address.
        addr: SocketAddr,
        /// Why the handshake failed.
        source: HandshakeError,
    },
    /// The node rejected the hello.
    #[error("node {} at {addr} refuses ({:?}): {}", reply.node, reply.status, reply.text)]
    Refused {
        /// The dialled address.
        addr: SocketAddr,
        /// The node's reply; the status is never [`HelloStatus::Ok`].
        reply: Box<HelloReply>,
    },
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The connection failed or timed out.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The bytes are not a frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The frame's body is not a hello or a reply.
    #[error(transparent)]
    Hello(#[from] HelloError),
    /// The first frame has the wrong kind.
    #[error("expected a frame of kind {wanted}, received kind {found}: the other end violates the protocol")]
    Kind {
        /// The received wire frame kind.
        found: u8,
        /// The expected wire frame kind.
        wanted: u8,
    },
}

impl HandshakeError {
    /// Whether one end rejected the other's identity or protocol, so that a retry will not help.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::PermissionDenied)
    }
}

/// Connects, sends the hello and waits for the reply, all within `timeout`. The returned socket is blocking and has no
/// timeouts; the reply's status is [`HelloStatus::Ok`]. This blocks: never call it on a shard's thread.
///
/// # Errors
/// If the connection or the handshake fails, or the hello is rejected.
pub fn dial(addr: SocketAddr, hello: &Hello, timeout: Duration) -> Result<(HelloReply, TcpStream), DialError> {
    let (reply, socket) = dial_from(None, addr, hello, Extension::default(), timeout)?;
    Ok((reply, socket.into_tcp().expect("no other transport was given")))
}

/// Like [`dial`], with an [`Extension`] and optionally over a custom transport.
///
/// # Errors
/// As [`dial`].
pub fn dial_from(
    transport: Option<&dyn Transport>,
    addr: SocketAddr,
    hello: &Hello,
    extension: Extension<'_>,
    timeout: Duration,
) -> Result<(HelloReply, Socket), DialError> {
    let deadline = deadline_after(timeout);
    let dialled = match transport {
        Some(transport) => transport.dial(hello.target_node, addr, timeout).map(Socket::Own),
        None => TcpStream::connect_timeout(&addr, timeout).map(Socket::Tcp),
    };
    let socket = dialled.map_err(|source| DialError::Connect { addr, source })?;
    greet(socket, addr, hello, extension, deadline)
}

/// Like [`dial_from`], with TLS. The hello is sent only after the other end has authenticated as the target node.
///
/// # Errors
/// As [`dial`], or if authentication fails.
pub fn dial_tls(
    tls: &Tls,
    addr: SocketAddr,
    hello: &Hello,
    extension: Extension<'_>,
    timeout: Duration,
) -> Result<(HelloReply, Socket), DialError> {
    let deadline = deadline_after(timeout);
    let failed = |error: io::Error| DialError::Handshake { addr, source: error.into() };
    let socket = TcpStream::connect_timeout(&addr, timeout).map_err(|source| DialError::Connect { addr, source })?;
    match opening::dial(socket, tls, hello.target_node, deadline).map_err(failed)? {
        Some(socket) => greet(socket, addr, hello, extension, deadline),
        None if tls.settings().accept_plaintext => {
            dial_from(None, addr, hello, extension, time_left(deadline).map_err(failed)?)
        }
        None => Err(failed(io::Error::other(
            "the node closed the connection on a TLS hello: it has no [tls] in its config, or it is stopping",
        ))),
    }
}

fn greet(
    socket: Socket,
    addr: SocketAddr,
    hello: &Hello,
    extension: Extension<'_>,
    deadline: Instant,
) -> Result<(HelloReply, Socket), DialError> {
    let reply = exchange_hello(&socket, &hello.encode_with(extension), deadline)
        .map_err(|source| DialError::Handshake { addr, source })?;
    if reply.status == HelloStatus::Ok {
        Ok((reply, socket))
    } else {
        Err(DialError::Refused { addr, reply: Box::new(reply) })
    }
}

/// The deadline for `timeout`, capped because a huge timeout would overflow `Instant`.
fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(DIAL_TIMEOUT_MAX)
}

/// The dialer's side of the handshake.
fn exchange_hello(stream: &Socket, hello: &[u8], deadline: Instant) -> Result<HelloReply, HandshakeError> {
    stream.configure()?;
    stream.write_all_by(&encode_frame(KIND_HELLO, 0, hello), deadline)?;
    let body = read_frame(stream, KIND_HELLO_REPLY, deadline)?;
    let reply = HelloReply::decode(&body)?;
    stream.clear_timeouts()?;
    Ok(reply)
}

/// Reads exactly one frame of a handshake and returns its body.
fn read_frame(stream: &Socket, kind: u8, deadline: Instant) -> Result<Vec<u8>, HandshakeError> {
    let mut header = [0; FRAME_HEADER_BYTES];
    stream.read_exact_by(&mut header, deadline)?;
    let header = FrameHeader::decode(&header)?;
    if header.kind != kind {
        return Err(HandshakeError::Kind { found: header.kind, wanted: kind });
    }
    header.check_len(HELLO_BYTES_MAX as u32)?;
    let body_len = header.body_len as usize;
    let mut body = vec![0; padded_len(body_len)];
    stream.read_exact_by(&mut body, deadline)?;
    header.check_body(&body)?;
    body.truncate(body_len);
    Ok(body)
}

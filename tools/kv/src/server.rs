//! The server for Redis clients.
//!
//! | | |
//! |---|---|
//! | `socket`, `wire`, `tls` | a connection's I/O |
//! | `connection`, `session` | a connection's command loop and state |
//! | `builtin`, `info`, `view`, `all_keys`, `subscriptions` | commands without keys |
//! | `service`, `users`, `files` | state shared by all connections |

mod all_keys;
pub(crate) mod builtin;
mod connection;
pub(crate) mod files;
mod info;
mod service;
mod session;
mod socket;
mod subscriptions;
mod tls;
mod users;
mod view;
mod wire;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use rustls::ServerConnection;
use synod::{Handle, NodeId};
use synod_transport::net::own_user::OwnUser;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::cluster::coordinator::{self, Execution, Plan};
use crate::cluster::runtime::{RuntimeHandle, block_on, until};
use crate::cluster::topology::address_text;
use crate::cluster::{Cluster, Threads, read, runner};
use crate::lua::STACK_BYTES;
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, owned};
use crate::store::slots::SLOTS;
use connection::Connection;
use service::Service;
use session::Session;
use socket::Socket;
pub use tls::TlsFiles;
pub use users::NewUser;
use users::Users;
use wire::Wire;

/// How long dropping the server waits for commands in progress.
const DRAIN: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const TOO_MANY_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";

/// The required settings of a [`Server`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// The address on which this node listens for clients.
    pub listen: SocketAddr,
    /// The client address of each node. A peer's entry is used until the peer reports its own address.
    pub nodes: BTreeMap<NodeId, SocketAddr>,
    /// Keys are sharded over groups `1..=groups`. The servers create any groups that the nodes' configs lack. Applies
    /// only to a new store: the number is then fixed in the log, and all servers use that.
    pub groups: u64,
    /// Serves every key by forwarding commands to the group's leader, instead of redirecting the client with `MOVED`.
    /// For clients that are not cluster-aware.
    pub forwards: bool,
    /// The maximum number of connected clients. The process's open-file limit may [admit](Handle::admit_client) fewer.
    pub clients_max: usize,
    /// The number of threads that serve clients. With 0, the shards' threads do, which saves a wake-up. `None` means 0,
    /// unless the shards leave two or more cores idle; then one per idle core, up to half of all cores and at most 8.
    pub threads: Option<usize>,
}

/// The optional settings of a [`Server`]. May gain fields: construct it with `..Options::default()`.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// This node's client address as `HOST:PORT`, where the host may be a name. Overrides [`Settings::nodes`].
    pub announce: Option<String>,
    /// A file of [`NewUser`] lines. If set, clients must authenticate. Reloaded within a second of a change.
    pub users: Option<PathBuf>,
    /// If set, clients must use TLS.
    pub tls: Option<TlsFiles>,
    /// Serves other hosts, and this host's other users, without `users` or [client certificates](TlsFiles::client_ca).
    /// Anyone who can reach the port can then read and change all data.
    pub allow_anonymous: bool,
}

impl Options {
    /// Whether the store asks for no credentials, although nobody has opened it to all.
    fn is_private(&self) -> bool {
        self.users.is_none() && self.tls.as_ref().is_none_or(|tls| tls.client_ca.is_none()) && !self.allow_anonymous
    }

    /// Fails if other hosts could use the store without credentials, and nobody has asked for that.
    fn check_access(&self, listen: SocketAddr) -> io::Result<()> {
        if !self.is_private() || listen.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        Err(invalid(format!(
            "anyone who can reach {listen} could read and change all data: require passwords with --users, or listen on \
             loopback. On a network that you trust, pass --allow-anonymous. Programs set these in `synod_kv::Options`"
        )))
    }
}

struct Listening {
    listener: TcpListener,
    own_user: Option<OwnUser>,
    /// Dropped after `listener`, which signals that the address is free.
    _open: mpsc::Sender<()>,
}

impl Listening {
    /// The next connection. One of another user is told why it is closed.
    async fn accept(&self) -> io::Result<TcpStream> {
        loop {
            let (stream, _) = self.listener.accept().await?;
            let Some(own_user) = &self.own_user else { return Ok(stream) };
            let mut stream = stream.into_std()?;
            match own_user.admit(&stream) {
                Ok(()) => return TcpStream::from_std(stream),
                Err(why) => {
                    let refusal = format!("-DENIED {why}. Start the store with --users, or with --allow-anonymous\r\n");
                    let _ = stream.write_all(refusal.as_bytes());
                }
            }
        }
    }
}

async fn accept(service: Arc<Service>, listening: Listening, is_on_shards: bool) {
    loop {
        match listening.accept().await {
            Ok(stream) => {
                let service = Arc::clone(&service);
                let counted = service.stats.clients.count();
                let has_room = service.stats.clients.get() <= service.settings.clients_max;
                let id = 1 + service.stats.connections.fetch_add(1, Ordering::Relaxed);
                if !has_room || service.cluster.handle.admit_client(&stream).is_err() {
                    // Not in a task: rejected sockets must not pile up.
                    let _ = stream.into_std().and_then(|mut stream| stream.write_all(TOO_MANY_CLIENTS));
                    continue;
                }
                tokio::spawn(async move {
                    if let Err(error) = admit(service, id, stream, is_on_shards).await {
                        tracing::debug!(client = id, %error, "client connection setup failed");
                    }
                    drop(counted);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client connection");
                // Back off: if file descriptors are exhausted, the next `accept` would fail at once too.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

/// Serves a client until it disconnects. Dropping the future closes the connection.
async fn admit(service: Arc<Service>, id: u64, mut stream: TcpStream, is_on_shards: bool) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Handshake here, to keep that CPU cost off the shards.
    let tls = match &service.tls {
        Some(config) => {
            Some(tokio::time::timeout(HANDSHAKE_TIMEOUT, tls::accept(&mut stream, config.get().config())).await??)
        }
        None => None,
    };
    if !is_on_shards {
        serve(service, id, stream, tls).await;
        return Ok(());
    }
    let (mut serving, served) = oneshot::channel::<()>();
    let handle = service.cluster.handle.clone();
    let serve = move |stream| async move { _ = until(serving.closed(), serve(service, id, stream, tls)).await };
    handle.serve_on_shard(id as usize, stream.into_std()?, serve).map_err(io::Error::other)?;
    let _ = served.await;
    Ok(())
}

async fn serve(service: Arc<Service>, id: u64, socket: impl Socket, tls: Option<Box<ServerConnection>>) {
    let session = Session::new(Arc::clone(&service), id);
    let served = async { Connection::new(session, Wire::new(socket, tls, service)?).serve().await };
    served.await.unwrap_or_else(|error| tracing::debug!(client = id, %error, "client connection failed"));
}

/// See [`Settings::threads`]. A thread that competes with shards and clients for the last core slows them down.
fn default_threads(cores: usize, shards: usize) -> usize {
    match cores.saturating_sub(shards) {
        0 | 1 => 0,
        left => left.min(cores / 2).min(8),
    }
}

/// Why [`Server::read`] or [`Server::execute`] failed or has an unknown outcome, as a Redis error message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ExecuteError(String);

impl From<Error> for ExecuteError {
    fn from(error: Error) -> Self {
        Self(error.0.into_owned())
    }
}

/// A server for Redis clients. Dropping it waits up to a second for commands in progress, closes the connections, and
/// frees the listening address.
pub struct Server {
    service: Arc<Service>,
    address: SocketAddr,
    threads: Option<Threads>,
    runtime: Option<Runtime>,
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

impl Server {
    /// Starts listening for clients, without authentication or TLS. All groups of the node, including dynamic ones,
    /// must run a [`Machine`](crate::Machine). The server installs the node's [call handler](Handle::on_call).
    ///
    /// # Errors
    /// If the address is not on loopback or cannot be bound, or the number of groups is 0 or exceeds the number of hash slots.
    pub fn start(handle: Handle, settings: Settings) -> io::Result<Self> {
        Self::start_with(handle, settings, Options::default())
    }

    /// Like [`start`](Self::start), with options.
    ///
    /// # Errors
    /// As for `start`, and if the announced address, the users file or a TLS file is invalid. An address beyond loopback
    /// needs users, client certificates or [`Options::allow_anonymous`].
    pub fn start_with(handle: Handle, settings: Settings, options: Options) -> io::Result<Self> {
        if !(1..=u64::from(SLOTS)).contains(&settings.groups) {
            return Err(invalid(format!("a store must have 1 to {SLOTS} groups, not {}", settings.groups)));
        }
        let is_address = |text: &str| {
            text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
                && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"@,".contains(&byte))
        };
        if let Some(text) = options.announce.as_ref().filter(|text| !is_address(text)) {
            return Err(invalid(format!("the address for clients, {text:?}, does not have the form HOST:PORT")));
        }
        options.check_access(settings.listen)?;
        let is_private = options.is_private();
        let users = options.users.map(Users::load).transpose()?;
        let tls = options.tls.map(TlsFiles::load).transpose()?;
        let listen = |error: io::Error| {
            io::Error::new(error.kind(), format!("cannot listen for clients at {}: {error}", settings.listen))
        };
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let workers = settings.threads.unwrap_or_else(|| default_threads(cores, handle.shards()));
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(workers.max(1)).thread_stack_size(STACK_BYTES).thread_name("synod-kv");
        let runtime = builder.enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(settings.listen)).map_err(listen)?;
        let address = listener.local_addr()?;
        let warn = |error: &io::Error| {
            tracing::warn!(%error, "this system does not tell who connects, so all its users can use the store: pass --users");
        };
        let own_user = if is_private { OwnUser::at(address).inspect_err(warn).ok() } else { None };
        let announce = options.announce.map(|text| text.replace(['[', ']'], ""));
        let announce =
            announce.unwrap_or_else(|| address_text(*settings.nodes.get(&handle.node()).unwrap_or(&address)));
        let runtime_handle = RuntimeHandle(runtime.handle().clone());
        let (cluster, mut threads) =
            Cluster::start(handle, runtime_handle, announce, &settings.nodes, settings.groups)?;
        let service = Arc::new(Service::new(cluster, settings, users, tls));
        let (open, closed) = mpsc::channel();
        let watched = Arc::clone(&service);
        threads.spawn("synod-kv-watch", move |_| {
            watched.watch();
            // Dropping the server joins this thread. Wait for the listener to close, so that the address can be reused.
            let _ = closed.recv();
        })?;
        runtime.spawn(accept(Arc::clone(&service), Listening { listener, own_user, _open: open }, workers == 0));
        Ok(Self { service, address, threads: Some(threads), runtime: Some(runtime) })
    }

    /// Sets the time limit for scripts, 5 seconds by default. A script that exceeds it fails and has no effect.
    pub fn set_script_time_limit(&self, limit: Duration) {
        self.service.cluster.running.set_time_limit(limit);
    }

    /// Executes a linearizable read-only command whose keys are in one group. Returns the reply, and the
    /// [version](crate::Machine::version) of the first key, for use with [`execute`](Self::execute).
    ///
    /// # Errors
    /// If the keys are in several groups or stay locked, or the group cannot be read now.
    pub fn read(&self, argv: &[&[u8]]) -> Result<(Reply, u64), ExecuteError> {
        let cluster = &self.service.cluster;
        block_on(cluster.wait_open(Instant::now()))?;
        let [group] = Plan::of(cluster, &[owned(argv)], &[])?.groups()[..] else {
            return Err(Error::CROSS_SLOT.into());
        };
        Ok(block_on(read::with_version(cluster, group, owned(argv)))?)
    }

    /// Executes commands as one transaction, across any groups, and blocks until the outcome is known. Returns the
    /// replies, or `None`, with no effect, if a `watched` key no longer has the given
    /// [version](crate::Machine::version). A command that fails has no effect, and its reply says why.
    ///
    /// # Errors
    /// With no effect, if a command is unknown or cannot be split among groups, or keys stay locked. After a timeout,
    /// the outcome may be unknown; the message then says so.
    pub fn execute(&self, commands: &[&[&[u8]]], watched: &[(&[u8], u64)]) -> Result<Option<Vec<Reply>>, ExecuteError> {
        let cluster = &self.service.cluster;
        block_on(cluster.wait_open(Instant::now()))?;
        let commands: Vec<Strings> = commands.iter().map(|argv| owned(argv)).collect();
        let watched: Vec<_> = watched.iter().map(|(key, version)| (key.to_vec(), *version)).collect();
        let plan = Plan::of(cluster, &commands, &watched)?;
        let Execution { reply, cleanup } = match plan.needs_sandbox() {
            true => block_on(runner::execute_transaction(cluster, commands, &watched, Protocol::Two))?,
            false => block_on(coordinator::execute(cluster, &plan, true, Protocol::Two)),
        };
        block_on(coordinator::run_cleanup(cluster, cleanup));
        match reply.as_deref().map(Reply::read) {
            None => Ok(None),
            Some(Some((Reply::List(replies), _))) => Ok(Some(replies)),
            Some(Some((Reply::Error(text), _))) => Err(ExecuteError(text)),
            Some(_) => Err(ExecuteError("ERR a group has given no reply".into())),
        }
    }

    /// The address on which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.service.cluster.stop();
        let begin = Instant::now();
        while self.service.stats.busy.get() > 0 && begin.elapsed() < DRAIN {
            thread::sleep(Duration::from_millis(1));
        }
        // The caller may be an async task, where a blocking shutdown is not allowed.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        self.threads = None;
    }
}

#[cfg(test)]
mod tests {
    use super::default_threads;

    #[test]
    fn threads_take_only_cores_that_the_shards_leave() {
        let machines = [(1, 1), (2, 1), (2, 4), (8, 8), (8, 7), (8, 6), (4, 1), (8, 1), (64, 4)];
        assert_eq!(machines.map(|(cores, shards)| default_threads(cores, shards)), [0, 0, 0, 0, 0, 2, 2, 4, 8]);
    }
}

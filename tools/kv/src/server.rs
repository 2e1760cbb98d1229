//! The server: it accepts clients, and starts the threads that keep its clock and look after its groups.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use synod::{Consistency, GroupId, Handle, NodeId};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::across::{self, Plan};
use crate::care::Care;
use crate::clock::Clock;
use crate::clock::keeper::{self, Keeper};
use crate::command::Error;
use crate::connection::{Connection, LOCKED_PAUSE, READ_PATIENCE, slices};
use crate::gather::Gather;
use crate::holds::Holds;
use crate::layout;
use crate::ledger::TransactionId;
use crate::machine::{LOCKED, Machine};
use crate::others::Others;
use crate::receipts::Numbers;
use crate::reply::{Protocol, Reply};
use crate::script::runner::{self, Runner};
use crate::script::{STACK_BYTES, on_deep_stack};
use crate::scripts::Scripts;
use crate::slots::{SLOTS, slot_of, slots_of};
use crate::stream::Stream;
use crate::waits::{Waits, until};

/// How often to look whether the store is open.
const OPEN_PAUSE: Duration = Duration::from_millis(10);
/// How long to wait after it has refused to open.
const OPEN_AGAIN: Duration = Duration::from_secs(1);
/// How long a shard may take to say a group's time.
const TIMES_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a server that is dropped waits for the commands in progress.
const DRAIN: Duration = Duration::from_secs(1);

/// Where clients find the store.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where this node listens for clients.
    pub listen: SocketAddr,
    /// Where clients reach each node of the cluster.
    pub nodes: BTreeMap<NodeId, SocketAddr>,
    /// The groups with keys are those from 1 to this one. The servers make those that the nodes' configs lack. This counts
    /// only for a new store: its log keeps the number, and all servers go by that.
    pub groups: u64,
    /// Hands writes to the node that leads the key's group, instead of telling the client to ask there: for clients that know
    /// no cluster. All nodes must serve clients then.
    pub forwards: bool,
    /// The most clients at a time. With [`forwards`](Self::forwards) there may be as many connections for those of each other node.
    pub clients_max: usize,
    /// How many threads serve clients. With 0, the shards' own threads do, which saves waking another one. `None`: 0,
    /// unless the shards leave two cores or more; then as many as they leave, but at most half of all, and at most 8.
    pub threads: Option<usize>,
}

/// The socket that clients connect to.
struct Listening {
    listener: TcpListener,
    /// Dropped after it: then the address is free.
    _open: mpsc::Sender<()>,
}

/// What all connections share.
pub(crate) struct Shared {
    pub(crate) handle: Handle,
    pub(crate) settings: Settings,
    /// How many groups the store has, once it is open.
    groups: OnceLock<u64>,
    pub(crate) since: Instant,
    clients: AtomicUsize,
    pub(crate) gather: Arc<Gather>,
    pub(crate) waits: Waits,
    /// Clients are served on the shards' threads.
    is_on_shards: bool,
    pub(crate) scripts: Scripts,
    pub(crate) runner: Runner,
    pub(crate) holds: Arc<Holds>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) keeper: Keeper,
    pub(crate) numbers: Numbers,
    stops: AtomicBool,
    /// Connections with commands in progress.
    busy: AtomicUsize,
    next: AtomicU64,
    /// The first half of the names of transactions that begin here.
    chance: u64,
    next_transaction: AtomicU64,
}

/// A connection that has commands in progress.
pub(crate) struct Busy<'a>(&'a AtomicUsize);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Shared {
    pub(crate) fn is_stopping(&self) -> bool {
        self.stops.load(Ordering::SeqCst)
    }

    /// `None` if the server stops: no further command may begin then.
    pub(crate) fn busy(&self) -> Option<Busy<'_>> {
        self.busy.fetch_add(1, Ordering::SeqCst);
        Some(Busy(&self.busy)).filter(|_| !self.is_stopping())
    }

    /// Waits until entries can get their time.
    pub(crate) fn wait_clock(&self, since: Instant) -> Result<(), Error> {
        while !self.clock.is_ready() {
            if since.elapsed() > READ_PATIENCE {
                return Err(Error::new("CLUSTERDOWN this node has not heard from most nodes yet: see `synod status`"));
            }
            thread::sleep(OPEN_PAUSE);
        }
        Ok(())
    }

    /// The time of each group as this node has it. The clock learns when transactions must begin.
    pub(crate) fn observe_times(&self, groups: impl Iterator<Item = GroupId>) -> Vec<(GroupId, u64)> {
        let ask = |group| (group, self.handle.query(group, Consistency::Stale, TIMES_TIMEOUT, Machine::times));
        let (asked, end): (Vec<_>, _) = (groups.map(ask).collect(), Instant::now() + TIMES_TIMEOUT);
        let mut times = Vec::new();
        for (group, asked) in asked {
            if let Ok(Ok((now_ms, latest_ms))) = asked.wait_timeout(end.saturating_duration_since(Instant::now())) {
                self.clock.observe(latest_ms);
                times.push((group, now_ms));
            }
        }
        times
    }

    pub(crate) fn client_count(&self) -> usize {
        self.clients.load(Ordering::Relaxed)
    }

    /// Each other node has a connection on which it reads this node's clock.
    fn clock_readers(&self) -> usize {
        self.settings.nodes.len().saturating_sub(1)
    }

    /// For how many clients a group's writes linger. With half of them, the other half can work while those are served.
    pub(crate) fn writers_wanted(&self) -> usize {
        let clients = self.client_count().saturating_sub(self.clock_readers());
        if self.is_on_shards { clients / (2 * self.groups() as usize) } else { 0 }
    }

    pub(crate) fn next_transaction(&self) -> TransactionId {
        let next = self.next_transaction.fetch_add(1, Ordering::Relaxed);
        TransactionId::from(self.chance) << 64 | TransactionId::from(next)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.groups.get().is_some()
    }

    /// Waits until it is known which group has which keys.
    pub(crate) fn wait_open(&self, since: Instant) -> Result<(), Error> {
        while !self.is_open() {
            if since.elapsed() > READ_PATIENCE {
                return Err(Error::new(
                    "CLUSTERDOWN the store has not begun yet: see `synod status` and the node's log",
                ));
            }
            thread::sleep(OPEN_PAUSE);
        }
        Ok(())
    }

    /// How many groups the store has.
    pub(crate) fn groups(&self) -> u64 {
        *self.groups.get().expect("whoever asks has waited until the store is open")
    }

    /// The group that has a slot.
    pub(crate) fn group_of(&self, slot: u16) -> GroupId {
        1 + u64::from(slot) * self.groups() / u64::from(SLOTS)
    }

    /// The slots of a group.
    pub(crate) fn slots_of(&self, group: GroupId) -> std::ops::Range<u16> {
        slots_of(group, self.groups())
    }

    async fn accept(self: Arc<Self>, listening: Listening) {
        loop {
            match listening.listener.accept().await {
                Ok((stream, _)) => {
                    let place = Place::new(&self);
                    tokio::spawn(Arc::clone(&self).admit(stream, place));
                }
                Err(error) => {
                    tracing::warn!(%error, "a client is not served");
                    // With too many open files, the next one would fail at once too.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    async fn admit(self: Arc<Self>, mut stream: TcpStream, place: Place) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        // Other nodes come for each of their clients too.
        let nodes = if self.settings.forwards { self.settings.nodes.len() } else { 1 };
        if place.number > self.settings.clients_max.saturating_mul(nodes).saturating_add(self.clock_readers()) {
            let _ = stream.write_all(b"-ERR max number of clients reached\r\n").await;
        } else if self.is_on_shards {
            let served = self.serve_on_shard(id, stream).await;
            served.unwrap_or_else(|error| tracing::warn!(client = id, %error, "a client is not served"));
        } else if stream.set_nodelay(true).is_ok() {
            self.serve(id, stream).await;
        }
    }

    /// Returns when the client has gone. Dropping the future ends the connection.
    async fn serve_on_shard(self: Arc<Self>, id: u64, stream: TcpStream) -> io::Result<()> {
        let (mut serving, served) = oneshot::channel::<()>();
        let handle = self.handle.clone();
        let serve = move |stream| async move { _ = until(serving.closed(), self.serve(id, stream)).await };
        handle.serve_on_shard(id as usize, stream.into_std()?, serve).map_err(io::Error::other)?;
        let _ = served.await;
        Ok(())
    }

    async fn serve(self: Arc<Self>, id: u64, mut stream: impl Stream) {
        if let Err(error) = Connection::new(self, id).serve(&mut stream).await {
            tracing::debug!(client = id, %error, "a client's connection broke");
        }
    }

    /// Returns when the store is open, or the server stops.
    fn open(&self) {
        let (mut others, mut told) = (Others::default(), None);
        while !self.is_open() && !self.is_stopping() {
            match layout::open(self, &mut others) {
                Ok(Some(groups)) => {
                    tracing::info!(groups, "the store is open");
                    self.groups.get_or_init(|| groups);
                }
                Ok(None) => thread::sleep(OPEN_PAUSE),
                Err(why) => {
                    if told.replace(why.clone()).is_none_or(|before| before != why) {
                        tracing::error!(why, "the store cannot begin with this number of groups");
                    }
                    thread::sleep(OPEN_AGAIN);
                }
            }
        }
    }
}

/// See [`Settings::threads`]. A thread that competes with shards and clients for the last core slows them down.
fn default_threads(cores: usize, shards: usize) -> usize {
    match cores.saturating_sub(shards) {
        0 | 1 => 0,
        left => left.min(cores / 2).min(8),
    }
}

/// A number by chance.
pub(crate) fn chance() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// A client that counts as connected.
struct Place {
    shared: Arc<Shared>,
    number: usize,
}

impl Place {
    fn new(shared: &Arc<Shared>) -> Self {
        let number = 1 + shared.clients.fetch_add(1, Ordering::Relaxed);
        Self { shared: Arc::clone(shared), number }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.shared.clients.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Why commands were not executed together, or why nobody knows: as a client of Redis would read it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ExecuteError(String);

impl From<Error> for ExecuteError {
    fn from(error: Error) -> Self {
        Self(error.0.into_owned())
    }
}

/// A server for clients of Redis. Dropping it lets commands in progress finish, for up to a second, ends the connections, and frees
/// its address.
pub struct Server {
    shared: Arc<Shared>,
    address: SocketAddr,
    care: Option<JoinHandle<()>>,
    runtime: Option<Runtime>,
}

impl Server {
    /// Listens for clients. The node's groups must have [`Machine`]s, also those that are made later.
    ///
    /// # Errors
    /// If it cannot listen at the address, or there are more groups than hash slots.
    pub fn start(handle: Handle, settings: Settings) -> io::Result<Self> {
        if !(1..=u64::from(SLOTS)).contains(&settings.groups) {
            let text = format!("a store has 1 to {SLOTS} groups, not {}", settings.groups);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads = settings.threads.unwrap_or_else(|| default_threads(cores, handle.shards()));
        let mut builder = Builder::new_multi_thread();
        // A client that waits for another node has a thread meanwhile.
        let waiting = settings.clients_max.saturating_mul(settings.nodes.len()).clamp(1, 1 << 16);
        builder.worker_threads(threads.max(1)).max_blocking_threads(waiting).thread_stack_size(STACK_BYTES);
        let clock = Arc::new(Clock::new());
        let gather = Arc::new(Gather::new(handle.clone(), Arc::clone(&clock)));
        if threads > 0 {
            let naps = Arc::clone(&gather);
            builder.on_thread_park(move || naps.nap());
        }
        let runtime = builder.thread_name("synod-kv").enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(settings.listen))?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            handle,
            settings,
            groups: OnceLock::new(),
            since: Instant::now(),
            clients: AtomicUsize::new(0),
            gather,
            waits: Waits(runtime.handle().clone()),
            is_on_shards: threads == 0,
            scripts: Scripts::default(),
            runner: Runner::default(),
            holds: Arc::default(),
            clock,
            keeper: Keeper::default(),
            numbers: Numbers::new(chance()),
            stops: AtomicBool::new(false),
            busy: AtomicUsize::new(0),
            next: AtomicU64::new(1),
            chance: chance(),
            next_transaction: AtomicU64::new(1),
        });
        let looks_after = Arc::clone(&shared);
        let (open, closed) = mpsc::channel();
        let care = thread::Builder::new().name("synod-kv-care".into()).spawn(move || {
            looks_after.open();
            Care::new(looks_after).run();
            // Whoever drops the server waits for this thread, and may then listen at the same address.
            let _ = closed.recv();
        })?;
        runtime.spawn(Arc::clone(&shared).accept(Listening { listener, _open: open }));
        let server = Self { shared, address, care: Some(care), runtime: Some(runtime) };
        keeper::start(&server.shared)?;
        Ok(server)
    }

    /// For how long a script may run; at first, 5 seconds. One that takes longer fails and has no effect.
    pub fn set_script_time_limit(&self, limit: Duration) {
        self.shared.runner.running.set_time_limit(limit);
    }

    /// Executes a command that only reads and whose keys are in one group. Sees everything that was answered before. Returns its
    /// reply, and the [version](Machine::version) of its first key, for [`execute`](Self::execute).
    ///
    /// # Errors
    /// If the keys are in several groups or stay locked, or the group cannot be read now.
    pub fn read(&self, words: &[&[u8]]) -> Result<(Reply, u64), ExecuteError> {
        self.shared.wait_open(Instant::now())?;
        let mut plan = Plan::default();
        let words: Vec<Vec<u8>> = words.iter().map(|word| word.to_vec()).collect();
        plan.add(&self.shared, &words, false)?;
        let group = plan.only_group().ok_or(Error::CROSS_SLOT)?;
        let begin = Instant::now();
        loop {
            let (words, now_ms) = (words.clone(), self.shared.clock.now_ms());
            let read = move |machine: &Machine| {
                let words = slices(&words);
                let first = crate::command::find(words[0]).and_then(|command| command.keys_of(&words).first().copied());
                (machine.read_at(&words, now_ms), first.map_or(0, |key| machine.version(key)))
            };
            let told = self.shared.handle.query(group, Consistency::Linearizable, READ_PATIENCE, read).wait();
            match told.map_err(|error| ExecuteError(format!("CLUSTERDOWN {error}")))? {
                (Reply::Error(text), _) if text == LOCKED && begin.elapsed() < READ_PATIENCE => {
                    thread::sleep(LOCKED_PAUSE);
                }
                told => return Ok(told),
            }
        }
    }

    /// Executes commands together, whatever groups their keys are in: all of them take effect, or none does if a `watched` key has
    /// another [version](Machine::version) by then. This call waits for the outcome, and returns the replies, or `None` if a key
    /// had changed. A command that fails has no effect, and its reply says why.
    ///
    /// If not all groups are led here, all nodes need servers with [`forwards`](Settings::forwards).
    ///
    /// # Errors
    /// If a command is unknown or cannot be divided among groups, or keys stay locked: then nothing has happened. If nobody
    /// answers, the outcome may be unknown, and the text says so.
    pub fn execute(&self, commands: &[&[&[u8]]], watched: &[(&[u8], u64)]) -> Result<Option<Vec<Reply>>, ExecuteError> {
        self.shared.wait_open(Instant::now())?;
        let mut plan = Plan::default();
        watched.iter().for_each(|(key, version)| plan.watch(self.shared.group_of(slot_of(key)), key, *version));
        let commands: Vec<Vec<Vec<u8>>> =
            commands.iter().map(|words| words.iter().map(|word| word.to_vec()).collect()).collect();
        commands.iter().try_for_each(|words| plan.add(&self.shared, words, false))?;
        let (mut others, mut out) = (Others::default(), Vec::new());
        let chores = if commands.iter().any(runner::is_script) {
            let watched: Vec<_> = watched.iter().map(|(key, version)| (key.to_vec(), *version)).collect();
            let run =
                || runner::execute_together(&self.shared, &mut others, (&commands, &watched), Protocol::Two, &mut out);
            let ran = on_deep_stack(run)
                .map_err(|error| ExecuteError(format!("TRYAGAIN the script has no thread: {error}")))?;
            ran.expect("panics of Lua are caught")
        } else {
            across::execute(&self.shared, &mut others, &plan, true, Protocol::Two, &mut out)
        };
        across::do_chores(&self.shared, &mut others, chores);
        match Reply::read(&out) {
            Some((Reply::List(replies), _)) => Ok(Some(replies)),
            Some((Reply::NoList, _)) => Ok(None),
            Some((Reply::Error(text), _)) => Err(ExecuteError(text)),
            _ => Err(ExecuteError("ERR a group has given no reply".into())),
        }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::SeqCst);
        let begin = Instant::now();
        while self.shared.busy.load(Ordering::SeqCst) > 0 && begin.elapsed() < DRAIN {
            thread::sleep(Duration::from_millis(1));
        }
        // Whoever drops this may be a task itself, and must not wait for others then.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
        let _ = self.care.take().map(JoinHandle::join);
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

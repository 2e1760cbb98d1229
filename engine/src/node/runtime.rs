//! The I/O driver of a sans-IO [`Shard`]: a thread that moves bytes between the shard and its sockets, disk and
//! mailbox.
//!
//! Socket and disk tasks only feed events to the shard and request a *turn*, one iteration of its event loop. The turn
//! task runs after all ready tasks, so it flushes once for all of them. No borrow of the shard is held across an await.
//! [`tasks`] has the scheduler, which runs inside glommio with io_uring, and directly on the thread with the portable
//! driver.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use rustc_hash::FxHashMap;
use synod_transport::net::reactor::{Event, Reactor};
use synod_transport::tls::Tls;
use synod_wal::disk::Disk;

use super::superblock_thread::SuperblockThread;
use crate::api::outcome::NodeId;
use crate::api::responses::chains::ChainTimeouts;
use crate::checkpoint::store::Store;
use crate::clock::{coarse_ns, now_ns};
use crate::config::Durability;
use crate::config::IoDriver;
use crate::data_dir::pins::Pins;
use crate::node::apply_threads::JobSender;
use crate::node::checkpoint_thread::CheckpointThread;
use crate::node::cpus;
use crate::node::dialers::DialerEvent;
use crate::node::mailbox::{MailSender, Mailbox};
use crate::node::registration::Registrar;
use crate::node::thread_start::Startup;
use crate::platform::executor::{self, Executor};
use crate::random::random_u128;
use crate::shard::Shard;
use crate::shard::apply::delivery::ApplyScheduler;
use crate::shard::apply::stalls::SlowApplies;
use crate::shard::catalog::migration::MigrationMessage;
use crate::shard::driver::{ProposalsWake, Wake};

mod connections;
mod disk;
mod mail;
mod requests;
mod tasks;

mod turn;
mod udp;

use connections::Link;
use tasks::{EmbedderTasks, Signal, Spawner, Tasks};
use turn::Outputs;
use udp::HeartbeatSocket;

/// A recovered shard, with its disk and its checkpoint store.
pub(crate) struct Built {
    pub(crate) shard: Shard,
    pub(crate) disk: Box<dyn Disk>,
    /// The number of spare segments.
    pub(crate) spares: usize,
    pub(crate) store: Store,
}

/// The inputs of a shard's thread.
pub(crate) struct Setup {
    /// Builds the shard and its disk, on the shard's thread.
    pub(crate) build: Box<dyn FnOnce() -> Result<Built, String> + Send>,
    /// The directory of the node's WALs.
    pub(crate) logs: PathBuf,
    pub(crate) mailbox: Mailbox,
    /// How long to busy-poll before sleeping.
    pub(crate) spin: Duration,
    /// The mailboxes of all shards of the node, by shard.
    pub(crate) senders: Vec<MailSender>,
    /// The node's listen address, if UDP heartbeats are enabled.
    pub(crate) udp: Option<SocketAddr>,
    /// Used to check certificate revocation.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Notifies a peer's dialer of changes to its connections.
    pub(crate) peers: Box<dyn Fn(NodeId, DialerEvent) + Send>,
    /// Receives node registrations.
    pub(crate) registrar: Registrar,
    /// Persists reader cursors.
    pub(crate) pins: Arc<Pins>,
    /// The job queue of the apply threads, if the node has any.
    pub(crate) jobs: Option<JobSender>,
    /// Signals that the shard's WAL is open, or why it cannot be opened.
    pub(crate) ready: mpsc::Sender<Result<(), String>>,
}

/// Runs a shard until it is stopped. An error is fatal.
pub(crate) fn run(io: IoDriver, with_glommio: bool, setup: Startup<Setup>) -> Result<(), String> {
    if io == IoDriver::Portable || !with_glommio || !executor::IS_BUILT {
        let install_reactor = if io == IoDriver::Portable { Reactor::install_portable } else { Reactor::install };
        return serve(setup, install_reactor, None).now_or_never().expect("the loop yields only to embedder tasks");
    }
    match cpus::as_helper(Executor::new) {
        Ok(executor) => executor.run(serve(setup, Reactor::install, Some(EmbedderTasks::default()))),
        Err(reason) => {
            if let Some(setup) = setup.take() {
                let _ = setup.ready.send(Err(reason));
            }
            Ok(())
        }
    }
}

async fn serve(
    setup: Startup<Setup>,
    install_reactor: fn() -> std::io::Result<Rc<Reactor>>,
    mut embedder_tasks: Option<EmbedderTasks>,
) -> Result<(), String> {
    let Some(setup) = setup.take() else { return Ok(()) };
    let Some(thread) = ShardThread::open(setup, install_reactor) else { return Ok(()) };
    let mut tasks = thread.spawn_tasks();
    thread.run_until_end(&mut tasks, &mut embedder_tasks).await;
    thread.shut_down(tasks)
}

/// The state of a shard's thread, from the opening of its WAL to its end.
struct ShardThread {
    driver: Rc<Driver>,
    reactor: Rc<Reactor>,
    mailbox: Mailbox,
    /// How long to busy-poll before sleeping.
    spin: Duration,
}

impl ShardThread {
    /// Builds and starts the shard, with its reactor and its helper threads. A failure goes to [`Setup::ready`].
    fn open(setup: Setup, install_reactor: fn() -> std::io::Result<Rc<Reactor>>) -> Option<Self> {
        let Setup { build, logs, mailbox, spin, senders, udp, tls, peers, registrar, pins, jobs, ready } = setup;
        let Built { mut shard, disk, spares, store } = or_report(build(), &ready)?;
        let reactor = install_reactor().map_err(|error| format!("the shard's reactor cannot start: {error}"));
        let reactor = or_report(reactor, &ready)?;
        let udp = or_report(udp.map(HeartbeatSocket::open).transpose(), &ready)?.map(Rc::new);
        if let Some(udp) = &udp {
            shard.open_udp(udp.port(), Box::new(random_u128));
        }
        shard.set_apply_scheduler(if jobs.is_some() {
            ApplyScheduler::on_threads(shard.config())
        } else {
            ApplyScheduler::on_shard(SlowApplies::with_clock(coarse_ns))
        });

        let number = shard.number();
        senders[number].shard().claim_this_thread();
        // A restore may reopen a database, which starts threads.
        let checkpoint_thread = cpus::unpinned(|| CheckpointThread::start(number, store, senders[number].clone()));
        let syncs = shard.config().sync == Durability::Durable;
        let superblock_thread = SuperblockThread::start(&logs, number, syncs, senders[number].clone());

        let driver = Rc::new(Driver {
            shard: RefCell::new(shard),
            disk: RefCell::new(Some(disk)),
            checkpoint_thread,
            jobs: RefCell::new(jobs),
            superblock_thread: RefCell::new(Some(superblock_thread)),
            logs,
            turn: Signal::default(),
            tasks_have_run: Signal::default(),
            spawner: Spawner::default(),
            wake: Cell::new(Wake { at_ns: 0, proposals: ProposalsWake::AtOnce }),
            outputs: RefCell::default(),
            may_have_embedder_tasks: Cell::new(false),
            streams: Cell::new(0),
            end: RefCell::new(None),
            links: RefCell::new(FxHashMap::default()),
            next_link: Cell::new(1),
            stop_by_ns: Cell::new(None),
            senders,
            udp: RefCell::new(udp),
            tls,
            peers,
            registrar,
            pins,
            ready: Cell::new(Some(ready)),
            migration_messages: RefCell::new(VecDeque::new()),
        });
        driver.event(|shard| shard.start(spares));
        Some(Self { driver, reactor, mailbox, spin })
    }

    /// Spawns the tasks that live as long as the shard, and returns their scheduler.
    fn spawn_tasks(&self) -> Tasks {
        let Self { driver, reactor, spin, .. } = self;
        driver.spawner.spawn(Rc::clone(driver).turns());
        driver.spawner.spawn(Rc::clone(driver).reap_disk(Rc::clone(reactor)));
        if let Some(udp) = &*driver.udp.borrow() {
            driver.spawner.spawn(Rc::clone(driver).receive_datagrams(Rc::clone(udp)));
        }
        let number = driver.shard.borrow().number();
        Tasks::new(Rc::clone(reactor), driver.senders[number].clone(), *spin)
    }

    /// Takes the mail, runs the ready tasks and sleeps, until the shard stops or fails.
    async fn run_until_end(&self, tasks: &mut Tasks, embedder_tasks: &mut Option<EmbedderTasks>) {
        let Self { driver, reactor, mailbox, .. } = self;
        poll_fn(|context| {
            mailbox.set_waker(context.waker().clone());
            Poll::Ready(())
        })
        .await;
        let mail = Event::new(reactor, mailbox.signal());
        let mut chains = ChainTimeouts::on_this_thread();
        while !driver.has_ended() {
            if !mailbox.is_empty() {
                driver.drain_mailbox(mailbox);
            }
            tasks.run(&driver.spawner);
            driver.tasks_have_run.set_if_awaited();
            if let Some(embedder_tasks) = embedder_tasks {
                embedder_tasks.run(mailbox, driver.may_have_embedder_tasks.take()).await;
            }
            let mut until_ns = driver.wake_if_due();
            if let Some(embedder_tasks) = embedder_tasks {
                until_ns = until_ns.min(embedder_tasks.due_ns());
            }
            let now_ns = now_ns();
            until_ns = until_ns.min(chains.step(now_ns));
            let timeout = Duration::from_nanos(until_ns.saturating_sub(now_ns));
            if !driver.has_ended()
                && let Err(error) = tasks.wait(mailbox, &mail, timeout, driver.wake.get().proposals)
            {
                driver.finish(Err(format!("the shard's reactor: {error}")));
            }
        }
        drop(mail);
        drop(chains);
    }

    /// Closes the shard's mailbox, connections and files, and drops its tasks. Returns how the shard ended.
    fn shut_down(&self, tasks: Tasks) -> Result<(), String> {
        let Self { driver, mailbox, .. } = self;
        // Close the mailbox first: no other thread may wake a task once its executor is gone.
        mailbox.close();
        driver.close();
        driver.checkpoint_thread.stop();
        driver.jobs.take();
        drop(tasks);
        driver.spawner.clear();
        Reactor::uninstall();
        driver.shard.borrow_mut().abandon();
        driver.end.take().unwrap_or(Ok(()))
    }
}

/// The result of a step of a shard's start, or `None` after passing its error to the caller of `Node::start`.
fn or_report<T>(result: Result<T, String>, ready: &mpsc::Sender<Result<(), String>>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(reason) => {
            let _ = ready.send(Err(reason));
            None
        }
    }
}

struct Driver {
    shard: RefCell<Shard>,
    /// `None` once the shard is closed, after which another node may be started on the same files.
    disk: RefCell<Option<Box<dyn Disk>>>,
    checkpoint_thread: CheckpointThread,
    /// `None` without apply threads, and once the shard is closed: the threads exit when their last sender is dropped.
    jobs: RefCell<Option<JobSender>>,
    /// `None` once the shard is closed.
    superblock_thread: RefCell<Option<SuperblockThread>>,
    logs: PathBuf,
    turn: Signal,
    /// Resumes a turn that waits for the ready tasks. Yielding would poll the reactor before the last of them has run.
    tasks_have_run: Signal,
    spawner: Spawner,
    /// The shard's request after its last turn.
    wake: Cell<Wake>,
    outputs: RefCell<Outputs>,
    /// Embedder code has run on this thread, and may have spawned glommio tasks.
    may_have_embedder_tasks: Cell<bool>,
    /// The number of embedder connections served on this thread.
    streams: Cell<usize>,
    end: RefCell<Option<Result<(), String>>>,
    links: RefCell<FxHashMap<u64, Rc<Link>>>,
    next_link: Cell<u64>,
    /// When a stopping shard gives up on its pending requests; `None` until `Mail::Stop` arrives.
    stop_by_ns: Cell<Option<u64>>,
    senders: Vec<MailSender>,
    /// The UDP heartbeat socket, until the shard is closed.
    udp: RefCell<Option<Rc<HeartbeatSocket>>>,
    peers: Box<dyn Fn(NodeId, DialerEvent) + Send>,
    tls: Option<Arc<Tls>>,
    registrar: Registrar,
    pins: Arc<Pins>,
    ready: Cell<Option<mpsc::Sender<Result<(), String>>>>,
    /// Queued messages about group migrations, each with its destination shard.
    migration_messages: RefCell<VecDeque<(usize, MigrationMessage)>>,
}

impl Driver {
    /// Feeds an event to the shard and requests a turn of its event loop.
    fn event<R>(&self, event: impl FnOnce(&mut Shard) -> R) -> R {
        let mut shard = self.shard.borrow_mut();
        shard.set_now(now_ns());
        let result = event(&mut shard);
        self.turn.set();
        result
    }

    fn disk(&self) -> RefMut<'_, Box<dyn Disk>> {
        RefMut::map(self.disk.borrow_mut(), |disk| disk.as_mut().expect("tasks leave a closed shard alone"))
    }

    fn has_ended(&self) -> bool {
        self.end.borrow().is_some()
    }

    /// Ends the thread's loop. Only the first call decides the result.
    fn finish(&self, end: Result<(), String>) {
        let end = match (self.ready.take(), end) {
            // During startup, the error goes to the caller of `Node::start`.
            (Some(ready), Err(reason)) => {
                let _ = ready.send(Err(reason));
                Ok(())
            }
            (_, end) => end,
        };
        self.end.borrow_mut().get_or_insert(end);
    }

    fn close(&self) {
        self.udp.take();
        self.close_links();
        // Buffers must outlive the writes that read them.
        let mut done = Vec::new();
        let mut disk = self.disk.borrow_mut().take().expect("a shard is closed once");
        while disk.in_flight() > 0 {
            disk.wait(&mut done);
        }
        // Drop the disk now rather than with the last task: its thread must not delete files that a restarted node
        // reads.
        drop(disk);
        self.superblock_thread.take().expect("a shard is closed once").stop(self.shard.borrow().superblock());
    }
}

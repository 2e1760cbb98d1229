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
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use rustc_hash::FxHashMap;
use synod_transport::net::reactor::{Event, Reactor};
use synod_transport::tls::Tls;
use synod_wal::disk::Disk;

use crate::api::outcome::NodeId;
use crate::checkpoint::store::Store;
use crate::clock::{coarse_ns, now_ns};
use crate::config::IoDriver;
use crate::data_dir::pins::Pins;
use crate::node::apply_threads::JobSender;
use crate::node::checkpoint_thread::Helper;
use crate::node::dialers::News;
use crate::node::mailbox::{Mailbox, Post, ProposalsWake};
use crate::node::registration::Introducer;
use crate::node::thread_start::Handover;
use crate::platform::pin_thread;
use crate::platform::uring::Executor;
use crate::random::random_u128;
use crate::shard::Shard;
use crate::shard::feeding::Feeding;
use crate::shard::feeding::stalls::Stalls;
use crate::shard::moving::Pass;

mod connections;
mod disk;
mod mail;
mod requests;
mod tasks;
mod ticks;
mod turn;
mod udp;

use connections::Link;
use tasks::{Guests, Signal, Spawner, Tasks};
use ticks::Ticks;
use udp::LaneSocket;

/// A recovered shard, its disk, the number of spare segments, and its checkpoint store.
pub(crate) type Built = (Shard, Box<dyn Disk>, usize, Store);

/// Persists that a shard's WAL must never vote again, with the reason.
pub(crate) type NoteSuspect = Box<dyn Fn(&str) -> std::io::Result<()> + Send>;
/// Persists that a shard's WAL was opened.
pub(crate) type NoteOpened = Box<dyn FnOnce() -> std::io::Result<()> + Send>;

/// The inputs of a shard's thread.
pub(crate) struct Setup {
    /// Builds the shard and its disk, on the shard's thread.
    pub(crate) build: Box<dyn FnOnce() -> Result<Built, String> + Send>,
    /// Called before the first WAL frame is written, and so before any vote.
    pub(crate) opened: NoteOpened,
    /// Called when the WAL turns out to have lost votes.
    pub(crate) suspect: NoteSuspect,
    pub(crate) mailbox: Mailbox,
    /// How long to busy-poll before sleeping.
    pub(crate) spin: Duration,
    /// The mailboxes of all shards of the node, by shard.
    pub(crate) posts: Vec<Post>,
    /// The node's listen address, if UDP heartbeats are enabled.
    pub(crate) lane: Option<SocketAddr>,
    /// Used to check certificate revocation.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Notifies a peer's dialer of changes to its connections.
    pub(crate) peers: Box<dyn Fn(NodeId, News) + Send>,
    /// Receives node registrations.
    pub(crate) introducer: Introducer,
    /// Persists reader cursors.
    pub(crate) pins: Arc<Pins>,
    /// The job queue of the apply threads, if the node has any.
    pub(crate) jobs: Option<JobSender>,
    /// Signals that the shard's WAL is open, or why it cannot be opened.
    pub(crate) ready: mpsc::Sender<Result<(), String>>,
}

/// Runs a shard until it is stopped, pinned to `cpu` if one is given. An error is fatal.
pub(crate) fn run(io: IoDriver, cpu: Option<usize>, setup: Handover<Setup>) -> Result<(), String> {
    if let Some(Err(error)) = cpu.map(pin_thread) {
        tracing::warn!(cpu, %error, "cannot pin the shard to its CPU: it runs unpinned");
    }
    if io == IoDriver::Portable {
        return serve(setup, Reactor::install_portable, None).now_or_never().expect("the loop yields only to guests");
    }
    match Executor::new() {
        Ok(executor) => executor.run(serve(setup, Reactor::install, Some(Guests::default()))),
        Err(reason) => {
            if let Some(setup) = setup.take() {
                let _ = setup.ready.send(Err(reason));
            }
            Ok(())
        }
    }
}

async fn serve(
    setup: Handover<Setup>,
    install_reactor: fn() -> std::io::Result<Rc<Reactor>>,
    mut guests: Option<Guests>,
) -> Result<(), String> {
    let Some(setup) = setup.take() else { return Ok(()) };
    let Setup { build, opened, suspect, mailbox, spin, posts, lane, tls, peers, introducer, pins, jobs, ready } = setup;
    let (mut shard, disk, spares, store) = match build() {
        Ok(built) => built,
        Err(error) => {
            let _ = ready.send(Err(error));
            return Ok(());
        }
    };
    let reactor = match install_reactor() {
        Ok(reactor) => reactor,
        Err(error) => {
            let _ = ready.send(Err(format!("the shard's reactor cannot start: {error}")));
            return Ok(());
        }
    };
    let lane = match lane.map(LaneSocket::open).transpose() {
        Ok(lane) => lane.map(Rc::new),
        Err(reason) => {
            let _ = ready.send(Err(reason));
            return Ok(());
        }
    };
    if let Some(lane) = &lane {
        shard.lanes.open(lane.port(), Box::new(random_u128));
    }
    shard.feeding =
        if jobs.is_some() { Feeding::on_threads() } else { Feeding::on_shard(Stalls::measured_by(coarse_ns)) };
    let number = shard.shard_number();
    posts[number].shard().claim_this_thread();
    let helper = Helper::start(number, store, posts[number].clone());
    let driver = Rc::new(Driver {
        shard: RefCell::new(shard),
        disk: RefCell::new(Some(disk)),
        helper,
        jobs: RefCell::new(jobs),
        opened: Cell::new(Some(opened)),
        suspect,
        turn: Signal::default(),
        spawner: Spawner::default(),
        ticks: RefCell::new(Ticks::new()),
        proposals_wake: Cell::new(ProposalsWake::AtOnce),
        may_have_guests: Cell::new(false),
        streams: Cell::new(0),
        end: RefCell::new(None),
        links: RefCell::new(FxHashMap::default()),
        next_link: Cell::new(1),
        stop_by_ns: Cell::new(0),
        posts,
        lane: RefCell::new(lane.clone()),
        tls,
        peers,
        introducer,
        pins,
        ready: Cell::new(Some(ready)),
        passes: RefCell::new(VecDeque::new()),
    });
    driver.event(|shard| shard.start(spares));
    driver.spawner.spawn(Rc::clone(&driver).turns());
    driver.spawner.spawn(Rc::clone(&driver).reap_disk(Rc::clone(&reactor)));
    if let Some(lane) = lane {
        driver.spawner.spawn(Rc::clone(&driver).take_datagrams(lane));
    }
    let mut tasks = Tasks::new(Rc::clone(&reactor), driver.posts[number].clone(), spin);
    poll_fn(|context| {
        mailbox.set_waker(context.waker().clone());
        Poll::Ready(())
    })
    .await;
    let mail = Event::new(&reactor, mailbox.signal());
    while driver.end.borrow().is_none() {
        driver.take_mail(&mailbox);
        tasks.run(&driver.spawner);
        if let Some(guests) = &mut guests {
            guests.run(&mailbox, driver.may_have_guests.take()).await;
        }
        let until_ns = driver.tick().min(guests.as_ref().map_or(u64::MAX, Guests::due_ns));
        let time = Duration::from_nanos(until_ns.saturating_sub(now_ns()));
        if driver.end.borrow().is_none()
            && let Err(error) = tasks.wait(&mailbox, &mail, time, driver.proposals_wake.get())
        {
            driver.finish(Err(format!("the shard's reactor: {error}")));
        }
    }
    drop(mail);
    // Close the mailbox first: no other thread may wake a task once its executor is gone.
    mailbox.close();
    driver.close();
    driver.helper.stop();
    driver.jobs.take();
    drop(tasks);
    driver.spawner.clear();
    Reactor::uninstall();
    driver.shard.borrow_mut().abandon();
    let end = driver.end.borrow_mut().take();
    end.unwrap_or(Ok(()))
}

struct Driver {
    shard: RefCell<Shard>,
    /// `None` once the shard is closed, after which another node may be started on the same files.
    disk: RefCell<Option<Box<dyn Disk>>>,
    helper: Helper,
    /// `None` without apply threads, and once the shard is closed: the threads exit when their last sender is dropped.
    jobs: RefCell<Option<JobSender>>,
    opened: Cell<Option<NoteOpened>>,
    suspect: NoteSuspect,
    turn: Signal,
    spawner: Spawner,
    ticks: RefCell<Ticks>,
    /// Whether new proposals wake the shard. They need not if they would only wait in a batch.
    proposals_wake: Cell<ProposalsWake>,
    /// Embedder code has run on this thread, and may have spawned glommio tasks.
    may_have_guests: Cell<bool>,
    /// The number of embedder connections served on this thread.
    streams: Cell<usize>,
    end: RefCell<Option<Result<(), String>>>,
    links: RefCell<FxHashMap<u64, Rc<Link>>>,
    next_link: Cell<u64>,
    stop_by_ns: Cell<u64>,
    posts: Vec<Post>,
    /// The UDP heartbeat socket, until the shard is closed.
    lane: RefCell<Option<Rc<LaneSocket>>>,
    peers: Box<dyn Fn(NodeId, News) + Send>,
    tls: Option<Arc<Tls>>,
    introducer: Introducer,
    pins: Arc<Pins>,
    ready: Cell<Option<mpsc::Sender<Result<(), String>>>>,
    /// Queued migration messages, each with its destination shard.
    passes: RefCell<VecDeque<(usize, Pass)>>,
}

impl Driver {
    /// Feeds an event to the shard and requests a turn.
    fn event<R>(&self, event: impl FnOnce(&mut Shard) -> R) -> R {
        let mut shard = self.shard.borrow_mut();
        shard.now_ns = now_ns();
        let result = event(&mut shard);
        self.turn.set();
        result
    }

    fn disk(&self) -> RefMut<'_, Box<dyn Disk>> {
        RefMut::map(self.disk.borrow_mut(), |disk| disk.as_mut().expect("tasks leave a closed shard alone"))
    }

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
        self.lane.take();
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
    }
}

//! The thin driver of a shard: a thread that moves bytes between sockets, disk, mailbox and the shard.
//!
//! Socket and disk tasks only feed the shard and request a turn. The turn task, woken locally, runs after all ready tasks and
//! flushes once. No borrow of the shard is held across an await. [`tasks`] has the loop that runs them. With io_uring,
//! glommio hosts that loop; with the portable driver it has the thread to itself.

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
use crate::node::handover::Handover;
use crate::node::introductions::Introducer;
use crate::node::mailbox::{Mailbox, Post, ProposalsWake};
use crate::platform::pin_thread;
use crate::platform::uring::Executor;
use crate::random::random_u128;
use crate::shard::Shard;
use crate::shard::feeding::Feeding;
use crate::shard::feeding::stalls::Stalls;
use crate::shard::moving::Pass;

mod connections;
mod disk;
mod lane;
mod mail;
mod requests;
mod tasks;
mod ticks;
mod turn;

use connections::Link;
use lane::LaneSocket;
use tasks::{Guests, Signal, Spawner, Tasks};
use ticks::Ticks;

/// A shard, its disk, how many segments are zeroed in advance, and the store of its checkpoints.
pub(crate) type Built = (Shard, Box<dyn Disk>, usize, Store);

/// Durably records that a shard's log must not be voted with again, and why.
pub(crate) type NoteSuspect = Box<dyn Fn(&str) -> std::io::Result<()> + Send>;
/// Durably records that a shard's log was opened.
pub(crate) type NoteOpened = Box<dyn FnOnce() -> std::io::Result<()> + Send>;

/// What a shard's thread needs.
pub(crate) struct Setup {
    /// Builds the shard and its disk, on the shard's thread.
    pub(crate) build: Box<dyn FnOnce() -> Result<Built, String> + Send>,
    /// Durably records that the shard's log is open. Called before the first frame is written, and so before any vote.
    pub(crate) opened: NoteOpened,
    /// Called when the log turns out to have lost votes.
    pub(crate) suspect: NoteSuspect,
    pub(crate) mailbox: Mailbox,
    /// How long to look for work before a sleep.
    pub(crate) spin: Duration,
    /// The mailboxes of all shards of the node, by shard.
    pub(crate) posts: Vec<Post>,
    /// Where the node listens, if it takes datagrams there too.
    pub(crate) lane: Option<SocketAddr>,
    /// Says which certificates are revoked.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Called for every peer that connects, and for every one whose connection breaks.
    pub(crate) peers: Box<dyn Fn(NodeId, News) + Send>,
    /// Receives all introductions of nodes.
    pub(crate) introducer: Introducer,
    /// Receives the places of readers.
    pub(crate) pins: Arc<Pins>,
    /// Takes the jobs of state machines, if the node has apply threads.
    pub(crate) jobs: Option<JobSender>,
    /// Receives a message once the shard's log is open, or the reason why it cannot be.
    pub(crate) ready: mpsc::Sender<Result<(), String>>,
}

/// Runs a shard until it is stopped, on this core if one is given. An error says why it cannot go on.
pub(crate) fn run(io: IoDriver, cpu: Option<usize>, setup: Handover<Setup>) -> Result<(), String> {
    if let Some(Err(error)) = cpu.map(pin_thread) {
        tracing::warn!(cpu, %error, "a shard cannot be kept on its core: the system places it");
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
    // No other thread may wake a task of an executor that is gone.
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
    /// `None` once the shard is closed: the owner may then start the next node on the same files.
    disk: RefCell<Option<Box<dyn Disk>>>,
    helper: Helper,
    /// `None` without apply threads, and once the shard is closed: the threads end with their last sender.
    jobs: RefCell<Option<JobSender>>,
    opened: Cell<Option<NoteOpened>>,
    suspect: NoteSuspect,
    turn: Signal,
    spawner: Spawner,
    ticks: RefCell<Ticks>,
    /// New proposals that would only wait need not wake the shard.
    proposals_wake: Cell<ProposalsWake>,
    /// An embedder's code has run on this thread, and may have left tasks with its executor.
    may_have_guests: Cell<bool>,
    /// How many connections an embedder serves on this thread.
    streams: Cell<usize>,
    end: RefCell<Option<Result<(), String>>>,
    links: RefCell<FxHashMap<u64, Rc<Link>>>,
    next_link: Cell<u64>,
    stop_by_ns: Cell<u64>,
    posts: Vec<Post>,
    /// The socket for datagrams, until the shard is closed.
    lane: RefCell<Option<Rc<LaneSocket>>>,
    peers: Box<dyn Fn(NodeId, News) + Send>,
    tls: Option<Arc<Tls>>,
    introducer: Introducer,
    pins: Arc<Pins>,
    ready: Cell<Option<mpsc::Sender<Result<(), String>>>>,
    /// Messages to other shards about groups that are moving, each with its destination.
    passes: RefCell<VecDeque<(usize, Pass)>>,
}

impl Driver {
    /// Feeds the shard and requests a turn.
    fn event<R>(&self, event: impl FnOnce(&mut Shard) -> R) -> R {
        let mut shard = self.shard.borrow_mut();
        shard.now_ns = now_ns();
        let result = event(&mut shard);
        self.turn.set();
        result
    }

    /// The disk of a shard that is not closed.
    fn disk(&self) -> RefMut<'_, Box<dyn Disk>> {
        RefMut::map(self.disk.borrow_mut(), |disk| disk.as_mut().expect("tasks leave a closed shard alone"))
    }

    fn finish(&self, end: Result<(), String>) {
        let end = match (self.ready.take(), end) {
            // The reason goes to the caller that is starting the node.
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
        // Drop it here and not with the last task: its thread must not delete files that the next node reads.
        drop(disk);
    }
}

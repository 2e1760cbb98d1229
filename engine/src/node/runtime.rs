//! The thin driver of a shard: a thread that moves bytes between sockets, disk, mailbox and the shard.
//!
//! Socket and disk tasks only feed the shard and request a turn. The turn task, woken locally, runs after all ready tasks and
//! flushes once. No borrow of the shard is held across an await. [`tasks`] has the loop that runs them. With io_uring,
//! glommio hosts that loop; with the portable driver it has the thread to itself.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use rustc_hash::FxHashMap;
use synod_transport::Socket;
use synod_transport::frame::Decoder;
use synod_transport::net::connection::Connection;
use synod_transport::net::reactor::{Event, Reactor};
use synod_transport::tls::{Access, Proof, Tls};
use synod_wal::disk::Disk;
use synod_wal::ops::{DiskDone, DiskOp};

use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;
use crate::checkpoint::store::Store;
use crate::clock::{coarse_ns, now_ns};
use crate::config::IoDriver;
use crate::data_dir::pins::{Pins, Placing};
use crate::node::apply_threads::JobSender;
use crate::node::checkpoint_thread::Helper;
use crate::node::dialers::News;
use crate::node::handover::Handover;
use crate::node::introductions::{Introducer, Introducing};
use crate::node::mailbox::{Mail, Mailbox, Post, ProposalsWake};
use crate::node::pairs::Pair;
use crate::node::shard_stream;
use crate::node::yielding::yield_now;
use crate::platform::pin_thread;
use crate::platform::uring::Executor;
use crate::random::random_u128;
use crate::shard::clients::CLIENT_BODY_BYTES_MAX;
use crate::shard::feeding::Feeding;
use crate::shard::feeding::stalls::Stalls;
use crate::shard::links::PeerHello;
use crate::shard::moving::Pass;
use crate::shard::{Notice, Shard};

mod lane;
mod mail;
mod requests;
mod tasks;
mod ticks;

use lane::LaneSocket;
use tasks::{Guests, Spawner, Tasks};
use ticks::Ticks;

/// How much mail is handled before the turn gets its chance.
const MAIL_PER_TURN: usize = 4096;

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

/// Passes a completion of the disk to the shard; after a new segment, also the space that is left.
fn on_disk(shard: &mut Shard, done: DiskDone) -> Result<(), String> {
    if matches!(done, DiskDone::Prepared { .. })
        && let Ok(disk) = rustix::fs::statvfs(&shard.made.maker.config.dir)
    {
        shard.on_free_space(disk.f_bavail.saturating_mul(disk.f_frsize));
    }
    shard.on_disk(done).map_err(|error| error.to_string())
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

/// Whether it writes a frame that takes longer to encrypt for the peers than to hand to the disk.
fn is_long_write(op: &DiskOp) -> bool {
    matches!(op, DiskOp::Write { data, .. } if data.bytes().len() >= 64 << 10)
}

/// Wakes one task of this thread.
#[derive(Default)]
struct Signal {
    set: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Signal {
    fn set(&self) {
        if !self.set.replace(true)
            && let Some(waker) = self.waker.borrow_mut().take()
        {
            waker.wake();
        }
    }

    /// Waits until the signal is set, and clears it.
    async fn wait(&self) {
        poll_fn(|context| {
            if self.set.replace(false) {
                return Poll::Ready(());
            }
            *self.waker.borrow_mut() = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// One connection: a peer's, or a client's.
struct Link {
    connection: Rc<Connection>,
    /// The peer's node and shard; `None`: a client.
    peer: Option<(NodeId, ShardOf)>,
    /// Its certificate, if there is TLS.
    proof: Option<Proof>,
    /// The socket did not take everything, so the writer task continues.
    blocked: Cell<bool>,
    write: Signal,
    closed: Cell<bool>,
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

    /// If a log has lost votes, this is recorded before anything else can happen to it.
    fn note_suspect(&self, shard: &Shard, reason: &str) {
        if shard.own_log.suspect
            && let Err(error) = (self.suspect)(reason)
        {
            tracing::error!(%error, "cannot note that this log must not be voted with: do not start this node again");
        }
    }

    // ---- the turn ----

    async fn turns(self: Rc<Self>) {
        loop {
            self.turn.wait().await;
            if self.streams.get() > 0 && self.answer_early() {
                // Once for the tasks that have their answers, and once for those that they wake.
                yield_now().await;
                yield_now().await;
            }
            if let Err(error) = self.run_turn() {
                self.finish(Err(error));
                return;
            }
            if self.shard.borrow().wants_turn() {
                self.turn.set();
                // Let other tasks run first.
                yield_now().await;
            }
        }
    }

    /// Runs the first half of a turn ahead of it, and says whether that has answered proposals. Their tasks on this thread would
    /// otherwise wait for the second half, which may block on a write.
    fn answer_early(&self) -> bool {
        let mut shard = self.shard.borrow_mut();
        shard.now_ns = now_ns();
        // The turn finds the same failure.
        shard.complete().is_ok() && shard.has_answered()
    }

    fn run_turn(&self) -> Result<(), String> {
        let mut shard = self.shard.borrow_mut();
        let mut disk = self.disk();
        let mut done = Vec::new();
        loop {
            shard.now_ns = now_ns();
            if let Err(reason) = shard.complete() {
                self.note_suspect(&shard, &reason);
                return Err(reason);
            }
            self.send_jobs(&mut shard);
            shard.flush(now_ns());
            if shard.started
                && let Some(opened) = self.opened.take()
            {
                opened().map_err(|error| format!("cannot note that the log is open: {error}"))?;
                if let Some(ready) = self.ready.take() {
                    let _ = ready.send(Ok(()));
                }
            }
            // What goes to peers has further to go, so it leaves first: unless the disk can work while it is encrypted.
            if self.tls.is_some() && shard.disk_ops.iter().any(is_long_write) {
                shard.disk_ops.drain(..).for_each(|op| disk.submit(op));
            }
            self.send_all(&mut shard);
            shard.disk_ops.drain(..).for_each(|op| disk.submit(op));
            disk.poll(&mut done);
            if done.is_empty() {
                break;
            }
            shard.now_ns = now_ns();
            for done in done.drain(..) {
                on_disk(&mut shard, done)?;
            }
        }
        shard.checkpoints.ops.drain(..).for_each(|op| self.helper.submit(op));
        self.ticks.borrow_mut().need(shard.next_tick_ns());
        let notices = std::mem::take(&mut shard.notices);
        for (group, name, index) in shard.placing.readers.drain(..) {
            self.pins.take(Placing { group, name, index, reply: Box::new(drop) });
        }
        for (node, needed) in std::mem::take(&mut shard.placing.needed) {
            (self.peers)(node, News::Needed(shard.shard_number(), needed));
        }
        let stop_by = self.stop_by_ns.get();
        if stop_by > 0 && (shard.may_end() || shard.now_ns >= stop_by) {
            shard.resign_all();
            shard.complete()?;
            shard.flush(now_ns());
            self.send_all(&mut shard);
            self.finish(Ok(()));
        }
        drop(disk);
        drop(shard);
        for notice in notices {
            match notice {
                Notice::Close(connection) => self.close_link(connection, "this node closed the connection"),
                Notice::Forward(connection, request, decoded) => self.forward(connection, request, decoded),
                Notice::Pass(to, pass) => self.passes.borrow_mut().push_back((to, pass)),
                Notice::Heard(list) => self.introducer.take(Introducing::Heard(list)),
            }
        }
        self.send_passes();
        Ok(())
    }

    /// Before the second half of a turn, which may block on a write.
    fn send_jobs(&self, shard: &mut Shard) {
        if let Some(jobs) = &*self.jobs.borrow() {
            let number = shard.shard_number();
            // The threads outlive the shards.
            shard.feeding.take_jobs().for_each(|job| drop(jobs.send((number, job))));
        }
    }

    /// Posts the messages to other shards about moving groups, as far as their mailboxes have room: none is lost, and their
    /// order is kept.
    fn send_passes(&self) {
        let mut passes = self.passes.borrow_mut();
        while let Some((to, pass)) = passes.pop_front() {
            if let Err(refused) = self.posts[to].send(Mail::Pass(Box::new(pass)))
                && let Mail::Pass(pass) = *refused
            {
                return passes.push_front((to, *pass));
            }
        }
    }

    /// Sends what is queued, as far as the sockets accept it immediately.
    fn send_all(&self, shard: &mut Shard) {
        let links = self.links.borrow();
        self.send_datagrams(shard, &links);
        for at in 0..shard.peers.len() {
            if let Some(id) = shard.peers[at].connection
                && let Some(link) = links.get(&id)
                && !link.blocked.get()
            {
                self.send(id, link, &mut shard.peers[at].outbox);
            }
        }
        for id in std::mem::take(&mut shard.clients.ready) {
            if let Some(link) = links.get(&id)
                && !link.blocked.get()
                && let Some(outbox) = shard.clients.outbox(id)
            {
                self.send(id, link, outbox);
            }
        }
    }

    fn send(&self, id: u64, link: &Rc<Link>, outbox: &mut crate::shard::links::Outgoing) {
        match outbox.flush_with(|slices| link.connection.try_send(slices)) {
            Ok(true) if !link.connection.has_unsent() => {}
            Ok(_) => {
                link.blocked.set(true);
                link.write.set();
            }
            Err(error) => {
                tracing::debug!(connection = id, %error, "a connection broke while sending");
                link.connection.shutdown();
            }
        }
    }

    // ---- disk ----

    async fn reap_disk(self: Rc<Self>, reactor: Rc<Reactor>) {
        // A descriptor of its own, since the disk is borrowed only between waits.
        let event = match self.disk().event_fd().try_clone_to_owned() {
            Ok(event) => event,
            Err(error) => return self.finish(Err(format!("the disk's event descriptor: {error}"))),
        };
        let event = Event::new(&reactor, event.as_fd());
        let mut done = Vec::new();
        loop {
            poll_fn(|context| event.poll(context)).await;
            self.disk().poll(&mut done);
            let failed = self.event(|shard| done.drain(..).find_map(|done| on_disk(shard, done).err()));
            if let Some(error) = failed {
                return self.finish(Err(error));
            }
        }
    }

    /// Lets the shard's clock go on, and wakes its producers, if it is time. Returns when it next is.
    fn tick(&self) -> u64 {
        let now_ns = now_ns();
        if self.ticks.borrow_mut().are_due(now_ns) {
            self.event(|shard| {
                shard.producers.due = true;
                shard.tick();
            });
        }
        let (delay, awaited, is_any, due_ns) = {
            let shard = self.shard.borrow();
            (
                shard.delays_proposals(now_ns),
                shard.awaited_proposals(now_ns),
                shard.has_open_batches(),
                shard.producers.due_ns(),
            )
        };
        // A delay that ends because its time is over ends without an event.
        let wake = match delay {
            None => ProposalsWake::AtOnce,
            Some(_) => awaited.try_into().map_or(ProposalsWake::Never, ProposalsWake::After),
        };
        let has_ended = matches!(
            (self.proposals_wake.replace(wake), wake),
            (ProposalsWake::After(_), ProposalsWake::AtOnce | ProposalsWake::Never)
                | (ProposalsWake::Never, ProposalsWake::AtOnce)
        );
        if is_any && has_ended {
            self.turn.set();
        }
        if delay.is_none() && due_ns <= now_ns {
            self.event(|shard| shard.producers.due = true);
        }
        self.ticks.borrow().due_ns().min(delay.unwrap_or(due_ns))
    }

    // ---- mail ----

    fn take_mail(self: &Rc<Self>, mailbox: &Mailbox) {
        for _ in 0..MAIL_PER_TURN {
            let Some(mail) = mailbox.take() else { break };
            self.on_mail(mail);
        }
    }

    fn on_mail(self: &Rc<Self>, mail: Mail) {
        match mail {
            Mail::Peer { node, stream, peer } => {
                tracing::debug!(node, log = format!("{:032x}", peer.log), seen = peer.seen, "a peer is connected");
                self.add_link(stream, Some((node, *peer)));
            }
            Mail::Client { stream } => self.add_link(stream, None),
            Mail::Serve { stream, serve } => {
                let driver = Rc::clone(self);
                self.spawner.spawn(async move {
                    driver.streams.set(driver.streams.get() + 1);
                    shard_stream::run(stream, serve).await;
                    driver.streams.set(driver.streams.get() - 1);
                });
            }
            Mail::Revoked => {
                let links: Vec<u64> = self.links.borrow().keys().copied().collect();
                links.into_iter().for_each(|id| self.close_if_revoked(id));
            }
            Mail::Stop => {
                self.stop_by_ns.set(now_ns() + crate::shard::STOP_NS);
                self.event(Shard::stop);
            }
            Mail::Run(_) => {
                self.may_have_guests.set(true);
                self.event(|shard| mail::tell(shard, mail));
            }
            Mail::Ask(target, request) => self.on_request(target, request),
            mail => self.event(|shard| mail::tell(shard, mail)),
        }
    }

    // ---- connections ----

    fn add_link(self: &Rc<Self>, stream: Socket, peer: Option<(u64, PeerHello)>) {
        let proof = stream.proof().cloned();
        // Where plain text is let in, nobody can be told apart.
        let access = proof.as_ref().map_or(Some(Access::Admin), |proof| proof.principal.access());
        let connection = match Connection::from_socket(stream) {
            Ok(connection) => connection,
            Err(error) => {
                tracing::warn!(%error, "a new connection is lost");
                if let Some((node, hello)) = peer {
                    self.tell_dialer((node, hello.shard), |pair| News::Broken(pair, error.to_string()));
                }
                return;
            }
        };
        let id = self.next_link.replace(self.next_link.get() + 1);
        let link = Rc::new(Link {
            connection,
            peer: peer.as_ref().map(|(node, hello)| (*node, hello.shard)),
            proof,
            blocked: Cell::new(false),
            write: Signal::default(),
            closed: Cell::new(false),
        });
        let (mut old, mut refused) = (None, false);
        self.event(|shard| match peer {
            Some((node, hello)) => {
                old = shard.peers_on(node).find(|p| p.shard == Some(hello.shard)).and_then(|p| p.connection);
                shard.peer_connected(node, id, hello);
            }
            None => refused = !shard.clients.add(id, access),
        });
        if refused {
            tracing::warn!("too many client connections: one is refused");
            return link.connection.shutdown();
        }
        if let Some(old) = old.and_then(|old| self.links.borrow_mut().remove(&old)) {
            // A newer connection of the same peer replaces this one, so no one needs to dial.
            old.closed.set(true);
            old.connection.shutdown();
            old.write.set();
        }
        self.links.borrow_mut().insert(id, Rc::clone(&link));
        if let Some(peer) = link.peer {
            self.tell_dialer(peer, News::Connected);
        }
        self.spawner.spawn(Rc::clone(self).read(id, Rc::clone(&link)));
        self.spawner.spawn(Rc::clone(self).write(id, link));
        // That may have happened since its handshake.
        self.close_if_revoked(id);
    }

    fn close_if_revoked(&self, id: u64) {
        let proof = self.links.borrow().get(&id).and_then(|link| link.proof.clone());
        if self.tls.as_ref().zip(proof).is_some_and(|(tls, proof)| tls.is_revoked(&proof)) {
            self.close_link(id, "its certificate is revoked");
        }
    }

    async fn read(self: Rc<Self>, id: u64, link: Rc<Link>) {
        let mut decoder = match link.peer {
            Some(_) => Decoder::new(),
            None => Decoder::with_body_bytes_max(CLIENT_BODY_BYTES_MAX),
        };
        let why = loop {
            let space = decoder.space();
            let room = space.len();
            let has_more = match link.connection.read(space).await {
                Ok(0) => break "it closed the connection".to_owned(),
                Ok(bytes) => {
                    decoder.filled(bytes);
                    bytes == room
                }
                Err(error) => {
                    tracing::debug!(connection = id, %error, "a connection broke");
                    break format!("the connection broke: {error}");
                }
            };
            let bad = self.event(|shard| {
                loop {
                    match decoder.next() {
                        Ok(Some(frame)) if link.peer.is_some() => {
                            shard.on_peer_frame(id, frame.header.kind, frame.body);
                        }
                        Ok(Some(frame)) => shard.on_client_frame(id, frame.header.kind, frame.header.tag, frame.body),
                        Ok(None) => return None,
                        Err(error) => return Some(error),
                    }
                }
            });
            if let Some(error) = bad {
                if link.peer.is_none() {
                    tracing::warn!(connection = id, %error, "a client sent no frame: closing its connection");
                }
                break format!("it sent no frame: {error}");
            }
            if has_more {
                // A peer that always has more to say would keep all others waiting.
                yield_now().await;
            }
        };
        self.close_link(id, &why);
    }

    /// Continues where a socket did not take everything.
    async fn write(self: Rc<Self>, id: u64, link: Rc<Link>) {
        loop {
            link.write.wait().await;
            if link.closed.get() {
                return;
            }
            // One piece, awaited; then the turn goes on with vectored sends.
            let piece = self.shard.borrow_mut().outbox(id).map(|outbox| outbox.copy_pinned(64 << 10));
            if let Some(piece) = piece.filter(|piece| !piece.is_empty()) {
                match link.connection.write_some(&piece).await {
                    Ok(sent) => {
                        if let Some(outbox) = self.shard.borrow_mut().outbox(id)
                            && !link.closed.get()
                        {
                            outbox.advance(sent);
                        }
                    }
                    Err(_) => {
                        link.connection.shutdown();
                        return;
                    }
                }
            }
            if link.connection.flush().await.is_err() {
                return link.connection.shutdown();
            }
            link.blocked.set(false);
            self.event(|shard| shard.clients.ready.push(id));
        }
    }

    /// `why` is a text for people, used when the shard has no better reason.
    fn close_link(&self, id: u64, why: &str) {
        let Some(link) = self.links.borrow_mut().remove(&id) else { return };
        link.closed.set(true);
        link.connection.shutdown();
        link.write.set();
        let fault = self.event(|shard| {
            let fault = shard.peers.iter_mut().find(|peer| peer.connection == Some(id)).and_then(|of| of.fault.take());
            shard.disconnected(id);
            fault
        });
        if let Some(peer) = link.peer {
            self.tell_dialer(peer, |pair| News::Broken(pair, fault.unwrap_or(why).to_owned()));
        }
    }

    fn tell_dialer(&self, (node, peer): (NodeId, ShardOf), news: impl FnOnce(Pair) -> News) {
        let own = self.shard.borrow().shard_number();
        (self.peers)(node, news(Pair { own, peer }));
    }

    fn close(&self) {
        self.lane.take();
        for (_, link) in self.links.borrow_mut().drain() {
            link.closed.set(true);
            link.connection.shutdown();
        }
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

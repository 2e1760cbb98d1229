//! Messages to a shard from other threads: a bounded lock-free channel, and a signal for a sleeping shard.
//!
//! A user thread never touches a shard's data; it posts mail. A full mailbox refuses mail: nothing blocks or spins.
//!
//! Invariant: a thread that posts while the shard sleeps, or is about to, raises the signal; no other post costs a system call.
//! The executor's wakers are not used, except for a shard that seems stuck: see [`Post::rescue`].

use std::cell::Cell;
use std::net::TcpStream;
use std::num::NonZeroU32;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use synod_transport::Socket;
use synod_wal::disk::Signal;

use crate::api::batch::Entries;
use crate::api::limits::{MAIL_BYTES_UNCOUNTED, MAILBOX_BYTES_MAX, MAILBOX_MAX};
use crate::api::oneshot::Completer;
use crate::api::outcome::{GroupId, Outcome, Overload, Rejection};
use crate::api::shard_map::Target;
use crate::checkpoint::StoreDone;
use crate::client::message::Response;
use crate::config::introductions::Introduction;
use crate::data_dir::peers::Genesis;
use crate::node::shard_stream::Serve;
use crate::shard::feeding::job::ApplyDone;
use crate::shard::group::Reply;
use crate::shard::links::PeerHello;
use crate::shard::moving::Pass;
use crate::shard::producers::LocalShard;
use crate::shard::request::ShardRequest;

/// What can be posted to a shard.
pub(crate) enum Mail {
    /// A request to the shard.
    Ask(Target, ShardRequest),
    /// These introductions are durable: they are everything the node knows.
    Introduced(Vec<Introduction>),
    /// The store of the shard's checkpoints has answered.
    Store(Box<StoreDone>),
    /// An apply thread has finished a job.
    Applied(Box<ApplyDone>),
    /// A thread that works for the shard has panicked: the shard must stop for this reason.
    Failed(String),
    /// Run on the shard's thread.
    Run(Box<dyn FnOnce(&mut LocalShard<'_>) + Send>),
    /// A handshake has ended: a peer's connection.
    Peer { node: u64, stream: Socket, peer: Box<PeerHello> },
    /// A handshake has ended: a client's connection.
    Client { stream: Socket },
    /// A connection that the embedder serves on the shard's thread.
    Serve { stream: TcpStream, serve: Serve },
    /// A response for a client of this shard, to a request that went by mail.
    Reply { connection: u64, request: u64, response: Response },
    /// The last of the shard's founders has been met.
    Genesis(usize, Genesis),
    /// Another shard of the node sends something about a group that is moving.
    Pass(Box<Pass>),
    /// Certificates may have been revoked: their connections are to be closed.
    Revoked,
    /// Let the producers propose.
    Wake,
    /// Refuse proposals, answer whatever is waiting, then stop.
    Stop,
}

/// The element of the channel.
enum Posted {
    Mail(Mail),
    /// It becomes mail on the shard's thread, so no buffer is allocated on one core and freed on another.
    Inline(InlineProposal),
}

// Each proposal moves this many bytes between two cores, so whatever is larger than a proposal is boxed.
const _: () = assert!(size_of::<Posted>() <= 192);

/// The largest entry that fits into an element of the channel.
const INLINE_BYTES_MAX: usize = 152;

/// The proposal of one short entry, outside any session.
pub(crate) struct InlineProposal {
    group: GroupId,
    submitted_ns: u64,
    reply: Completer<Outcome>,
    len: u8,
    bytes: [u8; INLINE_BYTES_MAX],
}

impl InlineProposal {
    pub(crate) fn fits(entry: &[u8]) -> bool {
        entry.len() <= INLINE_BYTES_MAX
    }

    /// # Panics
    /// Unless the entry [fits](Self::fits).
    pub(crate) fn new(group: GroupId, entry: &[u8], submitted_ns: u64, reply: Completer<Outcome>) -> Self {
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..entry.len()].copy_from_slice(entry);
        Self { group, submitted_ns, reply, len: entry.len() as u8, bytes }
    }
}

impl Posted {
    fn into_mail(self) -> Mail {
        match self {
            Self::Mail(mail) => mail,
            Self::Inline(InlineProposal { group, submitted_ns, reply, len, bytes }) => {
                let entries = Entries::one(&bytes[..usize::from(len)]).expect("the entry is short");
                let (session, handle, permit, reply) = (None, None, None, Reply::Awaited(reply));
                let request = ShardRequest::Propose { entries, session, handle, submitted_ns, permit, reply };
                Mail::Ask(Target::Group(group), request)
            }
        }
    }
}

impl Mail {
    /// How much it counts towards the bytes that may wait in a mailbox.
    fn weight(&self) -> usize {
        if let Self::Ask(_, request) = self { request.weight() } else { 0 }
    }

    /// The lightest sleep that it ends.
    fn wakes_from(&self) -> u8 {
        match self {
            Self::Ask(_, ShardRequest::Propose { .. }) | Self::Wake => ASLEEP,
            // It may be for another node's round.
            Self::Ask(_, ShardRequest::Submit(_)) => DELAYS,
            _ => COUNTS,
        }
    }
}

/// When proposals end a shard's sleep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProposalsWake {
    AtOnce,
    /// When so many have come.
    After(NonZeroU32),
    /// They would only wait for a round.
    Never,
}

/// What both ends of a mailbox share.
struct Shared {
    /// Read by the shard; once it has ended, by whoever finds mail left.
    mail: Receiver<Posted>,
    signal: Signal,
    /// What the signal must be raised for.
    sleep: AtomicU8,
    /// While the shard [counts](COUNTS): the proposals that have yet to come.
    awaited: AtomicU32,
    /// Wakes the shard's task in the executor, without the signal.
    waker: Mutex<Option<Waker>>,
    closed: AtomicBool,
    /// Bytes of proposals that wait in the mailbox.
    bytes: AtomicUsize,
    /// How often the thread was lent to the executor's other tasks and taken back; odd: they have it.
    lent: AtomicU64,
}

/// The shard looks for mail by itself.
const AWAKE: u8 = 0;
/// It sleeps, or is about to, until a number of proposals and submissions has come.
const COUNTS: u8 = 1;
/// It sleeps, or is about to, and has better things to wait for than proposals.
const DELAYS: u8 = 2;
/// It sleeps, or is about to.
const ASLEEP: u8 = 3;

impl Shared {
    fn take(&self) -> Option<Mail> {
        let mail = self.mail.try_recv().ok()?.into_mail();
        match mail.weight() {
            0 => {}
            weight => drop(self.bytes.fetch_sub(weight, Ordering::Relaxed)),
        }
        Some(mail)
    }

    /// The shard has ended. Proposals that it has not taken are refused; the senders of other mail learn that it is lost.
    fn refuse_all(&self) {
        while let Some(mail) = self.take() {
            match mail {
                Mail::Ask(_, ShardRequest::Propose { reply, .. } | ShardRequest::Session { reply, .. }) => {
                    reply.refuse(Rejection::Stopping);
                }
                Mail::Ask(_, ShardRequest::Submit(mut submission)) => submission.fail(Rejection::Stopping.into()),
                _ => {}
            }
        }
    }

    /// Something was posted that wakes a shard from this sleep, and from any deeper one.
    fn wake(&self, from: u8) {
        // Pairs with the fence in `Mailbox::may_sleep`: at least one of the two sees what the other has written.
        fence(Ordering::SeqCst);
        let sleep = self.sleep.load(Ordering::Acquire);
        let is_due = from <= sleep || sleep == COUNTS && self.awaited.fetch_sub(1, Ordering::Relaxed) == 1;
        if is_due && self.sleep.swap(AWAKE, Ordering::SeqCst) != AWAKE {
            self.signal.raise();
        }
    }
}

/// Tells a shard from all others in the process, also from those of other nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardId(usize);

thread_local! {
    /// The shard that this thread runs.
    static RUNS: Cell<Option<ShardId>> = const { Cell::new(None) };
}

impl ShardId {
    pub(crate) fn claim_this_thread(self) {
        RUNS.set(Some(self));
    }

    /// # Panics
    /// On the shard's own thread.
    pub(crate) fn forbid_waiting(self) {
        assert!(
            RUNS.get() != Some(self),
            "a blocking call on a shard's thread waits for that same shard: await it, or call it from another thread"
        );
    }
}

/// The sending end.
#[derive(Clone)]
pub(crate) struct Post {
    mail: Sender<Posted>,
    shared: Arc<Shared>,
}

impl Post {
    pub(crate) fn shard(&self) -> ShardId {
        ShardId(Arc::as_ptr(&self.shared).addr())
    }

    /// Posts mail; if the mailbox is full or gone, the mail is returned.
    pub(crate) fn send(&self, mail: Mail) -> Result<(), Box<Mail>> {
        let (weight, wakes_from) = (mail.weight(), mail.wakes_from());
        let has_room =
            weight == 0 || self.shared.bytes.fetch_add(weight, Ordering::Relaxed) + weight <= MAILBOX_BYTES_MAX;
        let sent = if has_room { self.push(Posted::Mail(mail), wakes_from) } else { Err(Box::new(mail)) };
        if sent.is_err() {
            self.shared.bytes.fetch_sub(weight, Ordering::Relaxed);
        }
        sent
    }

    /// Like [`Post::deliver`], for a short entry.
    pub(crate) fn propose(&self, proposal: InlineProposal) -> Result<(), Rejection> {
        const { assert!(INLINE_BYTES_MAX <= MAIL_BYTES_UNCOUNTED, "its mail must have no weight") };
        self.push(Posted::Inline(proposal), ASLEEP).map_err(|_| self.refusal())
    }

    fn push(&self, posted: Posted, wakes_from: u8) -> Result<(), Box<Mail>> {
        if self.is_closed() {
            return Err(Box::new(posted.into_mail()));
        }
        let sent = self.mail.try_send(posted).map_err(|refused| Box::new(refused.into_inner().into_mail()));
        self.shared.wake(wakes_from);
        if self.is_closed() {
            // The shard may have looked for the last time before this mail came.
            self.shared.refuse_all();
        }
        sent
    }

    /// Like [`Post::send`], for callers that do not need the mail back.
    ///
    /// # Errors
    /// Those of [`Post::refusal`].
    pub(crate) fn deliver(&self, mail: Mail) -> Result<(), Rejection> {
        self.send(mail).map_err(|_| self.refusal())
    }

    /// Why mail was returned: the shard has ended, or its mailbox is full.
    pub(crate) fn refusal(&self) -> Rejection {
        if self.is_closed() { Rejection::Stopping } else { Overload::Shard.rejection() }
    }

    /// Wakes the shard's thread if it sleeps: one of its tasks is ready.
    pub(crate) fn rouse(&self) {
        self.shared.wake(COUNTS);
    }

    /// Wakes the shard's task if other tasks of its thread had their turn at the last call already. Returns the turn's number,
    /// for the next call.
    ///
    /// An executor can go to sleep although tasks are ready (glommio 0.9: `run_task_queues` reports "preempted before I ran
    /// anything" as "nothing to run"), and no signal reaches it if the shard's task is one of them. So that task is woken
    /// through its waker. Nothing else may use it: waking while the executor goes to sleep is what causes the problem.
    pub(crate) fn rescue(&self, last: u64) -> u64 {
        let shared = &self.shared;
        let lent = shared.lent.load(Ordering::SeqCst);
        if lent == last
            && lent % 2 == 1
            && let Some(waker) = &*shared.waker.lock().expect("no holder panics")
        {
            waker.wake_by_ref();
        }
        lent
    }

    /// Whether the shard has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::SeqCst)
    }

    /// Posts mail, waiting for room: for the few messages that must arrive. Gives up if the shard is gone.
    pub(crate) fn send_wait(&self, mut mail: Mail) {
        while let Err(refused) = self.send(mail) {
            if self.is_closed() {
                return;
            }
            mail = *refused;
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The receiving end, on the shard's thread.
pub(crate) struct Mailbox {
    shared: Arc<Shared>,
}

impl Mailbox {
    /// Takes one message, if there is any.
    pub(crate) fn take(&self) -> Option<Mail> {
        self.shared.take()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shared.mail.is_empty()
    }

    /// Takes no more mail, and refuses or drops all waiting requests.
    pub(crate) fn close(&self) {
        self.shared.closed.store(true, Ordering::SeqCst);
        // A waker of this executor's task must be dropped on the executor's thread.
        drop(self.shared.waker.lock().expect("no holder panics").take());
        // Pairs with the fence in `Shared::wake`.
        fence(Ordering::SeqCst);
        self.shared.refuse_all();
    }

    /// Whether there is no mail; if so, [`Mailbox::signal`] will be raised when some comes. Only one task of the shard may call
    /// this.
    pub(crate) fn may_sleep(&self, proposals: ProposalsWake) -> bool {
        let (sleep, awaited) = match proposals {
            ProposalsWake::AtOnce => (ASLEEP, 0),
            ProposalsWake::After(count) => (COUNTS, count.get()),
            ProposalsWake::Never => (DELAYS, 0),
        };
        self.shared.awaited.store(awaited, Ordering::Relaxed);
        self.shared.sleep.store(sleep, Ordering::SeqCst);
        // Mail may have come before senders could see that no one is looking.
        fence(Ordering::SeqCst);
        let empty = self.shared.mail.is_empty();
        if !empty {
            self.shared.sleep.store(AWAKE, Ordering::Relaxed);
        }
        empty
    }

    /// The shard looks for mail by itself until it next asks whether it may sleep.
    pub(crate) fn stay_awake(&self) {
        self.shared.sleep.store(AWAKE, Ordering::Relaxed);
    }

    /// Notes that other tasks of the executor get the thread, or that they gave it back.
    pub(crate) fn lend(&self, is_lent: bool) {
        debug_assert_eq!(self.shared.lent.load(Ordering::Relaxed) % 2, u64::from(!is_lent));
        self.shared.lent.fetch_add(1, Ordering::SeqCst);
    }

    /// Becomes readable (8 bytes) when mail arrives for a sleeping shard, and sometimes without any mail.
    pub(crate) fn signal(&self) -> BorrowedFd<'_> {
        self.shared.signal.as_fd()
    }

    /// Provides the waker of the shard's task in the executor, for a shard that seems stuck.
    pub(crate) fn set_waker(&self, waker: Waker) {
        *self.shared.waker.lock().expect("no holder panics") = Some(waker);
    }
}

impl Drop for Mailbox {
    /// A shard that never got to run takes no mail either.
    fn drop(&mut self) {
        self.close();
    }
}

/// A mailbox and its sending end.
///
/// # Errors
/// If the process has too many open files.
pub(crate) fn mailbox() -> std::io::Result<(Post, Mailbox)> {
    let (sender, receiver) = bounded(MAILBOX_MAX);
    let shared = Arc::new(Shared {
        mail: receiver,
        signal: Signal::new()?,
        sleep: AtomicU8::new(AWAKE),
        awaited: AtomicU32::default(),
        waker: Mutex::default(),
        closed: AtomicBool::default(),
        bytes: AtomicUsize::default(),
        lent: AtomicU64::default(),
    });
    Ok((Post { mail: sender, shared: Arc::clone(&shared) }, Mailbox { shared }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Handle;
    use crate::api::limits::BATCH_BYTES_MAX;
    use crate::api::membership::MembershipChange;
    use crate::api::outcome::{Committed, ProposeError};
    use crate::api::reads::ReadError;
    use crate::api::shard_map::{Placement, ShardMap};
    use crate::data_dir::pins::Pins;
    use crate::state::large::LargeBudget;

    fn handle(post: Post) -> Handle {
        let placement = Placement::new(ShardMap { groups: 1, first_shards: 1, shards: 1 }, []);
        let pins = Arc::new(Pins::open(std::path::Path::new("")));
        Handle::new(vec![post], 1, Arc::new(placement), LargeBudget::default(), pins)
    }

    /// A post to a full mailbox is refused at once, and every accepted one gets an answer, even if the shard ends without
    /// giving one.
    #[test]
    fn mailbox_overflow_drops_completion() {
        let (post, mailbox) = mailbox().unwrap();
        let handle = handle(post);
        let mut waiting: Vec<_> = (0..MAILBOX_MAX).map(|_| handle.propose(1, b"entry")).collect();
        for _ in 0..10 {
            assert_eq!(handle.propose(1, b"entry").wait(), Err(Overload::Shard.rejection().into()));
            assert_eq!(handle.read(1, 1, Duration::ZERO).wait().err(), Some(ReadError::Overloaded));
        }
        // After a timeout the caller can wait again.
        let waits = waiting.pop().expect("it was let in").wait_timeout(Duration::from_millis(1));
        waiting.push(waits.map(|told| panic!("nobody has answered: {told:?}")).unwrap_err());
        // The shard takes half of them, answers every other one, and drops the rest.
        let committed = Committed { slot: 2, first_index: 1, count: 1 };
        let rest = waiting.split_off(MAILBOX_MAX / 2);
        for at in 0..waiting.len() {
            let Some(Mail::Ask(_, ShardRequest::Propose { reply, .. })) = mailbox.take() else {
                panic!("it was posted")
            };
            if at % 2 == 0 {
                let Reply::Awaited(caller) = reply else { panic!("it waits for the outcome") };
                caller.complete(Ok(committed));
            }
        }
        let told: Vec<Outcome> = waiting.into_iter().map(|pending| pending.wait()).collect();
        for (at, told) in told.into_iter().enumerate() {
            assert_eq!(told, if at % 2 == 0 { Ok(committed) } else { Err(ProposeError::Unknown) });
        }
        // There is room again; then the shard is gone.
        let last = handle.propose(1, b"entry");
        drop(mailbox);
        for pending in rest.into_iter().chain([last]) {
            assert_eq!(pending.wait(), Err(Rejection::Stopping.into()));
        }
        // When told that a node is overloaded, callers try again: that would be pointless with one that has ended.
        assert_eq!(handle.propose(1, b"entry").wait(), Err(Rejection::Stopping.into()));
        assert_eq!(handle.proposer(1).err(), Some(Rejection::Stopping));
        assert_eq!(handle.read(1, 1, Duration::ZERO).wait().err(), Some(ReadError::Stopping));
        assert_eq!(handle.open_session(1).wait().err(), Some(Rejection::Stopping.into()));
    }

    #[test]
    fn the_longest_time_is_for_ever() {
        let (post, mailbox) = mailbox().unwrap();
        let handle = handle(post);
        let _read = handle.read(1, 1, Duration::MAX);
        assert!(matches!(mailbox.take(), Some(Mail::Ask(_, ShardRequest::Read { wait_ns: u64::MAX, .. }))));
        let _change = handle.change_membership(1, 0, MembershipChange::Add(2), Duration::MAX);
        assert!(matches!(mailbox.take(), Some(Mail::Ask(_, ShardRequest::ChangeMembership { wait_ns: u64::MAX, .. }))));
        drop(mailbox);
        assert_eq!(handle.subscribe(1, 1).next(Duration::MAX).err(), Some(ReadError::Stopping));
    }

    #[test]
    fn the_bytes_of_what_waits_are_bounded() {
        let (post, mailbox) = mailbox().unwrap();
        let handle = handle(post);
        let half = vec![0; BATCH_BYTES_MAX];
        let fits = MAILBOX_BYTES_MAX / half.len();
        let mut waiting: Vec<_> = (0..fits).map(|_| handle.propose(1, &half)).collect();
        assert_eq!(handle.propose(1, &half).wait(), Err(Overload::Shard.rejection().into()));
        // A refused proposal takes no room, and small ones still get in.
        waiting.push(handle.propose(1, b"small"));
        assert!(mailbox.take().is_some());
        waiting.push(handle.propose(1, &half));
        assert_eq!(handle.propose(1, &half).wait(), Err(Overload::Shard.rejection().into()));
        while mailbox.take().is_some() {}
        assert_eq!(mailbox.shared.bytes.load(Ordering::SeqCst), 0);
        assert!(waiting.into_iter().all(|pending| pending.wait() == Err(ProposeError::Unknown)));
    }

    #[test]
    fn only_a_shard_that_sleeps_is_signalled() {
        let (post, mailbox) = mailbox().unwrap();
        let raised = || {
            let mut fds = [rustix::event::PollFd::new(&mailbox.shared.signal, rustix::event::PollFlags::IN)];
            rustix::event::poll(&mut fds, Some(&rustix::event::Timespec::default())).unwrap() == 1
        };
        post.send(Mail::Wake).ok().unwrap();
        assert!(!raised() && !mailbox.may_sleep(ProposalsWake::AtOnce), "it looks for mail by itself");
        post.send(Mail::Wake).ok().unwrap();
        assert!(!raised(), "it was told that there is some");
        while mailbox.take().is_some() {}
        assert!(mailbox.may_sleep(ProposalsWake::Never));
        post.send(Mail::Wake).ok().unwrap();
        assert!(!raised(), "proposals would only wait");
        post.send(Mail::Stop).ok().unwrap();
        assert!(raised());
        while mailbox.take().is_some() {}
        rustix::io::read(&mailbox.shared.signal, &mut [0; 8]).unwrap();
        assert!(mailbox.may_sleep(ProposalsWake::AtOnce));
        post.send(Mail::Wake).ok().unwrap();
        assert!(raised());
        while mailbox.take().is_some() {}
        rustix::io::read(&mailbox.shared.signal, &mut [0; 8]).unwrap();
        assert!(mailbox.may_sleep(ProposalsWake::After(3.try_into().unwrap())));
        let handle = handle(post);
        assert_eq!([(); 3].map(|()| (handle.propose(1, b"entry"), raised()).1), [false, false, true]);
    }

    #[test]
    fn a_shard_that_does_not_get_its_thread_back_is_woken() {
        #[derive(Default)]
        struct Count(AtomicUsize);
        impl std::task::Wake for Count {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let (post, mailbox) = mailbox().unwrap();
        let woken = Arc::new(Count::default());
        mailbox.set_waker(Arc::clone(&woken).into());
        let woken = || woken.0.load(Ordering::Relaxed);
        let turn = (0..3).fold(0, |turn, _| post.rescue(turn));
        assert_eq!(woken(), 0, "it has its thread");
        mailbox.lend(true);
        let turn = post.rescue(turn);
        assert_eq!(woken(), 0, "the others have only begun");
        let turn = post.rescue(turn);
        assert_eq!(woken(), 1);
        mailbox.lend(false);
        mailbox.lend(true);
        post.rescue(turn);
        assert_eq!(woken(), 1, "it had its thread in between");
    }
}

//! A shard's mailbox: a bounded lock-free channel from other threads, and a signal that wakes the sleeping shard.
//!
//! Other threads never touch a shard's data; they post messages. A full mailbox rejects them, so no sender waits
//! for the shard. Calls with one short entry share a message: see [`call_batches`].
//!
//! Invariant: a sender raises the signal if the shard is asleep or about to be; no other send costs a system call. The
//! executor's wakers are used only for a shard that seems stuck: see [`MailSender::rescue`].

mod call_batches;

use std::cell::{Cell, RefCell};
use std::net::TcpStream;

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use synod_transport::Socket;
use synod_wal::disk::Signal;

use crate::api::limits::{MAIL_BYTES_UNCOUNTED, MAILBOX_BYTES_MAX, MAILBOX_MAX};
use crate::api::outcome::{Overload, Rejection};
use crate::api::responses::Response as CallResponse;
use crate::api::shard_map::Target;
use crate::checkpoint::StoreDone;
use crate::config::introductions::Introductions;
use crate::data_dir::peers::Genesis;
use crate::node::shard_stream::Serve;
use crate::protocol::message::Response;
use crate::shard::catalog::migration::MigrationMessage;
use crate::shard::clients::sending::SendCharge;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::driver::{JobDone, ProposalsWake};
use crate::shard::writes::batches::WriteRequest;
use call_batches::{CallBatch, CallBatches};
pub(crate) use call_batches::{CallKind, ShortCall};

use crate::shard::peers::peer::PeerHello;
use crate::shard::request::ShardRequest;
use crate::shard::requests::producers::LocalShard;

/// A message to a shard.
pub(crate) enum Mail {
    Request(Target, ShardRequest),
    /// The complete list of nodes registered at run time, as persisted by this node.
    Registrations(Introductions),
    /// A checkpoint store operation has completed.
    Store(Box<StoreDone>),
    /// An apply thread has finished a job.
    JobDone(Box<JobDone>),
    /// A helper thread has panicked: the shard must stop with this reason.
    Failed(String),
    /// The last update of the shard's superblock has completed.
    SuperblockWritten,
    /// The WAL segment with this generation has no file.
    SegmentMissing(u64),
    /// The first segment after the newest that has no file.
    SparesEnd(u64),
    /// Another file has the name of the WAL segment with this generation.
    SegmentReplaced(u64),
    /// The free bytes on the WAL's disk.
    FreeSpace(u64),
    /// A closure to run on the shard's thread.
    Run(Box<dyn FnOnce(&mut LocalShard<'_>) + Send>),
    /// A peer's connection, after the handshake.
    Peer {
        node: u64,
        stream: Socket,
        peer: Box<PeerHello>,
    },
    /// A client's connection, after the handshake.
    Client {
        stream: Socket,
        access: Option<synod_transport::tls::Access>,
    },
    /// A connection that the embedder serves on the shard's thread.
    Serve {
        stream: TcpStream,
        serve: Serve,
    },
    /// A task for the shard's thread.
    Spawn(futures_util::future::BoxFuture<'static, ()>),
    /// The response to a request that this shard forwarded for one of its clients.
    Reply {
        address: RequestAddress,
        response: Response,
    },
    /// A long [`Mail::Reply`], which counts against the budget for responses until it is delivered.
    Charged {
        reply: Box<Self>,
        _charge: SendCharge,
    },
    /// All of the shard's initial members have been contacted.
    Genesis(usize, Genesis),
    /// A message about a group's migration, from another shard of this node.
    Migration(Box<MigrationMessage>),
    /// Certificates may have been revoked: close their connections.
    Revoked,
    /// Let the producers propose.
    Wake,
    /// Reject new proposals, complete the pending requests, then stop.
    Stop,
}

/// The element type of the mailbox's channel.
enum Posted {
    Mail(Mail),
    /// The token of the oldest batch of calls.
    Calls,
}

// Each proposal moves this many bytes between cores, so larger messages are boxed.
const _: () = assert!(size_of::<Posted>() <= 192);

impl Mail {
    /// The bytes that this message counts against the mailbox's limit.
    fn weight(&self) -> usize {
        if let Self::Request(_, request) = self { request.weight() } else { 0 }
    }

    /// The lowest sleep state from which this message wakes the shard.
    fn wakes_from(&self) -> u8 {
        match self {
            Self::Request(_, ShardRequest::Write(WriteRequest::Propose { .. })) | Self::Wake => ASLEEP,
            // A submission may have to be forwarded at once, for another node's replication round.
            Self::Request(_, ShardRequest::Submit(_)) => ASLEEP_BATCHING,
            _ => ASLEEP_COUNTING,
        }
    }
}

/// The state shared by both ends of a mailbox.
struct Shared {
    /// Drained by the shard or, after it has stopped, by any sender.
    mail: Receiver<Posted>,
    calls: CallBatches,
    signal: Signal,
    /// The shard's sleep state, which decides which messages wake it.
    sleep: AtomicU8,
    /// In the state [`ASLEEP_COUNTING`]: how many more proposals wake the shard.
    awaited: AtomicU32,
    /// Wakes the shard's task through the executor, bypassing the mailbox's wake-up signal.
    waker: Mutex<Option<Waker>>,
    closed: AtomicBool,
    /// Bytes of proposals that wait in the mailbox.
    bytes: AtomicUsize,
    /// Incremented when the shard yields to the executor's other tasks, and when it resumes. Odd while they run.
    lent: AtomicU64,
}

/// The shard is polling its mailbox.
const AWAKE: u8 = 0;
/// The shard is asleep, or about to be, until a given number of proposals and submissions has arrived.
const ASLEEP_COUNTING: u8 = 1;
/// The shard is asleep, or about to be, and proposals do not wake it.
const ASLEEP_BATCHING: u8 = 2;
/// The shard is asleep, or about to be, and any message wakes it.
const ASLEEP: u8 = 3;

impl Shared {
    /// Passes on the next message, or the requests of the next batch of calls. Returns how many were posted.
    fn take(
        &self,
        spare: &mut Option<CallBatch>,
        mut take: impl FnMut(Mail),
        take_calls: impl FnOnce(&mut CallBatch),
    ) -> Option<usize> {
        let Posted::Mail(mail) = self.mail.try_recv().ok()? else { return Some(self.calls.take(spare, take_calls)) };
        let weight = mail.weight();
        if weight > 0 {
            self.bytes.fetch_sub(weight, Ordering::Relaxed);
        }
        take(mail);
        Some(1)
    }

    /// Drains a stopped shard's mailbox. Proposals are rejected; other messages are dropped, which their senders
    /// notice.
    fn refuse_all(&self) {
        let refuse = |mail| match mail {
            Mail::Request(
                _,
                ShardRequest::Write(WriteRequest::Propose { reply, .. } | WriteRequest::Session { reply, .. }),
            ) => {
                reply.reject(Rejection::Stopping);
            }
            Mail::Request(_, ShardRequest::Submit(mut submission)) => submission.fail(Rejection::Stopping.into()),
            _ => {}
        };
        let refuse_calls =
            |calls: &mut CallBatch| calls.drain(|group, request| refuse(Mail::Request(Target::Group(group), request)));
        while self.take(&mut None, refuse, refuse_calls).is_some() {}
    }

    /// Wakes the shard if its sleep state is `from` or higher, or if this is the last proposal that it awaits.
    fn wake(&self, from: u8) {
        // Pairs with the fence in `Mailbox::may_sleep`: at least one of the two sees what the other has written.
        fence(Ordering::SeqCst);
        let sleep = self.sleep.load(Ordering::Acquire);
        let mut is_due = from <= sleep;
        if !is_due && sleep == ASLEEP_COUNTING {
            is_due = self.awaited.fetch_sub(1, Ordering::Relaxed) == 1;
        }
        // Of several senders, only the one whose swap ends the sleep raises the signal.
        if is_due && self.sleep.swap(AWAKE, Ordering::SeqCst) != AWAKE {
            self.signal.raise();
        }
    }
}

/// Identifies a shard among all shards of all nodes in the process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardId(usize);

thread_local! {
    /// The shard that this thread runs.
    static CURRENT_SHARD: Cell<Option<ShardId>> = const { Cell::new(None) };
}

impl ShardId {
    pub(crate) fn is_own_thread(self) -> bool {
        CURRENT_SHARD.get() == Some(self)
    }

    pub(crate) fn claim_this_thread(self) {
        CURRENT_SHARD.set(Some(self));
    }

    /// # Panics
    /// On the shard's own thread.
    pub(crate) fn assert_not_own_thread(self) {
        assert!(
            !self.is_own_thread(),
            "a blocking call on a shard's thread waits for that same shard: await it, or call it from another thread"
        );
    }
}

/// The sending end of a mailbox.
#[derive(Clone)]
pub(crate) struct MailSender {
    mail: Sender<Posted>,
    shared: Arc<Shared>,
}

impl MailSender {
    pub(crate) fn shard(&self) -> ShardId {
        ShardId(Arc::as_ptr(&self.shared).addr())
    }

    /// Posts a message, or returns it if the mailbox is full or closed.
    pub(crate) fn send(&self, mail: Mail) -> Result<(), Box<Mail>> {
        let weight = mail.weight();
        let wakes_from = mail.wakes_from();
        // The bytes are reserved before the check, so concurrent senders cannot exceed the limit together.
        let has_room =
            weight == 0 || self.shared.bytes.fetch_add(weight, Ordering::Relaxed) + weight <= MAILBOX_BYTES_MAX;
        let sent = if has_room { self.push(mail, wakes_from) } else { Err(Box::new(mail)) };
        if sent.is_err() {
            self.shared.bytes.fetch_sub(weight, Ordering::Relaxed);
        }
        sent
    }

    /// Proposes or submits an entry of at most [`MAIL_BYTES_UNCOUNTED`].
    ///
    /// # Errors
    /// Those of [`MailSender::refusal`].
    pub(crate) fn call<T: CallKind>(&self, call: ShortCall<'_>) -> Result<CallResponse<T>, Rejection> {
        debug_assert!(call.entry.len() <= MAIL_BYTES_UNCOUNTED);
        let response = self.shared.calls.add(call, || self.mail.try_send(Posted::Calls).is_ok());
        self.notify(if T::IS_SUBMIT { ASLEEP_BATCHING } else { ASLEEP });
        response.ok_or_else(|| self.refusal())
    }

    fn push(&self, mail: Mail, wakes_from: u8) -> Result<(), Box<Mail>> {
        if self.is_closed() {
            return Err(Box::new(mail));
        }
        let sent = self.mail.try_send(Posted::Mail(mail)).map_err(|refused| match refused.into_inner() {
            Posted::Mail(mail) => Box::new(mail),
            Posted::Calls => unreachable!("the channel returns the message that it refuses"),
        });
        // A later call must not join a batch that is ahead of this message in the channel.
        self.shared.calls.close();
        self.notify(wakes_from);
        sent
    }

    fn notify(&self, wakes_from: u8) {
        self.shared.wake(wakes_from);
        if self.is_closed() {
            // The shard may have drained the mailbox for the last time before this message arrived.
            self.shared.refuse_all();
        }
    }

    /// Like [`MailSender::send`], for callers that do not need the message back.
    ///
    /// # Errors
    /// Those of [`MailSender::refusal`].
    pub(crate) fn deliver(&self, mail: Mail) -> Result<(), Rejection> {
        self.send(mail).map_err(|_| self.refusal())
    }

    /// Why a message could not be posted: the shard has stopped, or its mailbox is full.
    pub(crate) fn refusal(&self) -> Rejection {
        if self.is_closed() { Rejection::Stopping } else { Overload::Shard.rejection() }
    }

    /// Wakes the shard's thread, if it sleeps, because one of its tasks is ready.
    pub(crate) fn wake_thread(&self) {
        self.shared.wake(ASLEEP_COUNTING);
    }

    /// Watchdog: wakes the shard's task if it has not resumed from a yield to the executor since the previous call.
    /// Returns the value to pass to the next call.
    ///
    /// glommio 0.9 can sleep although tasks are ready (`run_task_queues` reports "preempted before I ran anything" as
    /// "nothing to run"), and the signal cannot reach the shard's task then. So this uses the task's waker. Nothing
    /// else may use that waker: waking the executor while it goes to sleep is what triggers the bug.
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

    /// Whether the shard has stopped.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::SeqCst)
    }

    /// Posts a message that must arrive, blocking until there is room. Gives up if the shard has stopped.
    pub(crate) fn send_wait(&self, mail: Mail) {
        self.send_until(mail, None);
    }

    /// Like [`MailSender::send_wait`], but also gives up at a deadline.
    pub(crate) fn send_until(&self, mut mail: Mail, deadline: Option<Instant>) {
        while let Err(refused) = self.send(mail) {
            if self.is_closed() || deadline.is_some_and(|deadline| deadline <= Instant::now()) {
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
    spare: RefCell<Option<CallBatch>>,
}

impl Mailbox {
    /// Passes on messages until the mailbox is empty, or about `limit` posts are handled.
    pub(crate) fn drain(&self, limit: usize, mut take: impl FnMut(Mail), mut take_calls: impl FnMut(&mut CallBatch)) {
        let mut posts = 0;
        while posts < limit
            && let Some(count) = self.shared.take(&mut self.spare.borrow_mut(), &mut take, &mut take_calls)
        {
            posts += count;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shared.mail.is_empty()
    }

    /// Closes the mailbox, and rejects or drops all queued requests.
    pub(crate) fn close(&self) {
        self.shared.closed.store(true, Ordering::SeqCst);
        // A waker of this executor's task must be dropped on the executor's thread.
        drop(self.shared.waker.lock().expect("no holder panics").take());
        // Pairs with the fence in `Shared::wake`.
        fence(Ordering::SeqCst);
        self.shared.refuse_all();
    }

    /// Whether the mailbox is empty. If so, [`Mailbox::signal`] is raised when a message arrives. Only one task of the
    /// shard may call this.
    pub(crate) fn may_sleep(&self, proposals: ProposalsWake) -> bool {
        let (sleep, awaited) = match proposals {
            ProposalsWake::AtOnce => (ASLEEP, 0),
            ProposalsWake::After(count) => (ASLEEP_COUNTING, count.get()),
            ProposalsWake::Never => (ASLEEP_BATCHING, 0),
        };
        // Stored before the sleep state, so that a sender which sees that state counts down from this number.
        self.shared.awaited.store(awaited, Ordering::Relaxed);
        self.shared.sleep.store(sleep, Ordering::SeqCst);
        // A message may have arrived before senders could see the new sleep state.
        fence(Ordering::SeqCst);
        let empty = self.shared.mail.is_empty();
        if !empty {
            self.shared.sleep.store(AWAKE, Ordering::Relaxed);
        }
        empty
    }

    /// Stops senders from signalling the shard until the next [`Mailbox::may_sleep`].
    pub(crate) fn stay_awake(&self) {
        self.shared.sleep.store(AWAKE, Ordering::Relaxed);
    }

    /// Records that the thread yields to the executor's other tasks.
    pub(crate) fn lend_thread(&self) {
        debug_assert_eq!(self.shared.lent.load(Ordering::Relaxed) % 2, 0);
        self.shared.lent.fetch_add(1, Ordering::SeqCst);
    }

    /// Records that the shard's task has resumed after [`Mailbox::lend_thread`].
    pub(crate) fn reclaim_thread(&self) {
        debug_assert_eq!(self.shared.lent.load(Ordering::Relaxed) % 2, 1);
        self.shared.lent.fetch_add(1, Ordering::SeqCst);
    }

    /// Becomes readable (8 bytes) when mail arrives for a sleeping shard, and sometimes without any mail.
    pub(crate) fn signal(&self) -> BorrowedFd<'_> {
        self.shared.signal.as_fd()
    }

    /// Sets the waker that [`MailSender::rescue`] uses.
    pub(crate) fn set_waker(&self, waker: Waker) {
        *self.shared.waker.lock().expect("no holder panics") = Some(waker);
    }
}

impl Drop for Mailbox {
    /// Also closes the mailbox of a shard that never ran.
    fn drop(&mut self) {
        self.close();
    }
}

/// A mailbox and its sending end.
///
/// # Errors
/// If the process has too many open files.
pub(crate) fn mailbox() -> std::io::Result<(MailSender, Mailbox)> {
    let (sender, receiver) = bounded(MAILBOX_MAX);
    let shared = Arc::new(Shared {
        mail: receiver,
        calls: CallBatches::default(),
        signal: Signal::new()?,
        sleep: AtomicU8::new(AWAKE),
        awaited: AtomicU32::default(),
        waker: Mutex::default(),
        closed: AtomicBool::default(),
        bytes: AtomicUsize::default(),
        lent: AtomicU64::default(),
    });
    Ok((MailSender { mail: sender, shared: Arc::clone(&shared) }, Mailbox { shared, spare: RefCell::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Handle;
    use crate::api::batch::Entries;
    use crate::api::limits::BATCH_BYTES_MAX;
    use crate::api::membership::MembershipChange;
    use crate::api::outcome::{Committed, Outcome, ProposeError};
    use crate::api::reads::ReadError;
    use crate::api::shard_map::ShardMap;
    use crate::api::shard_table::ShardTable;
    use crate::data_dir::pins::Pins;
    use crate::shard::writes::batches::ProposalReply;
    use crate::state::large::LargeBudget;

    impl Mailbox {
        pub(crate) fn take(&self) -> Option<Mail> {
            self.take_all(1).pop()
        }

        fn take_all(&self, limit: usize) -> Vec<Mail> {
            let all = RefCell::new(Vec::new());
            let push = |mail| all.borrow_mut().push(mail);
            self.drain(limit, push, |calls| {
                calls.drain(|group, request| push(Mail::Request(Target::Group(group), request)))
            });
            all.into_inner()
        }
    }

    #[test]
    fn calls_share_requests_but_keep_their_order_and_their_own_outcomes() {
        let (sender, mailbox) = mailbox().unwrap();
        let call = |group, entry: &[u8], time_ns| {
            sender.call::<Outcome>(ShortCall { group, entry, time_ns, id: None }).unwrap()
        };
        let mut calls = vec![call(1, b"a", 5), call(1, b"", 5), call(1, b"bc", 6), call(2, b"d", 6)];
        sender.deliver(Mail::Wake).unwrap();
        calls.extend([call(2, b"e", 7), call(2, b"late", 1 << 30)]);
        let mut requests = Vec::new();
        mailbox.take_all(99).into_iter().for_each(|mail| {
            let Mail::Request(
                _,
                ShardRequest::Write(WriteRequest::Propose { entries, reply: ProposalReply::Each(callers), .. }),
            ) = mail
            else {
                return requests.push("other".to_owned());
            };
            requests.push(Vec::from_iter(entries.iter().map(String::from_utf8_lossy)).join(","));
            callers.respond(|position| {
                Ok(Committed { slot: 1, first_index: 10 * requests.len() as u64, count: 1 }.entry(position))
            });
        });
        assert_eq!(requests, ["a,,bc", "d", "other", "e", "late"]);
        let indexes = calls.iter_mut().map(|call| call.poll(Waker::noop()).map(|outcome| outcome.unwrap().first_index));
        assert!(indexes.eq([10, 11, 12, 20, 40, 50].map(std::task::Poll::Ready)));
    }

    #[test]
    fn waiting_calls_are_bounded_and_rejected_when_the_shard_stops() {
        let (sender, mailbox) = mailbox().unwrap();
        let handle = handle(sender);
        let waiting = Vec::from_iter((0..MAILBOX_MAX).map(|_| handle.submit(1, b"entry", Duration::MAX)));
        assert_eq!(handle.propose(1, b"entry").wait(), Err(Overload::Shard.rejection().into()));
        drop(mailbox);
        assert!(waiting.into_iter().all(|pending| pending.wait().err() == Some(Rejection::Stopping.into())));
    }

    fn handle(sender: MailSender) -> Handle {
        let shard_table = ShardTable::new(ShardMap { groups: 1, first_shards: 1, shards: 1 }, []);
        let pins = Arc::new(Pins::open(std::path::Path::new("")));
        Handle::new(vec![sender], 1, Arc::new(shard_table), LargeBudget::default(), pins)
    }

    /// A post to a full mailbox is refused at once, and every accepted one gets an answer, even if the shard ends without
    /// giving one.
    #[test]
    fn mailbox_overflow_drops_completion() {
        let (sender, mailbox) = mailbox().unwrap();
        let handle = handle(sender);
        let mut waiting: Vec<_> =
            (0..MAILBOX_MAX).map(|_| handle.propose_batch(1, Entries::one(b"entry").unwrap())).collect();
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
            let Some(Mail::Request(_, ShardRequest::Write(WriteRequest::Propose { reply, .. }))) = mailbox.take()
            else {
                panic!("it was posted")
            };
            if at % 2 == 0 {
                let ProposalReply::Awaited(caller) = reply else { panic!("it waits for the outcome") };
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
        let (sender, mailbox) = mailbox().unwrap();
        let handle = handle(sender);
        let _read = handle.read(1, 1, Duration::MAX);
        assert!(matches!(mailbox.take(), Some(Mail::Request(_, ShardRequest::Read { wait_ns: u64::MAX, .. }))));
        let _change = handle.change_membership(1, 0, MembershipChange::Add(2), Duration::MAX);
        assert!(matches!(
            mailbox.take(),
            Some(Mail::Request(_, ShardRequest::ChangeMembership { wait_ns: u64::MAX, .. }))
        ));
        drop(mailbox);
        assert_eq!(handle.subscribe(1, 1).next(Duration::MAX).err(), Some(ReadError::Stopping));
    }

    #[test]
    fn the_bytes_of_what_waits_are_bounded() {
        let (sender, mailbox) = mailbox().unwrap();
        let handle = handle(sender);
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
        let (sender, mailbox) = mailbox().unwrap();
        let raised = || {
            let mut fds = [rustix::event::PollFd::new(&mailbox.shared.signal, rustix::event::PollFlags::IN)];
            rustix::event::poll(&mut fds, Some(&rustix::event::Timespec::default())).unwrap() == 1
        };
        sender.send(Mail::Wake).ok().unwrap();
        assert!(!raised() && !mailbox.may_sleep(ProposalsWake::AtOnce), "it looks for mail by itself");
        sender.send(Mail::Wake).ok().unwrap();
        assert!(!raised(), "it was told that there is some");
        while mailbox.take().is_some() {}
        assert!(mailbox.may_sleep(ProposalsWake::Never));
        sender.send(Mail::Wake).ok().unwrap();
        assert!(!raised(), "proposals would only wait");
        sender.send(Mail::Stop).ok().unwrap();
        assert!(raised());
        while mailbox.take().is_some() {}
        rustix::io::read(&mailbox.shared.signal, &mut [0; 8]).unwrap();
        assert!(mailbox.may_sleep(ProposalsWake::AtOnce));
        sender.send(Mail::Wake).ok().unwrap();
        assert!(raised());
        while mailbox.take().is_some() {}
        rustix::io::read(&mailbox.shared.signal, &mut [0; 8]).unwrap();
        assert!(mailbox.may_sleep(ProposalsWake::After(3.try_into().unwrap())));
        let handle = handle(sender);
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
        let (sender, mailbox) = mailbox().unwrap();
        let woken = Arc::new(Count::default());
        mailbox.set_waker(Arc::clone(&woken).into());
        let woken = || woken.0.load(Ordering::Relaxed);
        let turn = (0..3).fold(0, |turn, _| sender.rescue(turn));
        assert_eq!(woken(), 0, "it has its thread");
        mailbox.lend_thread();
        let turn = sender.rescue(turn);
        assert_eq!(woken(), 0, "the others have only begun");
        let turn = sender.rescue(turn);
        assert_eq!(woken(), 1);
        mailbox.reclaim_thread();
        mailbox.lend_thread();
        sender.rescue(turn);
        assert_eq!(woken(), 1, "it had its thread in between");
    }
}

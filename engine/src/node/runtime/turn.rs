//! The turn: one iteration of a shard's event loop, and the I/O that results.

use std::rc::Rc;
use std::sync::mpsc;

use synod_wal::ops::{DiskDone, DiskOp};

use super::Driver;
use super::disk::{on_disk, report_free_space};
use crate::api::binding::Binding;
use crate::api::responses::chains;
use crate::api::yielding::yield_now;
use crate::clock::now_ns;
use crate::data_dir::meta;
use crate::data_dir::pins::CursorUpdate;
use crate::node::dialers::DialerEvent;
use crate::node::mailbox::Mail;
use crate::node::registration::RegistrarMessage;
use crate::shard::Shard;
use crate::shard::context::Notice;
use crate::shard::driver::Output;
use crate::shard::peers::udp_heartbeats::OutgoingDatagram;

/// A write that completes at once is processed in the same turn. With a single voter and a producer, each such write
/// leads to another, so without a limit the turn would starve the mailbox, the sockets and the ticks.
const WRITES_PER_TURN_MAX: usize = 4;

/// Outputs that wait for a later step of the turn. The buffers are reused.
#[derive(Default)]
pub(super) struct Outputs {
    disk: Vec<DiskOp>,
    done: Vec<DiskDone>,
    datagrams: Vec<OutgoingDatagram>,
    notices: Vec<Notice>,
}

impl Driver {
    pub(super) async fn turns(self: Rc<Self>) {
        loop {
            self.turn.wait().await;
            if self.streams.get() > 0 && self.complete_early() {
                // The tasks that got responses run first, and so do the tasks that they wake.
                self.tasks_have_run.wait().await;
            }
            let is_cut_short = match self.run_turn() {
                Ok(is_cut_short) => is_cut_short,
                Err(error) => return self.finish(Err(error)),
            };
            if is_cut_short || self.wake.get().at_ns == 0 {
                self.turn.set();
                // Let other tasks run first.
                yield_now().await;
            }
        }
    }

    /// Runs the first half of an event loop turn early, and returns whether that completed any proposals. Their tasks
    /// on this thread would otherwise wait for the second half, which may block on a write.
    fn complete_early(&self) -> bool {
        let mut shard = self.shard.borrow_mut();
        shard.set_now(now_ns());
        // The full event loop turn will report any failure.
        chains::collect(|| shard.complete()).is_ok() && shard.has_completed()
    }

    /// Returns whether the turn ended at [`WRITES_PER_TURN_MAX`], with work left.
    fn run_turn(&self) -> Result<bool, String> {
        let mut shard = self.shard.borrow_mut();
        let mut disk = self.disk();
        let outputs = &mut *self.outputs.borrow_mut();
        let mut writes = 0;
        while writes < WRITES_PER_TURN_MAX {
            shard.set_now(now_ns());
            if let Err(reason) = chains::collect(|| shard.complete()) {
                self.persist_suspect(&shard, &reason);
                return Err(reason);
            }
            // The apply threads can work while the shard flushes.
            if self.jobs.borrow().is_some() {
                self.route_outputs(&mut shard, outputs);
            }
            shard.flush(now_ns());
            self.route_outputs(&mut shard, outputs);
            if shard.is_wal_open()
                && let Some(ready) = self.ready.take()
            {
                // Before the first WAL frame, and so before any vote.
                self.report_open_wal(shard.number(), ready)?;
            }
            if !outputs.datagrams.is_empty() {
                self.send_datagrams(&shard, &mut outputs.datagrams);
            }
            // The network path is longer, so send first.
            self.send_all(&mut shard);
            for op in outputs.disk.drain(..) {
                if matches!(op, DiskOp::Prepare { recycle: None, .. }) {
                    report_free_space(&mut shard);
                }
                disk.submit(op);
            }
            disk.poll(&mut outputs.done);
            if outputs.done.is_empty() {
                break;
            }
            shard.set_now(now_ns());
            for done in outputs.done.drain(..) {
                on_disk(&mut shard, done)?;
            }
            writes += 1;
        }
        self.wake.set(shard.next_wake());
        if let Some(stop_by_ns) = self.stop_by_ns.get()
            && (shard.is_drained() || now_ns() >= stop_by_ns)
        {
            self.resign_and_finish(&mut shard)?;
        }
        drop(disk);
        // `on_notice` borrows the shard again.
        drop(shard);
        if !outputs.notices.is_empty() {
            for notice in outputs.notices.drain(..) {
                self.on_notice(notice);
            }
        }
        self.send_migration_messages();
        Ok(writes == WRITES_PER_TURN_MAX)
    }

    /// Persists that the shard's WAL is open, and then tells the caller of `Node::start`.
    fn report_open_wal(&self, shard: usize, ready: mpsc::Sender<Result<(), String>>) -> Result<(), String> {
        if let Err(error) = meta::mark_opened(&self.logs, shard) {
            // `finish` passes the error to that caller.
            self.ready.set(Some(ready));
            return Err(format!("cannot persist that the log is open: {error}"));
        }
        let _ = ready.send(Ok(()));
        Ok(())
    }

    /// Gives up a stopping shard's leaderships, sends its last messages, and ends the thread's loop.
    fn resign_and_finish(&self, shard: &mut Shard) -> Result<(), String> {
        shard.resign_all();
        shard.complete()?;
        shard.flush(now_ns());
        self.send_all(shard);
        self.finish(Ok(()));
        Ok(())
    }

    fn on_notice(&self, notice: Notice) {
        match notice {
            Notice::Close(connection) => self.close_link(connection, "this node closed the connection"),
            Notice::Forward(address, decoded, upload) => {
                drop(upload);
                self.forward(address, decoded);
            }
            Notice::Receive(connection) => self.resume_reading(connection),
            Notice::ForgetCursors(group, uid) => self.pins.forget_cursors(group, uid),
            Notice::SharedCursors(group, uid, cursors) => self.pins.queue_shared(group, uid, cursors),
            Notice::Registrations(list) => self.registrar.send(RegistrarMessage::Gossip(list)),
        }
    }

    /// Passes work to the other threads, and keeps the rest for `later`.
    fn route_outputs(&self, shard: &mut Shard, later: &mut Outputs) {
        let number = shard.number();
        shard.drain_outputs(|output| match output {
            // The apply threads outlive the shards.
            Output::Job(job) => {
                if let Some(jobs) = &*self.jobs.borrow() {
                    let _ = jobs.send((number, job));
                }
            }
            Output::Superblock(superblock) => {
                if let Some(thread) = &*self.superblock_thread.borrow() {
                    thread.submit(superblock);
                }
            }
            Output::Store(op) => self.checkpoint_thread.submit(op),
            Output::Cursor { group, uid, name, index } => {
                let binding = Binding::to(uid);
                self.pins.queue_update(CursorUpdate {
                    group,
                    binding,
                    name,
                    index,
                    is_from_client: false,
                    reply: Box::new(drop),
                });
            }
            Output::Needs(node, needed) => (self.peers)(node, DialerEvent::Needed(number, needed)),
            Output::Migration(to, message) => self.migration_messages.borrow_mut().push_back((to, message)),
            Output::Disk(op) => later.disk.push(op),
            Output::Datagram(datagram) => later.datagrams.push(datagram),
            Output::Notice(notice) => later.notices.push(notice),
        });
    }

    /// Posts migration messages to other shards, in order. If a mailbox is full, the rest stay queued.
    fn send_migration_messages(&self) {
        let mut migration_messages = self.migration_messages.borrow_mut();
        while let Some((to, message)) = migration_messages.pop_front() {
            if let Err(refused) = self.senders[to].send(Mail::Migration(Box::new(message)))
                && let Mail::Migration(message) = *refused
            {
                return migration_messages.push_front((to, *message));
            }
        }
    }

    /// If the WAL has lost votes, persists that fact before anything else touches the WAL.
    fn persist_suspect(&self, shard: &Shard, reason: &str) {
        if shard.has_lost_votes()
            && let Err(error) = meta::mark_suspect(&self.logs, shard.number(), reason)
        {
            tracing::error!(%error, "cannot persist that this WAL has lost votes: do not start this node again");
        }
    }

    /// Wakes the shard if its deadline has passed. Returns that deadline.
    pub(super) fn wake_if_due(&self) -> u64 {
        let at_ns = self.wake.get().at_ns;
        if at_ns <= now_ns() {
            self.event(Shard::on_wake);
        }
        at_ns
    }
}

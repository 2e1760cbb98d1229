//! The turn: one iteration of a shard's event loop, and the ticks that trigger it.

use std::rc::Rc;

use synod_wal::ops::DiskOp;

use super::Driver;
use super::disk::on_disk;
use crate::clock::now_ns;
use crate::data_dir::pins::CursorUpdate;
use crate::node::dialers::DialerEvent;
use crate::node::mailbox::{Mail, ProposalsWake};
use crate::node::registration::RegistrarMessage;
use crate::node::yielding::yield_now;
use crate::shard::Shard;
use crate::shard::request::Notice;

/// A write that completes at once is processed in the same turn. With a single voter and a producer, each such write
/// leads to another, so without a limit the turn would starve the mailbox, the sockets and the ticks.
const WRITES_PER_TURN_MAX: usize = 4;

impl Driver {
    pub(super) async fn turns(self: Rc<Self>) {
        loop {
            self.turn.wait().await;
            if self.streams.get() > 0 && self.complete_early() {
                // Yield once for the tasks that got responses, and once for the tasks that they wake.
                yield_now().await;
                yield_now().await;
            }
            let is_cut_short = match self.run_turn() {
                Ok(is_cut_short) => is_cut_short,
                Err(error) => return self.finish(Err(error)),
            };
            if is_cut_short || self.shard.borrow().wants_turn() {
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
        shard.cx.now_ns = now_ns();
        // The full event loop turn will report any failure.
        shard.complete().is_ok() && shard.writes.has_completed()
    }

    /// Returns whether the turn ended at [`WRITES_PER_TURN_MAX`], with work left.
    fn run_turn(&self) -> Result<bool, String> {
        let mut shard = self.shard.borrow_mut();
        let mut disk = self.disk();
        let mut done = Vec::new();
        let mut writes = 0;
        while writes < WRITES_PER_TURN_MAX {
            shard.cx.now_ns = now_ns();
            if let Err(reason) = shard.complete() {
                self.persist_suspect(&shard, &reason);
                return Err(reason);
            }
            self.send_jobs(&mut shard);
            shard.flush(now_ns());
            if shard.cx.started
                && let Some(opened) = self.opened.take()
            {
                opened().map_err(|error| format!("cannot persist that the log is open: {error}"))?;
                if let Some(ready) = self.ready.take() {
                    let _ = ready.send(Ok(()));
                }
            }
            // The network path is longer, so send first, unless a large write can overlap with encryption.
            if self.tls.is_some() && shard.storage.disk_ops().iter().any(is_long_write) {
                shard.storage.disk_ops().drain(..).for_each(|op| disk.submit(op));
            }
            self.send_all(&mut shard);
            shard.storage.disk_ops().drain(..).for_each(|op| disk.submit(op));
            disk.poll(&mut done);
            if done.is_empty() {
                break;
            }
            shard.cx.now_ns = now_ns();
            for done in done.drain(..) {
                on_disk(&mut shard, done)?;
            }
            writes += 1;
        }
        shard.catch_up.store_ops().drain(..).for_each(|op| self.checkpoint_thread.submit(op));
        self.ticks.borrow_mut().need(shard.next_tick_ns());
        let notices = std::mem::take(&mut shard.cx.notices);
        for (group, name, index) in shard.catalog.take_cursor_updates() {
            self.pins.queue_update(CursorUpdate { group, name, index, reply: Box::new(drop) });
        }
        for (node, needed) in shard.peers.take_needed_changes() {
            (self.peers)(node, DialerEvent::Needed(shard.cx.shard, needed));
        }
        let stop_by = self.stop_by_ns.get();
        if stop_by > 0 && (shard.is_drained() || shard.cx.now_ns >= stop_by) {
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
                Notice::Migration(to, pass) => self.migration_messages.borrow_mut().push_back((to, pass)),
                Notice::Registrations(list) => self.registrar.send(RegistrarMessage::Gossip(list)),
            }
        }
        self.send_migration_messages();
        Ok(writes == WRITES_PER_TURN_MAX)
    }

    /// Sends jobs to the apply threads. Called before the part of an event loop turn that may block on a write.
    fn send_jobs(&self, shard: &mut Shard) {
        if let Some(jobs) = &*self.jobs.borrow() {
            let number = shard.cx.shard;
            // The apply threads outlive the shards.
            shard.applier.take_jobs().for_each(|job| drop(jobs.send((number, job))));
        }
    }

    /// Posts migration messages to other shards, in order. If a mailbox is full, the rest stay queued.
    fn send_migration_messages(&self) {
        let mut migration_messages = self.migration_messages.borrow_mut();
        while let Some((to, pass)) = migration_messages.pop_front() {
            if let Err(refused) = self.senders[to].send(Mail::Migration(Box::new(pass)))
                && let Mail::Migration(pass) = *refused
            {
                return migration_messages.push_front((to, *pass));
            }
        }
    }

    /// If the WAL has lost votes, persists that fact before anything else touches the WAL.
    fn persist_suspect(&self, shard: &Shard, reason: &str) {
        if shard.storage.has_lost_votes()
            && let Err(error) = (self.suspect)(reason)
        {
            tracing::error!(%error, "cannot persist that this WAL has lost votes: do not start this node again");
        }
    }

    /// Ticks the shard and wakes its producers, if due. Returns the next deadline.
    pub(super) fn tick(&self) -> u64 {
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
                shard.writes.delays_proposals(now_ns),
                shard.writes.awaited_proposals(now_ns),
                shard.writes.has_open_batches(),
                shard.producers.due_ns(),
            )
        };
        // No event fires when a batching delay expires.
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
}

/// Whether `op` writes a WAL frame that takes longer to encrypt for the peers than to submit to the disk.
fn is_long_write(op: &DiskOp) -> bool {
    matches!(op, DiskOp::Write { data, .. } if data.bytes().len() >= 64 << 10)
}

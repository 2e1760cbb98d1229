//! A job queue with blocking pops: each job is delivered once, and no job stays queued while a worker is blocked.

use std::collections::BTreeSet;

use synod::{Consistency, GroupId};
use tokio::sync::oneshot::channel;

use super::clients::entry;
use super::{CALM_MS, Flaw, NOW_MS, STORM_MS, World, hear, sleep};
use crate::command::blocking::Pop;
use crate::machine::Machine;
use crate::machine::dedup::RequestIds;
use crate::machine::waiters::{RENEW_MS, Ticket, Waiter};
use crate::resp::number;
use crate::resp::reply::{Protocol, Reply};

const GROUP: GroupId = 3;

#[derive(Default)]
pub(super) struct Jobs {
    /// When each job was pushed.
    pushed_ms: Vec<u64>,
    taken: BTreeSet<i64>,
}

impl Jobs {
    pub(super) fn wrong(&self) -> Option<String> {
        // A waiter that is gone holds up one job for its lease.
        let mut due = (0..).zip(&self.pushed_ms).filter(|(_, pushed_ms)| **pushed_ms < STORM_MS + CALM_MS / 8);
        due.find(|(job, _)| !self.taken.contains(job)).map(|(job, _)| format!("job {job} was never handed out"))
    }
}

impl World {
    pub(super) async fn produce(&self) {
        let request_ids = RequestIds::new(400);
        for job in (0..).take_while(|_| NOW_MS.get() < STORM_MS + CALM_MS / 8) {
            self.commit(&request_ids, GROUP, entry(&format!("rpush q {job}"))).await;
            self.seen.borrow_mut().queue.pushed_ms.push(NOW_MS.get());
            sleep(self.below(120)).await;
        }
        // Workers must still be served at the end.
        sleep(CALM_MS / 2).await;
        self.commit(&request_ids, GROUP, entry("rpush q -1")).await;
    }

    /// Registers at a leader until the waiter gets a grant. Returns that node.
    async fn wait_for_grant(&self, waiter: &Waiter) -> usize {
        loop {
            let at = self.leader(GROUP);
            let (notify, mut granted) = channel();
            let waiter = waiter.clone();
            let now_ms = NOW_MS.get();
            self.look(at, GROUP, Consistency::Stale, move |machine| machine.wait(waiter, now_ms, notify));
            for _ in 0..RENEW_MS {
                sleep(1).await;
                if granted.try_recv().is_ok() {
                    return at;
                }
            }
        }
    }

    pub(super) async fn work(&self, worker: u32) {
        let request_ids = RequestIds::new(500 + u64::from(worker));
        let pop = Pop::parse("blpop", &[b"q", b"0"]).unwrap();
        loop {
            let ticket = Ticket { since_us: NOW_MS.get(), random: worker.into() };
            let at =
                self.wait_for_grant(&Waiter { ticket, keys: vec![b"q".into()], kind: pop.kind(), is_new: false }).await;
            // Its server is lost before it pops.
            if self.below(30) == 0 && NOW_MS.get() < STORM_MS {
                continue;
            }
            let entry = Machine::entry(&pop.argv_for(b"q"), Protocol::Two);
            let answer = match self.flaw {
                Flaw::PopsAgain => hear(self.send(GROUP, &entry)).await.unwrap_or_default(),
                _ => self.commit(&request_ids, GROUP, entry).await,
            };
            self.look(at, GROUP, Consistency::Stale, move |machine| machine.stop_waiting(ticket));
            if let Some(Reply::List(popped)) = Reply::read(&answer).and_then(|(popped, _)| pop.reply(b"q", popped))
                && let Reply::Bytes(job) = &popped[1]
            {
                let is_new = self.seen.borrow_mut().queue.taken.insert(number::integer(job).unwrap());
                self.check("queue", is_new);
            }
        }
    }
}

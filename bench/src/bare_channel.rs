//! A minimal cross-thread commit path: one channel to a [`Producer`], and one back. It has no limits, sessions or
//! timeouts, and is the baseline for `Handle::propose`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_channel::{Receiver, Sender};
use synod::error::{ProposeError, Rejection};
use synod::propose::Outcome;
use synod::shard_local::{LocalShard, Producer};
use synod::{GroupId, Handle};
use tokio::sync::oneshot;

type Proposal = (GroupId, Vec<u8>, oneshot::Sender<Outcome>);

/// A proposal channel to one shard.
pub(crate) struct BareChannel {
    handle: Handle,
    proposals: Sender<Proposal>,
    /// Whether a wake-up of the shard is pending.
    is_woken: Arc<AtomicBool>,
}

struct ChannelProducer {
    proposals: Receiver<Proposal>,
    is_woken: Arc<AtomicBool>,
    /// Per group: the next proposal's tag, and the waiting tasks in proposal order.
    waiting: Vec<(u64, VecDeque<oneshot::Sender<Outcome>>)>,
}

impl BareChannel {
    /// Opens a channel to the shard of `group`. The cluster's groups are 1 to `groups`.
    pub(crate) fn open(handle: &Handle, group: GroupId, groups: usize) -> Result<Self, Rejection> {
        let ((proposals, taken), is_woken) = (crossbeam_channel::unbounded(), Arc::new(AtomicBool::new(false)));
        let waiting = (0..=groups).map(|_| (0, VecDeque::new())).collect();
        let producer = ChannelProducer { proposals: taken, is_woken: Arc::clone(&is_woken), waiting };
        handle.on_shard(group, |local| local.attach(Box::new(producer)))?;
        Ok(Self { handle: handle.clone(), proposals, is_woken })
    }

    pub(crate) fn propose(&self, group: GroupId, entry: &[u8]) -> impl Future<Output = Outcome> + use<> {
        let (tx, rx) = oneshot::channel();
        let _ = self.proposals.send((group, entry.to_vec(), tx));
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            self.handle.wake(group);
        }
        async { rx.await.unwrap_or(Err(ProposeError::Unknown)) }
    }
}

impl Producer for ChannelProducer {
    fn completed(&mut self, group: GroupId, _: u64, count: u32, outcome: Outcome, _: u64) {
        for tx in self.waiting[group as usize].1.drain(..count as usize) {
            let _ = tx.send(outcome);
        }
    }

    fn wake(&mut self, shard: &mut LocalShard<'_>) {
        self.is_woken.store(false, Ordering::SeqCst);
        for (group, entry, tx) in self.proposals.try_iter() {
            let (tag, waiting) = &mut self.waiting[group as usize];
            match shard.propose(group, *tag, &entry) {
                Ok(()) => waiting.push_back(tx),
                Err(rejection) => drop(tx.send(Err(rejection.into()))),
            }
            *tag += 1;
        }
    }
}

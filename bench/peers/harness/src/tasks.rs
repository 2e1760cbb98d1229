//! The load of `synod-bench local --client tasks`: tokio tasks on another thread, which each await one entry.
//!
//! The tasks reach the event loop through a channel, and get their responses through one-shot channels. The event loop
//! hands all waiting entries of a group to its library in one call.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Instant;

use bytes::Bytes;
use rustix::event::{EventfdFlags, eventfd};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use crate::Flags;
use crate::load::{Load, Stamp};

static WAKEUP: LazyLock<OwnedFd> = LazyLock::new(|| eventfd(0, EventfdFlags::NONBLOCK).expect("a descriptor is free"));
static IS_WOKEN: AtomicBool = AtomicBool::new(false);

/// A group's last entry has no caller.
type Call = (usize, Bytes, Option<oneshot::Sender<()>>);

/// The event loop's end.
pub(crate) struct Tasks {
    calls: Receiver<Call>,
    /// For each group, the callers in the order of their entries, and the next batch.
    groups: Vec<(VecDeque<oneshot::Sender<()>>, Vec<Bytes>)>,
    _runtime: Runtime,
}

impl Tasks {
    pub(crate) fn start(flags: &Flags, epoch: Instant) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a thread starts");
        let (load, (send, calls)) =
            (Arc::new(Mutex::new(Load::new(flags, epoch.elapsed().as_nanos() as u64))), channel());
        for group in (0..flags.groups as usize).flat_map(|group| std::iter::repeat_n(group, flags.window as usize)) {
            runtime.spawn(repeat(group, Arc::clone(&load), send.clone(), epoch));
        }
        Self { calls, groups: (0..flags.groups).map(|_| Default::default()).collect(), _runtime: runtime }
    }

    pub(crate) fn wakeup() -> BorrowedFd<'static> {
        WAKEUP.as_fd()
    }

    pub(crate) fn take_due(&mut self) -> Vec<(usize, Vec<Bytes>)> {
        if IS_WOKEN.load(Ordering::SeqCst) && rustix::io::read(&*WAKEUP, &mut [0; 8]).is_ok() {
            IS_WOKEN.swap(false, Ordering::SeqCst);
        }
        let mut due = Vec::new();
        for (group, entry, caller) in self.calls.try_iter() {
            let (callers, batch) = &mut self.groups[group];
            due.extend(batch.is_empty().then_some(group));
            callers.extend(caller);
            batch.push(entry);
        }
        due.into_iter().map(|group| (group, std::mem::take(&mut self.groups[group].1))).collect()
    }

    pub(crate) fn complete(&mut self, group: usize) {
        let _ = self.groups[group].0.pop_front().expect("an applied entry has a caller").send(());
    }
}

async fn repeat(group: usize, load: Arc<Mutex<Load>>, calls: Sender<Call>, epoch: Instant) -> Option<()> {
    let call = |call| {
        let _ = calls.send(call);
        if !IS_WOKEN.swap(true, Ordering::SeqCst) {
            rustix::io::write(&*WAKEUP, &1_u64.to_ne_bytes()).expect("the counter has room");
        }
    };
    let mut last = None;
    loop {
        let ((caller, response), now_ns) = (oneshot::channel(), epoch.elapsed().as_nanos() as u64);
        {
            let mut load = load.lock().expect("no holder panics");
            last.into_iter().for_each(|stamp| load.record(stamp, now_ns));
            if let Some(last_entries) = load.advance(now_ns) {
                last_entries.into_iter().for_each(|(group, mut entries)| call((group, entries.remove(0), None)));
                return None;
            }
            let entry = load.entries(group, 1, |_, _| now_ns);
            last = Some(Stamp::read(&entry));
            call((group, entry, Some(caller)));
        }
        response.await.ok()?;
    }
}

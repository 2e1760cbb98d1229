//! The thread for a shard's blocking checkpoint I/O. Each checkpoint write and each large restore gets a further
//! thread, so that none waits for another.
//!
//! A panic on any of these threads, perhaps in a user's state machine, stops the shard: without checkpoints, the WAL
//! would grow until it is full.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use super::thread_limit::ADVICE;
use crate::checkpoint::store::Store;
use crate::checkpoint::{StoreOp, WRITES_MAX};
use crate::node::mailbox::{Mail, MailSender};
use crate::node::panic_text;
use crate::platform::threads;

/// `None` ends the thread.
type Sender = mpsc::Sender<Option<StoreOp>>;

/// A handle to a shard's checkpoint thread.
#[derive(Debug)]
pub(crate) struct CheckpointThread {
    running: RefCell<Option<(Sender, JoinHandle<()>)>>,
    stopping: Arc<AtomicBool>,
}

impl CheckpointThread {
    /// Starts the thread. Completions go to the shard's mailbox.
    pub(crate) fn start(shard: usize, mut store: Store, sender: MailSender) -> Self {
        let (send, receive) = mpsc::channel();
        let stopping = store.stopping();
        let results = send.clone();
        let name = format!("synod-ckpt-{shard}");
        let thread = super::spawn(&name.clone(), move || {
            // The store is not used after a panic.
            report_panic(&sender, || serve(&mut store, &receive, &results, &sender, &name));
        });
        Self { running: RefCell::new(Some((send, thread))), stopping }
    }

    /// Queues an operation. The shard bounds the number in flight.
    pub(crate) fn submit(&self, op: StoreOp) {
        if let Some((send, _)) = &*self.running.borrow() {
            // The thread is gone only after a panic, which ends the shard.
            let _ = send.send(Some(op));
        }
    }

    /// Stops the threads, abandoning any writes in progress. Afterwards another process may use the files.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        if let Some((send, thread)) = self.running.borrow_mut().take() {
            let _ = send.send(None);
            let _ = thread.join();
        }
    }
}

impl Drop for CheckpointThread {
    fn drop(&mut self) {
        if let Some((send, _)) = self.running.get_mut() {
            let _ = send.send(None);
        }
    }
}

fn report_panic(sender: &MailSender, work: impl FnOnce()) {
    synod_wal::disk::yield_to_shards();
    if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
        let text = panic_text(&*panic);
        sender.send_wait(Mail::Failed(format!("a panic while a checkpoint was written, fetched or restored: {text}")));
    }
}

fn serve(store: &mut Store, ops: &mpsc::Receiver<Option<StoreOp>>, results: &Sender, sender: &MailSender, name: &str) {
    std::thread::scope(|scope| {
        let mut is_last = false;
        while !is_last {
            let mut short = Vec::new();
            for op in ops.recv().into_iter().chain(ops.try_iter()).take(WRITES_MAX) {
                match op.map(|op| store.detach(op)) {
                    Some(ControlFlow::Continue(op)) => short.push(op),
                    Some(ControlFlow::Break(work)) => {
                        let run = move || report_panic(sender, || drop(results.send(Some(work()))));
                        if let Err(error) = threads::spawn_with(name, |builder| builder.spawn_scoped(scope, run)) {
                            let reason = format!("the system refuses a thread for a checkpoint ({error}): {ADVICE}");
                            sender.send_wait(Mail::Failed(reason));
                        }
                    }
                    None => is_last = true,
                }
            }
            store.execute(short, |done| sender.send_wait(Mail::Store(Box::new(done))));
        }
    });
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::{Duration, Instant};

    use synod_core::Slot;

    use super::*;
    use crate::api::machine::{Checkpoint, CommittedBatch, MachineError, StateMachine};
    use crate::checkpoint::files::SystemFiles;
    use crate::checkpoint::writing::WriteRequest;
    use crate::node::mailbox::mailbox;
    use crate::state::apply::ApplyState;
    use crate::state::group_idx::GroupIdx;

    struct Panics;

    impl Checkpoint for Panics {
        fn write(self: Box<Self>, _: &mut dyn io::Write) -> io::Result<()> {
            panic!("no view")
        }
    }

    impl StateMachine for Panics {
        fn durable_index(&self) -> u64 {
            0
        }

        fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
            Ok(())
        }

        fn restore(&mut self, _: u64, _: &mut dyn io::Read) -> Result<(), MachineError> {
            panic!("no state")
        }
    }

    #[test]
    fn a_panic_of_a_state_machine_is_told() {
        let mut state = ApplyState::default();
        (state.slot, state.next_index) = (Slot(5), 6);
        let write = |view| {
            StoreOp::Write(WriteRequest { group: GroupIdx::new(0), uid: 7, state: state.clone(), ahead: 0, view })
        };
        let restore = StoreOp::Restore { group: GroupIdx::new(0), uid: 7, slot: 5, machine: Box::new(Panics) };
        for (op, said) in [(write(Box::new(Panics)), "no view"), (restore, "no state")] {
            let dir = tempfile::tempdir().unwrap();
            let mut store = Store::open(Box::new(SystemFiles::open(dir.path().to_owned()).unwrap()), 3).unwrap();
            store.execute([write(Box::new(b"state".to_vec()))], drop);
            let (sender, mailbox) = mailbox().unwrap();
            let checkpoint_thread = CheckpointThread::start(0, store, sender);
            checkpoint_thread.submit(op);
            let end = Instant::now() + Duration::from_secs(60);
            let told = loop {
                match mailbox.take() {
                    Some(Mail::Failed(text)) => break text,
                    _ => assert!(Instant::now() < end, "nobody is told"),
                }
                std::thread::sleep(Duration::from_millis(1));
            };
            assert!(told.ends_with(said), "{told}");
            checkpoint_thread.stop();
        }
    }
}

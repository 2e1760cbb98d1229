//! The thread on which a shard's store may block. A panic on it, perhaps in a user's state machine, ends the shard: there
//! would be no more checkpoints, and the log would grow until it is full.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use crate::checkpoint::store::Store;
use crate::checkpoint::{StoreOp, WRITES_MAX};
use crate::node::mailbox::{Mail, Post};
use crate::node::panic_text;

/// The way to a shard's store.
#[derive(Debug)]
pub(crate) struct Helper {
    running: RefCell<Option<(mpsc::Sender<StoreOp>, JoinHandle<()>)>>,
    stopping: Arc<AtomicBool>,
}

impl Helper {
    /// Starts the thread; answers arrive as mail.
    pub(crate) fn start(shard: usize, mut store: Store, post: Post) -> Self {
        let (send, receive) = mpsc::channel::<StoreOp>();
        let stopping = store.stopping();
        let run = move || {
            synod_wal::disk::yield_to_shards();
            let carry_out = || {
                while let Ok(op) = receive.recv() {
                    let ops = std::iter::once(op).chain(receive.try_iter());
                    store.carry_out(ops.take(WRITES_MAX), |done| post.send_wait(Mail::Store(done)));
                }
            };
            // The store is not used after a panic.
            if let Err(panic) = catch_unwind(AssertUnwindSafe(carry_out)) {
                let text = panic_text(&*panic);
                post.send_wait(Mail::Failed(format!(
                    "a panic while a checkpoint was written, fetched or restored: {text}"
                )));
            }
        };
        let thread = super::spawn(&format!("synod-ckpt-{shard}"), run);
        Self { running: RefCell::new(Some((send, thread))), stopping }
    }

    /// Hands over an operation. The shard limits how many there are.
    pub(crate) fn submit(&self, op: StoreOp) {
        if let Some((send, _)) = &*self.running.borrow() {
            // The thread ends only when this end of the channel does.
            let _ = send.send(op);
        }
    }

    /// Ends the thread: whatever it is writing is abandoned. After that another process may use the files.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        if let Some((send, thread)) = self.running.borrow_mut().take() {
            drop(send);
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::{Duration, Instant};

    use synod_core::Slot;

    use super::*;
    use crate::api::machine::{Checkpoint, CommittedBatch, MachineError, StateMachine};
    use crate::checkpoint::files::SystemFiles;
    use crate::node::mailbox::mailbox;
    use crate::state::apply::ApplyState;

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
        let write = |view| StoreOp::Write { group: 0, uid: 7, state: state.clone(), view };
        let restore = StoreOp::Restore { group: 0, uid: 7, slot: 5, machine: Box::new(Panics) };
        for (ops, said) in [
            (vec![write(Box::new(Panics))], "no view"),
            (vec![write(Box::new(b"state".to_vec())), restore], "no state"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(Box::new(SystemFiles::open(dir.path().to_owned()).unwrap()), 3).unwrap();
            let (post, mailbox) = mailbox().unwrap();
            let helper = Helper::start(0, store, post);
            ops.into_iter().for_each(|op| helper.submit(op));
            let end = Instant::now() + Duration::from_secs(60);
            let told = loop {
                match mailbox.take() {
                    Some(Mail::Failed(text)) => break text,
                    _ => assert!(Instant::now() < end, "nobody is told"),
                }
                std::thread::sleep(Duration::from_millis(1));
            };
            assert!(told.ends_with(said), "{told}");
            helper.stop();
        }
    }
}

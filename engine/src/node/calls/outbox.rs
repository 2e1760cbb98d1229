//! The bounded queue of a connection's sender thread.

use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use synod_transport::net::messages::{MESSAGE_BYTES_MAX, Message};

const BYTES_MAX: usize = 64 << 20;
/// The memory overhead per message.
const MESSAGE_BYTES: usize = 64;

#[derive(Default)]
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    messages: Vec<Message>,
    bytes: usize,
    is_closed: bool,
}

impl Outbox {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no holder panics")
    }

    /// Returns whether the message was queued.
    pub(super) fn push(&self, message: Message) -> bool {
        let mut queue = self.queue();
        if queue.is_closed || queue.bytes >= BYTES_MAX || message.body.len() > MESSAGE_BYTES_MAX {
            return false;
        }
        queue.bytes += MESSAGE_BYTES + message.body.len();
        queue.messages.push(message);
        // The sending thread waits only while the queue is empty.
        if queue.messages.len() == 1 {
            self.changed.notify_one();
        }
        true
    }

    /// Waits for messages, for at most `timeout`. `None` once the outbox is closed.
    pub(super) fn take(&self, timeout: Duration) -> Option<Vec<Message>> {
        let is_idle = |queue: &mut Queue| queue.messages.is_empty() && !queue.is_closed;
        let (mut queue, _) = self.changed.wait_timeout_while(self.queue(), timeout, is_idle).expect("no holder panics");
        queue.bytes = 0;
        let messages = std::mem::take(&mut queue.messages);
        if queue.is_closed { None } else { Some(messages) }
    }

    pub(super) fn close(&self) {
        self.queue().is_closed = true;
        self.changed.notify_one();
    }
}

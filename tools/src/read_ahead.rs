//! Reads input ahead on a separate thread, so that responses and failures are handled while the input is idle.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::Duration;

use crate::error::ToolError;

/// The read-ahead limit, equal to the bytes that may be in flight. A smaller buffer would run empty on a high-latency
/// link, and sending would stall until the next poll.
const AHEAD_BYTES: usize = 4 << 20;
/// A smaller item counts as this many bytes towards the read-ahead limit.
const ITEM_BYTES_MIN: usize = 64 << 10;
/// How long to wait for responses between polls of the input: the initial and the maximum interval.
const POLL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(10));

/// The sending half of the read-ahead queue, owned by the input thread.
pub(crate) struct AheadSender<T> {
    items: Sender<(T, usize)>,
    bytes: Arc<AtomicUsize>,
}

/// The receiving half of the read-ahead queue.
pub(crate) struct AheadReceiver<T> {
    items: Receiver<(T, usize)>,
    bytes: Arc<AtomicUsize>,
}

pub(crate) fn read_ahead<T>() -> (AheadSender<T>, AheadReceiver<T>) {
    let ((ahead, items), bytes) = (channel(), Arc::<AtomicUsize>::default());
    (AheadSender { items: ahead, bytes: Arc::clone(&bytes) }, AheadReceiver { items, bytes })
}

impl<T> AheadSender<T> {
    /// Queues an item of `bytes`, blocking while the buffer is full. One item may exceed the limit. Returns false if
    /// the receiver was dropped.
    pub(crate) fn send(&self, item: T, bytes: usize) -> bool {
        while AHEAD_BYTES <= self.bytes.load(Ordering::Acquire) {
            if Arc::strong_count(&self.bytes) == 1 {
                return false;
            }
            std::thread::sleep(POLL.0);
        }
        let bytes = bytes.max(ITEM_BYTES_MIN);
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        self.items.send((item, bytes)).is_ok()
    }
}

impl<T> AheadReceiver<T> {
    /// Returns the next item. Until it arrives, calls `wait`, which handles responses for at most the given time and
    /// returns whether any request was in flight.
    ///
    /// # Panics
    /// If the input thread exited without sending a final item.
    pub(crate) fn next(&self, mut wait: impl FnMut(Duration) -> Result<bool, ToolError>) -> Result<T, ToolError> {
        let mut interval = POLL.0;
        let (item, bytes) = loop {
            match self.items.try_recv() {
                Ok(item) => break item,
                Err(TryRecvError::Empty) if wait(interval)? => interval = (2 * interval).min(POLL.1),
                // No request is in flight, so block on the input.
                Err(_) => break self.items.recv().expect("the thread that reads says when it ends"),
            }
        };
        self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        Ok(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_read_ahead_than_may_be_in_flight() {
        let (ahead, items) = read_ahead();
        let reader = std::thread::spawn(move || (0..).take_while(|number| ahead.send(*number, 1 << 20)).count());
        while items.bytes.load(Ordering::Acquire) < AHEAD_BYTES {
            std::thread::yield_now();
        }
        let next = || items.next(|_| unreachable!("there is more")).unwrap();
        assert_eq!([next(), next()], [0, 1]);
        assert!(items.bytes.load(Ordering::Acquire) <= AHEAD_BYTES);
        drop(items);
        assert!(reader.join().unwrap() <= 6);
    }
}

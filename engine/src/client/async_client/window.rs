//! A connection's window for entries: about as many bytes as the link and the cluster commit in [`LATENCY_MAX`]. So the
//! queue is in the client, where waiting causes no resend, and not in the network.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use crate::client::flow::{BATCHES_MAX, LATENCY_MAX, MERGED_BYTES_MAX};
use crate::client::lock;
use crate::clock::now_ns;

/// Small, because many connections may share one slow link. A request may exceed the window.
const BYTES_MIN: usize = 32 << 10;
const BYTES_MAX: usize = BATCHES_MAX * MERGED_BYTES_MAX;
/// The growth per round trip is limited, because a shaped link lets a burst pass quickly.
const GROWTH_MAX: f64 = 4.0;

#[derive(Default)]
pub(super) struct Window {
    state: Mutex<State>,
    /// A fair lock: only its holder waits for room.
    turn: tokio::sync::Mutex<()>,
    room: Notify,
}

#[derive(Clone, Copy, Default)]
pub(super) struct State {
    bytes: usize,
    limit: usize,
    /// The number of requests that have left the window.
    ended: u64,
    /// When entries were last committed, and how long that, or a later ping, took.
    pub(super) progress_ns: u64,
    pub(super) latency: Duration,
}

/// A request's part of the window, until it is dropped.
pub(super) struct InFlight {
    window: Arc<Window>,
    bytes: usize,
    /// The bytes in flight when the request was sent, with its own.
    load: usize,
    sent_ns: u64,
}

impl State {
    pub(super) fn is_full(self) -> bool {
        self.bytes >= self.limit.max(BYTES_MIN)
    }
}

impl Window {
    pub(super) fn state(&self) -> State {
        *lock(&self.state)
    }

    /// A batch may exceed the window. With many connections on one slow link, full batches would add seconds to its queue.
    pub(super) fn batch_bytes(&self) -> usize {
        (self.state().limit / 3).clamp(BYTES_MIN, MERGED_BYTES_MAX)
    }

    pub(super) async fn enter(self: &Arc<Self>, bytes: usize) -> InFlight {
        let _turn = self.turn.lock().await;
        while self.state().is_full() {
            self.room.notified().await;
        }
        let mut state = lock(&self.state);
        state.bytes += bytes;
        InFlight { window: Arc::clone(self), bytes, load: state.bytes, sent_ns: now_ns() }
    }

    /// A part of a large entry has arrived.
    pub(super) fn on_progress(&self, now_ns: u64) {
        lock(&self.state).progress_ns = now_ns;
    }

    /// Handles a pong. If the ping has overtaken all entries in flight, they wait for their group and not for the link,
    /// and must not hold up other groups.
    pub(super) fn on_pong(&self, at_ping: State, took: Duration) {
        let mut state = lock(&self.state);
        state.latency = state.latency.max(took);
        if took > LATENCY_MAX {
            state.limit /= 2;
        } else if state.ended == at_ping.ended {
            state.limit = state.limit.max(at_ping.bytes + BYTES_MIN);
            drop(state);
            self.room.notify_one();
        }
    }
}

impl InFlight {
    /// Returns the room of entries that are not sent after all. Otherwise the link would seem faster than it is.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        let unused = self.bytes.saturating_sub(bytes);
        if unused > 0 {
            self.bytes -= unused;
            self.load -= unused;
            lock(&self.window.state).bytes -= unused;
            self.window.room.notify_one();
        }
    }

    pub(super) fn on_committed(&self, now_ns: u64) {
        let mut state = lock(&self.window.state);
        state.progress_ns = now_ns;
        state.latency = Duration::from_nanos(now_ns - self.sent_ns);
        let fitting = (self.load as f64 * LATENCY_MAX.div_duration_f64(state.latency).min(GROWTH_MAX)) as usize;
        let limit = if state.latency < LATENCY_MAX { state.limit.max(fitting) } else { state.limit.min(fitting) };
        state.limit = limit.min(BYTES_MAX);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = lock(&self.window.state);
        state.bytes -= self.bytes;
        state.ended += 1;
        drop(state);
        self.window.room.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Fills the window, and returns the requests.
    fn fill(window: &Arc<Window>) -> Vec<InFlight> {
        Vec::from_iter(std::iter::from_fn(|| window.enter(window.batch_bytes()).now_or_never()))
    }

    #[test]
    fn the_window_holds_about_a_second_of_the_link() {
        let window = Arc::<Window>::default();
        for bytes_per_s in [4 << 20, 128 << 10, 16 << 20] {
            for request in (0..8).flat_map(|_| fill(&window)) {
                request.on_committed(request.sent_ns + (request.load * 1_000_000_000 / bytes_per_s) as u64);
            }
            let load = fill(&window).pop().unwrap().load;
            assert!((bytes_per_s * 9 / 10..bytes_per_s * 3 / 2).contains(&load), "{load} at {bytes_per_s}");
        }
    }

    #[test]
    fn entries_that_are_not_sent_neither_keep_room_nor_widen_the_window() {
        let window = Arc::<Window>::default();
        let mut request = window.enter(4 * BYTES_MIN).now_or_never().unwrap();
        request.shrink_to(BYTES_MIN / 2);
        assert!(!window.state().is_full());
        request.on_committed(request.sent_ns + LATENCY_MAX.as_nanos() as u64 / 2);
        assert_eq!(window.state().limit, BYTES_MIN);
    }

    #[test]
    fn entries_that_wait_for_their_group_leave_room_for_others() {
        let window = Arc::<Window>::default();
        let _blocked = fill(&window);
        window.on_pong(window.state(), 2 * LATENCY_MAX);
        assert!(fill(&window).is_empty());
        window.on_pong(window.state(), Duration::ZERO);
        assert!(!fill(&window).is_empty());
    }
}

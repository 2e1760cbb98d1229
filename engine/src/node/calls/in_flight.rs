//! This node's in-flight calls and their timeouts.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use crate::api::calls::RpcError;
use crate::api::oneshot::Completer;
use crate::api::outcome::NodeId;
use crate::clock::now_ns;

pub(crate) type CallOutcome = Result<Vec<u8>, RpcError>;

#[derive(Default)]
pub(super) struct InFlight {
    state: Mutex<State>,
    /// Wakes the timer.
    changed: Condvar,
}

struct WaitingCall {
    /// The called node.
    node: NodeId,
    deadline_ns: u64,
    caller: Completer<CallOutcome>,
}

#[derive(Default)]
struct State {
    last_tag: u64,
    /// By call id (tag).
    calls: HashMap<u64, WaitingCall>,
    /// The deadline and the tag of each call, earliest first.
    deadlines: BTreeSet<(u64, u64)>,
    /// The timer thread's next deadline.
    timer_ns: u64,
    is_stopped: bool,
}

impl InFlight {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    /// Registers a call and returns its id (tag).
    pub(super) fn add(&self, node: NodeId, deadline_ns: u64, caller: Completer<CallOutcome>) -> u64 {
        let mut state = self.state();
        state.last_tag += 1;
        let tag = state.last_tag;
        state.calls.insert(tag, WaitingCall { node, deadline_ns, caller });
        state.deadlines.insert((deadline_ns, tag));
        if deadline_ns < state.timer_ns {
            self.changed.notify_one();
        }
        tag
    }

    /// Completes a call, unless it is already complete.
    pub(super) fn end(&self, tag: u64, outcome: CallOutcome) {
        let mut state = self.state();
        let Some(WaitingCall { deadline_ns, caller, .. }) = state.calls.remove(&tag) else { return };
        state.deadlines.remove(&(deadline_ns, tag));
        drop(state);
        caller.complete(outcome);
    }

    pub(super) fn tags_for(&self, node: NodeId) -> Vec<u64> {
        self.state().calls.iter().filter(|(_, call)| call.node == node).map(|(tag, _)| *tag).collect()
    }

    /// Times calls out at their deadlines, until [`stop`](Self::stop).
    pub(super) fn run_timer(&self) {
        let mut state = self.state();
        while !state.is_stopped {
            let (deadline_ns, tag) = state.deadlines.first().copied().unwrap_or((u64::MAX, 0));
            state.timer_ns = deadline_ns;
            state = match deadline_ns.checked_sub(now_ns()) {
                Some(left_ns) => {
                    let left = Duration::from_nanos(left_ns);
                    let (state, _) = self.changed.wait_timeout(state, left).expect("no holder panics");
                    state
                }
                None => {
                    drop(state);
                    self.end(tag, Err(RpcError::NoResponse));
                    self.state()
                }
            };
        }
    }

    pub(super) fn stop(&self) {
        let stopped = std::mem::replace(&mut *self.state(), State { is_stopped: true, ..State::default() });
        self.changed.notify_one();
        drop(stopped);
    }
}

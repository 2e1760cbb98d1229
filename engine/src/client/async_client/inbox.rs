//! Hands submissions from their callers to the tasks of their groups. Callers and tasks share nothing else.
//!
//! Invariants:
//! - A group has an inbox exactly while a [`Receiver`] takes its calls, so no call is left without an outcome.
//! - No task is woken, started or dropped under the lock.

use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use rustc_hash::FxHashMap;

use super::call::{Call, Outcome, Submission};
use super::{CallError, lock};
use crate::api::outcome::GroupId;
use crate::api::responses::{Response, Responses};

/// This many consecutive calls share the allocation for their outcomes.
const SHARED_CALLS: u32 = 128;

/// The callers' end. Its drop ends the tasks.
pub(super) struct Inboxes(Arc<Mutex<Shared>>);

struct Shared {
    groups: FxHashMap<GroupId, Inbox>,
    outcomes: Arc<Responses<Outcome>>,
    /// The next call's number in `outcomes`.
    next_number: u32,
}

#[derive(Default)]
struct Inbox {
    calls: Vec<Call>,
    task: Option<Waker>,
}

fn new_outcomes() -> Arc<Responses<Outcome>> {
    // A task drops an awaited call only if the task itself is dropped.
    Responses::new(|| Err(CallError::outcome_unknown(&CallError::ended())), SHARED_CALLS as usize)
}

impl Inboxes {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Shared { groups: FxHashMap::default(), outcomes: new_outcomes(), next_number: 0 })))
    }

    /// Queues a call. `start_task` is called if the group has no task.
    pub(super) fn post(
        &self,
        group: GroupId,
        submission: Submission,
        start_task: impl FnOnce(Receiver),
    ) -> Response<Outcome> {
        let mut shared = lock(&self.0);
        if shared.next_number == SHARED_CALLS {
            shared.outcomes = new_outcomes();
            shared.next_number = 0;
        }
        let number = shared.next_number;
        shared.next_number += 1;
        let response = shared.outcomes.response(number as usize);
        let call = Call::new(submission, shared.outcomes.responder(number..number + 1));
        let entry = shared.groups.entry(group);
        let is_new = matches!(entry, Entry::Vacant(_));
        let inbox = entry.or_default();
        inbox.calls.push(call);
        let task = inbox.task.take();
        drop(shared);
        if is_new {
            start_task(Receiver { shared: Arc::clone(&self.0), group, has_yielded: false, is_closed: false });
        } else if let Some(task) = task {
            task.wake();
        }
        response
    }
}

impl Drop for Inboxes {
    fn drop(&mut self) {
        let groups = std::mem::take(&mut lock(&self.0).groups);
        for task in groups.into_values().filter_map(|inbox| inbox.task) {
            task.wake();
        }
    }
}

/// The end of a group's task.
pub(super) struct Receiver {
    shared: Arc<Mutex<Shared>>,
    group: GroupId,
    has_yielded: bool,
    /// From then on, an inbox of the group is another receiver's.
    is_closed: bool,
}

impl Receiver {
    /// Takes the new calls, and has the task woken for later ones; `None` once the client is gone.
    ///
    /// tokio runs a woken task next, so every call would be sent alone. With `expects_more`, the task therefore first
    /// lets the other runnable tasks add their calls.
    pub(super) fn take(&mut self, context: &Context<'_>, expects_more: bool) -> Option<Vec<Call>> {
        let mut shared = lock(&self.shared);
        let inbox = shared.groups.get_mut(&self.group)?;
        if expects_more && !self.has_yielded && !inbox.calls.is_empty() {
            drop(shared);
            self.has_yielded = true;
            context.waker().wake_by_ref();
            return Some(Vec::new());
        }
        self.has_yielded = false;
        inbox.task.get_or_insert_with(|| context.waker().clone());
        Some(std::mem::take(&mut inbox.calls))
    }

    /// Closes the inbox, unless it has calls.
    pub(super) fn try_close(&mut self) -> bool {
        let mut shared = lock(&self.shared);
        self.is_closed = shared.groups.get(&self.group).is_none_or(|inbox| inbox.calls.is_empty());
        if self.is_closed {
            shared.groups.remove(&self.group);
        }
        self.is_closed
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        if self.is_closed {
            return;
        }
        let inbox = lock(&self.shared).groups.remove(&self.group);
        for mut call in inbox.unwrap_or_default().calls {
            call.finish(Err(CallError::ended()));
        }
    }
}

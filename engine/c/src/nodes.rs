//! Adding, replacing and removing nodes.

use std::ffi::{c_char, c_void};
use std::sync::mpsc;
use std::time::Duration;

use synod::Handle;
use synod::admin::{NodeChange, NodeProgress};
use synod::client::Client;

use crate::admin::{member, run};
use crate::boundary::{c_string, call_back, enter};
use crate::error::{Fallible, synod_error};
use crate::handle::synod_handle;

/// How long a report of progress may wait for the caller's thread.
const REPORT_DELAY: Duration = Duration::from_millis(50);

/// Reports how many groups or bytes are done, with a line for an operator. It runs on any thread, but only during its call.
pub type synod_on_progress =
    Option<unsafe extern "C-unwind" fn(context: *mut c_void, done: u64, total: u64, text: *const c_char)>;

/// Invariant: the callback may be called with the context while this value lives.
pub(crate) struct Reporter {
    callback: synod_on_progress,
    context: *mut c_void,
}

// SAFETY: the header says that the callback runs on any thread, and each call uses it from one thread at a time.
unsafe impl Sync for Reporter {}

impl Reporter {
    /// The callback and its context must be valid while the result lives.
    pub(crate) unsafe fn new(callback: synod_on_progress, context: *mut c_void) -> Self {
        Self { callback, context }
    }

    pub(crate) fn report(&self, done: u64, total: u64, text: &str) {
        let text = c_string(text.as_bytes());
        // SAFETY: see the invariant; the text outlives the call.
        call_back(|| self.callback.map(|callback| unsafe { callback(self.context, done, total, text.as_ptr()) }));
    }
}

fn change_nodes(
    handle: Option<&synod_handle>,
    change: NodeChange,
    timeout_ms: u32,
    reporter: &Reporter,
) -> Fallible<()> {
    let report = |progress: &NodeProgress| {
        reporter.report(progress.done as u64, progress.groups as u64, &progress.to_string());
    };
    let at_node = |node: &Handle, timeout| {
        // The node's thread may outlive this call, so it must not have the callback.
        let (sender, reports) = mpsc::channel();
        let mut pending = node.change_nodes(change, timeout, move |progress| drop(sender.send(progress.clone())));
        loop {
            let outcome = pending.wait_timeout(REPORT_DELAY);
            for progress in reports.try_iter() {
                report(&progress);
            }
            match outcome {
                Ok(outcome) => return Ok(outcome?),
                Err(again) => pending = again,
            }
        }
    };
    run(handle, timeout_ms, at_node, |client: &mut Client, timeout| Ok(client.change_nodes(change, timeout, report)?))
}

/// Makes a new, running node at "host:port" a voter of every catalog, and of every group that is not placed. Any node or
/// client takes the call. It waits until the node has caught up, so the timeout must cover the transfer of all data.
/// After any failure, repeat the call: it continues. `on_progress` may be NULL. Blocks.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_add_node(
    handle: Option<&synod_handle>,
    node: u64,
    address: *const c_char,
    timeout_ms: u32,
    on_progress: synod_on_progress,
    context: *mut c_void,
) -> *mut synod_error {
    // SAFETY: the caller lends a string, and the callback with its context.
    enter(|| unsafe {
        change_nodes(handle, NodeChange::Add(member(node, address)?), timeout_ms, &Reporter::new(on_progress, context))
    })
}

/// Like synod_add_node, but the new node gets the votes and replicas of `old_node`, which may be down, and is then
/// forgotten for good. With the same id for both, waits until the replacement of a lost data directory votes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_replace_node(
    handle: Option<&synod_handle>,
    old_node: u64,
    node: u64,
    address: *const c_char,
    timeout_ms: u32,
    on_progress: synod_on_progress,
    context: *mut c_void,
) -> *mut synod_error {
    // SAFETY: the caller lends a string, and the callback with its context.
    enter(|| unsafe {
        let change = NodeChange::Replace(old_node, member(node, address)?);
        change_nodes(handle, change, timeout_ms, &Reporter::new(on_progress, context))
    })
}

/// Takes all votes and replicas from a node, which may be down, and forgets it for good. Otherwise like synod_add_node.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_remove_node(
    handle: Option<&synod_handle>,
    node: u64,
    timeout_ms: u32,
    on_progress: synod_on_progress,
    context: *mut c_void,
) -> *mut synod_error {
    // SAFETY: the caller lends the callback with its context.
    let reporter = unsafe { Reporter::new(on_progress, context) };
    enter(|| change_nodes(handle, NodeChange::Remove(node), timeout_ms, &reporter))
}

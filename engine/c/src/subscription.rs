//! Following a log.

use std::mem::MaybeUninit;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use synod::CommittedEntries;
use tokio::sync::Mutex;

use crate::boundary::{counted, create, release, required, retain, timeout};
use crate::completion::synod_completion;
use crate::error::synod_code::SYNOD_ERROR_BUSY;
use crate::error::{Fallible, synod_error};
use crate::executor::Executor;
use crate::handle::{Target, synod_handle};
use crate::result::Value;

/// A position in a group's log, from which entries arrive in order and once each.
pub struct synod_subscription {
    position: Arc<Mutex<Position>>,
    executor: Arc<Executor>,
}

struct Position {
    /// The failure is kept, because the stream's end after a failure would look like a seal.
    stream: Result<BoxStream<'static, Result<CommittedEntries, synod::Error>>, synod::Error>,
    next_index: u64,
}

impl Position {
    async fn next(&mut self, timeout: Duration) -> Fallible<Value> {
        let stream = self.stream.as_mut().map_err(|error| error.clone())?;
        let Ok(next) = tokio::time::timeout(timeout, stream.try_next()).await else {
            return Ok(Value::Index(self.next_index));
        };
        let Some(read) = next.inspect_err(|error| self.stream = Err(error.clone()))? else {
            return Ok(Value::End(self.next_index));
        };
        self.next_index += read.entries.len() as u64;
        Ok(Value::Entries(read.into()))
    }
}

/// Subscribes to a group's committed entries from an index on; a log's first index is 1.
#[unsafe(no_mangle)]
pub extern "C" fn synod_subscribe(
    handle: Option<&synod_handle>,
    group: u64,
    from_index: u64,
    out: Option<&mut MaybeUninit<*mut synod_subscription>>,
) -> *mut synod_error {
    create(out, || {
        let handle = required(handle, "handle")?;
        let _permit = handle.executor.permit()?;
        let stream = match &handle.target {
            Target::Node(node) => node.subscribe(group, from_index).into_stream().err_into().fuse().boxed(),
            Target::Client(client, _) => client.subscribe(group, from_index).err_into().fuse().boxed(),
        };
        let position = Arc::new(Mutex::new(Position { stream: Ok(stream), next_index: from_index.max(1) }));
        Ok(counted(synod_subscription { position, executor: Arc::clone(&handle.executor) }))
    })
}

/// Waits for the next entries; sets `index` and `entries`. There are none after the timeout, or with `is_sealed` at the
/// log's end. One call may be in flight; its callback may start the next. After a failed read, subscribe again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_subscription_next(
    subscription: *const synod_subscription,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    completion.enter(|| {
        // SAFETY: the caller lends its subscription.
        let subscription = unsafe { retain(subscription, "subscription") }?;
        let busy = |_| synod_error::new(SYNOD_ERROR_BUSY, "the subscription has a call in flight");
        let mut position = Arc::clone(&subscription.position).try_lock_owned().map_err(busy)?;
        subscription.executor.permit()?.run(completion, async move { position.next(timeout(timeout_ms)).await })
    })
}

/// Frees a subscription, or ignores NULL. The callback of a call in flight still runs.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_subscription_free(subscription: *mut synod_subscription) {
    // SAFETY: the caller gives up its subscription.
    unsafe { release(subscription, |subscription| subscription.executor.is_inherited()) }
}

//! Writes and reads of state machines.

use std::ffi::c_void;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::TryFutureExt;
use synod::error::Rejection;
use synod::{Consistency, Handle, ReadError, RequestId, SubmitError};

use self::synod_consistency::*;
use crate::boundary::{bytes, choose, required, timeout};
use crate::completion::synod_completion;
use crate::error::synod_code::SYNOD_ERROR_REFUSED;
use crate::error::{Fallible, synod_error};
use crate::handle::{Target, synod_handle};
use crate::machine::{MAY_REFUSE, Machine};
use crate::result::Value;

/// Which writes a read sees.
#[repr(C)]
pub enum synod_consistency {
    /// All that were acknowledged before the read began. The leader's lease relies on bounded clock drift.
    SYNOD_LINEARIZABLE = 0,
    /// The same without relying on clocks, for a round trip to a quorum.
    SYNOD_QUORUM = 1,
    /// Those that the replica has applied so far.
    SYNOD_STALE = 2,
}

/// From synod_new_request_id or synod_remembered_for. This struct never grows.
#[repr(C)]
#[derive(Default)]
pub struct synod_request_id {
    /// Unique among a group's clients. A client has one request in flight.
    client: [u8; 16],
    /// Increases with each of the client's requests.
    sequence: u32,
}

impl From<RequestId> for synod_request_id {
    fn from(id: RequestId) -> Self {
        Self { client: id.client.to_be_bytes(), sequence: id.sequence }
    }
}

impl From<synod_request_id> for RequestId {
    fn from(id: synod_request_id) -> Self {
        Self { client: u128::from_be_bytes(id.client), sequence: id.sequence }
    }
}

fn consistency_of(number: u32) -> Fallible<Consistency> {
    let levels = [
        (SYNOD_LINEARIZABLE as u32, Consistency::Linearizable),
        (SYNOD_QUORUM as u32, Consistency::Quorum),
        (SYNOD_STALE as u32, Consistency::Stale),
    ];
    choose(number, "synod_consistency", levels)
}

/// Commits an entry at most once, whichever node leads; sets `index` and `response`. Concurrent calls are batched, and
/// take effect in any order.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_submit(
    handle: Option<&synod_handle>,
    group: u64,
    data: *const c_void,
    size: usize,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    // SAFETY: the caller lends the bytes.
    completion.enter(|| submit(handle, group, None, unsafe { bytes(data, size) }?, timeout_ms, completion))
}

/// Makes an id for synod_submit_once, by a linearizable read; sets `request_id`. Use it within "request_id_seconds". For the
/// next request, get a new one, or increase its `sequence` within that time after the last request.
#[unsafe(no_mangle)]
pub extern "C" fn synod_new_request_id(
    handle: Option<&synod_handle>,
    group: u64,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    completion.enter(|| {
        let handle = required(handle, "handle")?;
        let permit = handle.executor.permit()?;
        let value = |id| Value::RequestId(Box::new(id));
        match &handle.target {
            Target::Node(node) => {
                let id = node.new_request_id(group, timeout(timeout_ms));
                permit.run(completion, async move { Ok(value(id.await?)) })
            }
            Target::Client(client, _) => {
                let client = client.with_timeout(timeout(timeout_ms));
                permit.run(completion, async move { Ok(value(client.new_request_id(group).await?)) })
            }
        }
    })
}

/// For an id of your own, such as a UUID: states that every retry begins within `seconds` after the first call. A later
/// one may take effect again. Calls with the result fail unless "request_id_seconds" is at least twice as long. Without
/// this, your own id is refused once its group has forgotten any request.
#[unsafe(no_mangle)]
pub extern "C" fn synod_remembered_for(id: synod_request_id, seconds: u32) -> synod_request_id {
    RequestId::from(id).remembered_for(Duration::from_secs(seconds.into())).into()
}

/// Like synod_submit, but all calls with the same id, at any node, have one effect. They get the same result for
/// "request_id_seconds", and then SYNOD_ERROR_OUTCOME_UNKNOWN.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_submit_once(
    handle: Option<&synod_handle>,
    group: u64,
    id: synod_request_id,
    data: *const c_void,
    size: usize,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    let id = RequestId::from(id);
    // SAFETY: the caller lends the bytes.
    completion.enter(|| submit(handle, group, Some(id), unsafe { bytes(data, size) }?, timeout_ms, completion))
}

fn submit(
    handle: Option<&synod_handle>,
    group: u64,
    id: Option<RequestId>,
    entry: &[u8],
    timeout_ms: u32,
    completion: synod_completion,
) -> Fallible<Option<Value>> {
    let handle = required(handle, "handle")?;
    let timeout = timeout(timeout_ms);
    let permit = handle.executor.permit()?;
    match &handle.target {
        Target::Node(node) => {
            let submit = move |node: &Handle, entry: &[u8]| match id {
                None => node.submit(group, entry, timeout),
                Some(id) => node.submit_once(group, id, entry, timeout),
            };
            if !MAY_REFUSE.load(Ordering::Relaxed) {
                return permit.run_submission(completion, || submit(node, entry));
            }
            let node = node.clone();
            let entry = entry.to_vec();
            permit.run_with_data(entry.len(), completion, async move {
                let outcome = submit(&node, &entry).await;
                if outcome == Err(SubmitError::Rejected(Rejection::Refused))
                    && let Some(reason) = Box::pin(node.open_log(group).refusal_reason(&entry)).await
                {
                    let text = format!("the group's state machine refuses the entry: {reason}");
                    return Err(synod_error::new(SYNOD_ERROR_REFUSED, text));
                }
                Ok(Value::Executed(outcome?))
            })
        }
        Target::Client(client, _) => {
            let client = client.with_timeout(timeout);
            let entry = entry.to_vec();
            permit.run_with_data(entry.len(), completion, async move {
                Ok(Value::Executed(match id {
                    None => client.submit(group, &entry).await?,
                    Some(id) => client.submit_once(group, id, &entry).await?,
                }))
            })
        }
    }
}

/// Passes a request to the `query` of a state machine, with a synod_consistency; sets `response`. For a client, or a node
/// without a replica, another node serves it: the request and the response may then have 1 MiB each, a missing response is
/// empty, and any error of `query` is SYNOD_ERROR_REFUSED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_query(
    handle: Option<&synod_handle>,
    group: u64,
    consistency: u32,
    data: *const c_void,
    size: usize,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    completion.enter(|| {
        let handle = required(handle, "handle")?;
        // SAFETY: the caller lends the bytes.
        let request = unsafe { bytes(data, size) }?.to_vec();
        let permit = handle.executor.permit()?;
        let consistency = consistency_of(consistency)?;
        match &handle.target {
            Target::Node(node) => {
                let response = query_at(node.clone(), group, consistency, timeout(timeout_ms), request.into());
                permit.run(completion, response.map_ok(Value::Response))
            }
            Target::Client(client, _) => {
                let client = client.with_timeout(timeout(timeout_ms));
                permit.run(completion, async move {
                    Ok(Value::Response(Some(client.query_bytes(group, consistency, &request).await?)))
                })
            }
        }
    })
}

/// Queries this node's replica, which has no limits on sizes and keeps the callback's error, or else another node's.
fn query_at(
    node: Handle,
    group: u64,
    consistency: Consistency,
    timeout: Duration,
    request: Arc<[u8]>,
) -> impl Future<Output = Fallible<Option<Vec<u8>>>> {
    let began = Instant::now();
    let own = Arc::clone(&request);
    let local = node.query(group, consistency, timeout, move |machine: &Machine| machine.query(&own));
    async move {
        match local.await {
            Err(ReadError::UnknownGroup(_) | ReadError::Witness | ReadError::Moving) => {
                Ok(Some(node.query_bytes(group, consistency, timeout.saturating_sub(began.elapsed()), &request).await?))
            }
            response => response?,
        }
    }
}

/// Waits until a replica satisfies a synod_consistency; sets `index` to its last applied entry. A node waits for its
/// own replica, so any thread may then read your storage directly.
#[unsafe(no_mangle)]
pub extern "C" fn synod_read_index(
    handle: Option<&synod_handle>,
    group: u64,
    consistency: u32,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    completion.enter(|| {
        let handle = required(handle, "handle")?;
        let consistency = consistency_of(consistency)?;
        let permit = handle.executor.permit()?;
        match &handle.target {
            Target::Node(node) => {
                let read = node.read_index(group, consistency, timeout(timeout_ms));
                permit.run(completion, async { Ok(Value::Index(read.await?.index)) })
            }
            Target::Client(client, _) => {
                let client = client.with_timeout(timeout(timeout_ms));
                permit.run(completion, async move { Ok(Value::Index(client.read_index(group, consistency).await?)) })
            }
        }
    })
}

/// Takes a durable checkpoint of this node's state machine now; sets `index` to its last entry. Not for clients.
#[unsafe(no_mangle)]
pub extern "C" fn synod_take_checkpoint(
    handle: Option<&synod_handle>,
    group: u64,
    completion: synod_completion,
) -> *mut synod_error {
    completion.enter(|| {
        let handle = required(handle, "handle")?;
        handle.executor.permit()?.run(completion, handle.node()?.take_checkpoint(group).map_ok(Value::Index).err_into())
    })
}

//! The results of calls, and the Rust values that own their data.

use std::ffi::{CString, c_char};

use synod::admin::Membership;
use synod::log::Bounds;
use synod::{CommittedEntries, Executed, RequestId};

use crate::boundary::boxed;
use crate::calls::synod_request_id;
use crate::status::{Groups, synod_group_status};

/// Borrowed bytes, without a NUL at their end. `data` is never NULL. This struct never grows.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct synod_bytes {
    data: *const c_char,
    size: usize,
}

impl From<&[u8]> for synod_bytes {
    fn from(bytes: &[u8]) -> Self {
        // An empty slice has a tiny address, on which Go's runtime aborts.
        Self { data: if bytes.is_empty() { c"".as_ptr() } else { bytes.as_ptr().cast() }, size: bytes.len() }
    }
}

impl Default for synod_bytes {
    fn default() -> Self {
        Self::from(&[][..])
    }
}

/// The result of a call. Each function names the fields that it sets; the others are zero or empty. Only the library
/// allocates a result, and its pointers live as long as it does.
#[repr(C)]
#[derive(Default)]
pub struct synod_result {
    /// The index of an entry, or of the first of `entries`.
    index: u64,
    /// The state machine's response.
    response: synod_bytes,
    /// Whether there is a response, even an empty one.
    has_response: bool,
    /// Consecutive entries of the log.
    entries: *const synod_bytes,
    entry_count: usize,
    /// The log's bounds: the first index that can be read, and the index that the next entry gets.
    first_index: u64,
    next_index: u64,
    /// The number of exclusive writers so far.
    writer_epoch: u64,
    /// Whether the log has ended for good.
    is_sealed: bool,
    /// A group's voters, and the version of that list.
    voters: *const u64,
    voter_count: usize,
    version: u64,
    /// A string, or NULL.
    text: *const c_char,
    /// A node's groups.
    groups: *const *const synod_group_status,
    group_count: usize,
    /// An id for synod_submit_once.
    request_id: synod_request_id,
}

/// The value of a successful call.
pub(crate) enum Value {
    Index(u64),
    Executed(Executed),
    Response(Option<Vec<u8>>),
    Entries(Box<CommittedEntries>),
    /// A sealed log has ended before this index.
    End(u64),
    Bounds(Box<Bounds>),
    Members(Box<Membership>),
    Text(CString),
    Groups(Box<Groups>),
    RequestId(Box<RequestId>),
}

/// A result, with the heap memory that it points to.
#[repr(C)]
pub(crate) struct OwnedResult {
    pub(crate) view: synod_result,
    entries: Vec<synod_bytes>,
    value: Value,
}

pub(crate) fn pointer_or_null<T>(items: &[T]) -> *const T {
    if items.is_empty() { std::ptr::null() } else { items.as_ptr() }
}

impl OwnedResult {
    pub(crate) fn new(value: Value) -> Self {
        let mut view = synod_result::default();
        let mut entries = Vec::new();
        if let Value::Executed(Executed { answer: Some(bytes), .. }) | Value::Response(Some(bytes)) = &value {
            view.response = bytes[..].into();
            view.has_response = true;
        }
        match &value {
            Value::Index(index) => view.index = *index,
            Value::Executed(executed) => view.index = executed.committed.first_index,
            Value::Response(_) => {}
            Value::Entries(read) => {
                entries.extend(read.entries.iter().map(synod_bytes::from));
                view.index = read.first_index;
                view.entries = pointer_or_null(&entries);
                view.entry_count = entries.len();
            }
            Value::End(index) => {
                view.index = *index;
                view.is_sealed = true;
            }
            Value::Bounds(bounds) => {
                view.first_index = bounds.first_index;
                view.next_index = bounds.next_index;
                view.writer_epoch = bounds.writer_epoch;
                view.is_sealed = bounds.is_sealed;
            }
            Value::Members(members) => {
                view.version = members.version;
                view.voters = pointer_or_null(&members.voters);
                view.voter_count = members.voters.len();
            }
            Value::RequestId(id) => view.request_id = (**id).into(),
            Value::Text(text) => view.text = text.as_ptr(),
            Value::Groups(groups) => {
                view.groups = pointer_or_null(groups.pointers());
                view.group_count = groups.pointers().len();
            }
        }
        Self { view, entries, value }
    }
}

impl Value {
    pub(crate) fn into_raw(self) -> *mut synod_result {
        boxed(OwnedResult::new(self)).cast()
    }
}

/// Frees the result of a blocking call, or ignores NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_result_free(result: *mut synod_result) {
    if !result.is_null() {
        // SAFETY: the result is from `Value::into_raw`.
        drop(unsafe { Box::from_raw(result.cast::<OwnedResult>()) });
    }
}

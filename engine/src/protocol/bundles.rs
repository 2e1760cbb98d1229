//! A *bundle* is one wire frame with several submissions, each of one entry with its own request id.
//!
//! A bundle only saves their framing: each submission has its own outcome, and a response with its own tag. One
//! `Executed` response may stand for consecutive submissions, which have consecutive entries in one slot.

use super::log_requests::{put, put_entries, split_u128};
use super::submissions::{BUNDLE, SubmitRequest};
use crate::api::batch::{Batch, Entries};
use crate::api::limits::ENTRY_BYTES_MAX;
use crate::api::outcome::GroupId;
use crate::api::request_id::RequestId;
use crate::bytes::Reader;

pub(crate) const SUBMISSIONS_MAX: usize = 1024;
const ID_BYTES: usize = 24;
/// A response's tag has the submission's position from this bit on.
const POSITION_SHIFT: u32 = 48;

#[derive(Debug)]
pub(crate) struct Bundle {
    pub(crate) group: GroupId,
    pub(crate) uid: Option<u128>,
    pub(crate) deadline_ns: u64,
    /// One for each entry.
    pub(crate) ids: Vec<RequestId>,
    pub(crate) entries: Entries,
}

/// The tag of the response to a bundle's submission.
pub(crate) fn join_tag(bundle: u64, position: usize) -> u64 {
    bundle.wrapping_add((position as u64) << POSITION_SHIFT)
}

/// A response's request, and the position in it. That is 0 unless the request is a bundle.
pub(crate) fn split_tag(tag: u64) -> (u64, usize) {
    (tag % (1 << POSITION_SHIFT), (tag >> POSITION_SHIFT) as usize)
}

impl Bundle {
    /// The submission at a position, as a request of its own.
    pub(crate) fn submission(&self, position: usize) -> SubmitRequest {
        let Self { group, uid, deadline_ns, .. } = *self;
        let entries = self.entries.slice(position..position + 1);
        SubmitRequest::Submit { group, uid, id: self.ids[position], since: None, deadline_ns, entries }
    }

    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        out.reserve(self.entries.body_bytes() + ID_BYTES * self.ids.len() + 64);
        put(out, &[BUNDLE, self.group, self.uid.is_some().into()]);
        if let Some(uid) = self.uid {
            put(out, &split_u128(uid));
        }
        put(out, &[self.deadline_ns, self.ids.len() as u64]);
        for id in &self.ids {
            let [low, high] = split_u128(id.client);
            put(out, &[low, high, id.sequence.into()]);
        }
        put_entries(out, &self.entries);
    }

    /// Decodes the bytes after the group.
    pub(super) fn decode(group: GroupId, reader: &mut Reader<'_>) -> Option<Self> {
        let uid = match reader.u64()? {
            0 => None,
            1 => Some(reader.u128()?),
            _ => return None,
        };
        let deadline_ns = reader.u64()?;
        let count = usize::try_from(reader.u64()?).ok()?;
        if !(1..=SUBMISSIONS_MAX).contains(&count) {
            return None;
        }
        let mut ids = Vec::with_capacity(count.min(reader.len() / ID_BYTES));
        for _ in 0..count {
            ids.push(RequestId { client: reader.u128()?, sequence: reader.u64()?.try_into().ok()? });
        }
        let mut entries = Entries::new();
        entries.append_batch(Batch::decode(reader.rest()).ok()?, 0);
        let is_valid = entries.len() == count && entries.bytes.len() <= ENTRY_BYTES_MAX;
        is_valid.then_some(Self { group, uid, deadline_ns, ids, entries })
    }
}

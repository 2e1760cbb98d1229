//! Unapplied values that were copied out of their WAL frames.
//!
//! A value keeps its whole frame in memory. A group without a quorum may have a few bytes in each of thousands of frames,
//! which would leave no memory for the other groups.
//!
//! Invariant: `bytes` is the sum over `values`. It counts towards the shard's memory, like the frames.

use std::collections::BTreeMap;

use synod_core::{Body, Slot};

use super::cache::CachedValue;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::payload::{Payload, PayloadLocation};

/// The memory of a copy besides its entries, roughly.
const OVERHEAD_BYTES: usize = 160;

#[derive(Default)]
pub(super) struct StalledValues {
    /// The bytes of each copy. A value that is accepted again is copied again, but counts once.
    values: BTreeMap<CachedValue, usize>,
    bytes: usize,
}

impl StalledValues {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether copies of a frame's unapplied values would take at most half of the frame's memory.
    pub(super) fn are_worth_copying(frame: &[CachedValue], groups: &Groups) -> bool {
        let mut copied_bytes = 0;
        let mut frame_bytes = 0;
        for &CachedValue { idx, slot } in frame {
            if slot > groups[idx].apply.slot
                && let Some(batch @ Payload::Framed(frame, _)) = batch_in(&groups[idx], slot)
            {
                copied_bytes += batch.header().bytes as usize + OVERHEAD_BYTES;
                frame_bytes = frame_bytes.max(frame.with_bytes(<[u8]>::len));
            }
        }
        2 * copied_bytes <= frame_bytes
    }

    /// Takes over an unapplied value from the cache, and copies it out of its frame.
    pub(super) fn add(&mut self, group: &mut Group, slot: Slot) {
        let counted = self.values.entry(CachedValue { idx: group.idx, slot }).or_default();
        if let Some(entry) = group.replica.log().get(slot)
            && let Body::Batch(batch @ Payload::Framed(..)) = &entry.value.body
        {
            let bytes = batch.header().bytes as usize + OVERHEAD_BYTES;
            self.bytes = self.bytes - *counted + bytes;
            *counted = bytes;
            let copy = Payload::new(batch.header(), PayloadLocation::Owned(batch.with_body(|body| body.into())));
            group.replica.relocate(slot, entry.value.origin, copy);
        }
    }

    /// Removes and returns the values that `matches` selects.
    pub(super) fn take(&mut self, matches: impl Fn(CachedValue) -> bool) -> Vec<CachedValue> {
        let taken = Vec::from_iter(self.values.keys().copied().filter(|value| matches(*value)));
        for value in &taken {
            self.bytes -= self.values.remove(value).expect("it is a key");
        }
        taken
    }
}

fn batch_in(group: &Group, slot: Slot) -> Option<&Payload> {
    let Body::Batch(batch) = &group.replica.log().get(slot)?.value.body else { return None };
    Some(batch)
}

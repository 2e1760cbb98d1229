//! Large replies for nodes without a replica. The engine returns at most 1 MiB of responses per batch to such a node,
//! so every replica *parks* (briefly caches) the excess, and the node fetches it from any replica.

use std::collections::BTreeMap;

use super::Machine;

/// Sent in place of a parked reply. No RESP reply starts with this byte.
pub(crate) const PARKED_MARKER: &[u8] = &[0xfe];
/// The reply bytes per batch that are sent inline.
const SENT_BYTES_MAX: usize = 512 << 10;
const BYTES_MAX: usize = 256 << 20;
/// Must exceed the time that a node waits for a replica.
const LIFE_MS: u64 = 6_000;

#[derive(Debug, Default)]
pub(super) struct Parked {
    /// By log index: the reply, and when a sweep first saw it.
    replies: BTreeMap<u64, (Vec<u8>, Option<u64>)>,
    bytes: usize,
}

impl Parked {
    /// Returns `reply`, or parks it and returns the marker. `sent_bytes` counts the batch's inline replies.
    pub(super) fn inline_or_park(&mut self, index: u64, reply: Vec<u8>, sent_bytes: &mut usize) -> Vec<u8> {
        if *sent_bytes + reply.len() <= SENT_BYTES_MAX {
            *sent_bytes += reply.len();
            return reply;
        }
        while self.bytes + reply.len() > BYTES_MAX
            && let Some((_, (oldest, _))) = self.replies.pop_first()
        {
            self.bytes -= oldest.len();
        }
        self.bytes += reply.len();
        self.replies.insert(index, (reply, None));
        PARKED_MARKER.to_vec()
    }

    pub(super) fn sweep(&mut self, now_ms: u64) {
        self.replies.retain(|_, (_, seen_ms)| now_ms < *seen_ms.get_or_insert(now_ms) + LIFE_MS);
        self.bytes = self.replies.values().map(|(reply, _)| reply.len()).sum();
    }
}

impl Machine {
    pub(crate) fn parked(&self, index: u64) -> Option<Vec<u8>> {
        self.parked.borrow().replies.get(&index).map(|(reply, _)| reply.clone())
    }
}

//! The [log calls](super::log_calls) that copy a replica of a group without a quorum: `docs/internals/placement.md`.
//!
//! The types are sent in postcard's encoding: add variants at the end, and change no fields.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::api::backup::{GroupState, LastRequest};
use crate::api::batch::{Batch, Entries};
use crate::state::compression;
use crate::state::kind::{BatchKind, KindFields};
use crate::state::requests::{RequestKey, block};

/// A call that the node's own replica serves. None changes the replica's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SurvivorCall {
    /// The response is the data of an [`Adoption`].
    Adoption,
    /// The response is the stored body of a slot of an [`AdoptedBatch`].
    Body {
        slot: u64,
    },
    /// These three are like the [`BackupCall`](super::log_calls::BackupCall)s, but for the entries that are applied.
    State {
        since: u64,
    },
    Checkpoint {
        index: u64,
    },
    Download {
        slot: u64,
        id: u64,
        offset: u64,
    },
}

/// What a replica would be if all the values that it has accepted were chosen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Adoption {
    /// Without requests.
    pub(crate) state: GroupState,
    /// The ballot of the last leader whose epoch has started.
    pub(crate) epoch: u64,
    /// The chained checksum of all slots.
    pub(crate) chain: u32,
    /// The entries that the replica has not applied, in log order.
    pub(crate) batches: Vec<AdoptedBatch>,
}

/// A batch, or a large entry, that takes effect by the adoption.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct AdoptedBatch {
    pub(crate) first_index: u64,
    /// Several for a large entry.
    pub(crate) slots: RangeInclusive<u64>,
    /// The [`KindFields`] of the last slot.
    pub(crate) client: u64,
    pub(crate) sequence: u64,
}

impl AdoptedBatch {
    /// The entries in the concatenated bodies of the slots; `None` if those are malformed. Adds their requests to a list.
    pub(crate) fn decode(&self, body: &[u8], requests: &mut Vec<LastRequest>) -> Option<Entries> {
        let mut add = |key: RequestKey, index| {
            let KindFields { client, sequence: fingerprint } = key.kind_fields();
            requests.push(LastRequest { index, client, fingerprint });
        };
        match BatchKind::of(KindFields { client: self.client, sequence: self.sequence }) {
            BatchKind::Request(key) => add(key, self.first_index),
            BatchKind::SharedRequests => {
                for request in block::requests_in(body)? {
                    add(request.key, self.first_index + u64::from(request.offset));
                }
            }
            _ => {}
        }
        if self.slots.start() < self.slots.end() {
            return Entries::one(body).ok();
        }
        let plain = compression::plain(body).ok()?;
        let mut entries = Entries::new();
        entries.append_batch(Batch::decode(&plain).ok()?, 0);
        Some(entries)
    }
}

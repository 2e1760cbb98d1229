//! Persists a shard's changes to the [roster](crate::api::roster): one write of the `meta` file at a time, for all
//! groups that wait.

use std::collections::BTreeMap;

use crate::api::roster::{GroupKey, Roster, RosterEntry};
use crate::checkpoint::StoreOp;
use crate::data_dir::meta::MigrationUpdate;
use crate::shard::catalog::migration::{MetaWriter, meta_op};
use crate::shard::context::Context;
use crate::shard::context::due::Part;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

/// The backoff after a failed write.
const RETRY_NS: u64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct RosterWriter {
    requested: Roster,
    in_flight: Roster,
    /// The entries of failed writes, which the file may have.
    failed: Roster,
    retry_ns: u64,
    /// The WAL frames with the birth records of new replicas, by group and incarnation.
    births: BTreeMap<(GroupKey, u64), u64>,
}

impl RosterWriter {
    /// Identifies the completion of a write. No group has this index.
    pub(crate) fn ticket() -> GroupIdx {
        GroupIdx::new(u32::MAX as usize)
    }

    /// The caller repeats its request until the roster has the entry.
    pub(super) fn request(&mut self, group: GroupKey, entry: RosterEntry, cx: &Context) {
        if self.in_flight.is_empty() && self.retry_ns <= cx.now_ns {
            self.requested.advance([(group, entry)]);
            cx.due.mark(Part::Catalog);
        }
    }

    /// Like [`Self::request`], for an entry that may create a replica. A crash may come before its first record, and
    /// recovery must then know that no gap hides one. So a damaged WAL first gets a birth record.
    pub(super) fn request_change(&mut self, group: GroupKey, entry: RosterEntry, cx: &Context, storage: &mut Storage) {
        if let Some(incarnation) = entry.incarnation()
            && storage.repairs.has_damaged_segment(&storage.wal)
        {
            let persist = || storage.wal.persist_birth(cx.config.uid_of_group(group.0, group.1), incarnation);
            let frame = *self.births.entry((group, incarnation)).or_insert_with(persist);
            if !storage.wal.is_durable(frame) {
                return;
            }
        }
        self.request(group, entry, cx);
    }

    /// Whether the file may have an entry for the group that the roster in memory lacks. Such a group must not migrate:
    /// its next shard would not repeat the write, and recovery would act on an entry that the running node ignored.
    pub(crate) fn is_unconfirmed(&self, group: GroupKey) -> bool {
        [&self.requested, &self.in_flight, &self.failed].iter().any(|entries| entries.get(group).is_some())
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// The write for this turn's requests, if there were any.
    pub(super) fn start(&mut self, write_meta: Option<&MetaWriter>) -> Option<StoreOp> {
        if self.requested.is_empty() {
            return None;
        }
        self.in_flight = std::mem::take(&mut self.requested);
        Some(meta_op(write_meta, Self::ticket(), MigrationUpdate::Roster(self.in_flight.clone())))
    }

    /// After an error, the file may hold either version. Both are safe, as no replica was created or deleted yet.
    pub(crate) fn finish(&mut self, result: Result<(), String>, cx: &Context) {
        let entries = std::mem::take(&mut self.in_flight);
        match result {
            Ok(()) => {
                cx.shard_table.advance_roster(entries.iter());
                self.births.retain(|(group, _), _| entries.get(*group).is_none());
                for (group, _) in entries.iter() {
                    self.failed.forget(group);
                }
            }
            Err(reason) => {
                tracing::error!(reason, "cannot record a replica move in the `meta` file: retrying");
                self.failed.advance(entries.iter());
                self.retry_ns = cx.now_ns + RETRY_NS;
            }
        }
    }
}

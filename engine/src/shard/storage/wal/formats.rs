//! Downgrade protection: keeps earlier releases from misreading a shard's data.
//!
//! - Data that release 3b0b169, or an earlier version of a state machine, cannot read has a [`Format`]. The format is
//!   recorded in the data directory before the data is written.
//! - The first release, bb8ef8d, ignores retention and placement commands: it would trim retained entries, or vote in a
//!   group that has left the node. It accepts every `meta` file that 3b0b169 accepts, so a WAL with such commands gets
//!   a *downgrade blocker* instead: a record that bb8ef8d rejects and later releases ignore.

use std::sync::Arc;

use synod_wal::record::RecordHeader;

use super::Wal;
use crate::api::batch::Batch;
use crate::api::formats::{Format, Formats};
use crate::codec::persist::base_record;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::stored::GroupRecords;
use crate::shard::groups::Groups;
use crate::state::apply::ApplyState;
use crate::state::catalog::CatalogCommand;
use crate::state::compression;
use crate::state::formats::{COMPRESSION, of_batch, of_state};
use crate::state::kind::{BatchKind, KindFields, has_user_entries, is_session};
use crate::state::payload::{BATCH, BatchHeader};
use crate::state::sessions::command::Command;

/// The group uid in a downgrade blocker, which makes the first release reject the WAL. No group has this uid.
const BLOCKER_UID: u128 = 0;

/// Durably records an on-disk format in the node's data directory.
pub(crate) type RecordFormat = Arc<dyn Fn(Format) -> Result<(), String> + Send + Sync>;

/// A shard's downgrade protection state.
#[derive(Default)]
pub(super) struct FormatGuard {
    /// `None` without a data directory, as in the simulator.
    record: Option<RecordFormat>,
    /// Spares each batch of a known format the lock that all shards share.
    recorded: Vec<Format>,
    /// Recording a format failed: no further WAL frame may be written.
    failed: bool,
    /// The open segment has a downgrade blocker, and every later segment gets one.
    has_blocker: bool,
}

impl Wal {
    /// Records a format in the data directory, if it is new. On failure the shard stops before writing another WAL
    /// frame.
    pub(crate) fn require_format(&mut self, format: Format, cx: &mut Context) {
        if self.formats.recorded.contains(&format) {
            return;
        }
        self.formats.recorded.push(format);
        if let Some(record) = &self.formats.record
            && let Err(error) = record(format)
        {
            self.formats.failed = true;
            cx.fail(format!("the data directory cannot record that it now holds {format}: {error}"));
        }
    }

    /// Records the formats that a group's state machine needs after a restore.
    pub(crate) fn require_formats_of_state(&mut self, group: &Group, cx: &mut Context) {
        let formats = group.delivery.machine().map(|machine| machine.formats_of_state());
        for format in formats.into_iter().flatten() {
            self.require_format(format, cx);
        }
    }

    /// Marks the formats that a value's record needs, before it is appended.
    #[inline(always)]
    pub(crate) fn guard_value(
        &mut self,
        records: &mut GroupRecords,
        header: &RecordHeader,
        body: &[&[u8]],
        cx: &mut Context,
    ) {
        let [.., client, sequence] = header.numbers;
        if client != 0 && !is_session(client) {
            self.guard_kind(BatchKind::of(KindFields { client, sequence }), cx);
        }
        if header.flags == BATCH && compression::is_compressed(body[0]) {
            self.require_format(COMPRESSION, cx);
        }
        if records.unused_formats.is_some() && has_user_entries(header.flags, client) {
            self.guard_entries(records, BatchHeader::of(header), body, cx);
        }
    }

    /// Likewise, for a state that was installed from a peer.
    pub(crate) fn guard_state(&mut self, state: &ApplyState, cx: &mut Context) {
        for format in of_state(state) {
            self.require_format(format, cx);
        }
        self.block_downgrade_if(state.keep.is_some());
    }

    fn guard_kind(&mut self, kind: BatchKind, cx: &mut Context) {
        if let Some(format) = of_batch(kind) {
            self.require_format(format, cx);
        }
        self.block_downgrade_if(matches!(
            kind,
            BatchKind::Command(Command::Keep(_)) | BatchKind::Catalog(CatalogCommand::Piece(_))
        ));
    }

    fn guard_entries(&mut self, records: &mut GroupRecords, header: BatchHeader, body: &[&[u8]], cx: &mut Context) {
        let Some(unused) = &mut records.unused_formats else { return };
        let mut needed = Vec::new();
        match (header.part, body) {
            (Some(part), [bytes]) if part.number == 0 => unused.take_needed(bytes, &mut needed),
            (Some(_), _) => {}
            (None, parts) => take_needed_by_batch(unused, parts, &mut needed),
        }
        records.unused_formats.take_if(|unused| unused.is_empty());
        for format in needed {
            self.require_format(format, cx);
        }
    }

    /// Repeats the downgrade blocker in a new segment, because the segment with the previous blocker may be reclaimed.
    pub(crate) fn repeat_downgrade_blocker(&mut self, groups: &Groups) {
        // A summary with placements needs no downgrade blocker: the first release rejects it.
        let is_needed = std::mem::take(&mut self.formats.has_blocker);
        self.block_downgrade_if(is_needed || groups.iter().any(|group| group.apply.keep.is_some()));
    }

    fn block_downgrade_if(&mut self, is_needed: bool) {
        if is_needed && !self.formats.has_blocker {
            self.formats.has_blocker = true;
            let (header, body) = base_record(BLOCKER_UID, &ApplyState::default(), true);
            self.frames.push(&self.ledger.grant_state(), &header, &[&body]);
        }
    }

    /// Sets the callback that records formats in the data directory.
    pub(crate) fn set_format_recorder(&mut self, record: RecordFormat) {
        self.formats.record = Some(record);
        self.formats.recorded.clear();
    }

    /// Whether the data directory could not be marked with a new format. Nothing more may be written then.
    pub(crate) fn format_failed(&self) -> bool {
        self.formats.failed
    }
}

/// Calls [`Formats::take_needed`] for each entry of a batch. `parts` is the whole body, or its offset table and its
/// data.
fn take_needed_by_batch(unused: &mut Formats, parts: &[&[u8]], needed: &mut Vec<Format>) {
    let Ok(body) = compression::plain(parts[0]) else { return };
    let batch = match parts {
        [head, bytes] => Ok(Batch::of_parts(head, bytes)),
        _ => Batch::decode(&body),
    };
    for entry in batch.iter().flat_map(Batch::iter) {
        unused.take_needed(entry, needed);
    }
}

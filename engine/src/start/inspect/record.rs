//! A human-readable view of a WAL record.

use std::fmt;
use std::sync::OnceLock;

use synod_core::Ballot;
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use crate::api::batch::Batch;
use crate::codec::wire::{kind, record_slot};
use crate::state::compression;
use crate::state::configuration;
use crate::state::kind::has_user_entries;
use crate::state::payload::{BATCH, BATCH_STUB, CONFIGURATION, EPOCH_START, NOOP, PART, PART_STUB};
use crate::state::requests::block::without_block;

/// An intact record. It is displayed as its kind, then `name=value` pairs.
pub struct Record<'a> {
    pub(super) place: RecordPlace,
    pub(super) frame: u64,
    pub(super) header: &'a RecordHeader,
    pub(super) body: &'a [u8],
    /// The body of a compressed batch, once it is decompressed.
    pub(super) plain: OnceLock<Vec<u8>>,
}

pub(super) fn kind_name(header: &RecordHeader) -> &'static str {
    match header.kind {
        kind::ACCEPT => "accept",
        kind::PROMISE => "promise",
        kind::LEARNED => "learned",
        kind::CHOSEN => "chosen",
        kind::SUMMARY => "summary",
        kind::ARRIVAL => "arrival",
        kind::READABLE => "readable",
        kind::BASE => "base",
        kind::KEPT => "kept",
        kind::REQUESTS => "requests",
        _ => "unknown",
    }
}

impl Record<'_> {
    /// The unique id (uid) of the record's group.
    pub fn uid(&self) -> u128 {
        self.header.uid
    }

    /// The record's slot, if the record holds a Paxos value.
    pub fn slot(&self) -> Option<u64> {
        matches!(self.header.kind, kind::ACCEPT | kind::LEARNED | kind::KEPT).then_some(record_slot(self.header).0)
    }

    /// The entries, if the record's Paxos value is a batch of them.
    pub fn entries(&self) -> Option<Batch<'_>> {
        let is_batch = self.slot().is_some() && self.header.flags == BATCH;
        let [_, _, _, _, _, client, _] = self.header.numbers;
        if !is_batch || !has_user_entries(BATCH, client) {
            return None;
        }
        let decompress = || compression::plain(self.body).unwrap_or_default().into_owned();
        Batch::decode(if compression::is_compressed(self.body) {
            self.plain.get_or_init(decompress)
        } else {
            without_block(self.body)
        })
        .ok()
    }

    fn value(&self) -> String {
        let [.., session, sequence] = self.header.numbers;
        let entries = self.header.entries;
        match self.header.flags {
            NOOP => "no-op".into(),
            EPOCH_START => "epoch-start".into(),
            BATCH if !has_user_entries(BATCH, session) => "command".into(),
            BATCH if session > 0 => format!("batch entries={entries} session={session} sequence={sequence}"),
            BATCH => format!("batch entries={entries}"),
            CONFIGURATION => {
                let voters = configuration::decode(self.body).map(|configuration| {
                    configuration.voters.iter().map(|voter| voter.node.to_string()).collect::<Vec<_>>()
                });
                format!("configuration voters={}", voters.unwrap_or_default().join(","))
            }
            PART => "part".into(),
            BATCH_STUB | PART_STUB => "stub".into(),
            _ => "unknown".into(),
        }
    }
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [slot, ballot, _, _, chosen, ..] = self.header.numbers;
        let ballot = Ballot::unpack(ballot);
        f.write_str(kind_name(self.header))?;
        match self.header.kind {
            kind::ACCEPT => write!(f, " slot={slot} ballot={ballot} chosen={chosen} value={}", self.value())?,
            kind::LEARNED | kind::KEPT => write!(f, " slot={slot} value={}", self.value())?,
            kind::PROMISE => write!(f, " ballot={ballot} chosen={chosen}")?,
            kind::CHOSEN => write!(f, " chosen={chosen}")?,
            kind::SUMMARY => write!(f, " applied={slot} promised={ballot} chosen={chosen}")?,
            _ => {}
        }
        if self.slot().is_some() && self.header.flags == BATCH && compression::is_compressed(self.body) {
            write!(f, " decompressed_bytes={}", compression::plain_bytes(self.body))?;
        }
        let RecordPlace { generation, offset, bytes } = self.place;
        write!(f, " frame={} segment={generation} offset={offset} bytes={bytes}", self.frame)
    }
}

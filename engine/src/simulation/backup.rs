//! The calls of backups and restores, for a simulator.

use std::io::Read;
use std::num::NonZeroU64;

use super::writers::{SimCall, SimOutcome, SimWriter};
use crate::api::backup::{Beginning, CheckpointFile, Claim, GroupState, LastRequest, Opening};
use crate::api::batch::Entries;
use crate::api::log::Bounds;
use crate::api::request_id::RequestId;
use crate::checkpoint::format::{Chunker, Decoder};
use crate::codec::wire::log_calls::{BackupCall, LogOutcome, Operation};
use crate::state::backup::{BackupCommand, RESTORER};
use crate::state::kind::KindFields;
use crate::state::requests::RequestKey;
use crate::state::varint;

/// Builds the calls for the group with this uid.
#[derive(Clone, Copy, Debug)]
pub struct SimBackup(pub u128);

#[expect(missing_docs, reason = "each method builds the call of its name")]
impl SimBackup {
    fn call(self, call: BackupCall, data: &[u8]) -> SimCall {
        SimCall::new(Some(self.0), Operation::Backup(call)).with(BackupCall::entries(data).expect("it is small"))
    }

    fn command(self, command: BackupCommand) -> SimCall {
        self.call(BackupCall::Command(command), &[])
    }

    pub fn state(self) -> SimCall {
        self.call(BackupCall::State { since: 0 }, &[])
    }

    pub fn claim(self, next_index: u64) -> SimCall {
        self.command(BackupCommand::Claim(Claim { archive: 7, next_index, blocks_writes: true }))
    }

    pub fn checkpoint(self, index: u64) -> SimCall {
        self.call(BackupCall::Checkpoint { index }, &[])
    }

    /// `None` unless the outcome offers a checkpoint.
    pub fn download(self, offer: &SimOutcome) -> Option<SimCall> {
        let LogOutcome::Checkpoint { slot, id, .. } = offer.0 else { return None };
        Some(self.call(BackupCall::Download { slot, id, offset: 0 }, &[]))
    }

    pub fn begin(self, beginning: Beginning) -> SimCall {
        self.command(BackupCommand::Begin(beginning))
    }

    pub fn loaded(self) -> SimCall {
        self.command(BackupCommand::Loaded)
    }

    pub fn start_upload(self, upload: u64) -> SimCall {
        self.call(BackupCall::StartUpload { upload }, &varint::encode(&None::<Vec<CheckpointFile>>))
    }

    /// Uploads the first or the last half of a checkpoint.
    pub fn upload(self, upload: u64, offset: NonZeroU64, data: &[u8], is_last: bool) -> SimCall {
        let mut chunker = Chunker::default();
        let mut body = Vec::new();
        chunker.append_to(&mut body, data);
        chunker.finish_to(&mut body);
        let (first, last) = body.split_at(body.len() / 2);
        self.call(BackupCall::Upload { upload, offset, is_last }, if is_last { last } else { first })
    }

    pub fn writer(self, next_index: u64, batch_bytes: usize) -> SimWriter {
        let bounds = Bounds { first_index: 1, next_index, writer_epoch: RESTORER, is_sealed: false, uid: self.0 };
        SimWriter::new(bounds, 0, u64::MAX, batch_bytes)
    }

    pub fn remember(self, requests: impl Iterator<Item = (u64, RequestId, Entries)>) -> SimCall {
        let requests = requests.map(|(index, id, entries)| {
            let KindFields { client, sequence: fingerprint } = RequestKey::new(id, &entries).kind_fields();
            LastRequest { index, client, fingerprint }
        });
        self.call(BackupCall::Remember, &varint::encode(&Vec::from_iter(requests)))
    }

    pub fn open(self, opening: Opening) -> SimCall {
        self.command(BackupCommand::Open(opening))
    }
}

impl SimOutcome {
    /// The group's state, if it was requested.
    pub fn state(&self) -> Option<&GroupState> {
        if let LogOutcome::State(state) = &self.0 { Some(state) } else { None }
    }

    /// The index and the data of a small checkpoint, if it was downloaded intact.
    pub fn checkpoint(&self) -> Option<(u64, Vec<u8>)> {
        let LogOutcome::Data(file) = &self.0 else { return None };
        let mut decoder = Decoder::new(&file[..]).ok()?;
        let mut data = Vec::new();
        decoder.read_to_end(&mut data).ok()?;
        Some((decoder.head.machine_index(), data))
    }
}

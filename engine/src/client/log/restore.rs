//! Begins an empty group from a backup.

use std::collections::HashSet;
use std::num::NonZeroU64;

use super::pipeline::Pipeline;
use super::writer::Writer;
use super::{Log, number_in};
use crate::api::backup::{Beginning, CheckpointFile, GroupState, LastRequest, Opening};
use crate::api::log::{Bounds, LogError};
use crate::checkpoint::format::Chunker;
use crate::codec::wire::log_calls::{BackupCall, REMEMBERED_MAX};
use crate::protocol::texts::LEADER_RESTORES;
use crate::random::random_u128;
use crate::state::backup::{BackupCommand, RESTORER};
use crate::state::requests::RequestKey;
use crate::state::varint;

/// One piece is in flight, so a large one saves round trips.
pub(super) const PIECE_BYTES: usize = 4 << 20;

/// A group that has [begun](Log::begin) from a backup. Until it is opened, nobody else can read or write it.
///
/// ```no_run
/// # use synod::backup::{Beginning, Opening};
/// # async fn copy(from: synod::log::Log, to: synod::log::Log) -> Result<(), synod::log::LogError> {
/// let mut download = from.fetch_checkpoint().await?;
/// let first_index = download.index() + 1;
/// let restore = to.begin(Beginning { token: 7, first_index, has_checkpoint: true }).await?;
/// let mut upload = restore.upload(download.files()).await?;
/// while let Some(bytes) = download.next().await? {
///     upload.write(bytes).await?;
/// }
/// upload.finish().await?;
/// restore.open(Opening { next_index: first_index, writer_epoch: 0, is_sealed: false }, &[]).await
/// # }
/// ```
#[derive(Debug)]
pub struct Restore {
    log: Log,
    bounds: Bounds,
    is_open: bool,
}

impl Log {
    /// Makes an empty group begin at an index, on all its replicas. After any failure, call it again with the same
    /// beginning, also from another process: the restore continues.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Conflict`] if the group has been used, or its state machine cannot begin so.
    pub async fn begin(&self, beginning: Beginning) -> Result<Restore, LogError> {
        // Binds the log to its group.
        self.state(u64::MAX).await?;
        self.backup_command(BackupCommand::Begin(beginning)).await?;
        let GroupState { bounds: seen, is_restoring, .. } = self.state(u64::MAX).await?;
        // Read after the phase: the restored entries of an open group end for good.
        let next_index = self.backup_command(BackupCommand::Begin(beginning)).await?;
        let bounds = Bounds { first_index: beginning.first_index, next_index, writer_epoch: RESTORER, ..seen };
        Ok(Restore { log: self.clone(), bounds, is_open: !is_restoring })
    }
}

impl Restore {
    /// The first index that was not restored when [`Log::begin`] returned.
    pub fn next_index(&self) -> u64 {
        self.bounds.next_index
    }

    /// Whether an earlier attempt has completed the restore, so that no entry can be added.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Whether the checkpoint must be uploaded. If the leader has it, waits until its state machine has restored it,
    /// however long that takes, and until a majority of the replicas has it.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Conflict`] if the state machine rejects the checkpoint.
    pub async fn needs_checkpoint(&self) -> Result<bool, LogError> {
        loop {
            match self.log.backup_command(BackupCommand::Loaded).await {
                Err(LogError::Unavailable(obstacle)) if obstacle.contains(LEADER_RESTORES) => {}
                outcome => return Ok(outcome? == 0),
            }
        }
    }

    /// Starts to upload the checkpoint: a stream, or the concatenated contents of these files, sorted by path.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Conflict`] if a path could leave its directory.
    pub async fn upload(&self, files: Option<&[CheckpointFile]>) -> Result<Upload<'_>, LogError> {
        let upload = random_u128() as u64;
        let offset =
            self.log.backup_call(BackupCall::StartUpload { upload }, &varint::encode(&files), number_in).await?;
        Ok(Upload { restore: self, upload, offset, chunker: Chunker::default(), piece: Vec::new() })
    }

    /// A writer for the entries from [`Restore::next_index`] on, once no checkpoint is needed. The entries bypass
    /// `before_propose`. The writer may stop with [`LogError::UnexpectedIndex`] if an earlier attempt is still writing.
    pub fn writer(&self) -> Writer {
        Writer::start(self.log.clone(), self.bounds, Pipeline::new(self.bounds, 0, self.log.timeout))
    }

    /// Restores the remembered requests, and opens the group for readers and writers. Flush the writer first.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Conflict`] if more entries are restored, or the requests are not in log
    /// order, within the log, and of distinct clients.
    pub async fn open(&self, opening: Opening, requests: &[LastRequest]) -> Result<(), LogError> {
        let mut clients = HashSet::new();
        let is_valid = |request: &LastRequest| {
            (1..opening.next_index).contains(&request.index)
                && RequestKey::of(request.client, request.fingerprint).is_some()
                && clients.insert(request.client)
        };
        let is_ordered = requests.is_sorted_by(|one, next| one.index < next.index);
        if !is_ordered || !requests.iter().all(is_valid) {
            return Err(LogError::Conflict("the list of requests is invalid".into()));
        }
        for chunk in requests.chunks(REMEMBERED_MAX) {
            self.log.backup_call(BackupCall::Remember, &varint::encode(&chunk), number_in).await?;
        }
        self.log.backup_command(BackupCommand::Open(opening)).await.map(drop)
    }
}

/// A checkpoint that is being uploaded: see [`Restore::upload`]. After an error or a cancelled call, start over.
pub struct Upload<'a> {
    restore: &'a Restore,
    upload: u64,
    /// The size of the leader's file; 0 once the leader has the checkpoint.
    offset: u64,
    chunker: Chunker,
    piece: Vec<u8>,
}

impl Upload<'_> {
    /// Appends to the state machine's data.
    ///
    /// # Errors
    /// If the leader has changed, or cannot store the bytes.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), LogError> {
        for bytes in bytes.chunks(PIECE_BYTES) {
            self.chunker.append_to(&mut self.piece, bytes);
            if self.piece.len() >= PIECE_BYTES {
                self.send(false).await?;
            }
        }
        Ok(())
    }

    /// Ends the data, and waits until the checkpoint is durable on a majority of the replicas.
    ///
    /// # Errors
    /// As for [`Upload::write`].
    pub async fn finish(mut self) -> Result<(), LogError> {
        self.chunker.finish_to(&mut self.piece);
        self.send(true).await?;
        if self.restore.needs_checkpoint().await? {
            return Err(LogError::Unavailable("the group's new leader lacks the checkpoint".into()));
        }
        Ok(())
    }

    async fn send(&mut self, is_last: bool) -> Result<(), LogError> {
        if let Some(offset) = NonZeroU64::new(self.offset) {
            let call = BackupCall::Upload { upload: self.upload, offset, is_last };
            self.offset = self.restore.log.backup_call(call, &self.piece, number_in).await?;
        }
        self.piece.clear();
        Ok(())
    }
}

impl std::fmt::Debug for Upload<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upload").field("offset", &self.offset).finish_non_exhaustive()
    }
}

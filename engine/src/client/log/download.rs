//! Fetches a group's checkpoint from its leader.

use std::collections::VecDeque;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use super::Log;
use crate::api::backup::CheckpointFile;
use crate::api::log::LogError;
use crate::checkpoint::format::{Decoder, FormatError, HEAD_BYTES_MAX, NEXT_CHUNK_BYTES_MAX};
use crate::codec::checkpoints::PULL_BYTES_MAX;
use crate::codec::wire::log_calls::{BackupCall, LogOutcome};

const PIECES_IN_FLIGHT: usize = 8;

type Pieces = stream::Fuse<BoxStream<'static, Result<Vec<u8>, LogError>>>;

/// A checkpoint that is being fetched: see [`Log::fetch_checkpoint`].
pub struct Download {
    decoder: Decoder<VecDeque<u8>>,
    pieces: Pieces,
}

impl Log {
    /// Fetches a checkpoint that covers all entries committed so far. The leader takes one if necessary, so the log's
    /// timeout must allow for that.
    ///
    /// # Errors
    /// As for [`Log::bounds`]; or [`LogError::Conflict`] if the group takes no checkpoints.
    pub async fn fetch_checkpoint(&self) -> Result<Download, LogError> {
        // Unlike the bounds, the state is served while a drop waits for the archive. The bounds wait for a restore.
        let state = self.state(u64::MAX).await?;
        let bounds = if state.is_restoring { self.bounds().await? } else { state.bounds };
        self.fetch_checkpoint_from(bounds.next_index - 1).await
    }

    /// Fetches a checkpoint that covers at least this index.
    pub(super) async fn fetch_checkpoint_from(&self, index: u64) -> Result<Download, LogError> {
        let call = BackupCall::Checkpoint { index };
        let offer_in = |outcome: &LogOutcome| match *outcome {
            LogOutcome::Checkpoint { slot, id, bytes } => Some((slot, id, bytes)),
            _ => None,
        };
        let (slot, id, bytes) = self.backup_call(call, &[], offer_in).await?;
        let log = self.clone();
        let piece = move |offset| {
            let data_in =
                |outcome: &LogOutcome| if let LogOutcome::Data(data) = outcome { Some(data.clone()) } else { None };
            let log = log.clone();
            async move { log.backup_call(BackupCall::Download { slot, id, offset }, &[], data_in).await }
        };
        let offsets = stream::iter((0..bytes).step_by(PULL_BYTES_MAX as usize));
        let mut pieces = offsets.map(piece).buffered(PIECES_IN_FLIGHT).boxed().fuse();
        let mut buffer = VecDeque::new();
        fill(&mut buffer, HEAD_BYTES_MAX, &mut pieces).await?;
        Ok(Download { decoder: Decoder::new(buffer).map_err(damaged)?, pieces })
    }
}

impl Download {
    /// The last index that the checkpoint covers.
    pub fn index(&self) -> u64 {
        self.decoder.head.machine_index()
    }

    /// The files whose contents make up the data, in order; `None` if the state machine has written a stream.
    pub fn files(&self) -> Option<&[CheckpointFile]> {
        self.decoder.head.files()
    }

    /// The next verified bytes of the state machine's data, or `None` at their end.
    ///
    /// # Errors
    /// If the leader has changed, the checkpoint is damaged, or the caller has paused for a minute. Start over then.
    pub async fn next(&mut self) -> Result<Option<&[u8]>, LogError> {
        fill(self.decoder.input(), NEXT_CHUNK_BYTES_MAX, &mut self.pieces).await?;
        self.decoder.take_chunk().map_err(damaged)
    }
}

impl std::fmt::Debug for Download {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Download").field("index", &self.index()).finish_non_exhaustive()
    }
}

async fn fill(buffer: &mut VecDeque<u8>, bytes: usize, pieces: &mut Pieces) -> Result<(), LogError> {
    while buffer.len() < bytes
        && let Some(piece) = pieces.try_next().await?
    {
        buffer.extend(piece);
    }
    Ok(())
}

fn damaged(error: FormatError) -> LogError {
    LogError::Unavailable(format!("the leader's checkpoint is damaged: {error}"))
}

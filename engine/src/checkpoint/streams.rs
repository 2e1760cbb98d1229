//! The store's side of a checkpoint that a client downloads or uploads.
//!
//! Invariant: the shard supplies the head of an uploaded file, so no apply state comes from a client.

use super::store::Store;
use super::{CheckpointInfo, FetchId};

pub(crate) enum StreamOp {
    Download {
        uid: u128,
        slot: u64,
        offset: u64,
        bytes: usize,
    },
    /// Appends to the file of this upload; at offset 0, starts that file over.
    Upload {
        uid: u128,
        upload: u64,
        offset: u64,
        bytes: Vec<u8>,
        is_last: bool,
    },
}

pub(crate) enum Streamed {
    Read(Vec<u8>),
    /// The file's size so far.
    Stored(u64),
    Complete(Box<CheckpointInfo>),
}

/// Passes an operation's result to the call that waits for it.
pub(crate) type StreamReply = Box<dyn FnOnce(Result<Streamed, String>) + Send>;

impl Store {
    pub(super) fn stream(&mut self, op: StreamOp) -> Result<Streamed, Box<dyn std::error::Error>> {
        match op {
            StreamOp::Download { uid, slot, offset, bytes } => Ok(Streamed::Read(self.read(uid, slot, offset, bytes)?)),
            StreamOp::Upload { uid, upload, offset, bytes, is_last } => {
                // No checkpoint has slot 0, so no fetch from a peer has this name.
                let part = FetchId { uid, slot: 0, id: upload };
                let end = offset.saturating_add(bytes.len() as u64);
                if offset == 0 {
                    self.start_over(&part)?;
                }
                // A retry of the latest piece finds its bytes stored already.
                if self.part_bytes(&part)? != end {
                    self.append(&part, offset, &bytes)?;
                }
                if !is_last {
                    return Ok(Streamed::Stored(end));
                }
                let info = self.verify_part(&part)?;
                Ok(Streamed::Complete(self.name_part(&part, info)?.into()))
            }
        }
    }
}

//! Copies a checkpoint between the stores of two shards on the same node, for a migration.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::atomic::Ordering;

use super::contents::FileRange;
use super::files::Files;
use super::format::FormatError;
use super::store::Store;
use super::{CheckpointInfo, FetchId};

const PIECE_BYTES: usize = 256 << 10;

/// A checkpoint that another store may read.
pub(crate) struct Exported {
    pub(crate) info: CheckpointInfo,
    files: Box<dyn Files>,
    name: String,
    range: Range<u64>,
}

impl std::fmt::Debug for Exported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the checkpoint at slot {} in {}", self.info.slot(), self.name)
    }
}

impl Read for Exported {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.range.end - self.range.start).unwrap_or(usize::MAX);
        let piece = self.files.read(&self.name, self.range.start, out.len().min(left))?;
        out[..piece.len()].copy_from_slice(&piece);
        self.range.start += piece.len() as u64;
        Ok(piece.len())
    }
}

impl Store {
    /// Verifies a checkpoint, and opens it for another store.
    pub(super) fn export(&mut self, uid: u128, slot: u64) -> Result<Exported, FormatError> {
        let info = self.confirm_loss(uid, slot, |store| store.check(uid, slot))?;
        let FileRange { name, range } = self.location(uid, slot);
        Ok(Exported { info, files: self.files().again(), name, range })
    }

    /// Copies another store's checkpoint. The copy is verified, and durable on return.
    pub(super) fn import(&mut self, uid: u128, mut from: Exported) -> Result<CheckpointInfo, String> {
        let part = FetchId { uid, slot: from.info.slot().0, id: from.info.id };
        self.copy_part(&part, &mut from).map_err(|error| error.to_string())?;
        self.finish(&part)
    }

    /// Copies the bytes that an earlier attempt has not stored.
    fn copy_part(&mut self, part: &FetchId, from: &mut Exported) -> io::Result<()> {
        let stopping = self.stopping();
        let mut offset = self.begin(part)?;
        from.range.start += offset;
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            if stopping.load(Ordering::Relaxed) {
                return Err(io::Error::other("the node is stopping"));
            }
            match from.read(&mut piece)? {
                0 => return Ok(()),
                bytes => offset = self.append(part, offset, &piece[..bytes])?,
            }
        }
    }
}

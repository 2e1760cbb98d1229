//! Verifies a store's checkpoints in small steps, so that damage is found while a good copy of the state exists.

use super::contents::{CheckpointKey, Contents, Location};
use super::files::Files;
use super::format::{Decoder, FormatError};
use super::packs::{self, HEADER_BYTES, Member};
use super::reading::FileReader;
use super::sets::Sets;

/// About this much is verified per step, so that other operations of the store hardly wait.
pub(crate) const STEP_BYTES: u64 = 256 << 10;

/// The result of a step.
#[derive(Debug)]
pub(crate) enum ScrubStep {
    Verified {
        bytes: u64,
    },
    Failed {
        uid: u128,
        slot: u64,
        error: FormatError,
    },
    /// No checkpoint is left. The next step begins another pass.
    PassEnded,
}

/// The position of a pass over all checkpoints.
#[derive(Default)]
pub(super) struct ScrubCursor {
    /// The current or last checkpoint.
    position: Option<CheckpointKey>,
    unfinished: Option<Unfinished>,
}

/// A checkpoint that is partly verified.
struct Unfinished {
    /// Where the checkpoint was when it was opened.
    location: Location,
    decoder: Decoder<FileReader<Box<Sets>>>,
}

impl ScrubCursor {
    /// The checkpoint to verify next.
    pub(super) fn advance(&mut self, contents: &Contents) -> Option<CheckpointKey> {
        if self.unfinished.is_none() {
            self.position = contents.after(self.position);
        }
        self.position
    }

    /// Abandons a checkpoint whose file is deleted or replaced.
    pub(super) fn forget(&mut self, uid: u128, slot: u64) {
        if self.position == Some(CheckpointKey { uid, slot }) {
            self.unfinished = None;
        }
    }

    /// Verifies about `bytes` more of the current checkpoint, and returns how many. After an error it starts over.
    pub(super) fn verify(
        &mut self,
        files: &Sets,
        contents: &Contents,
        cluster: u128,
        bytes: u64,
    ) -> Result<u64, FormatError> {
        let CheckpointKey { uid, slot } = self.position.expect("the cursor has advanced to a checkpoint");
        let location = contents.location(uid, slot);
        // Compaction may have moved the checkpoint to another pack.
        let (before, mut decoder) = match self.unfinished.take().filter(|opened| opened.location == location) {
            Some(Unfinished { decoder, .. }) => (decoder.intact(), decoder),
            None => {
                let file = contents.file_range(uid, slot);
                let mut files = Box::new(files.uncached_for(&file.name));
                // Only a start reads a member's header, and would not find the checkpoint without it.
                if let Location::Packed { offset, bytes, .. } = location {
                    let header = files.read(&file.name, offset - HEADER_BYTES as u64, HEADER_BYTES)?;
                    if packs::member(&header, offset) != Some(Member { uid, slot, offset, bytes }) {
                        return Err(FormatError::Header);
                    }
                }
                (0, Decoder::open(FileReader::new(files, file), cluster, uid)?)
            }
        };
        if decoder.head.state.slot.0 != slot {
            return Err(FormatError::Slot);
        }
        let has_ended = decoder.check_more(bytes)?;
        let verified = decoder.intact() - before;
        if !has_ended {
            self.unfinished = Some(Unfinished { location, decoder });
        }
        Ok(verified)
    }
}

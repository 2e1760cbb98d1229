//! Begins an empty group from the state of an existing database.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use super::Log;
use super::restore::{PIECE_BYTES, Restore};
use crate::api::backup::{Beginning, CheckpointFile, Opening};
use crate::api::error::{Error, ErrorKind};
use crate::api::log::LogError;
use crate::api::oneshot::block_on;
use crate::checkpoint::manifest::Manifest;
use crate::state::varint;

/// How often an upload begins, if leaders keep changing or another caller uploads too.
const UPLOADS_MAX: usize = 5;

impl Log {
    /// Gives an empty group the state of an existing database. Every replica restores it before it serves a read, and so
    /// does each later replica. Blocks until the leader has restored it, which no timeout
    /// limits, and a majority has it.
    ///
    /// `path` is a file for [`StateMachine::restore`](crate::StateMachine::restore), or a directory for
    /// [`restore_files`](crate::StateMachine::restore_files). It is only read, and must not be the state machine's own
    /// storage. It counts as the checkpoint of `index`, which is at least 1; the first entry gets the next index.
    /// `on_progress` gets the bytes that were sent, and their total.
    ///
    /// After any failure or crash, call it again with the same bytes, at any node. Once it has succeeded, such a call
    /// changes nothing.
    ///
    /// ```no_run
    /// # fn adopt(handle: synod::Handle) -> Result<(), synod::Error> {
    /// handle.open_log(1).import_state("old.dump".as_ref(), 1, |sent, all| eprintln!("{sent} of {all} bytes"))
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the files cannot be read, or change meanwhile; if the group has been used or has begun from other bytes, or its
    /// state machine takes no checkpoints or rejects these bytes; or as for [`Log::bounds`].
    pub fn import_state(&self, path: &Path, index: u64, mut on_progress: impl FnMut(u64, u64)) -> Result<(), Error> {
        if !(1..1 << 48).contains(&index) {
            return Err(Error::new(ErrorKind::Invalid, format!("an imported state's index is 1 to 2^48, not {index}")));
        }
        let source = Source::list(path).map_err(|error| unreadable(path, &error))?;
        let digest = source.read(|_| Ok(()))?;
        // Replicas could keep different uploads. So the group accepts only one content, which the token names.
        let beginning = Beginning { token: digest as u32, first_index: index + 1, has_checkpoint: true };
        let restore = block_on(self.begin(beginning)).map_err(|error| match error {
            LogError::Conflict(reason) => LogError::Conflict(format!(
                "{reason}. Only an unused group with checkpoints can import, and only one state: drop the group and \
                 create it again, or for a static group create a new cluster"
            )),
            error => error,
        })?;
        if restore.is_open() {
            return Ok(());
        }
        for attempts_left in (0..UPLOADS_MAX).rev() {
            match source.upload(&restore, digest, &mut on_progress) {
                Err(error) if attempts_left > 0 && error.kind() == ErrorKind::Unavailable => {
                    tracing::warn!(%error, "the upload of the state begins again");
                }
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        Ok(block_on(restore.open(Opening { next_index: index + 1, writer_epoch: 0, is_sealed: false }, &[]))?)
    }
}

/// The files of an imported state.
struct Source {
    /// `None` for a single file.
    listed: Option<Vec<CheckpointFile>>,
    files: Vec<(PathBuf, u64)>,
}

impl Source {
    fn list(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        if !metadata.is_dir() {
            return Ok(Self { listed: None, files: vec![(path.to_owned(), metadata.len())] });
        }
        let listed = Manifest::of(path)?.entries;
        let files = listed.iter().filter_map(|file| Some((path.join(&file.path), file.bytes?))).collect();
        Ok(Self { listed: Some(listed), files })
    }

    /// Passes on the contents of all files, and returns their digest.
    fn read(&self, mut take: impl FnMut(&[u8]) -> Result<(), LogError>) -> Result<u128, Error> {
        let mut digest = Xxh3::new();
        digest.update(&varint::encode(&self.listed));
        let mut piece = vec![0; PIECE_BYTES];
        for (path, bytes) in &self.files {
            let mut file = File::open(path).map_err(|error| unreadable(path, &error))?;
            for offset in (0..*bytes).step_by(PIECE_BYTES) {
                let piece = &mut piece[..(bytes - offset).min(PIECE_BYTES as u64) as usize];
                file.read_exact(piece).map_err(|error| unreadable(path, &error))?;
                digest.update(piece);
                take(piece)?;
            }
        }
        Ok(digest.digest128())
    }

    fn upload(&self, restore: &Restore, digest: u128, on_progress: &mut impl FnMut(u64, u64)) -> Result<(), Error> {
        if !block_on(restore.needs_checkpoint())? {
            return Ok(());
        }
        let mut upload = block_on(restore.upload(self.listed.as_deref()))?;
        let total = self.files.iter().map(|(_, bytes)| bytes).sum();
        let mut sent = 0;
        let sent_digest = self.read(|piece| {
            block_on(upload.write(piece))?;
            sent += piece.len() as u64;
            on_progress(sent, total);
            Ok(())
        })?;
        if sent_digest != digest {
            let text = "the state has changed during its import: the group now takes only the earlier bytes";
            return Err(Error::new(ErrorKind::Invalid, text));
        }
        Ok(block_on(upload.finish())?)
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Error {
    Error::new(ErrorKind::Io, format!("cannot read {}: {error}", path.display()))
}

//! Reads a checkpoint as a stream, and restores a state machine from it.

use std::fs::File;
use std::io::{self, Read};
use std::ops::DerefMut;
use std::path::Path;

use synod_wal::disk::private;

use super::contents::FileRange;
use super::files::Files;
use super::format::{Decoder, FormatError};
use super::manifest::{Manifest, with_path};
use super::sets::{Sets, member_name};
use crate::api::checkpoint_files::ReceivedFiles;
use crate::api::machine::StateMachine;

/// A buffered, sequential reader of a checkpoint's bytes.
pub(crate) struct FileReader<F> {
    files: F,
    name: String,
    offset: u64,
    /// The end offset; `u64::MAX` for a checkpoint in its own file.
    end: u64,
    piece: Vec<u8>,
    taken: usize,
}

pub(crate) type CheckpointReader<'a> = FileReader<&'a mut dyn Files>;

const PIECE_BYTES: usize = 256 << 10;

impl<F> FileReader<F> {
    pub(super) fn new(files: F, location: FileRange) -> Self {
        let FileRange { name, range } = location;
        Self { files, name, offset: range.start, end: range.end, piece: Vec::new(), taken: 0 }
    }
}

impl<F: DerefMut<Target: Files>> Read for FileReader<F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.piece.len() {
            let left = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
            self.piece = self.files.read(&self.name, self.offset, PIECE_BYTES.min(left))?;
            self.offset += self.piece.len() as u64;
            self.taken = 0;
        }
        let bytes = out.len().min(self.piece.len() - self.taken);
        out[..bytes].copy_from_slice(&self.piece[self.taken..self.taken + bytes]);
        self.taken += bytes;
        Ok(bytes)
    }
}

/// Why a state machine was not restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    /// The checkpoint cannot be read. If the restore `has_begun`, the state machine may hold a part of it.
    #[error("{error}")]
    Checkpoint { slot: u64, error: FormatError, has_begun: bool },
    #[error("{0}")]
    Machine(String),
}

/// Like [`restore`], for a checkpoint that may have been damaged since it was stored. A state machine need not survive
/// a failed read, and gets the files of a set unread.
pub(super) fn verify_and_restore(
    files: &mut Sets,
    location: FileRange,
    cluster: u128,
    uid: u128,
    slot: u64,
    machine: &mut dyn StateMachine,
) -> Result<u64, RestoreError> {
    Decoder::open(CheckpointReader::new(files, location.clone()), cluster, uid)
        .and_then(|mut decoder| decoder.check_rest())
        .map_err(|error| RestoreError::Checkpoint { slot, error, has_begun: false })?;
    restore(files, location, cluster, uid, slot, machine)
}

/// Restores a state machine from a checkpoint, and returns the state machine's index.
pub(super) fn restore(
    files: &mut Sets,
    location: FileRange,
    cluster: u128,
    uid: u128,
    slot: u64,
    machine: &mut dyn StateMachine,
) -> Result<u64, RestoreError> {
    let name = location.name.clone();
    let mut members = if files.has_members(&name) { Some(files.plain()) } else { None };
    let mut decoder = Decoder::open(CheckpointReader::new(files, location), cluster, uid)
        .map_err(|error| RestoreError::Checkpoint { slot, error, has_begun: false })?;
    let index = decoder.head.machine_index();
    let restored = match decoder.head.extension.files.clone() {
        None => machine.restore(index, &mut decoder),
        Some(manifest) => {
            let mut install = |root: &Path| {
                install(&manifest, root, |member, bytes, path| match &mut members {
                    Some(members) => link_or_copy(&mut **members, member_name(&name, member), bytes, path),
                    None => copy(&mut decoder, bytes, path),
                })
            };
            machine.restore_files(index, ReceivedFiles::new(&mut install))
        }
    };
    match decoder.into_failure() {
        Some(error) => Err(RestoreError::Checkpoint { slot, error, has_begun: true }),
        None => restored.map(|()| index).map_err(|error| RestoreError::Machine(error.to_string())),
    }
}

/// Durably creates a directory with a manifest's files. `create` gets each file's number, size and path.
fn install(
    manifest: &Manifest,
    root: &Path,
    mut create: impl FnMut(usize, u64, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let below = manifest.entries.iter().filter(|entry| entry.bytes.is_none()).map(|entry| root.join(&entry.path));
    let directories = Vec::from_iter([root.to_owned()].into_iter().chain(below));
    for directory in &directories {
        private::directory().create(directory).map_err(with_path(directory))?;
    }
    for (member, (path, bytes)) in manifest.files().enumerate() {
        let path = root.join(path);
        create(member, bytes, &path).map_err(with_path(&path))?;
    }
    // Syncing a directory makes the names in it durable. The parent has the name of the root.
    let parent = root.join("..");
    for directory in directories.iter().chain([&parent]) {
        File::open(directory).and_then(|file| file.sync_all()).map_err(with_path(directory))?;
    }
    Ok(())
}

fn link_or_copy(files: &mut dyn Files, name: String, bytes: u64, path: &Path) -> io::Result<()> {
    // Link only if the size matches: the checksums do not detect that a file has grown since the checkpoint.
    if files.len(&name)? == bytes && files.link_out(&name, path)? {
        return Ok(());
    }
    copy(&mut CheckpointReader::new(files, FileRange { name, range: 0..bytes }), bytes, path)
}

fn copy(input: &mut dyn Read, bytes: u64, path: &Path) -> io::Result<()> {
    let mut file = private::create_new(path)?;
    if io::copy(&mut input.take(bytes), &mut file)? < bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    file.sync_all()
}

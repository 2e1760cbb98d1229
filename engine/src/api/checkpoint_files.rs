//! Checkpoints that are a set of files, such as the hard links of an LSM tree.

use std::io;
use std::path::{Path, PathBuf};

use crate::api::machine::Checkpoint;

/// A checkpoint that consists of the files in a directory tree. Return it from
/// [`StateMachine::checkpoint`](crate::StateMachine::checkpoint); replicas receive it in
/// [`StateMachine::restore_files`](crate::StateMachine::restore_files).
///
/// The node hard-links the files and deletes the directory, so nothing is copied if it is on the data directory's file
/// system. The files must be immutable: a change is detected and triggers a new checkpoint.
///
/// File names must be UTF-8, and symbolic links are rejected. Not supported within a [`Router`](crate::machine::Router).
#[derive(Debug)]
pub struct CheckpointFiles {
    directory: PathBuf,
}

impl CheckpointFiles {
    /// Takes ownership of a directory created for this checkpoint. A crash may leave the directory behind.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self { directory: directory.into() }
    }
}

impl Checkpoint for CheckpointFiles {
    fn write(self: Box<Self>, _: &mut dyn io::Write) -> io::Result<()> {
        Err(io::Error::other("a set of files cannot be part of another checkpoint, such as a router's"))
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.directory)
    }
}

impl Drop for CheckpointFiles {
    fn drop(&mut self) {
        match std::fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(directory = %self.directory.display(), %error, "a checkpoint's directory cannot be deleted");
            }
            _ => {}
        }
    }
}

/// The files of a checkpoint, complete and verified.
pub struct ReceivedFiles<'a> {
    install: &'a mut dyn FnMut(&Path) -> io::Result<()>,
}

impl<'a> ReceivedFiles<'a> {
    pub(crate) fn new(install: &'a mut dyn FnMut(&Path) -> io::Result<()>) -> Self {
        Self { install }
    }

    /// Durably creates `directory` with the files under their original names, as hard links if it is on the data
    /// directory's file system. Afterwards, switch to it atomically, for example by a rename.
    ///
    /// # Errors
    /// On I/O errors, or if `directory` exists. As after a crash, a partial directory may be left behind.
    pub fn install(self, directory: &Path) -> io::Result<()> {
        (self.install)(directory)
    }
}

impl std::fmt::Debug for ReceivedFiles<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReceivedFiles")
    }
}

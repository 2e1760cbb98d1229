//! Checkpoints that are a set of files, such as the hard links of an LSM tree.

use std::io;
use std::path::{Path, PathBuf};

use crate::api::machine::Checkpoint;

/// A checkpoint that consists of the files in a directory and below it. Return it from
/// [`StateMachine::checkpoint`](crate::StateMachine::checkpoint); replicas get it in
/// [`StateMachine::restore_files`](crate::StateMachine::restore_files).
///
/// The node takes hard links to the files and deletes the directory. So nothing is copied, unless the directory is on another
/// file system than the node's. The files must never change: one that does is noticed, and another checkpoint is taken.
///
/// Names are UTF-8, symbolic links are refused, and a [`Router`](crate::Router) cannot take such a checkpoint.
#[derive(Debug)]
pub struct CheckpointFiles {
    directory: PathBuf,
}

impl CheckpointFiles {
    /// Takes over a directory that was made for this checkpoint. After a crash it may still be there.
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

/// The files of a checkpoint, complete and checked.
pub struct ReceivedFiles<'a> {
    install: &'a mut dyn FnMut(&Path) -> io::Result<()>,
}

impl<'a> ReceivedFiles<'a> {
    pub(crate) fn new(install: &'a mut dyn FnMut(&Path) -> io::Result<()>) -> Self {
        Self { install }
    }

    /// Creates `directory`, with the files under their original names, and makes it durable. They are hard links, unless the
    /// directory is on another file system than the node's. Switch to it only afterwards, in one step such as a rename.
    ///
    /// # Errors
    /// Those of the system; the directory must not exist. A part of it may be left then, as after a crash.
    pub fn install(self, directory: &Path) -> io::Result<()> {
        (self.install)(directory)
    }
}

impl std::fmt::Debug for ReceivedFiles<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReceivedFiles")
    }
}

//! Why a data directory cannot be used, and what to do about it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::data_dir::sealed::Broken;

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// The data directory does not exist, or was never initialized.
    #[error(
        "{0} holds no node: run `synod init` for a new one. If this node has voted before, its votes are lost with \
         the directory; do not start it empty: put the directory back, or, if it is permanently lost, run `synod init \
         --replace`"
    )]
    NotInitialised(PathBuf),
    /// The directory is not empty.
    #[error(
        "{0} is not empty: a node is only initialised in a new or empty directory. If it has a file named `meta`, it \
         holds a node already: keep it"
    )]
    NotEmpty(PathBuf),
    /// A directory of the node is on tmpfs or ramfs, and the config does not allow that.
    #[error(
        "{0} is in memory (tmpfs or ramfs), so a reboot would lose acknowledged entries: use a directory on a disk. For \
         a throwaway cluster, set `allow_tmpfs = true`, or SYNOD_ALLOW_TMPFS=true with `synod start`"
    )]
    InMemory(PathBuf),
    /// Another process is using the data directory.
    #[error("{0} is in use by another process: two nodes must never share a directory")]
    InUse(PathBuf),
    /// The data directory belongs to another node or cluster, or has a different shard count where resharding is not
    /// possible.
    #[error("{path} belongs to {theirs}, but the configuration says {ours}: correct `dir` or the configuration")]
    Foreign {
        /// The data directory.
        path: PathBuf,
        /// The identity stored in the data directory.
        theirs: String,
        /// The identity in the config.
        ours: String,
    },
    /// The cluster was created with a different number of static groups.
    #[error(
        "{path} was made with `groups = {theirs}`, but the configuration says {ours}: put {theirs} back. The number \
         of static groups cannot change; dynamic groups are created with `synod group create`, and dropped with \
         `synod group drop`"
    )]
    Groups {
        /// The data directory.
        path: PathBuf,
        /// The number of static groups that the data directory was created with.
        theirs: u64,
        /// The number of static groups in the config.
        ours: u64,
    },
    /// The static groups were created with a different phase-2 quorum.
    #[error(
        "{path} was made with `phase_2 = {theirs}`, but the configuration says {ours}: correct the configuration. The \
         quorums of an existing group are changed with `synod member quorum`"
    )]
    Quorum {
        /// The data directory.
        path: PathBuf,
        /// The phase-2 quorum that the data directory was created with.
        theirs: u16,
        /// The phase-2 quorum in the config.
        ours: u16,
    },
    /// The data directory and the config disagree on whether the node is a witness.
    #[error(
        "{path} {}, and the configuration says otherwise: correct its `witnesses`. A node changes its kind only with a new \
         directory: set this one aside and run `synod init --replace`",
        if *.witness { "belongs to a witness, which keeps no entries" } else { "does not belong to a witness" }
    )]
    Kind {
        /// The data directory.
        path: PathBuf,
        /// Whether the data directory belongs to a witness.
        witness: bool,
    },
    /// The node lacks a state machine that its data was written with.
    #[error(
        "{0} was written with a state machine that this program does not run, and could lose data as a bare log: start \
         it with the program that wrote it, which for a key-value store is `synod kv serve`, `kv start` or `kv local`. \
         To give up the state machine's data instead, make {0}/machines an empty file"
    )]
    MachineMissing(PathBuf),
    /// A metadata file is damaged or missing.
    #[error(
        "{0} is damaged or gone, and this node cannot run safely without it: put it back, or, if it is permanently \
         lost, set the directory aside and run `synod init --replace`"
    )]
    Damaged(PathBuf),
    /// The file of registered nodes is damaged. The other nodes have the same data.
    #[error(
        "{0} is damaged: remove it and start the node; its peers resend the node registrations. Register any node \
         that no peer knows again (`synod member introduce`)"
    )]
    IntroducedDamaged(PathBuf),
    /// A metadata file has the format of another release.
    #[error(
        "{0} has the format of another release: run the release that wrote it (`synod meta show` lists the formats that a \
         directory uses). Nothing was changed"
    )]
    Format(PathBuf),
    /// The data directory was retired by a repair: its groups now run from another data directory.
    #[error(
        "{path} was repaired: {text}. It must not be started again, or there would be two histories. If the repaired \
         node is lost as well, or you discard it to repair with other options, remove {path}/repaired"
    )]
    Repaired {
        /// The retired data directory.
        path: PathBuf,
        /// Says which data directory now has the groups.
        text: String,
    },
    /// The node never ran, so there is nothing to repair.
    #[error("{0} was never started, so there is nothing in it: use `synod serve`")]
    NeverStarted(PathBuf),
    /// The node stopped while quarantining a WAL, so the data directory cannot be examined.
    #[error("{0} was about to set a damaged log aside when it stopped: start its node once to finish that")]
    HalfDone(PathBuf),
    /// A metadata file belongs to another data directory.
    #[error("{0} belongs to another directory: files were mixed up; put this directory's own file back")]
    MixedUp(PathBuf),
    /// A file system operation failed.
    #[error("{path}: {error}{}", hint(error))]
    Io {
        /// The file or directory that was accessed.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
}

impl DataDirError {
    /// The error for a metadata file that is damaged or has another release's format.
    pub(crate) fn broken(file: PathBuf, broken: Broken) -> Self {
        match broken {
            Broken::Damaged => Self::Damaged(file),
            Broken::Format => Self::Format(file),
        }
    }
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::PermissionDenied => " (make the directory writable for this user)",
        ErrorKind::StorageFull => " (free some space or choose another `dir`)",
        ErrorKind::ReadOnlyFilesystem => " (mount the volume read-write, or see the kernel log for why it is not)",
        _ => "",
    }
}

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError + '_ {
    move |error| DataDirError::Io { path: path.to_owned(), error }
}

//! Why a data directory cannot be used, and what to do about it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::data_dir::sealed::Broken;

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// It does not exist, or was never initialised.
    #[error(
        "{0} holds no node: run `synod init` for a new one. If this node has voted before, its votes are lost with \
         the directory; do not start it empty: put the directory back, or, if it is lost for good, run `synod init \
         --replace`"
    )]
    NotInitialised(PathBuf),
    /// The directory is not empty.
    #[error("{0} is not empty: a node is only initialised in a new or empty directory")]
    NotEmpty(PathBuf),
    /// Another process is using it.
    #[error("{0} is in use by another process: two nodes must never share a directory")]
    InUse(PathBuf),
    /// It belongs to another node or cluster, or has another number of shards in a place where that cannot change.
    #[error("{path} belongs to {theirs}, but the configuration says {ours}: correct `dir` or the configuration")]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// What it says.
        theirs: String,
        /// What the configuration says.
        ours: String,
    },
    /// The cluster began with another number of groups.
    #[error(
        "{path} was made with `groups = {theirs}`, but the configuration says {ours}: put {theirs} back. A cluster keeps the \
         number that it began with; more groups are made with `synod group create`, and dropped with `synod group drop`"
    )]
    Groups {
        /// The directory.
        path: PathBuf,
        /// What the directory was created with.
        theirs: u64,
        /// What the configuration says.
        ours: u64,
    },
    /// Its groups began with quorums of another size.
    #[error(
        "{path} was made with `phase_2 = {theirs}`, but the configuration says {ours}: correct the configuration. \
         The quorums of a group that is there are changed with `synod member quorum`"
    )]
    Quorum {
        /// The directory.
        path: PathBuf,
        /// What the directory was created with.
        theirs: u16,
        /// What the configuration says.
        ours: u16,
    },
    /// It belongs to a witness and the node is not one, or the other way round.
    #[error(
        "{path} {}, and the configuration says otherwise: correct its `witnesses`. A node changes its kind only with a new \
         directory: set this one aside and run `synod init --replace`",
        if *.witness { "belongs to a witness, which keeps no entries" } else { "does not belong to a witness" }
    )]
    Kind {
        /// The directory.
        path: PathBuf,
        /// Whether it is a witness's.
        witness: bool,
    },
    /// One of its own files is damaged or missing.
    #[error(
        "{0} is damaged or gone, and with it what this node must not forget: put it back, or, if it is lost for good, \
         set the directory aside and run `synod init --replace`"
    )]
    Damaged(PathBuf),
    /// The file of introduced nodes is damaged; other nodes know its contents too.
    #[error(
        "{0} is damaged: remove it and start the node, which is told again by the others whom they know. Should nobody else \
         know one, introduce it again (`synod member introduce`)"
    )]
    IntroducedDamaged(PathBuf),
    /// One of its own files was written by another release.
    #[error(
        "{0} has the format of another release: run the release that wrote it (`synod meta show` lists the formats that a \
         directory uses). Nothing was changed"
    )]
    Format(PathBuf),
    /// It was repaired: its groups continue elsewhere.
    #[error(
        "{path} was repaired: {text}. It must not be started again, or there would be two histories. Should what came of \
         the repair be lost as well, remove {path}/repaired"
    )]
    Repaired {
        /// The directory.
        path: PathBuf,
        /// Where they continue.
        text: String,
    },
    /// There is nothing in it that could be repaired.
    #[error("{0} was never started, so there is nothing in it: use `synod serve`")]
    NeverStarted(PathBuf),
    /// A start was interrupted in the middle of a step, so the directory must not be examined.
    #[error("{0} was about to set a damaged log aside when it stopped: start its node once, so that this is done")]
    HalfDone(PathBuf),
    /// One of its own files belongs to another directory.
    #[error("{0} belongs to another directory: files were mixed up; put this directory's own file back")]
    MixedUp(PathBuf),
    /// The file system refused.
    #[error("{path}: {error}{}", hint(error))]
    Io {
        /// The file.
        path: PathBuf,
        /// The error.
        error: io::Error,
    },
}

impl DirectoryError {
    /// What is wrong with a sealed file.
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

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DirectoryError + '_ {
    move |error| DirectoryError::Io { path: path.to_owned(), error }
}

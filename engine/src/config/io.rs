//! The I/O settings: `io`, `sync`, `disk` and `lone_write`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ConfigError;
use crate::platform::uring;

/// How shards wait for sockets and write their logs. Formats and guarantees are the same with each driver, so the nodes of a
/// cluster may differ, and a node may change its driver at any start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum IoDriver {
    /// io_uring where it works, and otherwise the portable driver.
    #[default]
    Auto,
    /// io_uring, under a glommio executor. Set this if your code starts glommio tasks on a shard.
    Uring,
    /// epoll or kqueue, and a writer thread for each log.
    Portable,
}

impl IoDriver {
    /// The driver that so many shards would get in this process: never `Auto`. A fallback is logged with its reason.
    ///
    /// # Errors
    /// For `Uring`, where io_uring cannot be used.
    pub fn resolve(self, shards: usize) -> Result<Self, ConfigError> {
        match self {
            Self::Portable => Ok(self),
            Self::Uring => uring::probe().map(|()| self).map_err(|why| {
                ConfigError::Invalid(format!(
                    "`io = \"uring\"`, but {why}. To run without io_uring, set `io = \"auto\"`"
                ))
            }),
            Self::Auto => {
                let Err(why) = uring::probe().and_then(|()| uring::probe_memory(shards)) else {
                    return Ok(Self::Uring);
                };
                let line = format!(
                    "using the portable I/O driver, with the same guarantees and some tens of microseconds more per commit: {why}"
                );
                if uring::IS_BUILT {
                    tracing::warn!("{line}");
                } else {
                    tracing::info!("{line}");
                }
                Ok(Self::Portable)
            }
        }
    }

    /// Earlier releases refuse a file with this key, so the default is not written.
    pub(super) fn is_auto(&self) -> bool {
        *self == Self::Auto
    }
}

impl fmt::Display for IoDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Auto => "auto",
            Self::Uring => "uring",
            Self::Portable => "portable",
        })
    }
}

/// When a vote counts as durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sync {
    /// After fdatasync: survives a power cut.
    #[default]
    Durable,
    /// Once the operating system has it: survives only a crash of the process. For measurements.
    Os,
}

/// How the log reaches the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskBackend {
    /// In the background, by the node's [`IoDriver`]: an io_uring or a writer thread for each shard.
    #[default]
    Uring,
    /// Blocking system calls on the shard's thread: for fault injection.
    Blocking,
}

/// How a page of the log is written when nothing else waits for the shard's thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LoneWrite {
    /// By a blocking call while such writes take less than 2 ms on average, otherwise through the ring.
    #[default]
    Auto,
    /// By a blocking call, which saves two wake-ups.
    Blocking,
    /// Through the ring or the writer thread, like every other write: the shard serves reads meanwhile.
    Ring,
}

//! The I/O settings: `io`, `sync`, `disk` and `lone_write`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ConfigError;
use crate::platform::uring;

/// How shards poll sockets and write their WALs. Formats and guarantees do not depend on the driver, so it may differ
/// between nodes and change at any restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum IoDriver {
    /// io_uring where it works, and otherwise the portable driver.
    #[default]
    Auto,
    /// io_uring, under a glommio executor. Set this if your code starts glommio tasks on a shard.
    Uring,
    /// epoll or kqueue, and a writer thread for each WAL.
    Portable,
}

impl IoDriver {
    /// The driver that this process would use for `shards` shards; never `Auto`. A fallback is logged with its reason.
    ///
    /// # Errors
    /// For `Uring`, if io_uring is unavailable.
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
pub enum Durability {
    /// After fdatasync: survives a power failure.
    #[default]
    Durable,
    /// Once written to the operating system, without a sync: survives only a process crash. For benchmarks.
    Os,
}

/// How WAL writes are performed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskBackend {
    /// Asynchronously, by the node's [`IoDriver`]: an io_uring or a writer thread for each shard.
    #[default]
    Uring,
    /// Blocking system calls on the shard's thread: for fault injection.
    Blocking,
}

/// How a small WAL frame (write batch) is written when the shard has no other work.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LoneWrite {
    /// Small WAL writes block while they average less than 2 ms, and are otherwise asynchronous.
    #[default]
    Auto,
    /// Small WAL writes block the shard's thread, which saves two wake-ups.
    Blocking,
    /// Small WAL writes are asynchronous, like all others, so the shard keeps serving reads.
    Ring,
}

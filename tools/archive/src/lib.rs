//! Continuous backup of a Synod cluster to object storage, and restore to a point. The manual is `docs/backup.md`.
//!
//! ```no_run
//! # async fn run(old: synod::client::Connector, new: synod::client::Connector) -> Result<(), synod_archive::Error> {
//! use synod_archive::{Archive, RestoreOptions, RunOptions};
//!
//! let archive = Archive::open("s3://backups/orders")?;
//! archive.run(&old, &RunOptions::default(), |_| {}).await?; // until the future is dropped
//! archive.restore(&new, &RestoreOptions::default(), |_| {}).await?;
//! # Ok(())
//! # }
//! ```
//!
//! All futures need a tokio runtime, and may be dropped at any time.
//!
//! Invariants:
//! - No object is ever changed. An archive advances only by creating its next manifest, which one writer wins.
//! - Data is durable before a manifest names it, and a manifest before the cluster may delete its entries.

#![forbid(unsafe_code)]

mod archiver;
mod bucket;
mod checkpoint;
mod chunks;
mod clock;
mod contents;
mod error;
mod format;
mod history;
mod inventory;
mod leftovers;
mod location;
mod needs;
mod packer;
mod plan;
mod prune;
mod reader;
mod restore;
mod state;
mod survey;
#[cfg(test)]
mod tests;
mod timeline;
mod verify;

use std::sync::Arc;

pub use archiver::{Round, RunOptions, release};
pub use contents::{ArchivedGroup, Contents, Gap};
pub use error::{Error, ErrorKind};
pub use object_store;
pub use plan::RestorePlan;
pub use prune::PrunePlan;
pub use reader::Reader;
pub use restore::{RestoreOptions, RestoreProgress};
pub use verify::Totals;

/// The backups of one cluster. Clones share their connections.
#[derive(Clone)]
pub struct Archive {
    bucket: bucket::Bucket,
}

impl Archive {
    /// Opens a directory, `file:///directory` or `s3://bucket/prefix`. S3's endpoint, region and credentials come from
    /// the usual `AWS_*` variables. S3 uses the process's default provider of `rustls`; with the feature `ring`, it
    /// installs that one if there is none.
    ///
    /// # Errors
    /// If the URL or a variable is invalid, or S3 has no provider.
    pub fn open(url: &str) -> Result<Self, Error> {
        let bucket = bucket::Bucket::new(url.trim_end_matches('/').into(), location::open(url)?);
        Ok(Self { bucket: bucket.in_directory(location::directory(url)) })
    }

    /// Uses any store whose writes are durable, and which supports [`object_store::PutMode::Create`].
    pub fn in_store(store: Arc<dyn object_store::ObjectStore>) -> Self {
        Self { bucket: bucket::Bucket::new(store.to_string(), store) }
    }
}

impl std::fmt::Debug for Archive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Archive({})", self.bucket)
    }
}

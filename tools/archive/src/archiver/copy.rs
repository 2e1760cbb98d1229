//! Copies entries into data objects.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use futures_util::TryStreamExt;
use synod::backup::Source;
use synod::client::AsyncClient;

use super::Key;
use crate::bucket::Bucket;
use crate::chunks;
use crate::error::Result;
use crate::format::{Change, Record};
use crate::packer::Packer;

pub(super) struct Copier {
    client: AsyncClient,
    packer: Packer,
    records: Mutex<Vec<Record>>,
}

impl Copier {
    pub(super) fn new(bucket: &Bucket, client: &AsyncClient, sequence: u64) -> Self {
        Self { client: client.clone(), packer: Packer::new(bucket, sequence), records: Mutex::default() }
    }

    /// Returns the records, once their pieces are durable.
    pub(super) async fn finish(self) -> Result<Vec<Record>> {
        self.packer.finish().await?;
        Ok(self.records.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn record(&self, (group, uid): Key, change: Change) {
        self.records.lock().unwrap_or_else(PoisonError::into_inner).push(Record { group, uid, change });
    }

    /// Copies a prefix of a range. No further read starts after `until`, and a read is abandoned at `deadline`. Returns
    /// whether one was.
    pub(super) async fn copy(&self, key: Key, mut rest: Range<u64>, until: Instant, deadline: Instant) -> Result<bool> {
        let mut reads = Source::new(&self.client, key.0, key.1).subscribe(rest.start);
        while !rest.is_empty() {
            let entries = match tokio::time::timeout_at(deadline.into(), reads.try_next()).await {
                Ok(Ok(Some(read))) => read.entries,
                Ok(Ok(None)) | Err(_) => return Ok(true),
                Ok(Err(error)) => {
                    self.record(key, Change::Gap(rest.start..error.first_index().ok_or(error)?.min(rest.end)));
                    break;
                }
            };
            let indexes = rest.start..rest.end.min(rest.start + entries.len() as u64);
            let plain = chunks::encode(&entries, indexes.clone().count());
            drop(entries);
            rest.start = indexes.end;
            self.record(key, Change::Entries { indexes, piece: self.packer.add(plain).await? });
            if Instant::now() > until {
                break;
            }
        }
        Ok(false)
    }
}

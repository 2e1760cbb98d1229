//! Copies the groups' states and new entries into data objects, for one round.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use synod::backup::{Claim, GroupState, Source};
use synod::client::AsyncClient;

use super::Key;
use crate::bucket::Bucket;
use crate::chunks;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Change, Record};
use crate::packer::Packer;
use crate::state::State;

/// The format of the key-value store's state machine.
const STORE_FORMAT: &str = "synod-kv";
/// After this time each group gets only one more read, so that one backlog does not delay all groups.
const ROUND_MAX: Duration = Duration::from_secs(2);
/// For a read that may return 64 MiB.
const LARGE_READ_TIMEOUT: Duration = Duration::from_secs(120);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Copier<'a> {
    client: &'a AsyncClient,
    state: &'a State,
    /// The claim for a new group.
    claim: Claim,
    packer: Packer,
    /// In the order of their pieces, which a restore then reads sequentially.
    records: Mutex<Vec<Record>>,
    /// Only one large entry is in memory.
    large_read: tokio::sync::Mutex<()>,
    started: Instant,
}

pub(crate) fn check_claim(state: &GroupState, archive: u32) -> Result<()> {
    let text = "the cluster does not continue this archive: it was restored or created anew, or has released the archive; \
                give it an archive at a new URL";
    state.claim.filter(|claim| claim.archive == archive).map(drop).ok_or_else(|| Error::refused(text))
}

/// The operator must learn this now, and not at the restore.
fn refuse_store(state: &GroupState) -> Result<()> {
    let text = "a key-value store cannot be restored from an archive, which could hold half a transaction across groups: \
                use `synod kv backup` and `synod kv restore`";
    if state.formats.iter().any(|name| name == STORE_FORMAT) { Err(Error::refused(text)) } else { Ok(()) }
}

impl<'a> Copier<'a> {
    pub(super) fn new(bucket: &Bucket, client: &'a AsyncClient, state: &'a State, claim: Claim) -> Self {
        let packer = Packer::new(bucket, state.position.sequence);
        Self {
            client,
            state,
            claim,
            packer,
            records: Mutex::default(),
            large_read: Default::default(),
            started: Instant::now(),
        }
    }

    pub(super) async fn finish(self) -> Result<Vec<Record>> {
        self.packer.finish().await?;
        Ok(self.records.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn record(&self, (group, uid): Key, change: Change) {
        self.records.lock().unwrap_or_else(PoisonError::into_inner).push(Record { group, uid, change });
    }

    /// Returns the log's end, unless the group is dropped or being restored.
    pub(super) async fn copy(&self, key @ (id, uid): Key) -> Result<Option<u64>> {
        let known = self.state.group(id, uid);
        let since = known.map_or(0, |known| known.state.bounds.next_index);
        let state = match self.claimed_state(key, since).await {
            Ok(state) if state.is_restoring => return Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                known.inspect(|_| self.record(key, Change::Dropped));
                return Ok(None);
            }
            state => state?,
        };
        let (start, end) = (known.map_or(state.bounds.first_index, |known| known.entries.end), state.bounds.next_index);
        if end < since {
            let text = format!(
                "the log has gone back from index {since} to {end}, as if all nodes ran on old copies of their data"
            );
            return Err(Error::refused(text).with_remedy("run `synod archive release`, and archive to a new URL"));
        }
        if known.is_none() && state.has_machine && !state.takes_checkpoints && start > 1 {
            tracing::error!(
                group = id,
                "the group cannot be restored: its log is trimmed, and its state machine takes no checkpoints"
            );
        }
        let has_large_entries = state.has_large_entries;
        self.record(key, Change::State { since, state: state.into() });
        let _turn = if has_large_entries { Some(self.large_read.lock().await) } else { None };
        let timeout = if has_large_entries { LARGE_READ_TIMEOUT } else { READ_TIMEOUT };
        self.copy_entries(key, start..end, timeout).await.map(|()| Some(end))
    }

    async fn claimed_state(&self, (id, uid): Key, since: u64) -> Result<GroupState> {
        let source = Source::new(self.client, id, uid);
        if since == 0 {
            refuse_store(&source.state(0).await?)?;
            source.claim(self.claim).await.map_err(|error| match error {
                synod::log::LogError::Conflict(_) => {
                    Error::from(error).with_remedy("end that archive with `synod archive release`")
                }
                error => error.into(),
            })?;
        }
        let state = source.state(since).await?;
        check_claim(&state, self.claim.archive).map(|()| state)
    }

    async fn copy_entries(&self, key: Key, mut rest: Range<u64>, timeout: Duration) -> Result<()> {
        let source = Source::new(&self.client.with_timeout(timeout), key.0, key.1);
        let mut reads = source.subscribe(rest.start);
        while !rest.is_empty() {
            // A subscription waits for ever at a replica that is cut off.
            let read = tokio::time::timeout(timeout, reads.try_next()).await.unwrap_or(Ok(None));
            let entries = match read {
                Ok(read) => {
                    read.ok_or_else(|| Error::new(ErrorKind::Cluster, "no replica has sent the entries"))?.entries
                }
                Err(error) => {
                    let first_index = error.first_index().ok_or(error)?.min(rest.end);
                    self.record(key, Change::Gap(rest.start..first_index));
                    (rest.start, reads) = (first_index, source.subscribe(first_index));
                    continue;
                }
            };
            let indexes = rest.start..rest.end.min(rest.start + entries.len() as u64);
            let plain = chunks::encode(&entries, indexes.clone().count());
            drop(entries);
            rest.start = indexes.end;
            self.record(key, Change::Entries { indexes, piece: self.packer.add(plain).await? });
            if self.started.elapsed() > ROUND_MAX {
                break;
            }
        }
        Ok(())
    }
}

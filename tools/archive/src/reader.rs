//! Reads a log that is longer than the cluster's disks.

use std::collections::VecDeque;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use synod::backup::Source;
use synod::client::{self, CallError, Connector};
use synod::{CommittedEntries, Entries, GroupId};

use crate::Archive;
use crate::archiver::check_claim;
use crate::bucket::Bucket;
use crate::chunks::{Chunk, Chunks};
use crate::error::{Error, Result};
use crate::history::History;
use crate::plan::{half_restored_warning, last_with};
use crate::survey::connect;

/// A group's entries, in order and once each: see [`Archive::read`].
pub struct Reader {
    bucket: Bucket,
    group: GroupId,
    uid: u128,
    source: Option<Source>,
    /// The index after those in `ready`.
    next_index: u64,
    ready: VecDeque<CommittedEntries>,
    input: Input,
}

enum Input {
    Archive(Chunks),
    Cluster(BoxStream<'static, std::result::Result<CommittedEntries, CallError>>),
    Failed(Error),
}

impl Archive {
    /// Reads a group from an index on. With a cluster, the reader passes over to the live log at the archive's end, and
    /// back to the archive if it falls behind the live log's start.
    ///
    /// # Errors
    /// If the archive lacks the group or that index, or is not this cluster's.
    pub async fn read(&self, group: GroupId, from_index: u64, cluster: Option<&Connector>) -> Result<Reader> {
        let history = History::open(&self.bucket).await?;
        let state = match cluster {
            Some(_) => history.newest().await?,
            None => last_with(&history, group, &mut Vec::new()).await?,
        };
        if state.absences.half_restored.contains(&group) {
            return Err(Error::refused(half_restored_warning(group)));
        }
        let next_index = from_index.max(1);
        let archived =
            state.groups.get(&group).ok_or_else(|| Error::refused(format_args!("the archive has no group {group}")))?;
        let uid = archived.uid;
        let first_index = archived.origin();
        if next_index < first_index {
            return Err(Error::refused(format_args!("the archive of group {group} begins at index {first_index}")));
        }
        let mut source = None;
        if let Some(cluster) = cluster {
            history.check_cluster(&state, &cluster.cluster)?;
            let live = source.insert(Source::new(&connect(cluster)?, group, uid)).state(u64::MAX).await?;
            check_claim(&live, state.position.archive)?;
        }
        let chunks = Chunks::new(&history, state.position, [(group, (uid, next_index..archived.entries.end))].into());
        Ok(Reader {
            bucket: self.bucket.clone(),
            group,
            uid,
            source,
            next_index,
            ready: VecDeque::new(),
            input: Input::Archive(chunks),
        })
    }
}

impl Reader {
    /// The next entries. `None` at the end of a sealed log, or of the archive if there is no cluster. Cancelling this
    /// call loses no entry.
    ///
    /// # Errors
    /// At a gap or a damaged object, or if the store or the cluster is unavailable. All later calls fail too.
    pub async fn next(&mut self) -> Result<Option<CommittedEntries>> {
        while self.ready.is_empty()
            && self.advance().await.inspect_err(|error| self.input = Input::Failed(error.clone()))?
        {}
        Ok(self.ready.pop_front())
    }

    /// Returns false at the end.
    async fn advance(&mut self) -> Result<bool> {
        match &mut self.input {
            Input::Failed(error) => return Err(error.clone()),
            Input::Archive(chunks) => match chunks.next().await? {
                Some(chunk) => self.queue(&chunk)?,
                None if self.source.is_some() => self.subscribe(),
                None => return History::open(&self.bucket).await?.check_end().await.map(|()| false),
            },
            Input::Cluster(reads) => match reads.try_next().await {
                Ok(None) => return Ok(false),
                Ok(Some(read)) => {
                    self.next_index += read.entries.len() as u64;
                    self.ready.push_back(read);
                }
                Err(error) if error.kind() == client::ErrorKind::Trimmed => {
                    // If this call is cancelled, the next one meets the same error.
                    self.subscribe();
                    let history = History::open(&self.bucket).await?;
                    let state = history.newest().await?;
                    let end = state
                        .group(self.group, self.uid)
                        .map(|group| group.entries.end)
                        .filter(|end| *end > self.next_index);
                    let end = end.ok_or_else(|| {
                        Error::refused(format_args!("{error}, and the archive lacks index {}", self.next_index))
                    })?;
                    self.input = Input::Archive(Chunks::new(
                        &history,
                        state.position,
                        [(self.group, (self.uid, self.next_index..end))].into(),
                    ));
                }
                Err(error) => return Err(error.into()),
            },
        }
        Ok(true)
    }

    fn subscribe(&mut self) {
        if let Some(source) = &self.source {
            self.input = Input::Cluster(source.subscribe(self.next_index).boxed());
        }
    }

    fn queue(&mut self, chunk: &Chunk) -> Result<()> {
        for (index, entry) in chunk.indexes.clone().zip(chunk.entries()) {
            if self.ready.back_mut().is_none_or(|last| last.entries.push(entry).is_err()) {
                let mut read = CommittedEntries::default();
                read.first_index = index;
                read.next_index = chunk.indexes.end;
                read.entries = Entries::one(entry).map_err(Error::refused)?;
                self.ready.push_back(read);
            }
        }
        self.next_index = chunk.indexes.end;
        Ok(())
    }
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").field("group", &self.group).finish_non_exhaustive()
    }
}

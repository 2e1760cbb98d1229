//! Reads the entries of many groups in one pass over the manifests, so that a shared object is fetched once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures_util::TryStreamExt;
use synod::{Entries, GroupId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::error::{Error, Result};
use crate::format::{Change, DataId, Name, Piece, Position, Record};
use crate::history::History;
use crate::state::State;

/// The limits of the pieces that are fetched at once.
const BATCH_BYTES: u64 = 16 << 20;
const BATCH_OBJECTS: usize = 32;

/// The uid and the wanted indexes of each group.
pub(crate) type Wanted = BTreeMap<GroupId, (u128, Range<u64>)>;

pub(crate) fn encode(entries: &Entries, count: usize) -> Vec<u8> {
    let lengths = || entries.iter().take(count).map(<[u8]>::len);
    let bytes = lengths().sum();
    // With spare capacity, the packer would copy the piece again.
    let mut plain = Vec::with_capacity(4 * count + bytes);
    for length in lengths() {
        plain.extend_from_slice(&(length as u32).to_le_bytes());
    }
    plain.extend_from_slice(&entries.concatenated()[..bytes]);
    plain
}

/// Consecutive entries of a group.
pub(crate) struct Chunk {
    pub(crate) group: GroupId,
    pub(crate) indexes: Range<u64>,
    /// The piece's entries, which include the wanted ones.
    stored: Range<u64>,
    plain: Bytes,
}

impl Chunk {
    fn split(&self) -> Option<(impl Iterator<Item = usize>, &[u8])> {
        let (lengths, data) = self.plain.split_at_checked(self.stored.clone().count().checked_mul(4)?)?;
        Some((lengths.as_chunks().0.iter().map(|length| u32::from_le_bytes(*length) as usize), data))
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &[u8]> + Send {
        let (lengths, mut data) = self.split().expect("a chunk is checked when it is read");
        let all = lengths.map_while(move |length| data.split_off(..length));
        all.skip((self.indexes.start - self.stored.start) as usize).take(self.indexes.clone().count())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.plain.len()
    }
}

/// Yields exactly the wanted entries, in each group's order, or fails. A task reads ahead.
pub(crate) struct Chunks {
    batches: mpsc::Receiver<Vec<Chunk>>,
    ready: std::vec::IntoIter<Chunk>,
    task: JoinSet<Result<()>>,
}

impl Chunks {
    pub(crate) fn new(history: &History, point: Position, wanted: Wanted) -> Self {
        let (sender, batches) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(scan(history.clone(), point, wanted, sender));
        Self { batches, ready: Default::default(), task }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Chunk>> {
        while self.ready.len() == 0 {
            let Some(batch) = self.batches.recv().await else {
                return self.task.join_next().await.transpose()?.transpose().map(|_| None);
            };
            self.ready = batch.into_iter();
        }
        Ok(self.ready.next())
    }
}

/// The last summary up to `point` that has none of the wanted entries yet.
pub(crate) async fn point_before(history: &History, point: Position, wanted: &Wanted) -> Result<Option<Position>> {
    let is_early = |state: &State| {
        state.position.sequence <= point.sequence
            && wanted.iter().all(|(id, (uid, indexes))| {
                state.group(*id, *uid).is_none_or(|group| group.entries.end <= indexes.start)
            })
    };
    Ok(history.search(is_early).await?.map(|state| state.position))
}

async fn scan(history: History, point: Position, mut wanted: Wanted, sender: mpsc::Sender<Vec<Chunk>>) -> Result<()> {
    wanted.retain(|_, (_, indexes)| !indexes.is_empty());
    let first = point_before(&history, point, &wanted).await?.map_or(0, |before| before.sequence + 1);
    let mut manifests = history.manifests(point.archive, first..=point.sequence).await?;
    let bucket = &history.bucket;
    let mut batch = Batch::default();
    let mut gap = None;
    while !wanted.is_empty()
        && gap.is_none()
        && let Some(manifest) = manifests.try_next().await?
    {
        for Record { group, uid, change } in manifest.records {
            let Some((_, rest)) = wanted.get_mut(&group).filter(|(wanted, _)| *wanted == uid) else { continue };
            match change {
                Change::Entries { indexes: stored, piece } if stored.contains(&rest.start) => {
                    let indexes = rest.start..stored.end.min(rest.end);
                    rest.start = indexes.end;
                    if batch.push(piece, Chunk { group, indexes, stored, plain: Bytes::new() }) {
                        let _ = sender.send(std::mem::take(&mut batch).fetch(bucket).await?).await;
                    }
                }
                Change::Gap(lost) if lost.contains(&rest.start) => gap = Some((group, lost)),
                _ => {}
            }
            if rest.is_empty() {
                wanted.remove(&group);
            }
        }
    }
    let _ = sender.send(batch.fetch(bucket).await?).await;
    if let Some((group, Range { start, end })) = gap {
        let text = format!("the archive has a gap from index {start}, and continues at {end}");
        return Err(Error::refused(text).in_group(group));
    }
    wanted.pop_first().map_or(Ok(()), |(group, (_, rest))| Err(history.lacks(group, rest.start)))
}

#[derive(Default)]
struct Batch {
    pieces: Vec<Piece>,
    chunks: Vec<Chunk>,
    objects: BTreeSet<DataId>,
    bytes: u64,
}

impl Batch {
    /// Returns whether the batch is full.
    fn push(&mut self, piece: Piece, chunk: Chunk) -> bool {
        self.pieces.push(piece);
        self.chunks.push(chunk);
        self.objects.insert(piece.object);
        self.bytes += u64::from(piece.plain_bytes) + size_of::<(Piece, Chunk)>() as u64;
        self.bytes >= BATCH_BYTES || self.objects.len() >= BATCH_OBJECTS
    }

    async fn fetch(mut self, bucket: &Bucket) -> Result<Vec<Chunk>> {
        for ((plain, chunk), piece) in
            bucket.pieces(&self.pieces).await?.into_iter().zip(&mut self.chunks).zip(self.pieces)
        {
            chunk.plain = plain;
            if chunk.split().is_none_or(|(lengths, data)| lengths.sum::<usize>() != data.len()) {
                return Err(bucket.damaged(Name::Data(piece.object), "does not match its manifest"));
            }
        }
        Ok(self.chunks)
    }
}

//! Lists, verifies and prunes an archive.
//!
//! Invariant: pruning deletes only what neither the floor nor a later manifest needs, and only after a manifest has
//! announced that floor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::SystemTime;

use futures_util::{StreamExt, TryStreamExt, stream};
use synod::GroupId;

use crate::Archive;
use crate::checkpoint::Layout;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{
    self, Change, Checkpoint, DATA, FLOORS, MANIFESTS, Manifest, Name, Piece, Position, Record, SUMMARIES, Time,
};
use crate::history::History;
use crate::state::State;

const READS_IN_FLIGHT: usize = 8;
/// The limit on the plain bytes that one read verifies, beyond its first piece.
const VERIFIED_BYTES_MAX: u64 = 8 << 20;
/// The most damaged objects that an error names.
const NAMED_MAX: usize = 10;

/// The points that an archive offers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Contents {
    /// The id of the archived cluster.
    pub cluster: String,
    /// The time of the oldest point.
    pub oldest: SystemTime,
    /// The time of the newest point. An idle cluster adds none.
    pub newest: SystemTime,
    /// The groups at the newest point.
    pub groups: Vec<ArchivedGroup>,
    /// The dropped groups, each with the time of its last point.
    pub dropped: Vec<(GroupId, SystemTime)>,
    /// The entries that were deleted before they were archived.
    pub gaps: Vec<Gap>,
}

/// A group at the newest point of an archive.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ArchivedGroup {
    /// The group's id.
    pub group: GroupId,
    /// The archived entries, except for gaps.
    pub indexes: Range<u64>,
    /// The last index that the newest checkpoint covers.
    pub checkpoint_index: Option<u64>,
    /// False while the group's state machine needs a checkpoint that the archive lacks.
    pub is_restorable: bool,
}

/// Entries that an archive lacks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Gap {
    /// The group's id.
    pub group: GroupId,
    /// The missing entries.
    pub indexes: Range<u64>,
    /// The time of the last point before the gap.
    pub after: SystemTime,
}

/// How much was verified or deleted.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Totals {
    /// The number of objects.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl Archive {
    /// Describes the archive.
    ///
    /// # Errors
    /// If there is no archive, or its summaries and last manifests are unreadable.
    pub async fn list(&self) -> Result<Contents> {
        let history = History::open(&self.bucket).await?;
        let (floor, State { position, cluster, groups, losses }) = (history.floor().await?, history.newest().await?);
        let groups = groups.into_iter().map(|(id, group)| ArchivedGroup {
            group: id,
            indexes: floor.first_index(id, &group)..group.entries.end,
            checkpoint_index: group.checkpoint.map(|checkpoint| checkpoint.index),
            is_restorable: group.restore_index().is_some(),
        });
        let (mut dropped, mut gaps) = (Vec::new(), Vec::new());
        for loss in losses {
            match loss.gap {
                Some(indexes) => gaps.push(Gap { group: loss.group, indexes, after: loss.before.time.into() }),
                None => dropped.push((loss.group, loss.before.time.into())),
            }
        }
        let (oldest, newest) = (floor.position.time.into(), position.time.into());
        Ok(Contents { cluster, oldest, newest, groups: groups.collect(), dropped, gaps })
    }

    /// Reads and checks everything that any point needs. Returns the totals of the data. [`Archive::list`] has the gaps.
    ///
    /// # Errors
    /// [`ErrorKind::Damaged`] names the objects that are missing, cut or altered.
    pub async fn verify(&self, mut on_progress: impl FnMut(Totals)) -> Result<Totals> {
        let history = History::open(&self.bucket).await?;
        let mut needs = Needs::new(&history, history.floor().await?, history.newest().await?.position).await?;
        let (mut objects, mut totals, mut damage) = (BTreeSet::new(), Totals::default(), BTreeMap::new());
        while let Some(mut pieces) = needs.next().await? {
            pieces.sort_by_key(|piece| (piece.object, piece.offset));
            let mut bytes = 0;
            let reads = pieces.chunk_by(|one, next| {
                bytes += u64::from(next.plain_bytes);
                let continues = one.object == next.object && bytes <= VERIFIED_BYTES_MAX;
                bytes *= u64::from(continues);
                continues
            });
            let reads = stream::iter(Vec::from_iter(reads.map(<[_]>::to_vec)));
            let read = |pieces: Vec<Piece>| async { (self.bucket.pieces(&pieces).await.map(drop), pieces) };
            let mut reads = reads.map(read).buffer_unordered(READS_IN_FLIGHT);
            while let Some((result, pieces)) = reads.next().await {
                match result {
                    Err(error) if error.kind() == ErrorKind::Damaged => {
                        _ = damage.insert(pieces[0].object, error.to_string())
                    }
                    result => result?,
                }
                totals.objects += u64::from(objects.insert(pieces[0].object));
                totals.bytes += pieces.iter().map(|piece| u64::from(piece.stored_bytes)).sum::<u64>();
                on_progress(totals);
            }
        }
        let (count, named) = (damage.len(), Vec::from_iter(damage.into_values().take(NAMED_MAX)).join("\n"));
        if count == 0 {
            Ok(totals)
        } else {
            Err(Error::new(ErrorKind::Damaged, format_args!("damaged objects: {count}\n{named}")))
        }
    }

    /// Deletes what only points before a time need. A restore to that time, or a later one, stays possible. Archivers
    /// may run meanwhile; a restore of an earlier point fails.
    ///
    /// # Errors
    /// If the store fails; or, before anything is deleted, if a manifest that stays is damaged.
    pub async fn prune(&self, before: SystemTime) -> Result<Totals> {
        let (bucket, mut history) = (&self.bucket, History::open(&self.bucket).await?);
        let (wanted, mut newest) = (history.at(before.into()).await?, history.newest().await?);
        if let Some(floor) = wanted.filter(|floor| floor.position.sequence > newest.position.floor) {
            bucket.put(Name::Summary(floor.position.sequence), format::encode(&floor).into()).await?;
            history.append(&mut newest, &[], Time::default(), floor.position.sequence).await?;
        }
        // This may be the floor of an interrupted or a concurrent pruning.
        let (sequence, floor) = (newest.position.floor, history.summary(newest.position.floor).await?);
        let (mut needs, mut kept) = (Needs::new(&history, floor, newest.position).await?, BTreeSet::new());
        while let Some(pieces) = needs.next().await? {
            kept.extend(pieces.iter().map(|piece| Name::Data(piece.object)));
        }
        let runs = needs.old_manifests.chunk_by(|one, next| next - one <= 1).map(|run| run[0]..=run[run.len() - 1]);
        bucket.put(Name::Floor(sequence), format::encode(&Vec::from_iter(runs)).into()).await?;
        kept.extend(needs.old_manifests.into_iter().map(Name::Manifest));
        let mut totals = Totals::default();
        // Summaries go first: by them a writer notices that manifests may be gone.
        for (folder, end) in [(SUMMARIES, sequence), (MANIFESTS, sequence + 1), (DATA, sequence), (FLOORS, sequence)] {
            let mut objects = bucket.list(folder, None).await?;
            objects.retain(|name, _| name.sequence() < end && !kept.contains(name));
            totals.objects += objects.len() as u64;
            totals.bytes += objects.values().sum::<u64>();
            bucket.delete(folder, objects.into_keys().collect()).await?;
        }
        Ok(totals)
    }
}

/// Yields the pieces that the points from a floor on need, and checks that their manifests are complete.
struct Needs<'a> {
    history: &'a History,
    /// The manifests up to the floor, and the first damage among them. It matters only if entries are then missing.
    earlier: stream::Fuse<stream::BoxStream<'static, Result<Manifest>>>,
    damage: Option<Error>,
    manifests: stream::BoxStream<'static, Result<Manifest>>,
    /// The floor, and then the state after the last manifest.
    state: State,
    /// The floor's entries that are still to be found.
    missing: BTreeMap<(GroupId, u128), Range<u64>>,
    /// Checkpoints whose blocks are still to be listed, each with the oldest data that no earlier checkpoint has listed.
    checkpoints: Vec<(Checkpoint, u64)>,
    /// The manifests with the floor's entries.
    old_manifests: Vec<u64>,
}

impl<'a> Needs<'a> {
    async fn new(history: &'a History, floor: State, last: Position) -> Result<Self> {
        Ok(Self {
            history,
            earlier: history.manifests(last.archive, 0..=floor.position.sequence).await?.fuse(),
            damage: None,
            manifests: history.manifests(last.archive, floor.position.sequence + 1..=last.sequence).await?,
            missing: floor.groups.iter().map(|(id, of)| ((*id, of.uid), of.kept_index()..of.entries.end)).collect(),
            checkpoints: floor.groups.values().filter_map(|group| Some((group.checkpoint?, 0))).collect(),
            state: floor,
            old_manifests: Vec::new(),
        })
    }

    async fn next(&mut self) -> Result<Option<Vec<Piece>>> {
        const PIECES: usize = 4096;
        let (bucket, mut pieces) = (&self.history.bucket, Vec::new());
        while pieces.len() < PIECES {
            if !self.checkpoints.is_empty() {
                let some = self.checkpoints.split_off(self.checkpoints.len().saturating_sub(4 * READS_IN_FLIGHT));
                let read = |(checkpoint, oldest): (Checkpoint, u64)| async move {
                    let layout = Layout::read(bucket, checkpoint).await?;
                    let new = layout.pieces().filter(|piece| piece.object.sequence >= oldest);
                    Ok::<_, Error>(Vec::from_iter(new.chain([checkpoint.layout])))
                };
                pieces.extend(futures_util::future::try_join_all(some.into_iter().map(read)).await?.concat());
            } else if let Some(manifest) = self.earlier.next().await {
                match manifest {
                    Err(error) if error.kind() == ErrorKind::Damaged => _ = self.damage.get_or_insert(error),
                    manifest => self.add(manifest?, &mut pieces).await?,
                }
            } else if let Some(manifest) = self.manifests.try_next().await? {
                self.add(manifest, &mut pieces).await?;
            } else if let Some(((group, _), rest)) = self.missing.iter().find(|(_, rest)| !rest.is_empty()) {
                return Err(self.damage.take().unwrap_or_else(|| self.history.lacks(*group, rest.start)));
            } else {
                break;
            }
        }
        Ok(Some(pieces).filter(|pieces| !pieces.is_empty()))
    }

    async fn add(&mut self, mut manifest: Manifest, pieces: &mut Vec<Piece>) -> Result<()> {
        let sequence = manifest.position.sequence;
        let is_old = sequence <= self.state.position.sequence;
        for Record { group, uid, change } in &manifest.records {
            match (change, self.missing.get_mut(&(*group, *uid))) {
                (Change::Entries { indexes, piece }, Some(rest))
                    if is_old && indexes.contains(&rest.start) && rest.start < rest.end =>
                {
                    rest.start = indexes.end;
                    self.old_manifests.extend((self.old_manifests.last() != Some(&sequence)).then_some(sequence));
                    pieces.push(*piece);
                }
                _ if is_old => {}
                (Change::Entries { piece, .. }, _) => pieces.push(*piece),
                (Change::Checkpoint { checkpoint, .. }, _) => {
                    self.checkpoints.push((*checkpoint, checkpoint.layout.object.sequence))
                }
                _ => {}
            }
        }
        if !is_old {
            self.state.advance(&mut manifest);
            if self.history.summaries.binary_search(&sequence).is_ok()
                && self.history.summary(sequence).await? != self.state
            {
                return Err(self
                    .history
                    .bucket
                    .damaged(Name::Summary(sequence), "does not match the manifests before it"));
            }
        }
        Ok(())
    }
}

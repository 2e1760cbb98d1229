//! The pieces that the [plans](crate::plan) of all points from a floor on read.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::{StreamExt, TryStreamExt, stream};
use synod::GroupId;

use crate::checkpoint::Layout;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Change, Checkpoint, Manifest, Name, Piece, Position, Record};
use crate::history::History;
use crate::state::State;

const LAYOUTS_IN_FLIGHT: usize = 32;

/// Yields the pieces that the points from a floor on need, and checks that their manifests are complete.
pub(crate) struct Needs {
    history: History,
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

impl Needs {
    pub(crate) async fn new(history: &History, floor: State, last: Position) -> Result<Self> {
        Ok(Self {
            history: history.clone(),
            earlier: history.manifests(last.archive, 0..=floor.position.sequence).await?.fuse(),
            damage: None,
            manifests: history.manifests(last.archive, floor.position.sequence + 1..=last.sequence).await?,
            missing: floor.groups.iter().map(|(id, of)| ((*id, of.uid), of.kept_index()..of.entries.end)).collect(),
            checkpoints: floor.groups.values().filter_map(|group| Some((group.checkpoint?, 0))).collect(),
            state: floor,
            old_manifests: Vec::new(),
        })
    }

    /// Adds the points up to a later manifest, once all earlier pieces are yielded.
    pub(crate) async fn extend(&mut self, last: Position) -> Result<()> {
        self.manifests = self.history.manifests(last.archive, self.state.position.sequence + 1..=last.sequence).await?;
        Ok(())
    }

    pub(crate) fn old_manifests(&self) -> &[u64] {
        &self.old_manifests
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Piece>>> {
        const PIECES: usize = 4096;
        let bucket = &self.history.bucket.clone();
        let mut pieces = Vec::new();
        while pieces.len() < PIECES {
            if !self.checkpoints.is_empty() {
                let some = self.checkpoints.split_off(self.checkpoints.len().saturating_sub(LAYOUTS_IN_FLIGHT));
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
        Ok(if pieces.is_empty() { None } else { Some(pieces) })
    }

    async fn add(&mut self, manifest: Manifest, pieces: &mut Vec<Piece>) -> Result<()> {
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
            self.history.advance(&mut self.state, manifest)?;
            if self.history.summaries.binary_search(&sequence).is_ok()
                && !self.history.summary(sequence).await?.matches(&self.state)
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

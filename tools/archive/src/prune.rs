//! Deletes the objects that only old points need.
//!
//! Invariant: an object goes only after a manifest has announced a floor that does not need it; or, on a full disk, if
//! no later manifest could name it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use futures_util::TryStreamExt;
use synod::GroupId;

use crate::Archive;
use crate::bucket::Bucket;
use crate::checkpoint::find_damage;
use crate::error::{Detail, Error, Result};
use crate::format::{self, Change, DATA, FLOORS, MANIFESTS, MARKERS, Name, SUMMARIES, Time};
use crate::history::{Boundary, Draft, History};
use crate::needs::Needs;
use crate::state::State;
use crate::verify::Totals;

/// The effects of a pruning: see [`Archive::prune_if`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PrunePlan {
    /// The time of the oldest point that stays.
    pub oldest: SystemTime,
    /// The number of points that go, and of all points.
    pub points: (u64, u64),
    /// The dropped groups whose last points go.
    pub dropped: Vec<GroupId>,
    /// The objects that go.
    pub totals: Totals,
}

impl Archive {
    /// Deletes what only points before a time need. A restore to that time, or a later one, stays possible. Archivers
    /// may run meanwhile; a restore of an earlier point fails.
    ///
    /// # Errors
    /// If the store fails; or, before anything is deleted, if a manifest that stays or a checkpoint of the new oldest
    /// point is damaged.
    pub async fn prune(&self, before: SystemTime) -> Result<Totals> {
        Ok(self.prune_if(before, |_| true).await?.unwrap_or_default())
    }

    /// Like [`Archive::prune`], but changes nothing and returns `None` unless the caller `approves` the plan.
    ///
    /// # Errors
    /// As for [`Archive::prune`].
    pub async fn prune_if(
        &self,
        before: SystemTime,
        approves: impl FnOnce(&PrunePlan) -> bool,
    ) -> Result<Option<Totals>> {
        let mut pruning = Pruning::new(&self.bucket, before.into()).await?;
        let plan = pruning.describe().await?;
        if !approves(&plan) {
            return Ok(None);
        }
        // These go first, since a full disk needs their space for the announcement.
        for folder in FOLDERS {
            pruning.deleted.add(self.bucket.leftovers(folder, true).await?);
        }
        match pruning.announce().await {
            Err(error) if error.detail() == Detail::Full => {
                pruning.make_room().await?;
                pruning.announce().await?;
            }
            announced => announced?,
        }
        // Summaries go first: by them a writer notices that manifests may be gone.
        for folder in FOLDERS {
            let garbage = pruning.garbage(folder).await?;
            pruning.delete(folder, garbage).await?;
        }
        Ok(Some(pruning.deleted))
    }
}

const FOLDERS: [&str; 5] = [SUMMARIES, MANIFESTS, DATA, FLOORS, MARKERS];

struct Pruning {
    history: History,
    floor: State,
    newest: State,
    needs: Needs,
    kept: BTreeSet<Name>,
    deleted: Totals,
}

impl Pruning {
    async fn new(bucket: &Bucket, before: Time) -> Result<Self> {
        let history = History::open(bucket).await?;
        let wanted = history.at(before).await?.map(Boundary::certain).transpose()?;
        let newest = history.newest().await?;
        let floor = match wanted.filter(|floor| floor.position.sequence > newest.position.floor) {
            Some(floor) => floor,
            // This may be the floor of an interrupted or a concurrent pruning.
            None => history.summary(newest.position.floor).await?,
        };
        if floor.position.sequence > history.summaries[0] {
            // A restore could no longer fall back to an earlier checkpoint.
            let checkpoints =
                Vec::from_iter(floor.groups.iter().filter_map(|(id, group)| Some((*id, group.checkpoint?))));
            if let Some((id, damage)) = find_damage(bucket, checkpoints).await?.pop() {
                return Err(damage.in_group(id).with_remedy("nothing was deleted: prune up to another checkpoint"));
            }
        }
        let needs = Needs::new(&history, floor.clone(), newest.position).await?;
        let mut this = Self { history, floor, newest, needs, kept: BTreeSet::new(), deleted: Totals::default() };
        this.keep_needed().await.map(|()| this)
    }

    async fn keep_needed(&mut self) -> Result<()> {
        while let Some(pieces) = self.needs.next().await? {
            self.kept.extend(pieces.iter().map(|piece| Name::Data(piece.object)));
        }
        self.kept.extend(self.needs.old_manifests().iter().copied().map(Name::Manifest));
        Ok(())
    }

    async fn garbage(&mut self, folder: &str) -> Result<BTreeMap<Name, u64>> {
        let floor = self.floor.position.sequence;
        let end = if folder == MANIFESTS { floor + 1 } else { floor };
        let mut objects = self.history.bucket.list(folder, None).await?;
        objects.retain(|name, _| name.sequence() < end && !self.kept.contains(name));
        Ok(objects)
    }

    async fn describe(&mut self) -> Result<PrunePlan> {
        let mut totals = Totals::default();
        for folder in FOLDERS {
            totals.add(self.garbage(folder).await?.into_values());
            totals.add(self.history.bucket.leftovers(folder, false).await?);
        }
        let old = self.history.summaries[0];
        let new = self.floor.position.sequence;
        let drops = self.newest.losses.iter().filter(|loss| loss.gap.is_none() && loss.before.sequence < new);
        Ok(PrunePlan {
            oldest: self.newest.timeline.time_of(self.floor.position).into(),
            points: (new.saturating_sub(old), self.newest.position.sequence + 1 - old),
            dropped: drops.map(|loss| loss.group).collect(),
            totals,
        })
    }

    /// Makes the new floor the oldest point.
    async fn announce(&mut self) -> Result<()> {
        let bucket = self.history.bucket.clone();
        let floor = self.floor.position.sequence;
        if floor <= self.history.summaries[0] {
            return Ok(());
        }
        if self.history.is_outdated().await? {
            return Err(Error::refused("another pruning has run meanwhile: try again"));
        }
        bucket.put(Name::Summary(floor), format::encode(&self.floor).into()).await?;
        self.history.append(&mut self.newest, Draft { floor, ..Draft::default() }).await?;
        self.needs.extend(self.newest.position).await?;
        self.keep_needed().await?;
        let runs = self.needs.old_manifests().chunk_by(|one, next| next - one <= 1);
        let runs = format::encode(&Vec::from_iter(runs.map(|run| run[0]..=run[run.len() - 1])));
        bucket.put(Name::Floor(floor), runs.into()).await
    }

    /// Deletes the data objects that consist only of entries from before the floor. An archiver may be about to name
    /// the rest of any other object.
    async fn make_room(&mut self) -> Result<()> {
        let mut garbage = self.garbage(DATA).await?;
        let position = self.floor.position;
        let mut manifests = self.history.manifests(position.archive, 0..=position.sequence).await?;
        let mut named = BTreeMap::new();
        while let Some(manifest) = manifests.try_next().await? {
            for record in manifest.records {
                if let Change::Entries { piece, .. } = record.change {
                    *named.entry(Name::Data(piece.object)).or_default() += u64::from(piece.stored_bytes);
                }
            }
        }
        garbage.retain(|name, bytes| named.get(name) == Some(bytes));
        self.delete(DATA, garbage).await
    }

    async fn delete(&mut self, folder: &str, objects: BTreeMap<Name, u64>) -> Result<()> {
        self.deleted.add(objects.values().copied());
        self.history.bucket.delete(folder, objects.into_keys().collect()).await
    }
}

impl Totals {
    fn add(&mut self, sizes: impl IntoIterator<Item = u64>) {
        for bytes in sizes {
            self.objects += 1;
            self.bytes += bytes;
        }
    }
}

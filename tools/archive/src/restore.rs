//! Restores groups. All of them begin, then get their checkpoints and entries, and only then open.

mod room;
mod target;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use synod::GroupId;
use synod::backup::Restore;
use synod::client::Connector;

use self::target::Target;
use crate::Archive;
use crate::checkpoint::{Layout, find_damage};
use crate::chunks::Chunks;
use crate::error::{Error, ErrorKind, Result};
use crate::history::History;
use crate::inventory;
use crate::plan::{Plan, RestorePlan};
use crate::state::Group;

const COMMANDS_IN_FLIGHT: usize = 256;
const UPLOADS_IN_FLIGHT: usize = 8;
/// The limit on uncommitted entries, of all groups together.
const UNCOMMITTED_BYTES_MAX: usize = 32 << 20;
/// A change of leader interrupts the upload of a checkpoint.
const ATTEMPTS: usize = 4;
/// The nodes may still be starting.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The settings of [`Archive::restore`]. The default is all groups, at the newest point.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The groups to restore; empty for all. A single dropped group is restored to its last point.
    pub groups: Vec<GroupId>,
    /// Restores the last point that is not later than this time. Unless it is exactly the time of a point, that point
    /// must have all commits up to three seconds before.
    pub time: Option<SystemTime>,
    /// Restores one group up to and including this index.
    pub index: Option<u64>,
    /// The number of replicas of each group that the cluster lacks. By default, every node gets one.
    pub copies: Option<usize>,
    /// Restores one group under this id.
    pub into: Option<GroupId>,
    /// Gives a group that had a window one again, although that may delete restored entries. By default, the group
    /// keeps them until they are trimmed.
    pub window: bool,
    /// Restores a point although it is known to lack a group, the entries before a gap, or entries that were committed
    /// over three seconds earlier. By default, such a point is refused.
    pub allows_incomplete: bool,
}

/// The progress of [`Archive::restore`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoreProgress {
    /// The time of the point. No restored entry was committed later.
    pub time: SystemTime,
    /// The number of groups.
    pub groups: usize,
    /// The bytes of checkpoints that are restored, and their total.
    pub checkpoint_bytes: (u64, u64),
    /// The entries that are restored, and their total.
    pub entries: (u64, u64),
}

impl Archive {
    /// Describes a restore without a cluster. Reads its checkpoints, and checks that its entries are stored.
    ///
    /// # Errors
    /// If the archive lacks the point, or is damaged or unavailable.
    pub async fn plan_restore(&self, options: &RestoreOptions) -> Result<RestorePlan> {
        let plan = self.plan(options).await?;
        inventory::take(&plan).await?;
        Ok(plan.describe())
    }

    /// A group begins only once, so a damaged checkpoint must be found before that.
    async fn plan(&self, options: &RestoreOptions) -> Result<Plan> {
        let mut plan = Plan::new(History::open(&self.bucket).await?, options).await?;
        let mut unchecked = Vec::from_iter(plan.groups.keys().copied());
        if plan.checkpoint_bytes() > 0 {
            tracing::info!(bytes = plan.checkpoint_bytes(), "verifying the checkpoints");
        }
        while !unchecked.is_empty() {
            let checkpoints =
                Vec::from_iter(unchecked.drain(..).filter_map(|id| Some((id, plan.groups[&id].checkpoint?))));
            for (id, damage) in find_damage(&self.bucket, checkpoints).await? {
                plan.fall_back(id, damage).await?;
                unchecked.push(id);
            }
        }
        Ok(plan)
    }

    /// Restores groups into a running cluster in which they are empty or missing. Nobody can read or write a group until
    /// all groups are complete. After an interruption, the same call continues.
    ///
    /// Each group gets a prefix of its log, but the prefixes are not from one instant: see `docs/backup.md`.
    ///
    /// # Errors
    /// If the archive lacks the point or is damaged, a group has data, or the cluster or the store is unavailable.
    pub async fn restore(
        &self,
        cluster: &Connector,
        options: &RestoreOptions,
        mut on_progress: impl FnMut(&RestoreProgress),
    ) -> Result<RestoreProgress> {
        let plan = self.plan(options).await?;
        for warning in &plan.warnings {
            tracing::warn!("{warning}");
        }
        let mut target = Target::new(&plan, inventory::take(&plan).await?, cluster, options)?;
        let mut attempts = 1;
        loop {
            match async { plan.run(&target.begin().await?, &mut on_progress).await }.await {
                Err(error) if error.kind() == ErrorKind::Cluster && attempts < ATTEMPTS => {
                    tracing::warn!(%error, "the restore has failed: retrying");
                    tokio::time::sleep(RETRY_PAUSE).await;
                    attempts += 1;
                }
                Err(error) if matches!(error.kind(), ErrorKind::Cluster | ErrorKind::Store) => {
                    return Err(error.with_remedy(format_args!(
                        "the same restore continues from here, with --time {} if the archive still grows",
                        plan.point.time
                    )));
                }
                result => return result,
            }
        }
    }
}

impl Plan {
    fn checkpoint_bytes(&self) -> u64 {
        self.groups.values().filter_map(|group| group.checkpoint).map(|checkpoint| checkpoint.bytes).sum()
    }

    async fn run(
        &self,
        restores: &BTreeMap<GroupId, Restore>,
        on_progress: impl FnMut(&RestoreProgress),
    ) -> Result<RestoreProgress> {
        let entries = self.groups.iter().fold((0, 0), |(done, all), (id, group)| {
            (done + restores[id].next_index() - group.kept_index(), all + group.entries.end - group.kept_index())
        });
        let time = self.point.time.into();
        let groups = self.groups.len();
        let checkpoint_bytes = (0, self.checkpoint_bytes());
        let progress = Mutex::new((RestoreProgress { time, groups, checkpoint_bytes, entries }, on_progress));
        let report = &|checkpoint_bytes, entries| {
            let (progress, on_progress) = &mut *progress.lock().unwrap_or_else(PoisonError::into_inner);
            progress.checkpoint_bytes.0 += checkpoint_bytes;
            progress.entries.0 += entries;
            on_progress(progress);
        };
        let ids = Vec::from_iter(self.groups.keys().copied());
        each(ids.clone(), UPLOADS_IN_FLIGHT, |id| {
            self.load(&self.groups[&id], &restores[&id], move |bytes| report(bytes, 0))
        })
        .await?;
        self.fill(restores, |entries| report(0, entries)).await?;
        let open = |id| {
            let (opening, requests) = self.groups[&id].opening();
            restores[&id].open(opening, requests).err_into()
        };
        each(ids, COMMANDS_IN_FLIGHT, open).await?;
        Ok(progress.into_inner().unwrap_or_else(PoisonError::into_inner).0)
    }

    async fn load(&self, group: &Group, restore: &Restore, report: impl Fn(u64)) -> Result<()> {
        let Some(checkpoint) = group.checkpoint else { return Ok(()) };
        if !restore.needs_checkpoint().await? {
            report(checkpoint.bytes);
            return Ok(());
        }
        let layout = Layout::read(&self.history.bucket, checkpoint).await?;
        let mut upload = restore.upload(layout.files.as_deref()).await?;
        let mut data = layout.data(&self.history.bucket);
        while let Some(blocks) = data.try_next().await? {
            for block in blocks {
                upload.write(&block).await?;
                report(block.len() as u64);
            }
        }
        Ok(upload.finish().await?)
    }

    async fn fill(&self, restores: &BTreeMap<GroupId, Restore>, report: impl Fn(u64)) -> Result<()> {
        let wanted =
            self.groups.iter().map(|(id, group)| (*id, (group.uid, restores[id].next_index()..group.entries.end)));
        let mut chunks = Chunks::new(&self.history, self.point, wanted.collect());
        let mut writers = BTreeMap::new();
        let mut commits = VecDeque::new();
        let mut uncommitted = 0;
        loop {
            let chunk = chunks.next().await?;
            if let Some(chunk) = &chunk {
                let writer = writers.entry(chunk.group).or_insert_with(|| restores[&chunk.group].writer());
                let mut last = None;
                for entry in chunk.entries() {
                    last = Some(writer.append(entry).await.map_err(|error| Error::from(error).in_group(chunk.group))?);
                }
                // A small chunk costs more than its bytes.
                let bytes = chunk.bytes() + 4096;
                uncommitted += bytes;
                commits
                    .extend(last.map(|commit| (chunk.group, commit, bytes, chunk.indexes.end - chunk.indexes.start)));
            }
            while uncommitted > UNCOMMITTED_BYTES_MAX || chunk.is_none() {
                let Some((group, commit, bytes, entries)) = commits.pop_front() else { return Ok(()) };
                commit.await.map_err(|error| Error::from(error).in_group(group))?;
                uncommitted -= bytes;
                report(entries);
            }
        }
    }
}

/// Runs a step for many groups.
async fn each<T, F: Future<Output = Result<T>>>(
    ids: Vec<GroupId>,
    in_flight: usize,
    step: impl Fn(GroupId) -> F,
) -> Result<BTreeMap<GroupId, T>> {
    let named = |id| step(id).map_ok(move |value| (id, value)).map_err(move |error| error.in_group(id));
    stream::iter(ids).map(named).buffer_unordered(in_flight).try_collect().await
}

//! Restores groups. All of them begin, then get their checkpoints and entries, and only then open.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use synod::GroupId;
use synod::backup::{Beginning, Restore};
use synod::client::{self, Connector};
use synod::placement::Replicas;

use crate::Archive;
use crate::checkpoint::Layout;
use crate::chunks::Chunks;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Position, Time};
use crate::history::History;
use crate::state::Group;
use crate::survey::{Survey, connect};

const COMMANDS_IN_FLIGHT: usize = 256;
const UPLOADS_IN_FLIGHT: usize = 8;
/// The limit on uncommitted entries, of all groups together.
const UNCOMMITTED_BYTES_MAX: usize = 32 << 20;
/// A change of leader interrupts the upload of a checkpoint.
const ATTEMPTS: usize = 4;
/// The nodes may still be starting.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Each MiB of the checkpoints adds a second, since the replicas must fetch and restore them.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of [`Archive::restore`]. The default is all groups, at the newest point.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The groups to restore; empty for all.
    pub groups: Vec<GroupId>,
    /// Restores the last point that is not later than this time.
    pub time: Option<SystemTime>,
    /// Restores one group up to and including this index.
    pub index: Option<u64>,
    /// The number of replicas of each group that the cluster lacks. By default, every node gets one.
    pub copies: Option<usize>,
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
        let plan = Plan::new(History::open(&self.bucket).await?, options).await?;
        for _ in 1..ATTEMPTS {
            match plan.run(cluster, options.copies, &mut on_progress).await {
                Err(error) if error.kind() == ErrorKind::Cluster => {
                    tracing::warn!(%error, "the restore has failed: retrying");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
        plan.run(cluster, options.copies, on_progress)
            .await
            .map_err(|error| error.with_remedy("the same restore continues from here"))
    }
}

struct Plan {
    history: History,
    point: Position,
    groups: BTreeMap<GroupId, Group>,
}

impl Plan {
    async fn new(history: History, options: &RestoreOptions) -> Result<Self> {
        let mut state = match options.time.map(Time::from) {
            None => history.newest().await?,
            Some(time) => match history.at(time).await? {
                Some(state) => state,
                None => {
                    return Err(Error::refused(format!(
                        "the archive begins at {}, after {time}",
                        history.floor().await?.position.time
                    )));
                }
            },
        };
        let point = state.position;
        let lacks = |what: String| {
            Error::refused(format_args!("the archive has no {what} at {}: see `synod archive list`", point.time))
        };
        if let Some(id) = options.groups.iter().find(|id| !state.groups.contains_key(id)) {
            return Err(lacks(format!("group {id}")));
        }
        state.groups.retain(|id, _| options.groups.is_empty() || options.groups.contains(id));
        let (&first, group) = state.groups.first_key_value().ok_or_else(|| lacks("groups".into()))?;
        match options.index {
            None => {}
            Some(_) if state.groups.len() > 1 => {
                return Err(Error::refused("an index belongs to one group: name that group"));
            }
            Some(index) => {
                let is_within = index < group.entries.end;
                let found = if is_within { history.group_ending_at(&state, first, index + 1).await? } else { None };
                state.groups.insert(first, found.ok_or_else(|| lacks(format!("index {index} of group {first}")))?);
            }
        }
        if let Some((id, _)) = state.groups.iter().find(|(_, group)| group.restore_index().is_none()) {
            return Err(lacks(format!("checkpoint from which group {id} could reach that point")));
        }
        Ok(Self { history, point, groups: state.groups })
    }

    fn checkpoint_bytes(&self) -> u64 {
        self.groups.values().filter_map(|group| group.checkpoint).map(|checkpoint| checkpoint.bytes).sum()
    }

    async fn run(
        &self,
        cluster: &Connector,
        copies: Option<usize>,
        on_progress: impl FnMut(&RestoreProgress),
    ) -> Result<RestoreProgress> {
        let restores = &self.begin(cluster, copies).await?;
        let entries = self.groups.iter().fold((0, 0), |(done, all), (id, group)| {
            (done + restores[id].next_index() - group.kept_index(), all + group.entries.end - group.kept_index())
        });
        let (time, groups, checkpoint_bytes) =
            (self.point.time.into(), self.groups.len(), (0, self.checkpoint_bytes()));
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

    async fn begin(&self, cluster: &Connector, copies: Option<usize>) -> Result<BTreeMap<GroupId, Restore>> {
        let client = &connect(cluster)?.with_timeout(TIMEOUT + Duration::from_secs(self.checkpoint_bytes() >> 20));
        let logs = BTreeMap::from_iter(Survey::new(cluster).logs().await?.into_values().map(|log| (log.group, log)));
        let begin = |id| async move {
            let group: &Group = &self.groups[&id];
            let token = crc32c::crc32c_append(self.point.archive, &group.uid.to_le_bytes());
            let beginning =
                Beginning { token, first_index: group.kept_index(), has_checkpoint: group.checkpoint.is_some() };
            let remedy = "restore into a new cluster of the same application, or drop the group first";
            let restore = client.open_log(id).begin(beginning).await.map_err(|error| match error {
                synod::log::LogError::Conflict(_) => Error::from(error).with_remedy(remedy),
                error => error.into(),
            })?;
            if restore.next_index() > group.entries.end || restore.is_open() && restore.next_index() < group.entries.end
            {
                let text = format!("the group is already restored up to index {}", restore.next_index() - 1);
                return Err(Error::refused(text).with_remedy(remedy));
            }
            Ok(restore)
        };
        // Used groups come first: unless they are from an interrupted restore, they fail before anything has changed.
        let is_used =
            |id: &GroupId| logs.get(id).is_some_and(|log| log.next_index > 1 || log.writer_epoch > 0 || log.is_sealed);
        let (used, empty): (Vec<_>, Vec<_>) = self.groups.keys().copied().partition(is_used);
        let mut restores = each(used, COMMANDS_IN_FLIGHT, begin).await?;
        let settings =
            Vec::from_iter(empty.iter().map(|id| (*id, logs.get(id).map(|log| log.keep), self.groups[id].state.keep)));
        let mut admin = cluster.client();
        let prepare = move |(id, found, keep): (GroupId, Option<_>, _)| {
            let created = match (found, copies) {
                (Some(_), _) => Ok(()),
                (None, None) => admin.create_group(id, 0).map(drop),
                (None, Some(copies)) => admin.create_group_on(id, 0, &Replicas::Copies(copies)).map(drop),
            };
            let exists =
                created.or_else(|error| if error.kind() == client::ErrorKind::Exists { Ok(()) } else { Err(error) });
            let kept =
                exists.and_then(|()| if found == Some(Some(keep)) { Ok(()) } else { admin.set_retention(id, keep) });
            kept.map_err(|error| Error::from(error).in_group(id))
        };
        tokio::task::spawn_blocking(|| settings.into_iter().try_for_each(prepare)).await??;
        restores.extend(each(empty, COMMANDS_IN_FLIGHT, begin).await?);
        Ok(restores)
    }

    async fn load(&self, group: &Group, restore: &Restore, report: impl Fn(u64)) -> Result<()> {
        let Some(checkpoint) = group.checkpoint else { return Ok(()) };
        if !restore.needs_checkpoint().await? {
            report(checkpoint.bytes);
            return Ok(());
        }
        let layout = Layout::read(&self.history.bucket, checkpoint).await?;
        let (mut upload, mut data) =
            (restore.upload(layout.files.as_deref()).await?, layout.data(&self.history.bucket));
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
        let (mut writers, mut commits, mut uncommitted) = (BTreeMap::new(), VecDeque::new(), 0);
        loop {
            let chunk = chunks.next().await?;
            if let Some(chunk) = &chunk {
                let (writer, mut last) =
                    (writers.entry(chunk.group).or_insert_with(|| restores[&chunk.group].writer()), None);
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

//! The sequence of manifests: finds the state at a point, and appends.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use synod::GroupId;

use crate::bucket::Bucket;
use crate::clock::Now;
use crate::error::{Detail, Error, ErrorKind, Result};
use crate::format::{
    self, Absences, Coverage, DATA, DataId, FLOORS, MANIFESTS, MARKERS, Manifest, Name, Position, Record, SUMMARIES,
    Time,
};
use crate::state::State;

const READS_IN_FLIGHT: usize = 16;
/// Every so many manifests are followed by a summary.
const SUMMARY_SPACING: u64 = 256;
/// The longest random pause of a writer that has lost a race.
const PAUSE_MS_MAX: u64 = 50;

#[derive(Clone)]
pub(crate) struct History {
    pub(crate) bucket: Bucket,
    /// The summaries' sequence numbers, ascending. The first is the floor.
    pub(crate) summaries: Vec<u64>,
    /// If it is damaged, later points may still be intact.
    floor: Result<Arc<State>>,
}

/// The last point that meets a condition, and the next one.
pub(crate) struct Boundary {
    pub(crate) last: State,
    /// After an error, a later point might meet the condition too.
    pub(crate) next: Result<Option<State>>,
}

impl Boundary {
    pub(crate) fn certain(self) -> Result<State> {
        self.next.map(|_| self.last)
    }
}

/// The contents of a new manifest.
#[derive(Default)]
pub(crate) struct Draft<'a> {
    pub(crate) records: &'a [Record],
    pub(crate) now: Option<Now>,
    pub(crate) coverage: Coverage,
    pub(crate) absences: Option<Absences>,
    pub(crate) floor: u64,
    /// Whether the manifest is written even if it changes nothing.
    pub(crate) is_forced: bool,
}

impl History {
    pub(crate) async fn open(bucket: &Bucket) -> Result<Self> {
        Self::find(bucket).await?.ok_or_else(|| Error::refused(format_args!("there is no archive at {bucket}")))
    }

    pub(crate) async fn find(bucket: &Bucket) -> Result<Option<Self>> {
        let listed = bucket.list(SUMMARIES, None).await?;
        if listed.is_empty() && bucket.list(MANIFESTS, None).await?.is_empty() {
            return Ok(None);
        }
        let floor = bucket.list(FLOORS, None).await?.into_keys().next_back().map_or(0, Name::sequence);
        let later = listed.into_keys().map(Name::sequence).filter(|sequence| *sequence > floor);
        let summaries = [floor].into_iter().chain(later).collect();
        let floor = match read_summary(bucket, floor).await {
            Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
            floor => floor.map(Arc::new),
        };
        Ok(Some(Self { bucket: bucket.clone(), summaries, floor }))
    }

    /// Creates an archive, unless a rival just has.
    pub(crate) async fn create(bucket: &Bucket, cluster: &str, time: Time) -> Result<Self> {
        let position = Position { archive: format::random() as u32, sequence: 0, time, floor: 0 };
        let (groups, losses, timeline, absences) = Default::default();
        let empty = State { position, cluster: cluster.into(), groups, losses, timeline, absences };
        bucket.create(Name::Summary(0), format::encode(&empty)).await?;
        Self::open(bucket).await
    }

    /// Checks that a cluster's archiver can append. Returns the newest state.
    pub(crate) async fn continue_for(&self, cluster: &str) -> Result<State> {
        let bucket = &self.bucket;
        let summary = self.last_summary().await?;
        self.check_cluster(&summary, cluster)?;
        if bucket.create(Name::Summary(summary.position.sequence), format::encode(&summary)).await? {
            return Err(Error::refused(format_args!(
                "{bucket} ignores conditional writes (If-None-Match): use a store that has them"
            )));
        }
        self.replay(summary, |_| true).await?.certain()
    }

    /// Whether a pruning has overtaken this history, and may have deleted its objects.
    pub(crate) async fn is_outdated(&self) -> Result<bool> {
        Ok(self.bucket.list(FLOORS, None).await?.keys().any(|name| name.sequence() > self.summaries[0]))
    }

    pub(crate) fn check_cluster(&self, state: &State, cluster: &str) -> Result<()> {
        let bucket = &self.bucket;
        let owner = &state.cluster;
        owner.eq_ignore_ascii_case(cluster).then_some(()).ok_or_else(|| {
            Error::refused(format_args!("{bucket} is the archive of cluster {owner}, not of {cluster}: each cluster, also a restored one, needs its own"))
        })
    }

    /// The error for an entry that the manifests should have.
    pub(crate) fn lacks(&self, group: GroupId, index: u64) -> Error {
        Error::new(
            ErrorKind::Damaged,
            format_args!("{} lacks index {index}: was it just pruned, or mixed with another copy?", self.bucket),
        )
        .in_group(group)
    }

    pub(crate) async fn summary(&self, sequence: u64) -> Result<State> {
        let mut state = if sequence == self.summaries[0] {
            State::clone(&*self.floor.clone()?)
        } else {
            read_summary(&self.bucket, sequence).await.map_err(|error| match error.kind() {
                ErrorKind::Damaged => error.with_remedy("or delete this summary, which only saves time"),
                _ => error,
            })?
        };
        if let Ok(floor) = &self.floor {
            state.prune_to(floor);
        }
        Ok(state)
    }

    pub(crate) async fn floor(&self) -> Result<State> {
        self.summary(self.summaries[0]).await
    }

    fn last_sequence(&self) -> u64 {
        *self.summaries.last().expect("there is a floor")
    }

    pub(crate) async fn last_summary(&self) -> Result<State> {
        Ok(self.search(|_| true).await?.expect("there is a floor"))
    }

    /// The last intact summary that `is_early`. All summaries before an early one must be early.
    pub(crate) async fn search(&self, is_early: impl Fn(&State) -> bool) -> Result<Option<State>> {
        let mut rest = self.summaries[1..].to_vec();
        let mut found = None;
        // Most searches end at the newest.
        let mut middle = rest.len().saturating_sub(1);
        while let Some(sequence) = rest.get(middle) {
            match self.summary(*sequence).await {
                Ok(state) if is_early(&state) => {
                    rest = rest.split_off(middle + 1);
                    found = Some(state);
                }
                Ok(_) => rest.truncate(middle),
                Err(error) if error.kind() == ErrorKind::Damaged => _ = rest.remove(middle),
                Err(error) => return Err(error),
            }
            middle = rest.len() / 2;
        }
        if found.is_some() {
            return Ok(found);
        }
        let floor = self.floor().await?;
        Ok(is_early(&floor).then_some(floor))
    }

    /// The manifests in a range. Before the floor, only those that pruning has left.
    pub(crate) async fn manifests(
        &self,
        archive: u32,
        range: RangeInclusive<u64>,
    ) -> Result<BoxStream<'static, Result<Manifest>>> {
        let floor = self.summaries[0];
        let bucket = self.bucket.clone();
        let mut left = Vec::new();
        if *range.start() <= floor && floor > 0 {
            // A listing could also show a manifest that a writer has created after sleeping through the pruning.
            let kept: Vec<RangeInclusive<u64>> = bucket.get(Name::Floor(floor)).await?;
            let within =
                |of: RangeInclusive<u64>| *of.start().max(range.start())..=floor.min(*of.end().min(range.end()));
            left.extend(kept.into_iter().map(within));
        }
        let read = move |sequence| {
            let bucket = bucket.clone();
            let name = Name::Manifest(sequence);
            async move {
                let manifest: Manifest = bucket.get(name).await?;
                let is_in_place = (manifest.position.archive, manifest.position.sequence) == (archive, sequence);
                if is_in_place { Ok(manifest) } else { Err(bucket.damaged(name, "belongs elsewhere")) }
            }
        };
        let sequences = left.into_iter().flatten().chain((floor + 1).max(*range.start())..=*range.end());
        Ok(stream::iter(sequences).map(read).buffered(READS_IN_FLIGHT).boxed())
    }

    /// Applies a stored manifest, and returns it.
    pub(crate) fn advance(&self, state: &mut State, mut manifest: Manifest) -> Result<Manifest> {
        if manifest.follows.is_some_and(|follows| follows != state.position) {
            let bucket = &self.bucket;
            let name = Name::Manifest(manifest.position.sequence);
            let text = format!(
                "{bucket}/{name} does not continue the manifest before it: two copies of the archive have both grown, and were mixed"
            );
            return Err(Error::new(ErrorKind::Damaged, text).with_remedy("use one copy as a whole"));
        }
        state.advance(&mut manifest);
        Ok(manifest)
    }

    /// `last` is early.
    async fn replay(&self, mut last: State, is_early: impl Fn(&State) -> bool) -> Result<Boundary> {
        let Position { archive, sequence, .. } = last.position;
        let known = sequence.max(self.last_sequence());
        let listed = self.bucket.list(MANIFESTS, Some(Name::Manifest(known))).await?;
        let end = listed.into_keys().next_back().map_or(known, Name::sequence);
        let mut manifests = self.manifests(archive, sequence + 1..=end).await?;
        let mut ahead = last.clone();
        let next = loop {
            match manifests.next().await.map(|manifest| self.advance(&mut ahead, manifest?)).transpose() {
                Ok(Some(mut manifest)) => {
                    if !is_early(&ahead) {
                        break Ok(Some(ahead));
                    }
                    last.advance(&mut manifest);
                }
                Ok(None) => break Ok(None),
                Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                Err(error) => {
                    break Err(error.with_remedy(format_args!("the point before it is {}", last.position.time)));
                }
            }
        };
        Ok(Boundary { last, next })
    }

    /// The last point that `is_early`; `None` if the floor is not. All points before an early one must be early.
    pub(crate) async fn boundary(&self, is_early: impl Fn(&State) -> bool) -> Result<Option<Boundary>> {
        let Some(summary) = self.search(&is_early).await? else { return Ok(None) };
        self.replay(summary, is_early).await.map(Some)
    }

    pub(crate) async fn newest(&self) -> Result<State> {
        self.replay(self.last_summary().await?, |_| true).await?.certain()
    }

    /// Fails if other objects show that the newest manifests are lost.
    pub(crate) async fn check_end(&self) -> Result<()> {
        let bucket = &self.bucket;
        // These are named after a manifest that their writer has seen. They are listed first, since the archive may grow.
        let known = self.last_sequence();
        let data = bucket.list(DATA, Some(Name::Data(DataId { sequence: known, random: u64::MAX }))).await?;
        let markers = bucket.list(MARKERS, Some(Name::Marker(known))).await?;
        let seen = data.into_keys().chain(markers.into_keys()).map(Name::sequence).max().unwrap_or(0);
        let Position { sequence, time, floor, .. } = self.newest().await?.position;
        // A floor is written after the manifest that announces it.
        if seen <= sequence && self.summaries[0] <= floor {
            return Ok(());
        }
        let next = sequence + 1;
        let text = format!("{bucket} has lost its newest manifests, from {} on", Name::Manifest(next));
        let error = Error::new(ErrorKind::Damaged, text).with(Detail::EarlierPoint(time.into()));
        Err(error.with_remedy(format_args!(
            "put them back from a copy, or restore the last point that is left, --time {time}. To go on without them, \
             stop the archivers, delete the objects in {DATA}/ and {MARKERS}/ from number {next:016x} on, and \
             run `synod archive run`"
        )))
    }

    /// The last point that is not later than a time; `None` if the archive begins later.
    pub(crate) async fn at(&self, time: Time) -> Result<Option<Boundary>> {
        let timeline = self.last_summary().await?.timeline;
        self.boundary(|state| timeline.time_of(state.position) <= time).await
    }

    /// Appends the records that still continue the archive, and raises the floor. Afterwards `state` is durable.
    pub(crate) async fn append(&mut self, state: &mut State, draft: Draft<'_>) -> Result<()> {
        loop {
            let last = state.position;
            let time = draft.now.map_or(Time(last.time.0.saturating_add(1)), |now| now.following(last.time));
            // The manifest that has announced the floor may be lost.
            let floor = draft.floor.max(last.floor).max(self.summaries[0]);
            let position = Position { sequence: last.sequence + 1, time, floor, ..last };
            let mut manifest = Manifest {
                position,
                records: draft.records.to_vec(),
                coverage: Some(draft.coverage),
                follows: Some(last),
                absences: draft.absences.clone(),
            };
            let mut next = state.clone();
            next.advance(&mut manifest);
            let is_same = position.floor == last.floor && next.absences == state.absences;
            if manifest.records.is_empty() && is_same && !draft.is_forced {
                return self.summarize(state).await;
            }
            self.check_continuity(last.sequence).await?;
            let is_created = self.bucket.create(Name::Manifest(position.sequence), format::encode(&manifest)).await?;
            // A writer that has slept may have taken the name of a pruned manifest. Then all earlier summaries are gone.
            if is_created && self.bucket.has(Name::Summary(self.last_sequence())).await? {
                *state = next;
                return self.summarize(state).await;
            }
            self.refresh(state).await?;
        }
    }

    /// No point after a missing manifest could be restored.
    async fn check_continuity(&self, last: u64) -> Result<()> {
        if last <= self.summaries[0] || self.bucket.has(Name::Manifest(last)).await? || self.is_outdated().await? {
            return Ok(());
        }
        let text = format!("{}/{} is gone: the store has lost its newest objects", self.bucket, Name::Manifest(last));
        Err(Error::new(ErrorKind::Store, text).with(Detail::RolledBack))
    }

    /// Reads the manifests of other writers.
    async fn refresh(&mut self, state: &mut State) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(format::random() % PAUSE_MS_MAX)).await;
        let mut newest = self.replay(state.clone(), |_| true).await.and_then(Boundary::certain);
        let mut history = self.clone();
        while !self.bucket.has(Name::Summary(history.last_sequence())).await? {
            let reopened = Self::open(&self.bucket).await?;
            newest = reopened.newest().await;
            if std::mem::replace(&mut history, reopened).summaries == history.summaries {
                break;
            }
        }
        *state = newest?;
        *self = history;
        Ok(())
    }

    /// Writes a summary if one is due. A search by time learns of corrections from the last summary.
    async fn summarize(&mut self, state: &State) -> Result<()> {
        let last = self.last_sequence();
        let sequence = state.position.sequence;
        if last + SUMMARY_SPACING <= sequence || last < state.timeline.last_correction() {
            self.bucket.create(Name::Summary(sequence), format::encode(state)).await?;
            // A pruning that has already passed this summary would not delete it before the next manifests.
            if self.bucket.has(Name::Summary(last)).await? {
                self.summaries.push(sequence);
            }
        }
        Ok(())
    }
}

async fn read_summary(bucket: &Bucket, sequence: u64) -> Result<State> {
    let name = Name::Summary(sequence);
    let state: State = bucket.get(name).await?;
    if state.position.sequence == sequence { Ok(state) } else { Err(bucket.damaged(name, "belongs elsewhere")) }
}

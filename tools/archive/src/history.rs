//! The sequence of manifests: finds the state at a point, and appends.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use synod::GroupId;

use crate::bucket::Bucket;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{self, Change, FLOORS, MANIFESTS, Manifest, Name, Position, Record, SUMMARIES, Time};
use crate::state::{Group, State};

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
}

impl History {
    pub(crate) async fn open(bucket: &Bucket) -> Result<Self> {
        Self::find(bucket).await?.ok_or_else(|| Error::refused(format_args!("there is no archive at {bucket}")))
    }

    async fn find(bucket: &Bucket) -> Result<Option<Self>> {
        let listed = bucket.list(SUMMARIES, None).await?;
        if listed.is_empty() && bucket.list(MANIFESTS, None).await?.is_empty() {
            return Ok(None);
        }
        let floor = bucket.list(FLOORS, None).await?.into_keys().next_back().map_or(0, Name::sequence);
        let later = listed.into_keys().map(Name::sequence).filter(|sequence| *sequence > floor);
        Ok(Some(Self { bucket: bucket.clone(), summaries: [floor].into_iter().chain(later).collect() }))
    }

    /// Creates the archive if there is none. Returns its newest state.
    pub(crate) async fn open_for(bucket: &Bucket, cluster: &str) -> Result<(State, Self)> {
        if Self::find(bucket).await?.is_none() {
            let position = Position { archive: format::random() as u32, sequence: 0, time: Time::now(), floor: 0 };
            let empty = State { position, cluster: cluster.into(), groups: Default::default(), losses: Vec::new() };
            bucket.create(Name::Summary(0), format::encode(&empty)).await?;
        }
        let history = Self::open(bucket).await?;
        let summary = history.last_summary().await?;
        history.check_cluster(&summary, cluster)?;
        if bucket.create(Name::Summary(summary.position.sequence), format::encode(&summary)).await? {
            return Err(Error::refused(format_args!(
                "{bucket} ignores conditional writes (If-None-Match): use a store that has them"
            )));
        }
        Ok((history.replay(summary, Time(u64::MAX)).await?, history))
    }

    pub(crate) fn check_cluster(&self, state: &State, cluster: &str) -> Result<()> {
        let (bucket, owner) = (&self.bucket, &state.cluster);
        owner.eq_ignore_ascii_case(cluster).then_some(()).ok_or_else(|| {
            Error::refused(format_args!("{bucket} is the archive of cluster {owner}, not of {cluster}: each cluster, also a restored one, needs its own"))
        })
    }

    /// The error for an entry that the manifests should have.
    pub(crate) fn lacks(&self, group: GroupId, index: u64) -> Error {
        Error::new(ErrorKind::Damaged, format_args!("{} lacks index {index}: was it just pruned?", self.bucket))
            .in_group(group)
    }

    pub(crate) async fn summary(&self, sequence: u64) -> Result<State> {
        let (name, state) = (Name::Summary(sequence), self.bucket.get::<State>(Name::Summary(sequence)).await);
        match state {
            Ok(state) if state.position.sequence != sequence => Err(self.bucket.damaged(name, "belongs elsewhere")),
            Err(error) if error.kind() == ErrorKind::Damaged && sequence > self.summaries[0] => {
                Err(error.with_remedy("or delete this summary, which only saves time"))
            }
            state => state,
        }
    }

    pub(crate) async fn floor(&self) -> Result<State> {
        self.summary(self.summaries[0]).await
    }

    fn last_sequence(&self) -> u64 {
        *self.summaries.last().expect("there is a floor")
    }

    async fn last_summary(&self) -> Result<State> {
        self.summary(self.last_sequence()).await
    }

    /// The last summary that `is_early`. All summaries before an early one must be early.
    pub(crate) async fn search(&self, is_early: impl Fn(&State) -> bool) -> Result<Option<State>> {
        let (mut rest, mut found) = (&self.summaries[..], None);
        while let Some(sequence) = rest.get(rest.len() / 2) {
            let state = self.summary(*sequence).await?;
            if is_early(&state) {
                (rest, found) = (&rest[rest.len() / 2 + 1..], Some(state));
            } else {
                rest = &rest[..rest.len() / 2];
            }
        }
        Ok(found)
    }

    /// The manifests in a range. Before the floor, only those that pruning has left.
    pub(crate) async fn manifests(
        &self,
        archive: u32,
        range: RangeInclusive<u64>,
    ) -> Result<BoxStream<'static, Result<Manifest>>> {
        let (floor, bucket, mut left) = (self.summaries[0], self.bucket.clone(), Vec::new());
        if *range.start() <= floor && floor > 0 {
            // A listing could also show a manifest that a writer has created after sleeping through the pruning.
            let kept: Vec<RangeInclusive<u64>> = bucket.get(Name::Floor(floor)).await?;
            let within =
                |of: RangeInclusive<u64>| *of.start().max(range.start())..=floor.min(*of.end().min(range.end()));
            left.extend(kept.into_iter().map(within));
        }
        let read = move |sequence| {
            let (bucket, name) = (bucket.clone(), Name::Manifest(sequence));
            async move {
                let manifest: Manifest = bucket.get(name).await?;
                let is_in_place = (manifest.position.archive, manifest.position.sequence) == (archive, sequence);
                if is_in_place { Ok(manifest) } else { Err(bucket.damaged(name, "belongs elsewhere")) }
            }
        };
        let sequences = left.into_iter().flatten().chain((floor + 1).max(*range.start())..=*range.end());
        Ok(stream::iter(sequences).map(read).buffered(READS_IN_FLIGHT).boxed())
    }

    /// `state` is the last summary before `until`, or later.
    async fn replay(&self, mut state: State, until: Time) -> Result<State> {
        let Position { archive, sequence, .. } = state.position;
        let last = if sequence < self.last_sequence() {
            self.last_sequence()
        } else {
            self.bucket
                .list(MANIFESTS, Some(Name::Manifest(sequence)))
                .await?
                .into_keys()
                .next_back()
                .map_or(sequence, Name::sequence)
        };
        let mut manifests = self.manifests(archive, sequence + 1..=last).await?;
        while state.position.time < until {
            match manifests.try_next().await {
                Ok(Some(mut manifest)) if manifest.position.time <= until => state.advance(&mut manifest),
                Ok(_) => break,
                Err(error) => {
                    return Err(error.with_remedy(format_args!("the point before it is {}", state.position.time)));
                }
            }
        }
        Ok(state)
    }

    pub(crate) async fn newest(&self) -> Result<State> {
        self.replay(self.last_summary().await?, Time(u64::MAX)).await
    }

    /// The last state that is not later than a time; `None` if the archive begins later.
    pub(crate) async fn at(&self, time: Time) -> Result<Option<State>> {
        match self.search(|state| state.position.time <= time).await? {
            Some(summary) => self.replay(summary, time).await.map(Some),
            None => Ok(None),
        }
    }

    /// A group of `point` as it was when its log ended before `end`; `None` if that falls into a gap or is pruned.
    pub(crate) async fn group_ending_at(&self, point: &State, id: GroupId, end: u64) -> Result<Option<Group>> {
        let (uid, Position { archive, sequence, .. }) = (point.groups[&id].uid, point.position);
        let cut = |group: Option<&Group>| {
            let mut group = group.filter(|group| group.kept_index() <= end)?.clone();
            group.entries.end = end;
            Some(group)
        };
        let is_early = |state: &State| {
            state.position.sequence <= sequence && state.group(id, uid).is_none_or(|group| group.entries.end <= end)
        };
        let Some(mut state) = self.search(is_early).await? else { return Ok(cut(self.floor().await?.group(id, uid))) };
        let mut manifests = self.manifests(archive, state.position.sequence + 1..=sequence).await?;
        while let Some(Manifest { position, records }) = manifests.try_next().await? {
            for record in records.iter().filter(|record| record.group == id) {
                match &record.change {
                    _ if record.uid != uid => {}
                    Change::Entries { indexes, .. } if indexes.end > end => return Ok(cut(state.group(id, uid))),
                    Change::Gap(gap) if gap.end > end => {
                        return Ok(cut(state.group(id, uid).filter(|_| gap.start == end)));
                    }
                    _ => {}
                }
                state.apply(record, position);
            }
        }
        Ok(cut(state.group(id, uid)))
    }

    /// Appends the records that still continue the archive, and raises the floor. Afterwards `state` is durable.
    pub(crate) async fn append(&mut self, state: &mut State, records: &[Record], time: Time, floor: u64) -> Result<()> {
        loop {
            let last = state.position;
            let (sequence, time, floor) = (last.sequence + 1, time.max(Time(last.time.0 + 1)), floor.max(last.floor));
            let mut manifest =
                Manifest { position: Position { sequence, time, floor, ..last }, records: records.to_vec() };
            let mut next = state.clone();
            next.advance(&mut manifest);
            if manifest.records.is_empty() && floor == last.floor {
                return Ok(());
            }
            let is_created = self.bucket.create(Name::Manifest(sequence), format::encode(&manifest)).await?;
            // A writer that has slept may have taken the name of a pruned manifest. Then all earlier summaries are gone.
            if !self.bucket.has(Name::Summary(self.last_sequence())).await? {
                let history = Self::open(&self.bucket).await?;
                (*state, *self) = (history.newest().await?, history);
            } else if is_created {
                *state = next;
                if self.last_sequence() + SUMMARY_SPACING <= sequence {
                    self.bucket.put(Name::Summary(sequence), format::encode(state).into()).await?;
                    self.summaries.push(sequence);
                }
                return Ok(());
            } else {
                tokio::time::sleep(Duration::from_millis(format::random() % PAUSE_MS_MAX)).await;
                *state = self.replay(state.clone(), Time(u64::MAX)).await?;
            }
        }
    }
}

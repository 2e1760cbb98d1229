//! A round surveys the cluster, copies what is new, appends one manifest, and advances the claims.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::select_ok;
use futures_util::{FutureExt, StreamExt, stream};
use object_store::PutPayload;
use synod::backup::{Claim, GroupState, Source};
use synod::client::log_requests::LogInfo;
use synod::client::{AsyncClient, Connector};
use synod::log::LogError;

use super::backlog::Backlog;
use super::checkpoints::Checkpoints;
use super::cluster::{ClusterClaim, current_archive, has_another_archive};
use super::copy::{COPIES_IN_FLIGHT, Copier};
use super::groups::{check_claim, check_outdated, claimed_state};
use super::lag::Lag;
use super::tailer::Tailer;
use super::{COMMANDS_IN_FLIGHT, Key, Round, RunOptions, is_fatal, log_ends};
use crate::bucket::Bucket;
use crate::clock::{Now, Support};
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Absences, Change, Coverage, Name, Record, Time};
use crate::history::{Draft, History};
use crate::plan::covers;
use crate::state::{Group, State};
use crate::survey::{Logs, Survey, connect};

/// Short, so that a group without a leader does not hold up the others.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A round ends early after so many groups have failed.
const FAILURES_MAX: usize = 64;
/// After this time, a round leaves all entries to the backlog.
const ROUND_MAX: Duration = Duration::from_secs(2);
/// A round starts early once the logs that the [`Tailer`] lacks have grown by this much, while the entries are cached.
const ROUND_BYTES: u64 = 4 << 20;
/// The longest interval with busy groups, whose claims would otherwise fill the WALs.
const BUSY_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The shortest time between two surveys for that growth.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Archiver {
    history: History,
    client: AsyncClient,
    survey: Survey,
    blocks_writes: bool,
    cluster_claim: ClusterClaim,
    clock: fn() -> SystemTime,
    is_time_disputed: bool,
    state: State,
    /// The groups that need no visit until the survey shows a change, each with its first index in that survey.
    settled: BTreeMap<Key, u64>,
    /// The indexes of the claims that this run has advanced.
    claimed: BTreeMap<Key, u64>,
    /// When groups last failed. They come last in a round.
    failed: BTreeMap<Key, Instant>,
    checkpoints: Checkpoints,
    backlog: Backlog,
    tailer: Tailer,
    lag: Lag,
    /// The last survey.
    logs: Logs,
    /// The manifest for which this run has last written a marker.
    marked: u64,
}

impl Archiver {
    pub(super) async fn start(bucket: &Bucket, cluster: &Connector, options: &RunOptions) -> Result<Self> {
        // Unlike a listing, this request tells a denial from an outage.
        bucket.has(Name::Summary(0)).await?;
        let client = connect(cluster)?.with_timeout(CALL_TIMEOUT);
        let mut survey = Survey::new(cluster);
        let logs = survey.logs().await?;
        let current = current_archive(&client, &logs).await?;
        if let Some(((group, _), _)) = logs.iter().find(|(_, log)| log.backup.is_restoring) {
            tracing::warn!(group, "a half-restored group is archived only once its restore has finished");
        }
        let history = match History::find(bucket).await.map_err(Error::of_unknown_archive)? {
            Some(history) => history,
            None if current.is_some() => return Err(has_another_archive()),
            None => {
                History::create(bucket, &cluster.cluster, survey.clocks().now(Time::after((options.clock)())).time)
                    .await?
            }
        };
        let state = match history.continue_for(&cluster.cluster).await {
            Err(error) if history.is_outdated().await? => return Err(Error::new(ErrorKind::Store, error)),
            state => state?,
        };
        if current.is_some_and(|archive| archive != state.position.archive) {
            return Err(has_another_archive());
        }
        Ok(Self {
            history,
            client,
            survey,
            cluster_claim: ClusterClaim::new(cluster),
            clock: options.clock,
            is_time_disputed: false,
            blocks_writes: !options.allows_gaps,
            state,
            settled: BTreeMap::new(),
            claimed: BTreeMap::new(),
            failed: BTreeMap::new(),
            checkpoints: Checkpoints::new(options.checkpoint_interval),
            backlog: Backlog::new(&connect(cluster)?),
            tailer: Tailer::default(),
            lag: Lag::default(),
            logs: Logs::new(),
            marked: 0,
        })
    }

    /// The archive counts as caught up if it has all commits before `goal`. `may_be_last`: the run ends then.
    pub(super) async fn round(&mut self, begun: Instant, goal: Instant, may_be_last: bool) -> Round {
        let mut round = Round::default();
        // A manifest records how far the rounds before it have reached.
        let is_recorded = self.lag.reached() >= Some(goal);
        let mut failure = self.try_round(&mut round).await.err();
        let may_end = is_recorded || covers(self.state.timeline.complete(), self.state.position.time);
        if failure.is_none() && (may_be_last || round.entries == 0) {
            failure = self.mark_end().await.err();
        }
        let failure =
            failure.or(round.failure).or_else(|| self.backlog.failure()).or_else(|| self.checkpoints.failure());
        Round {
            groups: self.state.groups.len(),
            lag: self.lag.reached().unwrap_or(begun).elapsed(),
            is_caught_up: self.lag.reached() >= Some(goal)
                && (may_end || !may_be_last)
                && self.checkpoints.is_idle()
                && failure.is_none(),
            failure,
            ..round
        }
    }

    /// Writes a marker for the newest manifest, so that its loss shows. While entries arrive, the names of their data
    /// objects do that.
    async fn mark_end(&mut self) -> Result<()> {
        let sequence = self.state.position.sequence;
        if self.marked < sequence {
            self.history.bucket.put(Name::Marker(sequence), PutPayload::new()).await?;
            self.marked = sequence;
        }
        Ok(())
    }

    /// Waits until the next round is due.
    pub(super) async fn pause(&mut self, started: Instant, interval: Duration) -> Result<()> {
        let interval = if self.tailer.groups().is_empty() { interval } else { interval.min(BUSY_INTERVAL_MAX) };
        // Thousands of groups make a survey expensive.
        let spacing = POLL_INTERVAL.max(Duration::from_micros(100) * self.logs.len() as u32);
        let mut grown = 0;
        let mut due = spacing;
        while !self.backlog.wait(due.min(interval).saturating_sub(started.elapsed())).await?
            && started.elapsed() < interval
        {
            due = started.elapsed() + spacing;
            let Ok(logs) = self.survey.logs().await else { continue };
            let before = |key| self.logs.get(key).map_or(0, |log: &LogInfo| log.bytes);
            let untailed = logs.iter().filter(|(key, _)| !self.tailer.groups().contains(key));
            grown += untailed.map(|(key, log)| log.bytes.saturating_sub(before(key))).sum::<u64>();
            self.logs = logs;
            if grown >= ROUND_BYTES {
                break;
            }
        }
        Ok(())
    }

    async fn try_round(&mut self, round: &mut Round) -> Result<()> {
        let started = Instant::now();
        let (logs, doubts) = self.survey.checked_logs().await?;
        self.logs = logs;
        round.failure = doubts.failure;
        self.settled.retain(|(id, _), _| !doubts.stale.contains(id));
        let mut due = self.due();
        // A restored cluster may have its ancestor's id. Its groups must not be taken for new or dropped ones.
        let is_claim_due = self.cluster_claim.is_due();
        let is_ours = due.is_empty() && !is_claim_due || self.confirm_cluster(round).await?;
        if is_ours && is_claim_due {
            self.cluster_claim.make(self.claim(0), self.state.groups.is_empty()).await?;
        }
        due.retain(|(id, uid)| is_ours || self.state.group(*id, *uid).is_some());
        let copier = std::mem::take(&mut self.tailer).stop().await?.unwrap_or_else(|| self.new_copier());
        let (mut records, is_complete) = self.visit_all(due, &copier, round).await?;
        let now = self.now();
        if !self.backlog.is_full() {
            self.tailer = Tailer::start(self.new_copier().continuing(&copier, &records));
        }
        self.backlog.add(copier.finish().await?);
        records.retain(|record| is_ours || !matches!(record.change, Change::Dropped));
        let visited = BTreeMap::from_iter(log_ends(&records));
        let has_seen_all = round.failure.is_none() && is_complete;
        records.extend(self.backlog.ready(&self.state, &visited));
        records.extend(self.checkpoints.finished(&self.state, now.time)?);
        // A run's first point shows that an idle cluster has not changed since the last run.
        let is_forced = has_seen_all && self.lag.reached().is_none();
        let half_restored =
            BTreeSet::from_iter(self.logs.values().filter(|log| log.backup.is_restoring).map(|log| log.group));
        let inherit_claim = self.state.absences.inherit_claim || has_seen_all && self.cluster_claim.is_made();
        let absences = Absences { half_restored, inherit_claim };
        if !records.is_empty() || is_forced || absences != self.state.absences {
            let [archived, surveyed] =
                [self.lag.reached(), has_seen_all.then_some(started)].map(|at| at.map(|at| now.before(at)));
            let draft = Draft {
                records: &records,
                now: Some(now),
                coverage: Coverage { archived, surveyed },
                absences: Some(absences),
                floor: 0,
                is_forced,
            };
            let sequence = self.state.position.sequence;
            self.history.append(&mut self.state, draft).await?;
            self.report(sequence, &records, round);
        }
        self.backlog.start_due(&self.state, self.survey.lost(), &self.history.bucket);
        self.checkpoints.start_due(&self.state, now.time, &self.client, &self.history.bucket);
        self.settled.extend(visited.into_keys().filter_map(|key| Some((key, self.logs.get(&key)?.first_index))));
        self.advance_claims(round).await;
        if has_seen_all {
            self.lag.on_round(started, &self.state);
        }
        Ok(())
    }

    fn now(&mut self) -> Now {
        let now = self.survey.clocks().now(Time::after((self.clock)()));
        let was_disputed = std::mem::replace(&mut self.is_time_disputed, now.support == Support::Disputed);
        if self.is_time_disputed && !was_disputed {
            tracing::warn!(
                "the clocks of this host and the nodes disagree: until they are set, the archive covers no --time"
            );
        }
        now
    }

    fn new_copier(&self) -> Copier {
        Copier::new(&self.history.bucket, &self.client, self.state.position.sequence)
    }

    fn due(&mut self) -> Vec<Key> {
        let logs = &self.logs;
        self.settled.retain(|key @ (id, uid), first_index| {
            let seen = logs.get(key).zip(self.state.group(*id, *uid));
            seen.is_some_and(|(log, group)| log.first_index <= *first_index && is_unchanged(log, group))
        });
        let known = self.state.groups.iter().map(|(id, group)| (*id, group.uid));
        let new = logs.keys().copied().filter(|(id, _)| !self.state.groups.contains_key(id));
        // Another uid suggests a drop, although a lagging node still reports the old group.
        let replaced =
            BTreeSet::from_iter(logs.keys().filter(|(id, uid)| self.state.group(*id, *uid).is_none()).map(|key| key.0));
        let mut due =
            Vec::from_iter(known.chain(new).filter(|key| !self.settled.contains_key(key) || replaced.contains(&key.0)));
        due.sort_by_key(|key| self.failed.get(key).copied());
        due
    }

    /// Whether one of the archive's lowest groups, which are static, shows the archive's claim.
    async fn confirm_cluster(&self, round: &mut Round) -> Result<bool> {
        let probe = |(id, uid)| async move {
            match Source::new(&self.client, id, uid).state(u64::MAX).await {
                Ok(state) => Ok(check_claim(&state, self.state.position.archive).map_err(|error| error.in_group(id))),
                Err(error) => Err(Error::from(error).in_group(id)),
            }
        };
        let probes =
            Vec::from_iter(self.state.groups.iter().take(3).map(|(id, group)| probe((*id, group.uid)).boxed()));
        if probes.is_empty() {
            return Ok(true);
        }
        match select_ok(probes).await {
            Ok((verdict, _)) => verdict.map(|()| true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            Err(error) if is_fatal(&error) => Err(error),
            Err(error) => {
                round.failure = Some(error);
                Ok(false)
            }
        }
    }

    /// Returns the records of the groups' states and drops, and whether nothing is left to the next round.
    async fn visit_all(&mut self, due: Vec<Key>, copier: &Copier, round: &mut Round) -> Result<(Vec<Record>, bool)> {
        let mut is_complete = true;
        let this = &*self;
        let until = Instant::now() + ROUND_MAX;
        let mut records = Vec::new();
        let mut failed = Vec::new();
        let mut visits = stream::iter(due)
            .map(|key| this.visit(key, copier, until).map(move |change| (key, change)))
            .buffer_unordered(COPIES_IN_FLIGHT);
        while failed.len() < FAILURES_MAX
            && let Some((key @ (group, uid), result)) = visits.next().await
        {
            match result {
                Ok(changes) => {
                    // A dropped group may have a successor.
                    is_complete &= !matches!(changes.as_deref(), None | Some([Change::Dropped]));
                    records.extend(changes.into_iter().flatten().map(|change| Record { group, uid, change }));
                }
                Err(error) if error.kind() == ErrorKind::Cluster => {
                    failed.push((key, Instant::now()));
                    round.failure = Some(error.in_group(group));
                }
                Err(error) => return Err(error.in_group(group)),
            }
        }
        drop(visits);
        for record in &records {
            self.failed.remove(&(record.group, record.uid));
        }
        self.failed.extend(failed);
        Ok((records, is_complete))
    }

    /// Reads a group's state, and copies the entries since its last state. `None` if the survey is too old for that.
    async fn visit(&self, key @ (id, uid): Key, copier: &Copier, until: Instant) -> Result<Option<Vec<Change>>> {
        let known = self.state.group(id, uid);
        let asked = Instant::now();
        let since = known.map_or(0, |known| known.state.bounds.next_index);
        let mut state = match claimed_state(id, &copier.source(key), self.claim(0), since).await {
            Ok(state) if state.is_restoring => return Ok(Some(Vec::new())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Some(Vec::from_iter(known.map(|_| Change::Dropped))));
            }
            state => state?,
        };
        // Only the survey tells whether a log begins late because it was restored.
        let log = self.logs.get(&key).filter(|log| log.next_index > 1 && !log.backup.is_restoring);
        if log.is_none() && since <= 1 && state.bounds.first_index > 1 {
            return Ok(None);
        }
        let allows_gaps = state.claim.is_some_and(|claim| !claim.blocks_writes);
        let restored_end = log.and_then(|log| log.backup.restored_end);
        state.is_restoring = restored_end.is_some_and(|end| !allows_gaps || state.bounds.first_index <= end);
        let mut changes = Vec::new();
        // A group that has inherited the claim is archived from its first entry, even if that is truncated by now.
        let has_inherited =
            self.state.absences.inherit_claim && log.is_some_and(|log| log.backup.lag_seconds.is_some());
        let start = match known {
            Some(_) => since,
            None if has_inherited => {
                let mut whole = Box::new(state.clone());
                whole.bounds.first_index = 1;
                changes.push(Change::State { since, state: whole });
                1
            }
            None => state.bounds.first_index,
        };
        // Restored entries were never claimed.
        let archived_end = known.map_or(start, |known| known.entries.end).max(restored_end.unwrap_or(0));
        if self.is_overtaken(&state, archived_end).await? {
            check_outdated(id, archived_end, self.blocks_writes && state.bounds.first_index > archived_end)?;
        }
        if Instant::now() < until && !state.has_large_entries && !self.backlog.is_full() {
            match copier.copy_cached(key, start..state.bounds.next_index, asked).await {
                Err(error) if error.kind() != ErrorKind::Cluster => return Err(error),
                // The backlog copies the rest, and reports a failure that lasts.
                _ => {}
            }
        }
        changes.push(Change::State { since, state: state.into() });
        Ok(Some(changes))
    }

    /// Whether a claim has advanced for manifests that this archive lacks.
    async fn is_overtaken(&self, state: &GroupState, archived_end: u64) -> Result<bool> {
        // A rival on this archive advances the claim too. The next append catches up with its manifests.
        Ok(state.claim.is_some_and(|claim| claim.next_index > archived_end)
            && !self.history.bucket.has(Name::Manifest(self.state.position.sequence + 1)).await?
            && !self.history.is_outdated().await?)
    }

    fn report(&self, since: u64, records: &[Record], round: &mut Round) {
        for record in records {
            if let Change::Entries { indexes, piece } = &record.change {
                round.entries += indexes.end - indexes.start;
                round.bytes += u64::from(piece.stored_bytes);
            }
        }
        for loss in self.state.losses.iter().filter(|loss| loss.before.sequence >= since) {
            if let Some(gap) = &loss.gap {
                round.gaps += 1;
                let group = loss.group;
                let first = gap.start;
                let last = gap.end - 1;
                tracing::error!(
                    group,
                    first,
                    last,
                    "the archive has a gap: entries were deleted or lost before they were archived"
                );
            }
        }
    }

    fn claim(&self, next_index: u64) -> Claim {
        Claim { archive: self.state.position.archive, next_index, blocks_writes: self.blocks_writes }
    }

    async fn advance_claims(&mut self, round: &mut Round) {
        self.claimed
            .retain(|(id, uid), index| self.state.group(*id, *uid).is_some_and(|group| claim_index(group) == *index));
        let advance = |key: Key| {
            if self.claimed.contains_key(&key) {
                return None;
            }
            let (id, uid) = key;
            let group = self.state.group(id, uid)?;
            Some((key, Source::new(&self.client, id, uid), self.claim(claim_index(group))))
        };
        let mut claims = stream::iter(Vec::from_iter(self.settled.keys().copied().filter_map(advance)))
            .map(|(key, source, claim)| async move { (key, source.claim(claim).await.map(|()| claim.next_index)) })
            .buffer_unordered(COMMANDS_IN_FLIGHT);
        while let Some((key @ (id, _), claimed)) = claims.next().await {
            match claimed {
                Ok(index) => _ = self.claimed.insert(key, index),
                Err(LogError::NotFound) => {}
                Err(error) => round.failure = Some(Error::from(error).in_group(id)),
            }
        }
    }
}

/// A group that cannot be restored without a checkpoint counts as one entry behind, so that a drop waits for that too.
fn claim_index(group: &Group) -> u64 {
    let lacks_checkpoint = group.state.takes_checkpoints && group.restore_index().is_none();
    if lacks_checkpoint { group.entries.end - 1 } else { group.entries.end }
}

fn is_unchanged(log: &LogInfo, group: &Group) -> bool {
    let bounds = group.state.bounds;
    let keep = Some(group.state.keep);
    (log.next_index, log.writer_epoch, log.is_sealed, log.keep)
        == (bounds.next_index, bounds.writer_epoch, bounds.is_sealed, keep)
}

//! The archiver. Each round surveys the cluster, copies what is new, appends one manifest, and advances the claims.

mod checkpoints;
mod copy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::select_ok;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use synod::GroupId;
use synod::backup::{Claim, Source};
use synod::client::log_requests::LogInfo;
use synod::client::{AsyncClient, Connector};

use self::checkpoints::Checkpoints;
use self::copy::Copier;
pub(crate) use self::copy::check_claim;
use crate::Archive;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Change, Record, Time};
use crate::history::History;
use crate::state::{Group, State};
use crate::survey::{Logs, Survey, connect};

/// Short, so that a group without a leader does not hold up the others.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Each may hold a few MiB.
const COPIES_IN_FLIGHT: usize = 32;
const COMMANDS_IN_FLIGHT: usize = 256;
/// A round ends early after so many groups have failed.
const FAILURES_MAX: usize = 64;
/// How long failures may last with [`RunOptions::once`], and the interval between warnings.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// A group's id and uid.
type Key = (GroupId, u128);

/// The settings of [`Archive::run`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RunOptions {
    /// The time between two points of the archive. The default is a second.
    pub interval: Duration,
    /// The time between two checkpoints of a group that changes. The default is an hour.
    pub checkpoint_interval: Duration,
    /// Whether a stalled archive gets a gap once a WAL is three quarters full. By default, writes are rejected once the WAL is full.
    pub allows_gaps: bool,
    /// Whether to return as soon as the archive has caught up. The cluster still retains later entries for the next run.
    pub once: bool,
}

impl Default for RunOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            checkpoint_interval: Duration::from_secs(3600),
            allows_gaps: false,
            once: false,
        }
    }
}

/// The report of a round of [`Archive::run`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Round {
    /// The number of groups in the archive.
    pub groups: usize,
    /// The entries that the round has copied.
    pub entries: u64,
    /// Their size in the archive.
    pub bytes: u64,
    /// The time since the start of the last round that copied all entries, or of the run.
    pub lag: Duration,
    /// Whether everything that was committed before the round is archived, with the checkpoints that were due.
    pub is_caught_up: bool,
    /// A failure, which the next round retries.
    pub failure: Option<Error>,
}

impl Archive {
    /// Archives all groups of a cluster, also new ones, and waits through outages of the cluster and the store. From the
    /// first run until [`release`], the cluster retains entries that are not archived. With TLS, the client needs the role `admin`.
    ///
    /// # Errors
    /// If the store is unusable at the start, the archive is damaged or another cluster's, or the cluster has another archive.
    pub async fn run(&self, cluster: &Connector, options: &RunOptions, mut on_round: impl FnMut(&Round)) -> Result<()> {
        let (state, history) = History::open_for(&self.bucket, &cluster.cluster).await?;
        let mut archiver = Archiver {
            state,
            history,
            client: connect(cluster)?.with_timeout(CALL_TIMEOUT),
            survey: Survey::new(cluster),
            blocks_writes: !options.allows_gaps,
            settled: BTreeMap::new(),
            failed: BTreeMap::new(),
            checkpoints: Checkpoints::new(options.checkpoint_interval),
        };
        let (mut copied_at, mut succeeded_at, mut warned_at) = (Instant::now(), Instant::now(), None::<Instant>);
        loop {
            let (started, mut round) = (Instant::now(), Round::default());
            let has_copied_all = archiver.round(&mut round).await.unwrap_or_else(|error| {
                round.failure = Some(error);
                false
            });
            copied_at = if has_copied_all { started } else { copied_at };
            (round.groups, round.lag) = (archiver.state.groups.len(), copied_at.elapsed());
            round.is_caught_up = has_copied_all && archiver.checkpoints.is_idle() && round.failure.is_none();
            match &round.failure {
                None => succeeded_at = Instant::now(),
                Some(error) if is_fatal(error) || options.once && succeeded_at.elapsed() > FAILURE_TIMEOUT => {
                    return Err(error.clone());
                }
                Some(_) if warned_at.is_some_and(|at| at.elapsed() < FAILURE_TIMEOUT) => {}
                Some(error) => {
                    warned_at = Some(Instant::now());
                    tracing::warn!(%error, lag_seconds = round.lag.as_secs(), "archiving has failed: retrying");
                }
            }
            on_round(&round);
            if options.once && round.is_caught_up {
                return Ok(());
            }
            // A backlog is worked off without a pause.
            if has_copied_all || round.entries == 0 || round.failure.is_some() {
                tokio::time::sleep(options.interval.saturating_sub(started.elapsed())).await;
            }
        }
    }
}

/// Ends a cluster's archive: the cluster no longer retains entries for it, and it cannot be continued. Stop its archivers
/// first. Returns the number of groups that were claimed.
///
/// # Errors
/// If a group is unavailable.
pub async fn release(cluster: &Connector) -> Result<usize> {
    let client = &connect(cluster)?;
    let release = |(id, uid)| async move {
        let source = Source::new(client, id, uid);
        let Some(claim) = source.state(u64::MAX).await?.claim else { return Ok(0) };
        source.release(claim.archive).await.map(|()| 1).map_err(Error::from)
    };
    let all = stream::iter(Survey::new(cluster).logs().await?.into_keys()).map(|key| async move {
        release(key)
            .await
            .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(0) } else { Err(error.in_group(key.0)) })
    });
    all.buffer_unordered(COMMANDS_IN_FLIGHT).try_fold(0, |sum, one| async move { Ok(sum + one) }).await
}

fn is_fatal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Refused | ErrorKind::Damaged)
}

struct Archiver {
    history: History,
    client: AsyncClient,
    survey: Survey,
    blocks_writes: bool,
    state: State,
    /// The groups that need nothing until the survey shows a change, each with its first index in that survey.
    settled: BTreeMap<Key, u64>,
    /// When groups last failed. They come last in a round.
    failed: BTreeMap<Key, Instant>,
    checkpoints: Checkpoints,
}

impl Archiver {
    /// Returns whether all entries that were committed before the round are archived.
    async fn round(&mut self, round: &mut Round) -> Result<bool> {
        let logs = self.survey.logs().await?;
        let mut due = self.due(&logs);
        // A restored cluster may have its ancestor's id. Its groups must not be taken for new or dropped ones.
        let is_ours = due.is_empty() || self.confirm_cluster(round).await?;
        due.retain(|(id, uid)| is_ours || self.state.group(*id, *uid).is_some());
        let (mut records, time, copied) = self.copy(due, round).await?;
        records.retain(|record| is_ours || !matches!(record.change, Change::Dropped));
        let has_drops = records.iter().any(|record| matches!(record.change, Change::Dropped));
        records.extend(self.checkpoints.finished(&self.state)?);
        if !records.is_empty() {
            let sequence = self.state.position.sequence;
            self.history.append(&mut self.state, &records, time, 0).await?;
            self.report(sequence, &records, round);
        }
        let has_all =
            |((id, uid), end): &(Key, u64)| self.state.group(*id, *uid).is_some_and(|of| of.entries.end >= *end);
        let has_copied_all = round.failure.is_none() && !has_drops && copied.iter().all(has_all);
        self.advance_claims(copied, &logs, round).await;
        self.checkpoints.start_due(&self.state, &self.client, &self.history.bucket);
        round.failure = round.failure.take().or_else(|| self.checkpoints.failure());
        Ok(has_copied_all)
    }

    fn due(&mut self, logs: &Logs) -> Vec<Key> {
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

    /// Returns durable records, a time after all their commits, and the end of each log that was read.
    async fn copy(&mut self, due: Vec<Key>, round: &mut Round) -> Result<(Vec<Record>, Time, Vec<(Key, u64)>)> {
        let copier = Copier::new(&self.history.bucket, &self.client, &self.state, self.claim(0));
        let mut copies =
            stream::iter(due).map(|key| copier.copy(key).map(move |end| (key, end))).buffer_unordered(COPIES_IN_FLIGHT);
        let (mut copied, mut failures) = (Vec::new(), 0);
        while failures < FAILURES_MAX
            && let Some((key, result)) = copies.next().await
        {
            match result {
                Ok(end) => {
                    self.failed.remove(&key);
                    copied.extend(end.map(|end| (key, end)));
                }
                Err(error) if error.kind() == ErrorKind::Cluster => {
                    self.failed.insert(key, Instant::now());
                    (round.failure, failures) = (Some(error.in_group(key.0)), failures + 1);
                }
                Err(error) => return Err(error.in_group(key.0)),
            }
        }
        drop(copies);
        let time = Time::now();
        Ok((copier.finish().await?, time, copied))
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
                let (group, first, last) = (loss.group, gap.start, gap.end - 1);
                tracing::error!(
                    group,
                    first,
                    last,
                    "the archive has a gap: entries were deleted before they were archived"
                );
            }
        }
    }

    fn claim(&self, next_index: u64) -> Claim {
        Claim { archive: self.state.position.archive, next_index, blocks_writes: self.blocks_writes }
    }

    async fn advance_claims(&mut self, copied: Vec<(Key, u64)>, logs: &Logs, round: &mut Round) {
        let advance = |(key @ (id, uid), _): (Key, u64)| {
            let (source, claim) =
                (Source::new(&self.client, id, uid), self.claim(self.state.group(id, uid)?.entries.end));
            Some((key, source, claim))
        };
        let mut claims = stream::iter(Vec::from_iter(copied.into_iter().filter_map(advance)))
            .map(|(key, source, claim)| async move { (key, source.claim(claim).await) })
            .buffer_unordered(COMMANDS_IN_FLIGHT);
        while let Some((key, claimed)) = claims.next().await {
            match claimed {
                Ok(()) => self.settled.extend(logs.get(&key).map(|log| (key, log.first_index))),
                Err(error) => round.failure = Some(Error::from(error).in_group(key.0)),
            }
        }
    }
}

fn is_unchanged(log: &LogInfo, group: &Group) -> bool {
    let (bounds, keep) = (group.state.bounds, Some(group.state.keep));
    (log.next_index, log.writer_epoch, log.is_sealed, log.keep)
        == (group.entries.end, bounds.writer_epoch, bounds.is_sealed, keep)
}

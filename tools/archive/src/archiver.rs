//! The archiver's interface, and its loop of [rounds].

mod backlog;
mod checkpoints;
mod copy;
mod groups;
mod lag;
mod rounds;
mod tailer;

use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use synod::GroupId;
use synod::backup::Source;
use synod::client::Connector;

pub(crate) use self::groups::check_claim;
use self::rounds::Archiver;
use crate::Archive;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{Change, Record};
use crate::survey::{Survey, connect};

const COMMANDS_IN_FLIGHT: usize = 256;
/// How long failures may last with [`RunOptions::once`], and the interval between warnings.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// A group's id and uid.
type Key = (GroupId, u128);

/// The settings of [`Archive::run`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RunOptions {
    /// The longest time between two points, while the cluster commits. The default is a second.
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
    /// The entries that the round has added.
    pub entries: u64,
    /// Their size in the archive.
    pub bytes: u64,
    /// An upper bound on the age of the oldest entry that is not archived, up to the age of the run.
    pub lag: Duration,
    /// Whether everything that was committed before the round is archived, with the checkpoints that were due.
    /// With [`RunOptions::once`]: before the run.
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
        let (mut archiver, begun) = (Archiver::start(&self.bucket, cluster, options).await?, Instant::now());
        let (mut succeeded_at, mut warned_at) = (begun, None::<Instant>);
        loop {
            let started = Instant::now();
            let round = archiver.round(begun, if options.once { begun } else { started }).await;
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
            if round.failure.is_some_and(|error| error.kind() == ErrorKind::Store) {
                tokio::time::sleep(options.interval).await;
            }
            archiver.pause(started, options.interval).await?;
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
    let (logs, doubts) = Survey::new(cluster).checked_logs().await?;
    let all = stream::iter(logs.into_keys()).map(|key| async move {
        release(key)
            .await
            .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(0) } else { Err(error.in_group(key.0)) })
    });
    let released =
        all.buffer_unordered(COMMANDS_IN_FLIGHT).try_fold(0, |sum, one| async move { Ok(sum + one) }).await?;
    doubts.failure.map_or(Ok(released), Err)
}

/// The next index of each group whose state is among the records.
fn log_ends(records: &[Record]) -> impl Iterator<Item = (Key, u64)> {
    records.iter().filter_map(|Record { group, uid, change }| match change {
        Change::State { state, .. } => Some(((*group, *uid), state.bounds.next_index)),
        _ => None,
    })
}

fn is_fatal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Refused | ErrorKind::Damaged)
}

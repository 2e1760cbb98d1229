//! The archiver's interface, and its loop of [rounds].

mod backlog;
mod checkpoints;
mod cluster;
mod copy;
mod groups;
mod lag;
mod rounds;
mod tailer;

use std::time::{Duration, Instant, SystemTime};

use synod::GroupId;
use synod::client::Connector;

pub use self::cluster::release;
pub(crate) use self::groups::check_claim;
use self::rounds::Archiver;
use crate::Archive;
use crate::error::{Detail, Error, ErrorKind, Result};
use crate::format::{Change, Record};

const COMMANDS_IN_FLIGHT: usize = 256;
/// How long failures may last with [`RunOptions::once`], and the interval between warnings.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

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
    /// Whether the archive may be a directory on tmpfs or ramfs, where a reboot loses it. For throwaway clusters.
    pub allows_tmpfs: bool,
    /// The archiver's own clock, for tests.
    #[doc(hidden)]
    pub clock: fn() -> SystemTime,
}

impl Default for RunOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            checkpoint_interval: Duration::from_secs(3600),
            allows_gaps: false,
            once: false,
            allows_tmpfs: false,
            clock: SystemTime::now,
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
    /// The gaps that the round has found.
    pub gaps: usize,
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
    /// If the store denies access at the start or is on tmpfs, the archive is damaged or another cluster's, or the cluster
    /// has another archive. Nothing has changed then.
    pub async fn run(&self, cluster: &Connector, options: &RunOptions, mut on_round: impl FnMut(&Round)) -> Result<()> {
        if self.bucket.is_on_tmpfs() && !options.allows_tmpfs {
            return Err(Error::refused(format_args!(
                "{} is in memory (tmpfs or ramfs), so a reboot would lose entries that the cluster has deleted as \
                 archived: use a directory on a disk, or --allow-tmpfs for a throwaway cluster",
                self.bucket
            )));
        }
        let mut archiver = None;
        let begun = Instant::now();
        let mut may_block = options.allows_gaps;
        let mut succeeded_at = begun;
        let mut warned_at = None::<Instant>;
        loop {
            let started = Instant::now();
            let round = match &mut archiver {
                None => match Archiver::start(&self.bucket, cluster, options).await {
                    Ok(new) => {
                        archiver = Some(new);
                        continue;
                    }
                    Err(error) if error.detail() == Detail::Denied => return Err(error),
                    Err(error) => Round { lag: begun.elapsed(), failure: Some(error), ..Round::default() },
                },
                Some(archiver) => archiver.round(begun, if options.once { begun } else { started }, options.once).await,
            };
            let store_fails = round.failure.as_ref().is_some_and(|error| error.kind() == ErrorKind::Store);
            let detail = round.failure.as_ref().map(Error::detail);
            if detail == Some(Detail::RolledBack) {
                archiver = None;
            }
            if store_fails && may_block && detail != Some(Detail::UnknownArchive) {
                tracing::warn!(
                    "the store fails: allowing gaps in the cluster's archive, until an archiver runs that blocks"
                );
                may_block = cluster::allow_gaps(cluster).await.is_err();
            }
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
            if store_fails || archiver.is_none() {
                tokio::time::sleep(options.interval.min(RETRY_PAUSE_MAX)).await;
            }
            if let Some(archiver) = &mut archiver {
                archiver.pause(started, options.interval).await?;
            }
        }
    }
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

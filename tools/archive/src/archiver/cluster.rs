//! The claim on a whole cluster. Its catalogs hold that claim, and each new group inherits it.

use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_ok};
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use synod::backup::{Claim, Source};
use synod::client::{AsyncClient, Connector};
use synod::log::LogError;

use super::COMMANDS_IN_FLIGHT;
use super::groups::check_restorable;
use crate::error::{Error, ErrorKind, Result};
use crate::survey::{Logs, Survey, connect};

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(30);

pub(super) fn has_another_archive() -> Error {
    Error::refused("the cluster has another archive: check the URL, or end that archive with `synod archive release`")
}

/// The archive that the cluster's lowest groups name. Fails if the cluster cannot be archived.
pub(super) async fn current_archive(client: &AsyncClient, logs: &Logs) -> Result<Option<u32>> {
    let probe =
        |&(id, uid)| async move { Source::new(client, id, uid).state(0).await.map(|state| (id, state)) }.boxed();
    let probes = Vec::from_iter(logs.keys().take(3).map(probe));
    if probes.is_empty() {
        return Ok(None);
    }
    let ((id, state), others) = select_ok(probes).await?;
    check_restorable(id, &state)?;
    let others = if state.claim.is_none() { join_all(others).await } else { Vec::new() };
    Ok(state.claim.or(others.into_iter().find_map(|other| other.ok()?.1.claim)).map(|claim| claim.archive))
}

async fn claim_catalogs(cluster: &Connector, claim: Option<Claim>) -> Result<()> {
    let mut client = cluster.client();
    client.set_timeout(TIMEOUT);
    let is_claimed = tokio::task::spawn_blocking(move || client.claim_cluster(claim)).await??;
    if is_claimed { Ok(()) } else { Err(has_another_archive()) }
}

/// Claims the catalogs once in a run.
pub(super) struct ClusterClaim {
    cluster: Connector,
    due: Option<Instant>,
}

impl ClusterClaim {
    pub(super) fn new(cluster: &Connector) -> Self {
        Self { cluster: cluster.clone(), due: Some(Instant::now()) }
    }

    pub(super) fn is_due(&self) -> bool {
        self.due.is_some_and(|due| due <= Instant::now())
    }

    pub(super) fn is_made(&self) -> bool {
        self.due.is_none()
    }

    /// The catalogs decide between two new archives. An archive that has groups continues without them.
    pub(super) async fn make(&mut self, claim: Claim, is_new: bool) -> Result<()> {
        let cause = match claim_catalogs(&self.cluster, Some(claim)).await {
            Ok(()) => None,
            Err(error) if is_new || error.kind() != ErrorKind::Cluster => return Err(error),
            Err(error) => Some(error.to_string()),
        };
        self.due = cause.map(|cause| {
            tracing::warn!(cause, "a new group is not protected until an archiver sees it");
            Instant::now() + RETRY_PAUSE
        });
        Ok(())
    }
}

/// Ends a cluster's archive: the cluster no longer retains entries for it, and it cannot be continued. Stop its archivers
/// first. Returns the number of groups that were claimed.
///
/// # Errors
/// If a group or a catalog is unavailable.
pub async fn release(cluster: &Connector) -> Result<usize> {
    let catalogs = claim_catalogs(cluster, None).await;
    let released = for_each_claim(cluster, |source, claim| async move { source.release(claim.archive).await }).await?;
    catalogs.map(|()| released)
}

/// Lets the cluster write on while the store is down.
pub(super) async fn allow_gaps(cluster: &Connector) -> Result<usize> {
    for_each_claim(cluster, |source, claim| async move { source.claim(Claim { blocks_writes: false, ..claim }).await })
        .await
}

/// Returns the number of claimed groups.
async fn for_each_claim<F>(cluster: &Connector, change: impl Fn(Source, Claim) -> F) -> Result<usize>
where
    F: Future<Output = std::result::Result<(), LogError>>,
{
    let client = &connect(cluster)?;
    let change = &change;
    let visit = |(id, uid)| async move {
        let source = Source::new(client, id, uid);
        let Some(claim) = source.state(u64::MAX).await?.claim else { return Ok(0) };
        change(source, claim).map_ok(|()| 1).await
    };
    let (logs, doubts) = Survey::new(cluster).checked_logs().await?;
    let all = stream::iter(logs.into_keys()).map(|key| {
        visit(key).map(move |visited| match visited {
            Err(LogError::NotFound) => Ok(0),
            visited => visited.map_err(|error| Error::from(error).in_group(key.0)),
        })
    });
    let claimed = all.buffer_unordered(COMMANDS_IN_FLIGHT).try_fold(0, |sum, one| async move { Ok(sum + one) }).await?;
    doubts.failure.map_or(Ok(claimed), Err)
}

//! Reads all data that some plan may need.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use synod::backup::Source;
use synod::client::Connector;
use synod::client::log_requests::LogInfo;
use synod::log::LogError;

use crate::Archive;
use crate::archiver::check_claim;
use crate::error::{Detail, Error, ErrorKind, Result};
use crate::format::{Piece, Time};
use crate::history::History;
use crate::needs::Needs;
use crate::restore::RestoreOptions;
use crate::survey::{Survey, connect};

const READS_IN_FLIGHT: usize = 8;
const STATES_IN_FLIGHT: usize = 256;
/// The limit on the plain bytes that one read verifies, beyond its first piece.
const VERIFIED_BYTES_MAX: u64 = 8 << 20;
/// The most damaged objects that an error names.
const NAMED_MAX: usize = 10;

/// How much was verified or deleted.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Totals {
    /// The number of objects.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl Archive {
    /// Reads and checks everything that any point needs. Returns the totals of the data. [`Archive::list`] has the gaps.
    ///
    /// # Errors
    /// [`ErrorKind::Damaged`] names the objects that are missing, cut or altered. That includes the newest manifests, as
    /// far as other objects show that they existed.
    pub async fn verify(&self, mut on_progress: impl FnMut(Totals)) -> Result<Totals> {
        loop {
            let history = History::open(&self.bucket).await?;
            match self.verify_from(&history, &mut on_progress).await {
                Err(error) if error.kind() == ErrorKind::Damaged && history.is_outdated().await? => {}
                Err(error) if error.kind() == ErrorKind::Damaged => return Err(self.with_whole_point(error).await),
                Err(error) => return Err(error),
                Ok(totals) => return History::open(&self.bucket).await?.check_end().await.map(|()| totals),
            }
        }
    }

    /// Checks that this is the cluster's archive, and that it has every entry that the cluster counts as archived. So it
    /// finds what [`Archive::verify`] cannot: an outdated copy, or a store that has lost all its newest objects.
    ///
    /// # Errors
    /// [`ErrorKind::Damaged`] names entries that the archive lacks. Also if a group of the cluster is unavailable.
    pub async fn verify_against(&self, cluster: &Connector) -> Result<()> {
        let history = History::open(&self.bucket).await?;
        history.check_cluster(&history.last_summary().await?, &cluster.cluster)?;
        let client = &connect(cluster)?;
        let (logs, doubts) = Survey::new(cluster).checked_logs().await?;
        doubts.failure.map_or(Ok(()), Err)?;
        let read = |log: LogInfo| async move { (log, Source::new(client, log.group, log.uid).state(u64::MAX).await) };
        let live: Vec<_> = stream::iter(logs.into_values()).map(read).buffered(STATES_IN_FLIGHT).collect().await;
        // A claim advances after its manifest is durable, so the archive is read last.
        let newest = History::open(&self.bucket).await?.newest().await?;
        for (log, state) in live {
            let state = match state {
                Err(LogError::NotFound) => continue,
                state => state.map_err(|error| Error::from(error).in_group(log.group))?,
            };
            let archived = newest.group(log.group, log.uid);
            if state.is_restoring || archived.is_none() && state.claim.is_none() {
                continue;
            }
            check_claim(&state, newest.position.archive)?;
            let claimed = state.claim.map_or(0, |claim| claim.next_index);
            // A first claim begins with the log, and restored entries were never claimed.
            let end = archived.map_or(state.bounds.first_index, |group| group.entries.end);
            if end.max(log.backup.restored_end.unwrap_or(0)) < claimed {
                let text = format!(
                    "{} lacks the entries {end} to {}, which the cluster counts as archived: it is an outdated copy, or \
                     has lost its newest objects; use the other copy, or run `synod archive run` before the log is trimmed",
                    self.bucket,
                    claimed - 1
                );
                return Err(Error::new(ErrorKind::Damaged, text).in_group(log.group));
            }
        }
        Ok(())
    }

    /// Adds the point that a restore would suggest, if the newest lacks an object.
    async fn with_whole_point(&self, damage: Error) -> Error {
        match self.plan_restore(&RestoreOptions::default()).await.err().and_then(|error| error.earlier_point()) {
            Some(time) => damage
                .with_remedy(format_args!("the last point that lacks no object is --time {}", Time::from(time)))
                .with(Detail::EarlierPoint(time)),
            None => damage,
        }
    }

    async fn verify_from(&self, history: &History, mut on_progress: impl FnMut(Totals)) -> Result<Totals> {
        let mut needs = Needs::new(history, history.floor().await?, history.newest().await?.position).await?;
        let mut objects = BTreeSet::new();
        let mut totals = Totals::default();
        let mut damage = BTreeMap::new();
        while let Some(mut pieces) = needs.next().await? {
            pieces.sort_by_key(|piece| (piece.object, piece.offset));
            let mut bytes = 0;
            let reads = pieces.chunk_by(|one, next| {
                bytes += u64::from(next.plain_bytes);
                let continues = one.object == next.object && bytes <= VERIFIED_BYTES_MAX;
                if !continues {
                    bytes = 0;
                }
                continues
            });
            let reads = stream::iter(Vec::from_iter(reads.map(<[_]>::to_vec)));
            let read = |pieces: Vec<Piece>| async { (self.bucket.pieces(&pieces).await.map(drop), pieces) };
            let mut reads = reads.map(read).buffer_unordered(READS_IN_FLIGHT);
            while let Some((result, pieces)) = reads.next().await {
                match result {
                    Err(error) if error.kind() == ErrorKind::Damaged => {
                        damage.insert(pieces[0].object, error.to_string());
                    }
                    result => result?,
                }
                if objects.insert(pieces[0].object) {
                    totals.objects += 1;
                }
                totals.bytes += pieces.iter().map(|piece| u64::from(piece.stored_bytes)).sum::<u64>();
                on_progress(totals);
            }
        }
        let count = damage.len();
        let named = Vec::from_iter(damage.into_values().take(NAMED_MAX)).join("\n");
        if count == 0 {
            Ok(totals)
        } else {
            Err(Error::new(ErrorKind::Damaged, format_args!("damaged objects: {count}\n{named}")))
        }
    }
}

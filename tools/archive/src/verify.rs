//! Reads all data that some plan may need.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use crate::Archive;
use crate::error::{Detail, Error, ErrorKind, Result};
use crate::format::{Piece, Time};
use crate::history::History;
use crate::needs::Needs;
use crate::restore::RestoreOptions;

const READS_IN_FLIGHT: usize = 8;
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
    /// [`ErrorKind::Damaged`] names the objects that are missing, cut or altered.
    pub async fn verify(&self, mut on_progress: impl FnMut(Totals)) -> Result<Totals> {
        loop {
            let history = History::open(&self.bucket).await?;
            match self.verify_from(&history, &mut on_progress).await {
                Err(error) if error.kind() == ErrorKind::Damaged && history.is_outdated().await? => {}
                Err(error) if error.kind() == ErrorKind::Damaged => return Err(self.with_whole_point(error).await),
                result => return result,
            }
        }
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

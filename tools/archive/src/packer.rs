//! Compresses pieces, and uploads them in shared objects.

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::bucket::Bucket;
use crate::error::{Error, Result};
use crate::format::{self, DataId, Name, Piece};

/// An object is closed at this size. So none needs a multipart upload.
const OBJECT_BYTES: u32 = 8 << 20;
const UPLOADS_IN_FLIGHT: usize = 3;
/// Smaller pieces have their own objects: a quiet group's entries may be kept for long, and so is all that is beside them.
const BULK_BYTES: usize = 128 << 10;
/// The index of the object for small pieces in [`Uploads::open`].
const SMALL: usize = 0;
/// The index of the object for bulk pieces.
const BULK: usize = 1;

pub(crate) struct Packer {
    bucket: Bucket,
    sequence: u64,
    uploads: Mutex<Uploads>,
}

#[derive(Default)]
struct Uploads {
    /// The objects for small and for bulk pieces.
    open: [Option<Object>; 2],
    tasks: JoinSet<Result<()>>,
    /// A failed object has the pieces of other callers too.
    failure: Option<Error>,
}

struct Object {
    id: DataId,
    parts: Vec<Bytes>,
    bytes: u32,
}

impl Packer {
    pub(crate) fn new(bucket: &Bucket, sequence: u64) -> Self {
        Self { bucket: bucket.clone(), sequence, uploads: Mutex::default() }
    }

    /// The piece is durable after [`Self::finish`].
    pub(crate) async fn add(&self, plain: Vec<u8>) -> Result<Piece> {
        self.add_as(plain, false).await
    }

    /// The piece of a group that `is_busy` counts as bulk, whatever its size.
    pub(crate) async fn add_as(&self, plain: Vec<u8>, is_busy: bool) -> Result<Piece> {
        let mut uploads = self.uploads.lock().await;
        let plain_bytes = plain.len();
        let stored = compress(plain).into_boxed_slice();
        let class = if is_busy || plain_bytes >= BULK_BYTES { BULK } else { SMALL };
        let id = || DataId { sequence: self.sequence, random: format::random() };
        let object = uploads.open[class].get_or_insert_with(|| Object { id: id(), parts: Vec::new(), bytes: 0 });
        let stored_bytes = stored.len() as u32;
        let crc = crc32c::crc32c(&stored);
        let piece =
            Piece { object: object.id, offset: object.bytes, stored_bytes, plain_bytes: plain_bytes as u32, crc };
        object.bytes += stored_bytes;
        object.parts.push(stored.into());
        if object.bytes >= OBJECT_BYTES {
            uploads.start(&self.bucket, class).await;
        }
        uploads.wait_for(if stored_bytes > OBJECT_BYTES { 0 } else { UPLOADS_IN_FLIGHT }).await.map(|()| piece)
    }

    pub(crate) async fn finish(&self) -> Result<()> {
        let mut uploads = self.uploads.lock().await;
        for class in 0..uploads.open.len() {
            uploads.start(&self.bucket, class).await;
        }
        uploads.wait_for(0).await
    }
}

impl Uploads {
    /// Uploads an open object. The object stays open if the call is cancelled, since it has other callers' pieces.
    async fn start(&mut self, bucket: &Bucket, class: usize) {
        if self.open[class].is_none() {
            return;
        }
        let bucket = bucket.clone();
        let permit = bucket.upload_permit().await;
        let Object { id, parts, .. } = self.open[class].take().expect("the object is open");
        self.tasks.spawn(async move {
            let _permit = permit;
            bucket.put(Name::Data(id), parts.into_iter().collect()).await
        });
    }

    async fn wait_for(&mut self, in_flight: usize) -> Result<()> {
        while self.failure.is_none() && self.tasks.len() > in_flight {
            self.failure = self.tasks.join_next().await.expect("there is a task")?.err();
        }
        self.failure.clone().map_or(Ok(()), Err)
    }
}

/// Returns the smaller of both forms. A large piece stays plain if samples of it do not shrink by a quarter.
fn compress(plain: Vec<u8>) -> Vec<u8> {
    const SAMPLE_BYTES: usize = 16 << 10;
    const STRIDE: usize = 16;
    // A piece begins with the lengths of its entries, which always shrink.
    let samples = || plain.as_chunks::<SAMPLE_BYTES>().0.iter().skip(BULK_BYTES / SAMPLE_BYTES / 2).step_by(STRIDE);
    let compressed_bytes = || samples().map(|sample| lz4_flex::block::compress(sample).len()).sum::<usize>();
    if plain.len() >= BULK_BYTES && compressed_bytes() > samples().len() * SAMPLE_BYTES / 4 * 3 {
        return plain;
    }
    let compressed = lz4_flex::block::compress(&plain);
    std::cmp::min_by_key(plain, compressed, Vec::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_and_not_their_lengths_decide_whether_a_large_piece_is_compressed() {
        let noise = (0..8192_u32).map(|seed| ring::digest::digest(&ring::digest::SHA256, &seed.to_le_bytes()));
        let noise = Vec::from_iter(noise.flat_map(|hash| hash.as_ref().to_vec()));
        for (entries, shrinks) in [(noise, false), (b"a row".repeat(50_000), true)] {
            let plain = [32_u32.to_le_bytes().repeat(8192), entries].concat();
            assert_eq!(compress(plain.clone()).len() < plain.len(), shrinks);
        }
    }
}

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
        let mut uploads = self.uploads.lock().await;
        let (plain_bytes, stored) = (plain.len(), compress(plain).into_boxed_slice());
        let open = &mut uploads.open[usize::from(plain_bytes >= BULK_BYTES)];
        let id = || DataId { sequence: self.sequence, random: format::random() };
        let object = open.get_or_insert_with(|| Object { id: id(), parts: Vec::new(), bytes: 0 });
        let (stored_bytes, crc) = (stored.len() as u32, crc32c::crc32c(&stored));
        let piece =
            Piece { object: object.id, offset: object.bytes, stored_bytes, plain_bytes: plain_bytes as u32, crc };
        object.bytes += stored_bytes;
        object.parts.push(stored.into());
        if let Some(full) = open.take_if(|object| object.bytes >= OBJECT_BYTES) {
            uploads.start(&self.bucket, full);
        }
        uploads.wait_for(if stored_bytes > OBJECT_BYTES { 0 } else { UPLOADS_IN_FLIGHT }).await.map(|()| piece)
    }

    pub(crate) async fn finish(&self) -> Result<()> {
        let mut uploads = self.uploads.lock().await;
        std::mem::take(&mut uploads.open).into_iter().flatten().for_each(|object| uploads.start(&self.bucket, object));
        uploads.wait_for(0).await
    }
}

impl Uploads {
    fn start(&mut self, bucket: &Bucket, Object { id, parts, .. }: Object) {
        let bucket = bucket.clone();
        self.tasks.spawn(async move { bucket.put(Name::Data(id), parts.into_iter().collect()).await });
    }

    async fn wait_for(&mut self, in_flight: usize) -> Result<()> {
        while self.failure.is_none() && self.tasks.len() > in_flight {
            self.failure = self.tasks.join_next().await.expect("there is a task")?.err();
        }
        self.failure.clone().map_or(Ok(()), Err)
    }
}

/// Returns the smaller of both forms. A large piece stays plain if samples of it do not shrink.
fn compress(plain: Vec<u8>) -> Vec<u8> {
    const SAMPLE_BYTES: usize = 16 << 10;
    const STRIDE: usize = 16;
    let shrinks = |sample: &[u8]| lz4_flex::block::compress(sample).len() < sample.len() - sample.len() / 16;
    if plain.len() >= STRIDE * SAMPLE_BYTES && !plain.chunks(SAMPLE_BYTES).step_by(STRIDE).any(shrinks) {
        return plain;
    }
    let compressed = lz4_flex::block::compress(&plain);
    std::cmp::min_by_key(plain, compressed, Vec::len)
}

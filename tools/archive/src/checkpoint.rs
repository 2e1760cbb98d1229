//! Checkpoints in an archive. Each file is cut into blocks, and a block that the previous checkpoint has is not uploaded.

use std::collections::HashMap;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use synod::GroupId;
use synod::backup::{CheckpointFile, Download};

use crate::bucket::Bucket;
use crate::error::{Error, ErrorKind, Result};
use crate::format::{self, Checkpoint, Name, Piece};
use crate::packer::Packer;

const BLOCK_BYTES: u64 = 1 << 20;
/// A smaller checkpoint is uploaded again: comparing would take a request per group.
const COMPARED_BYTES_MIN: u64 = 256 << 10;
const BLOCKS_PER_READ: usize = 4;

#[derive(Serialize, Deserialize)]
pub(crate) struct Layout {
    pub(crate) files: Option<Vec<CheckpointFile>>,
    /// Each with its SHA-256.
    blocks: Vec<([u8; 32], Piece)>,
}

impl Layout {
    pub(crate) async fn read(bucket: &Bucket, checkpoint: Checkpoint) -> Result<Self> {
        let name = Name::Data(checkpoint.layout.object);
        let layout: Self =
            format::decode(&bucket.pieces(&[checkpoint.layout]).await?[0]).map_err(|how| bucket.damaged(name, how))?;
        let escapes = |file: &&CheckpointFile| file.path.split('/').any(|part| matches!(part, "" | "." | ".."));
        match layout.files.iter().flatten().find(escapes) {
            Some(file) => {
                Err(bucket.damaged(name, format_args!("names a file outside its checkpoint, {:?}", file.path)))
            }
            None => Ok(layout),
        }
    }

    pub(crate) fn pieces(&self) -> impl Iterator<Item = Piece> {
        self.blocks.iter().map(|(_, piece)| *piece)
    }

    /// The checkpoint's data.
    pub(crate) fn data<'a>(&self, bucket: &'a Bucket) -> BoxStream<'a, Result<Vec<Bytes>>> {
        let reads = stream::iter(Vec::from_iter(self.pieces())).chunks(BLOCKS_PER_READ);
        reads.map(move |pieces| async move { bucket.pieces(&pieces).await }).buffered(2).boxed()
    }
}

/// Reads whole checkpoints. Returns the damage of each group that has some.
pub(crate) async fn find_damage(
    bucket: &Bucket,
    checkpoints: Vec<(GroupId, Checkpoint)>,
) -> Result<Vec<(GroupId, Error)>> {
    const READS_IN_FLIGHT: usize = 8;
    let check = |(id, checkpoint)| async move {
        let read =
            async { Layout::read(bucket, checkpoint).await?.data(bucket).map_ok(drop).try_collect::<()>().await };
        match read.await {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(vec![(id, error)]),
            read => read.map(|()| Vec::new()),
        }
    };
    stream::iter(checkpoints).map(check).buffered(READS_IN_FLIGHT).try_concat().await
}

pub(crate) async fn store(
    mut download: Download,
    previous: Option<Checkpoint>,
    bucket: &Bucket,
    packer: &Packer,
) -> Result<Checkpoint> {
    let mut blocks = Blocks { packer, known: HashMap::new(), open: Vec::new(), stored: Vec::new() };
    if let Some(previous) = previous.filter(|previous| previous.bytes >= COMPARED_BYTES_MIN) {
        match Layout::read(bucket, previous).await {
            Err(error) if error.kind() == ErrorKind::Damaged => tracing::error!(%error, "uploading a whole checkpoint"),
            layout => blocks.known.extend(layout?.blocks),
        }
    }
    let files = download.files().map(<[_]>::to_vec);
    let mut bytes = 0;
    let mut left_in_file = 0;
    let mut sizes = Vec::from_iter(files.iter().flatten().filter_map(|file| file.bytes)).into_iter();
    while let Some(mut data) = download.next().await? {
        while !data.is_empty() {
            let taken = (BLOCK_BYTES - blocks.open.len() as u64).min(left_in_file).min(data.len() as u64);
            blocks.open.extend_from_slice(data.split_off(..taken as usize).expect("it is within the data"));
            bytes += taken;
            left_in_file -= taken;
            if left_in_file == 0 || blocks.open.len() as u64 == BLOCK_BYTES {
                blocks.close().await?;
            }
            if left_in_file == 0 {
                left_in_file = sizes.next().unwrap_or(u64::MAX);
            }
        }
    }
    blocks.close().await?;
    let layout = packer.add(format::encode(&Layout { files, blocks: blocks.stored })).await?;
    Ok(Checkpoint { index: download.index(), bytes, layout })
}

struct Blocks<'a> {
    packer: &'a Packer,
    known: HashMap<[u8; 32], Piece>,
    open: Vec<u8>,
    stored: Vec<([u8; 32], Piece)>,
}

impl Blocks<'_> {
    async fn close(&mut self) -> Result<()> {
        let block = std::mem::take(&mut self.open);
        if !block.is_empty() {
            let hash = digest(&SHA256, &block).as_ref().try_into().expect("a hash has 32 bytes");
            let piece = match self.known.get(&hash) {
                Some(piece) => *piece,
                None => self.packer.add(block).await?,
            };
            self.stored.push((hash, piece));
        }
        Ok(())
    }
}

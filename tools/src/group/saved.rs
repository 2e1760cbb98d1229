//! The directory in which `synod group rebuild` keeps a survivor's data, from before the old group's drop until the new
//! group is open.
//!
//! | file | contents |
//! |---|---|
//! | `entries` | the survivor's log, as an [export](crate::backup::format) |
//! | `entries-N` | intact entries from index N on that a hole follows, likewise. They are never deleted |
//! | `checkpoint` | the state machine's data, if the log does not begin at index 1 |
//! | `group.json` | [`Saved`] |
//!
//! Invariant: `group.json` exists only while the other files are complete and durable.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use synod::backup::{CheckpointFile, GroupState, Restore, Survivor};
use synod::client::Client;
use synod::{GroupId, NodeId};
use synod_wal::disk::private;

use crate::backup::format::{Origin, Reader, Writer};
use crate::error::{ToolError, at};

const FORMAT: u32 = 1;
const PIECE_BYTES: u64 = 1 << 20;

/// What a rebuild needs besides entries and a checkpoint's data.
#[derive(Serialize, Deserialize)]
pub(super) struct Saved {
    pub(super) cluster: u128,
    pub(super) group: GroupId,
    pub(super) uid: u128,
    pub(super) copies: usize,
    pub(super) phase_2: u16,
    pub(super) state: GroupState,
    pub(super) checkpoint: Option<SavedCheckpoint>,
    /// Each reader's name, and its first unread index.
    pub(super) cursors: Vec<(String, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedCheckpoint {
    index: u64,
    files: Option<Vec<CheckpointFile>>,
    crc: u32,
}

impl Saved {
    /// The first index of the new group's log.
    pub(super) fn first_index(&self) -> u64 {
        self.checkpoint.as_ref().map_or(self.state.bounds.first_index, |checkpoint| checkpoint.index + 1)
    }
}

pub(super) struct SavedDir(PathBuf);

impl SavedDir {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn entries(&self) -> PathBuf {
        self.0.join("entries")
    }

    fn checkpoint(&self) -> PathBuf {
        self.0.join("checkpoint")
    }

    fn description(&self) -> PathBuf {
        self.0.join("group.json")
    }

    /// The description of a complete copy, if there is one.
    pub(super) fn read(&self) -> Result<Option<Saved>, ToolError> {
        let path = self.description();
        let text = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(at(&path))?,
        };
        match serde_json::from_slice(&text) {
            Ok((FORMAT, saved)) => Ok(Some(saved)),
            _ => Err(ToolError::Failed(format!("{} is damaged, or from another release", path.display()))),
        }
    }

    /// Creates the directory, or voids the copy in it.
    pub(super) fn reset(&self) -> Result<(), ToolError> {
        private::directory().recursive(true).create(&self.0).map_err(at(&self.0))?;
        remove(&self.description())?;
        sync(&self.0)?;
        sync(&self.0.join(".."))
    }

    pub(super) async fn write_checkpoint(&self, survivor: &Survivor) -> Result<SavedCheckpoint, ToolError> {
        let path = self.checkpoint();
        let unavailable = |error| ToolError::Failed(format!("the survivor's checkpoint cannot be fetched: {error}"));
        let mut download = survivor.fetch_checkpoint().await.map_err(unavailable)?;
        let mut file = private::create(&path).map_err(at(&path))?;
        let mut crc = 0;
        while let Some(bytes) = download.next().await.map_err(unavailable)? {
            crc = crc32c::crc32c_append(crc, bytes);
            file.write_all(bytes).map_err(at(&path))?;
        }
        file.sync_all().map_err(at(&path))?;
        Ok(SavedCheckpoint { index: download.index(), files: download.files().map(<[_]>::to_vec), crc })
    }

    /// Exports the applied entries from `origin` on, and then the adopted ones.
    pub(super) fn write_entries(
        &self,
        client: &mut Client,
        node: NodeId,
        survivor: &Survivor,
        origin: Origin,
    ) -> Result<(), ToolError> {
        let applied_end = survivor.first_adopted_index();
        let adopted = survivor.adopted().skip(origin.first_index.saturating_sub(applied_end) as usize);
        export(&self.entries(), client, node, origin, applied_end, adopted)
    }

    /// Exports applied entries that the new group does not get, and returns their file.
    pub(super) fn write_earlier_entries(
        &self,
        client: &mut Client,
        node: NodeId,
        origin: Origin,
        end: u64,
    ) -> Result<PathBuf, ToolError> {
        let path = self.0.join(format!("entries-{}", origin.first_index));
        export(&path, client, node, origin, end, std::iter::empty())?;
        Ok(path)
    }

    /// Makes the copy count as complete.
    pub(super) fn commit(&self, saved: &Saved) -> Result<(), ToolError> {
        let draft = self.0.join("group.json.new");
        let text = serde_json::to_vec(&(FORMAT, saved)).expect("it has no maps");
        private::create(&draft).and_then(|mut file| file.write_all(&text)).map_err(at(&draft))?;
        sync(&draft)?;
        sync(&self.0)?;
        fs::rename(&draft, self.description()).map_err(at(&draft))?;
        sync(&self.0)
    }

    /// Uploads the checkpoint, and appends the entries that the new group lacks.
    pub(super) async fn fill(&self, saved: &Saved, restore: &Restore) -> Result<(), ToolError> {
        if let Some(checkpoint) = &saved.checkpoint
            && restore.needs_checkpoint().await.map_err(failed)?
        {
            self.upload(checkpoint, restore).await?;
        }
        let path = self.entries();
        let damaged = |error| ToolError::Failed(format!("{}: {error}", path.display()));
        let mut reader = Reader::open(BufReader::new(File::open(&path).map_err(at(&path))?)).map_err(damaged)?;
        let mut writer = restore.writer();
        let mut index = reader.origin.first_index;
        while let Some(block) = reader.next_block().map_err(damaged)? {
            for entry in block.iter() {
                if index >= restore.next_index() {
                    // The flush reports the outcome.
                    drop(writer.append(entry).await.map_err(failed)?);
                }
                index += 1;
            }
        }
        writer.flush().await.map_err(failed)
    }

    async fn upload(&self, checkpoint: &SavedCheckpoint, restore: &Restore) -> Result<(), ToolError> {
        let path = self.checkpoint();
        let mut file = File::open(&path).map_err(at(&path))?;
        let mut upload = restore.upload(checkpoint.files.as_deref()).await.map_err(failed)?;
        let mut crc = 0;
        let mut piece = Vec::new();
        while (&mut file).take(PIECE_BYTES).read_to_end(&mut piece).map_err(at(&path))? > 0 {
            crc = crc32c::crc32c_append(crc, &piece);
            upload.write(&piece).await.map_err(failed)?;
            piece.clear();
        }
        // No replica restores an upload that is not finished.
        if crc != checkpoint.crc {
            return Err(ToolError::Failed(format!("{} is damaged", path.display())));
        }
        upload.finish().await.map_err(failed)
    }

    /// Deletes the copy. The directory stays if it has other files.
    pub(super) fn delete(&self, keeps_entries: bool) -> Result<(), ToolError> {
        remove(&self.description())?;
        sync(&self.0)?;
        remove(&self.checkpoint())?;
        if !keeps_entries {
            remove(&self.entries())?;
        }
        let _ = fs::remove_dir(&self.0);
        Ok(())
    }
}

/// Writes a node's entries from `origin` to `end` to a file, and then the `later` ones.
fn export<'a>(
    path: &Path,
    client: &mut Client,
    node: NodeId,
    origin: Origin,
    end: u64,
    later: impl Iterator<Item = &'a [u8]>,
) -> Result<(), ToolError> {
    let file = private::create(path).map_err(at(path))?;
    let mut writer = Writer::new(BufWriter::new(&file), origin).map_err(at(path))?;
    let mut index = origin.first_index;
    while index < end {
        let unreadable = |reason: String| {
            ToolError::Failed(format!("node {node} cannot read its log from index {index} on: {reason}"))
        };
        let read =
            client.read(node, origin.group, index, Duration::ZERO).map_err(|error| unreadable(error.to_string()))?;
        if read.entries.is_empty() || read.first_index != index {
            return Err(unreadable("the replica has changed meanwhile".into()));
        }
        for entry in read.entries.iter().take((end - index) as usize) {
            writer.push(entry).map_err(at(path))?;
            index += 1;
        }
    }
    for entry in later {
        writer.push(entry).map_err(at(path))?;
    }
    writer.finish().map_err(at(path))?;
    file.sync_all().map_err(at(path))
}

pub(super) fn failed(error: impl ToString) -> ToolError {
    ToolError::Failed(error.to_string())
}

fn sync(path: &Path) -> Result<(), ToolError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(at(path))
}

fn remove(path: &Path) -> Result<(), ToolError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(path)(error)),
        _ => Ok(()),
    }
}

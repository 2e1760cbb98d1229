//! Writes a state machine's frozen view: to memory if it is small, otherwise durably to a temporary file. This does not
//! need the [store](super::store), so several threads may write concurrently.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use super::contents::{FileRange, own_file_name};
use super::files::{Files, TEMPORARY};
use super::format::{CHUNK_BYTES, EXTENSION_BYTES_MAX, Encoder, Head, SizeAndId};
use super::layout::Layout;
use super::manifest::{Manifest, with_path};
use super::reading::CheckpointReader;
use super::sets::member_name;
use super::{CheckpointInfo, SMALL_BYTES};
use crate::api::machine::Checkpoint;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::varint;

pub(crate) struct WriteRequest {
    pub(crate) group: GroupIdx,
    pub(crate) uid: u128,
    pub(crate) state: ApplyState,
    /// How many entries the state machine is ahead of `state`.
    pub(crate) ahead: u64,
    pub(crate) view: Box<dyn Checkpoint>,
}

/// A written checkpoint that does not have its final name yet.
pub(super) enum Unnamed {
    /// A durable temporary file. `members` is 0 unless the checkpoint is a set of files.
    OwnFile { temporary: String, members: usize },
    /// In memory, to be packed.
    Small(Vec<u8>),
}

/// The result of a [`WriteRequest`].
pub(crate) struct Written {
    pub(super) group: GroupIdx,
    pub(super) uid: u128,
    pub(super) result: io::Result<WrittenCheckpoint>,
}

pub(super) struct WrittenCheckpoint {
    pub(super) info: CheckpointInfo,
    pub(super) unnamed: Unnamed,
}

/// A checkpoint that is encoded, but not synced.
struct Encoded {
    file: SizeAndId,
    /// The whole checkpoint if no file was created for it; otherwise empty.
    small: Vec<u8>,
}

#[derive(Clone)]
pub(super) struct Writer {
    pub(super) cluster: u128,
    /// The maximum size of a checkpoint that goes into a pack.
    pub(super) packed_bytes_max: usize,
    /// Set when the node is stopping, to abort long operations.
    pub(super) stopping: Arc<AtomicBool>,
    /// Serializes appends, because concurrent ones would delay WAL syncs.
    disk: Arc<Mutex<()>>,
}

impl Writer {
    pub(super) fn new(cluster: u128) -> Self {
        Self { cluster, packed_bytes_max: SMALL_BYTES as usize, stopping: Arc::default(), disk: Arc::default() }
    }

    pub(super) fn write(&self, files: &mut dyn Files, request: WriteRequest) -> Written {
        let WriteRequest { group, uid, state, ahead, view } = request;
        // The name includes the `GroupIdx`: if the group has left and returned, its earlier write may still be running.
        let temporary = format!("{}.{}{TEMPORARY}", own_file_name(uid, state.slot.0), group.position());
        let mut head = Head::new(self.cluster, uid, state);
        head.extension.ahead = ahead;
        let mut created = Vec::new();
        let result = match view.directory() {
            Some(directory) => self.write_set(files, &mut head, directory, &temporary, &mut created),
            None => self.write_stream(files, &head, view, &temporary, &mut created),
        };
        let result = result.and_then(|Encoded { file, small }| {
            for name in &created {
                files.sync(name)?;
            }
            let info =
                CheckpointInfo { is_extended: head.is_extended(), state: head.state, bytes: file.bytes, id: file.id };
            let unnamed = if created.is_empty() {
                Unnamed::Small(small)
            } else {
                // All created files but `temporary` itself are members.
                Unnamed::OwnFile { temporary, members: created.len() - 1 }
            };
            Ok(WrittenCheckpoint { info, unnamed })
        });
        if result.is_err() {
            for name in &created {
                let _ = files.remove(name);
            }
        }
        Written { group, uid, result }
    }

    fn check_stopping(&self) -> io::Result<()> {
        if self.stopping.load(Ordering::Relaxed) { Err(io::Error::other("the node is stopping")) } else { Ok(()) }
    }

    /// Callers pass about one chunk at a time, because long writes would delay the WAL's syncs.
    fn append(&self, files: &mut dyn Files, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.check_stopping()?;
        let _turn = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        files.append(name, bytes)
    }

    /// Encodes to memory, and moves to the file `temporary` once the checkpoint is too large for a pack.
    fn write_stream(
        &self,
        files: &mut dyn Files,
        head: &Head,
        view: Box<dyn Checkpoint>,
        temporary: &str,
        created: &mut Vec<String>,
    ) -> io::Result<Encoded> {
        let mut small = Vec::new();
        let mut out = |bytes: &[u8]| {
            if !created.is_empty() {
                return self.append(files, temporary, bytes);
            }
            self.check_stopping()?;
            small.extend_from_slice(bytes);
            if small.len() > self.packed_bytes_max {
                created.push(temporary.into());
                files.create(temporary)?;
                self.append(files, temporary, &std::mem::take(&mut small))?;
            }
            Ok(())
        };
        let mut encoder = Encoder::new(head, &mut out)?;
        view.write(&mut encoder)?;
        let file = encoder.finish()?;
        Ok(Encoded { file, small })
    }

    /// Links a directory's files as members, and reads them once to compute the skeleton's checksums.
    fn write_set(
        &self,
        files: &mut dyn Files,
        head: &mut Head,
        directory: &Path,
        temporary: &str,
        created: &mut Vec<String>,
    ) -> io::Result<Encoded> {
        let manifest = Manifest::of(directory)?;
        head.extension.files = Some(manifest.clone());
        if varint::encode(&head.extension).len() > EXTENSION_BYTES_MAX {
            return Err(with_path(directory)(io::Error::other("the list of file names exceeds 4 MiB")));
        }
        for (member, (path, _)) in manifest.files().enumerate() {
            let name = member_name(temporary, member);
            let path = directory.join(path);
            // A leftover of an earlier attempt may be a link to a state machine's file, which must not be overwritten.
            let _ = files.remove(&name);
            created.push(name.clone());
            self.link_or_copy(files, &path, &name).map_err(with_path(&path))?;
        }
        if created.is_empty() {
            created.push(member_name(temporary, 0));
            files.create(&created[0])?;
        }
        let layout = Layout::new(head.encode().len(), &manifest);
        let mut offset = 0;
        let mut skeleton = Vec::new();
        let mut out = |mut bytes: &[u8]| {
            while !bytes.is_empty() {
                let run = layout.run(offset);
                let (piece, rest) = bytes.split_at(run.bytes.min(bytes.len() as u64) as usize);
                if run.member.is_none() {
                    skeleton.extend_from_slice(piece);
                }
                bytes = rest;
                offset += piece.len() as u64;
            }
            self.check_stopping()
        };
        let mut encoder = Encoder::new(head, &mut out)?;
        for (name, (path, bytes)) in created.iter().zip(manifest.files()) {
            let mut member = CheckpointReader::new(files, FileRange { name: name.clone(), range: 0..bytes });
            if io::copy(&mut member, &mut encoder)? < bytes {
                return Err(with_path(&directory.join(path))(io::Error::other(
                    "the file shrank while it was being read",
                )));
            }
        }
        let file = encoder.finish()?;
        created.push(temporary.into());
        files.create(temporary)?;
        self.append(files, temporary, &skeleton)?;
        Ok(Encoded { file, small: Vec::new() })
    }

    fn link_or_copy(&self, files: &mut dyn Files, path: &Path, name: &str) -> io::Result<()> {
        if files.link_in(path, name)? {
            return Ok(());
        }
        let mut file = File::open(path)?;
        let mut piece = vec![0; CHUNK_BYTES];
        files.create(name)?;
        loop {
            match file.read(&mut piece)? {
                0 => return Ok(()),
                bytes => self.append(files, name, &piece[..bytes])?,
            }
        }
    }
}

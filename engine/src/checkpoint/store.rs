//! The checkpoint store: executes a shard's [`StoreOp`]s on a directory, with blocking I/O.
//!
//! Invariants: a file gets its final name only once it is complete, verified and durable. Names are derived from group,
//! slot and id, and never come from outside. An incomplete file is either resumed or deleted. Small checkpoints that
//! are written together share a pack, and thus a sync. A damaged checkpoint is deleted only at the shard's request.
//!
//! Small checkpoints wait while a large one is verified, before it is sent and after it has arrived.

use std::collections::HashMap;
use std::io::{self, Read};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use synod_core::Slot;
use synod_wal::recover::is_lost;

use super::contents::{CheckpointKey, Contents, FileRange, Location, own_file_name};
use super::files::{Files, TEMPORARY};
use super::format::{Decoder, FormatError, SizeAndId};
use super::packs::{self, Member, pack_name};
use super::reading::{self, CheckpointReader, RestoreError};
use super::scrub::{STEP_BYTES, ScrubCursor, ScrubStep};
use super::sets::Sets;
use super::streams::StreamOp;
use super::writing::{Unnamed, Writer, Written, WrittenCheckpoint};
use super::{CheckpointInfo, FetchId, StoreDone, StoreOp};
use crate::api::machine::StateMachine;

/// The checkpoints of one shard.
pub(crate) struct Store {
    files: Sets,
    contents: Contents,
    writer: Writer,
    /// The sizes of verified checkpoints that a peer is still reading.
    checked: HashMap<CheckpointKey, u64>,
    scrub: ScrubCursor,
    startup_damage: StartupDamage,
}

/// The damage that was found before the shard started.
#[derive(Debug, Default)]
pub(crate) struct StartupDamage {
    /// The uid and slot of each damaged checkpoint that is newer than its group's intact ones.
    pub(crate) checkpoints: Vec<(u128, Slot)>,
    /// The names of the packs with a damaged header, which hides a checkpoint of an unknown group.
    pub(crate) packs: Vec<String>,
}

/// The suffix of a checkpoint being fetched.
pub(super) const PART: &str = ".part";

/// Slow work that does not need the store. It returns the operation that passes its result to the store.
pub(crate) type DetachedWork = Box<dyn FnOnce() -> StoreOp + Send>;

fn part_name(part: &FetchId) -> String {
    format!("{:032x}-{:016x}-{:016x}{PART}", part.uid, part.slot, part.id)
}

/// A pack that has been written.
struct NewPack {
    number: u64,
    bytes: u64,
    members: Vec<Member>,
}

/// A checkpoint in memory that waits for its pack.
struct SmallCheckpoint {
    uid: u128,
    slot: u64,
    bytes: Vec<u8>,
}

/// A checkpoint that has its final name or waits for its pack, and is not durable yet.
struct Staged {
    info: CheckpointInfo,
    has_own_file: bool,
}

/// Reads and verifies a checkpoint to its end.
fn verify<R: Read>(mut decoder: Decoder<R>) -> Result<CheckpointInfo, FormatError> {
    let SizeAndId { bytes, id } = decoder.check_rest()?;
    Ok(CheckpointInfo { is_extended: decoder.head.is_extended(), state: decoder.head.state, bytes, id })
}

impl Store {
    /// Opens a shard's store. Deletes temporary files left by a crash, and makes the other files' names durable.
    pub(crate) fn open(files: Box<dyn Files>, cluster: u128) -> io::Result<Self> {
        let mut files = Sets::new(files);
        let names = files.list()?;
        files.remove_orphans(&names)?;
        for name in names {
            if name.ends_with(TEMPORARY) {
                files.remove(&name)?;
            }
        }
        // A killed process may have renamed a checkpoint without syncing the directory. Sync it before the log is
        // trimmed up to that checkpoint and older ones are deleted.
        files.sync_names()?;
        Self::scan(files, cluster)
    }

    /// Opens a store without changing its directory.
    pub(crate) fn read_only(files: Box<dyn Files>, cluster: u128) -> io::Result<Self> {
        Self::scan(Sets::new(files), cluster)
    }

    /// Indexes the checkpoints in the directory.
    fn scan(mut files: Sets, cluster: u128) -> io::Result<Self> {
        let contents = Contents::find(&mut files)?;
        let packs = contents.damaged_packs().into_iter().map(pack_name).collect();
        let scrub = ScrubCursor::default();
        let startup_damage = StartupDamage { checkpoints: Vec::new(), packs };
        Ok(Self { files, contents, scrub, startup_damage, writer: Writer::new(cluster), checked: HashMap::new() })
    }

    /// Packs only checkpoints of at most this many bytes.
    #[cfg(feature = "simulation")]
    pub(crate) fn pack_up_to(mut self, bytes: usize) -> Self {
        self.writer.packed_bytes_max = bytes;
        self
    }

    /// Deletes the checkpoints of groups that were dropped or are on another shard.
    pub(crate) fn remove_groups(&mut self, is_gone: impl Fn(u128) -> bool) -> io::Result<()> {
        for uid in self.contents.groups().into_iter().filter(|uid| is_gone(*uid)) {
            for slot in self.contents.slots(uid) {
                self.forget(uid, slot);
                self.contents.remove(&mut self.files, uid, slot)?;
            }
        }
        for name in self.files.list()?.into_iter().filter(|name| name.ends_with(PART)) {
            let uid = name.get(..32).and_then(|uid| u128::from_str_radix(uid, 16).ok());
            if uid.is_some_and(&is_gone) {
                self.files.remove(&name)?;
            }
        }
        self.contents.remove_empty_packs(&mut self.files)
    }

    /// A flag to set when the node stops.
    pub(crate) fn stopping(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.writer.stopping)
    }

    /// The slots of all checkpoints of a group, the newest first, intact or not.
    pub(crate) fn slots(&self, uid: u128) -> Vec<u64> {
        self.contents.slots(uid)
    }

    pub(super) fn files(&self) -> &dyn Files {
        &self.files
    }

    pub(super) fn location(&self, uid: u128, slot: u64) -> FileRange {
        self.contents.file_range(uid, slot)
    }

    /// Opens a checkpoint, and reads its head.
    pub(crate) fn decoder(&mut self, uid: u128, slot: u64) -> Result<Decoder<CheckpointReader<'_>>, FormatError> {
        let location = self.location(uid, slot);
        Decoder::open(CheckpointReader::new(&mut self.files, location), self.writer.cluster, uid)
    }

    /// Reads and verifies a whole checkpoint.
    pub(crate) fn check(&mut self, uid: u128, slot: u64) -> Result<CheckpointInfo, FormatError> {
        let info = verify(self.decoder(uid, slot)?)?;
        if info.slot() == Slot(slot) { Ok(info) } else { Err(FormatError::Slot) }
    }

    /// Runs `read` on a checkpoint. An I/O error counts as damage only if it recurs after a probe has shown that the
    /// disk works.
    pub(super) fn confirm_loss<T>(
        &mut self,
        uid: u128,
        slot: u64,
        mut read: impl FnMut(&mut Self) -> Result<T, FormatError>,
    ) -> Result<T, FormatError> {
        let result = match read(self) {
            Err(FormatError::Io(error)) if is_lost(&error) && self.disk_works() => match read(self) {
                Err(FormatError::Io(error)) if is_lost(&error) => Err(FormatError::Lost(error)),
                again => again,
            },
            first => first,
        };
        if result.as_ref().is_err_and(FormatError::is_damage) {
            self.mark_pack_damaged(uid, slot);
        }
        result
    }

    fn mark_pack_damaged(&mut self, uid: u128, slot: u64) {
        if let Location::Packed { pack, .. } = self.contents.location(uid, slot) {
            self.contents.set_damaged(pack, true);
        }
    }

    /// Whether the disk can sync a new file. A read would prove nothing, since the page cache may serve it.
    fn disk_works(&mut self) -> bool {
        let files = &mut self.files;
        let name = format!("probe{TEMPORARY}");
        let synced = files.create(&name).and_then(|()| files.append(&name, &[1])).and_then(|()| files.sync(&name));
        let _ = files.remove(&name);
        synced.is_ok()
    }

    /// Returns a group's newest intact checkpoint, and deletes the older ones. Fails if a checkpoint is unreadable but
    /// may be intact.
    pub(crate) fn newest(&mut self, uid: u128) -> io::Result<Option<CheckpointInfo>> {
        let mut newest = None;
        for slot in self.slots(uid) {
            if newest.is_none() {
                match self.confirm_loss(uid, slot, |store| store.check(uid, slot)) {
                    Ok(info) => {
                        newest = Some(info);
                        continue;
                    }
                    Err(error) => {
                        let name = self.location(uid, slot).name;
                        if !error.is_damage() {
                            return Err(io::Error::other(format!("{name} cannot be read: {error}")));
                        }
                        tracing::error!(name, slot, %error, "a checkpoint is damaged: it is kept until it is replaced");
                        self.startup_damage.checkpoints.push((uid, Slot(slot)));
                        continue;
                    }
                }
            }
            self.contents.remove(&mut self.files, uid, slot)?;
        }
        Ok(newest)
    }

    pub(crate) fn take_startup_damage(&mut self) -> StartupDamage {
        std::mem::take(&mut self.startup_damage)
    }

    /// Verifies the checkpoints of these groups, and changes nothing. Returns the number of intact checkpoints, and the
    /// name of each unusable file with the reason.
    pub(crate) fn inspect(&mut self, uids: impl Iterator<Item = u128>) -> (u64, Vec<(String, FormatError)>) {
        let packs = self.take_startup_damage().packs;
        let mut intact = 0;
        let mut unusable = Vec::from_iter(packs.into_iter().map(|name| (name, FormatError::Header)));
        for uid in uids {
            let intact_before = intact;
            for slot in self.slots(uid) {
                let needs_intact_one = intact == intact_before;
                // A deleted member stays in its pack, and is never read again.
                if needs_intact_one || self.contents.has_own_file(uid, slot) {
                    match self.check(uid, slot) {
                        Ok(_) => intact += 1,
                        Err(error) => unusable.push((self.location(uid, slot).name, error)),
                    }
                }
            }
        }
        (intact, unusable)
    }

    /// Restores a state machine from a checkpoint that was just verified, and returns its index.
    pub(crate) fn restore(&mut self, uid: u128, slot: u64, machine: &mut dyn StateMachine) -> Result<u64, String> {
        let location = self.location(uid, slot);
        reading::restore(&mut self.files, location, self.writer.cluster, uid, slot, machine)
            .map_err(|error| error.to_string())
    }

    /// Splits off the slow part of an operation to run on another thread, or returns the operation if it has none. A
    /// state machine's code may take arbitrarily long, but a restore from a pack is short.
    pub(crate) fn detach(&self, op: StoreOp) -> ControlFlow<DetachedWork, StoreOp> {
        match op {
            StoreOp::Write(request) => {
                let writer = self.writer.clone();
                let mut files = self.files.plain();
                ControlFlow::Break(Box::new(move || StoreOp::FinishWrite(writer.write(&mut *files, request))))
            }
            StoreOp::Restore { group, uid, slot, mut machine }
                if self.contents.location(uid, slot) == Location::OwnFile =>
            {
                let mut files = self.files.share();
                let location = self.location(uid, slot);
                let cluster = self.writer.cluster;
                ControlFlow::Break(Box::new(move || {
                    let result = reading::verify_and_restore(&mut files, location, cluster, uid, slot, &mut *machine);
                    StoreOp::Forward(StoreDone::Restored { group, machine, result })
                }))
            }
            op => ControlFlow::Continue(op),
        }
    }

    /// Executes operations in order, and calls `done` with each result. Consecutive writes share their syncs, which
    /// dominate the cost of small checkpoints.
    pub(crate) fn execute(&mut self, ops: impl IntoIterator<Item = StoreOp>, mut done: impl FnMut(StoreDone)) {
        let mut writes = Vec::new();
        for op in ops {
            match op {
                StoreOp::Write(request) => writes.push(self.writer.write(&mut *self.files.plain(), request)),
                StoreOp::FinishWrite(written) => writes.push(written),
                // A checkpoint is removed only after its replacement is durable, so it is not among `writes`.
                StoreOp::Remove { uid, slot } => self.remove(uid, slot),
                StoreOp::RemoveGroup { uid } => self.remove_group(uid),
                StoreOp::RewriteDamagedPacks => self.rewrite_damaged_packs(),
                op => {
                    self.make_durable(std::mem::take(&mut writes), &mut done);
                    done(self.execute_one(op));
                }
            }
        }
        self.make_durable(writes, &mut done);
    }

    fn execute_one(&mut self, op: StoreOp) -> StoreDone {
        let text = |error: io::Error| error.to_string();
        match op {
            StoreOp::Write(_)
            | StoreOp::FinishWrite(_)
            | StoreOp::Remove { .. }
            | StoreOp::RemoveGroup { .. }
            | StoreOp::RewriteDamagedPacks => {
                unreachable!("`execute` handles these")
            }
            StoreOp::Forward(done) => done,
            StoreOp::Scrub => StoreDone::Scrubbed(self.scrub()),
            StoreOp::Read { request, uid, slot, offset, bytes } => {
                let result = self.confirm_loss(uid, slot, |store| store.read(uid, slot, offset, bytes as usize));
                StoreDone::Read { request, result }
            }
            StoreOp::Stream(op @ (StreamOp::Download { uid, .. } | StreamOp::Upload { uid, .. }), reply) => {
                StoreDone::Streamed { uid, result: self.stream(op).map_err(|error| error.to_string()), reply }
            }
            StoreOp::Begin { group, part } => {
                let result = self.begin(&part).map_err(text);
                StoreDone::Begun { group, part, result }
            }
            StoreOp::Append { group, part, offset, bytes } => {
                let result = self.append(&part, offset, &bytes).map_err(text);
                StoreDone::Appended { group, part, result }
            }
            StoreOp::Finish { group, part } => {
                let result = self.finish(&part);
                if result.is_err() {
                    // The next attempt starts over.
                    let _ = self.files.remove(&part_name(&part));
                }
                StoreDone::Finished { group, part, result }
            }
            StoreOp::Restore { group, uid, slot, mut machine } => {
                let location = self.location(uid, slot);
                let cluster = self.writer.cluster;
                let result = reading::verify_and_restore(&mut self.files, location, cluster, uid, slot, &mut *machine);
                if matches!(result, Err(RestoreError::Checkpoint { .. })) {
                    self.mark_pack_damaged(uid, slot);
                }
                StoreDone::Restored { group, machine, result }
            }
            StoreOp::Export { group, uid, slot } => StoreDone::Exported { group, result: self.export(uid, slot) },
            StoreOp::Import { group, uid, from } => StoreDone::Imported { group, result: self.import(uid, from) },
            StoreOp::PersistMigration { group, note } => StoreDone::MigrationPersisted { group, result: note() },
        }
    }

    fn remove_group(&mut self, uid: u128) {
        if let Err(error) = self.remove_groups(|other| other == uid) {
            tracing::warn!(%error, "failed to delete a removed group's checkpoints: the next start retries");
        }
    }

    fn scrub(&mut self) -> ScrubStep {
        let Some(CheckpointKey { uid, slot }) = self.scrub.advance(&self.contents) else { return ScrubStep::PassEnded };
        // A second attempt starts over, and must get as far as the first.
        let mut bytes = STEP_BYTES;
        let verified = self.confirm_loss(uid, slot, |Self { scrub, files, contents, writer, .. }| {
            scrub.verify(files, contents, writer.cluster, std::mem::replace(&mut bytes, u64::MAX))
        });
        match verified {
            Ok(bytes) => ScrubStep::Verified { bytes },
            Err(error) => ScrubStep::Failed { uid, slot, error },
        }
    }

    fn rewrite_damaged_packs(&mut self) {
        for damaged in self.contents.damaged_packs() {
            if let Err(error) = self.rewrite_pack(damaged) {
                tracing::warn!(%error, "failed to rewrite a damaged checkpoint pack");
                return;
            }
        }
    }

    fn rewrite_pack(&mut self, damaged: u64) -> io::Result<()> {
        if self.contents.members(damaged).next().is_some() {
            let NewPack { number, bytes, members } = self.write_pack(&[], Some(damaged))?;
            // The new pack must be durable before the old one is deleted.
            self.files.sync_names()?;
            self.contents.add_pack(number, bytes, &members);
        }
        self.contents.set_damaged(damaged, false);
        self.contents.remove_empty_packs(&mut self.files)
    }

    /// Forgets the verification of a checkpoint whose file is deleted or replaced.
    fn forget(&mut self, uid: u128, slot: u64) {
        self.checked.remove(&CheckpointKey { uid, slot });
        self.scrub.forget(uid, slot);
    }

    fn remove(&mut self, uid: u128, slot: u64) {
        self.forget(uid, slot);
        if let Err(error) = self.contents.remove(&mut self.files, uid, slot)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, slot, "failed to delete an old checkpoint");
        }
    }

    /// Reads bytes for a peer. The whole checkpoint is verified before the first bytes are sent, so that corruption
    /// does not spread. A retry does not verify it again, unless the peer had read to the end: then the peer rejected
    /// the file.
    pub(super) fn read(&mut self, uid: u128, slot: u64, offset: u64, bytes: usize) -> Result<Vec<u8>, FormatError> {
        let key = CheckpointKey { uid, slot };
        if offset == 0 && !self.checked.contains_key(&key) {
            let info = self.check(uid, slot)?;
            self.checked.insert(key, info.bytes);
        }
        let FileRange { name, range } = self.location(uid, slot);
        let start = range.start.saturating_add(offset).min(range.end);
        let left = usize::try_from(range.end - start).unwrap_or(usize::MAX);
        let read = self.files.read(&name, start, bytes.min(left))?;
        if let Some(&verified_bytes) = self.checked.get(&key) {
            if offset.saturating_add(read.len() as u64) >= verified_bytes {
                self.checked.remove(&key);
            } else if read.len() < bytes {
                // The file was truncated after it was verified.
                self.checked.remove(&key);
                return Err(FormatError::Io(io::ErrorKind::UnexpectedEof.into()));
            }
        }
        Ok(read)
    }

    /// Gives written checkpoints their final names, durably. The small ones go into one pack.
    fn make_durable(&mut self, writes: Vec<Written>, mut done: impl FnMut(StoreDone)) {
        if writes.is_empty() {
            return;
        }
        let mut small = Vec::new();
        let mut staged = Vec::new();
        for Written { group, uid, result } in writes {
            let result = result.and_then(|checkpoint| self.stage(uid, checkpoint, &mut small));
            staged.push((group, uid, result));
        }
        let pack =
            if small.is_empty() { Ok(None) } else { self.write_pack(&small, self.contents.sparse_pack()).map(Some) };
        // One sync of the directory makes all new names durable. No write is reported as successful without it.
        let names_synced = self.files.sync_names().map_err(|error| error.to_string());
        let pack = match pack {
            Ok(pack) => names_synced.clone().map(|()| pack),
            Err(error) => Err(error.to_string()),
        };
        for (group, uid, result) in staged {
            let result = result.map_err(|error| error.to_string()).and_then(|Staged { info, has_own_file }| {
                if has_own_file {
                    names_synced.clone()?;
                    self.contents.add(uid, info.slot().0, Location::OwnFile);
                } else if let Err(error) = &pack {
                    return Err(error.clone());
                }
                Ok(info)
            });
            done(StoreDone::Written { group, result });
        }
        if let Ok(Some(NewPack { number, bytes, members })) = pack {
            self.contents.add_pack(number, bytes, &members);
            // Members that were compacted into the new pack are durable now, so their old pack can be deleted.
            if let Err(error) = self.contents.remove_empty_packs(&mut self.files) {
                tracing::warn!(%error, "failed to delete an obsolete checkpoint pack");
            }
        }
    }

    /// Gives a written checkpoint its final name, or adds it to `small` for the next pack. Does not sync the directory.
    fn stage(
        &mut self,
        uid: u128,
        checkpoint: WrittenCheckpoint,
        small: &mut Vec<SmallCheckpoint>,
    ) -> io::Result<Staged> {
        let WrittenCheckpoint { info, unnamed } = checkpoint;
        let slot = info.slot().0;
        self.forget(uid, slot);
        match unnamed {
            Unnamed::OwnFile { temporary, members } => {
                if members > 0 {
                    self.files.add_set(&temporary, members);
                }
                self.rename(&temporary, &own_file_name(uid, slot))?;
                Ok(Staged { info, has_own_file: true })
            }
            // A start would prefer the damaged file of this slot to a member of a pack.
            Unnamed::Small(bytes) if self.contents.has_own_file(uid, slot) => {
                self.write_file(&own_file_name(uid, slot), &bytes)?;
                Ok(Staged { info, has_own_file: true })
            }
            Unnamed::Small(bytes) => {
                small.push(SmallCheckpoint { uid, slot, bytes });
                Ok(Staged { info, has_own_file: false })
            }
        }
    }

    /// Renames a temporary file, or deletes it on failure. Does not sync the directory.
    fn rename(&mut self, temporary: &str, name: &str) -> io::Result<()> {
        let renamed = self.files.rename(temporary, name);
        if renamed.is_err() {
            let _ = self.files.remove(temporary);
        }
        renamed
    }

    /// Writes a pack of checkpoints, and compacts the live members of the pack `old` into it.
    fn write_pack(&mut self, small: &[SmallCheckpoint], old: Option<u64>) -> io::Result<NewPack> {
        let mut pack = Vec::new();
        let mut members = Vec::new();
        for SmallCheckpoint { uid, slot, bytes } in small {
            members.push(packs::append(&mut pack, *uid, *slot, bytes));
        }
        if let Some(old) = old {
            for (uid, slot) in self.contents.members(old).collect::<Vec<_>>() {
                let is_replaced = small.iter().any(|new| new.uid == uid && new.slot == slot);
                if is_replaced {
                    continue;
                }
                let FileRange { name, range: Range { start, end } } = self.location(uid, slot);
                match self.files.read(&name, start, (end - start) as usize) {
                    Ok(bytes) => members.push(packs::append(&mut pack, uid, slot, &bytes)),
                    Err(error) => {
                        tracing::warn!(name, %error, "failed to read a checkpoint pack; it will not be compacted");
                        self.contents.mark_unreadable(old);
                    }
                }
            }
        }
        if members.is_empty() {
            return Err(io::Error::other("no member is readable"));
        }
        let number = self.contents.next_pack();
        self.write_file(&pack_name(number), &pack)?;
        Ok(NewPack { number, bytes: pack.len() as u64, members })
    }

    /// Creates or replaces a file atomically. Does not sync the directory.
    fn write_file(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = format!("{name}{TEMPORARY}");
        let write = |files: &mut dyn Files| {
            files.create(&temporary)?;
            files.append(&temporary, bytes)?;
            files.sync(&temporary)
        };
        if let Err(error) = write(&mut self.files) {
            let _ = self.files.remove(&temporary);
            return Err(error);
        }
        self.rename(&temporary, name)
    }

    /// Starts or resumes a fetch, and returns the length of its intact prefix. Deletes the group's other partial files.
    pub(super) fn begin(&mut self, part: &FetchId) -> io::Result<u64> {
        let name = part_name(part);
        let mut found = false;
        for other in self.files.list()? {
            if other == name {
                found = true;
            } else if other.starts_with(&format!("{:032x}-", part.uid)) && other.ends_with(PART) {
                self.files.remove(&other)?;
            }
        }
        if !found {
            self.files.create(&name)?;
            return Ok(0);
        }
        let len = match self.files.len(&name) {
            // A crash has lost one of the set's files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.files.create(&name).map(|()| 0),
            len => len?,
        };
        let intact = match self.part_decoder(part) {
            Ok(mut decoder) => {
                // An error is expected here. `finish` verifies the complete file.
                let _ = decoder.check_rest();
                decoder.intact()
            }
            Err(_) => 0,
        };
        // The files of a set may have bytes after a gap.
        if intact < len || intact == 0 || self.files.has_members(&name) {
            self.files.truncate(&name, intact)?;
        }
        Ok(intact)
    }

    /// Like [`Self::begin`], but leaves an empty file.
    pub(super) fn start_over(&mut self, part: &FetchId) -> io::Result<()> {
        self.begin(part)?;
        self.files.truncate(&part_name(part), 0)
    }

    pub(super) fn part_bytes(&mut self, part: &FetchId) -> io::Result<u64> {
        self.files.len(&part_name(part))
    }

    fn part_decoder(&mut self, part: &FetchId) -> Result<Decoder<CheckpointReader<'_>>, FormatError> {
        let reading = CheckpointReader::new(&mut self.files, FileRange::whole(part_name(part)));
        Decoder::open(reading, self.writer.cluster, part.uid)
    }

    pub(super) fn append(&mut self, part: &FetchId, offset: u64, bytes: &[u8]) -> io::Result<u64> {
        let name = part_name(part);
        let len = self.files.len(&name)?;
        if len != offset {
            return Err(io::Error::other(format!("{name} has {len} bytes, and byte {offset} was to follow")));
        }
        if let Err(error) = self.files.append(&name, bytes) {
            // The failed bytes may be readable from the page cache, even after a restart, without being on disk. So
            // start over.
            self.files.remove(&name)?;
            return Err(error);
        }
        Ok(len + bytes.len() as u64)
    }

    pub(super) fn finish(&mut self, part: &FetchId) -> Result<CheckpointInfo, String> {
        let info = self.verify_part(part).map_err(|error| error.to_string())?;
        if (info.slot(), info.id) != (Slot(part.slot), part.id) {
            return Err("it is not the one that was offered".into());
        }
        self.name_part(part, info).map_err(|error| error.to_string())
    }

    pub(super) fn verify_part(&mut self, part: &FetchId) -> Result<CheckpointInfo, FormatError> {
        self.part_decoder(part).and_then(verify)
    }

    /// Gives a verified file its final name, durably.
    pub(super) fn name_part(&mut self, part: &FetchId, info: CheckpointInfo) -> io::Result<CheckpointInfo> {
        let name = part_name(part);
        let slot = info.slot().0;
        self.forget(part.uid, slot);
        // The bytes become durable before the name, so a crash leaves no incomplete file under a final name.
        self.files.sync(&name)?;
        self.files.rename(&name, &own_file_name(part.uid, slot))?;
        self.files.sync_names()?;
        self.contents.add(part.uid, slot, Location::OwnFile);
        Ok(info)
    }
}

#[cfg(test)]
mod tests;

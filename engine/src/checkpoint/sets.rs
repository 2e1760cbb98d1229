//! A wrapper around [`Files`] that presents a set of files as one checkpoint file. The set is thus verified, sent,
//! fetched and resumed like any checkpoint, while its data stays in [members](super::layout): hard links to the state
//! machine's files.
//!
//! The skeleton has the checkpoint's name, and member `n` has the suffix `.{n}.file`. Every set has a member 0,
//! possibly empty. A set stored as a single file, as `repair` leaves it, is an ordinary file here.
//!
//! Invariant: only the members of an unfinished fetch are ever written. A state machine may be using any other member.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use super::contents::FileRange;
use super::files::Files;
use super::format::{EXTENSION_BYTES_MAX, FormatError, Head, HeadSize, head_size};
use super::layout::Layout;
use super::reading::CheckpointReader;

pub(super) fn member_name(name: &str, member: usize) -> String {
    format!("{name}.{member}.file")
}

/// Parses a member's file name into the checkpoint's name and the member's number.
pub(crate) fn owner_of(name: &str) -> Option<(&str, usize)> {
    let (owner, member) = name.strip_suffix(".file")?.rsplit_once('.')?;
    // A manifest cannot list more files than it has bytes.
    Some((owner, member.parse().ok().filter(|member| *member < EXTENSION_BYTES_MAX)?))
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[derive(Clone, Default)]
struct Set {
    /// One more than the highest member number.
    members: usize,
    /// Cached once the head is read.
    layout: Option<Layout>,
    /// The cached length of the stored prefix.
    bytes: Option<u64>,
}

/// A set whose layout is known.
struct OpenSet<'a> {
    /// The underlying directory.
    files: &'a mut dyn Files,
    layout: &'a Layout,
    /// See [`Set::bytes`].
    cached_bytes: &'a mut Option<u64>,
}

pub(super) struct Sets {
    files: Box<dyn Files>,
    sets: BTreeMap<String, Set>,
    /// The first bytes of each file being fetched, buffered until they show whether it is a set.
    heads: HashMap<String, Vec<u8>>,
}

impl Sets {
    /// Existing sets are discovered by the first [`Files::list`].
    pub(super) fn new(files: Box<dyn Files>) -> Self {
        Self { files, sets: BTreeMap::new(), heads: HashMap::new() }
    }

    /// A handle to the underlying directory.
    pub(super) fn plain(&self) -> Box<dyn Files> {
        self.files.again()
    }

    /// Another handle, for another thread.
    pub(super) fn share(&self) -> Self {
        Self { sets: self.sets.clone(), ..Self::new(self.plain()) }
    }

    /// Another handle, which reads the checkpoint `name` [from the disk itself](Files::uncached).
    pub(super) fn uncached_for(&self, name: &str) -> Self {
        let mut uncached = Self::new(self.files.uncached());
        if let Some(set) = self.sets.get(name) {
            uncached.add_set(name, set.members);
        }
        uncached
    }

    /// Records a set that was written through another handle.
    pub(super) fn add_set(&mut self, name: &str, members: usize) {
        self.sets.insert(name.into(), Set { members, ..Set::default() });
    }

    pub(super) fn has_members(&self, name: &str) -> bool {
        self.sets.contains_key(name)
    }

    /// Deletes members whose skeleton is not in `names`, as a crash may leave them.
    pub(super) fn remove_orphans(&mut self, names: &[String]) -> io::Result<()> {
        let orphans = Vec::from_iter(self.sets.keys().filter(|owner| !names.contains(owner)).cloned());
        for owner in &orphans {
            self.remove_members(owner)?;
        }
        Ok(())
    }

    fn remove_members(&mut self, name: &str) -> io::Result<()> {
        let members = self.sets.get(name).map_or(0, |set| set.members);
        for member in (0..members).rev() {
            unless_missing(self.files.remove(&member_name(name, member)))?;
        }
        self.sets.remove(name);
        Ok(())
    }

    /// Reads the layout of a set, unless it is cached. `None` for an ordinary file, or if the head is corrupt, which
    /// the reader then detects.
    fn open_set(&mut self, name: &str) -> io::Result<Option<OpenSet<'_>>> {
        let Some(set) = self.sets.get_mut(name) else { return Ok(None) };
        if set.layout.is_none() {
            let mut skeleton = CheckpointReader::new(&mut *self.files, FileRange::whole(name.into()));
            set.layout = match Head::decode(&mut skeleton) {
                Ok((head, _)) => head.extension.files.as_ref().map(|files| Layout::new(head.encode().len(), files)),
                Err(FormatError::Io(error)) => return Err(error),
                Err(_) => None,
            };
        }
        let Some(layout) = &set.layout else { return Ok(None) };
        Ok(Some(OpenSet { files: &mut *self.files, layout, cached_bytes: &mut set.bytes }))
    }

    /// Consumes the start of `bytes` while a fetched file's head is incomplete, and returns the rest.
    fn append_to_head<'a>(&mut self, name: &str, bytes: &'a [u8]) -> io::Result<&'a [u8]> {
        let Some(head) = self.heads.get_mut(name) else { return Ok(bytes) };
        let before = head.len();
        head.extend_from_slice(bytes);
        let head_bytes = match head_size(head) {
            HeadSize::Extended(head_bytes) if head_bytes <= head.len() => head_bytes,
            HeadSize::Extended(_) | HeadSize::Unknown => return Ok(bytes),
            // Decoding no bytes fails below, so the file stays an ordinary one.
            HeadSize::NotExtended => 0,
        };
        let head = self.heads.remove(name).expect("it was just there");
        let Some(files) = Head::decode(&mut &head[..head_bytes]).ok().and_then(|(head, _)| head.extension.files) else {
            return Ok(bytes);
        };
        let (own, rest) = bytes.split_at(head_bytes - before);
        let layout = Layout::new(head_bytes, &files);
        let members = layout.members().max(1);
        self.sets.insert(name.into(), Set { members, layout: Some(layout), bytes: Some(head_bytes as u64) });
        for member in 0..members {
            self.files.create(&member_name(name, member))?;
        }
        self.files.append(name, own)?;
        Ok(rest)
    }
}

/// The name of the skeleton, or of a member.
fn file_of(name: &str, member: Option<usize>) -> String {
    member.map_or_else(|| name.into(), |member| member_name(name, member))
}

/// The length of a set's stored prefix, up to the first gap.
fn stored_bytes(files: &mut dyn Files, name: &str, layout: &Layout) -> io::Result<u64> {
    let skeleton_bytes = files.len(name)?;
    // The members come in order, so the length of each is looked up once.
    let mut current_member = None;
    let mut member_bytes = 0;
    let mut offset = 0;
    loop {
        let run = layout.run(offset);
        if let Some(member) = run.member
            && current_member != Some(member)
        {
            member_bytes = files.len(&member_name(name, member))?;
            current_member = Some(member);
        }
        let file_bytes = if run.member.is_some() { member_bytes } else { skeleton_bytes };
        let stored = file_bytes.saturating_sub(run.offset);
        if stored < run.bytes {
            return Ok(offset + stored);
        }
        offset += run.bytes;
    }
}

impl Files for Sets {
    fn list(&mut self) -> io::Result<Vec<String>> {
        let mut names = self.files.list()?;
        names.retain(|name| {
            let Some((owner, member)) = owner_of(name) else { return true };
            let set = self.sets.entry(owner.into()).or_default();
            set.members = set.members.max(member + 1);
            false
        });
        Ok(names)
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        match self.open_set(name)? {
            Some(OpenSet { cached_bytes: Some(bytes), .. }) => Ok(*bytes),
            Some(OpenSet { files, layout, cached_bytes }) => {
                Ok(*cached_bytes.insert(stored_bytes(files, name, layout)?))
            }
            None => self.files.len(name),
        }
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        self.remove_members(name)?;
        if name.ends_with(super::store::PART) {
            self.heads.insert(name.into(), Vec::new());
        }
        self.files.create(name)
    }

    fn truncate(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        let set = self.open_set(name)?;
        if bytes == 0 {
            self.remove_members(name)?;
            self.heads.insert(name.into(), Vec::new());
            return self.files.truncate(name, 0);
        }
        let Some(OpenSet { files, layout, cached_bytes }) = set else { return self.files.truncate(name, bytes) };
        *cached_bytes = None;
        let (skeleton, members) = layout.sizes(bytes);
        for (member, member_bytes) in members.enumerate() {
            files.truncate(&member_name(name, member), member_bytes)?;
        }
        files.truncate(name, skeleton)
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut bytes = self.append_to_head(name, bytes)?;
        if !self.has_members(name) {
            return self.files.append(name, bytes);
        }
        let mut offset = self.len(name)?;
        let Some(OpenSet { files, layout, cached_bytes }) = self.open_set(name)? else {
            return self.files.append(name, bytes);
        };
        // If a write below fails, the length is unknown.
        *cached_bytes = None;
        // The skeleton gets only a few bytes per chunk, so batch them into one write.
        let mut skeleton = Vec::new();
        while !bytes.is_empty() {
            let run = layout.run(offset);
            let (piece, rest) = bytes.split_at(run.bytes.min(bytes.len() as u64) as usize);
            match run.member {
                Some(member) => files.append(&member_name(name, member), piece)?,
                None => skeleton.extend_from_slice(piece),
            }
            bytes = rest;
            offset += piece.len() as u64;
        }
        files.append(name, &skeleton)?;
        *cached_bytes = Some(offset);
        Ok(())
    }

    fn read(&mut self, name: &str, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let Some(OpenSet { files, layout, .. }) = self.open_set(name)? else {
            return self.files.read(name, offset, bytes);
        };
        let mut read = Vec::new();
        while read.len() < bytes {
            let run = layout.run(offset.saturating_add(read.len() as u64));
            let wanted = run.bytes.min((bytes - read.len()) as u64) as usize;
            let piece = files.read(&file_of(name, run.member), run.offset, wanted)?;
            read.extend_from_slice(&piece);
            if piece.len() < wanted {
                break;
            }
        }
        Ok(read)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let members = self.sets.get(name).map_or(0, |set| set.members);
        for member in 0..members {
            self.files.sync(&member_name(name, member))?;
        }
        self.files.sync(name)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.remove_members(to)?;
        if let Some(set) = self.sets.get(from).cloned() {
            let members = set.members;
            self.sets.insert(to.into(), set);
            for member in 0..members {
                self.files.rename(&member_name(from, member), &member_name(to, member))?;
            }
            self.sets.remove(from);
        }
        self.files.rename(from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.heads.remove(name);
        let removed = self.files.remove(name);
        self.remove_members(name).and(removed)
    }

    fn sync_names(&mut self) -> io::Result<()> {
        self.files.sync_names()
    }

    fn again(&self) -> Box<dyn Files> {
        Box::new(self.share())
    }

    fn link_in(&mut self, path: &Path, name: &str) -> io::Result<bool> {
        self.files.link_in(path, name)
    }

    fn link_out(&mut self, name: &str, path: &Path) -> io::Result<bool> {
        self.files.link_out(name, path)
    }
}

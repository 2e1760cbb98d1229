//! A directory of files in two layers: the durable state, and the unsynced changes since.
//!
//! Invariants:
//! - a reader sees every change; only a crash reveals which were unsynced;
//! - a file sync makes its bytes and size durable, but not its name; a directory sync makes only names durable;
//! - changes dropped by a failed sync stay readable, but no later sync makes them durable.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    rc::Rc,
};

use synod_wal::WriteData;

use super::{
    choice::{CrashChoice, Fate, SECTOR_BYTES, Sector},
    content::Content,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    Segment(u64),
    Unfinished(u64),
    /// A deleted segment that the process still has open.
    Unlinked(u64),
}

type FileId = u64;
type Entries = BTreeMap<Name, FileId>;

#[derive(Debug, Clone, Default)]
pub(super) struct Directory {
    files: BTreeMap<FileId, File>,
    durable: Entries,
    current: Entries,
    unsynced: Vec<Change>,
    file_next: FileId,
}

/// A change of directory entries: removes `from`, and adds `to`.
#[derive(Debug, Clone, Copy)]
struct Change {
    from: Option<Name>,
    to: Option<(Name, FileId)>,
    dropped: bool,
}

impl Change {
    fn apply(&self, entries: &mut Entries) {
        if let Some(from) = self.from {
            entries.remove(&from);
        }
        if let Some((to, file)) = self.to {
            entries.insert(to, file);
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct File {
    pub(super) current: Content,
    pub(super) durable: Content,
    /// The previous durable content of each page.
    pub(super) older: Content,
    unsynced: Vec<Unsynced>,
}

/// An unsynced write. `dropped` means that the write or its sync failed.
#[derive(Debug, Clone)]
struct Unsynced {
    offset: u64,
    data: Rc<WriteData>,
    bytes: usize,
    dropped: bool,
}

impl Unsynced {
    fn bytes(&self) -> &[u8] {
        &self.data.bytes()[..self.bytes]
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.offset < other.offset + other.bytes as u64 && other.offset < self.offset + self.bytes as u64
    }
}

impl File {
    fn sync(&mut self) {
        for write in std::mem::take(&mut self.unsynced) {
            if write.dropped {
                self.unsynced.push(write);
            } else {
                self.harden(write.offset, write.bytes());
                // An earlier failed write must not reappear over a later write.
                self.unsynced.retain(|failed| !failed.overlaps(&write));
            }
        }
        if self.durable.len() != self.current.len() {
            self.durable.set_len(self.current.len());
        }
    }

    fn harden(&mut self, offset: u64, bytes: &[u8]) {
        self.older.take_pages(&self.durable, offset, bytes.len());
        self.durable.write(offset, bytes);
    }

    fn crash(&mut self, writes: &mut usize, choice: &mut dyn CrashChoice) {
        let grown = (self.durable.len() != self.current.len() && choice.change()).then(|| self.current.len());
        for write in std::mem::take(&mut self.unsynced) {
            let count = write.bytes().len().div_ceil(SECTOR_BYTES);
            for (index, sector) in write.bytes().chunks(SECTOR_BYTES).enumerate() {
                let bytes = match choice.sector(Sector { write: *writes, index, count }) {
                    Fate::Old => 0,
                    Fate::New => sector.len(),
                    Fate::Torn(bytes) => bytes.min(sector.len()),
                };
                if 0 < bytes {
                    self.harden(write.offset + (index * SECTOR_BYTES) as u64, &sector[..bytes]);
                }
            }
            *writes += 1;
        }
        if let Some(bytes) = grown.filter(|bytes| self.durable.len() < *bytes) {
            self.durable.set_len(bytes);
        }
        self.current = self.durable.clone();
    }
}

impl Directory {
    pub(super) fn names(&self) -> impl Iterator<Item = Name> + '_ {
        self.current.keys().copied()
    }

    pub(super) fn file(&self, name: Name) -> io::Result<&File> {
        let file = self.current.get(&name).ok_or(io::ErrorKind::NotFound)?;
        Ok(&self.files[file])
    }

    /// A file for writing, which needs no name once it is open.
    pub(super) fn file_mut(&mut self, name: Name) -> io::Result<&mut File> {
        let unlinked =
            || if let Name::Segment(generation) = name { self.current.get(&Name::Unlinked(generation)) } else { None };
        let file = self.current.get(&name).or_else(unlinked).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.files.get_mut(file).expect("a named file exists"))
    }

    /// The total size of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.current.values().map(|file| self.files[file].current.len()).sum()
    }

    pub(super) fn create(&mut self, name: Name) {
        let file = self.file_next;
        self.file_next += 1;
        self.files.insert(file, File::default());
        self.change(None, Some((name, file)));
    }

    pub(super) fn rename(&mut self, from: Name, to: Name) -> io::Result<()> {
        let file = *self.current.get(&from).ok_or(io::ErrorKind::NotFound)?;
        self.change(Some(from), Some((to, file)));
        Ok(())
    }

    pub(super) fn remove(&mut self, name: Name) -> io::Result<()> {
        self.file(name)?;
        self.change(Some(name), None);
        Ok(())
    }

    /// Writes bytes without syncing them.
    pub(super) fn write(&mut self, name: Name, offset: u64, data: &Rc<WriteData>, bytes: usize) -> io::Result<()> {
        let file = self.file_mut(name)?;
        file.current.write(offset, &data.bytes()[..bytes]);
        file.unsynced.push(Unsynced { offset, data: Rc::clone(data), bytes, dropped: false });
        Ok(())
    }

    /// Records a failed write: readers do not see it, but parts of it may appear after a crash.
    pub(super) fn write_failed(&mut self, name: Name, offset: u64, data: &Rc<WriteData>) -> io::Result<()> {
        let bytes = data.bytes().len();
        let write = Unsynced { offset, data: Rc::clone(data), bytes, dropped: true };
        self.file_mut(name)?.unsynced.push(write);
        Ok(())
    }

    pub(super) fn sync_file(&mut self, name: Name) -> io::Result<()> {
        self.file_mut(name)?.sync();
        Ok(())
    }

    /// Records a failed sync: the OS may drop the dirty pages, and reports the error only once.
    pub(super) fn sync_file_failed(&mut self, name: Name) -> io::Result<()> {
        for write in self.file_mut(name)?.unsynced.iter_mut() {
            write.dropped = true;
        }
        Ok(())
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.extract_if(.., |change| !change.dropped) {
            change.apply(&mut self.durable);
        }
        self.forget_unnamed();
    }

    pub(super) fn sync_failed(&mut self) {
        for change in self.unsynced.iter_mut() {
            change.dropped = true;
        }
    }

    /// The sector count and bytes of each unsynced write, in the order in which a crash decides on them.
    pub(super) fn unsynced_writes(&self) -> impl Iterator<Item = (usize, &[u8])> + '_ {
        self.files
            .values()
            .flat_map(|file| &file.unsynced)
            .map(|write| (write.bytes.div_ceil(SECTOR_BYTES), write.bytes()))
    }

    /// The number of unsynced changes to file names and sizes.
    pub(super) fn unsynced_changes(&self) -> usize {
        let sizes = self.files.values().filter(|file| file.durable.len() != file.current.len()).count();
        self.unsynced.len() + sizes
    }

    /// Cuts the power: `choice` decides which unsynced changes survive and become durable.
    pub(super) fn crash(&mut self, choice: &mut dyn CrashChoice) {
        for change in std::mem::take(&mut self.unsynced) {
            if choice.change() {
                change.apply(&mut self.durable);
            }
        }
        self.current = self.durable.clone();
        let mut writes = 0;
        for file in self.files.values_mut() {
            file.crash(&mut writes, choice);
        }
        self.forget_unnamed();
    }

    fn change(&mut self, from: Option<Name>, to: Option<(Name, FileId)>) {
        let change = Change { from, to, dropped: false };
        change.apply(&mut self.current);
        self.unsynced.push(change);
    }

    /// A file lives as long as it has a name, or may have one after a crash.
    fn forget_unnamed(&mut self) {
        let pending = self.unsynced.iter().filter_map(|change| change.to.map(|(_, file)| file));
        let named: BTreeSet<FileId> =
            self.durable.values().chain(self.current.values()).copied().chain(pending).collect();
        self.files.retain(|file, _| named.contains(file));
    }
}

/// The bytes of a file, as readers see them.
pub(super) fn bytes_of(file: &File, range: Range<u64>) -> Vec<u8> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.current.read(range.start, &mut bytes);
    bytes
}

//! A simulated disk for a state machine: in-memory files that track which changes are synced.
//!
//! Invariants: readers see every change, and a power cut keeps every synced change. A crashed process runs on unaware,
//! but its later changes never reach the next process.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use super::lock;
use crate::simulation::disk::{Dice, SECTOR_BYTES};

/// Keeps a wrong offset from exhausting memory.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// One replica's disk in a [`Simulator`](super::Simulator). Clones refer to the same disk.
///
/// All writes survive a kill. A power cut keeps the [synced](File::sync) changes, and any subset of the later ones, in
/// sectors of 512 bytes. Either can occur between any two changes. Creating, renaming and removing a file are atomic
/// and immediately durable; the file's content needs a sync.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<State>>);

/// An open file on a [`Disk`]. It stays usable after it is renamed or removed.
#[derive(Clone, Debug)]
pub struct File {
    disk: Disk,
    id: usize,
}

#[derive(Debug, Default)]
struct State {
    image: Image,
    /// If a crash is planned: the RNG that picks the crash point, and the number of changes since planning.
    crash: Option<(Dice, usize)>,
    /// The disk's image at the crash point.
    at_crash: Option<Image>,
}

#[derive(Clone, Debug, Default)]
struct Image {
    names: BTreeMap<String, usize>,
    files: Vec<Content>,
}

#[derive(Clone, Debug, Default)]
struct Content {
    current: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<Change>,
}

#[derive(Clone, Debug)]
enum Change {
    /// Bytes at an offset, within one sector.
    Write(usize, Vec<u8>),
    Resize(usize),
}

impl Disk {
    /// Opens a file, or creates an empty one if it does not exist.
    pub fn open(&self, name: &str) -> File {
        let known = lock(&self.0).image.names.get(name).copied();
        let create = |image: &mut Image| {
            image.files.push(Content::default());
            *image.names.entry(name.into()).or_insert(image.files.len() - 1)
        };
        File { disk: self.clone(), id: known.unwrap_or_else(|| self.change(create)) }
    }

    /// The names of all files, sorted.
    pub fn names(&self) -> Vec<String> {
        lock(&self.0).image.names.keys().cloned().collect()
    }

    /// Renames a file, replacing any file named `to`.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|image| {
            let id = image.unlink(from)?;
            image.names.insert(to.into(), id);
            Ok(())
        })
    }

    /// Removes a file.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|image| image.unlink(name).map(drop))
    }

    fn change<R>(&self, change: impl FnOnce(&mut Image) -> R) -> R {
        let state = &mut *lock(&self.0);
        if let Some((dice, changes)) = &mut state.crash {
            // Reservoir sampling: each change is equally likely, however many the call makes.
            *changes += 1;
            if dice.below(*changes) == 0 {
                state.at_crash = Some(state.image.clone());
            }
        }
        change(&mut state.image)
    }

    /// Plans a crash just before one of the next changes. The caller ends the process after the first call that makes
    /// any.
    pub(super) fn plan_crash(&self, dice: Dice) {
        lock(&self.0).crash.get_or_insert((dice, 0));
    }

    pub(super) fn has_crashed(&self) -> bool {
        lock(&self.0).at_crash.is_some()
    }

    /// The disk as the next process finds it. After a power cut, the RNG decides which unsynced changes survive.
    pub(super) fn after_crash(&self, power_cut: Option<&mut Dice>) -> Self {
        let state = lock(&self.0);
        let Image { names, files } = state.at_crash.as_ref().unwrap_or(&state.image);
        let mut image = Image {
            names: names.keys().cloned().zip(0..).collect(),
            files: names.values().map(|id| files[*id].clone()).collect(),
        };
        if let Some(dice) = power_cut {
            // Losing everything is likely on a real disk, but would be rare with a coin toss per sector.
            let loses_all = dice.below(2) == 0;
            for file in &mut image.files {
                file.unsynced.retain(|_| !loses_all && dice.below(2) == 0);
                file.sync();
                file.current.clone_from(&file.synced);
            }
        }
        Self(Arc::new(Mutex::new(State { image, ..State::default() })))
    }
}

impl File {
    /// The length in bytes.
    pub fn len(&self) -> u64 {
        self.view(|bytes| bytes.len() as u64)
    }

    /// Whether the length is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The whole content.
    pub fn read_all(&self) -> Vec<u8> {
        self.view(<[u8]>::to_vec)
    }

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// If the file is too short.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.view(|bytes| {
            let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..));
            io::Read::read_exact(&mut rest.unwrap_or_default(), buffer)
        })
    }

    /// Writes at `offset`. The file grows as needed, and any gap is filled with zeros.
    ///
    /// # Errors
    /// If the file would exceed 1 GiB.
    pub fn write_at(&self, offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        let mut offset = checked_len(offset.saturating_add(bytes.len() as u64))? - bytes.len();
        self.change(|content| {
            while !bytes.is_empty() {
                let (sector, rest) = bytes.split_at(bytes.len().min(SECTOR_BYTES - offset % SECTOR_BYTES));
                content.record(Change::Write(offset, sector.to_vec()));
                offset += sector.len();
                bytes = rest;
            }
        });
        Ok(())
    }

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// If the file would exceed 1 GiB.
    pub fn set_len(&self, len: u64) -> io::Result<()> {
        let len = checked_len(len)?;
        self.change(|content| content.record(Change::Resize(len)));
        Ok(())
    }

    /// Makes the content and the length survive a power cut.
    ///
    /// # Errors
    /// Never, at present. The result mirrors a real sync.
    pub fn sync(&self) -> io::Result<()> {
        self.change(Content::sync);
        Ok(())
    }

    fn view<R>(&self, view: impl FnOnce(&[u8]) -> R) -> R {
        view(&lock(&self.disk.0).image.files[self.id].current)
    }

    fn change(&self, change: impl FnOnce(&mut Content)) {
        self.disk.change(|image| change(&mut image.files[self.id]));
    }
}

fn checked_len(len: u64) -> io::Result<usize> {
    if len > FILE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "a simulated file holds at most 1 GiB"));
    }
    Ok(len as usize)
}

impl Image {
    fn unlink(&mut self, name: &str) -> io::Result<usize> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("the simulated disk has no file {name:?}"));
        self.names.remove(name).ok_or_else(missing)
    }
}

impl Content {
    fn record(&mut self, change: Change) {
        change.apply(&mut self.current);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.synced);
        }
    }
}

impl Change {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Resize(len) => file.resize(*len, 0),
            Self::Write(offset, bytes) => {
                let end = offset + bytes.len();
                file.resize(file.len().max(end), 0);
                file[*offset..end].copy_from_slice(bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_power_cut_keeps_synced_bytes_and_any_subset_of_the_later_sectors() {
        let disk = Disk::default();
        let file = disk.open("data");
        file.write_at(0, &[1; 3 * SECTOR_BYTES]).and_then(|()| file.sync()).unwrap();
        file.write_at(SECTOR_BYTES as u64, &[2; 2 * SECTOR_BYTES]).unwrap();
        let sectors = |disk: Disk| Vec::from_iter(disk.open("data").read_all().into_iter().step_by(SECTOR_BYTES));
        let found: BTreeSet<_> = (0..64).map(|seed| sectors(disk.after_crash(Some(&mut Dice::new(seed))))).collect();
        assert_eq!(Vec::from_iter(found), [[1, 1, 1], [1, 1, 2], [1, 2, 1], [1, 2, 2]]);
        assert_eq!(sectors(disk.after_crash(None)), [1, 2, 2], "a kill loses nothing");
    }

    #[test]
    fn a_crash_comes_before_any_change_of_a_call_and_hides_the_later_ones() {
        let crashed = |seed| {
            let disk = Disk::default();
            let file = disk.open("new");
            disk.plan_crash(Dice::new(seed));
            assert!(!disk.has_crashed());
            file.write_at(2, b"a").and_then(|()| disk.rename("new", "data")).and_then(|()| file.set_len(1)).unwrap();
            assert!(disk.has_crashed());
            let next = disk.after_crash(None);
            let name = next.names().concat();
            format!("{name} {:?}", next.open(&name).read_all())
        };
        let found: BTreeSet<_> = (0..32).map(crashed).collect();
        assert_eq!(Vec::from_iter(found), ["data [0, 0, 97]", "new [0, 0, 97]", "new []"]);
    }

    #[test]
    fn impossible_requests_are_errors() {
        let disk = Disk::default();
        let file = disk.open("data");
        let kind = |result: io::Result<()>| result.unwrap_err().kind();
        assert_eq!(kind(file.read_at(u64::MAX, &mut [0])), io::ErrorKind::UnexpectedEof);
        assert_eq!(kind(file.write_at(u64::MAX, b"a")), io::ErrorKind::FileTooLarge);
        assert_eq!(kind(file.set_len(FILE_BYTES_MAX + 1)), io::ErrorKind::FileTooLarge);
        disk.remove("data").unwrap();
        assert_eq!(kind(disk.rename("data", "other")), io::ErrorKind::NotFound);
    }
}

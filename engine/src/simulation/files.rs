//! A shard's checkpoint directory in memory, with a model of crashes.
//!
//! Invariants: readers see every change, and synced data survives a crash. Of unsynced bytes, a crash keeps any prefix,
//! followed by zeros; of unsynced directory changes, any subset.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use super::disk::Dice;
use crate::checkpoint::files::Files;

/// A file's visible and durable content.
#[derive(Clone, Debug, Default)]
struct File {
    current: Vec<u8>,
    durable: Vec<u8>,
}

/// An unsynced directory change.
#[derive(Clone, Debug)]
struct Change {
    removed: Option<String>,
    added: Option<Link>,
}

/// A name for a file.
#[derive(Clone, Debug)]
struct Link {
    name: String,
    file: usize,
}

#[derive(Clone, Debug, Default)]
struct Directory {
    files: Vec<File>,
    current: BTreeMap<String, usize>,
    durable: BTreeMap<String, usize>,
    unsynced: Vec<Change>,
    /// The number of operations left before a simulated power cut makes all further ones fail.
    left: Option<usize>,
    /// The next write or sync fails.
    fails: bool,
    full: bool,
}

/// A simulated checkpoint directory. Clones refer to the same directory.
#[derive(Clone, Debug, Default)]
pub struct SimFiles(Arc<Mutex<Directory>>);

fn apply(names: &mut BTreeMap<String, usize>, change: &Change) {
    if let Some(name) = &change.removed {
        names.remove(name);
    }
    if let Some(Link { name, file }) = &change.added {
        names.insert(name.clone(), *file);
    }
}

impl Directory {
    fn step(&mut self) -> io::Result<()> {
        match &mut self.left {
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn writes(&mut self) -> io::Result<()> {
        self.step()?;
        match std::mem::take(&mut self.fails) {
            true => Err(io::Error::other("an input/output error")),
            false => Ok(()),
        }
    }

    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        let at = *self.current.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(&mut self.files[at])
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.current, &change);
        self.unsynced.push(change);
    }

    fn crash(&mut self, dice: &mut Dice) {
        for change in std::mem::take(&mut self.unsynced) {
            if dice.below(2) == 0 {
                apply(&mut self.durable, &change);
            }
        }
        self.current = self.durable.clone();
        for file in &mut self.files {
            if file.current != file.durable {
                let common = file.current.iter().zip(&file.durable).take_while(|(a, b)| a == b).count();
                let kept = common + dice.below(file.current.len() - common + 1);
                let len = kept + dice.below(file.current.len() - kept + 1);
                file.current.truncate(kept);
                file.current.resize(len, 0);
                file.durable = file.current.clone();
            }
        }
    }
}

impl SimFiles {
    fn lock(&self) -> MutexGuard<'_, Directory> {
        self.0.lock().expect("no holder panics")
    }

    /// Makes all operations fail after `steps` more.
    pub fn end_after(&self, steps: usize) {
        self.lock().left = Some(steps);
    }

    /// Ends the process. `power` means a power cut, which may lose any unsynced change.
    pub fn end(&self, power: bool, dice: &mut Dice) {
        let mut directory = self.lock();
        directory.left = None;
        directory.fails = false;
        if power {
            directory.crash(dice);
        }
    }

    /// Makes the next write fail.
    pub fn fail_next(&self) {
        self.lock().fails = true;
    }

    /// Sets whether the disk is full.
    pub fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    /// Flips a bit in a random complete checkpoint or pack. Returns whether it did.
    pub fn rot(&self, dice: &mut Dice) -> bool {
        let mut directory = self.lock();
        let is_whole = |name: &str| name.ends_with(".checkpoint") || name.ends_with(".pack");
        let whole: Vec<usize> =
            directory.current.iter().filter(|(name, _)| is_whole(name)).map(|(_, at)| *at).collect();
        if whole.is_empty() {
            return false;
        }
        let file = &mut directory.files[whole[dice.below(whole.len())]];
        if file.current.is_empty() || file.current != file.durable {
            return false;
        }
        let bit = dice.below(file.current.len() * 8);
        file.current[bit / 8] ^= 1 << (bit % 8);
        file.durable = file.current.clone();
        true
    }
}

impl Files for SimFiles {
    fn list(&mut self) -> io::Result<Vec<String>> {
        let mut directory = self.lock();
        directory.step()?;
        Ok(directory.current.keys().cloned().collect())
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        let mut directory = self.lock();
        directory.step()?;
        Ok(directory.file(name)?.current.len() as u64)
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        let mut directory = self.lock();
        directory.writes()?;
        if let Ok(file) = directory.file(name) {
            file.current.clear();
            return Ok(());
        }
        directory.files.push(File::default());
        let file = directory.files.len() - 1;
        directory.change(Change { removed: None, added: Some(Link { name: name.to_owned(), file }) });
        Ok(())
    }

    fn truncate(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        let mut directory = self.lock();
        directory.writes()?;
        directory.file(name)?.current.truncate(bytes as usize);
        Ok(())
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut directory = self.lock();
        directory.writes()?;
        if directory.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        directory.file(name)?.current.extend_from_slice(bytes);
        Ok(())
    }

    fn read(&mut self, name: &str, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut directory = self.lock();
        directory.step()?;
        let file = &directory.file(name)?.current;
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(file.len());
        Ok(file[start..file.len().min(start.saturating_add(bytes))].to_vec())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let mut directory = self.lock();
        directory.writes()?;
        let file = directory.file(name)?;
        file.durable = file.current.clone();
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let mut directory = self.lock();
        directory.writes()?;
        let file = *directory.current.get(from).ok_or(io::ErrorKind::NotFound)?;
        directory.change(Change { removed: Some(from.to_owned()), added: Some(Link { name: to.to_owned(), file }) });
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        let mut directory = self.lock();
        directory.step()?;
        directory.file(name)?;
        directory.change(Change { removed: Some(name.to_owned()), added: None });
        Ok(())
    }

    fn sync_names(&mut self) -> io::Result<()> {
        let mut directory = self.lock();
        directory.writes()?;
        for change in std::mem::take(&mut directory.unsynced) {
            apply(&mut directory.durable, &change);
        }
        Ok(())
    }

    fn again(&self) -> Box<dyn Files> {
        Box::new(self.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::store::Store;

    #[test]
    fn a_checkpoint_that_a_start_has_found_survives_a_power_cut() {
        let name = format!("{:032x}-{:016x}.checkpoint", 7, 1);
        for seed in 1..=16 {
            let (mut files, mut dice) = (SimFiles::default(), Dice::new(seed));
            // The process is killed before it syncs the name.
            files.create(&name).and_then(|()| files.sync(&name)).unwrap();
            files.end(false, &mut dice);
            Store::open(files.again(), 7).unwrap();
            files.end(true, &mut dice);
            assert_eq!(files.list().unwrap(), [name.as_str()], "seed {seed}");
        }
    }
}

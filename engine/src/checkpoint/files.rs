//! A shard's checkpoint directory: a few files, each written sequentially.
//!
//! On many disks, freeing a large file's blocks and allocating new ones delays WAL writes (by tens of milliseconds if
//! freed blocks are discarded). So one large deleted checkpoint is kept as a spare, and the next file reuses its
//! blocks.
//!
//! Invariant: a file is overwritten only after the removal of its old name is durable.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use synod_wal::PAGE_BYTES;
use synod_wal::disk::{PIECE_BYTES, private, write_received, write_smoothly};

use crate::platform::DIRECT_FLAG;

/// The file operations that the checkpoint store needs. All methods return the OS's errors.
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub, reason = "the simulator brings one of its own"))]
pub trait Files: Send {
    /// The names of all files.
    fn list(&mut self) -> io::Result<Vec<String>>;
    /// A file's size in bytes.
    fn len(&mut self, name: &str) -> io::Result<u64>;
    /// Creates an empty file, replacing any other of that name.
    fn create(&mut self, name: &str) -> io::Result<()>;
    /// Truncates a file.
    fn truncate(&mut self, name: &str, bytes: u64) -> io::Result<()>;
    /// Appends to a file.
    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Reads `bytes` bytes, or fewer at the end of the file.
    fn read(&mut self, name: &str, offset: u64, bytes: usize) -> io::Result<Vec<u8>>;
    /// Makes a file's bytes durable.
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Renames a file, replacing any other of that name.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;
    /// Deletes a file.
    fn remove(&mut self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes file names durable.
    fn sync_names(&mut self) -> io::Result<()>;
    /// Returns another handle to the same directory.
    fn again(&self) -> Box<dyn Files>;
    /// Like [`Files::again`], for reads from the disk itself: the page cache hides damage.
    fn uncached(&self) -> Box<dyn Files> {
        self.again()
    }
    /// Hard-links the external file `path` as `name`. Returns false if linking is not possible.
    fn link_in(&mut self, _path: &Path, _name: &str) -> io::Result<bool> {
        Ok(false)
    }
    /// Hard-links `name` as the external file `path`. Returns false if linking is not possible.
    fn link_out(&mut self, _name: &str, _path: &Path) -> io::Result<bool> {
        Ok(false)
    }
}

/// The suffix of files that cannot be resumed after a crash, and are deleted at startup.
pub(super) const TEMPORARY: &str = ".tmp";
/// The name of the spare file.
const SPARE: &str = "spare.tmp";
/// The minimum size of a spare file.
const SPARE_BYTES_MIN: u64 = 1 << 20;

/// A directory in the real file system.
#[derive(Debug)]
pub(crate) struct SystemFiles {
    path: PathBuf,
    /// The temporary files being written.
    writing: Vec<Writing>,
    /// Whether a spare file exists. Shared by all handles to the directory.
    spare: Arc<Mutex<bool>>,
    is_uncached: bool,
}

/// An open temporary file. Until it is synced, a reused spare may have stale bytes past `written`.
#[derive(Debug)]
struct Writing {
    name: String,
    file: File,
    written: u64,
    /// Buffered bytes, fewer than `PIECE_BYTES`. Writing only whole pages avoids a read-modify-write.
    rest: Vec<u8>,
}

impl Writing {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.rest.extend_from_slice(bytes);
        let pieces = self.rest.len() / PIECE_BYTES * PIECE_BYTES;
        self.write(pieces)
    }

    fn write(&mut self, bytes: usize) -> io::Result<()> {
        write_smoothly(&self.file, &self.rest[..bytes])?;
        self.rest.drain(..bytes);
        self.written += bytes as u64;
        Ok(())
    }

    fn sync(mut self) -> io::Result<()> {
        self.write(self.rest.len())?;
        self.file.set_len(self.written)?;
        self.file.sync_all()
    }
}

impl SystemFiles {
    /// Opens or creates the directory at `path`.
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        private::directory().recursive(true).create(&path)?;
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self::read_only(path))
    }

    /// Opens the directory without creating it.
    pub(crate) fn read_only(path: PathBuf) -> Self {
        Self { path, writing: Vec::new(), spare: Arc::default(), is_uncached: false }
    }

    /// Opens a temporary file, reusing the spare if there is one.
    fn begin(&mut self, name: &str) -> io::Result<()> {
        let path = self.path.join(name);
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        let is_reused = std::mem::take(&mut *spare);
        if is_reused {
            fs::rename(self.path.join(SPARE), &path)?;
        }
        drop(spare);
        let file = if is_reused {
            // Otherwise a crash could bring the spare's old name back, with the new file's bytes.
            self.sync_names()?;
            OpenOptions::new().write(true).open(path)?
        } else {
            private::create(path)?
        };
        self.writing.retain(|writing| writing.name != name);
        self.writing.push(Writing { name: name.into(), file, written: 0, rest: Vec::new() });
        Ok(())
    }
}

impl Files for SystemFiles {
    fn list(&mut self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path.join(name))?.len())
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        if name.ends_with(TEMPORARY) { self.begin(name) } else { private::create(self.path.join(name)).map(drop) }
    }

    fn truncate(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        OpenOptions::new().write(true).open(self.path.join(name))?.set_len(bytes)
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        if let Some(writing) = self.writing.iter_mut().find(|writing| writing.name == name) {
            return writing.append(bytes);
        }
        write_received(&OpenOptions::new().append(true).open(self.path.join(name))?, bytes)
    }

    fn read(&mut self, name: &str, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let file = File::open(self.path.join(name))?;
        let left = file.metadata()?.len().saturating_sub(offset);
        let mut read = vec![0; bytes.min(usize::try_from(left).unwrap_or(bytes))];
        let was_read_directly = self.is_uncached && read_direct(&self.path.join(name), &mut read, offset)?;
        if !was_read_directly {
            file.read_exact_at(&mut read, offset)?;
        }
        Ok(read)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        match self.writing.iter().position(|writing| writing.name == name) {
            Some(position) => self.writing.swap_remove(position).sync(),
            None => File::open(self.path.join(name))?.sync_all(),
        }
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.writing.retain(|writing| writing.name != name);
        let path = self.path.join(name);
        // An unfinished file never becomes the spare: the disk may be full.
        let was_finished = name.ends_with(".checkpoint") || name.ends_with(".pack");
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        // After resharding, several shards have links to one pack.
        let is_reusable = |file: fs::Metadata| file.len() >= SPARE_BYTES_MIN && file.nlink() == 1;
        if was_finished && !*spare && is_reusable(fs::metadata(&path)?) {
            fs::rename(path, self.path.join(SPARE))?;
            *spare = true;
            return Ok(());
        }
        drop(spare);
        fs::remove_file(path)
    }

    fn sync_names(&mut self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn again(&self) -> Box<dyn Files> {
        Box::new(Self { spare: Arc::clone(&self.spare), ..Self::read_only(self.path.clone()) })
    }

    fn uncached(&self) -> Box<dyn Files> {
        Box::new(Self { spare: Arc::clone(&self.spare), is_uncached: true, ..Self::read_only(self.path.clone()) })
    }

    fn link_in(&mut self, path: &Path, name: &str) -> io::Result<bool> {
        link(path, &self.path.join(name))
    }

    fn link_out(&mut self, name: &str, path: &Path) -> io::Result<bool> {
        link(&self.path.join(name), path)
    }
}

/// Fills `out` without the page cache. Returns false if the file system cannot.
fn read_direct(path: &Path, out: &mut [u8], offset: u64) -> io::Result<bool> {
    // Direct I/O needs an aligned offset, length and buffer.
    let skipped = (offset % PAGE_BYTES as u64) as usize;
    let aligned_bytes = (skipped + out.len()).next_multiple_of(PAGE_BYTES);
    let mut buffer = vec![0; aligned_bytes + PAGE_BYTES];
    let start = buffer.as_ptr().align_offset(PAGE_BYTES);
    let pages = &mut buffer[start..start + aligned_bytes];
    let file = OpenOptions::new().read(true).custom_flags(DIRECT_FLAG).open(path);
    match file.and_then(|file| file.read_at(pages, offset - skipped as u64)) {
        Ok(bytes) if bytes >= skipped + out.len() => {
            out.copy_from_slice(&pages[skipped..skipped + out.len()]);
            Ok(true)
        }
        Err(error) if !matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Err(error),
        _ => Ok(false),
    }
}

fn link(from: &Path, to: &Path) -> io::Result<bool> {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, TooManyLinks, Unsupported};
    match fs::hard_link(from, to) {
        Err(error) if matches!(error.kind(), CrossesDevices | PermissionDenied | TooManyLinks | Unsupported) => {
            Ok(false)
        }
        linked => linked.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_another_link_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = SystemFiles::open(dir.path().join("shard")).unwrap();
        let (other, bytes) = (dir.path().join("other"), vec![1; 2 << 20]);
        fs::write(&other, &bytes).unwrap();
        assert!(files.link_in(&other, "1.pack").unwrap());
        files.remove("1.pack").unwrap();
        files.create("new.tmp").and_then(|()| files.sync("new.tmp")).unwrap();
        assert!(fs::read(other).unwrap() == bytes);
    }

    #[test]
    fn the_next_long_file_takes_the_blocks_of_one_that_was_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = SystemFiles::open(dir.path().to_owned()).unwrap();
        let inode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().ino();
        let write = |files: &mut SystemFiles, number: u8, bytes: usize| {
            let name = format!("{number}.checkpoint");
            files.create("new.tmp").unwrap();
            for piece in vec![number; bytes].chunks(PIECE_BYTES + 8) {
                files.append("new.tmp", piece).unwrap();
            }
            files.sync("new.tmp").unwrap();
            files.rename("new.tmp", &name).unwrap();
            assert!(files.read(&name, 0, usize::MAX).unwrap() == vec![number; bytes], "{name}");
            name
        };
        let long = write(&mut files, 1, 3 << 20);
        let other = write(&mut files, 2, 2 << 20);
        let first = inode(&long);
        files.remove(&long).unwrap();
        files.remove(&other).unwrap();
        assert_eq!(files.list().unwrap(), [SPARE]);
        // The spare is used only once, even by a shorter file.
        let third = write(&mut files, 3, 100);
        assert_eq!(inode(&third), first);
        let fourth = write(&mut files, 4, 4 << 20);
        assert!(inode(&fourth) != first);
        // Short files and unfinished ones are deleted.
        files.remove(&third).unwrap();
        files.create("new.tmp").unwrap();
        files.append("new.tmp", &vec![5; 2 << 20]).unwrap();
        files.remove("new.tmp").unwrap();
        assert_eq!(files.list().unwrap(), [fourth]);
    }
}

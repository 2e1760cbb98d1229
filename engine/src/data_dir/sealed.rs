//! *Sealed* files: small, checksummed, and replaced atomically.
//!
//! A file is a [`Header`] and an rkyv archive. A replacement is written next to the file,
//! synced, and exchanged with it, so a crash leaves either the old or the new version. The old version's blocks take
//! the next replacement, which therefore works on a full disk.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rkyv::util::AlignedVec;
use synod_wal::disk::{create_overwritable, restore_blocks};
use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The first bytes of a sealed file.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    /// The CRC-32C of the archive.
    crc: U32,
    format: U32,
}

const _: () = assert!(size_of::<Header>() == 16);

/// The most bytes read from a metadata file; far above what the largest node needs.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Why a checksummed metadata file is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Broken {
    /// The magic, the checksum or the rkyv archive is wrong.
    Damaged,
    /// Another release wrote the file, in a different format.
    Format,
}

/// Prepends the magic, the checksum and the format version to an rkyv archive.
pub(crate) fn seal(magic: [u8; 8], format: u32, archive: &[u8]) -> Vec<u8> {
    let header = Header { magic, crc: crc32c::crc32c(archive).into(), format: format.into() };
    let mut bytes = Vec::with_capacity(size_of::<Header>() + archive.len());
    bytes.extend_from_slice(header.as_bytes());
    bytes.extend_from_slice(archive);
    bytes
}

/// Verifies the magic, the checksum and the format version, and returns the rkyv archive.
pub(crate) fn unseal(magic: [u8; 8], format: u32, bytes: &[u8]) -> Result<AlignedVec<16>, Broken> {
    let (header, archive) = Header::read_from_prefix(bytes).map_err(|_| Broken::Damaged)?;
    if header.magic != magic || header.crc.get() != crc32c::crc32c(archive) {
        return Err(Broken::Damaged);
    }
    if header.format.get() != format {
        return Err(Broken::Format);
    }
    let mut aligned = AlignedVec::with_capacity(archive.len());
    aligned.extend_from_slice(archive);
    Ok(aligned)
}

pub(crate) fn read(file: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(file)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`replace`], but reserves no blocks for a next version.
pub(crate) fn create(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    fs::rename(write_temporary(dir, name, bytes)?, dir.join(name))?;
    sync_dir(dir)
}

/// Reserves the blocks for a file's next replacement, if there is space. The last replacement must be durable.
pub(super) fn reserve(dir: &Path, name: &str) {
    let next = temporary(dir, name);
    let second = dir.join(format!("{name}.spare"));
    let found = fs::metadata(dir.join(name));
    if found.is_err() {
        // The first version leaves no old one whose blocks could take the second.
        allocate(&second, 0);
    } else if !has_blocks(&next) {
        let _ = fs::rename(second, &next);
    }
    allocate(&next, found.map_or(0, |found| found.len()));
}

fn allocate(spare: &Path, bytes: u64) {
    if has_blocks(spare) {
        return;
    }
    // On btrfs, less than a page would get no block.
    let zeros = vec![0; bytes.clamp(synod_wal::PAGE_BYTES as u64, FILE_BYTES_MAX) as usize];
    if let Err(error) = create_overwritable(spare).and_then(|mut file| file.write_all(&zeros)) {
        tracing::warn!(file = %spare.display(), %error, "cannot reserve space for the file's next update");
    }
}

/// Whether the blocks for a file's next replacement are reserved.
pub(super) fn is_reserved(dir: &Path, name: &str) -> bool {
    has_blocks(&temporary(dir, name))
}

fn has_blocks(spare: &Path) -> bool {
    is_reusable(spare) && fs::metadata(spare).is_ok_and(|spare| spare.len() > 0)
}

/// Whether a file can take the next version on a full disk. A copy made of hard links must keep its content.
fn is_reusable(spare: &Path) -> bool {
    fs::metadata(spare).is_ok_and(|found| found.nlink() == 1) && restore_blocks(spare).unwrap_or(false)
}

pub(super) fn temporary(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

/// Writes and syncs the next version of the file `name`, and returns its path.
fn write_temporary(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<PathBuf> {
    let temporary = temporary(dir, name);
    // A killed process may have left the last exchange unsynced.
    sync_dir(dir)?;
    let mut new = if is_reusable(&temporary) {
        File::options().write(true).open(&temporary)?
    } else {
        create_overwritable(&temporary)?
    };
    new.write_all(bytes)?;
    new.set_len(bytes.len() as u64)?;
    // The content is durable before the file gets its name, so that a crash never leaves that name on a partial file.
    new.sync_all()?;
    Ok(temporary)
}

/// Atomically and durably replaces the file `name` in `dir`.
pub(crate) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = write_temporary(dir, name, bytes)?;
    let file = dir.join(name);
    if !file.is_file() || crate::platform::exchange(&temporary, &file).is_err() {
        fs::rename(&temporary, file)?;
    }
    // The new name is durable only once the directory is synced.
    sync_dir(dir)?;
    reserve(dir, name);
    Ok(())
}

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_file_that_was_reserved_before_its_first_version_needs_no_further_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let paths = || fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let inodes = || BTreeSet::from_iter(paths().map(|path| fs::metadata(path).unwrap().ino()));
        reserve(dir.path(), "book");
        assert!(!dir.path().join("book").exists());
        // While they are open, no new file can get their numbers.
        let _open = Vec::from_iter(paths().map(|path| File::open(path).unwrap()));
        let reserved = inodes();
        for version in ["first", "second", "third"] {
            replace(dir.path(), "book", version.as_bytes()).unwrap();
            assert_eq!(read(&dir.path().join("book")).unwrap(), version.as_bytes());
            assert_eq!(inodes(), reserved);
        }
    }
}

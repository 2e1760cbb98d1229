//! *Sealed* files: small, checksummed, and replaced atomically.
//!
//! `[magic 8 bytes][crc32c of the archive u32][format u32][archive]`. A replacement is written next to the file,
//! synced, and renamed over it, so a crash leaves either the old or the new version.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use rkyv::util::AlignedVec;

const HEAD_BYTES: usize = 16;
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
    let mut bytes = Vec::with_capacity(HEAD_BYTES + archive.len());
    bytes.extend_from_slice(&magic);
    bytes.extend_from_slice(&crc32c::crc32c(archive).to_le_bytes());
    bytes.extend_from_slice(&format.to_le_bytes());
    bytes.extend_from_slice(archive);
    bytes
}

/// Verifies the magic, the checksum and the format version, and returns the rkyv archive.
pub(crate) fn unseal(magic: [u8; 8], format: u32, bytes: &[u8]) -> Result<AlignedVec<16>, Broken> {
    let (head, archive) = bytes.split_first_chunk::<HEAD_BYTES>().ok_or(Broken::Damaged)?;
    if head[..8] != magic || head[8..12] != crc32c::crc32c(archive).to_le_bytes() {
        return Err(Broken::Damaged);
    }
    if head[12..] != format.to_le_bytes() {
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

/// Atomically and durably replaces the file `name` in `dir`.
pub(crate) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let mut new = File::create(&temporary)?;
    new.write_all(bytes)?;
    new.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    // The rename is durable only once the directory is synced.
    sync_dir(dir)
}

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

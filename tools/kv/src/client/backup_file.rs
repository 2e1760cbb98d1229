//! The backup file format.
//!
//! The file starts with `SYNODKVB` and the version (4 bytes). Blocks follow, each with its length (4), a checksum (4),
//! and a body of that length: a kind (1), and then
//!
//! | kind | |
//! |---|---|
//! | 0, first | a random id (8), and the Unix time in milliseconds (8) |
//! | 1 | a chunk of [pieces](Piece) |
//! | 2, last | the number of keys (8) |
//!
//! The checksum is a running CRC32C over the bodies of this and all earlier blocks, so it detects lost and reordered
//! blocks. Integers are little-endian.

use std::fs::{File, Metadata};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{Error, complete_keys};
use crate::machine::dump::Piece;

const MAGIC: &[u8; 8] = b"SYNODKVB";
const VERSION: u32 = 1;
const FIRST: u8 = 0;
const CHUNK: u8 = 1;
const LAST: u8 = 2;
/// A chunk's last piece may be as large as the largest command.
const BLOCK_BYTES_MAX: u32 = 128 << 20;

fn at(file: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::Io { file: file.to_owned(), error }
}

/// Writes to `FILE.partial`, which is deleted on drop unless finished. A killed writer's file is overwritten.
pub(super) struct PartialFile {
    file: PathBuf,
    partial: PathBuf,
    out: File,
    is_finished: bool,
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = std::fs::remove_file(&self.partial);
        }
    }
}

impl PartialFile {
    pub(super) fn create(file: &Path) -> Result<Self, Error> {
        let refused = |why| Error::Refused(format!("{}: {why}", file.display()));
        if file.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(refused("not a regular file: give the path of the backup file"));
        }
        let mut partial = file.to_owned();
        partial.as_mut_os_string().push(".partial");
        let out =
            File::options().write(true).create(true).truncate(false).mode(0o600).open(&partial).map_err(at(file))?;
        let is_own = |locked: Metadata| partial.metadata().is_ok_and(|named| named.ino() == locked.ino());
        if flock(&out, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
            || !out.metadata().is_ok_and(is_own)
        {
            return Err(refused("another backup is being written to this file"));
        }
        out.set_len(0).map_err(at(file))?;
        Ok(Self { file: file.to_owned(), partial, out, is_finished: false })
    }

    pub(super) fn writer(&mut self) -> Writer<'_> {
        Writer::new(&self.file, &mut self.out)
    }

    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.out.sync_all().and_then(|()| std::fs::rename(&self.partial, &self.file)).map_err(at(&self.file))?;
        self.is_finished = true;
        let directory = self.file.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))
            .and_then(|directory| directory.sync_all())
            .map_err(at(&self.file))
    }
}

pub(super) struct Writer<'a> {
    /// For errors.
    file: &'a Path,
    out: &'a mut dyn Write,
    checksum: u32,
}

impl<'a> Writer<'a> {
    pub(super) fn new(file: &'a Path, out: &'a mut dyn Write) -> Self {
        Self { file, out, checksum: 0 }
    }

    fn block(&mut self, kind: u8, body: &[u8]) -> Result<(), Error> {
        self.checksum = crc32c::crc32c_append(crc32c::crc32c_append(self.checksum, &[kind]), body);
        let head = [&(body.len() as u32 + 1).to_le_bytes()[..], &self.checksum.to_le_bytes(), &[kind]].concat();
        self.out.write_all(&head).and_then(|()| self.out.write_all(body)).map_err(at(self.file))
    }

    pub(super) fn begin(&mut self, id: u64, time_ms: u64) -> Result<(), Error> {
        self.out.write_all(&[&MAGIC[..], &VERSION.to_le_bytes()].concat()).map_err(at(self.file))?;
        self.block(FIRST, [id, time_ms].map(u64::to_le_bytes).as_flattened())
    }

    pub(super) fn chunk(&mut self, chunk: &[u8]) -> Result<(), Error> {
        self.block(CHUNK, chunk)
    }

    pub(super) fn finish(mut self, keys: u64) -> Result<(), Error> {
        self.block(LAST, &keys.to_le_bytes())?;
        self.out.flush().map_err(at(self.file))
    }
}

pub(super) struct Reader {
    file: PathBuf,
    input: BufReader<File>,
    /// The last block read, and its offset in the file.
    block: Vec<u8>,
    offset: u64,
    next_offset: u64,
    checksum: u32,
    first: [u64; 2],
    keys: u64,
}

impl Reader {
    pub(super) fn open(file: &Path) -> Result<Self, Error> {
        let input = BufReader::new(File::open(file).map_err(at(file))?);
        let mut reader = Self {
            file: file.into(),
            input,
            block: Vec::new(),
            offset: 0,
            next_offset: 0,
            checksum: 0,
            first: [0; 2],
            keys: 0,
        };
        reader.read(12)?;
        match reader.block.strip_prefix(MAGIC) {
            None => return Err(reader.damaged("not a backup of a key-value store")),
            Some(version) if version != VERSION.to_le_bytes() => {
                return Err(reader.damaged("the backup is from a newer release, or its version is corrupt"));
            }
            Some(_) => {}
        }
        reader.read_block()?;
        let Some((&[id, time_ms], [])) = reader.block.strip_prefix(&[FIRST]).map(<[u8]>::as_chunks) else {
            return Err(reader.damaged("the first block is missing"));
        };
        Ok(Self { first: [id, time_ms].map(u64::from_le_bytes), ..reader })
    }

    pub(super) fn id(&self) -> u64 {
        self.first[0]
    }

    pub(super) fn time_ms(&self) -> u64 {
        self.first[1]
    }

    fn damaged(&self, why: &'static str) -> Error {
        Error::Damaged { file: self.file.clone(), offset: self.offset, why }
    }

    /// Reads `len` bytes into `block`. Returns false if the file ends first.
    fn read(&mut self, len: u32) -> Result<bool, Error> {
        self.block.clear();
        self.next_offset +=
            (&mut self.input).take(len.into()).read_to_end(&mut self.block).map_err(at(&self.file))? as u64;
        Ok(self.block.len() == len as usize)
    }

    fn read_block(&mut self) -> Result<(), Error> {
        const CUT: &str = "the file is truncated, or this block's length is corrupt";
        self.offset = self.next_offset;
        self.read(8)?;
        let (&[len, checksum], _) = self.block.as_chunks() else { return Err(self.damaged(CUT)) };
        let len = u32::from_le_bytes(len);
        if len > BLOCK_BYTES_MAX || !self.read(len)? {
            return Err(self.damaged(CUT));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &self.block);
        if self.checksum.to_le_bytes() == checksum {
            Ok(())
        } else {
            Err(self.damaged("the checksum of this block is wrong"))
        }
    }

    /// The pieces of the next chunk; `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Vec<Piece<'_>>>, Error> {
        self.read_block()?;
        if self.block.strip_prefix(&[LAST]) == Some(&self.keys.to_le_bytes()) {
            self.offset = self.next_offset;
            return if self.read(1)? {
                Err(self.damaged("there are bytes after the end of the backup"))
            } else {
                Ok(None)
            };
        }
        let Some(pieces) = self.block.strip_prefix(&[CHUNK]).and_then(Piece::all_in) else {
            return Err(self.damaged("this block is malformed"));
        };
        self.keys += complete_keys(&pieces);
        Ok(Some(pieces))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::verify;
    use crate::machine::Machine;
    use crate::resp::reply::Protocol;

    const GOLDEN: &[u8] = include_bytes!("backup-1");

    /// All later releases must be able to read backups of this version.
    #[test]
    fn a_backup_keeps_its_bytes() {
        let mut machine = Machine::new(usize::MAX);
        for line in ["set a 1 pxat 9000", "set b ", "hset h f v", "rpush l 1 2", "sadd s x", "zadd z -inf m 1.5 n"] {
            machine.execute(1, &Machine::entry(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), Protocol::Two));
        }
        let directory = tempfile::tempdir().unwrap();
        let (file, mut dump) = (directory.path().join("backup"), machine.dump().1);
        let mut partial = PartialFile::create(&file).unwrap();
        let mut writer = partial.writer();
        writer.begin(7, 5).and_then(|()| writer.chunk(&dump.next_chunk())).and_then(|()| writer.finish(6)).unwrap();
        partial.finish().unwrap();
        assert!(dump.next_chunk().is_empty() && std::fs::read(&file).unwrap() == GOLDEN);
        assert_eq!(verify(&file, &mut |_| ()).map(|whole| (whole.keys, whole.time_ms)).unwrap(), (6, 5));
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn any_damage_is_found_at_its_block() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let starts = [0, 12, 37, GOLDEN.len() - 17, GOLDEN.len()];
        let check = |bytes: &[u8], at: usize| {
            std::fs::write(&file, bytes).unwrap();
            let Err(Error::Damaged { offset, .. }) = verify(file.path(), &mut |_| ()) else { panic!("byte {at}") };
            assert_eq!(starts.iter().rfind(|start| **start <= at), Some(&(offset as usize)), "byte {at}");
        };
        for at in 0..GOLDEN.len() {
            check(&GOLDEN[..at], at);
            check(&[&GOLDEN[..at], &[GOLDEN[at] ^ 4], &GOLDEN[at + 1..]].concat(), at);
        }
        check(&[GOLDEN, b"\n"].concat(), GOLDEN.len());
    }
}

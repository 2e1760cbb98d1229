//! A shard's *superblock*: the extent of its WAL, and the little else that it must remember outside the WAL.
//!
//! The file has two copies, which are overwritten in place, one after the other. So an update needs no free space, and
//! neither a crash nor a bad sector destroys both.
//!
//! Invariant: a shard is correct without its superblock, and only detects less.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use synod_wal::disk::{create_overwritable, restore_blocks};
use synod_wal::{Extent, PAGE_BYTES};

use super::sealed;
use super::seen::Watermark;
use crate::api::outcome::NodeId;
use crate::state::varint;

const MAGIC: [u8; 8] = *b"SYNODSUP";
pub(crate) const FORMAT: u32 = 1;
pub(super) const SUFFIX: &str = ".superblock";
/// The limit on the length of each list.
pub(crate) const LIST_MAX: usize = 1024;
/// The space for one copy, enough for three full lists.
const COPY_BYTES: usize = 96 << 10;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Superblock {
    /// The WAL's id.
    pub(crate) log: u128,
    /// The node's boot count.
    pub(crate) boot: u64,
    /// The fields of the WAL's [`Extent`].
    pub(crate) oldest: u64,
    pub(crate) newest: u64,
    pub(crate) essential: u64,
    pub(crate) durable: u64,
    pub(crate) watermarks: Vec<Watermark>,
    /// Unused, but part of the encoding. Release 0.1.3 keeps the release of each peer here, and learns a missing one again.
    pub(crate) releases: Vec<(NodeId, u8)>,
    /// The trims, whose space may not be freed yet: a group's uid, and its first index to keep.
    pub(crate) trims: Vec<(u128, u64)>,
}

impl Superblock {
    /// The extent of the WAL `log`, if the node last ran with the boot count `last_boot`.
    pub(crate) fn extent(&self, log: u128, last_boot: u64) -> Extent {
        let Self { oldest, newest, essential, durable, .. } = *self;
        let extent = Extent { oldest, newest, essential, durable, is_from_last_run: self.boot == last_boot };
        if self.log == log { extent } else { Extent::default() }
    }

    /// One copy, in whole pages.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let sealed = sealed::seal(MAGIC, FORMAT, &varint::encode(self));
        let mut copy = [&(sealed.len() as u32).to_le_bytes()[..], &sealed].concat();
        copy.resize(copy.len().next_multiple_of(PAGE_BYTES), 0);
        assert!(copy.len() <= COPY_BYTES, "the lists are bounded");
        copy
    }

    pub(crate) fn decode(copy: &[u8]) -> Option<Self> {
        let (length, rest) = copy.split_first_chunk()?;
        varint::decode(&sealed::unseal(MAGIC, FORMAT, rest.get(..u32::from_le_bytes(*length) as usize)?).ok()?)
    }
}

/// The file of a shard's superblock. It is outside the WAL's directory, so it exposes an older copy of that too.
pub(crate) struct SuperblockFile {
    logs: PathBuf,
    path: PathBuf,
}

impl SuperblockFile {
    /// `logs` is the directory of the node's WALs.
    pub(crate) fn new(logs: &Path, shard: usize) -> Self {
        Self { logs: logs.to_owned(), path: logs.join(format!("shard-{shard}{SUFFIX}")) }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The first intact copy; an empty superblock if the file does not exist.
    pub(crate) fn read(&self) -> Result<Superblock, String> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Superblock::default()),
            opened => opened.map_err(|error| format!("{}: {error}", self.path.display()))?,
        };
        let mut copy = vec![0; COPY_BYTES];
        for offset in [0, COPY_BYTES as u64] {
            if file.read_exact_at(&mut copy, offset).is_ok()
                && let Some(intact) = Superblock::decode(&copy)
            {
                return Ok(intact);
            }
        }
        Err(format!("{} is damaged: the node's next start replaces it", self.path.display()))
    }

    /// The recorded extent, for tools that read the WAL `log` without starting it.
    pub(crate) fn extent(&self, log: u128, last_boot: u64) -> Extent {
        self.read().unwrap_or_default().extent(log, last_boot)
    }

    /// Updates both copies; durably if `syncs`.
    pub(crate) fn write(&self, superblock: &Superblock, syncs: bool) -> io::Result<()> {
        let copy = superblock.encode();
        let is_complete = |file: &File| file.metadata().is_ok_and(|found| found.len() == 2 * COPY_BYTES as u64);
        let Some(file) = File::options().write(true).open(&self.path).ok().filter(is_complete) else {
            return self.create(copy);
        };
        for offset in [0, COPY_BYTES as u64] {
            file.write_all_at(&copy, offset)?;
            // One copy is durable before the other is overwritten, so that a crash tears at most one.
            if syncs {
                file.sync_data()?;
            }
        }
        Ok(())
    }

    /// Makes sure that updates need no free space, also after the data directory was copied. No update may be running.
    pub(crate) fn reserve(&self) -> io::Result<()> {
        let Ok(found) = self.read() else { return Ok(()) };
        if !self.path.try_exists()? || restore_blocks(&self.path)? { Ok(()) } else { self.create(found.encode()) }
    }

    /// Frees the unused end of the file, for a step that needs a block on a full disk. [`Self::reserve`] undoes that.
    pub(crate) fn free_unused_blocks(&self) -> io::Result<()> {
        let used = self.read().map_err(io::Error::other)?.encode().len();
        let file = File::options().write(true).open(&self.path)?;
        file.set_len((COPY_BYTES + used) as u64)?;
        file.set_len(2 * COPY_BYTES as u64)?;
        file.sync_all()
    }

    fn create(&self, mut copy: Vec<u8>) -> io::Result<()> {
        copy.resize(COPY_BYTES, 0);
        let unfinished = self.path.with_extension("tmp");
        let written = create_overwritable(&unfinished).and_then(|mut file| {
            file.write_all(&copy.repeat(2))?;
            file.sync_all()
        });
        if let Err(error) = written {
            let _ = fs::remove_file(&unfinished);
            return Err(error);
        }
        fs::rename(&unfinished, &self.path)?;
        sealed::sync_dir(&self.logs)
    }

    /// Deletes a superblock that cannot be updated, because it would report reclaimed segments as lost.
    pub(crate) fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(()) => sealed::sync_dir(&self.logs),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn specimen() -> Superblock {
        let watermarks = vec![Watermark { node: 2, shard: 0, shards: 1, log: 8, sequence: 30 }];
        let (releases, trims) = (vec![(2, 2)], vec![(11, 12)]);
        Superblock { log: 9, boot: 3, oldest: 4, newest: 5, essential: 6, durable: 7, watermarks, releases, trims }
    }

    #[test]
    fn format_1_has_these_bytes() {
        let mut golden = include_bytes!("../../tests/golden/superblock-1.bin").to_vec();
        golden.resize(PAGE_BYTES, 0);
        assert_eq!(specimen().encode(), golden);
        assert_eq!(Superblock::decode(&golden), Some(specimen()));
    }

    #[test]
    fn full_lists_fit() {
        let watermark = Watermark { node: u64::MAX, shard: 1023, shards: 1024, log: u128::MAX, sequence: u64::MAX };
        let (releases, trims) = (vec![(u64::MAX, 255); LIST_MAX], vec![(u128::MAX, u64::MAX); LIST_MAX]);
        let full = Superblock { watermarks: vec![watermark; LIST_MAX], releases, trims, ..specimen() };
        assert_eq!(Superblock::decode(&full.encode()), Some(full));
    }

    #[test]
    fn either_copy_is_enough() {
        let dir = tempfile::tempdir().unwrap();
        let file = SuperblockFile::new(dir.path(), 0);
        assert_eq!(file.read(), Ok(Superblock::default()));
        file.write(&Superblock::default(), true).unwrap();
        for damaged in [&[0][..], &[0, COPY_BYTES], &[COPY_BYTES]] {
            file.write(&specimen(), true).unwrap();
            let raw = File::options().write(true).open(&file.path).unwrap();
            damaged.iter().for_each(|offset| raw.write_all_at(&[0xff], *offset as u64 + 22).unwrap());
            assert_eq!(file.read().ok(), (damaged.len() == 1).then(specimen));
        }
        assert_eq!(file.extent(10, 3), Extent::default(), "the extent of another WAL");
    }
}

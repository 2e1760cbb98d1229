//! The progress file (`--note`), which lets an interrupted import resume.
//!
//! The last batch of a killed import may still be in flight, and can commit at any time until its session is closed. So
//! the session id is persisted here before the session's first append.
//!
//! The file holds the record twice, at offsets 0 and 4,096. The first copy is written and synced when a session starts;
//! no batch is in flight then, so a torn write loses nothing. The second is rewritten after every batch, and is valid
//! only if its session matches the first's. Integers are little-endian:
//!
//! | offset | bytes | field |
//! |---:|---:|---|
//! | 0 | 8 | `SYNODIM1` |
//! | 8 | 16 | the id of the cluster that is imported into |
//! | 24 | 8 | the group there |
//! | 32 | 32 | what the export is of: the id of its cluster, its group, and the index of its first entry |
//! | 64 | 8 | the session |
//! | 72 | 8 | how many of the export's entries are in the group |
//! | 80 | 4 | the CRC32C of the bytes before |

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crc32c::crc32c;
use synod::GroupId;

use super::file_lock::{open_locked, sync_parent};
use super::format::Origin;
use super::take;
use crate::error::ToolError;

const MAGIC: [u8; 8] = *b"SYNODIM1";
const RECORD_BYTES: usize = 84;
/// The second copy of the record is in a separate page, and so in a separate sector.
const SECOND_COPY_OFFSET: usize = 4096;
/// A power failure loses at most this much recorded progress.
const SYNC_EVERY: Duration = Duration::from_secs(5);

/// The destination's cluster id and group.
pub(crate) type Target = (u128, GroupId);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Record {
    into: Target,
    origin: Origin,
    session: u64,
    entries: u64,
}

impl Record {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&self.into.0.to_le_bytes());
        bytes.extend_from_slice(&self.into.1.to_le_bytes());
        bytes.extend_from_slice(&self.origin.cluster.to_le_bytes());
        for number in [self.origin.group, self.origin.first_index, self.session, self.entries] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// The record at an offset, if there is an intact one.
    fn decode(bytes: &[u8], offset: usize) -> Option<Self> {
        let bytes = bytes.get(offset..offset + RECORD_BYTES)?;
        let mut rest = &bytes[MAGIC.len()..];
        let record = Self {
            into: (u128::from_le_bytes(take(&mut rest)), u64::from_le_bytes(take(&mut rest))),
            origin: Origin {
                cluster: u128::from_le_bytes(take(&mut rest)),
                group: u64::from_le_bytes(take(&mut rest)),
                first_index: u64::from_le_bytes(take(&mut rest)),
            },
            session: u64::from_le_bytes(take(&mut rest)),
            entries: u64::from_le_bytes(take(&mut rest)),
        };
        (record.encode() == bytes).then_some(record)
    }
}

/// An import's progress file, locked against concurrent imports.
pub(crate) struct ProgressFile {
    path: PathBuf,
    file: File,
    into: Target,
    origin: Origin,
    /// The client session of the interrupted import.
    pub(crate) session: Option<u64>,
    /// How many of the export's entries are known to be committed.
    pub(crate) entries: u64,
    /// Whether a later import needs the file. If not, the file is deleted on drop.
    needed: bool,
    synced: Instant,
}

impl ProgressFile {
    /// Opens or creates the progress file.
    pub(crate) fn open(path: &Path, into: Target, origin: Origin) -> Result<Self, ToolError> {
        let fail = |why: String| ToolError::Failed(format!("{}: {why}; nothing was appended", path.display()));
        let file = open_locked(path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => fail("another import of this export is running: wait until it ends".into()),
            _ => fail(format!(
                "the import cannot write its progress file there: {error}: name another file with `--note`"
            )),
        })?;
        let mut bytes = Vec::new();
        let read = (&file).take((SECOND_COPY_OFFSET + RECORD_BYTES) as u64).read_to_end(&mut bytes);
        read.map_err(|error| fail(error.to_string()))?;
        if !bytes.is_empty() && !bytes.starts_with(&MAGIC) {
            return Err(fail("this is not an import's progress file: name another file with `--note`".into()));
        }
        let mut note = Self {
            path: path.to_owned(),
            file,
            into,
            origin,
            session: None,
            entries: 0,
            needed: !bytes.is_empty(),
            synced: Instant::now(),
        };
        if let Some(first) = Record::decode(&bytes, 0) {
            if first.into != into {
                let (cluster, group) = first.into;
                return Err(fail(format!(
                    "this is the progress file of an interrupted import into group {group} of cluster {cluster:032x}: \
                     name \
                     another file with `--note`, or delete this one if you will not continue that import"
                )));
            }
            let second = Record::decode(&bytes, SECOND_COPY_OFFSET).filter(|second| second.session == first.session);
            note.session = Some(first.session);
            // The recorded entry count is meaningless for a different export.
            note.entries = if first.origin == origin { second.unwrap_or(first).entries } else { 0 };
        }
        Ok(note)
    }

    /// Persists the id of the client session that will append, and that the first `entries` entries are committed.
    pub(crate) fn begin(&mut self, session: u64, entries: u64) -> Result<(), ToolError> {
        self.needed = true;
        (self.session, self.entries) = (Some(session), entries);
        let written = self.write(0).and_then(|()| self.write(SECOND_COPY_OFFSET));
        let synced = written.and_then(|()| self.file.sync_all()).and_then(|()| sync_parent(&self.path));
        synced.map_err(|error| self.failed(error))
    }

    /// Records that the export's first `entries` entries are committed.
    pub(crate) fn advance(&mut self, entries: u64) -> Result<(), ToolError> {
        self.entries = entries;
        self.write(SECOND_COPY_OFFSET).map_err(|error| self.failed(error))?;
        if SYNC_EVERY < self.synced.elapsed() {
            self.file.sync_data().map_err(|error| self.failed(error))?;
            self.synced = Instant::now();
        }
        Ok(())
    }

    /// Deletes the file, because the import is complete.
    pub(crate) fn end(mut self) {
        self.needed = false;
    }

    fn write(&self, offset: usize) -> std::io::Result<()> {
        let session = self.session.expect("only what is appended in a session is noted");
        let record = Record { into: self.into, origin: self.origin, session, entries: self.entries };
        self.file.write_all_at(&record.encode(), offset as u64)
    }

    fn failed(&self, error: std::io::Error) -> ToolError {
        ToolError::Io { what: format!("cannot write the progress file {}", self.path.display()), error }
    }
}

impl Drop for ProgressFile {
    fn drop(&mut self) {
        if !self.needed {
            // A leftover file is harmless to the next import.
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTO: Target = (7, 2);
    const ORIGIN: Origin = Origin { cluster: 9, group: 1, first_index: 501 };

    /// Reads the session and the entry count without changing the file.
    fn saved(path: &Path, origin: Origin) -> (Option<u64>, u64) {
        let note = ProgressFile::open(path, INTO, origin).unwrap();
        (note.session, note.entries)
    }

    #[test]
    fn a_note_stays_from_the_first_session_to_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("note");
        assert_eq!(saved(&path, ORIGIN), (None, 0));
        assert!(!path.exists(), "nothing was noted");
        let mut note = ProgressFile::open(&path, INTO, ORIGIN).unwrap();
        note.begin(33, 10).unwrap();
        drop(note);
        // It can be read repeatedly, even if the import that reads it fails.
        for _ in 0..2 {
            assert_eq!(saved(&path, ORIGIN), (Some(33), 10));
        }
        let mut note = ProgressFile::open(&path, INTO, ORIGIN).unwrap();
        note.advance(20).unwrap();
        drop(note);
        assert_eq!(saved(&path, ORIGIN), (Some(33), 20));
        // For a different export, the session must still be closed.
        assert_eq!(saved(&path, Origin { group: 3, ..ORIGIN }), (Some(33), 0));
        ProgressFile::open(&path, INTO, ORIGIN).unwrap().end();
        assert!(!path.exists());
    }

    #[test]
    fn a_record_that_a_power_cut_has_torn_counts_for_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("note");
        let mut note = ProgressFile::open(&path, INTO, ORIGIN).unwrap();
        note.begin(33, 10).unwrap();
        note.advance(20).unwrap();
        drop(note);
        let whole = fs::read(&path).unwrap();
        for (torn, expected) in [(SECOND_COPY_OFFSET + 50, (Some(33), 10)), (50, (None, 0))] {
            let mut bytes = whole.clone();
            bytes[torn..torn + 34].fill(0);
            fs::write(&path, &bytes).unwrap();
            assert_eq!(saved(&path, ORIGIN), expected);
        }
        // The second record is from an earlier session than the first.
        let old = Record { into: INTO, origin: ORIGIN, session: 32, entries: 30 }.encode();
        fs::write(&path, [&whole[..SECOND_COPY_OFFSET], &old].concat()).unwrap();
        assert_eq!(saved(&path, ORIGIN), (Some(33), 10));
    }

    #[test]
    fn what_is_no_note_of_this_import_is_refused_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("note");
        let refusal = |into| ProgressFile::open(&path, into, ORIGIN).map(|_| ()).unwrap_err().to_string();
        let mut note = ProgressFile::open(&path, INTO, ORIGIN).unwrap();
        assert!(refusal(INTO).contains("another import"));
        note.begin(33, 10).unwrap();
        drop(note);
        for other in [(7, 3), (8, 2)] {
            assert!(refusal(other).contains("into group 2 of cluster 00000000000000000000000000000007"));
        }
        assert_eq!(saved(&path, ORIGIN), (Some(33), 10));
        fs::write(&path, "a letter").unwrap();
        assert!(refusal(INTO).contains("not an import's progress file"));
        assert_eq!(fs::read(&path).unwrap(), b"a letter");
    }
}

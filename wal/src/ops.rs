//! Disk operations and their completions.
//!
//! Invariants: every `Write`, `Prepare` and `Read` completes exactly once, and `Discard` has no completion. `Prepare`,
//! `Discard` and `Read` execute in submission order, so segments are reclaimed oldest first and a read never finds its
//! file recycled by a later operation.

use std::{io, rc::Rc};

use thiserror::Error;

use crate::{buf::AlignedBuf, frame::SharedFrame, record::Records};

/// Set in the id of a [`DiskOp::Read`] that must reach the device, because a cache would hide damage.
pub const UNCACHED_READ: u64 = 1 << 63;

/// A request to the disk.
#[derive(Debug)]
pub enum DiskOp {
    /// Write `data` at `offset` and make it durable.
    Write {
        /// Identifies the write in its completion.
        ticket: u64,
        /// The number of the segment to write to.
        generation: u64,
        /// Bytes from the file's start, a multiple of 4096.
        offset: u64,
        /// The data; the driver holds it until the completion.
        data: WriteData,
        /// A *lone write*: nothing else is in flight, and the caller can only wait. The driver may execute it
        /// synchronously on the caller's thread, which saves the wake-ups of an asynchronous completion.
        alone: bool,
    },
    /// Preallocate a future segment: full size, all blocks allocated, file and directory entry durable.
    #[doc(alias = "Preallocate")]
    Prepare {
        /// The number of the future segment.
        generation: u64,
        /// Rename the file of this released or unused segment, instead of creating one.
        recycle: Option<u64>,
    },
    /// Read records and verify their checksums.
    Read {
        /// Identifies the request in its completion. If the top bit is set, the read should bypass caches.
        request: u64,
        /// The records' locations.
        places: Vec<RecordPlace>,
    },
    /// Delete the file of a released or unusable segment.
    Discard {
        /// The number of the segment to delete.
        generation: u64,
    },
}

/// The data of a write.
#[derive(Debug)]
pub enum WriteData {
    /// A sealed WAL frame, which the network and the cache may share.
    Frame(Rc<SharedFrame>),
    /// A segment's header page, or pages of zeros that erase a torn tail.
    Page(AlignedBuf),
}

impl WriteData {
    /// The bytes to write: whole pages, page-aligned.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Frame(frame) => frame.sealed_bytes(),
            Self::Page(page) => page,
        }
    }
}

/// The completion of a [`DiskOp`].
#[derive(Debug)]
#[doc(alias = "DiskCompletion")]
pub enum DiskDone {
    /// A write is durable, or has failed.
    Written {
        /// The id that the [`DiskOp::Write`] carried.
        ticket: u64,
        /// `Ok` if the write is durable.
        result: Result<(), DiskError>,
    },
    /// A segment's file is ready, or could not be created.
    Prepared {
        /// The number of the preallocated segment.
        generation: u64,
        /// `Ok` if the segment's file is ready.
        result: Result<(), DiskError>,
    },
    /// Records that were read.
    Read {
        /// The id that the [`DiskOp::Read`] carried.
        request: u64,
        /// For each location: the whole record (header, body, padding), with its CRCs verified.
        result: Vec<Result<Vec<u8>, DiskError>>,
    },
}

/// A record's location on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[doc(alias = "RecordLocation")]
pub struct RecordPlace {
    /// The segment's number.
    pub generation: u64,
    /// The file offset of the record's header.
    pub offset: u64,
    /// Bytes of the whole record, with padding.
    pub bytes: u32,
}

impl RecordPlace {
    /// Checks that `bytes`, read from this location in the named file, are one whole record with correct checksums.
    ///
    /// # Errors
    /// If they are not. The error describes the mismatch.
    pub fn check(&self, file: impl FnOnce() -> String, bytes: &[u8]) -> Result<(), DiskError> {
        let text = match Records::new(bytes).next() {
            Some(Ok((_, _, range))) if range.len() == self.bytes as usize && range.len() == bytes.len() => {
                return Ok(());
            }
            Some(Ok(_)) => "a record of a different length is".into(),
            Some(Err(error)) => format!("{error}: the record is damaged"),
            None => "there is no record".into(),
        };
        Err(DiskError::invalid("read", file(), format!("{text} at byte {}", self.offset)))
    }
}

/// A failed disk operation.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot {operation} {file}: {text}")]
pub struct DiskError {
    /// The operation, as a verb.
    pub operation: &'static str,
    /// The file or directory.
    pub file: String,
    /// The kind of failure.
    pub kind: io::ErrorKind,
    /// The system's error number, if it came from the system.
    pub errno: Option<i32>,
    /// The cause and, if known, the remedy.
    pub text: String,
}

impl DiskError {
    /// The operation that reuses an old segment's file.
    pub(crate) const RECYCLE: &str = "recycle";

    /// Wraps an I/O error, adding a remedy for the common ones.
    pub fn from_io(operation: &'static str, file: impl Into<String>, error: &io::Error) -> Self {
        let advice = match error.kind() {
            io::ErrorKind::StorageFull => "; the disk is full: free space, or move the data directory to a larger one",
            io::ErrorKind::QuotaExceeded => "; the quota is exhausted: raise it or free space",
            io::ErrorKind::ReadOnlyFilesystem => {
                "; the file system is read-only: see the kernel log for why, then remount"
            }
            io::ErrorKind::PermissionDenied => "; give this user read and write permission on the data directory",
            io::ErrorKind::FileTooLarge => {
                "; this process may not write so large a file: raise its limit (`ulimit -f`)"
            }
            _ => "",
        };
        Self {
            operation,
            file: file.into(),
            kind: error.kind(),
            errno: error.raw_os_error(),
            text: format!("{error}{advice}"),
        }
    }

    /// An error of kind `InvalidData` that did not come from the system.
    pub fn invalid(operation: &'static str, file: impl Into<String>, text: impl Into<String>) -> Self {
        Self { operation, file: file.into(), kind: io::ErrorKind::InvalidData, errno: None, text: text.into() }
    }
}

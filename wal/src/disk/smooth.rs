//! Paced background writes. A large write delays every WAL write queued behind it, and data that is flushed only at the
//! end reaches the disk in one burst: at 500 MiB/s, 16 MiB delay a vote by 25 ms.

use std::{
    fs::File,
    io::{self, Seek, Write},
};

use crate::platform::{start_write_back, write_back};

/// Background writes reach the disk in pieces of this many bytes, one at a time.
pub const PIECE_BYTES: usize = 64 << 10;
/// Likewise, for data that arrives over the network.
const RECEIVED_PIECE_BYTES: usize = 256 << 10;

/// Writes at the file's position, waiting for each piece to reach the disk, so that WAL writes never queue for long.
/// The bytes are durable only once the file is synced.
///
/// # Errors
/// On an I/O error. The write may then be partial.
pub fn write_smoothly(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(PIECE_BYTES) {
        file.write_all(piece)?;
        let end = file.stream_position()?;
        write_back(file, end - piece.len() as u64, piece.len())?;
    }
    Ok(())
}

/// Like [`write_smoothly`], for data that arrives over the network. The disk writes the last piece while the caller
/// receives the next, so the failure of that piece is reported by the file's next write or sync.
///
/// # Errors
/// On an I/O error. The write may then be partial.
pub fn write_received(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(RECEIVED_PIECE_BYTES) {
        file.write_all(piece)?;
        start_write_back(file)?;
    }
    Ok(())
}

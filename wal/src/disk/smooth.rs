//! Long writes beside the log. When a disk is given a mebibyte at once, each small write after it waits as long as that
//! takes. And what is only flushed at the end arrives all at once: on a disk of 500 MiB/s, 16 MiB delay a vote by 25
//! ms.

use std::{
    fs::File,
    io::{self, Seek, Write},
};

use crate::platform::write_back;

/// Data written beside the log goes to the disk in pieces of this many bytes, one by one.
pub const PIECE_BYTES: usize = 64 << 10;

/// Writes bytes at a file's position, piece by piece, waiting until the disk has each: no write of a log waits long
/// behind them. They are durable only once the file is synced.
///
/// # Errors
/// Those of the system. The file may then have some of the bytes.
pub fn write_smoothly(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(PIECE_BYTES) {
        file.write_all(piece)?;
        let end = file.stream_position()?;
        write_back(file, end - piece.len() as u64, piece.len())?;
    }
    Ok(())
}

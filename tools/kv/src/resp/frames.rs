//! Buffers incoming RESP bytes for the parser of `redis-protocol`.
//!
//! That parser restarts an incomplete frame on each read, and recurses into arrays. So it is given one array element at
//! a time: the cost is then independent of fragmentation, and nested arrays are rejected.

use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

/// The maximum length of an inline command or an array header.
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;
/// The maximum length of a bulk string's header.
const LENGTH_BYTES_MAX: usize = 32;

pub(crate) const BAD_LENGTH: &str = "invalid bulk length";
const LONG_LINE: &str = "too big inline request";

#[derive(Default)]
pub(crate) struct Frames {
    buffer: Vec<u8>,
    /// The bytes consumed, and how many bytes after them are known to contain no newline.
    at: usize,
    looked: usize,
}

impl Frames {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.at));
        // Release the memory of a large command, instead of keeping it for the life of the connection.
        if self.buffer.is_empty() {
            self.buffer.shrink_to(LINE_BYTES_MAX);
        }
        self.buffer.extend_from_slice(bytes);
    }

    pub(crate) fn unread(&self) -> usize {
        self.buffer.len() - self.at
    }

    /// Consumes a line if it is complete, and returns it without the line ending.
    pub(crate) fn line(&mut self) -> Result<Option<&[u8]>, &'static str> {
        let rest = &self.buffer[self.at..];
        let Some(end) = rest[self.looked..].iter().position(|byte| *byte == b'\n') else {
            self.looked = rest.len();
            return if rest.len() > LINE_BYTES_MAX { Err(LONG_LINE) } else { Ok(None) };
        };
        let line = &rest[..std::mem::take(&mut self.looked) + end];
        self.at += line.len() + 1;
        Ok(Some(line.strip_suffix(b"\r").unwrap_or(line)))
    }

    /// Consumes a bulk string if it is complete. A length above `bytes_max` fails at once, with `if_longer`.
    pub(crate) fn bulk_string(
        &mut self,
        bytes_max: usize,
        if_longer: &'static str,
    ) -> Result<Option<&[u8]>, &'static str> {
        let rest = &self.buffer[self.at..];
        if rest.first().is_some_and(|kind| *kind != b'$') {
            return Err("expected '$'");
        }
        match decode_range(rest) {
            Ok(Some((RangeFrame::BulkString((begin, end)), taken))) if end - begin <= bytes_max => {
                self.at += taken;
                Ok(Some(&rest[begin..end]))
            }
            Ok(None) if may_fit(rest, bytes_max) => Ok(None),
            _ => Err(if_longer),
        }
    }
}

/// Whether an incomplete bulk string can still be within `bytes_max`. The parser itself has no limits.
fn may_fit(begun: &[u8], bytes_max: usize) -> bool {
    match begun.iter().take(LENGTH_BYTES_MAX).position(|byte| *byte == b'\n') {
        None => begun.len() < LENGTH_BYTES_MAX,
        Some(end) => {
            let len = begun[1..end].strip_suffix(b"\r").and_then(crate::resp::number::integer);
            len.and_then(|len| usize::try_from(len).ok()).is_some_and(|len| len <= bytes_max)
        }
    }
}

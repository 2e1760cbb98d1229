//! Bytes of RESP as they arrive, for the parser of `redis-protocol`.
//!
//! That parser begins a frame again with each piece, and recurses into lists. So it gets the elements of a list one at a time:
//! the cost then does not depend on how small the pieces are, and no list may be within another.

use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

/// The longest line.
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;
/// The longest line with the length of a word.
const LENGTH_BYTES_MAX: usize = 32;

pub(crate) const BAD_LENGTH: &str = "invalid bulk length";
const LONG_LINE: &str = "too big inline request";

/// What has arrived.
#[derive(Default)]
pub(crate) struct Frames {
    buffer: Vec<u8>,
    /// How much of the buffer is taken, and how much of the rest has no end of line.
    at: usize,
    looked: usize,
}

impl Frames {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.at));
        // One long command must not cost its memory for the rest of the connection.
        if self.buffer.is_empty() {
            self.buffer.shrink_to(LINE_BYTES_MAX);
        }
        self.buffer.extend_from_slice(bytes);
    }

    pub(crate) fn unread(&self) -> usize {
        self.buffer.len() - self.at
    }

    /// Takes a line, if all of it is there. Gives it without its end.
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

    /// Takes a word of at most so many bytes, if all of it is there. A longer one is refused before it comes, with the
    /// error `if_longer`.
    pub(crate) fn word(&mut self, bytes_max: usize, if_longer: &'static str) -> Result<Option<&[u8]>, &'static str> {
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

/// Whether the beginning of a word promises no more than so many bytes. The parser has no limits.
fn may_fit(begun: &[u8], bytes_max: usize) -> bool {
    match begun.iter().take(LENGTH_BYTES_MAX).position(|byte| *byte == b'\n') {
        None => begun.len() < LENGTH_BYTES_MAX,
        Some(end) => {
            let len = begun[1..end].strip_suffix(b"\r").and_then(crate::resp::number::whole);
            len.and_then(|len| usize::try_from(len).ok()).is_some_and(|len| len <= bytes_max)
        }
    }
}

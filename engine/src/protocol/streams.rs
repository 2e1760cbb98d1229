//! The reads of a *stream*, each of which starts where the previous one ended.

use super::v1::Request;
use crate::api::outcome::GroupId;

/// The top byte of `bytes_max` in a stream's read; the rest is the stream's id.
const STREAM_MARK: u32 = 0xa5 << 24;
const STREAM_ID_MASK: u32 = (1 << 24) - 1;
/// The `from_index` of every read of a stream but the first.
pub(crate) const CONTINUES: u64 = 0;

/// A [`Request::Read`] that belongs to a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StreamRead {
    pub(crate) group: GroupId,
    pub(crate) stream: u32,
    pub(crate) from_index: u64,
}

impl StreamRead {
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let Request::Read { group, from_index, bytes_max, wait_ms: 0 } = *request else { return None };
        if bytes_max & !STREAM_ID_MASK != STREAM_MARK {
            return None;
        }
        Some(Self { group, stream: bytes_max & STREAM_ID_MASK, from_index })
    }

    pub(crate) fn request(self) -> Request {
        let Self { group, stream, from_index } = self;
        Request::Read { group, from_index, bytes_max: STREAM_MARK | stream & STREAM_ID_MASK, wait_ms: 0 }
    }
}

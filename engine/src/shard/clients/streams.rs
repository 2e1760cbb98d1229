//! Serves a connection's [streams of reads](crate::protocol::streams).
//!
//! Invariant: one read is served at a time, and only after the previous response has left the outbox. So a client can
//! fill a long link without using more of the node's memory.

use std::collections::VecDeque;

use crate::api::binding::Binding;
use crate::api::outcome::GroupId;
use crate::protocol::streams::{CONTINUES, StreamRead};
use crate::protocol::v1::ReplyV1;

/// Streams per connection. A new one replaces the least recently used.
const STREAMS_MAX: usize = 64;
const QUEUED_MAX: usize = 256;

/// Where a stream's next read starts.
#[derive(Clone, Debug)]
pub(crate) struct StreamPosition {
    pub(crate) group: GroupId,
    pub(crate) next_index: u64,
    pub(crate) binding: Binding,
}

#[derive(Debug)]
struct Stream {
    id: u32,
    position: StreamPosition,
}

#[derive(Debug)]
struct QueuedRead {
    request: u64,
    read: StreamRead,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    /// The most recently used stream is last.
    positions: Vec<Stream>,
    queued: VecDeque<QueuedRead>,
    /// The request id of the read that is being served.
    serving: Option<u64>,
    /// The bytes that have entered the outbox since the last response to a stream.
    bytes_behind: Option<usize>,
}

impl Streams {
    /// Returns false if too many reads are queued.
    pub(super) fn queue(&mut self, request: u64, read: StreamRead) -> bool {
        if self.queued.len() >= QUEUED_MAX {
            return false;
        }
        self.queued.push_back(QueuedRead { request, read });
        true
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub(super) fn is_ready(&self, outbox_bytes: usize) -> bool {
        self.has_queued() && self.serving.is_none() && self.bytes_behind.is_none_or(|behind| outbox_bytes <= behind)
    }

    /// The id of the next read, and its start; `None` for an unknown stream.
    pub(super) fn start(&mut self) -> Option<(u64, Option<StreamPosition>)> {
        let QueuedRead { request, read: StreamRead { group, stream, from_index } } = self.queued.pop_front()?;
        let known = self.positions.extract_if(.., |known| known.id == stream && known.position.group == group).next();
        let position = match (from_index, known) {
            (CONTINUES, None) => return Some((request, None)),
            (CONTINUES, Some(known)) => known.position,
            (next_index, _) => StreamPosition { group, next_index, binding: Binding::on_first_use() },
        };
        if self.positions.len() == STREAMS_MAX {
            self.positions.remove(0);
        }
        self.positions.push(Stream { id: stream, position: position.clone() });
        self.serving = Some(request);
        Some((request, Some(position)))
    }

    /// Any response of `bytes` has entered the outbox.
    pub(super) fn on_queued(&mut self, bytes: usize) {
        self.bytes_behind = self.bytes_behind.map(|behind| behind.saturating_add(bytes));
    }

    /// Advances a stream past the response that has just entered the outbox, or ends the stream.
    pub(super) fn on_reply(&mut self, request: u64, reply: &ReplyV1) {
        if self.serving != Some(request) {
            return;
        }
        self.serving = None;
        self.bytes_behind = Some(0);
        match (reply, self.positions.last_mut()) {
            (ReplyV1::Entries { ends, .. }, Some(Stream { position, .. })) => {
                position.next_index = position.next_index.saturating_add(ends.len() as u64);
            }
            _ => {
                self.positions.pop();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_entries() -> ReplyV1 {
        ReplyV1::Entries { first_index: 1, next_index: 99, ends: vec![0, 0], bytes: Vec::new() }
    }

    fn serve(streams: &mut Streams, stream: u32, from_index: u64, reply: &ReplyV1) -> Option<StreamPosition> {
        assert!(streams.queue(7, StreamRead { group: 1, stream, from_index }) && streams.is_ready(0));
        let (request, position) = streams.start().unwrap();
        streams.on_reply(request, reply);
        position
    }

    #[test]
    fn each_stream_continues_in_its_own_incarnation_until_a_read_fails() {
        let mut streams = Streams::default();
        assert!(serve(&mut streams, 1, 10, &two_entries()).unwrap().binding.bind(5));
        assert!(serve(&mut streams, 2, 20, &two_entries()).unwrap().binding.bind(6));
        let next = serve(&mut streams, 1, CONTINUES, &ReplyV1::Unknown).unwrap();
        assert_eq!((next.next_index, next.binding.uid()), (12, Some(5)));
        assert!(serve(&mut streams, 1, CONTINUES, &ReplyV1::Unknown).is_none());
        assert_eq!(serve(&mut streams, 2, CONTINUES, &two_entries()).unwrap().next_index, 22);
    }

    #[test]
    fn a_client_that_takes_no_responses_holds_bounded_memory() {
        let mut streams = Streams::default();
        (0..999).for_each(|stream| drop(serve(&mut streams, stream, 1, &two_entries())));
        let read = StreamRead { group: 1, stream: 998, from_index: CONTINUES };
        assert_eq!((0..999).filter(|request| streams.queue(*request, read)).count(), QUEUED_MAX);
        assert_eq!(streams.positions.len(), STREAMS_MAX);
        streams.on_queued(50);
        assert!(!streams.is_ready(51) && streams.is_ready(50));
        streams.start();
        assert!(!streams.is_ready(0));
    }
}

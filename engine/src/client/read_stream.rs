//! Pipelined log reads. A client cannot know where a response will end, so it sends the reads of a *stream*, each of
//! which starts where the previous one ended (`docs/internals/wire_format.md`).
//!
//! Invariants:
//! - A response is used only if it starts at the reader's position. Any other ends the stream, and a plain read follows.
//! - A node serves a stream from one incarnation of its group. The stream's first read is sent alone, so the caller can
//!   check the uid before any other read is sent.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::flow::Depth;
use crate::api::limits::READ_BYTES_MAX;
use crate::api::outcome::GroupId;
use crate::api::reads::CommittedEntries;
use crate::protocol::streams::{CONTINUES, StreamRead};
use crate::protocol::v1::{ReplyV1, Request};

const READS_MAX: usize = 48;
/// The latency of a shorter response says little about that of a full one.
const MEASURED_BYTES_MIN: usize = READ_BYTES_MAX / 8;

/// One reader's requests in flight on one connection; `T` identifies a request's response.
pub(super) struct ReadPipeline<T> {
    depth: Depth,
    in_flight: VecDeque<(T, Sent)>,
    stream: Stream,
}

/// When a read was sent, and behind how many others.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    at: Instant,
    ahead: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Stream {
    None,
    /// The first read is in flight.
    Opening(u32),
    Open(u32),
}

impl<T> Default for ReadPipeline<T> {
    fn default() -> Self {
        Self { depth: Depth::new(1..=READS_MAX), in_flight: VecDeque::new(), stream: Stream::None }
    }
}

impl<T> ReadPipeline<T> {
    /// Whether the link needs a stream.
    pub(super) fn is_deep(&self) -> bool {
        self.depth.get() > 1
    }

    /// Whether the next response is of the same incarnation of the group as the last one.
    pub(super) fn is_bound(&self) -> bool {
        matches!(self.stream, Stream::Open(_))
    }

    /// Another request to send after `read`, if the node has more entries and the link has room.
    pub(super) fn next_request(&mut self, group: GroupId, read: &CommittedEntries) -> Option<Request> {
        static STREAMS: AtomicU32 = AtomicU32::new(0);
        let from_index = read.first_index.saturating_add(read.entries.len() as u64);
        if read.entries.is_empty() || from_index >= read.next_index || self.in_flight.len() >= self.depth.get() {
            return None;
        }
        match self.stream {
            Stream::Open(stream) => Some(StreamRead { group, stream, from_index: CONTINUES }.request()),
            _ if !self.in_flight.is_empty() => None,
            Stream::None if self.depth.get() > 1 => {
                let stream = STREAMS.fetch_add(1, Ordering::Relaxed);
                self.stream = Stream::Opening(stream);
                Some(StreamRead { group, stream, from_index }.request())
            }
            _ => Some(Request::Read { group, from_index, bytes_max: READ_BYTES_MAX as u32, wait_ms: 0 }),
        }
    }

    pub(super) fn push(&mut self, response: T) {
        self.in_flight.push_back((response, Sent { at: Instant::now(), ahead: self.in_flight.len() }));
    }

    /// Takes the oldest request in flight. Without one, the reader falls back on a plain read, which ends the stream.
    pub(super) fn pop(&mut self) -> Option<(T, Sent)> {
        if self.in_flight.is_empty() {
            self.abandon();
        }
        self.in_flight.pop_front()
    }

    /// Whether a response has entries from the reader's position on. Failures are never used: they may be outdated.
    pub(super) fn accepts(&mut self, sent: Sent, reply: &ReplyV1, from_index: u64) -> bool {
        if let ReplyV1::Entries { first_index, ends, bytes, .. } = reply
            && *first_index == from_index
        {
            if let Stream::Opening(stream) = self.stream {
                self.stream = Stream::Open(stream);
            }
            self.measure(size_of_val(&ends[..]) + bytes.len(), sent.ahead, sent.at.elapsed());
            return !ends.is_empty();
        }
        self.abandon();
        false
    }

    /// A response of `bytes` came after `took`, behind `ahead` others.
    pub(super) fn measure(&mut self, bytes: usize, ahead: usize, took: Duration) {
        if bytes >= MEASURED_BYTES_MIN {
            self.depth.on_response(ahead, took);
        }
    }

    /// Forgets the requests in flight.
    pub(super) fn abandon(&mut self) {
        self.in_flight.clear();
        self.stream = Stream::None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::batch::Entries;

    fn entry(index: u64) -> ReplyV1 {
        ReplyV1::Entries { first_index: index, next_index: 100, ends: vec![1], bytes: vec![7] }
    }

    /// The requests that follow the entry with this index.
    fn fill(pipeline: &mut ReadPipeline<()>, index: u64) -> Vec<Option<u64>> {
        let read = CommittedEntries {
            first_index: index,
            entries: Entries::one(b"7").unwrap(),
            next_index: 100,
            ..Default::default()
        };
        let requests = std::iter::from_fn(|| pipeline.next_request(1, &read).inspect(|_| pipeline.push(())));
        requests.map(|request| StreamRead::of(&request).map(|read| read.from_index)).collect()
    }

    fn respond(pipeline: &mut ReadPipeline<()>, reply: &ReplyV1, from_index: u64) -> bool {
        let ((), sent) = pipeline.pop().unwrap();
        pipeline.accepts(sent, reply, from_index)
    }

    /// A reader at index 3, with three reads in flight.
    fn streaming() -> ReadPipeline<()> {
        let mut pipeline = ReadPipeline::default();
        (0..2).for_each(|ahead| pipeline.measure(READ_BYTES_MAX, ahead, Duration::from_millis(80)));
        assert_eq!((fill(&mut pipeline, 1), pipeline.is_bound()), (vec![Some(2)], false));
        assert!(respond(&mut pipeline, &entry(2), 2) && pipeline.is_bound());
        assert_eq!(fill(&mut pipeline, 2), [Some(CONTINUES); 3]);
        pipeline
    }

    #[test]
    fn a_response_at_another_index_or_a_failure_ends_the_stream() {
        for reply in [entry(2), entry(4), ReplyV1::Trimmed { first_index: 9 }, ReplyV1::Unknown] {
            let mut pipeline = streaming();
            assert!(!respond(&mut pipeline, &reply, 3) && !pipeline.is_bound());
            assert_eq!(fill(&mut pipeline, 3), [Some(4)]);
        }
    }
}

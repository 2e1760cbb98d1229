//! One blocking connection to one node.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use synod_transport::frame::{Decoder, append_frame};

use super::error::lost;
use super::flow::{Depth, PROBE_INTERVAL};
use super::leaders::LeaderWatch;
use super::listing::Shape;
use super::retry::Deadline;
use super::stream::Stream;
use super::{ClientError, Connector};
use crate::api::limits::{APPEND_PART_BYTES_MAX, ENTRY_BYTES_MAX, LARGE_ENTRY_BYTES_MAX};
use crate::api::outcome::GroupId;
use crate::codec::wire::{CLIENT_REPLY, CLIENT_REQUEST};
use crate::config::{Cluster, Member};
use crate::protocol::log_requests::LogRequest;
use crate::protocol::message::Response;
use crate::protocol::texts::TOO_LARGE;
use crate::protocol::v1::{ReplyV1, Request};

/// Parts of a large entry in flight. The parts that are read must fit into the node's outbox.
pub(super) const PARTS_IN_FLIGHT: RangeInclusive<usize> = 4..=24;

/// A request for a part of a large entry.
struct SentPart {
    id: u64,
    sent_at: Instant,
    /// The number of requests that were in flight before this one.
    ahead: usize,
}

/// A blocking connection to one node.
pub struct NodeClient {
    member: Member,
    stream: Stream,
    decoder: Decoder,
    next_request: u64,
    /// Makes reads and writes fail once the node is silent and no longer leads.
    pub(super) watch: Option<Box<LeaderWatch>>,
    deadline: Deadline,
    parts: Depth,
    shape: Shape,
}

impl NodeClient {
    pub(super) fn new(member: Member, stream: Stream, shape: Shape) -> Self {
        Self {
            member,
            stream,
            decoder: Decoder::new(),
            next_request: 1,
            watch: None,
            deadline: Deadline::never(),
            parts: Depth::new(PARTS_IN_FLIGHT),
            shape,
        }
    }

    /// Connects to the shard of `group` on a node.
    ///
    /// # Errors
    /// If the node does not respond or rejects the connection.
    pub fn connect(cluster: &Cluster, member: Member, group: GroupId, timeout: Duration) -> Result<Self, ClientError> {
        Connector::from(cluster.clone()).connect(member, group, timeout)
    }

    /// Shortens the timeout of a system call, so that the watch gets its turn.
    fn sliced(&self, timeout: Duration) -> Duration {
        if self.watch.is_some() { timeout.min(PROBE_INTERVAL) } else { timeout }
    }

    fn on_silence(&mut self) -> Result<(), ClientError> {
        let successor = self.watch.as_mut().and_then(|watch| watch.successor_of(self.member.node, self.deadline));
        match successor {
            Some(node) => Err(self.failed(format_args!("does not answer, and node {node} leads now"))),
            None => Ok(()),
        }
    }

    /// Makes all reads and writes fail after this deadline and its grace period.
    pub(super) fn set_deadline(&mut self, deadline: Deadline) {
        self.deadline = deadline;
    }

    /// Shortens the timeout of a system call to the deadline.
    fn bounded(&self, timeout: Duration) -> Result<Duration, ClientError> {
        let left = self.deadline.left_for_io();
        if left.is_zero() { Err(self.failed("does not answer")) } else { Ok(left.min(timeout)) }
    }

    pub(super) fn failed(&self, reason: impl ToString) -> ClientError {
        lost(self.member, reason)
    }

    /// Clones the connection for another thread. One handle must do all the receiving, and one all the sending.
    ///
    /// # Errors
    /// If the socket cannot be duplicated.
    pub fn try_clone(&self) -> Result<Self, ClientError> {
        let stream = self.stream.clone();
        Ok(Self { next_request: self.next_request, ..Self::new(self.member, stream, self.shape) })
    }

    /// Sends requests in one write. They get consecutive ids; returns the first.
    ///
    /// # Errors
    /// If the connection is broken.
    pub fn send(&mut self, requests: &[Request]) -> Result<u64, ClientError> {
        self.send_bodies(requests.iter().map(Request::encode), Deadline::never())
    }

    pub(super) fn send_bodies(
        &mut self,
        bodies: impl Iterator<Item = Vec<u8>>,
        deadline: Deadline,
    ) -> Result<u64, ClientError> {
        let first = self.next_request;
        let mut bytes = Vec::new();
        for body in bodies {
            append_frame(&mut bytes, CLIENT_REQUEST, self.next_request, &body);
            self.next_request += 1;
        }
        let mut unsent = &bytes[..];
        while !unsent.is_empty() {
            let timeout = self.bounded(deadline.left())?;
            let written = match self.stream.write(unsent, self.sliced(timeout), timeout) {
                Ok(0) if self.sliced(timeout) == timeout => Err(TimedOut.into()),
                written => written,
            };
            match written {
                Ok(0) => self.on_silence()?,
                Ok(written) => unsent = &unsent[written..],
                Err(error) if error.kind() == Interrupted => {}
                Err(error) => {
                    // Nothing can follow a partly written frame.
                    self.stream.end();
                    let is_stalled = matches!(error.kind(), WouldBlock | TimedOut);
                    return Err(if is_stalled { self.failed("does not answer") } else { self.failed(error) });
                }
            }
        }
        Ok(first)
    }

    /// Receives the next response and its request id; `None` on timeout. Responses may arrive out of order.
    ///
    /// # Errors
    /// If the connection is broken.
    pub fn receive(&mut self, timeout: Duration) -> Result<Option<(u64, ReplyV1)>, ClientError> {
        self.receive_as(timeout, |body| ReplyV1::decode(body).ok())
    }

    /// Like [`NodeClient::receive`], but does not block.
    pub(super) fn receive_at_once(&mut self) -> Result<Option<(u64, ReplyV1)>, ClientError> {
        self.stream.set_nonblocking(true).map_err(|error| self.failed(error))?;
        let reply = self.receive(Duration::ZERO);
        self.stream.set_nonblocking(false).map_err(|error| self.failed(error))?;
        reply
    }

    /// Like [`NodeClient::receive`], with a custom decoder.
    fn receive_as<R>(
        &mut self,
        timeout: Duration,
        decode: impl Fn(&[u8]) -> Option<R>,
    ) -> Result<Option<(u64, R)>, ClientError> {
        let mut left = timeout;
        loop {
            let frame = self
                .decoder
                .next()
                .map(|frame| frame.map(|frame| (frame.header.kind, frame.header.tag, decode(frame.body))));
            match frame {
                Ok(Some((CLIENT_REPLY, id, Some(reply)))) => return Ok(Some((id, reply))),
                Ok(Some(_)) => return Err(self.failed("sent an invalid response")),
                Err(error) => return Err(self.failed(error)),
                Ok(None) => {}
            }
            let wait = self.bounded(self.sliced(left))?.max(Duration::from_millis(1));
            match self.stream.read(self.decoder.space(), wait) {
                Ok(0) => return Err(self.failed("closed the connection")),
                Ok(bytes) => {
                    self.decoder.filled(bytes);
                    if let Some(watch) = &mut self.watch {
                        watch.on_progress();
                    }
                }
                Err(error) => match error.kind() {
                    WouldBlock | TimedOut => {
                        self.on_silence()?;
                        left = left.saturating_sub(wait);
                        if left.is_zero() || self.watch.is_none() {
                            return Ok(None);
                        }
                    }
                    Interrupted => {}
                    _ => return Err(self.failed(error)),
                },
            }
        }
    }

    /// Sends one request and waits for the response. An entry too large for one wire frame is sent in parts; `timeout`
    /// then applies to each part, and to the commit.
    ///
    /// # Errors
    /// If the connection is broken or the call times out; the outcome is then unknown.
    pub fn call(&mut self, request: &Request, timeout: Duration) -> Result<ReplyV1, ClientError> {
        if let Request::Append { group, session, entries } = request
            && entries.bytes.len() > ENTRY_BYTES_MAX
        {
            return self.append_in_parts(*group, *session, &entries.bytes, timeout);
        }
        self.round_trip(request.encode(), timeout, |body| ReplyV1::decode(body).ok())
    }

    /// Sends a [`LogRequest`] and waits for the response, which may be a `LogReply` or a [`ReplyV1`].
    pub(super) fn call_log(&mut self, request: &LogRequest, timeout: Duration) -> Result<Response, ClientError> {
        self.round_trip(request.encode(), timeout, Response::decode)
    }

    pub(super) fn shape(&self) -> Shape {
        self.shape
    }

    /// Sends encoded requests in one write, and returns their responses in the same order. `timeout` applies to each
    /// response.
    pub(super) fn call_all(&mut self, requests: &[Vec<u8>], timeout: Duration) -> Result<Vec<Response>, ClientError> {
        let first = self.send_bodies(requests.iter().cloned(), Deadline::after(timeout))?;
        let mut responses = BTreeMap::new();
        while responses.len() < requests.len() {
            match self.receive_as(timeout, Response::decode)? {
                None => return Err(self.failed("does not answer")),
                Some((id, response)) if id >= first => {
                    responses.insert(id, response);
                }
                // A late response to an earlier call.
                Some(_) => {}
            }
        }
        Ok(responses.into_values().collect())
    }

    fn round_trip<R>(
        &mut self,
        body: Vec<u8>,
        timeout: Duration,
        decode: impl Fn(&[u8]) -> Option<R>,
    ) -> Result<R, ClientError> {
        let deadline = Deadline::after(timeout);
        let id = self.send_bodies(std::iter::once(body), deadline)?;
        self.response_as(id, deadline, decode)
    }

    /// Waits for the response to one request, and skips all others.
    pub(super) fn response_to(&mut self, id: u64, deadline: Deadline) -> Result<ReplyV1, ClientError> {
        self.response_as(id, deadline, |body| ReplyV1::decode(body).ok())
    }

    fn response_as<R>(
        &mut self,
        id: u64,
        deadline: Deadline,
        decode: impl Fn(&[u8]) -> Option<R>,
    ) -> Result<R, ClientError> {
        loop {
            match self.receive_as(deadline.left(), &decode)? {
                Some((request_id, reply)) if request_id == id => return Ok(reply),
                // A late response to an earlier call that timed out.
                Some(_) => {}
                None if deadline.has_passed() => return Err(self.failed("does not answer")),
                None => {}
            }
        }
    }

    /// Appends one large entry, pipelining its parts. Stops at the first rejected part.
    pub(super) fn append_in_parts(
        &mut self,
        group: GroupId,
        session: Option<(u64, u64)>,
        entry: &[u8],
        timeout: Duration,
    ) -> Result<ReplyV1, ClientError> {
        let total = u32::try_from(entry.len()).map_err(|_| ClientError::Failed(TOO_LARGE.into()))?;
        let mut parts = (0..).step_by(APPEND_PART_BYTES_MAX).zip(entry.chunks(APPEND_PART_BYTES_MAX));
        let mut in_flight = VecDeque::new();
        let mut last = None;
        loop {
            while in_flight.len() < self.parts.get()
                && let Some((offset, bytes)) = parts.next()
            {
                let ends = offset as usize + bytes.len() == entry.len();
                let part = Request::AppendPart { group, session, total, offset, bytes: bytes.to_vec() };
                let id = self.send_bodies(std::iter::once(part.encode()), Deadline::after(timeout))?;
                in_flight.push_back(SentPart { id, sent_at: Instant::now(), ahead: in_flight.len() });
                last = ends.then_some(id);
            }
            let Some(reply) = self.reply_to(&mut in_flight, timeout)? else { continue };
            match reply {
                (id, reply) if Some(id) == last => return Ok(reply),
                // On a slow link, a large entry would otherwise never fit into the timeout.
                (_, ReplyV1::Done) => self.deadline = self.deadline.restarted(),
                (_, refused) => return Ok(refused),
            }
        }
    }

    /// Reads a large entry, pipelining its parts. If a part is unavailable, returns that response as the inner error.
    pub(super) fn read_in_parts(
        &mut self,
        group: GroupId,
        index: u64,
        count: u32,
        timeout: Duration,
    ) -> Result<Result<Vec<u8>, ReplyV1>, ClientError> {
        let mut entry = Vec::new();
        let mut next = 0;
        let mut received = BTreeMap::new();
        let mut in_flight = VecDeque::new();
        for part in 0..count {
            while next < count && in_flight.len() < self.parts.get() {
                let id = self.send(&[Request::ReadPart { group, index, part: next }])?;
                in_flight.push_back(SentPart { id, sent_at: Instant::now(), ahead: in_flight.len() });
                next += 1;
            }
            while !received.contains_key(&part) {
                match self.reply_to(&mut in_flight, timeout)? {
                    Some((_, ReplyV1::Part { part, bytes, .. })) => {
                        received.insert(part, bytes);
                    }
                    Some((_, other)) => return Ok(Err(other)),
                    None => {}
                }
            }
            entry.extend_from_slice(&received.remove(&part).expect("it is there now"));
            if entry.len() > LARGE_ENTRY_BYTES_MAX {
                return Err(self.failed("sent an entry over the limit"));
            }
        }
        Ok(Ok(entry))
    }

    /// The next response to one of the requests in flight; `None` if it belongs to an abandoned request.
    fn reply_to(
        &mut self,
        in_flight: &mut VecDeque<SentPart>,
        timeout: Duration,
    ) -> Result<Option<(u64, ReplyV1)>, ClientError> {
        let Some((id, reply)) = self.receive(timeout)? else { return Err(self.failed("does not answer")) };
        let request = in_flight.iter().position(|part| part.id == id).and_then(|position| in_flight.remove(position));
        let Some(SentPart { sent_at, ahead, .. }) = request else { return Ok(None) };
        self.parts.on_response(ahead, sent_at.elapsed());
        Ok(Some((id, reply)))
    }
}

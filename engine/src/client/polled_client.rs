//! One non-blocking connection to one shard of a node, for a caller with its own event loop.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use synod_transport::Socket;
use synod_transport::frame::{Decoder, append_frame, append_frame_with};
use synod_transport::tls::{Inbox, Session};

use super::error::lost;
use super::{ClientError, Connector};
use crate::api::outcome::GroupId;
use crate::codec::wire::{CLIENT_REPLY, CLIENT_REQUEST};
use crate::config::Member;
use crate::protocol::v1::{ReplyV1, Request, encode_append_with};

/// A non-blocking connection to one node. Queue requests, [flush](Self::flush) them in one write, and
/// [receive](Self::receive) when the file descriptor is readable. It neither retries nor follows leaders.
pub struct PolledClient {
    member: Member,
    tcp: TcpStream,
    tls: Option<Box<(Session, Inbox)>>,
    decoder: Decoder,
    queued: Vec<u8>,
    /// The length of the prefix of `queued` that has been sent.
    sent: usize,
}

impl Connector {
    /// Like [`Connector::connect`], for a non-blocking connection. Connecting blocks.
    ///
    /// # Errors
    /// If the node does not respond or rejects the connection.
    pub fn connect_polled(
        &self,
        member: Member,
        group: GroupId,
        timeout: Duration,
    ) -> Result<PolledClient, ClientError> {
        let (tcp, tls) = split_socket(self.dial(member, group, timeout)?.map_err(|error| lost(member, error))?);
        tcp.set_nonblocking(true).map_err(|error| lost(member, error))?;
        Ok(PolledClient { member, tcp, tls, decoder: Decoder::new(), queued: Vec::new(), sent: 0 })
    }
}

/// The TCP stream of a client's socket, and its TLS state if it has any.
pub(super) fn split_socket(socket: Socket) -> (TcpStream, Option<Box<(Session, Inbox)>>) {
    match socket {
        Socket::Tcp(tcp) => (tcp, None),
        Socket::Tls(stream) => {
            let (tcp, session, inbox) = stream.into_parts();
            (tcp, Some(Box::new((session, inbox))))
        }
        Socket::Own(_) => unreachable!("clients have no other transport"),
    }
}

impl PolledClient {
    /// Queues a request. Its response carries the same `id`.
    pub fn queue(&mut self, id: u64, request: &Request) {
        append_frame(&mut self.queued, CLIENT_REQUEST, id, &request.encode());
    }

    /// Queues an append of `count` entries, outside a session, without an intermediate copy: `write` is called with
    /// each entry's position, and appends that entry to the buffer. The limits are those of [`Entries`](crate::Entries);
    /// the node closes the connection if they are exceeded.
    pub fn queue_append(&mut self, id: u64, group: GroupId, count: usize, write: impl FnMut(usize, &mut Vec<u8>)) {
        append_frame_with(&mut self.queued, CLIENT_REQUEST, id, |out| encode_append_with(out, group, count, write));
    }

    /// Bytes of requests that are not yet written or encrypted.
    pub fn queued_bytes(&self) -> usize {
        self.queued.len() - self.sent
    }

    /// Whether [`PolledClient::flush`] has more to write. If so, poll for writability too.
    pub fn has_unsent(&self) -> bool {
        self.queued_bytes() > 0 || self.tls.as_deref().is_some_and(|(session, _)| session.has_unsent())
    }

    /// Writes as much as the socket accepts.
    ///
    /// # Errors
    /// If the connection is broken.
    pub fn flush(&mut self) -> Result<(), ClientError> {
        match self.write_all() {
            Err(error) if !is_transient(&error) => return Err(lost(self.member, error)),
            _ => {}
        }
        // Moves each byte at most once on average.
        if self.queued_bytes() <= self.sent {
            self.queued.drain(..std::mem::take(&mut self.sent));
        }
        Ok(())
    }

    fn write_all(&mut self) -> io::Result<()> {
        while self.has_unsent() {
            let unsent = &self.queued[self.sent..];
            self.sent += match self.tls.as_deref_mut() {
                None => self.tcp.write(unsent)?,
                Some((session, _)) => {
                    session.send(&mut self.tcp)?;
                    session.encrypt(&[IoSlice::new(unsent)])?
                }
            };
        }
        Ok(())
    }

    /// Reads from the socket once, and passes each complete response to `on_response`, with its request's id. Suits
    /// level-triggered polling.
    ///
    /// # Errors
    /// If the connection is broken.
    pub fn receive(&mut self, mut on_response: impl FnMut(u64, ReplyV1)) -> Result<(), ClientError> {
        let member = self.member;
        let space = match self.tls.as_deref_mut() {
            None => self.decoder.space(),
            Some((_, inbox)) => inbox.space(),
        };
        let bytes = match self.tcp.read(space) {
            Ok(0) => return Err(lost(member, "closed the connection")),
            Ok(bytes) => bytes,
            Err(error) if is_transient(&error) => return Ok(()),
            Err(error) => return Err(lost(member, error)),
        };
        let mut decode = |decoder: &mut Decoder, bytes| {
            decoder.filled(bytes);
            while let Some(frame) = decoder.next().map_err(|error| lost(member, error))? {
                match ReplyV1::decode(frame.body) {
                    Ok(reply) if frame.header.kind == CLIENT_REPLY => on_response(frame.header.tag, reply),
                    _ => return Err(lost(member, "sent an invalid response")),
                }
            }
            Ok(())
        };
        let Some((session, inbox)) = self.tls.as_deref_mut() else { return decode(&mut self.decoder, bytes) };
        inbox.filled(bytes);
        loop {
            match session.decrypt(inbox, self.decoder.space()).map_err(|error| lost(member, error))? {
                None => return Ok(()),
                Some(0) => return Err(lost(member, "closed the connection")),
                Some(bytes) => decode(&mut self.decoder, bytes)?,
            }
        }
    }
}

impl AsFd for PolledClient {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tcp.as_fd()
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

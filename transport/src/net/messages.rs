//! Messages of any length over a blocking connection, split into wire frames.
//!
//! Invariant: memory for a message is allocated as its frames arrive, never by a length that the other end has claimed.

use std::io::{self, BufReader, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::socket::Socket;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader, append_frame, padded_len};
use crate::tls::Proof;

/// The longest message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 512 << 20;
/// The wire frame kind of every fragment of a message but the last. Users of this module take higher kinds.
pub const KIND_PART: u8 = 3;
const PART_BYTES: usize = 1 << 20;

/// A request or response, which may span several wire frames.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The message type; greater than [`KIND_PART`].
    pub kind: u8,
    /// Pairs a response with its request.
    pub tag: u64,
    /// The payload: at most [`MESSAGE_BYTES_MAX`] bytes.
    pub body: Vec<u8>,
}

/// A connection on which one thread sends while another receives.
#[derive(Clone, Debug)]
pub struct MessageStream {
    socket: Arc<Socket>,
    timeout: Duration,
}

/// The receiving side of a [`MessageStream`].
#[derive(Debug)]
pub struct MessageReader(BufReader<Input>);

#[derive(Debug)]
struct Input(MessageStream);

impl Read for Input {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.socket.read_by(buf, Instant::now() + self.0.timeout)
    }
}

impl MessageStream {
    /// Takes over a connection after its handshake. A read or write fails if it makes no progress for `timeout`.
    pub fn new(socket: Socket, timeout: Duration) -> (Self, MessageReader) {
        let stream = Self { socket: Arc::new(socket), timeout };
        (stream.clone(), MessageReader(BufReader::with_capacity(64 << 10, Input(stream))))
    }

    /// Sends messages, in as few writes as possible.
    ///
    /// # Errors
    /// On a socket error, which ends the connection.
    pub fn send(&self, messages: impl IntoIterator<Item = Message>) -> io::Result<()> {
        let mut frames = Vec::new();
        for Message { kind, tag, body } in messages {
            // The last frame carries the message's kind. It is empty only if the whole body is.
            let last_at = body.len().saturating_sub(1) / PART_BYTES * PART_BYTES;
            let (parts, last) = body.split_at(last_at);
            for (kind, part) in parts.chunks(PART_BYTES).map(|part| (KIND_PART, part)).chain([(kind, last)]) {
                if frames.len() >= PART_BYTES {
                    self.socket.write_all_by(&frames, Instant::now() + self.timeout)?;
                    frames.clear();
                }
                append_frame(&mut frames, kind, tag, part);
            }
        }
        self.socket.write_all_by(&frames, Instant::now() + self.timeout)
    }

    /// The other end's authenticated identity, with TLS.
    pub fn proof(&self) -> Option<&Proof> {
        self.socket.proof()
    }

    /// Shuts the connection down; pending reads and writes return.
    pub fn shutdown(&self) {
        self.socket.shutdown();
    }
}

impl MessageReader {
    /// Waits for the next message.
    ///
    /// # Errors
    /// If the connection has ended, timed out, or carries invalid frames.
    pub fn receive(&mut self) -> io::Result<Message> {
        let mut body = Vec::new();
        loop {
            let mut header = [0; FRAME_HEADER_BYTES];
            self.0.read_exact(&mut header)?;
            let header = FrameHeader::decode(&header).map_err(io::Error::other)?;
            let start = body.len();
            header.check_len(PART_BYTES.min(MESSAGE_BYTES_MAX - start) as u32).map_err(io::Error::other)?;
            body.resize(start + padded_len(header.body_len as usize), 0);
            self.0.read_exact(&mut body[start..])?;
            header.check_body(&body[start..]).map_err(io::Error::other)?;
            body.truncate(start + header.body_len as usize);
            if header.kind != KIND_PART {
                return Ok(Message { kind: header.kind, tag: header.tag, body });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::frame::encode_frame;

    fn connected() -> (TcpStream, MessageReader) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (near, MessageStream::new(listener.accept().unwrap().0.into(), Duration::from_secs(60)).1)
    }

    #[test]
    fn messages_of_any_length_arrive_whole_and_in_order() {
        let (near, mut reader) = connected();
        let message = |len: usize| Message { kind: 4, tag: len as u64, body: vec![len as u8; len] };
        let messages = [0, 1, PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES, 17].map(message);
        std::thread::scope(|scope| {
            scope.spawn(|| MessageStream::new(near.into(), Duration::from_secs(60)).0.send(messages.clone()).unwrap());
            messages.iter().for_each(|sent| assert!(reader.receive().unwrap() == *sent, "{} bytes", sent.tag));
        });
        assert_eq!(reader.receive().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_damaged_frame_is_an_error() {
        for at in [0, 9, FRAME_HEADER_BYTES] {
            let (mut near, mut reader) = connected();
            let mut frame = encode_frame(4, 1, b"body");
            frame[at] ^= 1;
            near.write_all(&frame).unwrap();
            assert_eq!(reader.receive().unwrap_err().kind(), io::ErrorKind::Other);
        }
    }
}

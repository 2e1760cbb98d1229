//! The bytes of one connection: TLS, and the replies that the client has not taken yet.
//!
//! A client may send any number of commands before it reads, so the server goes on reading while replies wait. Their memory is
//! bounded for each client and for all together.

use std::collections::VecDeque;
use std::io::{self, BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustls::ServerConnection;

use super::service::Service;
use super::socket::{Moved, Socket};
use crate::cluster::waits::until;
use crate::resp::request::Requests;

const BUFFER_BYTES: usize = 16 << 10;
/// So many bytes of replies may always wait.
pub(super) const OUT_BYTES: usize = 1 << 20;
/// More may wait, up to this for one client and for all.
pub(super) const UNSENT_BYTES_MAX: usize = 64 << 20;
const ALL_UNSENT_BYTES_MAX: usize = 256 << 20;
/// How long a client gets to read before further replies are queued: so one that does read has backpressure.
const READER_GRACE: Duration = Duration::from_millis(5);
/// How long a client may read nothing while its replies are beyond a limit, and while they are not.
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(5);
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// How much input is kept for a client whose command is blocked.
const UNREAD_BYTES_MAX: usize = 1 << 20;

pub(super) struct Wire<S> {
    socket: S,
    tls: Option<Box<ServerConnection>>,
    service: Arc<Service>,
    buffer: Vec<u8>,
    pub(super) requests: Requests,
    /// Replies since the last [`flush`](Self::flush).
    pub(super) out: Vec<u8>,
    /// Bytes for the socket. Of the first piece, `offset` bytes are sent.
    unsent: VecDeque<Vec<u8>>,
    offset: usize,
    unsent_bytes: usize,
    /// The client sends no more.
    has_ended: bool,
    is_cut_off: bool,
}

impl<S> Drop for Wire<S> {
    fn drop(&mut self) {
        self.service.unsent_bytes.fetch_sub(self.unsent_bytes, Ordering::Relaxed);
    }
}

impl<S: Socket> Wire<S> {
    pub(super) fn new(socket: S, tls: Option<Box<ServerConnection>>, service: Arc<Service>) -> io::Result<Self> {
        let mut wire = Self {
            socket,
            tls,
            service,
            buffer: vec![0; BUFFER_BYTES],
            requests: Requests::default(),
            out: Vec::new(),
            unsent: VecDeque::new(),
            offset: 0,
            unsent_bytes: 0,
            has_ended: false,
            is_cut_off: false,
        };
        // The first commands may have come with the handshake.
        wire.take_input(0).map(|()| wire)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// No replies are sent after those so far.
    pub(super) fn cut_off(&mut self) {
        // An error shows again when the connection is closed.
        let _ = self.flush();
        self.is_cut_off = true;
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// The bytes of all replies that the client has not taken.
    pub(super) fn backlog(&self) -> usize {
        self.unsent_bytes + self.out.len()
    }

    /// Takes the first bytes of the buffer.
    fn take_input(&mut self, len: usize) -> io::Result<()> {
        let mut input = &self.buffer[..len];
        let Some(tls) = &mut self.tls else {
            self.requests.push(input);
            return Ok(());
        };
        loop {
            let state = tls.process_new_packets().map_err(io::Error::other)?;
            let mut reader = tls.reader();
            while let Ok(plain @ [_, ..]) = reader.fill_buf() {
                self.requests.push(plain);
                let len = plain.len();
                reader.consume(len);
            }
            self.has_ended |= state.peer_has_closed();
            if input.is_empty() || self.has_ended {
                return Ok(());
            }
            tls.read_tls(&mut input)?;
        }
    }

    /// Sends the replies, as far as the socket takes them without waiting, and queues the rest.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.is_cut_off {
            self.out.clear();
        }
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(&self.out)?;
            self.out.clear();
            while tls.wants_write() {
                tls.write_tls(&mut self.out)?;
            }
        }
        let sent = if self.unsent.is_empty() && !self.out.is_empty() { self.socket.try_send(&self.out)? } else { 0 };
        let rest = &self.out[sent..];
        if !rest.is_empty() {
            self.unsent_bytes += rest.len();
            self.service.unsent_bytes.fetch_add(rest.len(), Ordering::Relaxed);
            match self.unsent.back_mut().filter(|last| last.len() < BUFFER_BYTES) {
                Some(last) => last.extend_from_slice(rest),
                None => self.unsent.push_back(rest.to_vec()),
            }
        }
        self.out.clear();
        self.out.shrink_to(4 * BUFFER_BYTES);
        Ok(())
    }

    /// Waits until replies have left, or, if it `reads`, until bytes have arrived. Dropping the future loses nothing.
    async fn exchange(&mut self, reads: bool) -> io::Result<()> {
        let input = &mut self.buffer[..if reads && !self.has_ended { BUFFER_BYTES } else { 0 }];
        match self.socket.exchange(input, self.unsent.front().map_or(&[], |first| &first[self.offset..])).await? {
            Moved::Received(0) => self.has_ended = true,
            Moved::Received(len) => self.take_input(len)?,
            Moved::Sent(len) => {
                (self.offset, self.unsent_bytes) = (self.offset + len, self.unsent_bytes - len);
                self.service.unsent_bytes.fetch_sub(len, Ordering::Relaxed);
                if self.offset == self.unsent[0].len() {
                    self.offset = 0;
                    self.unsent.pop_front();
                }
            }
        }
        Ok(())
    }

    /// Returns whether bytes have moved in time.
    async fn exchange_within(&mut self, reads: bool, timeout: Duration) -> io::Result<bool> {
        let service = Arc::clone(&self.service);
        until(service.cluster.waits.sleep(timeout), self.exchange(reads)).await.transpose().map(|moved| moved.is_some())
    }

    /// Waits until bytes have arrived or left. Dropping the future loses nothing.
    pub(super) async fn progress(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() {
            return self.exchange(true).await;
        }
        Box::pin(self.exchange_within(true, SEND_TIMEOUT)).await?.then_some(()).ok_or(io::ErrorKind::TimedOut.into())
    }

    /// Flushes, and waits until more replies may be queued. `false` if the client does not read them.
    pub(super) async fn make_room(&mut self) -> io::Result<bool> {
        self.flush()?;
        while self.unsent_bytes > OUT_BYTES && !self.is_cut_off {
            let all = self.service.unsent_bytes.load(Ordering::Relaxed);
            let is_over = self.unsent_bytes > UNSENT_BYTES_MAX || all > ALL_UNSENT_BYTES_MAX;
            if !Box::pin(self.exchange_within(false, if is_over { OVERFLOW_TIMEOUT } else { READER_GRACE })).await? {
                return Ok(!is_over);
            }
        }
        Ok(true)
    }

    /// Returns when the client has gone. Commands that it sends meanwhile are kept.
    pub(super) async fn gone(&mut self) {
        while !self.has_ended {
            self.has_ended |= self.exchange(self.requests.unread() < UNREAD_BYTES_MAX).await.is_err();
        }
    }

    /// Sends the remaining replies. Further commands are dropped, so that a client that is still writing gets to read.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.flush()?;
        self.tls.iter_mut().for_each(|tls| tls.send_close_notify());
        self.flush()?;
        let service = Arc::clone(&self.service);
        let drain = async {
            while !self.unsent.is_empty() {
                self.requests = Requests::default();
                self.exchange(true).await?;
            }
            Ok(())
        };
        until(service.cluster.waits.sleep(SEND_TIMEOUT), drain).await.unwrap_or(Ok(()))
    }
}

//! A connection's I/O: TLS, and the output buffer.
//!
//! A client may pipeline any number of commands before it reads, so the server keeps reading while replies are queued.
//! The queued bytes are limited per client and in total.

use std::collections::VecDeque;
use std::io::{self, BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustls::ServerConnection;

use super::service::Service;
use super::socket::{Socket, Transferred};
use crate::cluster::runtime::until;
use crate::resp::request::Requests;

const BUFFER_BYTES: usize = 16 << 10;
/// Up to this many bytes of replies are queued without backpressure.
pub(super) const OUT_BYTES: usize = 1 << 20;
/// The hard limits on queued replies, per client and in total.
pub(super) const UNSENT_BYTES_MAX: usize = 64 << 20;
const ALL_UNSENT_BYTES_MAX: usize = 256 << 20;
/// How long to wait for a client to read before queueing more replies. Applies backpressure to clients that do read.
const READER_GRACE: Duration = Duration::from_millis(5);
/// How long a client may read nothing while its queued replies are above a hard limit, and while they are below it.
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(5);
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum input buffered for a blocked client.
const UNREAD_BYTES_MAX: usize = 1 << 20;

pub(super) struct Wire<S> {
    socket: S,
    tls: Option<Box<ServerConnection>>,
    service: Arc<Service>,
    buffer: Vec<u8>,
    pub(super) requests: Requests,
    /// Replies since the last [`flush`](Self::flush).
    pub(super) out: Vec<u8>,
    /// Buffers queued for the socket. `offset` bytes of the first buffer are sent already.
    unsent: VecDeque<Vec<u8>>,
    offset: usize,
    unsent_bytes: usize,
    /// The client has closed its side of the connection.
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
        // The first commands may have arrived with the TLS handshake.
        wire.take_input(0).map(|()| wire)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Flushes the buffered replies, and discards all later ones.
    pub(super) fn cut_off(&mut self) {
        // An error recurs when the connection is closed.
        let _ = self.flush();
        self.is_cut_off = true;
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// The size of all unsent replies.
    pub(super) fn backlog(&self) -> usize {
        self.unsent_bytes + self.out.len()
    }

    /// Passes the first `len` bytes of the buffer to the request parser, decrypting them if TLS is on.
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

    /// Sends as many replies as possible without blocking, and queues the rest.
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

    /// Waits until bytes are sent or, if `reads`, received. Cancel-safe.
    async fn exchange(&mut self, reads: bool) -> io::Result<()> {
        let input = &mut self.buffer[..if reads && !self.has_ended { BUFFER_BYTES } else { 0 }];
        match self.socket.exchange(input, self.unsent.front().map_or(&[], |first| &first[self.offset..])).await? {
            Transferred::Received(0) => self.has_ended = true,
            Transferred::Received(len) => self.take_input(len)?,
            Transferred::Sent(len) => {
                self.offset += len;
                self.unsent_bytes -= len;
                self.service.unsent_bytes.fetch_sub(len, Ordering::Relaxed);
                if self.offset == self.unsent[0].len() {
                    self.offset = 0;
                    self.unsent.pop_front();
                }
            }
        }
        Ok(())
    }

    /// Like [`exchange`](Self::exchange). Returns false on timeout.
    async fn exchange_within(&mut self, reads: bool, timeout: Duration) -> io::Result<bool> {
        let service = Arc::clone(&self.service);
        until(service.cluster.runtime.sleep(timeout), self.exchange(reads))
            .await
            .transpose()
            .map(|moved| moved.is_some())
    }

    /// Waits until bytes are received or sent. Cancel-safe.
    pub(super) async fn progress(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() {
            return self.exchange(true).await;
        }
        Box::pin(self.exchange_within(true, SEND_TIMEOUT)).await?.then_some(()).ok_or(io::ErrorKind::TimedOut.into())
    }

    /// Flushes, and applies backpressure. Returns false if the client is above a hard limit and does not read.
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

    /// Resolves when the client disconnects. Commands that arrive meanwhile are buffered.
    pub(super) async fn disconnected(&mut self) {
        while !self.has_ended {
            self.has_ended |= self.exchange(self.requests.unread() < UNREAD_BYTES_MAX).await.is_err();
        }
    }

    /// Sends the remaining replies. Discards further input, so that a client blocked in a write gets to read them.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.flush()?;
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
        }
        self.flush()?;
        let service = Arc::clone(&self.service);
        let drain = async {
            while !self.unsent.is_empty() {
                self.requests = Requests::default();
                self.exchange(true).await?;
            }
            Ok(())
        };
        until(service.cluster.runtime.sleep(SEND_TIMEOUT), drain).await.unwrap_or(Ok(()))
    }
}

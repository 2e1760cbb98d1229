//! Connections of an embedder's own clients, served on a shard's thread.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;

use synod_transport::net::connection::Connection;

use crate::api::yielding::yield_now;

/// Creates the task that serves a connection. Called on the shard's thread.
pub(crate) type Serve = Box<dyn FnOnce(ShardStream) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// A connection driven by a shard's reactor, alongside the shard's disk and peer I/O: see
/// [`Handle::serve_on_shard`](crate::Handle::serve_on_shard). Small writes are sent at once. Dropping it closes the
/// connection.
pub struct ShardStream {
    connection: Rc<Connection>,
    /// The last read completed without waiting.
    is_busy: bool,
}

impl ShardStream {
    /// Reads some bytes; 0 at the end of the stream, or if `buf` is empty. It yields between reads that complete at
    /// once, so a busy client cannot starve the shard. Cancel safe: dropping the future loses no bytes.
    ///
    /// # Errors
    /// On a socket error, after which the connection is unusable.
    pub async fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.split().0.read(buf).await
    }

    /// Splits the stream, to read and write concurrently: a client may pipeline many requests before it reads a
    /// response.
    pub fn split(&mut self) -> (ShardReader<'_>, ShardWriter<'_>) {
        (ShardReader { connection: &self.connection, is_busy: &mut self.is_busy }, ShardWriter(&self.connection))
    }

    /// Writes without blocking, and returns the number of bytes written: 0 if the send buffer is full.
    ///
    /// # Errors
    /// On a socket error, after which the connection is unusable.
    pub fn try_write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.connection.try_send(&[IoSlice::new(buf)])
    }

    /// Sends all of `buf`. If the future is dropped, a part of it may have been sent.
    ///
    /// # Errors
    /// On a socket error, after which the connection is unusable.
    pub async fn write_all(&mut self, mut buf: &[u8]) -> io::Result<()> {
        while !buf.is_empty() {
            buf = &buf[self.connection.write_some(buf).await?..];
        }
        Ok(())
    }
}

/// The reading half of a [`ShardStream`].
pub struct ShardReader<'a> {
    connection: &'a Connection,
    is_busy: &'a mut bool,
}

impl ShardReader<'_> {
    /// As [`ShardStream::read`].
    ///
    /// # Errors
    /// On a socket error, after which the connection is unusable.
    pub async fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        if std::mem::replace(self.is_busy, true) {
            yield_now().await;
        }
        let mut read = pin!(self.connection.read(buf));
        poll_fn(|context| {
            let polled = read.as_mut().poll(context);
            if polled.is_pending() {
                *self.is_busy = false;
            }
            polled
        })
        .await
    }
}

/// The writing half of a [`ShardStream`].
pub struct ShardWriter<'a>(&'a Connection);

impl ShardWriter<'_> {
    /// Sends some bytes, and returns how many: at least one, unless `buf` is empty. Dropping the future sends nothing.
    ///
    /// # Errors
    /// On a socket error, after which the connection is unusable.
    pub async fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        if buf.is_empty() { Ok(0) } else { self.0.write_some(buf).await }
    }
}

/// Runs a connection's task to completion. The task shares no state with the shard, so the shard survives its panic.
pub(super) async fn run(stream: TcpStream, serve: Serve) {
    let stream = match Connection::from_socket(stream) {
        Ok(connection) => ShardStream { connection, is_busy: false },
        Err(error) => return tracing::debug!(%error, "a connection broke before it was served"),
    };
    let mut task = pin!(async { serve(stream).await });
    poll_fn(|context| {
        catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))).unwrap_or_else(|_| {
            tracing::error!("the task of a connection has panicked: the connection is closed");
            Poll::Ready(())
        })
    })
    .await;
}

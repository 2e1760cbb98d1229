//! Connections of an embedder's own clients, served on a shard's thread.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;

use synod_transport::net::connection::Connection;

use super::yielding::yield_now;

/// Makes the task that serves a connection. It is called on the shard's thread.
pub(crate) type Serve = Box<dyn FnOnce(ShardStream) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// A TCP connection that waits on a shard's reactor, together with the shard's disk and peers: see
/// [`Handle::serve_on_shard`](crate::Handle::serve_on_shard). Small writes are sent at once. Dropping it ends the connection.
pub struct ShardStream {
    connection: Rc<Connection>,
    /// The last read found its bytes waiting.
    is_busy: bool,
}

impl ShardStream {
    /// Reads some bytes; 0 at the end of the stream, or if `buf` is empty. A client that always has more to say does not hold up
    /// the shard: between such reads, everything else gets a turn. Dropping the future loses no bytes.
    ///
    /// # Errors
    /// Those of the socket: the connection is over.
    pub async fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.split().0.read(buf).await
    }

    /// Both directions, for waiting on them at the same time: a client may send many requests before it reads a response.
    pub fn split(&mut self) -> (ShardReader<'_>, ShardWriter<'_>) {
        (ShardReader { connection: &self.connection, is_busy: &mut self.is_busy }, ShardWriter(&self.connection))
    }

    /// Sends what the socket takes without waiting, and returns how much that is: 0 if it is full.
    ///
    /// # Errors
    /// Those of the socket: the connection is over.
    pub fn try_write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.connection.try_send(&[IoSlice::new(buf)])
    }

    /// Sends all of `buf`. If the future is dropped, a part of it may have been sent.
    ///
    /// # Errors
    /// Those of the socket: the connection is over.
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
    /// Those of the socket: the connection is over.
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
            *self.is_busy &= polled.is_ready();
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
    /// Those of the socket: the connection is over.
    pub async fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        if buf.is_empty() { Ok(0) } else { self.0.write_some(buf).await }
    }
}

/// Serves a connection to its end. The task shares nothing with the shard, so the shard outlives its panic.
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

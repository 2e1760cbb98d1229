//! A client's socket: on one of the server's threads, or on a shard's.

use std::io;

use synod::ShardStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// What a connection needs of its socket. The methods are those of [`ShardStream`].
pub(crate) trait Stream {
    async fn receive(&mut self, buf: &mut [u8]) -> io::Result<usize>;
    fn try_send(&mut self, buf: &[u8]) -> io::Result<usize>;
    async fn send_all(&mut self, buf: &[u8]) -> io::Result<()>;
}

impl Stream for TcpStream {
    async fn receive(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.read(buf).await
    }

    fn try_send(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self.try_write(buf) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            sent => sent,
        }
    }

    async fn send_all(&mut self, buf: &[u8]) -> io::Result<()> {
        self.write_all(buf).await
    }
}

impl Stream for ShardStream {
    async fn receive(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.read(buf).await
    }

    fn try_send(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.try_write(buf)
    }

    async fn send_all(&mut self, buf: &[u8]) -> io::Result<()> {
        self.write_all(buf).await
    }
}

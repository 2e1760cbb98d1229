//! A client's socket, driven by either a server thread or a shard's thread.

use std::future::pending;
use std::io;
use std::pin::pin;

use futures_util::future::{Either, select};
use synod::shard_local::ShardStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(super) enum Transferred {
    /// 0 at the end of the stream.
    Received(usize),
    Sent(usize),
}

pub(super) trait Socket {
    /// Sends as much as possible without blocking.
    fn try_send(&mut self, output: &[u8]) -> io::Result<usize>;

    /// Waits until bytes are received or sent. An empty buffer disables its direction. Cancel-safe.
    async fn exchange(&mut self, input: &mut [u8], output: &[u8]) -> io::Result<Transferred>;
}

async fn either(
    receive: Option<impl Future<Output = io::Result<usize>>>,
    send: Option<impl Future<Output = io::Result<usize>>>,
) -> io::Result<Transferred> {
    match (receive, send) {
        (Some(receive), None) => receive.await.map(Transferred::Received),
        (None, Some(send)) => send.await.map(Transferred::Sent),
        (None, None) => pending().await,
        (Some(receive), Some(send)) => match select(pin!(send), pin!(receive)).await {
            Either::Left((sent, _)) => sent.map(Transferred::Sent),
            Either::Right((received, _)) => received.map(Transferred::Received),
        },
    }
}

impl Socket for TcpStream {
    fn try_send(&mut self, output: &[u8]) -> io::Result<usize> {
        match self.try_write(output) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            sent => sent,
        }
    }

    async fn exchange(&mut self, input: &mut [u8], output: &[u8]) -> io::Result<Transferred> {
        let (mut reader, mut writer) = self.split();
        let receive = if input.is_empty() { None } else { Some(reader.read(input)) };
        either(receive, if output.is_empty() { None } else { Some(writer.write(output)) }).await
    }
}

impl Socket for ShardStream {
    fn try_send(&mut self, output: &[u8]) -> io::Result<usize> {
        self.try_write(output)
    }

    async fn exchange(&mut self, input: &mut [u8], output: &[u8]) -> io::Result<Transferred> {
        let (mut reader, mut writer) = self.split();
        let receive = if input.is_empty() { None } else { Some(reader.read(input)) };
        either(receive, if output.is_empty() { None } else { Some(writer.write(output)) }).await
    }
}

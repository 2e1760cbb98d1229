//! Length-prefixed frames over one TCP connection for each pair of replicas, which all groups share.

use std::net::TcpStream;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use anyhow::{Result, bail};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A frame's header has the length of the body, and the group.
const HEADER_BYTES: usize = 8;
const READ_BYTES_MIN: usize = 1 << 20;

/// Appends a frame whose body `write` appends.
pub fn frame(output: &mut Vec<u8>, group: usize, write: impl FnOnce(&mut Vec<u8>)) {
    let start = output.len();
    output.extend_from_slice(&((group as u64) << 32).to_le_bytes());
    write(output);
    let length = u32::try_from(output.len() - start - HEADER_BYTES).expect("a frame is smaller than 4 GiB");
    output[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Appends a value in the format for the libraries that leave serialization to serde.
pub fn encode(output: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, output).expect("a vector accepts every write");
}

/// The inverse of [`encode`].
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    Ok(postcard::from_bytes(body)?)
}

/// The bytes received on a connection.
#[derive(Default)]
pub struct Input(Vec<u8>);

impl Input {
    /// The buffer that a read must append to.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        self.0.reserve(READ_BYTES_MIN);
        &mut self.0
    }

    /// Removes the complete frames, and passes the group and the body of each to `receive`.
    pub fn drain(&mut self, mut receive: impl FnMut(usize, &[u8]) -> Result<()>) -> Result<()> {
        let mut rest = &self.0[..];
        while let Some((header, tail)) = rest.split_first_chunk::<HEADER_BYTES>() {
            let header = u64::from_le_bytes(*header);
            let Some((body, tail)) = tail.split_at_checked(header as u32 as usize) else { break };
            receive((header >> 32) as usize, body)?;
            rest = tail;
        }
        self.0.drain(..self.0.len() - rest.len());
        Ok(())
    }
}

struct Link {
    peer: u64,
    stream: TcpStream,
    input: Input,
    output: Vec<u8>,
    /// How much of `output` is sent.
    sent: usize,
}

/// The connections of a replica that runs its own event loop.
pub struct Links(Vec<Link>);

impl Links {
    /// Takes the result of [`Replica::connect`](crate::Replica::connect).
    pub fn new(streams: Vec<(u64, TcpStream)>) -> Self {
        let link = |(peer, stream)| Link { peer, stream, input: Input::default(), output: Vec::new(), sent: 0 };
        Self(streams.into_iter().map(link).collect())
    }

    /// Queues a frame for the next `flush`.
    pub fn queue(&mut self, peer: u64, group: usize, write: impl FnOnce(&mut Vec<u8>)) {
        let link = self.0.iter_mut().find(|link| link.peer == peer).expect("messages go to other replicas");
        frame(&mut link.output, group, write);
    }

    /// Sends as much as the sockets accept.
    pub fn flush(&mut self) -> Result<()> {
        for link in self.0.iter_mut().filter(|link| !link.output.is_empty()) {
            match rustix::io::write(&link.stream, &link.output[link.sent..]) {
                Ok(bytes) => link.sent += bytes,
                Err(Errno::AGAIN) => {}
                Err(error) => bail!("cannot send to replica {}: {error}", link.peer),
            }
            // Moving the rest only when it is the smaller half keeps a long backlog linear.
            if link.output.len() <= 2 * link.sent {
                link.output.drain(..std::mem::take(&mut link.sent));
            }
        }
        Ok(())
    }

    /// Sleeps until frames arrive, a full socket has room, a wake-up is readable or `timeout` is over. Then passes the
    /// group and the body of each frame to `receive`.
    pub fn poll<'a>(
        &mut self,
        wakeups: impl IntoIterator<Item = BorrowedFd<'a>>,
        timeout: Option<Duration>,
        mut receive: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let interest =
            |link: &Link| if link.output.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        let mut fds: Vec<_> = self.0.iter().map(|link| PollFd::new(&link.stream, interest(link))).collect();
        fds.extend(wakeups.into_iter().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        let timeout = timeout.map(Timespec::try_from).transpose()?;
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, timeout.as_ref()))?;
        let readable: Vec<_> = fds.iter().map(|fd| !(fd.revents() - PollFlags::OUT).is_empty()).collect();
        for (link, _) in self.0.iter_mut().zip(readable).filter(|(_, readable)| *readable) {
            // Reads until the socket is empty, so that one sync covers everything that has arrived.
            loop {
                let buffer = link.input.buffer();
                match rustix::io::read(&link.stream, rustix::buffer::spare_capacity(buffer)) {
                    Ok(0) => bail!("replica {} closed its connection", link.peer),
                    Ok(_) if buffer.len() == buffer.capacity() => {}
                    Ok(_) | Err(Errno::AGAIN) => break,
                    Err(error) => bail!("cannot receive from replica {}: {error}", link.peer),
                }
            }
            link.input.drain(&mut receive)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_split() {
        let frames = [(7, b"first".to_vec()), (0, Vec::new()), (65535, b"last".to_vec())];
        let mut bytes = Vec::new();
        for (group, body) in &frames {
            frame(&mut bytes, *group, |output| output.extend(body));
        }
        for size in 1..=bytes.len() {
            let (mut input, mut received) = (Input::default(), Vec::new());
            for part in bytes.chunks(size) {
                input.buffer().extend(part);
                let receive = |group, body: &[u8]| {
                    received.push((group, body.to_vec()));
                    Ok(())
                };
                input.drain(receive).unwrap();
            }
            assert_eq!(received, frames);
        }
    }
}

//! Read-ahead in the blocking client: the node prepares the next response while the caller handles the last one.
//!
//! Invariant: a request that was sent ahead is forgotten at the next use of any connection. Calls skip responses to
//! requests that they did not send, so its response is then discarded.

use std::time::Duration;

use super::read_stream::ReadPipeline;
use super::retry::Deadline;
use super::{Client, ClientError, milliseconds};
use crate::api::limits::READ_BYTES_MAX;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::reads::CommittedEntries;
use crate::protocol::v1::{ReplyV1, Request};

/// Where a read starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadStart {
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    pub(super) from_index: u64,
}

impl ReadStart {
    fn request(self, wait: Duration) -> Request {
        let Self { group, from_index, .. } = self;
        Request::Read { group, from_index, bytes_max: READ_BYTES_MAX as u32, wait_ms: milliseconds(wait) }
    }
}

/// The reads that were sent ahead, by request id.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// Where the caller's last read ended.
    position: Option<ReadStart>,
    pipeline: ReadPipeline<u64>,
}

impl ReadAhead {
    pub(super) fn abandon(&mut self) {
        self.pipeline.abandon();
    }
}

impl Client {
    /// Enables read-ahead, for a caller that reads a log from one index on; off by default. While a node has more
    /// entries than [`Client::read`] returns, the client requests the next ones at once: 1 MiB, or on a long link up
    /// to 48 MiB. The next reads may therefore return entries that were trimmed in the meantime, and an older
    /// `next_index`. Any other call discards them.
    pub fn set_read_ahead(&mut self, enabled: bool) {
        self.reads_ahead = enabled;
    }

    /// Sends a read request, unless the request was sent ahead, and waits for the response.
    pub(super) fn call_read(
        &mut self,
        start: ReadStart,
        wait: Duration,
        timeout: Duration,
    ) -> Result<ReplyV1, ClientError> {
        match self.receive_ahead(start, timeout)? {
            Some(reply) => Ok(reply),
            None => self.call(start.node, &start.request(wait), timeout),
        }
    }

    /// The next response of a stream. The node has bound the stream to a group whose uid the caller has checked.
    pub(super) fn receive_bound(
        &mut self,
        start: ReadStart,
        timeout: Duration,
    ) -> Result<Option<ReplyV1>, ClientError> {
        if self.ahead.pipeline.is_bound() { self.receive_ahead(start, timeout) } else { Ok(None) }
    }

    /// Runs calls that must not end a stream. They must not skip any of its responses.
    pub(super) fn beside_stream<R>(
        &mut self,
        run: impl FnOnce(&mut Self) -> Result<R, ClientError>,
    ) -> Result<R, ClientError> {
        let ahead = std::mem::take(&mut self.ahead);
        // After an error the stream is not put back, which ends it.
        let result = run(self)?;
        self.ahead = ahead;
        Ok(result)
    }

    /// Requests the entries after `read`, if the node has any.
    pub(super) fn send_ahead(&mut self, start: ReadStart, read: &CommittedEntries, timeout: Duration) {
        let next = ReadStart { from_index: read.first_index.saturating_add(read.entries.len() as u64), ..start };
        if self.ahead.position.replace(next) != Some(start) {
            self.ahead.pipeline = ReadPipeline::default();
        }
        while self.reads_ahead
            && let Some(request) = self.ahead.pipeline.next_request(start.group, read)
        {
            let send = |client: &mut Self| {
                client.with_connection(start.node, start.group, timeout, |node| node.send(&[request]))
            };
            // If the connection is broken, the next read reconnects.
            let Ok(id) = self.beside_stream(send) else { return };
            self.ahead.pipeline.push(id);
        }
    }

    /// The next response with entries to a request that was sent ahead.
    fn receive_ahead(&mut self, start: ReadStart, timeout: Duration) -> Result<Option<ReplyV1>, ClientError> {
        let deadline = Deadline::after(timeout);
        while self.ahead.position == Some(start)
            && let Some((id, sent)) = self.ahead.pipeline.pop()
        {
            let reply = self.beside_stream(|client| {
                client.with_connection(start.node, start.group, timeout, |node| node.response_to(id, deadline))
            })?;
            if self.ahead.pipeline.accepts(sent, &reply, start.from_index) {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::sync::{Arc, Mutex};

    use synod_transport::frame::{Decoder, append_frame};
    use synod_transport::net::listen::ServingListener;

    use super::*;
    use crate::client::tests::{client_of, serve};
    use crate::codec::wire::CLIENT_REPLY;

    /// The start indexes of the reads that a node has received.
    type Received = Arc<Mutex<Vec<u64>>>;

    /// The response of a node with the entries 1 to 4, which returns one entry per read.
    fn entry(index: u64) -> ReplyV1 {
        let bytes = if index < 5 { vec![index as u8] } else { Vec::new() };
        ReplyV1::Entries { first_index: index, next_index: 5, ends: vec![1; bytes.len()], bytes }
    }

    /// `respond` gets the read's number and start index; `None` closes the connection.
    fn node(respond: fn(usize, u64) -> Option<ReplyV1>) -> (ServingListener, Received) {
        let received = Received::default();
        let log = Arc::clone(&received);
        let run = move |stream: &mut TcpStream| -> Option<()> {
            let mut decoder = Decoder::new();
            loop {
                while let Some(frame) = decoder.next().ok()? {
                    let Ok(Request::Read { from_index, .. }) = Request::decode(frame.body) else { return None };
                    let mut log = log.lock().unwrap();
                    log.push(from_index);
                    let mut bytes = Vec::new();
                    append_frame(&mut bytes, CLIENT_REPLY, frame.header.tag, &respond(log.len(), from_index)?.encode());
                    stream.write_all(&bytes).ok()?;
                }
                let read = stream.read(decoder.space()).ok().filter(|read| *read > 0)?;
                decoder.filled(read);
            }
        };
        (serve(move |stream| run(stream).unwrap_or_default()), received)
    }

    fn reader(nodes: &[&ServingListener]) -> Client {
        let mut client = client_of(nodes);
        client.set_read_ahead(true);
        client
    }

    fn read(client: &mut Client, node: NodeId, index: u64) -> Result<Vec<u8>, ClientError> {
        Ok(client.read(node, 1, index, Duration::ZERO)?.entries.bytes)
    }

    #[test]
    fn each_read_is_sent_once_and_none_past_the_end() {
        let (node, received) = node(|_, index| Some(entry(index)));
        let mut client = reader(&[&node]);
        for index in 1..=4 {
            assert_eq!(read(&mut client, 1, index).unwrap(), [index as u8]);
        }
        assert!(client.ahead.pipeline.pop().is_none());
        assert_eq!(*received.lock().unwrap(), [1, 2, 3, 4]);
    }

    #[test]
    fn read_ahead_is_off_by_default() {
        let (node, received) = node(|_, index| Some(entry(index)));
        let mut client = client_of(&[&node]);
        for index in [1, 4] {
            read(&mut client, 1, index).unwrap();
        }
        assert_eq!(*received.lock().unwrap(), [1, 4]);
    }

    #[test]
    fn a_read_at_another_index_or_node_discards_the_response() {
        let [(first, _), (second, received)] = [(); 2].map(|()| node(|_, index| Some(entry(index))));
        let mut client = reader(&[&first, &second]);
        for (node, index) in [(1, 1), (1, 3), (1, 1), (2, 2), (2, 3), (2, 4), (1, 2), (1, 3)] {
            assert_eq!(read(&mut client, node, index).unwrap(), [index as u8]);
        }
        assert_eq!(*received.lock().unwrap(), [2, 3, 4]);
    }

    #[test]
    fn a_read_ahead_that_failed_is_repeated() {
        let (node, received) = node(|number, index| match number {
            1 => Some(entry(index)),
            _ => Some(ReplyV1::Trimmed { first_index: number as u64 + 1 }),
        });
        let mut client = reader(&[&node]);
        read(&mut client, 1, 1).unwrap();
        assert!(matches!(read(&mut client, 1, 2), Err(ClientError::Trimmed { first_index: 4, .. })));
        assert_eq!(*received.lock().unwrap(), [1, 2, 2]);
    }

    #[test]
    fn reading_resumes_after_the_connection_breaks_with_a_read_in_flight() {
        let (node, received) = node(|number, index| (number != 2).then(|| entry(index)));
        let mut client = reader(&[&node]);
        assert_eq!(read(&mut client, 1, 1).unwrap(), [1]);
        assert!(matches!(read(&mut client, 1, 2), Err(ClientError::Connection { .. })));
        for index in 2..=4 {
            assert_eq!(read(&mut client, 1, index).unwrap(), [index as u8]);
        }
        assert_eq!(*received.lock().unwrap(), [1, 2, 2, 3, 4]);
    }
}

//! A shard's client connections: their outboxes, access rights and incomplete uploads.
//!
//! Invariants:
//! - There are at most `CLIENTS_MAX` connections, each with at most one upload of a large entry.
//! - An upload never exceeds its declared size, and nothing is proposed before the upload is complete.
//! - A stalled client is closed only while the budget that it occupies is exhausted.

mod log_calls;
pub(crate) mod ready_responses;
mod receiving;
pub(crate) mod replies;
pub(crate) mod sending;
pub(crate) mod streams;
pub(crate) mod submissions;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use rkyv::api::high::to_bytes_in;
use rkyv::rancor::Failure;
use synod_transport::frame::{
    FRAME_ALIGN, FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, append_frame_with, encode_frame, padded_len,
};
use synod_transport::tls::Access;

use super::context::{Context, Notice};
use super::peers::peer::PeerOutbox;
use crate::api::limits::{CLIENT_OUTBOX_BYTES_MAX, CLIENTS_MAX};
use crate::api::outcome::{GroupId, Outcome, Overload, Rejection};
use crate::api::reads::ReadError;
use crate::codec::wire::CLIENT_REPLY;
use crate::protocol::message::Response;
use crate::protocol::roles::denial;
use crate::protocol::streams::StreamRead;
use crate::protocol::submissions::SubmitResponse;
use crate::protocol::v1::{ArchivedReplyV1, ReplyV1};
use crate::shard::context::due::Part;
use crate::shard::context::request_address::RequestAddress;
use crate::state::kind::KindFields;
use crate::state::large::LargePermit;
use ready_responses::{BundleReply, ReadyResponse, ReadyResponses};
use receiving::ReceiveBudget;
use replies::{Callback, ReplyTo};
use sending::{Backlog, SendBudget, SendCharge};
use streams::{StreamPosition, Streams};
use submissions::BULK_BYTES_MAX;

/// The upload of a large entry is dropped if no part has arrived for this long.
const UPLOAD_TIMEOUT_NS: u64 = 10_000_000_000;
/// Clients follow no longer retry hint.
const UPLOAD_RETRY_NS_MAX: u64 = 1_000_000_000;
/// The interval between checks for stalled clients. Counting checks, not time, blames no client for the shard's pauses.
const CHECK_NS: u64 = 500_000_000;
/// A client is stalled after this many intervals without progress.
const STALLED_CHECKS: u32 = 4;

/// A shard's client connections, by connection id.
#[derive(Debug)]
pub(crate) struct Clients {
    connections: HashMap<u64, Connection>,
    /// Connections with newly queued output.
    pub(crate) ready: Vec<u64>,
    /// Incomplete uploads of large entries, by connection.
    uploads: HashMap<u64, Upload>,
    /// Connections with queued reads of streams.
    streaming: BTreeSet<u64>,
    receiving: ReceiveBudget,
    sending: Arc<SendBudget>,
    ready_responses: Arc<ReadyResponses>,
    check_due_ns: u64,
    /// When the last rejected upload was told to retry.
    upload_retry_ns: u64,
}

#[derive(Debug)]
struct Connection {
    outbox: PeerOutbox,
    /// Dropped with the connection: see [`ClientLiveness`].
    open: Arc<OpenConnection>,
    backlog: Backlog,
    access: Option<Access>,
    streams: Streams,
}

#[derive(Debug)]
struct OpenConnection {
    budget: Arc<SendBudget>,
}

impl Connection {
    fn has_stream_read(&self) -> bool {
        self.streams.is_ready(self.outbox.queued_bytes())
    }
}

/// Identifies a large entry's upload: group, session with sequence number, and total size in bytes.
pub(crate) type UploadKey = (GroupId, Option<KindFields>, u32);

/// A large entry that a client has partly sent.
#[derive(Debug)]
struct Upload {
    key: UploadKey,
    bytes: Vec<u8>,
    permit: LargePermit,
    last_part_ns: u64,
}

impl Clients {
    /// `budget_bytes` applies to each direction.
    pub(crate) fn new(budget_bytes: usize) -> Self {
        Self {
            connections: HashMap::new(),
            ready: Vec::new(),
            uploads: HashMap::new(),
            streaming: BTreeSet::new(),
            receiving: ReceiveBudget::new(budget_bytes),
            sending: SendBudget::new(budget_bytes),
            ready_responses: Arc::default(),
            check_due_ns: 0,
            upload_retry_ns: 0,
        }
    }

    /// Accepts a new connection. Returns false if there are too many.
    pub(crate) fn add(&mut self, connection: u64, access: Option<Access>) -> bool {
        if self.connections.len() >= CLIENTS_MAX {
            return false;
        }
        let outbox = PeerOutbox::with_limits(CLIENT_OUTBOX_BYTES_MAX, BULK_BYTES_MAX);
        let open = Arc::new(OpenConnection { budget: self.send_budget() });
        let client = Connection { outbox, open, backlog: Backlog::default(), access, streams: Streams::default() };
        self.connections.insert(connection, client);
        true
    }

    /// Forgets a connection. Returns false if it is not a client.
    pub(crate) fn remove(&mut self, connection: u64, cx: &mut Context) -> bool {
        self.reserve_receive_buffer(connection, None, cx);
        self.uploads.remove(&connection);
        self.streaming.remove(&connection);
        self.connections.remove(&connection).is_some()
    }

    pub(crate) fn outbox(&mut self, connection: u64) -> Option<&mut PeerOutbox> {
        self.connections.get_mut(&connection).map(|client| &mut client.outbox)
    }

    /// Calls `send` for each connection that may have new bytes to send.
    pub(crate) fn flush_outboxes(&mut self, mut send: impl FnMut(u64, &mut PeerOutbox)) {
        for connection in std::mem::take(&mut self.ready) {
            let Some(Connection { outbox, backlog, .. }) = self.connections.get_mut(&connection) else { continue };
            send(connection, outbox);
            if outbox.take_sent_bytes() > 0 {
                backlog.on_sent(outbox.queued_bytes(), &self.sending);
            }
        }
    }

    pub(crate) fn send_budget(&self) -> Arc<SendBudget> {
        Arc::clone(&self.sending)
    }

    /// Returns whether the connection may read on.
    pub(crate) fn reserve_receive_buffer(&mut self, connection: u64, bytes: Option<usize>, cx: &mut Context) -> bool {
        let mut may_read = bytes.is_none();
        self.receiving.request(connection, bytes, |next| {
            if next == connection {
                may_read = true;
            } else {
                cx.notices.push(Notice::Receive(next));
            }
        });
        may_read
    }

    pub(crate) fn on_receive_progress(&mut self, connection: u64) {
        self.receiving.on_progress(connection);
    }

    /// A token that shows whether the connection is still open.
    pub(crate) fn liveness(&self, connection: u64) -> ClientLiveness {
        let client = self.connections.get(&connection);
        let open = Some(client.map_or_else(Weak::new, |client| Arc::downgrade(&client.open)));
        ClientLiveness { open, _charge: None }
    }

    /// If the client lacks the required role, sends an error and returns true.
    pub(crate) fn reject_unauthorized(&mut self, address: RequestAddress, needs: Access, cx: &mut Context) -> bool {
        let has = self.connections.get(&address.connection).and_then(|client| client.access);
        let Some(text) = denial(has, needs) else { return false };
        self.reply(address, &ReplyV1::Failed { text }, cx);
        true
    }

    pub(crate) fn queue_stream_read(&mut self, address: RequestAddress, read: StreamRead, cx: &mut Context) {
        let client = self.connections.get_mut(&address.connection);
        if let Some(client) = client
            && client.streams.queue(address.request, read)
        {
            self.streaming.insert(address.connection);
            cx.due.mark(Part::Reads);
        } else {
            self.reply(address, &ReplyV1::Failed { text: ReadError::Overloaded.to_string() }, cx);
        }
    }

    pub(crate) fn has_streams(&self) -> bool {
        !self.streaming.is_empty()
    }

    pub(crate) fn has_stream_read(&self) -> bool {
        self.streaming.iter().any(|connection| self.connections[connection].has_stream_read())
    }

    /// Takes the next read of each connection that has room: its address, and its start if it is known.
    pub(crate) fn take_stream_reads(&mut self) -> Vec<(RequestAddress, Option<StreamPosition>)> {
        let mut reads = Vec::new();
        self.streaming.retain(|connection| {
            let client = self.connections.get_mut(connection).expect("a closed connection is not listed");
            if client.has_stream_read()
                && let Some((request, position)) = client.streams.start()
            {
                reads.push((RequestAddress { connection: *connection, request }, position));
            }
            client.streams.has_queued()
        });
        reads
    }

    /// Drops uploads that have timed out, and closes stalled clients whose memory others need.
    pub(crate) fn check_stalls(&mut self, cx: &mut Context) {
        if cx.now_ns < self.check_due_ns {
            return;
        }
        self.check_due_ns = cx.now_ns + CHECK_NS;
        self.uploads.retain(|connection, upload| {
            if self.receiving.is_waiting(*connection) {
                upload.last_part_ns = cx.now_ns;
            }
            upload.last_part_ns + UPLOAD_TIMEOUT_NS > cx.now_ns
        });
        let mut stalled = self.receiving.check();
        if !self.sending.is_unused() {
            for (connection, client) in &mut self.connections {
                if client.backlog.check() && !self.sending.has_room() {
                    stalled.push(*connection);
                }
            }
        }
        if !stalled.is_empty() {
            let clients = stalled.len();
            tracing::warn!(clients, "closing stalled clients to free their memory: a higher `buffer_mib` allows more");
            cx.notices.extend(stalled.into_iter().map(Notice::Close));
        }
    }

    pub(crate) fn reply_append(&mut self, address: RequestAddress, outcome: Outcome, cx: &mut Context) {
        self.reply(address, &outcome.into(), cx);
    }

    /// Queues a response that arrived through the shard's mailbox (its queue of messages from other threads).
    pub(crate) fn respond(&mut self, address: RequestAddress, response: Response, cx: &mut Context) {
        match response {
            Response::V1(reply) => self.reply(address, &reply, cx),
            Response::Log(reply) => self.send_reply(address, &reply.encode(), cx),
            Response::Submit(SubmitResponse::Log(outcome)) => self.reply_to_call(address, outcome, cx),
            Response::Submit(response) => {
                if let Some(short) = self.queue_responses(address, response) {
                    self.send_reply(address, &short.encode(), cx);
                }
            }
        }
    }

    /// A callback that responds to a request of one of this shard's connections.
    pub(crate) fn response_callback(&self, address: RequestAddress) -> Callback<Response> {
        self.ready_responses.callback(address)
    }

    /// Likewise, for each submission of a bundle in turn.
    pub(crate) fn bundle_replies(&self, address: RequestAddress) -> impl Iterator<Item = BundleReply> + use<> {
        self.ready_responses.bundle_replies(address)
    }

    #[inline]
    pub(crate) fn has_ready_responses(&self) -> bool {
        self.ready_responses.has_any()
    }

    /// Queues the responses that such callbacks have given.
    #[inline]
    pub(crate) fn send_ready_responses(&mut self, cx: &mut Context) {
        if self.has_ready_responses() {
            for ReadyResponse { address, response } in self.ready_responses.take() {
                self.respond(address, response, cx);
            }
        }
    }

    /// Queues a reply. Closes the connection if its outbox is full.
    pub(crate) fn reply(&mut self, address: RequestAddress, reply: &ReplyV1, cx: &mut Context) {
        self.encode_reply(address, reply, cx);
        if let Some(client) = self.connections.get_mut(&address.connection) {
            client.streams.on_reply(address.request, reply);
        }
    }

    fn encode_reply(&mut self, address: RequestAddress, reply: &ReplyV1, cx: &mut Context) {
        if let ReplyV1::Entries { ends, bytes, .. } = reply
            && let body_bytes = size_of::<ArchivedReplyV1>() + size_of_val(&ends[..]) + bytes.len() + FRAME_ALIGN
            && body_bytes <= FRAME_BODY_BYTES_MAX as usize
        {
            // Entries can be long, so they are encoded in place. The header's size keeps the archive aligned.
            let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + padded_len(body_bytes));
            append_frame_with(&mut frame, CLIENT_REPLY, address.request, |frame| {
                to_bytes_in::<_, Failure>(reply, frame).expect("a reply of plain types always has an archive");
            });
            return self.send_frame(address.connection, frame, cx);
        }
        let mut body = reply.encode();
        if body.len() > FRAME_BODY_BYTES_MAX as usize {
            // Unbounded replies are paged, so this is a bug, but not worth stopping the node for.
            tracing::error!(
                connection = address.connection,
                request = address.request,
                bytes = body.len(),
                "client reply exceeds the wire frame limit"
            );
            let text = format!("the response is longer than the limit of {FRAME_BODY_BYTES_MAX} bytes: request less");
            body = ReplyV1::Failed { text }.encode();
        }
        self.send_reply(address, &body, cx);
    }

    /// Queues an encoded reply, which must fit in a wire frame.
    pub(crate) fn send_reply(&mut self, address: RequestAddress, body: &[u8], cx: &mut Context) {
        self.send_frame(address.connection, encode_frame(CLIENT_REPLY, address.request, body), cx);
    }

    fn send_frame(&mut self, connection: u64, frame: Vec<u8>, cx: &mut Context) {
        let Some(client) = self.connections.get_mut(&connection) else { return };
        client.streams.on_queued(frame.len());
        client.backlog.on_queued(frame.len(), &self.sending);
        match client.outbox.push_control(frame) {
            Ok(()) => self.ready.push(connection),
            Err(full) => {
                tracing::warn!(connection, %full, "closing a client that is not reading its replies");
                cx.notices.push(Notice::Close(connection));
            }
        }
    }

    /// Sends a response to the caller.
    pub(crate) fn send_response<T>(&mut self, to: ReplyTo<T>, response: T, cx: &mut Context)
    where
        ReplyV1: From<T>,
    {
        match to {
            ReplyTo::Client(address) => self.reply(address, &response.into(), cx),
            ReplyTo::Callback(reply) => reply(response),
        }
    }

    /// The rejection of an upload that has no room. Each attempt sends megabytes, so the hints space the retries of all
    /// clients, which would otherwise crowd out the admitted upload.
    pub(crate) fn reject_upload(&mut self, now_ns: u64) -> Rejection {
        let spacing_ns = u64::from(Overload::Large.retry_after_ms()) * 1_000_000;
        let wait_ns = (self.upload_retry_ns.saturating_sub(now_ns) + spacing_ns).min(UPLOAD_RETRY_NS_MAX);
        self.upload_retry_ns = now_ns + wait_ns;
        Rejection::Overloaded { what: Overload::Large, retry_after_ms: (wait_ns / 1_000_000) as u32 }
    }

    pub(crate) fn has_upload(&self, connection: u64) -> bool {
        self.uploads.contains_key(&connection)
    }

    pub(crate) fn cancel_upload(&mut self, connection: u64) {
        self.uploads.remove(&connection);
    }

    /// Starts a large entry's upload. Any earlier upload was cancelled before this one's memory permit was taken.
    pub(crate) fn begin_upload(&mut self, connection: u64, key: UploadKey, permit: LargePermit, now_ns: u64) {
        let (_, _, total_bytes) = key;
        // A growing buffer would leave its smaller copies with the allocator.
        let bytes = Vec::with_capacity(total_bytes as usize);
        let earlier = self.uploads.insert(connection, Upload { key, bytes, permit, last_part_ns: now_ns });
        debug_assert!(earlier.is_none(), "a connection has at most one upload");
    }

    /// Appends a part to the large entry being uploaded. Returns the entry after its last part; responds to the others.
    pub(crate) fn extend_upload(
        &mut self,
        address: RequestAddress,
        key: UploadKey,
        offset: usize,
        bytes: &[u8],
        cx: &mut Context,
    ) -> Option<(Vec<u8>, LargePermit)> {
        let (_, _, total_bytes) = key;
        let upload = self.uploads.get_mut(&address.connection);
        let Some(upload) = upload.filter(|upload| upload.key == key && upload.bytes.len() == offset) else {
            let text = "upload part is out of order or timed out: restart the upload".into();
            self.reply(address, &ReplyV1::Failed { text }, cx);
            return None;
        };
        upload.bytes.extend_from_slice(bytes);
        upload.last_part_ns = cx.now_ns;
        if upload.bytes.len() < total_bytes as usize {
            self.reply(address, &ReplyV1::Done, cx);
            return None;
        }
        let Upload { bytes, permit, .. } =
            self.uploads.remove(&address.connection).expect("the upload was found above");
        debug_assert_eq!(bytes.len(), total_bytes as usize, "the decoder rejects parts that end beyond the total");
        Some((bytes, permit))
    }
}

/// The client connection that a read came from, if any. Closing it cancels a waiting read, on any shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientLiveness {
    open: Option<Weak<OpenConnection>>,
    _charge: Option<Arc<SendCharge>>,
}

impl ClientLiveness {
    /// Whether the client has disconnected.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.strong_count() == 0)
    }

    /// Whether the read came from a connection, and not from a handle or a peer.
    pub(crate) fn is_client(&self) -> bool {
        self.open.is_some()
    }

    /// Whether the connection's shard has memory for another long response.
    pub(crate) fn has_room(&self) -> bool {
        self.connection().is_none_or(|open| open.budget.has_room())
    }

    /// Counts a response that is being read from the disk, for as long as its request exists.
    pub(crate) fn set_charge(&mut self, bytes: usize) {
        self._charge = self.connection().and_then(|open| open.budget.charge(bytes)).map(Arc::new);
    }

    fn connection(&self) -> Option<Arc<OpenConnection>> {
        self.open.as_ref()?.upgrade()
    }
}

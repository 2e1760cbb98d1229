//! Responses to clients' log calls.

use synod_transport::frame::encode_frame;
use synod_transport::outbox::Chunk;

use super::Clients;
use super::sending::UNCOUNTED_BYTES;
use crate::api::limits::CLIENT_OUTBOX_BYTES_MAX;
use crate::api::outcome::Overload;
use crate::codec::wire::CLIENT_REPLY;
use crate::codec::wire::log_calls::LogOutcome;
use crate::protocol::submissions::SubmitResponse;
use crate::shard::context::Context;
use crate::shard::context::request_address::RequestAddress;

impl Clients {
    /// A client cannot know the size of a query's response, and reserves no room for it. So that response stays out of
    /// the queue whose overflow closes the connection, and without room the client repeats the query.
    pub(crate) fn reply_to_call(&mut self, address: RequestAddress, outcome: LogOutcome, cx: &mut Context) {
        let is_query = matches!(outcome, LogOutcome::Queried(_));
        let body = SubmitResponse::Log(outcome).encode();
        if !is_query {
            return self.send_reply(address, &body, cx);
        }
        let Some(client) = self.connections.get_mut(&address.connection) else { return };
        let has_room = client.outbox.queued_bytes() < CLIENT_OUTBOX_BYTES_MAX
            && (body.len() <= UNCOUNTED_BYTES || self.sending.has_room());
        if !has_room {
            return self.reply_to_call(address, Overload::Memory.rejection().into(), cx);
        }
        let frame = encode_frame(CLIENT_REPLY, address.request, &body);
        client.backlog.on_queued(frame.len(), &self.sending);
        client.outbox.push_bulk([Chunk::Owned(frame)]).expect("the bulk queue is larger than an outbox and a response");
        self.ready.push(address.connection);
    }
}

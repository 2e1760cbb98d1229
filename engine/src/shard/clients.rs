//! A shard's client connections: decodes and routes requests, and queues responses.
//!
//! Invariants:
//! - There are at most `CLIENTS_MAX` connections, each with at most one upload of a large entry.
//! - An upload never exceeds its declared size, and nothing is proposed before the upload is complete.

mod submissions;
mod translation;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use synod_transport::frame::{FRAME_BODY_BYTES_MAX, encode_frame};
use synod_transport::tls::Access;

use super::group::Reply;
use super::links::Outgoing;
use super::reads::Asker;
use super::{Notice, Shard};
use crate::api::batch::Entries;
use crate::api::limits::{
    CLIENT_OUTBOX_BYTES_MAX, CLIENTS_MAX, ENTRY_BYTES_MAX, GROUPS_TOLD_MAX, LARGE_ENTRY_BYTES_MAX,
};
use crate::api::outcome::{GroupId, Outcome, ProposeError, Rejection};
use crate::client::message::{ClientRequest, Response};
use crate::client::protocol::{ReplyV1, Request, SHARDS, rejected};
use crate::client::roles::denial;
use crate::client::submissions::{SubmitRequest, SubmitResponse, Terms};
use crate::client::texts::MALFORMED;
use crate::codec::wire::{CLIENT_REPLY, CLIENT_REQUEST};
use crate::shard::request::ShardRequest;
use crate::state::large::LargePermit;
pub(crate) use translation::Caller;
use translation::needs_callback;

/// The largest body of a client's wire frame: a full batch plus the request's other fields.
pub(crate) const CLIENT_BODY_BYTES_MAX: u32 = ENTRY_BYTES_MAX as u32 + 4096;

/// An upload is dropped if no part has arrived for this long.
const UPLOAD_NS: u64 = 10_000_000_000;

#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// Each connection's outbox, liveness token (see [`Asker`]) and access rights.
    connections: HashMap<u64, (Outgoing, Arc<()>, Option<Access>)>,
    /// Connections with newly queued output.
    pub(crate) ready: Vec<u64>,
    /// Incomplete uploads, by connection.
    uploads: HashMap<u64, Upload>,
}

/// Identifies an upload: group, session and total size in bytes.
type Uploaded = (GroupId, Option<(u64, u64)>, u32);

/// A large entry that a client has partly sent.
#[derive(Debug)]
struct Upload {
    entry: Uploaded,
    bytes: Vec<u8>,
    permit: LargePermit,
    heard_ns: u64,
}

impl Clients {
    /// Accepts a new connection. Returns false if there are too many.
    pub(crate) fn add(&mut self, connection: u64, access: Option<Access>) -> bool {
        if self.connections.len() >= CLIENTS_MAX {
            return false;
        }
        self.connections.insert(
            connection,
            (Outgoing::with_limits(CLIENT_OUTBOX_BYTES_MAX, submissions::LANE_BYTES_MAX), Arc::default(), access),
        );
        true
    }

    pub(crate) fn remove(&mut self, connection: u64) -> bool {
        self.uploads.remove(&connection);
        self.connections.remove(&connection).is_some()
    }

    pub(crate) fn outbox(&mut self, connection: u64) -> Option<&mut Outgoing> {
        self.connections.get_mut(&connection).map(|(outbox, ..)| outbox)
    }

    /// A token that shows whether the connection is still open.
    pub(crate) fn asker(&self, connection: u64) -> Asker {
        Asker(Some(self.connections.get(&connection).map_or_else(Weak::new, |(_, open, _)| Arc::downgrade(open))))
    }
}

impl Shard {
    /// Handles a complete wire frame from a client.
    pub(crate) fn on_client_frame(&mut self, connection: u64, kind: u8, request: u64, body: &[u8]) {
        let body = if kind == CLIENT_REQUEST { body } else { &[] };
        match ClientRequest::decode(body) {
            None => {
                self.reply(connection, request, &ReplyV1::Failed { text: MALFORMED.into() });
                self.notices.push(Notice::Close(connection));
            }
            Some(decoded) if self.denies(connection, request, decoded.needs()) => {}
            Some(ClientRequest::V1(Request::AppendPart { group, session, total, offset, bytes })) => {
                self.on_append_part(connection, request, (group, session, total), offset as usize, &bytes);
            }
            Some(ClientRequest::Submit(SubmitRequest::Terms { .. })) => {
                // Retries get half of a request id's lifetime: clocks drift, and an attempt takes time to reach the
                // leader.
                let repeat_ns = self.made.maker.config.request_id_seconds.saturating_mul(500_000_000);
                let terms = SubmitResponse::Terms(Terms { clock_ns: self.now_ns, repeat_ns });
                self.send_reply(connection, request, &terms.encode());
            }
            Some(decoded) => {
                let target = self.target_of(&decoded);
                if self.placement.shard_for(target) != self.shard.0 || needs_callback(&decoded) {
                    return self.notices.push(Notice::Forward(connection, request, decoded));
                }
                match self.request_of(decoded, Caller { connection, request, back: None }) {
                    Ok(decoded) => self.on_request(target.number(), decoded),
                    Err(rejection) => self.reply(connection, request, &rejected(rejection)),
                }
            }
        }
    }

    /// If the client lacks the required role, sends an error and returns true.
    fn denies(&mut self, connection: u64, request: u64, needs: Access) -> bool {
        let has = self.clients.connections.get(&connection).and_then(|(.., access)| *access);
        let Some(text) = denial(has, needs) else { return false };
        self.reply(connection, request, &ReplyV1::Failed { text });
        true
    }

    /// Handles one part of a large entry. Proposes the entry after its last part.
    fn on_append_part(&mut self, connection: u64, request: u64, entry: Uploaded, offset: usize, bytes: &[u8]) {
        let (group, session, total) = entry;
        let now_ns = self.now_ns;
        if offset == 0 {
            self.clients.uploads.remove(&connection);
            match self.admit_upload(group, total as usize) {
                Ok(permit) => {
                    let upload = Upload { entry, bytes: Vec::new(), permit, heard_ns: now_ns };
                    self.clients.uploads.insert(connection, upload);
                }
                Err(rejection) => {
                    return self.reply_append(connection, request, Err(ProposeError::Rejected(rejection)));
                }
            }
        }
        let upload = self.clients.uploads.get_mut(&connection);
        let Some(upload) = upload.filter(|upload| upload.entry == entry && upload.bytes.len() == offset) else {
            let text = "upload part is out of order or timed out: restart the upload".into();
            return self.reply(connection, request, &ReplyV1::Failed { text });
        };
        upload.bytes.extend_from_slice(bytes);
        upload.heard_ns = now_ns;
        if upload.bytes.len() < total as usize {
            return self.reply(connection, request, &ReplyV1::Done);
        }
        let Upload { bytes, permit, .. } =
            self.clients.uploads.remove(&connection).expect("the upload was found above");
        debug_assert_eq!(bytes.len(), total as usize, "the decoder rejects parts that end beyond the total");
        let entries = Entries { ends: smallvec::smallvec![total], bytes };
        if self.placement.shard(group) == self.shard.0 {
            let (permit, reply, submitted_ns) = (Some(permit), Reply::Client(connection, request), now_ns);
            let entry = ShardRequest::Propose { entries, session, handle: None, submitted_ns, permit, reply };
            self.on_request(group, entry);
        } else {
            // The entry takes a new permit when it is forwarded.
            drop(permit);
            let append = ClientRequest::V1(Request::Append { group, session, entries });
            self.notices.push(Notice::Forward(connection, request, append));
        }
    }

    /// Runs admission on the first part, so that the client does not upload a whole entry only to have it rejected.
    fn admit_upload(&mut self, group: GroupId, bytes: usize) -> Result<LargePermit, Rejection> {
        if bytes > LARGE_ENTRY_BYTES_MAX {
            return Err(Rejection::TooLarge);
        }
        if self.placement.shard(group) == self.shard.0 {
            let at = self.groups.find(group).ok_or_else(|| self.not_here(group))?;
            self.admit(at, 0, self.now_ns)?;
        }
        self.large.budget.take(bytes)
    }

    /// Drops uploads that have timed out.
    pub(super) fn expire_uploads(&mut self) {
        let now_ns = self.now_ns;
        self.clients.uploads.retain(|_, upload| upload.heard_ns + UPLOAD_NS > now_ns);
    }

    /// Describes one group or catalog. If `group` is [`SHARDS`] or higher, describes instead one page of this shard's
    /// groups with ids above `behind`.
    pub(crate) fn infos(&self, group: GroupId, behind: GroupId) -> ReplyV1 {
        let places = if group >= SHARDS {
            self.groups.page_after(behind)
        } else {
            self.groups.find_group_or_catalog(group).into_iter().collect()
        };
        let groups = places.into_iter().map(|at| self.group_info(at)).collect();
        ReplyV1::Info { node: self.node, process: std::process::id(), shards: self.shard.1 as u32, groups }
    }

    pub(crate) fn reply_append(&mut self, connection: u64, request: u64, outcome: Outcome) {
        self.reply(connection, request, &outcome.into());
    }

    /// Queues a response that arrived through the mailbox.
    pub(crate) fn respond(&mut self, connection: u64, request: u64, response: Response) {
        match response {
            Response::V1(reply) => self.reply(connection, request, &reply),
            Response::Log(reply) => self.send_reply(connection, request, &reply.encode()),
            Response::Submit(response) => {
                if let Some(short) = self.clients.queue_answers(connection, request, response, self.now_ns / 1000) {
                    self.send_reply(connection, request, &short.encode());
                }
            }
        }
    }

    /// Queues a reply. Closes the connection if its outbox is full.
    pub(crate) fn reply(&mut self, connection: u64, request: u64, reply: &ReplyV1) {
        let mut body = reply.encode();
        if body.len() > FRAME_BODY_BYTES_MAX as usize {
            // Unbounded replies are paged, so this is a bug, but not worth stopping the node for.
            tracing::error!(connection, request, bytes = body.len(), "client reply exceeds the wire frame limit");
            let text = format!("the response is longer than the limit of {FRAME_BODY_BYTES_MAX} bytes: request less");
            body = ReplyV1::Failed { text }.encode();
        }
        self.send_reply(connection, request, &body);
    }

    /// Queues an encoded reply, which must fit in a wire frame.
    fn send_reply(&mut self, connection: u64, request: u64, body: &[u8]) {
        let now_us = self.now_ns / 1000;
        let Some(outbox) = self.clients.outbox(connection) else { return };
        match outbox.push_control(encode_frame(CLIENT_REPLY, request, body), now_us) {
            Ok(()) => self.clients.ready.push(connection),
            Err(full) => {
                tracing::warn!(connection, %full, "closing a client that is not reading its replies");
                self.notices.push(Notice::Close(connection));
            }
        }
    }
}

#[cfg(test)]
mod tests;

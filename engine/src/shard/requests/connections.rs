//! Decodes and routes the requests of TCP clients, and collects the parts of large uploads.

use super::translation::{ClientCaller, needs_callback};
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::limits::LARGE_ENTRY_BYTES_MAX;
use crate::api::outcome::{GroupId, Overload, Rejection};
use crate::codec::wire::CLIENT_REQUEST;
use crate::protocol::bundles::Bundle;
use crate::protocol::message::ClientRequest;
use crate::protocol::streams::StreamRead;
use crate::protocol::submissions::{SubmitRequest, SubmitResponse, Terms};
use crate::protocol::texts::MALFORMED;
use crate::protocol::v1::{ReplyV1, Request, SHARDS, rejected};
use crate::shard::Shard;
use crate::shard::clients::UploadKey;
use crate::shard::clients::streams::StreamPosition;
use crate::shard::context::Notice;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::shard::writes::forwarding::submission::{Submission, SubmitReply};
use crate::state::kind::KindFields;
use crate::state::large::{LargeBudget, LargePermit};

impl Shard {
    /// Handles a complete wire frame from a client.
    pub(crate) fn on_client_frame(&mut self, connection: u64, kind: u8, request: u64, body: &[u8]) {
        let body = if kind == CLIENT_REQUEST { body } else { &[] };
        self.on_client_request(RequestAddress { connection, request }, ClientRequest::decode(body), None);
    }

    /// `upload` is the permit of a request that has arrived in fragments.
    fn on_client_request(
        &mut self,
        address: RequestAddress,
        decoded: Option<ClientRequest>,
        upload: Option<LargePermit>,
    ) {
        match decoded {
            None => {
                self.clients.reply(address, &ReplyV1::Failed { text: MALFORMED.into() }, &mut self.cx);
                self.cx.notices.push(Notice::Close(address.connection));
            }
            Some(decoded)
                if let Some(needs) = decoded.needs()
                    && self.clients.reject_unauthorized(address, needs, &mut self.cx) => {}
            Some(ClientRequest::V1(Request::AppendPart { group, session, total, offset, bytes })) => {
                self.on_append_part(address, (group, KindFields::from_client(session), total), offset as usize, &bytes);
            }
            Some(ClientRequest::Submit(SubmitRequest::Fragment { total, offset, bytes })) => {
                self.on_fragment(address, total, offset, &bytes);
            }
            Some(ClientRequest::Submit(SubmitRequest::Bundle(bundle))) => self.on_bundle(address, &bundle),
            Some(ClientRequest::Submit(SubmitRequest::Terms { .. })) => {
                let repeat_ns = self.cx.config.request_retry_ns();
                let terms = SubmitResponse::Terms(Terms { clock_ns: self.cx.now_ns, repeat_ns });
                self.clients.send_reply(address, &terms.encode(), &mut self.cx);
            }
            Some(decoded) => self.route_request(address, decoded, upload),
        }
    }

    /// Serves the next read of each connection's streams.
    pub(crate) fn serve_streams(&mut self) {
        for (address, position) in self.clients.take_stream_reads() {
            match position {
                Some(StreamPosition { group, next_index: from_index, binding }) => {
                    let read = ClientRequest::BoundRead { group, from_index, binding };
                    self.route_request(address, read, None);
                }
                None => self.clients.reply(address, &ReplyV1::Unknown, &mut self.cx),
            }
        }
    }

    fn route_request(&mut self, address: RequestAddress, decoded: ClientRequest, upload: Option<LargePermit>) {
        if let ClientRequest::V1(plain) = &decoded
            && let Some(read) = StreamRead::of(plain)
        {
            return self.clients.queue_stream_read(address, read, &mut self.cx);
        }
        let target = self.target_of(&decoded);
        let stays_here = match &decoded {
            // Any other log call may wait for a lookup, and then follow its group to another shard.
            ClientRequest::Submit(SubmitRequest::Log { group, call, .. }) => self.led_group(*group, call.uid).is_some(),
            ClientRequest::Submit(SubmitRequest::Submit { .. }) => true,
            decoded => !needs_callback(decoded),
        };
        if self.cx.shard_table.shard_for(target) != self.cx.shard || !stays_here {
            return self.cx.notices.push(Notice::Forward(address, decoded, upload));
        }
        drop(upload);
        let is_submission = matches!(decoded, ClientRequest::Submit(SubmitRequest::Submit { .. }));
        let callback = if is_submission { Some(self.clients.response_callback(address)) } else { None };
        match self.translate_request(decoded, ClientCaller { address, callback }) {
            Ok(decoded) => self.on_request(target.number(), decoded),
            Err(rejection) => self.clients.reply(address, &rejected(rejection), &mut self.cx),
        }
    }

    fn on_bundle(&mut self, address: RequestAddress, bundle: &Bundle) {
        if self.cx.shard_table.shard(bundle.group) != self.cx.shard {
            for position in 0..bundle.ids.len() {
                let submission = ClientRequest::Submit(bundle.submission(position));
                self.route_request(address.in_bundle(position), submission, None);
            }
            return;
        }
        let binding = bundle.uid.map(Binding::to).unwrap_or_default();
        let replies = self.clients.bundle_replies(address);
        for ((position, id), reply) in bundle.ids.iter().enumerate().zip(replies) {
            let entries = bundle.entries.slice(position..position + 1);
            let submission = Submission::new(entries, bundle.deadline_ns, SubmitReply::Bundled(reply));
            let submission = submission.with_id(Some(*id)).with_binding(binding.clone());
            self.on_request(bundle.group, ShardRequest::Submit(submission));
        }
    }

    /// Handles one fragment of a long request, and the request after its last fragment.
    fn on_fragment(&mut self, address: RequestAddress, total: u32, offset: usize, bytes: &[u8]) {
        let Self { cx, clients, writes, .. } = self;
        let key = (0, None, total);
        if offset == 0 {
            clients.cancel_upload(address.connection);
            // On the budget for proposals, uploads would keep out the submission that they all wait for.
            let take = if SubmitRequest::is_submit(bytes) { LargeBudget::take_submitted } else { LargeBudget::take };
            let permit = take(writes.large_budget(), total as usize);
            if let Ok(permit) = permit {
                clients.begin_upload(address.connection, key, permit, cx.now_ns);
            }
        }
        if !clients.has_upload(address.connection) {
            // The client acts only on the response to the last fragment.
            let is_last = offset + bytes.len() == total as usize;
            let rejection = if is_last { clients.reject_upload(cx.now_ns) } else { Overload::Large.rejection() };
            return clients.reply(address, &rejected(rejection), cx);
        }
        if let Some((body, permit)) = clients.extend_upload(address, key, offset, bytes, cx) {
            let decoded = ClientRequest::decode(&body);
            drop(body);
            self.on_client_request(address, decoded, Some(permit));
        }
    }

    /// Handles one part of a large entry. Proposes the entry after its last part.
    fn on_append_part(&mut self, address: RequestAddress, key: UploadKey, offset: usize, bytes: &[u8]) {
        let (group, kind_fields, total) = key;
        let now_ns = self.cx.now_ns;
        if offset == 0 {
            self.clients.cancel_upload(address.connection);
            match self.admit_upload(group, total as usize) {
                Ok(permit) => self.clients.begin_upload(address.connection, key, permit, now_ns),
                Err(rejection) => {
                    return self.clients.reply_append(address, Err(rejection.into()), &mut self.cx);
                }
            }
        }
        let Some((bytes, permit)) = self.clients.extend_upload(address, key, offset, bytes, &mut self.cx) else {
            return;
        };
        let entries = Entries { ends: [total].into(), bytes };
        if self.cx.shard_table.shard(group) == self.cx.shard {
            let permit = Some(permit);
            let reply = ProposalReply::Client(address);
            let submitted_ns = now_ns;
            let propose = WriteRequest::Propose { entries, kind_fields, handle: None, submitted_ns, permit, reply };
            self.on_write(group, propose);
        } else {
            let session = kind_fields.map(|fields| (fields.client, fields.sequence));
            let append = ClientRequest::V1(Request::Append { group, session, entries });
            self.cx.notices.push(Notice::Forward(address, append, Some(permit)));
        }
    }

    /// Runs admission on the first part, so that the client does not upload a whole entry only to have it rejected.
    fn admit_upload(&mut self, group: GroupId, bytes: usize) -> Result<LargePermit, Rejection> {
        if bytes > LARGE_ENTRY_BYTES_MAX {
            return Err(Rejection::TooLarge);
        }
        if self.cx.shard_table.shard(group) == self.cx.shard {
            let idx = self
                .groups
                .find(group)
                .ok_or_else(|| self.catalog.absent_rejection(group, &self.cx, &self.groups, &self.peers))?;
            self.writes.admit(&self.groups[idx], 0, self.cx.now_ns, &self.cx, &self.peers, &self.storage)?;
        }
        self.writes.large_budget().take(bytes).map_err(|_| self.clients.reject_upload(self.cx.now_ns))
    }

    /// Describes one group or catalog. If `group` is [`SHARDS`] or higher, describes instead one page of this shard's
    /// groups with ids above `after`.
    pub(super) fn group_infos(&self, group: GroupId, after: GroupId) -> ReplyV1 {
        let indexes = if group >= SHARDS {
            self.groups.page_after(after)
        } else {
            self.groups.find_group_or_catalog(group).into_iter().collect()
        };
        let groups = indexes.into_iter().map(|idx| self.group_info(idx)).collect();
        ReplyV1::Info { node: self.cx.node, process: std::process::id(), shards: self.cx.shards as u32, groups }
    }
}

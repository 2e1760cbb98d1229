//! Translates client requests into [`ShardRequest`]s.

use crate::api::binding::Binding;
use crate::api::groups::GroupChange;
use crate::api::limits::READ_BYTES_MAX;
use crate::api::outcome::Rejection;
use crate::api::placement::Layout;
use crate::api::placement::room::RoomMap;
use crate::api::reads::{ReadError, ReadPoint};
use crate::api::shard_map::Target;
use crate::protocol::log_requests::{LogReply, LogRequest, WITH_ROOM};
use crate::protocol::message::{ClientRequest, Response};
use crate::protocol::submissions::{SubmitRequest, SubmitResponse};
use crate::protocol::v1::{ReplyV1, Request, placement_reply};
use crate::shard::Shard;
use crate::shard::clients::Clients;
use crate::shard::clients::replies::{Callback, ReplyTo};
use crate::shard::clients::submissions::{merged_response, submit_response};
use crate::shard::context::Context;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::reads::read_index::IndexReadReply;
use crate::shard::request::ShardRequest;
use crate::shard::writes::Writes;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::shard::writes::forwarding::relay::{CallRequest, Caller};
use crate::shard::writes::forwarding::submission::{Submission, SubmitReply};
use crate::shard::writes::sessions::SessionRequest;
use crate::state::kind::KindFields;
use crate::state::sessions::ids::SessionId;

/// The return address of a client request.
pub(crate) struct ClientCaller {
    pub(crate) address: RequestAddress,
    /// For a request whose handler cannot reach the connection: passes the response to the shard that owns it.
    pub(crate) callback: Option<Callback<Response>>,
}

impl ClientCaller {
    pub(crate) fn reply<T: 'static>(self) -> ReplyTo<T>
    where
        ReplyV1: From<T>,
    {
        if self.callback.is_some() { self.callback().into() } else { ReplyTo::Client(self.address) }
    }

    pub(crate) fn proposal_reply(self) -> ProposalReply {
        if self.callback.is_some() {
            ProposalReply::Callback(self.callback())
        } else {
            ProposalReply::Client(self.address)
        }
    }

    fn read_index_reply(self) -> IndexReadReply {
        if self.callback.is_none() {
            return IndexReadReply::Client(self.address);
        }
        IndexReadReply::Callback(self.callback::<Result<ReadPoint, ReadError>>())
    }

    fn callback<T: 'static>(self) -> Callback<T>
    where
        ReplyV1: From<T>,
    {
        self.callback_with(|outcome: T| Response::V1(outcome.into()))
    }

    fn callback_with<T: 'static>(self, response: fn(T) -> Response) -> Callback<T> {
        let send = self.callback.expect("the request has a callback");
        Box::new(move |outcome| send(response(outcome)))
    }
}

/// Whether the response is delivered by a callback, which may run on another thread.
pub(super) fn needs_callback(request: &ClientRequest) -> bool {
    matches!(request, ClientRequest::Log(_) | ClientRequest::Submit(_) | ClientRequest::V1(Request::Introduce { .. }))
}

impl Shard {
    /// The group, catalog or shard that handles a client request.
    pub(crate) fn target_of(&self, request: &ClientRequest) -> Target {
        let named = |number| Target::named(number, self.cx.shards);
        match request {
            ClientRequest::V1(request) => match request {
                Request::PlaceGroup { .. } => Target::Catalog(request.group()),
                Request::Groups { .. } | Request::Info { .. } => named(request.group()),
                _ => Target::Group(request.group()),
            },
            ClientRequest::Log(request) => match request {
                LogRequest::Place { .. } | LogRequest::Layout { .. } | LogRequest::DropGroup { .. } => {
                    Target::Catalog(request.group())
                }
                _ => named(request.group()),
            },
            ClientRequest::Submit(request) => Target::Group(request.group()),
            ClientRequest::BoundRead { group, .. } => Target::Group(*group),
        }
    }

    /// Translates a client request.
    ///
    /// # Errors
    /// If the budget for large entries is exhausted.
    ///
    /// # Panics
    /// On `AppendPart`, `Fragment`, `Bundle` and `Terms`, which the connection's own shard handles.
    pub(crate) fn translate_request(
        &self,
        request: ClientRequest,
        caller: ClientCaller,
    ) -> Result<ShardRequest, Rejection> {
        match request {
            ClientRequest::V1(request) => translate_v1(request, caller, &self.cx, &self.clients, &self.writes),
            ClientRequest::BoundRead { from_index, binding, .. } => Ok(ShardRequest::Read {
                binding,
                from_index,
                bytes_max: READ_BYTES_MAX,
                wait_ns: 0,
                waited_ns: 0,
                whole: false,
                client: self.clients.liveness(caller.address.connection),
                reply: caller.reply(),
            }),
            ClientRequest::Log(request) => Ok(translate_log(request, caller, &self.cx)),
            ClientRequest::Submit(SubmitRequest::Submit { uid, id, since, deadline_ns, entries, .. }) => {
                let permit = self.writes.large_budget().admit_submitted(&entries)?;
                let response = if id.is_clients_own() { merged_response } else { submit_response };
                let reply = SubmitReply::Batch(caller.callback_with(response));
                Ok(ShardRequest::Submit(
                    Submission::new(entries, deadline_ns, reply)
                        .with_id(Some(id))
                        .with_since(since)
                        .with_permit(permit)
                        .with_binding(uid.map(Binding::to).unwrap_or_default()),
                ))
            }
            ClientRequest::Submit(SubmitRequest::Uid { .. }) => {
                Ok(ShardRequest::Uid { reply: caller.callback_with(|uid| Response::Submit(SubmitResponse::Uid(uid))) })
            }
            ClientRequest::Submit(SubmitRequest::Log { call, entries, .. }) => {
                let permit = self.writes.large_budget().admit(&entries)?;
                let received_ns = self.cx.now_ns;
                let caller = match caller.callback {
                    None => Caller::Client(caller.address),
                    Some(_) => {
                        Caller::Callback(caller.callback_with(|outcome| Response::Submit(SubmitResponse::Log(outcome))))
                    }
                };
                Ok(ShardRequest::LogCall(CallRequest { call, entries, permit, received_ns, caller }.into()))
            }
            ClientRequest::Submit(
                SubmitRequest::Terms { .. } | SubmitRequest::Fragment { .. } | SubmitRequest::Bundle(_),
            ) => {
                unreachable!("handled on the connection's shard")
            }
        }
    }
}

fn translate_v1(
    request: Request,
    caller: ClientCaller,
    cx: &Context,
    clients: &Clients,
    writes: &Writes,
) -> Result<ShardRequest, Rejection> {
    let submitted_ns = cx.now_ns;
    Ok(match request {
        Request::Append { session, entries, .. } => {
            let permit = writes.large_budget().admit(&entries)?;
            let reply = caller.proposal_reply();
            let kind_fields = KindFields::from_client(session);
            ShardRequest::Write(WriteRequest::Propose {
                entries,
                kind_fields,
                handle: None,
                submitted_ns,
                permit,
                reply,
            })
        }
        Request::AppendPart { .. } => unreachable!("handled on the connection's shard"),
        Request::OpenSession { .. } => ShardRequest::Write(WriteRequest::Session {
            request: SessionRequest::Open,
            submitted_ns,
            reply: caller.proposal_reply(),
        }),
        Request::CloseSession { session, .. } => ShardRequest::Write(WriteRequest::Session {
            request: SessionRequest::Close(SessionId(session)),
            submitted_ns,
            reply: caller.proposal_reply(),
        }),
        Request::Read { from_index, bytes_max, wait_ms, .. } => ShardRequest::Read {
            binding: Binding::default(),
            from_index,
            bytes_max: bytes_max as usize,
            wait_ns: nanoseconds(wait_ms),
            waited_ns: 0,
            whole: false,
            client: clients.liveness(caller.address.connection),
            reply: caller.reply(),
        },
        Request::ReadPart { index, part, .. } => ShardRequest::ReadPart {
            index,
            part,
            client: clients.liveness(caller.address.connection),
            reply: caller.reply(),
        },
        Request::ReadPoint { consistency, wait_ms, .. } => ShardRequest::ReadPoint {
            consistency,
            wait_ns: nanoseconds(wait_ms),
            client: clients.liveness(caller.address.connection),
            reply: caller.read_index_reply(),
        },
        Request::Transfer { to, timeout_ms, .. } => {
            ShardRequest::Transfer { to, timeout_ns: nanoseconds(timeout_ms), reply: caller.reply() }
        }
        Request::Trim { before, wait_ms, .. } => {
            ShardRequest::Trim { before, wait_ns: nanoseconds(wait_ms), reply: caller.reply() }
        }
        Request::PlaceGroup { group, shard, wait_ms } => {
            let change = GroupChange::Migrate(group, shard as usize);
            ShardRequest::ChangeGroups { change, wait_ns: nanoseconds(wait_ms), reply: caller.reply() }
        }
        Request::Groups { behind, .. } => ShardRequest::Groups { after: Some(behind), reply: caller.reply() },
        Request::Introduce { member, witness, .. } => {
            ShardRequest::Introduce { member, witness, reply: caller.callback() }
        }
        Request::Introductions { .. } => ShardRequest::Introductions { reply: caller.reply() },
        Request::Info { behind, .. } => ShardRequest::Info { after: behind, reply: caller.reply() },
        Request::Membership { .. } => ShardRequest::Membership { reply: caller.reply() },
        Request::ChangeMembership { version, change, wait_ms, .. } => {
            ShardRequest::ChangeMembership { version, change, wait_ns: nanoseconds(wait_ms), reply: caller.reply() }
        }
    })
}

fn translate_log(request: LogRequest, caller: ClientCaller, cx: &Context) -> ShardRequest {
    match request {
        LogRequest::Keep { keep, .. } => ShardRequest::Write(WriteRequest::Session {
            request: SessionRequest::Keep(keep),
            submitted_ns: cx.now_ns,
            reply: caller.proposal_reply(),
        }),
        LogRequest::Place { order, wait_ms } => {
            let reply = caller.callback_with(|outcome| Response::V1(placement_reply(outcome)));
            ShardRequest::Place { order, wait_ns: nanoseconds(wait_ms), reply }
        }
        LogRequest::DropGroup { group, uid, wait_ms } => {
            let change = GroupChange::Drop(group, Some(uid));
            ShardRequest::ChangeGroups { change, wait_ns: nanoseconds(wait_ms), reply: caller.reply() }
        }
        LogRequest::Layout { from, count, .. } => {
            let whole = |layout| Response::Log(LogReply::Layout { layout });
            let without_room =
                |layout| Response::Log(LogReply::Layout { layout: Layout { room: RoomMap::default(), ..layout } });
            let reply = caller.callback_with(if count == WITH_ROOM { whole } else { without_room });
            ShardRequest::Layout { from, count: count as usize, reply }
        }
        _ => {
            let reply = caller.callback_with(|reply: Result<LogReply, ReadError>| {
                Response::Log(reply.unwrap_or_else(|error| LogReply::Failed { text: error.to_string() }))
            });
            ShardRequest::Log { request, reply }
        }
    }
}

fn nanoseconds(milliseconds: u32) -> u64 {
    u64::from(milliseconds) * 1_000_000
}

//! Routes requests through mailboxes to the right shard or helper thread.

use rustix::time::{ClockId, clock_gettime};

use super::Driver;
use crate::api::binding::Binding;
use crate::api::error::Error;
use crate::api::outcome::GroupId;
use crate::api::reads::ReadError;
use crate::api::shard_map::Target;
use crate::data_dir::pins::CursorUpdate;
use crate::node::mailbox::Mail;
use crate::node::registration::{RegistrarMessage, StatusQuery};
use crate::protocol::log_requests::{LogReply, LogRequest, ShardStatistics};
use crate::protocol::message::{ClientRequest, Response};
use crate::protocol::v1::rejected;
use crate::shard::Shard;
use crate::shard::clients::replies::Callback;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::request::ShardRequest;
use crate::shard::requests::translation::ClientCaller;

type LogCallback = Callback<Result<LogReply, ReadError>>;

impl Driver {
    /// Posts a client's request to its target shard. The response comes back through this shard's mailbox.
    pub(super) fn forward(&self, address: RequestAddress, request: ClientRequest) {
        let shard = self.shard.borrow();
        let target = shard.target_of(&request);
        let own = self.senders[shard.number()].clone();
        let to = &self.senders[shard.shard_for(target)];
        let budget = if request.is_read() { Some(shard.send_budget()) } else { None };
        let respond = move |response: Response| {
            let charge = budget.and_then(|budget| budget.charge(response.entry_bytes()));
            let mut reply = Mail::Reply { address, response };
            if let Some(charge) = charge {
                reply = Mail::Charged { reply: reply.into(), _charge: charge };
            }
            if own.send(reply).is_err() && !own.is_closed() {
                tracing::warn!(
                    connection = address.connection,
                    request = address.request,
                    "a shard's mailbox is full: dropping the response to a client"
                );
            }
        };
        let caller = ClientCaller { address, callback: Some(Box::new(respond)) };
        let sent =
            shard.translate_request(request, caller).and_then(|request| to.deliver(Mail::Request(target, request)));
        drop(shard);
        // A rejected request is dropped with its callback, so respond to the client here.
        if let Err(rejection) = sent {
            self.event(|shard| shard.on_response(address, Response::V1(rejected(rejection))));
        }
    }

    /// Dispatches a request from the mailbox. Helper threads serve requests that need the node's files or all its
    /// shards.
    pub(super) fn on_request(&self, target: Target, request: ShardRequest) {
        match request {
            ShardRequest::Introduce { member, witness, reply } => {
                self.registrar.send(RegistrarMessage::Register { member, witness, reply });
            }
            ShardRequest::Log { request: LogRequest::Peers, reply } => self.query_node(StatusQuery::Peers, reply),
            ShardRequest::Log { request: LogRequest::Health, reply } => {
                let lone_write = self.disk().lone_write();
                self.query_node(StatusQuery::Health { lone_write }, reply);
            }
            ShardRequest::Log { request: LogRequest::Statistics { .. }, reply } => {
                reply(Ok(LogReply::Statistics(self.statistics())));
            }
            ShardRequest::Log { request: LogRequest::PlaceReader { group, index, name }, reply } => {
                self.store_reader(group, None, name, Some(index), reply);
            }
            ShardRequest::Log { request: LogRequest::PlaceReaderByUid { group, uid, index, name }, reply } => {
                self.store_reader(group, Some(uid), name, Some(index), reply);
            }
            ShardRequest::Log { request: LogRequest::DropReader { group, name }, reply } => {
                self.store_reader(group, None, name, None, reply);
            }
            request => self.event(|shard| self.route_request(shard, target, request)),
        }
    }

    #[inline(always)]
    pub(super) fn route_request(&self, shard: &mut Shard, target: Target, request: ShardRequest) {
        match shard.shard_for(target) {
            to if to == shard.number() => shard.on_request(target.number(), request),
            // The group has migrated since the request was posted.
            to => {
                let _ = self.senders[to].send(Mail::Request(target, request));
            }
        }
    }

    fn statistics(&self) -> ShardStatistics {
        let shard = self.shard.borrow();
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        ShardStatistics {
            in_memory: synod_wal::disk::is_in_memory(shard.config().wal_disk(shard.number())).ok(),
            process_cpu_ns: Some(cpu.tv_sec as u64 * 1_000_000_000 + cpu.tv_nsec as u64),
            ..shard.statistics()
        }
    }

    fn query_node(&self, query: StatusQuery, reply: LogCallback) {
        self.registrar.send(RegistrarMessage::Query(query, Box::new(|answer| reply(Ok(answer)))));
    }

    fn store_reader(&self, group: GroupId, uid: Option<u128>, name: String, index: Option<u64>, reply: LogCallback) {
        let binding = uid.map_or_else(Binding::on_first_use, Binding::to);
        self.on_request(Target::Group(group), ShardRequest::Bind(binding.clone()));
        let reply = Box::new(|stored: Result<(), Error>| match stored {
            Ok(()) => reply(Ok(LogReply::Done)),
            Err(error) => reply(Ok(LogReply::Failed { text: error.to_string() })),
        });
        self.pins.queue_update(CursorUpdate { group, binding, name, index, is_from_client: true, reply });
    }
}

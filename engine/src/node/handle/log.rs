//! A group's writers and log commands, at any node.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Handle;
use crate::api::batch::Entries;
use crate::api::log::LogError;
use crate::api::outcome::{GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::client::DEFAULT_TIMEOUT;
use crate::client::background::Background;
use crate::client::budget::Budget;
use crate::client::log::{Link, Log};
use crate::clock::now_ns;
use crate::codec::wire::log_calls::{LogCall, LogOutcome};
use crate::node::mailbox::Mail;
use crate::node::{cpus, thread_limit};
use crate::platform::process::PerProcess;
use crate::shard::request::ShardRequest;
use crate::shard::writes::forwarding::relay::{CallRequest, Caller};

/// Not a shard's thread, so that timeouts hold while a shard is blocked.
pub(super) static WRITERS: PerProcess<Arc<Background>> =
    PerProcess::new(|| cpus::as_helper(|| Background::start("synod-writers")).expect(thread_limit::ADVICE).into());

/// # A database's write-ahead log
impl Handle {
    /// A group's log, for ordered and fenced [writers](crate::log::Writer), truncation and sealing. This node need not
    /// lead the group or have a replica. Calls retry for 30 s. The process's first log starts a thread for the writers.
    /// A writer that is opened [on a shard](Handle::serve_on_shard) runs there instead, and so neither commits nor
    /// times out while that thread is blocked.
    pub fn open_log(&self, group: GroupId) -> Log {
        Log::new(HandleLink { handle: self.clone(), group }, Arc::clone(WRITERS.get()), DEFAULT_TIMEOUT)
    }
}

struct HandleLink {
    handle: Handle,
    group: GroupId,
}

impl Link for HandleLink {
    fn budget(&self) -> &Budget {
        &self.handle.writers
    }

    fn spawn_writer(&self, task: BoxFuture<'static, ()>, background: &Background) {
        let Some(shard) = self.handle.senders.iter().find(|sender| sender.shard().is_own_thread()) else {
            return background.spawn(task);
        };
        if let Err(refused) = shard.send(Mail::Spawn(Box::pin(WRITERS.get().enter(task))))
            && let Mail::Spawn(task) = *refused
        {
            background.spawn(task);
        }
    }

    fn call(&self, call: LogCall, entries: Arc<Entries>) -> BoxFuture<'_, LogOutcome> {
        Box::pin(async move {
            if !call.is_valid_with(&entries) {
                return LogOutcome::Rejected(LogError::Unavailable("the writer's epoch is out of range".into()));
            }
            let posted = self.handle.large.admit(&entries).and_then(|permit| {
                self.handle.request(Target::Group(self.group), LogOutcome::Unknown, |reply| {
                    let entries = Arc::unwrap_or_clone(entries);
                    let caller = Caller::Callback(reply);
                    ShardRequest::LogCall(CallRequest { call, entries, permit, received_ns: now_ns(), caller }.into())
                })
            });
            match posted {
                Ok(outcome) => outcome.await,
                Err(stopping @ Rejection::Stopping) => {
                    LogOutcome::Rejected(LogError::Unavailable(stopping.to_string()))
                }
                Err(rejection) => rejection.into(),
            }
        })
    }
}

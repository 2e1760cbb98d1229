//! Serves the log calls that query a state machine, at any replica that stores entries.
//!
//! Invariant: a long request or response holds a part of the node's budget for large entries while the shard keeps it.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::api::limits::{MAIL_BYTES_UNCOUNTED, QUERY_BYTES_MAX};
use crate::api::machine::{NoQueries, StateMachine};
use crate::api::outcome::{GroupId, Rejection};
use crate::api::reads::Consistency;
use crate::codec::wire::log_calls::LogOutcome;
use crate::codec::wire::queries::QueryFailure;
use crate::shard::Shard;
use crate::shard::clients::ClientLiveness;
use crate::shard::group::apply_job::AtReadIndex;
use crate::shard::reads::read_index::{IndexRead, IndexReadReply};
use crate::shard::writes::forwarding::relay::{CallRequest, Caller, Served, ServedGroup};
use crate::state::large::{LargeBudget, LargePermit};

/// The limit on the text of a state machine's error or panic.
const REASON_CHARS_MAX: usize = 1024;

impl Shard {
    pub(super) fn on_query(&mut self, id: GroupId, consistency: Consistency, request: CallRequest) {
        let group = self.groups.find(id).map(|idx| &self.groups[idx]);
        let is_meant = |uid| request.call.uid.is_none_or(|bound| bound == uid);
        match group {
            Some(group) if !group.dropping && is_meant(group.ids.uid) && !self.cx.is_witness() => {
                self.serve_query(id, group.ids.uid, consistency, request);
            }
            _ if matches!(request.caller, Caller::Peer(..)) => {
                self.respond_to(request.caller, LogOutcome::NotLeader(None))
            }
            _ => self.relay_call(id, request),
        }
    }

    fn serve_query(&mut self, id: GroupId, uid: u128, consistency: Consistency, request: CallRequest) {
        let deadline_ns = request.deadline_ns();
        let CallRequest { entries, caller, .. } = request;
        let budget = self.writes.large_budget().clone();
        let permit = match reserve(entries.bytes.len(), &budget) {
            Ok(permit) => permit,
            Err(rejection) => return self.respond_to(caller, rejection.into()),
        };
        let reply = self.writes.forwarding.relay.on_served(ServedGroup { id, uid }, caller, |served| served);
        let query = move |read: AtReadIndex<'_>| {
            let response = read.map(|(_, machine)| run_query(machine, &entries.bytes));
            drop(permit);
            reply(match response {
                Ok(response) => match reserve(response.as_ref().map_or(0, Vec::len), &budget) {
                    Ok(permit) => Served::Query { outcome: LogOutcome::Queried(response), _permit: permit },
                    Err(rejection) => Served::Outcome(rejection.into()),
                },
                Err(error) => Served::Outcome(LogOutcome::retry(error)),
            });
        };
        let reply = IndexReadReply::Query(Box::new(query));
        self.start_index_read(id, IndexRead::new(consistency, deadline_ns, ClientLiveness::default(), reply));
    }
}

/// Takes a permit for a long request or response. For short ones, the limit on waiting reads is enough.
fn reserve(bytes: usize, budget: &LargeBudget) -> Result<Option<LargePermit>, Rejection> {
    if bytes <= MAIL_BYTES_UNCOUNTED { Ok(None) } else { budget.take(bytes).map(Some) }
}

pub(crate) fn run_query(machine: Option<&dyn StateMachine>, request: &[u8]) -> Result<Vec<u8>, QueryFailure> {
    let machine = machine.ok_or(QueryFailure::NoMachine)?;
    let query = || match machine.query_bytes(request) {
        Ok(response) if response.len() <= QUERY_BYTES_MAX => Ok(response),
        Ok(response) => Err(QueryFailure::ResponseTooLarge { bytes: response.len() as u64 }),
        Err(error) if error.is::<NoQueries>() => Err(QueryFailure::NoMethod),
        Err(error) => Err(QueryFailure::Refused(shorten(&error.to_string()))),
    };
    // The method only borrows the state machine, so its panic cannot leave an entry half applied.
    catch_unwind(AssertUnwindSafe(query)).unwrap_or_else(|panic| Err(QueryFailure::Panicked(shorten(text_of(&*panic)))))
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    match panic.downcast_ref::<String>() {
        Some(text) => text,
        None => panic.downcast_ref().copied().unwrap_or("the panic has no message"),
    }
}

fn shorten(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

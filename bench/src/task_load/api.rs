//! The calls that the tasks can make, and what their results mean for the account.

use std::sync::Arc;
use std::time::Duration;

use synod::client::{AsyncClient, CallError, ErrorKind};
use synod::error::ProposeError;
use synod::{Committed, Executed, Handle, SubmitError};

use super::calls::{Call, Outcome};
use crate::bare_channel::BareChannel;
use crate::stream::Completion;
use crate::verify::Order;

pub(super) const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The API that the tasks call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// `Handle::propose`.
    Propose,
    /// A bare channel to a `Producer` on the shard.
    Bare,
    /// `Handle::submit`.
    Submit,
    /// `Handle::submit_once`.
    SubmitOnce(Ids),
    /// `AsyncClient::submit`.
    AsyncSubmit,
    /// `AsyncClient::submit_once`.
    AsyncSubmitOnce(Ids),
}

/// The request ids of `submit_once`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    /// Each task is one client, with rising sequence numbers.
    PerTask,
    /// Each call has a fresh idempotency key.
    PerCall,
}

impl Api {
    pub(super) const fn order(self) -> Order {
        match self {
            Self::Propose | Self::Bare | Self::Submit => Order::Sequence,
            Self::SubmitOnce(_) | Self::AsyncSubmit | Self::AsyncSubmitOnce(_) => Order::RealTime { violations: 0 },
        }
    }
}

impl Ids {
    fn of(self, call: &Call<'_>) -> synod::RequestId {
        /// Spreads ids like UUIDs. It is odd, so distinct numbers stay distinct.
        const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        // A task that has used up its sequence numbers becomes a new client.
        let (key, sequence) = match self {
            Self::PerTask => (call.number >> u32::BITS, call.number as u32),
            Self::PerCall => (call.number, 0),
        };
        let client = u128::from(call.task) << u64::BITS | u128::from(key);
        // No call is repeated.
        synod::RequestId { client: client.wrapping_mul(SPREAD), sequence }.remembered_for(Duration::ZERO)
    }
}

pub(super) fn propose(handle: &Handle, call: Call<'_>) -> impl Future<Output = Outcome> + use<> {
    let result = handle.propose(call.group, call.entry);
    async { proposed(result.await) }
}

pub(super) fn propose_bare(channel: &BareChannel, call: Call<'_>) -> impl Future<Output = Outcome> + use<> {
    let result = channel.propose(call.group, call.entry);
    async { proposed(result.await) }
}

pub(super) fn submit(handle: &Handle, call: Call<'_>) -> impl Future<Output = Outcome> + use<> {
    let result = handle.submit(call.group, call.entry, SUBMIT_TIMEOUT);
    async { submitted(result.await) }
}

pub(super) fn submit_once(handle: &Handle, ids: Ids, call: Call<'_>) -> impl Future<Output = Outcome> + use<> {
    let result = handle.submit_once(call.group, ids.of(&call), call.entry, SUBMIT_TIMEOUT);
    async { submitted(result.await) }
}

// The client's futures borrow their entry until they end, so they get a copy.
pub(super) fn async_submit(client: &Arc<AsyncClient>, call: Call<'_>) -> impl Future<Output = Outcome> + use<> {
    let (client, group, entry) = (Arc::clone(client), call.group, call.entry.to_vec());
    async move { called(client.submit(group, &entry).await) }
}

pub(super) fn async_submit_once(
    client: &Arc<AsyncClient>,
    ids: Ids,
    call: Call<'_>,
) -> impl Future<Output = Outcome> + use<> {
    let (client, group, id, entry) = (Arc::clone(client), call.group, ids.of(&call), call.entry.to_vec());
    async move { called(client.submit_once(group, id, &entry).await) }
}

fn committed(position: Option<Committed>) -> Outcome {
    Outcome { completion: Completion::Committed, index: position.map(|position| position.first_index) }
}

fn proposed(result: Result<Committed, ProposeError>) -> Outcome {
    match result {
        Ok(position) => committed(Some(position)),
        Err(ProposeError::Unknown) => Completion::UNKNOWN.into(),
        Err(error) => Completion::refused(error.kind()).into(),
    }
}

fn submitted(result: Result<Executed, SubmitError>) -> Outcome {
    match result {
        Ok(executed) => committed(Some(executed.committed)),
        Err(SubmitError::AnswerLost(position)) => committed(position),
        Err(error @ (SubmitError::Rejected(_) | SubmitError::NeedsUpgrade(_))) => {
            Completion::refused(error.kind()).into()
        }
        Err(_) => Completion::UNKNOWN.into(),
    }
}

fn called(result: Result<Executed, CallError>) -> Outcome {
    match result {
        Ok(executed) => committed(Some(executed.committed)),
        Err(error) if error.kind() == ErrorKind::AnswerLost => committed(error.committed()),
        Err(error) if error.kind() == ErrorKind::OutcomeUnknown => Completion::UNKNOWN.into(),
        Err(error) => Completion::refused(error.kind()).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_task_keeps_its_client_id_but_never_a_key() {
        let id = |ids: Ids, task, number| ids.of(&Call { group: 1, entry: &[], task, number });
        let clients = |ids| {
            let all = (0..3).flat_map(|task| (1..=4).map(move |number| id(ids, task, number).client));
            all.collect::<HashSet<_>>().len()
        };
        assert_eq!([Ids::PerTask, Ids::PerCall].map(clients), [3, 12]);
        assert_eq!([1, 2].map(|number| id(Ids::PerTask, 0, number).sequence), [1, 2]);
        assert_ne!(id(Ids::PerTask, 0, 1), id(Ids::PerTask, 0, (1 << 32) + 1));
    }
}

//! The state of [log calls](crate::codec::wire::log_calls) and reads: those relayed to a leader, and those served here.
//!
//! Invariant: a relayed call ends by its deadline. Only reads are repeated here; a writer repeats its own calls.

use std::cell::Cell;
use std::collections::BTreeMap;

use crossbeam_channel::{Receiver, Sender};

use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::formats::Formats;
use crate::api::limits::LOG_READS_MAX;
use crate::api::outcome::{GroupId, Outcome};
use crate::api::reads::{CommittedEntries, ReadError, ReadPoint};
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::shard::clients::replies::{Callback, ReadRequest};
use crate::shard::context::request_address::RequestAddress;
use crate::shard::peers::{PeerConnection, Peers};
use crate::state::large::LargePermit;

/// The interval between checks of all relayed calls, and so between a read's attempts.
const CHECK_NS: u64 = 20_000_000;

/// The return address of a log call.
pub(crate) enum Caller {
    /// A client of this shard.
    Client(RequestAddress),
    /// A node that has relayed the call.
    Peer(RequestAddress),
    Callback(Callback<LogOutcome>),
}

pub(crate) struct CallRequest {
    pub(crate) call: LogCall,
    pub(crate) entries: Entries,
    pub(crate) permit: Option<LargePermit>,
    pub(crate) received_ns: u64,
    pub(crate) caller: Caller,
}

impl CallRequest {
    pub(crate) fn deadline_ns(&self) -> u64 {
        self.received_ns.saturating_add(self.call.wait_ns())
    }
}

/// A read at a node that stores no entries of the group.
pub(crate) struct RemoteRead {
    pub(crate) binding: Binding,
    pub(crate) request: ReadRequest,
    /// When the read ends with `fallback`: a timeout, or the leader's last response, which was empty.
    pub(crate) deadline_ns: u64,
    pub(crate) fallback: Result<CommittedEntries, ReadError>,
}

pub(crate) enum Waiter {
    Call(Caller),
    Read(Box<RemoteRead>),
}

pub(crate) struct Relayed {
    pub(crate) group: GroupId,
    /// `None` for a read between two attempts.
    pub(crate) sent_to: Option<PeerConnection>,
    pub(crate) deadline_ns: u64,
    pub(crate) waiter: Waiter,
}

/// The result of the leader's work for a call. The response also depends on the group's state.
pub(crate) enum Served {
    /// With the number of entries.
    Proposal(Operation, usize, Outcome),
    ReadIndex(Result<ReadPoint, ReadError>),
    Read(Result<CommittedEntries, ReadError>),
    /// The index since which requests are wanted, and the state machine's formats.
    State(u64, Result<Formats, ReadError>),
    Outcome(LogOutcome),
    Query {
        outcome: LogOutcome,
        _permit: Option<LargePermit>,
    },
}

/// The group that serves a call. The uid tells it from a later group with the same id.
#[derive(Clone, Copy)]
pub(crate) struct ServedGroup {
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
}

type ServedCall = (ServedGroup, Caller, Served);

pub(crate) struct Relay {
    number: u64,
    relayed: BTreeMap<u64, Relayed>,
    check_ns: u64,
    /// The results of served calls pass through a channel, because callbacks cannot reach the shard.
    served_tx: Sender<ServedCall>,
    served_rx: Receiver<ServedCall>,
    /// Only a guard that lets a turn skip the channel while the count is 0. Counts the callbacks whose result has not
    /// been received. A callback that is dropped without being called leaves the count too high, which only costs those
    /// checks.
    serving: Cell<usize>,
}

impl Default for Relay {
    fn default() -> Self {
        let (served_tx, served_rx) = crossbeam_channel::unbounded();
        Self { number: 0, relayed: BTreeMap::new(), check_ns: 0, served_tx, served_rx, serving: Cell::new(0) }
    }
}

impl Relay {
    pub(crate) fn is_busy(&self) -> bool {
        !self.relayed.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.relayed.len() >= LOG_READS_MAX
    }

    /// The number of the call that is added next.
    pub(crate) fn next_number(&self) -> u64 {
        self.number
    }

    pub(crate) fn add(&mut self, relayed: Relayed) {
        self.relayed.insert(self.number, relayed);
        self.number += 1;
    }

    pub(crate) fn take(&mut self, number: u64) -> Option<Relayed> {
        self.relayed.remove(&number)
    }

    /// Takes the calls that no longer wait for a response.
    pub(crate) fn take_overdue(&mut self, now_ns: u64, peers: &Peers) -> Vec<Relayed> {
        if now_ns < self.check_ns {
            return Vec::new();
        }
        self.check_ns = now_ns + CHECK_NS;
        let is_open =
            |PeerConnection { peer, connection }| peers[peer].connection == Some(connection) && peers[peer].is_up();
        let overdue =
            self.relayed.iter().filter(|(_, call)| call.deadline_ns <= now_ns || !call.sent_to.is_some_and(is_open));
        let numbers = Vec::from_iter(overdue.map(|(number, _)| *number));
        numbers.into_iter().filter_map(|number| self.take(number)).collect()
    }

    /// A callback that queues a call's result for [`Self::next_served`].
    pub(crate) fn on_served<T: 'static>(
        &self,
        group: ServedGroup,
        caller: Caller,
        served: impl FnOnce(T) -> Served + Send + 'static,
    ) -> Callback<T> {
        let sender = self.served_tx.clone();
        self.serving.set(self.serving.get() + 1);
        Box::new(move |result| drop(sender.send((group, caller, served(result)))))
    }

    pub(crate) fn has_served(&self) -> bool {
        self.serving.get() > 0 && !self.served_rx.is_empty()
    }

    pub(crate) fn next_served(&self) -> Option<ServedCall> {
        if !self.has_served() {
            return None;
        }
        let served = self.served_rx.try_recv().ok()?;
        self.serving.set(self.serving.get() - 1);
        Some(served)
    }
}

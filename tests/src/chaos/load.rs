//! The workload. Each group has a client that pipelines independent batches, and a session client that retries unknown
//! outcomes. Each node has a client that reads all groups from it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use synod::client::protocol::{RejectionV1, ReplyV1, Request};
use synod::client::{Client, ClientError, NodeClient};
use synod::config::Cluster;
use synod::{Entries, NodeId};

use super::GROUPS;
use super::record::Records;
use crate::check::history::{AppendId, Outcome};
use crate::check::stream::Sequence;

/// Entries of an independent batch, and of a session's.
const BATCH: usize = 16;
const SESSION_BATCH: usize = 4;
/// Independent batches that one client has in flight.
const WINDOW: usize = 4;
/// The least time between a client's batches, because the host is shared and the whole log is retained.
const PACE: Duration = Duration::from_millis(5);
/// The response timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_millis(10);

/// An entry holds its unique payload, its session and its sequence number.
const ENTRY_BYTES: usize = 24;

/// The bytes of an entry.
pub(super) fn entry(payload: u64, sequence: Option<Sequence>) -> [u8; ENTRY_BYTES] {
    let Sequence { client, sequence } = sequence.unwrap_or(Sequence { client: 0, sequence: 0 });
    let mut bytes = [0; ENTRY_BYTES];
    for (place, number) in bytes.as_chunks_mut().0.iter_mut().zip([payload, client, sequence]) {
        *place = number.to_le_bytes();
    }
    bytes
}

/// Decodes an entry; `None` if it has the wrong length.
pub(super) fn decode_entry(entry: &[u8]) -> Option<(u64, Option<Sequence>)> {
    let bytes: &[u8; ENTRY_BYTES] = entry.try_into().ok()?;
    let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let (payload, client, sequence) = (numbers.next()?, numbers.next()?, numbers.next()?);
    Some((payload, (client != 0).then_some(Sequence { client, sequence })))
}

/// All clients, each on a thread of its own.
pub(super) struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    pub(super) fn start(cluster: &Cluster, records: &Arc<Records>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        let mut number = 0;
        let mut context = || {
            number += 1;
            let (cluster, records, stop) = (cluster.clone(), Arc::clone(records), Arc::clone(&stop));
            ClientContext { number, cluster, records, stop, payloads: 0 }
        };
        for group in 1..=GROUPS {
            let plain = context();
            threads.push(std::thread::spawn(move || Plain::new(plain, group).run()));
            let session = context();
            threads.push(std::thread::spawn(move || append_in_session(session, group)));
        }
        for member in &cluster.members {
            let (context, node) = (context(), member.node);
            threads.push(std::thread::spawn(move || read_all(&context, node)));
        }
        Self { stop, threads }
    }

    /// Stops and joins the clients. Requests in flight complete or time out first.
    pub(super) fn finish(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

impl Drop for Load {
    // A failed run does not wait for clients that are themselves waiting for nodes.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The state that every kind of client has.
struct ClientContext {
    number: u32,
    cluster: Cluster,
    records: Arc<Records>,
    stop: Arc<AtomicBool>,
    payloads: u64,
}

impl ClientContext {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Payloads that no other append of this run has.
    fn payloads(&mut self, count: usize) -> Vec<u64> {
        let base = u64::from(self.number) << 40 | self.payloads;
        self.payloads += count as u64;
        (base..base + count as u64).collect()
    }
}

/// Proposes independent batches. An unknown outcome stays unknown.
struct Plain {
    context: ClientContext,
    group: u64,
    /// The presumed leader, as an index into the member list.
    presumed_leader: usize,
    connection: Option<NodeClient>,
    /// The connection is draining: no more requests are sent on it.
    leaving: bool,
    in_flight: BTreeMap<u64, (Instant, Vec<AppendId>)>,
    last: Instant,
}

impl Plain {
    fn new(context: ClientContext, group: u64) -> Self {
        let (presumed_leader, last) = (group as usize % context.cluster.members.len(), Instant::now());
        Self { context, group, presumed_leader, connection: None, leaving: false, in_flight: BTreeMap::new(), last }
    }

    fn run(mut self) {
        while !self.context.stopped() || !self.in_flight.is_empty() {
            if self.connection.is_none() {
                self.connect();
                continue;
            }
            if self.leaving && self.in_flight.is_empty() {
                self.connection = None;
                continue;
            }
            let may_send = !self.context.stopped() && !self.leaving && self.in_flight.len() < WINDOW;
            if may_send && PACE <= self.last.elapsed() {
                self.send();
            } else {
                let rest = if may_send { PACE.saturating_sub(self.last.elapsed()) } else { RETRY };
                self.receive(rest);
            }
        }
    }

    fn connect(&mut self) {
        let member = self.context.cluster.members[self.presumed_leader];
        match NodeClient::connect(&self.context.cluster, member, self.group, CONNECT) {
            Ok(connection) => (self.connection, self.leaving) = (Some(connection), false),
            Err(_) => {
                self.try_next_node();
                std::thread::sleep(RETRY);
            }
        }
    }

    fn try_next_node(&mut self) {
        self.presumed_leader = (self.presumed_leader + 1) % self.context.cluster.members.len();
    }

    fn send(&mut self) {
        self.last = Instant::now();
        let payloads = self.context.payloads(BATCH);
        let mut entries = Entries::new();
        for payload in &payloads {
            entries.push(&entry(*payload, None)).expect("a small batch fits");
        }
        let ids = self.context.records.invoke(self.group, self.context.number, &payloads);
        let request = Request::Append { group: self.group, session: None, entries };
        let connection = self.connection.as_mut().expect("it was just there");
        match connection.send(&[request]) {
            Ok(request) => drop(self.in_flight.insert(request, (Instant::now(), ids))),
            Err(_) => {
                self.context.records.returned(self.group, &ids, Outcome::Unknown);
                self.lose();
            }
        }
    }

    fn receive(&mut self, timeout: Duration) {
        let connection = self.connection.as_mut().expect("it was just there");
        match connection.receive(timeout) {
            Ok(Some((request, reply))) => {
                if let Some((_, ids)) = self.in_flight.remove(&request) {
                    self.settle(&ids, reply);
                }
            }
            Ok(None) => {
                let oldest = self.in_flight.values().next();
                if oldest.is_some_and(|(sent, _)| RESPONSE_TIMEOUT <= sent.elapsed()) {
                    self.lose();
                }
            }
            Err(_) => self.lose(),
        }
    }

    /// Drops the connection, and records the requests in flight as unknown.
    fn lose(&mut self) {
        for (_, ids) in std::mem::take(&mut self.in_flight).into_values() {
            self.context.records.returned(self.group, &ids, Outcome::Unknown);
        }
        self.connection = None;
        self.try_next_node();
    }

    fn settle(&mut self, ids: &[AppendId], reply: ReplyV1) {
        let outcome = match reply {
            ReplyV1::Committed { first_index, count, .. } if count as usize == ids.len() => {
                Outcome::Committed { index: first_index }
            }
            ReplyV1::Superseded => Outcome::Superseded,
            ReplyV1::Unknown => Outcome::Unknown,
            ReplyV1::Rejected { rejection: RejectionV1::NotLeader, leader } => {
                if !self.leaving {
                    let hinted = self.context.cluster.members.iter().position(|member| member.node == leader);
                    match hinted.filter(|hinted| *hinted != self.presumed_leader) {
                        Some(hinted) => self.presumed_leader = hinted,
                        None => self.try_next_node(),
                    }
                    // Backs off, in case the cluster has no leader.
                    std::thread::sleep(RETRY);
                }
                self.leaving = true;
                Outcome::Rejected
            }
            ReplyV1::Rejected { rejection: RejectionV1::Overloaded { .. } | RejectionV1::Stopping, .. } => {
                std::thread::sleep(RETRY);
                Outcome::Rejected
            }
            other => {
                let group = self.group;
                self.context.records.wrong(format!("group {group}: an append of {} entries got {other:?}", ids.len()));
                Outcome::Unknown
            }
        };
        self.context.records.returned(self.group, ids, outcome);
    }
}

/// Appends in a session, one batch at a time, each until its outcome is known.
fn append_in_session(mut context: ClientContext, group: u64) {
    let mut client = Client::new(context.cluster.clone());
    client.set_timeout(Duration::from_secs(2));
    let mut sequence = 1;
    let opened = loop {
        match client.open_session(group) {
            Ok(opened) => break opened,
            Err(_) if context.stopped() => return,
            Err(_) => {}
        }
    };
    while !context.stopped() {
        let payloads = context.payloads(SESSION_BATCH);
        let ids = context.records.invoke(group, context.number, &payloads);
        let count = append_once(&mut client, &context, (group, opened), sequence, &payloads, &ids);
        sequence += count;
        std::thread::sleep(PACE);
    }
}

/// Retries one batch until its outcome is known or the run stops. Returns how many sequence numbers it used.
fn append_once(
    client: &mut Client,
    context: &ClientContext,
    (group, opened): (u64, u64),
    first: u64,
    payloads: &[u64],
    ids: &[AppendId],
) -> u64 {
    let session = u64::from(context.number);
    let mut entries = Entries::new();
    for (payload, sequence) in payloads.iter().zip(first..) {
        let sequence = Sequence { client: session, sequence };
        entries.push(&entry(*payload, Some(sequence))).expect("a small batch fits");
    }
    loop {
        let outcome = match client.append(group, opened, first, &entries) {
            Ok(Some(committed)) => Outcome::Committed { index: committed.first_index },
            Ok(None) => Outcome::Duplicate,
            Err(ClientError::NoLeader { .. }) if !context.stopped() => continue,
            Err(ClientError::NoLeader { .. }) => Outcome::Unknown,
            Err(error) => {
                context.records.wrong(format!("group {group}: session {session} at {first} got: {error}"));
                Outcome::Unknown
            }
        };
        context.records.returned(group, ids, outcome);
        return payloads.len() as u64;
    }
}

/// Reads all groups of one node, over and over.
fn read_all(context: &ClientContext, node: NodeId) {
    let mut client = Client::new(context.cluster.clone());
    let mut next: Vec<u64> = vec![1; GROUPS as usize];
    while !context.stopped() {
        for (group, from) in (1..).zip(&mut next) {
            let Some(id) = context.records.read(group, context.number) else { return };
            match client.read(node, group, *from, Duration::from_millis(5)) {
                Ok(read) => {
                    let payloads: Option<Vec<u64>> =
                        read.entries.iter().map(|entry| decode_entry(entry).map(|(payload, _)| payload)).collect();
                    let Some(payloads) = payloads else {
                        return context
                            .records
                            .wrong(format!("group {group}: node {node} has an entry that nobody sent"));
                    };
                    context.records.was_read(group, id, read.next_index - 1, read.first_index, &payloads);
                    *from = read.first_index + payloads.len() as u64;
                }
                Err(ClientError::Trimmed { first_index, .. }) => *from = first_index,
                Err(_) => std::thread::sleep(RETRY),
            }
            if context.stopped() {
                return;
            }
        }
        std::thread::sleep(PACE);
    }
}

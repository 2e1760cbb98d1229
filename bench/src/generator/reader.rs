//! Threads that read logs: for tailing readers, for readers that catch up, and for verification.
//!
//! Invariant: a cursor has at most one request in flight, and passes each index once: as read, or as trimmed.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod::client::Connector;
use synod::client::protocol::{ReplyV1, Request};
use synod::clock::now_ns;
use synod::limits::{CLIENT_OUTBOX_BYTES_MAX, READ_BYTES_MAX};
use synod::{GroupId, NodeId};

use super::discovery::{Survey, Wanted};
use super::links::{Ended, Links};
use super::{CpuMeter, Job, Shared, Threads};
use crate::load_results::ReaderResults;
use crate::messages::Sample;
use crate::runs::RunSet;
use crate::verify::{Observer, PAYLOAD_BYTES_MIN};

/// How long a node waits for new entries before it responds without any. A longer silence would start a search.
const WAIT_MS: u32 = 250;
/// The responses to a connection's requests must fit into the node's send queue, or the node closes the connection.
const IN_FLIGHT_BYTES_MAX: usize = CLIENT_OUTBOX_BYTES_MAX / 2;
const READ_BYTES_MIN: usize = 32 << 10;
const REST: Duration = Duration::from_millis(5);

/// Why a log is read.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// To measure the time from proposal to delivery.
    Tail,
    /// To read as fast as possible after each pause. `began_ns` is the end of the last pause.
    CatchUp { lag_ns: u64, began_ns: u64 },
    /// To verify the entries.
    Verify { record: LogRecord },
}

/// The entries that were read from one replica.
#[derive(Debug, Default)]
pub(crate) struct LogRecord {
    pub(crate) observer: Observer,
    /// The indexes that the replica had trimmed before they were read.
    pub(crate) trimmed: RunSet,
}

/// A reader's position in one replica's log.
#[derive(Debug)]
pub(crate) struct Cursor {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) purpose: Purpose,
    next_index: u64,
    /// Publishes `next_index` to other threads.
    progress: Arc<AtomicU64>,
}

impl Cursor {
    /// A cursor at the start of the log.
    pub(crate) fn new(group: GroupId, node: NodeId, purpose: Purpose) -> Self {
        Self { group, node, purpose, next_index: 1, progress: Arc::new(AtomicU64::new(1)) }
    }

    /// The next index that the cursor reads.
    pub(crate) fn progress(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.progress)
    }

    /// Takes a response; returns false if it is an error.
    fn advance(&mut self, response: Option<ReplyV1>, now_ns: u64, results: &mut ReaderResults) -> bool {
        match response {
            Some(ReplyV1::Entries { first_index, next_index, ends, bytes })
                if ends.is_empty() || first_index == self.next_index =>
            {
                self.next_index += ends.len() as u64;
                self.on_entries(&ends, &bytes, next_index, now_ns, results);
            }
            Some(ReplyV1::Trimmed { first_index }) if self.next_index < first_index => {
                let count = first_index - self.next_index;
                match &mut self.purpose {
                    Purpose::Tail => results.tailers.get_or_insert_default().trimmed += count,
                    Purpose::CatchUp { .. } => results.catch_up.get_or_insert_default().trimmed += count,
                    Purpose::Verify { record } => _ = record.trimmed.insert(self.next_index, first_index - 1),
                }
                self.next_index = first_index;
            }
            _ => return false,
        }
        self.progress.store(self.next_index, Ordering::Relaxed);
        true
    }

    fn on_entries(&mut self, ends: &[u32], bytes: &[u8], log_end: u64, now_ns: u64, results: &mut ReaderResults) {
        let starts = std::iter::once(&0).chain(ends);
        let entries =
            starts.zip(ends).map(|(start, end)| bytes.get(*start as usize..*end as usize).unwrap_or_default());
        match &mut self.purpose {
            Purpose::Tail => {
                let tailers = results.tailers.get_or_insert_default();
                for time in entries.filter_map(|entry| entry.get(PAYLOAD_BYTES_MIN..)?.first_chunk()) {
                    tailers.latencies.record_n(now_ns.saturating_sub(u64::from_le_bytes(*time)), 1);
                }
            }
            Purpose::CatchUp { lag_ns, began_ns } => {
                let catch_up = results.catch_up.get_or_insert_default();
                catch_up.entries += ends.len() as u64;
                catch_up.bytes += bytes.len() as u64;
                if log_end <= self.next_index {
                    catch_up.durations.record_n(now_ns.saturating_sub(*began_ns), 1);
                    *began_ns = now_ns + *lag_ns;
                }
            }
            Purpose::Verify { record } => record.observer.apply_batch(entries),
        }
    }

    fn count_failure(&self, results: &mut ReaderResults) {
        match self.purpose {
            Purpose::Tail => results.tailers.get_or_insert_default().failed += 1,
            Purpose::CatchUp { .. } => results.catch_up.get_or_insert_default().failed += 1,
            Purpose::Verify { .. } => {}
        }
    }

    /// Records a catch-up that is still in progress when the reader stops.
    fn record_unfinished(&self, now_ns: u64, results: &mut ReaderResults) {
        if let Purpose::CatchUp { began_ns, .. } = self.purpose
            && began_ns < now_ns
        {
            let catch_up = results.catch_up.get_or_insert_default();
            catch_up.unfinished += 1;
            catch_up.unfinished_ns_max = catch_up.unfinished_ns_max.max(now_ns - began_ns);
        }
    }

    fn is_paused(&self, now_ns: u64) -> bool {
        matches!(self.purpose, Purpose::CatchUp { began_ns, .. } if now_ns < began_ns)
    }
}

/// The workload's readers. A group's readers use its followers first, then its leader, and so on in turn.
pub(super) fn cursors(job: &Job, survey: &Survey) -> Vec<Cursor> {
    let cursor = |position: usize, reader: usize, purpose| {
        let group = job.groups[position];
        let mut replicas: Vec<_> = survey.replicas(group).iter().collect();
        // Rotated, so that the groups do not all use the same follower.
        let first = position.checked_rem(replicas.len())?;
        replicas.rotate_left(first);
        replicas.sort_by_key(|(_, info)| 0 < info.epoch);
        Some(Cursor::new(group, replicas[reader % replicas.len()].0, purpose))
    };
    let (groups, mut cursors) = (job.groups.len(), Vec::new());
    for reader in 0..job.workload.tailers as usize {
        cursors.extend((0..groups).filter_map(|position| cursor(position, reader, Purpose::Tail)));
    }
    if let Some(catch_up) = job.workload.catch_up {
        let purpose = || Purpose::CatchUp { lag_ns: (catch_up.lag * 1e9) as u64, began_ns: 0 };
        let readers = 0..catch_up.readers as usize;
        cursors.extend(readers.filter_map(|reader| cursor(reader % groups, reader / groups, purpose())));
    }
    cursors
}

/// Running readers. Dropping this stops them without waiting.
pub(crate) struct Readers(Threads<Cursor>);

impl Readers {
    /// Tailing readers get up to `threads` threads of their own, so that bulk reads do not delay them.
    /// `payload` is the mean size of an entry. Readers that catch up stop at the end of the `measured` time.
    pub(crate) fn start(
        cluster: &Connector,
        cursors: Vec<Cursor>,
        threads: usize,
        payload: u32,
        measured: Range<u64>,
    ) -> Self {
        let mut shares: Vec<Vec<Cursor>> = (0..2 * threads).map(|_| Vec::new()).collect();
        for (number, cursor) in cursors.into_iter().enumerate() {
            shares[2 * (number % threads) + usize::from(matches!(cursor.purpose, Purpose::Tail))].push(cursor);
        }
        let mut running = Threads(Vec::new());
        for cursors in shares.into_iter().filter(|cursors| !cursors.is_empty()) {
            let (cluster, measured) = (cluster.clone(), measured.clone());
            running.spawn("reader", move |shared| read(&cluster, cursors, payload, measured, shared));
        }
        Self(running)
    }

    /// Moves the readers' results since the last call into `sum`.
    pub(crate) fn add_samples(&self, sum: &mut Sample) {
        self.0.add_samples(sum);
    }

    /// Stops the readers, and waits for their last results.
    pub(crate) fn close(&self) {
        self.0.close();
    }

    pub(crate) fn stop(self) -> Vec<Cursor> {
        self.0.join()
    }
}

/// How a thread's cursors share their connections.
#[derive(Clone, Copy)]
struct Pacing {
    bytes_max: u32,
    wait_ms: u32,
    in_flight_max: usize,
    per_connection: usize,
    /// The pause of a cursor that has nothing to read.
    rest: Duration,
}

impl Pacing {
    /// All `cursors` have the same purpose.
    fn new(cursors: &[Cursor], payload: u32) -> Self {
        // Verification takes turns, so that it works for any sizes, and polls seldom.
        if let Purpose::Verify { .. } = cursors[0].purpose {
            let (in_flight_max, rest) = (IN_FLIGHT_BYTES_MAX / READ_BYTES_MAX, REST * (1 + cursors.len() as u32 / 16));
            return Self {
                bytes_max: READ_BYTES_MAX as u32,
                wait_ms: 0,
                in_flight_max,
                per_connection: usize::MAX,
                rest,
            };
        }
        let bytes_max = (IN_FLIGHT_BYTES_MAX / cursors.len()).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        Self {
            bytes_max: bytes_max as u32,
            wait_ms: if let Purpose::Tail = cursors[0].purpose { WAIT_MS } else { 0 },
            in_flight_max: usize::MAX,
            // A response has at least one entry, whatever its size.
            per_connection: IN_FLIGHT_BYTES_MAX / bytes_max.max(4 * payload as usize).min(READ_BYTES_MAX),
            rest: REST,
        }
    }
}

fn read(
    cluster: &Connector,
    mut cursors: Vec<Cursor>,
    payload: u32,
    measured: Range<u64>,
    shared: &Shared,
) -> Vec<Cursor> {
    let start_ns = now_ns();
    for cursor in &mut cursors {
        if let Purpose::CatchUp { lag_ns, began_ns } = &mut cursor.purpose {
            *began_ns = start_ns + *lag_ns;
        }
    }
    let pacing = Pacing::new(&cursors, payload);
    let replicas = cursors.iter().map(|cursor| (cursor.group, Some(cursor.node))).collect();
    let wanted = Wanted { replicas, per_connection: pacing.per_connection };
    let mut links = Links::new(cluster, wanted, &Survey::take(&mut cluster.client()));
    let mut permits = pacing.in_flight_max;
    let mut ready: VecDeque<usize> = (0..cursors.len()).collect();
    // The cursors that pause, lack a route or are at the end of their log, and when they are tried again.
    let (mut resting, mut retry_ns) = (Vec::new(), 0);
    let (mut ended, mut cpu) = (Vec::new(), CpuMeter::default());
    let end_ns = if let Purpose::CatchUp { .. } = cursors[0].purpose { measured.end } else { u64::MAX };
    let mut of_warm_up = ReaderResults::default();
    loop {
        let now = now_ns();
        let mut sample = shared.sample();
        let results = if now < measured.start { &mut of_warm_up } else { &mut sample.readers };
        if shared.is_stopping() || end_ns <= now {
            for cursor in &cursors {
                cursor.record_unfinished(now, results);
            }
            return cursors;
        }
        for Ended { request: (position, sent_ns), from, response } in ended.drain(..) {
            let cursor: &mut Cursor = &mut cursors[position];
            let index_before = cursor.next_index;
            if let Purpose::CatchUp { .. } = cursor.purpose {
                results.catch_up.get_or_insert_default().reading_ns += now - sent_ns;
            }
            if !cursor.advance(response.ok(), now, results) {
                cursor.count_failure(results);
                links.reroute(position, from);
            }
            if 0 < pacing.wait_ms || index_before < cursor.next_index {
                ready.push_back(position)
            } else {
                resting.push(position)
            }
            permits += 1;
        }
        cpu.record(now, measured.contains(&now), &mut sample);
        drop(sample);
        if retry_ns <= now {
            ready.extend(resting.drain(..));
            retry_ns = now + pacing.rest.as_nanos() as u64;
        }
        while 0 < permits
            && let Some(position) = ready.pop_front()
        {
            let cursor = &cursors[position];
            let Some(link) = links.route(position).filter(|_| !cursor.is_paused(now)) else {
                resting.push(position);
                continue;
            };
            let (client, id) = link.begin((position, now));
            let (group, from_index, Pacing { bytes_max, wait_ms, .. }) = (cursor.group, cursor.next_index, pacing);
            client.queue(id, &Request::Read { group, from_index, bytes_max, wait_ms });
            permits -= 1;
        }
        links.exchange(if resting.is_empty() { Duration::MAX } else { pacing.rest }, &mut ended);
    }
}

//! Load from a separate process, over the client protocol.
//!
//! One driver thread per shard paces that shard's groups and sends requests; each connection has a receiver thread. A
//! window is split into several requests, so that they are pipelined. A background thread discovers leaders.
//!
//! Invariants: an unknown outcome is never retried; only the driver thread records outcomes and latencies.

use std::collections::HashMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::client::protocol::{self, RejectionV1, ReplyV1};
use synod::client::{Connector, NodeClient};
use synod::{Entries, GroupId, NodeId, now_ns};

use crate::child::{log, requests, respond};
use crate::messages::{LoadPlan, Request, Response, Sample};
use crate::pace::{Chunk, Completion, Noise, Pace, Stream};
use crate::verify::{Acknowledged, Stamp};

/// The size limit of a request, in bytes; a single entry may exceed it.
const REQUEST_BYTES_MAX: u64 = 256 << 10;
/// A group's window of entries is split into at least this many requests, for pipelining.
const REQUESTS_PER_WINDOW: u64 = 4;
/// How long a stopping load generator waits for entries in flight.
const DRAIN_TIMEOUT_NS: u64 = 30_000_000_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const INFO_TIMEOUT: Duration = Duration::from_millis(500);
const DRIVER_SLEEP_MAX: Duration = Duration::from_millis(20);
const BACKPRESSURE_RETRY_DELAY: Duration = Duration::from_millis(1);
const LEADER_DISCOVERY_PAUSE: Duration = Duration::from_millis(10);
/// How long a connection's receiver thread blocks before it checks whether it is still needed.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the load until the controller exits. Returns only if the cluster file cannot be read.
pub fn run(cluster: &Path) {
    log();
    let cluster = match Connector::read(cluster) {
        Ok(cluster) => cluster,
        Err(error) => return respond(&Response::Failed { text: error.to_string() }),
    };
    respond(&Response::Ready);
    let mut drivers: Vec<DriverHandle> = Vec::new();
    for request in requests() {
        respond(&match request {
            Request::Load(plan) => {
                let pace = Pace::new(plan.load, plan.groups, now_ns());
                drivers = (0..plan.shards).map(|shard| DriverHandle::start(&cluster, &plan, shard, pace)).collect();
                Response::Done
            }
            Request::Measure => {
                drivers.iter().for_each(|driver| drop(driver.sample()));
                Response::Done
            }
            Request::Sample => {
                let mut sum = Sample::default();
                drivers.iter().for_each(|driver| sum.merge(&driver.sample()));
                Response::Sample(sum)
            }
            Request::StopLoad => {
                drivers.iter().for_each(|driver| drop(driver.inbox.send(Event::Stop)));
                Response::Outcomes(
                    drivers.iter().flat_map(|driver| driver.outcomes.recv().unwrap_or_default()).collect(),
                )
            }
            Request::Phases | Request::Status | Request::Evidence => {
                Response::Failed { text: "bug: a replica's request was sent to the client process".to_owned() }
            }
        });
    }
}

struct DriverHandle {
    inbox: Sender<Event>,
    sample: Arc<Mutex<Sample>>,
    outcomes: Receiver<Vec<(GroupId, Acknowledged)>>,
}

impl DriverHandle {
    fn start(cluster: &Connector, plan: &LoadPlan, shard: u64, pace: Pace) -> Self {
        let (inbox, events) = channel();
        let (outcomes_tx, outcomes) = channel();
        let sample = Arc::new(Mutex::new(Sample::default()));
        let (cluster, plan, send, shared) = (cluster.clone(), plan.clone(), inbox.clone(), Arc::clone(&sample));
        std::thread::spawn(move || {
            let outcomes = Driver::new(cluster, &plan, shard, pace, send, shared).run(&events);
            let _ = outcomes_tx.send(outcomes);
        });
        Self { inbox, sample, outcomes }
    }

    fn sample(&self) -> Sample {
        std::mem::take(&mut self.sample.lock().expect("no holder panics"))
    }
}

enum Event {
    /// A node's response arrived at `now_ns`.
    Reply { link: u64, request: u64, reply: ReplyV1, now_ns: u64 },
    /// A connection is lost.
    Broken { link: u64 },
    /// The discovery thread found these group leaders.
    Leaders(HashMap<GroupId, NodeId>),
    /// Stop proposing.
    Stop,
}

/// A connection to one node's shard.
struct Link {
    number: u64,
    sender: NodeClient,
    in_flight: HashMap<u64, (usize, Chunk)>,
}

struct Group {
    stream: Stream,
    leader: Option<NodeId>,
    due: bool,
}

/// The requests for one socket write to a node, and the group and entries of each.
#[derive(Default)]
struct Outgoing {
    requests: Vec<protocol::Request>,
    chunks: Vec<(usize, Chunk)>,
}

struct Driver {
    cluster: Connector,
    pace: Pace,
    payload: u64,
    shard: u64,
    groups: Vec<Group>,
    due: Vec<usize>,
    /// The indexes of the groups whose leader signalled backpressure.
    overloaded: Vec<usize>,
    links: HashMap<NodeId, Link>,
    next_link: u64,
    /// Open loop: how many scheduled entries were due at the last check.
    seen: u64,
    noise: Noise,
    inbox: Sender<Event>,
    discovery_tx: Sender<()>,
    is_discovering: bool,
    sample: Arc<Mutex<Sample>>,
}

impl Driver {
    fn new(
        cluster: Connector,
        plan: &LoadPlan,
        shard: u64,
        pace: Pace,
        inbox: Sender<Event>,
        sample: Arc<Mutex<Sample>>,
    ) -> Self {
        let group = |group| Group { stream: Stream::new(group, plan.origin), leader: None, due: false };
        let discovery_tx = spawn_discovery_thread(cluster.clone(), inbox.clone());
        Self {
            cluster,
            pace,
            payload: plan.payload.into(),
            shard,
            groups: plan.groups_of(shard).map(group).collect(),
            due: Vec::new(),
            overloaded: Vec::new(),
            links: HashMap::new(),
            next_link: 1,
            seen: 0,
            noise: Noise::new(plan.payload),
            inbox,
            discovery_tx,
            is_discovering: false,
            sample,
        }
    }

    fn run(mut self, events: &Receiver<Event>) -> Vec<(GroupId, Acknowledged)> {
        let mut stop_by_ns = None;
        loop {
            self.start_discovery();
            let mut event = events.recv_timeout(self.sleep_time());
            loop {
                match event {
                    Ok(Event::Stop) => stop_by_ns = Some(now_ns() + DRAIN_TIMEOUT_NS),
                    Ok(event) => self.on(event),
                    Err(RecvTimeoutError::Timeout) => break,
                    Err(RecvTimeoutError::Disconnected) => unreachable!("the driver holds a sender itself"),
                }
                event = events.try_recv().map_err(|_| RecvTimeoutError::Timeout);
            }
            match stop_by_ns {
                None => self.propose(),
                Some(end) if end <= now_ns() || self.groups.iter().all(|g| g.stream.outstanding() == 0) => {
                    return self.outcomes();
                }
                Some(_) => {}
            }
        }
    }

    /// How long the driver thread may sleep without an event.
    fn sleep_time(&self) -> Duration {
        let mut sleep_time = if self.overloaded.is_empty() { DRIVER_SLEEP_MAX } else { BACKPRESSURE_RETRY_DELAY };
        if let Pace::Open(schedule) = self.pace {
            let now_ns = now_ns();
            let next_ns = schedule.due_ns(schedule.due_count(now_ns));
            sleep_time = sleep_time.min(Duration::from_nanos(next_ns.saturating_sub(now_ns)));
        }
        sleep_time
    }

    fn set_due(&mut self, idx: usize) {
        let group = &mut self.groups[idx];
        if !group.due && group.leader.is_some() {
            group.due = true;
            self.due.push(idx);
        }
    }

    fn on(&mut self, event: Event) {
        match event {
            Event::Reply { link, request, reply, now_ns } => self.on_reply(link, request, &reply, now_ns),
            Event::Broken { link } => {
                let broken = self.links.iter().find(|(_, l)| l.number == link).map(|(node, _)| *node);
                if let Some(node) = broken {
                    self.on_disconnect(node);
                }
            }
            Event::Leaders(leaders) => {
                self.is_discovering = false;
                for idx in 0..self.groups.len() {
                    let group = &mut self.groups[idx];
                    if group.leader.is_none()
                        && let Some(node) = leaders.get(&group.stream.group).copied()
                        && self.connect(node)
                    {
                        self.groups[idx].leader = Some(node);
                        self.set_due(idx);
                    }
                }
            }
            Event::Stop => unreachable!("the loop takes it"),
        }
    }

    fn on_reply(&mut self, link: u64, request: u64, reply: &ReplyV1, now_ns: u64) {
        let Some((node, link)) = self.links.iter_mut().find(|(_, l)| l.number == link) else { return };
        let Some((idx, chunk)) = link.in_flight.remove(&request) else { return };
        let node = *node;
        let (completion, known) = match reply {
            ReplyV1::Committed { .. } => (Completion::Committed, true),
            ReplyV1::Rejected { rejection: RejectionV1::Overloaded { .. }, .. } => (Completion::Refused, true),
            ReplyV1::Rejected { .. } | ReplyV1::Superseded => (Completion::Refused, false),
            _ => (Completion::Unknown, false),
        };
        self.complete(idx, chunk, completion, now_ns);
        let group = &mut self.groups[idx];
        // A late rejection from the old leader says nothing about the new one.
        if !known && group.leader == Some(node) {
            group.leader = None;
        }
        match completion {
            Completion::Refused if known => self.overloaded.push(idx),
            _ => self.set_due(idx),
        }
    }

    fn complete(&mut self, idx: usize, chunk: Chunk, completion: Completion, now_ns: u64) {
        let mut sample = self.sample.lock().expect("no holder panics");
        self.groups[idx].stream.complete(chunk, completion, &self.pace, now_ns, &mut sample);
    }

    /// Handles a lost connection: its requests in flight have unknown outcomes.
    fn on_disconnect(&mut self, node: NodeId) {
        let Some(link) = self.links.remove(&node) else { return };
        let now_ns = now_ns();
        for (idx, chunk) in link.in_flight.into_values() {
            self.complete(idx, chunk, Completion::Unknown, now_ns);
        }
        for group in self.groups.iter_mut().filter(|group| group.leader == Some(node)) {
            group.leader = None;
        }
    }

    fn start_discovery(&mut self) {
        if !self.is_discovering && self.groups.iter().any(|group| group.leader.is_none()) {
            self.is_discovering = self.discovery_tx.send(()).is_ok();
        }
    }

    /// Connects to a node, unless already connected.
    fn connect(&mut self, node: NodeId) -> bool {
        if self.links.contains_key(&node) {
            return true;
        }
        let Some(member) = self.cluster.members.iter().find(|member| member.node == node) else { return false };
        let connected = self
            .cluster
            .connect(*member, self.shard, CONNECT_TIMEOUT)
            .and_then(|sender| Ok((sender.try_clone()?, sender)));
        let (mut receiver, sender) = match connected {
            Ok(both) => both,
            Err(error) => {
                tracing::info!(%error, "no connection yet");
                return false;
            }
        };
        let (number, inbox) = (self.next_link, self.inbox.clone());
        self.next_link += 1;
        std::thread::spawn(move || {
            loop {
                let event = match receiver.receive(RECEIVE_TIMEOUT) {
                    Ok(None) => continue,
                    Ok(Some((request, reply))) => Event::Reply { link: number, request, reply, now_ns: now_ns() },
                    Err(error) => {
                        tracing::info!(%error, "a connection is lost");
                        let _ = inbox.send(Event::Broken { link: number });
                        return;
                    }
                };
                if inbox.send(event).is_err() {
                    return;
                }
            }
        });
        self.links.insert(node, Link { number, sender, in_flight: HashMap::new() });
        true
    }

    /// Sends all due entries, with one write per node.
    fn propose(&mut self) {
        let now_ns = now_ns();
        if let Pace::Open(schedule) = self.pace {
            let (mut seen, shards) = (self.seen, self.cluster.shards.max(1) as u64);
            let first = self.groups.first().map_or(0, |group| group.stream.group);
            for stream in schedule.newly_due(&mut seen, now_ns) {
                if (stream + 1) % shards == self.shard {
                    self.set_due(((stream + 1 - first) / shards) as usize);
                }
            }
            self.seen = seen;
        }
        for idx in std::mem::take(&mut self.overloaded) {
            self.set_due(idx);
        }
        let mut outgoing: HashMap<NodeId, Outgoing> = HashMap::new();
        for idx in std::mem::take(&mut self.due) {
            self.groups[idx].due = false;
            let Some(node) = self.groups[idx].leader else { continue };
            self.fill(idx, now_ns, outgoing.entry(node).or_default());
        }
        for (node, Outgoing { requests, chunks }) in outgoing {
            let link = self.links.get_mut(&node).expect("a leader without a connection is none");
            match link.sender.send(&requests) {
                Ok(first) => link.in_flight.extend((first..).zip(chunks)),
                Err(error) => {
                    tracing::info!(%error, "a connection is lost");
                    // Some requests may have been sent, so their outcome is unknown.
                    chunks.into_iter().for_each(|(idx, chunk)| self.complete(idx, chunk, Completion::Unknown, now_ns));
                    self.on_disconnect(node);
                }
            }
        }
    }

    /// Builds the requests for one group's due entries.
    fn fill(&mut self, idx: usize, now_ns: u64, out: &mut Outgoing) {
        let stream = &mut self.groups[idx].stream;
        let by_bytes = (REQUEST_BYTES_MAX / (self.payload + 4)).max(1);
        let count_max = match self.pace {
            Pace::Closed { window } => by_bytes.min(window.div_ceil(REQUESTS_PER_WINDOW)),
            Pace::Open(_) => by_bytes,
        };
        loop {
            let count = stream.room(&self.pace, now_ns).min(count_max);
            if count == 0 {
                return;
            }
            let Stamp { producer, sequence } = stream.next();
            let mut entries = Entries::new();
            for ahead in 0..count {
                let entry = self.noise.entry(Stamp { producer, sequence: sequence + ahead });
                entries.push(entry).expect("a request is smaller than a batch may be");
            }
            out.chunks.push((idx, stream.take(count, &self.pace, now_ns)));
            out.requests.push(protocol::Request::Append { group: stream.group, session: None, entries });
        }
    }

    fn outcomes(mut self) -> Vec<(GroupId, Acknowledged)> {
        // Requests still in flight count as unknown.
        for node in self.links.keys().copied().collect::<Vec<_>>() {
            self.on_disconnect(node);
        }
        self.groups.iter().map(|group| (group.stream.group, group.stream.outcomes().clone())).collect()
    }
}

/// Starts the leader discovery thread, which queries all nodes once per request.
fn spawn_discovery_thread(cluster: Connector, inbox: Sender<Event>) -> Sender<()> {
    let (ask, asked) = channel();
    std::thread::spawn(move || {
        let members = cluster.members.clone();
        let mut client = cluster.client();
        for () in asked {
            let mut found: HashMap<GroupId, (u64, NodeId)> = HashMap::new();
            for member in &members {
                let Ok(info) = client.info(member.node, INFO_TIMEOUT) else { continue };
                for group in info.groups.iter().filter(|group| 0 < group.epoch) {
                    // An old leader may not know yet that it no longer leads.
                    let best = found.entry(group.group).or_insert((group.epoch, member.node));
                    *best = (*best).max((group.epoch, member.node));
                }
            }
            let leaders = found.into_iter().map(|(group, (_, node))| (group, node)).collect();
            if inbox.send(Event::Leaders(leaders)).is_err() {
                return;
            }
            std::thread::sleep(LEADER_DISCOVERY_PAUSE);
        }
    });
    ask
}

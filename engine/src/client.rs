//! A small blocking client: what the tools and the load generator use.
//!
//! [`NodeClient`] is one connection to one node, with as many requests in flight as its user likes. [`Client`] finds the
//! leader of a group and repeats what is safe to repeat; its [`Appender`] does the same with many batches in flight.

mod appender;
mod connector;
pub mod log_requests;
mod orders;
pub(crate) mod placement;
pub mod protocol;
pub(crate) mod roles;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use synod_transport::frame::{Decoder, append_frame};
use synod_transport::hello::{Hello, HelloStatus, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, Role};
use synod_transport::net::listen::DialError;

use crate::api::batch::Entries;
use crate::api::groups::{directory_number, name_of};
use crate::api::keep::Keep;
use crate::api::limits::{APPEND_PART_BYTES_MAX, ENTRY_BYTES_MAX, LARGE_ENTRY_BYTES_MAX};
use crate::api::membership::Membership;
use crate::api::outcome::{Committed, GroupId, NodeId, Overload, Rejection};
use crate::api::reads::{CommittedEntries, Consistency};
use crate::clock::time_text;
use crate::codec::wire::{CLIENT_REPLY, CLIENT_REQUEST};
use crate::config::hosts;
use crate::config::introductions::Introduction;
use crate::config::{Cluster, Member};
pub use appender::{Appended, Appender};
pub use connector::Connector;
use connector::Stream;
use log_requests::{LogInfo, LogReply, LogRequest, MALFORMED, NodeHealth, PeerInfo, ReaderPlace};
use protocol::{GroupInfoV1, MadeGroupV1, RejectionV1, ReplyV1, Request, SHARDS};
use roles::DENIED;

/// Why a client could not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No connection, or it broke: what was in flight has an unknown outcome.
    #[error("node {node} at {}: {reason}", hosts::show(*.address))]
    Connection {
        /// The node.
        node: NodeId,
        /// Its address.
        address: SocketAddr,
        /// What happened.
        reason: String,
    },
    /// No leader answered in time.
    #[error("{} has no leader that answers after {}: {last}", name_of(*group), time_text(*waited))]
    NoLeader {
        /// The group.
        group: GroupId,
        /// How long the client tried.
        waited: Duration,
        /// The last thing that went wrong.
        last: String,
    },
    /// The cluster has no such node or group.
    #[error("the cluster has no {0}")]
    Unknown(String),
    /// The log begins after the requested index.
    #[error("the log of group {group} was trimmed: it begins at index {first_index}")]
    Trimmed {
        /// The group.
        group: GroupId,
        /// The first index that is still there.
        first_index: u64,
    },
    /// The session has ended: closed, unused for too long, or displaced by others.
    #[error("session {session} of group {group} has expired, and {}", match perhaps_committed {
        true => "whether the last batch was committed before is unknown: look for it in the log, then open a new session",
        false => "the last batch is not committed: append it in a new session",
    })]
    SessionExpired {
        /// The group.
        group: GroupId,
        /// The session.
        session: u64,
        /// Whether the batch may have been committed before: an earlier attempt of this call had an unknown outcome.
        perhaps_committed: bool,
    },
    /// A request failed for good.
    #[error("{0}")]
    Failed(String),
}

const OLDER_RELEASE: &str = "runs an older release, which cannot do this: upgrade it";

impl ClientError {
    /// Whether the node does not know the request yet.
    pub fn is_older_release(&self) -> bool {
        matches!(self, Self::Failed(text) if text.ends_with(OLDER_RELEASE))
    }

    /// Whether a node has proposed a change of groups, placement or voters, and cannot tell what became of it. Usually it has
    /// lost its leadership in between.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Failed(text) if text.contains("was proposed, but its outcome is unknown"))
    }
}

/// One connection to a node.
pub struct NodeClient {
    member: Member,
    stream: Stream,
    decoder: Decoder,
    next_request: u64,
}

impl NodeClient {
    /// Connects to the shard of `group` on a node.
    ///
    /// # Errors
    /// When the node does not answer or refuses.
    pub fn connect(cluster: &Cluster, member: Member, group: GroupId, timeout: Duration) -> Result<Self, ClientError> {
        Connector::from(cluster.clone()).connect(member, group, timeout)
    }

    fn failed(&self, reason: impl ToString) -> ClientError {
        lost(self.member, reason)
    }

    /// A second handle on the same connection, for sending from another thread. One of the two must do all the receiving, and
    /// one all the sending.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn try_clone(&self) -> Result<Self, ClientError> {
        let stream = self.stream.clone();
        Ok(Self { member: self.member, stream, decoder: Decoder::new(), next_request: self.next_request })
    }

    /// Sends requests in one write. They get consecutive ids; the first is returned.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn send(&mut self, requests: &[Request]) -> Result<u64, ClientError> {
        self.send_bodies(requests.iter().map(Request::encode))
    }

    fn send_bodies(&mut self, bodies: impl Iterator<Item = Vec<u8>>) -> Result<u64, ClientError> {
        let first = self.next_request;
        let mut bytes = Vec::new();
        for body in bodies {
            append_frame(&mut bytes, CLIENT_REQUEST, self.next_request, &body);
            self.next_request += 1;
        }
        self.stream.write_all(&bytes).map_err(|error| self.failed(error))?;
        Ok(first)
    }

    /// The next reply: the request's id and the answer. Replies may come in a different order than the requests. `None` when
    /// nothing came for `timeout`.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn receive(&mut self, timeout: Duration) -> Result<Option<(u64, ReplyV1)>, ClientError> {
        self.receive_as(timeout, |body| ReplyV1::decode(body).ok())
    }

    /// Like [`NodeClient::receive`], for replies that `decode` reads.
    fn receive_as<R>(
        &mut self,
        timeout: Duration,
        decode: impl Fn(&[u8]) -> Option<R>,
    ) -> Result<Option<(u64, R)>, ClientError> {
        self.stream
            .socket()
            .set_read_timeout(Some(timeout.max(Duration::from_millis(1))))
            .map_err(|e| self.failed(e))?;
        loop {
            let frame = self.decoder.next().map(|frame| frame.map(|f| (f.header.kind, f.header.tag, decode(f.body))));
            match frame {
                Ok(Some((CLIENT_REPLY, id, Some(reply)))) => return Ok(Some((id, reply))),
                Ok(Some(_)) => return Err(self.failed("sent what is no reply")),
                Err(error) => return Err(self.failed(error)),
                Ok(None) => {}
            }
            match self.stream.read(self.decoder.space()) {
                Ok(0) => return Err(self.failed("closed the connection")),
                Ok(n) => self.decoder.filled(n),
                Err(error) => match error.kind() {
                    std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut => return Ok(None),
                    std::io::ErrorKind::Interrupted => {}
                    _ => return Err(self.failed(error)),
                },
            }
        }
    }

    /// Sends one request and waits for its reply. An append of a single entry too large for a frame goes out in parts; each
    /// part may take `timeout`, and so may the entry.
    ///
    /// # Errors
    /// When the connection is broken or the time is up; the outcome is unknown then.
    pub fn call(&mut self, request: &Request, timeout: Duration) -> Result<ReplyV1, ClientError> {
        if let Request::Append { group, session, entries } = request
            && entries.bytes.len() > ENTRY_BYTES_MAX
        {
            return self.append_in_parts(*group, *session, &entries.bytes, timeout);
        }
        let id = self.send(std::slice::from_ref(request))?;
        self.await_reply(id, timeout, |body| ReplyV1::decode(body).ok())
    }

    /// Sends a request about logs, and waits for the reply: one of its own kind, or one that all releases know.
    fn ask_of_log(&mut self, asked: &LogRequest, timeout: Duration) -> Result<Result<LogReply, ReplyV1>, ClientError> {
        let id = self.send_bodies(std::iter::once(asked.encode()))?;
        let decode = |body: &[u8]| LogReply::decode(body).map(Ok).or_else(|| ReplyV1::decode(body).ok().map(Err));
        match self.await_reply(id, timeout, decode)? {
            Err(ReplyV1::Failed { text }) if text == MALFORMED => {
                Err(ClientError::Failed(format!("node {} {OLDER_RELEASE}", self.member.node)))
            }
            reply => Ok(reply),
        }
    }

    fn await_reply<R>(
        &mut self,
        id: u64,
        timeout: Duration,
        decode: impl Fn(&[u8]) -> Option<R>,
    ) -> Result<R, ClientError> {
        let begin = Instant::now();
        loop {
            match self.receive_as(timeout.saturating_sub(begin.elapsed()), &decode)? {
                Some((of, reply)) if of == id => return Ok(reply),
                // An answer to an earlier call that has given up.
                Some(_) => {}
                None if begin.elapsed() >= timeout => return Err(self.failed("does not answer")),
                None => {}
            }
        }
    }
}

impl NodeClient {
    /// Appends one large entry, with a few parts in flight at a time, until one is refused.
    fn append_in_parts(
        &mut self,
        group: GroupId,
        session: Option<(u64, u64)>,
        entry: &[u8],
        timeout: Duration,
    ) -> Result<ReplyV1, ClientError> {
        let total = u32::try_from(entry.len()).map_err(|_| ClientError::Failed(TOO_LARGE.into()))?;
        let mut parts = (0..).step_by(APPEND_PART_BYTES_MAX).zip(entry.chunks(APPEND_PART_BYTES_MAX));
        let (mut flying, mut last) = (VecDeque::new(), None);
        loop {
            while flying.len() < PARTS_FLYING
                && let Some((offset, bytes)) = parts.next()
            {
                let ends = offset as usize + bytes.len() == entry.len();
                let id = self.send(&[Request::AppendPart { group, session, total, offset, bytes: bytes.to_vec() }])?;
                flying.push_back(id);
                last = ends.then_some(id);
            }
            let Some(reply) = self.reply_to(&mut flying, timeout)? else { continue };
            match reply {
                (id, reply) if Some(id) == last => return Ok(reply),
                (_, ReplyV1::Done) => {}
                (_, refused) => return Ok(refused),
            }
        }
    }

    /// Reads a large entry, with a few parts in flight at a time. Gives the reply that says why if a part cannot be had.
    fn read_in_parts(
        &mut self,
        group: GroupId,
        index: u64,
        count: u32,
        timeout: Duration,
    ) -> Result<Result<Vec<u8>, ReplyV1>, ClientError> {
        let mut entry = Vec::new();
        let (mut next, mut came) = (0, BTreeMap::new());
        let mut flying = VecDeque::new();
        for part in 0..count {
            while next < count && flying.len() < PARTS_FLYING {
                flying.push_back(self.send(&[Request::ReadPart { group, index, part: next }])?);
                next += 1;
            }
            while !came.contains_key(&part) {
                match self.reply_to(&mut flying, timeout)? {
                    Some((_, ReplyV1::Part { part, bytes, .. })) => {
                        came.insert(part, bytes);
                    }
                    Some((_, other)) => return Ok(Err(other)),
                    None => {}
                }
            }
            entry.extend_from_slice(&came.remove(&part).expect("it is there now"));
            if entry.len() > LARGE_ENTRY_BYTES_MAX {
                return Err(self.failed("sent an entry over the limit"));
            }
        }
        Ok(Ok(entry))
    }

    /// The next reply to one of several requests; `None` if it belonged to another request, which has been given up.
    fn reply_to(
        &mut self,
        flying: &mut VecDeque<u64>,
        timeout: Duration,
    ) -> Result<Option<(u64, ReplyV1)>, ClientError> {
        let Some((id, reply)) = self.receive(timeout)? else { return Err(self.failed("does not answer")) };
        let before = flying.len();
        flying.retain(|of| *of != id);
        Ok((flying.len() < before).then_some((id, reply)))
    }
}

/// Parts of a large entry that are in flight at a time.
const PARTS_FLYING: usize = 4;
const TOO_LARGE: &str = "an entry is larger than 64 MiB";
/// How long connecting to a node may take.
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// How long a node may take to answer, on top of the time that it was given for the request itself.
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// There is no connection to a node.
fn lost(member: Member, reason: impl ToString) -> ClientError {
    let Member { node, address } = member;
    ClientError::Connection { node, address, reason: reason.to_string() }
}

/// The hello of a cluster's client to a node whose shard of `group` it wants.
pub(crate) fn client_hello(cluster: u128, node: NodeId, group: GroupId, shards: usize) -> Hello {
    Hello {
        role: Role::Client,
        version_min: PROTOCOL_VERSION_MIN,
        version_max: PROTOCOL_VERSION_MAX,
        cluster,
        node: 0,
        incarnation: 0,
        boot: 0,
        target_node: node,
        target_incarnation: 0,
        shard: (group % shards.max(1) as u64) as u32,
        shard_count: shards.max(1) as u32,
        first_shards: 0,
        groups: 0,
        phase_2: 0,
        replacement: false,
        founder: false,
        founding: 0,
        replica: 0,
        rules: Vec::new(),
        target_replica: 0,
        seen_replica: 0,
        wal_sequence_seen: 0,
    }
}

/// A duration as requests encode it; one that is too long becomes the longest possible.
fn milliseconds(of: Duration) -> u32 {
    u32::try_from(of.as_millis()).unwrap_or(u32::MAX)
}

/// What one node reports about itself.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The node.
    pub node: NodeId,
    /// Its process.
    pub process: u32,
    /// All its groups, by number.
    pub groups: Vec<GroupInfoV1>,
}

/// A client of a cluster.
pub struct Client {
    cluster: Connector,
    timeout: Duration,
    connections: HashMap<(NodeId, u64), NodeClient>,
    leaders: HashMap<GroupId, NodeId>,
    /// The node that last took an order or said where a group is.
    informant: Option<NodeId>,
}

impl Client {
    /// A client of the nodes in `cluster`. It connects when it needs to, without TLS: for that, see [`Connector`].
    pub fn new(cluster: Cluster) -> Self {
        Self::of(cluster.into())
    }

    fn of(cluster: Connector) -> Self {
        Self {
            cluster,
            timeout: Duration::from_secs(30),
            connections: HashMap::new(),
            leaders: HashMap::new(),
            informant: None,
        }
    }

    /// How long a call may keep trying; 30 s by default.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// The cluster that it is a client of.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// How it connects: to make more clients like it.
    pub fn connector(&self) -> &Connector {
        &self.cluster
    }

    /// Asks one node.
    ///
    /// # Errors
    /// When it cannot be reached or does not answer.
    pub fn call(&mut self, node: NodeId, request: &Request, timeout: Duration) -> Result<ReplyV1, ClientError> {
        self.over(node, request.group(), timeout, |connection| connection.call(request, timeout))
    }

    /// Does something over the connection to a group's shard on a node, connecting first if necessary.
    fn over<R>(
        &mut self,
        node: NodeId,
        group: GroupId,
        timeout: Duration,
        ask: impl FnOnce(&mut NodeClient) -> Result<R, ClientError>,
    ) -> Result<R, ClientError> {
        let member = self.cluster.find(node)?;
        let shard = group % self.cluster.shards.max(1) as u64;
        let key = (node, shard);
        if !self.connections.contains_key(&key) {
            let limit = timeout.min(CONNECT_TIME);
            self.connections.insert(key, self.cluster.connect(member, group, limit)?);
        }
        let connection = self.connections.get_mut(&key).expect("it is there now");
        let reply = ask(connection);
        if reply.is_err() {
            self.connections.remove(&key);
        }
        reply
    }

    /// Dials a node to find out whether it refuses this client for good, and why: it belongs to another cluster, has another
    /// number, or speaks other protocol versions. `None` when it accepts the client, or cannot be reached just now.
    pub fn refusal(&self, node: NodeId) -> Option<String> {
        match self.cluster.knock(member(&self.cluster, node).ok()?, 0, CONNECT_TIME).ok()?.err()? {
            DialError::Refused { reply, .. } if reply.status != HelloStatus::Busy => Some(reply.text),
            DialError::Handshake { source, .. } if source.is_denial() => Some(source.to_string()),
            _ => None,
        }
    }

    /// Opens a session in a group and gives its id. If an answer is lost, an unused session may remain; it ends by itself.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub fn open_session(&mut self, group: GroupId) -> Result<u64, ClientError> {
        match self.ask_leader(group, &Request::OpenSession { group })?.0 {
            ReplyV1::Committed { slot, .. } => Ok(slot),
            reply => Err(ClientError::Failed(format!("opening a session in group {group} was answered {reply:?}"))),
        }
    }

    /// Ends a session.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub fn close_session(&mut self, group: GroupId, session: u64) -> Result<(), ClientError> {
        self.ask_leader(group, &Request::CloseSession { group, session }).map(|_| ())
    }

    /// Appends entries exactly once, in a session; `sequence` is the number of the first entry, counted from 1. While the
    /// outcome is unknown, the append is repeated. `None`: the session committed the entries before, at a position that is no
    /// longer remembered.
    ///
    /// # Errors
    /// When no leader answers in time, the session has ended, or the sequence number does not follow on from it.
    pub fn append(
        &mut self,
        group: GroupId,
        session: u64,
        sequence: u64,
        entries: &Entries,
    ) -> Result<Option<Committed>, ClientError> {
        let request = Request::Append { group, session: Some((session, sequence)), entries: entries.clone() };
        let (reply, perhaps_committed) = self.ask_leader(group, &request)?;
        match reply {
            ReplyV1::Committed { slot, first_index, count } => Ok(Some(Committed { slot, first_index, count })),
            ReplyV1::Duplicate => Ok(None),
            ReplyV1::SessionExpired => Err(ClientError::SessionExpired { group, session, perhaps_committed }),
            reply => Err(not_next(group, session, sequence, &reply)),
        }
    }

    /// Asks the leader of a group, whichever node that is, until the outcome is known: for requests that are safe to repeat.
    /// Gives the answer, and whether an earlier attempt may have taken effect.
    fn ask_leader(&mut self, group: GroupId, request: &Request) -> Result<(ReplyV1, bool), ClientError> {
        // A large entry takes a while, even on a healthy node.
        let bytes = if let Request::Append { entries, .. } = request { entries.bytes.len() } else { 0 };
        let patience = appender::patience(bytes);
        self.try_leaders(group, |client, node| client.call(node, request, patience))
    }

    /// Like [`Client::ask_leader`], for any request that gets the answer of an append.
    fn try_leaders(
        &mut self,
        group: GroupId,
        ask: impl Fn(&mut Self, NodeId) -> Result<ReplyV1, ClientError>,
    ) -> Result<(ReplyV1, bool), ClientError> {
        let start = Instant::now();
        let mut search = Search::new(self.leaders.remove(&group));
        let mut unknown = false;
        while start.elapsed() < self.timeout {
            let node = search.node(&self.cluster);
            let mut pause = Duration::from_millis(20);
            match ask(self, node) {
                Ok(
                    reply @ (ReplyV1::Committed { .. }
                    | ReplyV1::Duplicate
                    | ReplyV1::SessionExpired
                    | ReplyV1::OutOfSession),
                ) => {
                    self.leaders.insert(group, node);
                    return Ok((reply, unknown));
                }
                Ok(ReplyV1::Rejected {
                    rejection: rejection @ (RejectionV1::TooLarge | RejectionV1::Refused), ..
                }) => {
                    self.leaders.insert(group, node);
                    let is_refused = rejection == RejectionV1::Refused;
                    return Err(if is_refused { refused(unknown) } else { ClientError::Failed(TOO_LARGE.into()) });
                }
                Ok(ReplyV1::Rejected { rejection, leader }) => {
                    pause = search.rejected(&self.cluster, group, node, rejection, leader)?;
                }
                // Another try would fail in the same way.
                Err(error @ ClientError::Failed(_)) => return Err(error),
                Ok(ReplyV1::Failed { text }) if text.starts_with(DENIED) => return Err(ClientError::Failed(text)),
                // After any of these answers it is safe to repeat the request.
                Ok(reply) => {
                    unknown |= !matches!(reply, ReplyV1::Superseded);
                    search.last = format!("node {node} answered {reply:?}");
                }
                Err(error) => {
                    unknown = true;
                    search.lose(&error);
                }
            }
            std::thread::sleep(pause);
        }
        Err(ClientError::NoLeader { group, waited: start.elapsed(), last: search.last })
    }

    /// Reads what `node` has applied of a group from `from_index` on, waiting up to `wait` for it.
    ///
    /// # Errors
    /// When the node does not answer, or has trimmed these entries.
    pub fn read(
        &mut self,
        node: NodeId,
        group: GroupId,
        from_index: u64,
        wait: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        self.read_within(node, group, from_index, wait, ANSWER_TIME)
    }

    /// Like [`Client::read`], for callers who do not want to wait long for a node that hangs: beyond the time that it may
    /// wait for entries, the node may be silent for `answer`.
    ///
    /// # Errors
    /// The same as for [`Client::read`].
    pub fn read_within(
        &mut self,
        node: NodeId,
        group: GroupId,
        from_index: u64,
        wait: Duration,
        answer: Duration,
    ) -> Result<CommittedEntries, ClientError> {
        let request = Request::Read { group, from_index, bytes_max: 1 << 20, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(answer))? {
            ReplyV1::InParts { index, parts, next_index } => {
                let read =
                    self.over(node, group, answer, |connection| connection.read_in_parts(group, index, parts, answer));
                let bytes = match read? {
                    Ok(bytes) => bytes,
                    Err(ReplyV1::Trimmed { first_index }) => return Err(ClientError::Trimmed { group, first_index }),
                    Err(reply) => return Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
                };
                let entries = Entries { ends: smallvec::smallvec![bytes.len() as u32], bytes };
                Ok(CommittedEntries { first_index: index, entries, next_index, parts: 0 })
            }
            ReplyV1::Entries { first_index, next_index, ends, bytes } => {
                let entries = Entries::from_parts(ends, bytes)
                    .ok_or_else(|| ClientError::Failed(format!("node {node} sent malformed entries")))?;
                Ok(CommittedEntries { first_index, entries, next_index, parts: 0 })
            }
            ReplyV1::Trimmed { first_index } => Err(ClientError::Trimmed { group, first_index }),
            ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Who votes in a group, as its leader knows it.
    ///
    /// # Errors
    /// When no leader answers in time.
    pub fn membership(&mut self, group: GroupId) -> Result<Membership, ClientError> {
        let (leader, _) = self.leader(group)?;
        match self.call(leader, &Request::Membership { group }, Duration::from_secs(5))? {
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => membership(leader, reply),
        }
    }

    /// The groups that were created at run time, by number, as a node knows them.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn made_groups(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<MadeGroupV1>, ClientError> {
        let mut made = Vec::new();
        for shard in 0..self.shards(node, timeout)? {
            let mut next = Some(0);
            while let Some(behind) = next {
                match self.call(node, &Request::Groups { group: SHARDS + shard, behind }, timeout)? {
                    ReplyV1::Groups { groups } => {
                        next = goes_on(node, behind, groups.last().map(|made| made.group))?;
                        made.extend(groups);
                    }
                    reply => return Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
                }
            }
        }
        made.sort_unstable_by_key(|group: &MadeGroupV1| group.group);
        Ok(made)
    }

    /// How many shards a node has: this may have changed since the cluster's file was written.
    fn shards(&mut self, node: NodeId, timeout: Duration) -> Result<u64, ClientError> {
        match self.call(node, &Request::Info { group: 0, behind: 0 }, timeout)? {
            ReplyV1::Info { shards, .. } => Ok(u64::from(shards)),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Sets how a group's log keeps its entries from now on, on all nodes.
    ///
    /// # Errors
    /// When no leader answers in time, or the leader runs an older release.
    pub fn keep_log(&mut self, group: GroupId, keep: Keep) -> Result<(), ClientError> {
        if directory_number(group).is_some() {
            let name = name_of(group);
            return Err(ClientError::Failed(format!("{name} has no entries: only a group can be told to keep them")));
        }
        // Other nodes may still run an older release, and would not say who leads.
        let (leader, _) = self.leader(group)?;
        self.leaders.insert(group, leader);
        let asked = LogRequest::Keep { group, keep };
        let limit = Duration::from_secs(5);
        let ask = |client: &mut Self, node| {
            let reply = client.over(node, group, limit, |connection| connection.ask_of_log(&asked, limit))?;
            Ok(reply.map_or_else(|reply| reply, |reply| ReplyV1::Failed { text: format!("{reply:?}") }))
        };
        self.try_leaders(group, ask).map(drop)
    }

    /// What a node holds of its groups' logs, by group number.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn logs(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<LogInfo>, ClientError> {
        let ask = |group, after| LogRequest::Logs { group, after };
        let mut all = self.all_of(node, timeout, ask, |reply| match reply {
            LogReply::Logs { logs } => Some((logs.last().map(|log| log.group), logs)),
            _ => None,
        })?;
        all.sort_unstable_by_key(|log| log.group);
        Ok(all)
    }

    /// What a node holds of a group's log; `None` when there is no such group on it.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn log(&mut self, node: NodeId, group: GroupId, timeout: Duration) -> Result<Option<LogInfo>, ClientError> {
        match self.ask_of_log(node, &LogRequest::Logs { group, after: 0 }, timeout)? {
            LogReply::Logs { logs } => Ok(logs.first().copied()),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Makes a node keep its log of a group from `index` on, or from its beginning if that is later, and returns what the log
    /// then holds. The hold ends after `lease`, a minute at most, unless it is renewed with the same `id`; a zero `lease` ends
    /// it now. It also ends when the node restarts, or when the log has three quarters of `wal_mib_max` or the disk is full.
    ///
    /// # Errors
    /// When the node does not answer, runs an older release, or has no room to hold the log.
    pub fn hold_log(
        &mut self,
        node: NodeId,
        group: GroupId,
        id: u64,
        index: u64,
        lease: Duration,
        timeout: Duration,
    ) -> Result<LogInfo, ClientError> {
        match self.ask_of_log(node, &LogRequest::Hold { group, id, index, lease_ms: milliseconds(lease) }, timeout)? {
            LogReply::Logs { logs } => logs.first().copied().ok_or_else(|| ClientError::Unknown(name_of(group))),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// The readers' places that a node stores, of one group or of all, by group number.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn readers(
        &mut self,
        node: NodeId,
        group: Option<GroupId>,
        timeout: Duration,
    ) -> Result<Vec<ReaderPlace>, ClientError> {
        let ask = |group, after| LogRequest::Readers { group, after };
        let take = |reply| match reply {
            LogReply::Readers { readers } => Some((readers.last().map(|reader: &ReaderPlace| reader.group), readers)),
            _ => None,
        };
        let mut all = match group {
            None => self.all_of(node, timeout, ask, take)?,
            Some(group) => {
                let reply = self.ask_of_log(node, &ask(group, 0), timeout)?;
                take(reply).ok_or_else(|| ClientError::Failed(format!("node {node} answered something else")))?.1
            }
        };
        all.sort_by(|a, b| (a.group, &a.name).cmp(&(b.group, &b.name)));
        Ok(all)
    }

    /// Makes a node store the place of a reader, which is the first index that it has not read, and keep its log from there
    /// on: see [`Handle::place_reader`](crate::Handle::place_reader). The place is durable when this gives `Ok`.
    ///
    /// # Errors
    /// When the node does not answer, runs an older release, or cannot do it: the text says why.
    pub fn place_reader(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        index: u64,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.ask_of_log(node, &LogRequest::PlaceReader { group, index, name: name.to_owned() }, timeout).map(drop)
    }

    /// Makes a node forget a reader, if it knows it.
    ///
    /// # Errors
    /// The same as for [`Client::place_reader`].
    pub fn drop_reader(
        &mut self,
        node: NodeId,
        group: GroupId,
        name: &str,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.ask_of_log(node, &LogRequest::DropReader { group, name: name.to_owned() }, timeout).map(drop)
    }

    /// The other nodes, as `node` sees them: whether it is connected to them, and whether its groups wait for them.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn peers(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<PeerInfo>, ClientError> {
        match self.ask_of_log(node, &LogRequest::Peers, timeout)? {
            LogReply::Peers { peers } => Ok(peers),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// How a node is.
    ///
    /// # Errors
    /// When the node does not answer, or runs an older release.
    pub fn health(&mut self, node: NodeId, timeout: Duration) -> Result<NodeHealth, ClientError> {
        match self.ask_of_log(node, &LogRequest::Health, timeout)? {
            LogReply::Health { health } => Ok(health),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Asks a node about logs; a failure reported by the node becomes an error here.
    fn ask_of_log(&mut self, node: NodeId, asked: &LogRequest, timeout: Duration) -> Result<LogReply, ClientError> {
        match self.over(node, asked.group(), timeout, |connection| connection.ask_of_log(asked, timeout))? {
            Ok(LogReply::Failed { text }) | Err(ReplyV1::Failed { text }) => {
                Err(ClientError::Failed(format!("node {node}: {text}")))
            }
            Ok(reply) => Ok(reply),
            Err(reply) => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Asks all shards of a node for their lists, part by part. `take` returns the last group of a part, and the part.
    fn all_of<T>(
        &mut self,
        node: NodeId,
        timeout: Duration,
        ask: impl Fn(GroupId, GroupId) -> LogRequest,
        take: impl Fn(LogReply) -> Option<(Option<GroupId>, Vec<T>)>,
    ) -> Result<Vec<T>, ClientError> {
        let mut all = Vec::new();
        for shard in 0..self.shards(node, timeout)? {
            let mut next = Some(0);
            while let Some(after) = next {
                let reply = self.ask_of_log(node, &ask(SHARDS + shard, after), timeout)?;
                let (last, part) =
                    take(reply).ok_or_else(|| ClientError::Failed(format!("node {node} answered something else")))?;
                next = goes_on(node, after, last)?;
                all.extend(part);
            }
        }
        Ok(all)
    }

    /// Introduces a node to `node`, which tells the others; returns the introduction that then applies to it. Telling several
    /// nodes, or repeating it, does no harm. If the address names a host, the nodes get the address that it has now.
    ///
    /// # Errors
    /// When `node` does not answer, or refuses: the text says why.
    pub fn introduce(
        &mut self,
        node: NodeId,
        member: Member,
        witness: bool,
        timeout: Duration,
    ) -> Result<Introduction, ClientError> {
        let member = hosts::looked_up(member, CONNECT_TIME).map_err(|error| ClientError::Failed(error.to_string()))?;
        let introduced = self.introduced(node, &Request::Introduce { group: 0, member, witness }, timeout)?;
        introduced.first().copied().ok_or_else(|| ClientError::Failed(format!("node {node} has answered nothing")))
    }

    /// The nodes that were introduced, by number, as `node` knows it.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn introductions(&mut self, node: NodeId, timeout: Duration) -> Result<Vec<Introduction>, ClientError> {
        self.introduced(node, &Request::Introductions { group: 0 }, timeout)
    }

    fn introduced(
        &mut self,
        node: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<Vec<Introduction>, ClientError> {
        match self.call(node, request, timeout)? {
            ReplyV1::Introduced { nodes } => {
                let list = nodes.iter().map(protocol::IntroductionV1::decode).collect::<Option<_>>();
                list.ok_or_else(|| ClientError::Failed(format!("node {node} sent what is no address")))
            }
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Makes `node` free what its log holds of a group before an entry; gives the index at which the log then begins.
    ///
    /// # Errors
    /// When the node does not answer, or something prevents the trimming.
    pub fn trim(&mut self, node: NodeId, group: GroupId, before: u64, wait: Duration) -> Result<u64, ClientError> {
        let request = Request::Trim { group, before, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(ANSWER_TIME))? {
            ReplyV1::Trimmed { first_index } => Ok(first_index),
            ReplyV1::Failed { text } => Err(ClientError::Failed(text)),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// Waits until `node` has applied everything in a group that the consistency requires.
    ///
    /// # Errors
    /// When the node does not answer, or does not get that far in time.
    pub fn read_index(
        &mut self,
        node: NodeId,
        group: GroupId,
        consistency: Consistency,
        wait: Duration,
    ) -> Result<u64, ClientError> {
        let request = Request::ReadPoint { group, consistency, wait_ms: milliseconds(wait) };
        match self.call(node, &request, wait.saturating_add(ANSWER_TIME))? {
            ReplyV1::Point { index, .. } => Ok(index),
            ReplyV1::Failed { text } => Err(ClientError::Failed(format!("node {node}: {text}"))),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// What a node reports about itself and its groups.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn info(&mut self, node: NodeId, timeout: Duration) -> Result<NodeInfo, ClientError> {
        let mut info = NodeInfo { node, process: 0, groups: Vec::new() };
        let mut shards = 1;
        let mut shard = 0;
        while shard < shards {
            let mut next = Some(0);
            while let Some(behind) = next {
                match self.call(node, &Request::Info { group: SHARDS + shard, behind }, timeout)? {
                    ReplyV1::Info { process, shards: all, groups, .. } => {
                        info.process = process;
                        shards = u64::from(all);
                        next = goes_on(node, behind, groups.last().map(|info| info.group))?;
                        info.groups.extend(groups);
                    }
                    reply => return Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
                }
            }
            shard += 1;
        }
        info.groups.sort_by_key(|g| g.group);
        Ok(info)
    }

    /// What a node knows of a group, or of a directory; `None` when there is none with this name.
    ///
    /// # Errors
    /// When the node does not answer.
    pub fn group_info(
        &mut self,
        node: NodeId,
        group: GroupId,
        timeout: Duration,
    ) -> Result<Option<GroupInfoV1>, ClientError> {
        match self.call(node, &Request::Info { group, behind: 0 }, timeout)? {
            ReplyV1::Info { groups, .. } => Ok(groups.into_iter().find(|info| info.group == group)),
            reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
        }
    }

    /// The node that leads a group or a directory and takes proposals, and what that node says of it.
    ///
    /// # Errors
    /// When there is no such node in time.
    pub fn leader(&mut self, group: GroupId) -> Result<(NodeId, GroupInfoV1), ClientError> {
        let start = Instant::now();
        let mut last = String::from("no node leads");
        let mut missed = 0;
        while start.elapsed() < self.timeout {
            let mut nodes: VecDeque<NodeId> = self.cluster.members.iter().map(|member| member.node).collect();
            let mut asked = BTreeSet::new();
            while let Some(node) = nodes.pop_front() {
                if !asked.insert(node) {
                    continue;
                }
                match self.group_info(node, group, Duration::from_secs(2)) {
                    Ok(Some(found)) if found.leader == node && found.epoch > 0 => return Ok((node, found)),
                    // The cluster file may lack the leader.
                    Ok(Some(found)) => nodes.extend(Some(found.leader).filter(|leader| *leader > 0)),
                    Ok(None) => {
                        self.informant = Some(node);
                        match self.locate(group) {
                            Ok(Some(of)) if of.policy.is_some() && !of.is_dropped() => {
                                nodes = [of.nodes, of.leaving].concat().into_iter().chain(nodes).collect()
                            }
                            // It may just be moving from one shard to another.
                            _ if missed < self.cluster.members.len() => missed += 1,
                            _ => return Err(ClientError::Unknown(name_of(group))),
                        }
                    }
                    Err(error) => last = error.to_string(),
                }
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Err(ClientError::NoLeader { group, waited: start.elapsed(), last })
    }
}

/// Finds the node to ask next when only a group's leader can help, and remembers why it has not worked so far.
struct Search {
    leader: Option<NodeId>,
    turn: usize,
    /// Nodes that do not know the group.
    without: BTreeSet<NodeId>,
    last: String,
}

impl Search {
    fn new(leader: Option<NodeId>) -> Self {
        Self { leader, turn: 0, without: BTreeSet::new(), last: "no node was asked".into() }
    }

    fn node(&mut self, cluster: &Cluster) -> NodeId {
        self.leader.unwrap_or_else(|| {
            self.turn += 1;
            cluster.members[self.turn % cluster.members.len()].node
        })
    }

    /// A node could not be asked, or did not answer.
    fn lose(&mut self, error: &ClientError) {
        self.last = error.to_string();
        self.leader = None;
    }

    /// A node has refused to propose a request. Gives the pause before the next try.
    fn rejected(
        &mut self,
        cluster: &Cluster,
        group: GroupId,
        node: NodeId,
        rejection: RejectionV1,
        leader: NodeId,
    ) -> Result<Duration, ClientError> {
        match rejection {
            RejectionV1::NotLeader => {
                self.last = format!("node {node} does not lead");
                self.leader = (leader > 0 && leader != node).then_some(leader);
                Ok(Duration::from_millis(if self.leader.is_some() { 1 } else { 20 }))
            }
            // A group that was just created is not on every node yet.
            RejectionV1::UnknownGroup => {
                self.without.insert(node);
                if 2 * self.without.len() > cluster.members.len() {
                    return Err(ClientError::Unknown(format!("group {group}")));
                }
                self.last = format!("node {node} knows no such group");
                self.leader = None;
                Ok(Duration::from_millis(20))
            }
            RejectionV1::Overloaded { what, retry_after_ms } => {
                let what = Overload::ALL.get(usize::from(what)).map_or_else(String::new, Overload::to_string);
                self.last = format!("node {node} is overloaded: {what}");
                Ok(Duration::from_millis(u64::from(retry_after_ms).clamp(1, 1000)))
            }
            other => {
                self.last = format!("node {node} answered {other:?}");
                Ok(Duration::from_millis(20))
            }
        }
    }
}

fn member(cluster: &Cluster, node: NodeId) -> Result<Member, ClientError> {
    let member = cluster.members.iter().find(|member| member.node == node).copied();
    member.ok_or_else(|| ClientError::Unknown(format!("node {node}")))
}

/// The state machine refuses the entries.
fn refused(perhaps_committed: bool) -> ClientError {
    let before = if perhaps_committed { "; an earlier try of this append may have been committed" } else { "" };
    ClientError::Failed(format!("{}{before}", Rejection::Refused))
}

/// The sequence number does not follow on from the session's.
fn not_next(group: GroupId, session: u64, sequence: u64, reply: &ReplyV1) -> ClientError {
    ClientError::Failed(format!(
        "sequence {sequence} of session {session} in group {group} was answered {reply:?}: repeat first what comes before \
         it"
    ))
}

/// The group after which to ask for the next part of a list, when the part after `behind` ended with `last`; `None` at the
/// end of the list.
fn goes_on(node: NodeId, behind: GroupId, last: Option<GroupId>) -> Result<Option<GroupId>, ClientError> {
    match last {
        Some(last) if last <= behind => {
            Err(ClientError::Failed(format!("node {node} was asked for the groups behind {behind} and told of others")))
        }
        last => Ok(last),
    }
}

/// The voters in a node's answer.
fn membership(node: NodeId, reply: ReplyV1) -> Result<Membership, ClientError> {
    match reply {
        ReplyV1::Membership { version, phase_1, phase_2, majority, voters, witnesses, learners } => {
            let (phase_1, phase_2) = (phase_1 as usize, phase_2 as usize);
            Ok(Membership { version, phase_1, phase_2, majority, voters, witnesses, learners })
        }
        reply => Err(ClientError::Failed(format!("node {node} answered {reply:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use synod_transport::hello::HelloReply;
    use synod_transport::net::listen::{Listener, ServingListener, reply};
    use synod_transport::net::socket::Socket;

    use super::*;

    /// Answers like a node of the first release, which does not know [`LogRequest`].
    fn answer(stream: &mut TcpStream) -> Option<()> {
        let mut decoder = Decoder::new();
        loop {
            while let Some(frame) = decoder.next().ok()? {
                let asked = Request::decode(frame.body);
                let told = match asked {
                    Ok(_) => ReplyV1::Info { node: 1, process: 7, shards: 1, groups: Vec::new() },
                    Err(_) => ReplyV1::Failed { text: "malformed request".into() },
                };
                let mut bytes = Vec::new();
                append_frame(&mut bytes, CLIENT_REPLY, frame.header.tag, &told.encode());
                stream.write_all(&bytes).ok()?;
                asked.ok()?;
            }
            let read = stream.read(decoder.space()).ok().filter(|read| *read > 0)?;
            decoder.filled(read);
        }
    }

    /// A node that accepts every client.
    pub(super) fn serve(answer: impl Fn(&mut TcpStream) + Send + Sync + 'static) -> ServingListener {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let serving = listener.serve(move |_, mut socket| {
            let welcome = HelloReply {
                status: HelloStatus::Ok,
                node: 1,
                incarnation: 1,
                boot: 1,
                shard_count: 1,
                first_shards: 1,
                replacement: false,
                founder: true,
                founding: 0,
                replica: 1,
                rules: Vec::new(),
                target_replica: 0,
                seen_replica: 0,
                wal_sequence_seen: 0,
                text: String::new(),
            };
            reply(&socket, &welcome).unwrap();
            if let Socket::Tcp(stream) = &mut socket {
                answer(stream);
            }
        });
        serving.unwrap()
    }

    /// A client of the nodes that listen there.
    pub(super) fn client_of(nodes: &[&ServingListener]) -> Client {
        let members = (1..).zip(nodes).map(|(node, of)| Member { node, address: of.local_addr() }).collect();
        Client::new(Cluster { cluster: "1".repeat(32), groups: 1, shards: 1, members })
    }

    fn older_node() -> (ServingListener, Client) {
        let serving = serve(|stream| {
            let _ = answer(stream);
        });
        let client = client_of(&[&serving]);
        (serving, client)
    }

    #[test]
    fn an_older_node_is_named_and_answers_what_it_knows_as_before() {
        let (node, mut client) = older_node();
        let limit = Duration::from_secs(5);
        for _ in 0..2 {
            for refused in [
                client.logs(1, limit).map(drop),
                client.readers(1, Some(1), limit).map(drop),
                client.place_reader(1, 1, "reader", 5, limit),
            ] {
                let text = refused.unwrap_err().to_string();
                assert!(text.contains("node 1 runs an older release"), "{text}");
            }
            assert_eq!(client.info(1, limit).unwrap().process, 7);
        }
        assert_eq!(client.refusal(1), None);
        drop((client, node));
    }
}

//! One core's share of a node: its groups, its WAL and its outboxes.
//!
//! Sans-IO: the driver feeds in events (peer bytes, disk completions, proposals, ticks) with the current time, and
//! carries out the resulting disk operations and sends. After each set of events it runs one *turn*:
//! [`Shard::complete`] applies chosen slots and lets producers refill; [`Shard::flush`] closes batches, starts as many
//! WAL frames as allowed, and packs messages for peers into wire frames.
//!
//! Invariants:
//! - A vote is sent only after the WAL frame with its record, and every earlier frame, is durable.
//! - An entry is reported committed only after it is applied on this node.
//! - A group's records are appended, and become durable, in sequence order: `durable <= appended`.

use std::collections::VecDeque;
use std::sync::Arc;

use synod_core::planted::{AnyBug, Bug, is, is_any};
use synod_core::{Action, Body, MemberId, Message, RecordSeq, Replica, Slot, Vote};
use synod_wal::buf::BufPool;
use synod_wal::index::Index;
use synod_wal::ops::{DiskDone, DiskOp};
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader, Records, unchecked_uids};
use synod_wal::writer::{WalError, WalEvent, Writer};

use crate::api::groups::directory_number;
use crate::api::limits::*;
use crate::api::outcome::GroupId;
use crate::api::shard_map::{Placement, ShardMap};
use crate::client::message::ClientRequest;
use crate::codec::persist::record_header;
use crate::codec::wire::{self, ACKS, Ack, HEARTBEAT, HEARTBEAT_ACK, Heartbeat, Incoming, LANE, RECORDS, kind};
use crate::config::introductions::Introduction;
use crate::data_dir::meta::MovedGroup;
use crate::data_dir::seen::Seen;
use crate::marks::{Mark, mark};
use crate::metrics::{Phases, RecordWeighted};
use crate::state::configuration;
use crate::state::group_idx::GroupIdx;
use crate::state::large::Cutting;
use crate::state::payload::Payload;
use crate::state::sessions::command::is_of_users;
use groups::Groups;

pub(crate) mod admission;
pub(crate) mod agreement;
mod announcements;
mod applying;
mod callers;
mod catch_up;
pub(crate) mod catch_up_limit;
#[cfg(feature = "simulation")]
pub(crate) mod census;
pub(crate) mod checkpoints;
mod cleaning;
pub(crate) mod clients;
mod counterparts;
mod deferred;
pub(crate) mod elections;
pub(crate) mod events;
pub(crate) mod feeding;
pub(crate) mod formats;
pub(crate) mod forwarding;
pub(crate) mod frames;
pub(crate) mod group;
pub(crate) mod groups;
mod identity;
mod interest;
pub(crate) mod introductions;
pub(crate) mod lane;
pub(crate) mod large;
mod learners;
pub(crate) mod links;
mod log_info;
pub(crate) mod made;
mod measures;
pub(crate) mod membership;
pub(crate) mod memory;
pub(crate) mod moving;
mod own_log;
mod peers;
pub(crate) mod pins;
mod placement;
pub(crate) mod points;
mod prefetch;
mod prepare;
pub(crate) mod producers;
mod proposals;
mod pulse;
pub(crate) mod reads;
pub(crate) mod recovery;
mod refill;
pub(crate) mod request;
mod requests;
mod rounds;
pub(crate) mod serve;
pub(crate) mod sessions;
mod sleepers;
mod space;
mod stock;
mod summaries;
pub(crate) mod support;
mod timeouts;
pub(crate) mod transfer;
mod trim;
pub(crate) mod trim_orders;

use admission::Admission;
use catch_up_limit::{CatchUpLimit, Progress, Rate};
use checkpoints::{CheckpointPolicy, Checkpoints};
use cleaning::Cleaning;
use clients::Clients;
use counterparts::Nodes;
use deferred::Deferred;
use elections::Elections;
use events::OnEvent;
use feeding::Feeding;
use formats::FormatGuard;
use forwarding::Forwarding;
use frames::{Flying, Frames, Held};
use group::{Group, GroupKind};
use interest::Interest;
use introductions::Introduced;
use lane::{Lanes, Way};
use large::Large;
use links::{Part, Peer};
use made::{MadeGroups, Maker};
use measures::Measures;
use memory::Memory;
use moving::{Moves, Pass};
use own_log::OwnLog;
use placement::Placing;
use points::Points;
use prefetch::Work;
use producers::Producers;
use proposals::Proposals;
use pulse::BEAT_NS;
use reads::Reads;
use sessions::Expiry;
use sleepers::Sleepers;
use space::Space;
use stock::Stock;
use summaries::SummaryQueue;
use support::{Drift, Granted};
use timeouts::Timeouts;
use transfer::Transfers;
use trim::Retention;
use trim_orders::TrimOrder;

/// The inputs of [`Shard::new`].
pub(crate) struct Parts<'a> {
    /// The ids of the other nodes.
    pub(crate) peers: Vec<u64>,
    /// Tracks the highest WAL frame of each peer that a received vote depends on.
    pub(crate) seen: Arc<Seen>,
    /// Includes the shard's catalog groups.
    pub(crate) groups: Vec<Group>,
    pub(crate) maker: Maker,
    pub(crate) writer: Writer,
    pub(crate) index: Index,
    pub(crate) seed: u64,
    pub(crate) memory: Memory,
    pub(crate) cutting: Cutting,
    pub(crate) retain_bytes: u64,
    pub(crate) index_bytes_max: usize,
    pub(crate) expiry: Expiry,
    /// Limits on how long proposals may queue.
    pub(crate) admission: Admission,
    pub(crate) checkpoints: CheckpointPolicy,
    /// Rate limit for catch-up; `None` is unlimited.
    pub(crate) catch_up_limit: Option<Rate>,
    /// The assumed bound on clock drift between nodes.
    pub(crate) clock_drift_percent: u64,
    pub(crate) node: u64,
    /// This shard's number, and the node's shard count.
    pub(crate) shard: (usize, usize),
    pub(crate) shard_map: ShardMap,
    /// The current shard of every group on the node.
    pub(crate) placement: Arc<Placement>,
    /// The node's persisted records of migrated groups.
    pub(crate) moved: &'a [MovedGroup],
}

/// A request from the shard to its driver, other than a disk operation or a send.
#[derive(Debug)]
pub(crate) enum Notice {
    /// A peer sent node registrations that this node has not persisted yet.
    Heard(Vec<Introduction>),
    /// Close this connection: the other end sent invalid data or is not reading.
    Close(u64),
    /// Route a client request through the mailbox, possibly to another shard: connection, request id, request.
    Forward(u64, u64, ClientRequest),
    /// Deliver a migration message to another shard of this node.
    Pass(usize, Pass),
}

/// How long a stopping shard waits for in-flight proposals and WAL writes.
pub(crate) const STOP_NS: u64 = 1_000_000_000;

/// The shard's state when shutdown began.
#[derive(Default)]
struct Stop {
    began_ns: u64,
    /// The id of the newest WAL frame at that time.
    last_frame: u64,
}

pub(crate) struct Shard {
    pub(crate) groups: Groups,
    pub(crate) made: MadeGroups,
    pub(crate) peers: Vec<Peer>,
    nodes: Nodes,
    pub(crate) lanes: Lanes,
    introduced: Introduced,
    pub(crate) writer: Writer,
    pub(crate) index: Index,
    pub(crate) frames: Frames,
    pub(crate) clients: Clients,
    pub(crate) producers: Producers,
    pub(crate) disk_ops: Vec<DiskOp>,
    pub(crate) checkpoints: Checkpoints,
    catch_up_limit: CatchUpLimit,
    pub(crate) notices: Vec<Notice>,
    pub(crate) phases: Phases,
    measures: Measures,
    pub(crate) now_ns: u64,
    pub(crate) started: bool,
    actions: Vec<Action<Payload>>,
    pub(crate) elections: Elections,
    proposals: Proposals,
    deferred: Deferred,
    forwarding: Forwarding,
    interest: Interest,
    sleepers: Sleepers,
    pub(crate) feeding: Feeding,
    /// Groups with slots that are chosen but not yet applied.
    chosen: Vec<GroupIdx>,
    /// Groups that are not [quiescent](announcements): those checked on every maintenance tick, and those with a
    /// deadline.
    beating: Vec<GroupIdx>,
    lingering: VecDeque<(u64, GroupIdx)>,
    /// Above this many non-quiescent groups, [`announcements`] uses its policy for many groups.
    pub(crate) unsettled_max: usize,
    reads: Reads,
    /// Groups with a membership change in progress.
    changing: Vec<GroupIdx>,
    /// The values of each submitted WAL frame that may still be in memory, oldest frame first: (group, last slot).
    cached: VecDeque<Vec<(GroupIdx, Slot)>>,
    memory: Memory,
    pub(crate) large: Large,
    admission: Admission,
    retention: Retention,
    space: Space,
    summaries: SummaryQueue,
    cleaning: Cleaning,
    pub(crate) node: u64,
    shard: (usize, usize),
    pub(crate) shard_map: ShardMap,
    pub(crate) placement: Arc<Placement>,
    pub(crate) moves: Moves,
    pub(crate) placing: Placing,
    beat_due_ns: u64,
    stock: Stock,
    /// The WAL has opened a new segment since the last maintenance tick.
    rolled: bool,
    random: u64,
    /// The fatal error that stops this shard.
    fatal: Option<String>,
    pub(crate) own_log: OwnLog,
    pub(crate) formats: FormatGuard,
    seen: Arc<Seen>,
    /// Tracks when each group's idle sessions expire.
    expiry: Expiry,
    stopping: bool,
    stop: Stop,
    /// The embedder's event listener.
    pub(crate) events: Option<OnEvent>,
    points: Points,
    transfers: Transfers,
    trim_orders: Vec<TrimOrder>,
    drift: Drift,
    timeouts: Timeouts,
    /// No promise is sent before this time: a lease granted before the restart may still be valid.
    promises_from_ns: u64,
}

impl Shard {
    pub(crate) fn new(parts: Parts<'_>) -> Self {
        assert!(parts.shard.0 < parts.shard.1, "the shard number is below the shard count");
        let pool = BufPool::new(parts.memory.pool_bytes());
        let frame_bytes_max = parts.writer.frame_bytes_max();
        let own_log = OwnLog::ending_at(parts.writer.durable_through());
        let mut shard = Self {
            timeouts: Timeouts::new(parts.maker.config.leader_timeout_ms),
            peers: Vec::new(),
            nodes: Nodes::default(),
            lanes: Lanes::default(),
            introduced: Introduced::nobody(parts.node, &parts.peers),

            made: MadeGroups::new(parts.maker, &parts.groups, parts.moved, (parts.shard_map, parts.shard.0)),
            groups: Groups::new(parts.groups, parts.shard_map, parts.shard),
            writer: parts.writer,
            index: parts.index,
            frames: Frames::new(pool, frame_bytes_max),
            clients: Clients::default(),
            producers: Producers::default(),
            disk_ops: Vec::new(),
            checkpoints: Checkpoints::new(parts.checkpoints),
            catch_up_limit: CatchUpLimit::new(parts.catch_up_limit),
            notices: Vec::new(),
            phases: Phases::default(),
            measures: Measures::default(),
            now_ns: 1,
            started: false,
            actions: Vec::new(),
            elections: Elections::default(),
            proposals: Proposals::default(),
            deferred: Deferred::default(),
            forwarding: Forwarding::default(),
            interest: Interest::default(),
            sleepers: Sleepers::default(),
            feeding: Feeding::default(),
            chosen: Vec::new(),
            beating: Vec::new(),
            lingering: VecDeque::new(),

            unsettled_max: announcements::UNSETTLED_MAX,
            reads: Reads::default(),
            changing: Vec::new(),
            cached: VecDeque::new(),
            memory: parts.memory,
            large: Large::new(parts.cutting),
            admission: parts.admission,
            retention: Retention::within(parts.retain_bytes, parts.index_bytes_max),
            space: Space::default(),
            summaries: SummaryQueue::default(),
            cleaning: Cleaning::default(),
            node: parts.node,
            shard: parts.shard,
            shard_map: parts.shard_map,
            placement: parts.placement,
            moves: Moves::default(),
            placing: Placing::default(),
            beat_due_ns: 0,
            stock: Stock::default(),
            rolled: false,
            random: parts.seed | 1,
            fatal: None,
            own_log,
            formats: FormatGuard::default(),
            seen: parts.seen,
            expiry: parts.expiry,
            stopping: false,
            stop: Stop::default(),
            events: None,
            points: Points::default(),
            transfers: Transfers::default(),
            trim_orders: Vec::new(),
            drift: Drift::of_percent(parts.clock_drift_percent),
            promises_from_ns: 0,
        };
        parts.peers.iter().for_each(|node| shard.add_node(*node, Granted::starting_at(parts.seed)));
        shard
    }

    /// Opens the WAL. Elections begin once it is open.
    pub(crate) fn start(&mut self, spares: usize) {
        self.measures.started_ns = self.now_ns;
        self.wait_before_voting();
        self.wait_before_promising();
        self.open_stock(spares);
        self.look_at_placed();
        for at in self.groups.indexes() {
            self.feed_machine(at);
        }
    }

    fn now_us(&self) -> u64 {
        self.now_ns / 1000
    }

    fn draw(&mut self, range: std::ops::Range<u64>) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        range.start + self.random % (range.end - range.start)
    }

    // ---- actions of the Paxos core ----

    /// Passes an event to a group's replica and performs the resulting actions. `received` is the receive buffer that
    /// holds the event's values.
    fn act(
        &mut self,
        at: GroupIdx,
        received: &[u8],
        event: impl FnOnce(&mut Replica<Payload>, &mut Vec<Action<Payload>>),
    ) {
        if self.is_gone(at) || self.groups[at].still {
            return;
        }
        let mut actions = std::mem::take(&mut self.actions);
        debug_assert!(actions.is_empty(), "the previous event's actions were all performed");
        event(&mut self.groups[at].replica, &mut actions);
        let mut rearm = false;
        for action in actions.drain(..) {
            self.perform(at, action, received, &mut rearm);
        }
        self.actions = actions;
        self.arm_timer(at, rearm);
        self.note_election(at);
        self.tell_leader(at);
    }

    fn perform(&mut self, at: GroupIdx, action: Action<Payload>, received: &[u8], rearm: &mut bool) {
        match action {
            Action::Persist { seq, chosen, record } => self.persist(at, seq, chosen, &record, received),
            Action::Send { to, message: Message::Accept { ballot, first, slot, chosen, value } } => {
                self.send_accept(at, to, Message::Accept { ballot, first, slot, chosen, value });
            }
            Action::Send { to, message: Message::LearnRequest { .. } } => self.ask_to_learn(at, to),
            Action::Send { to, message } => self.send_message(at, to, &message),
            Action::SendAfter { seq, to, vote } => {
                let Some(peer) = self.peer_of(at, to) else { return };
                let peer = peer as u16;
                let group = &self.groups[at];
                let early = match &vote {
                    Vote::Prepare { .. } => is(Bug::PrepareLeavesEarly),
                    Vote::Accepted { .. } => is(Bug::AcceptLeavesEarly),
                    Vote::Promise { .. } | Vote::Report { .. } => is(Bug::PromiseLeavesEarly),
                };
                if seq > group.durable
                    && !early
                    && let Some(waits) = self.frames.waits(group.last_frame)
                {
                    waits.push_vote(peer, at, vote);
                } else {
                    self.send_vote(peer, at, &vote, 0);
                }
            }
            Action::Chosen { up_to } => self.on_chosen(at, up_to),
            Action::ServeLearn { to, from, bytes } => {
                if let Some(peer) = self.peer_of(at, to).filter(|peer| self.shares(at, *peer)) {
                    self.serve_learn(at, peer as u16, from, bytes as usize);
                }
            }
            Action::Elected { ballot } => {
                let group = &mut self.groups[at];
                group.elections += 1;
                group.follows = None;
                tracing::debug!(group = group.names.id, %ballot, "elected leader");
                self.expiry.begin(at, group.apply.slot, self.now_ns);
                self.note_stray(at);
                self.beat(at);
            }
            Action::SteppedDown { ballot } => {
                tracing::debug!(group = self.groups[at].names.id, %ballot, "stepped down as leader");
                self.fail_in_flight(at);
            }
            Action::Follows { ballot } => {
                let peer = self.peer_of(at, ballot.member);
                if let Some(peer) = peer {
                    // A message from this leader has just arrived.
                    self.peer_lives(peer);
                }
                let group = &mut self.groups[at];
                (group.follows, group.sent_here) = (peer, None);
            }
            Action::Reconfigured => self.note_configuration(at),
            Action::CaughtUp { learner } => self.give_vote(at, learner),
            Action::RestartTimer => *rearm = true,
        }
    }

    fn send_message(&mut self, at: GroupIdx, to: MemberId, message: &Message<Payload>) {
        let (uid, now_us) = (self.groups[at].names.uid, self.now_us());
        if let Some(peer) = self.peer_of(at, to).filter(|peer| to.learner_peer().is_none() || self.shares(at, *peer)) {
            self.peers[peer].push_control(|out| wire::append_message(out, uid, message), now_us);
        }
    }

    /// Appends a record to the open WAL frame.
    fn persist(
        &mut self,
        at: GroupIdx,
        seq: RecordSeq,
        chosen: Slot,
        record: &synod_core::Record<Payload>,
        received: &[u8],
    ) {
        self.guard_record(at, record, received);
        let group = &mut self.groups[at];
        debug_assert!(seq > group.durable, "a new record cannot be durable already");
        let (header, mut encoded) = match record {
            synod_core::Record::Installed { .. } => group.summary(),
            _ => (record_header(group.names.uid, chosen, record), Vec::new()),
        };
        let stored = match record {
            synod_core::Record::Accept { slot, ballot, value, .. } => {
                self.catch_up_limit.stir(self.now_ns);
                Some((*slot, *ballot, value))
            }
            synod_core::Record::Learned { slot, value } => Some((*slot, synod_core::Ballot::ZERO, value)),
            synod_core::Record::Promise { .. } | synod_core::Record::Chosen | synod_core::Record::Installed { .. } => {
                None
            }
        };
        let payload = stored.and_then(|(_, _, value)| match &value.body {
            Body::Batch(_) if value.is_stub() => {
                encoded = wire::stub_body(value).expect("the value is a stub").into();
                None
            }
            Body::Batch(payload) => Some(payload),
            Body::Configuration(configuration) => {
                encoded = configuration::encode(configuration);
                None
            }
            Body::Noop | Body::EpochStart => None,
        });
        if let Some(payload) = payload
            && let Some((frame, _)) = payload.framed()
            && self.frames.filling.iter().any(|filling| std::rc::Rc::ptr_eq(&filling.frame, &frame))
        {
            // A new leader is re-proposing, at its own ballot, a value that was just re-appended. A value cannot be
            // copied out of a frame that is still open.
            payload.detach();
        }
        let (filling, span) = match payload {
            Some(payload) => payload.with_parts(received, |parts| {
                let (filling, span) = self.frames.push(&header, parts);
                (filling.id, span)
            }),
            None => {
                let (filling, span) = self.frames.push(&header, &[&encoded]);
                (filling.id, span)
            }
        };
        let back = self.frames.filling.back_mut().expect("the record was just pushed");
        debug_assert_eq!(back.id, filling);
        if let Some(payload) = payload
            && let Some(mut entries) = payload.set_framed(std::rc::Rc::clone(&back.frame), span)
        {
            entries.clear();
            self.proposals.spare_entries.push(entries);
        }
        if matches!(record, synod_core::Record::Installed { .. }) {
            let state = group.anchor();
            back.tracked.push((at, state, span));
        }
        if let Some((slot, ballot, _)) = stored {
            let counts = is_of_users(header.flags, header.numbers[5]);
            back.held.push(Held { group: at, slot, ballot, span, counts });
            let frame = back.id;
            if slot <= group.last_recorded {
                let lowest = group.recorded_again.map_or(slot, |(lowest, _)| lowest.min(slot));
                group.recorded_again = Some((lowest, frame));
            } else {
                group.last_recorded = slot;
            }
        }
        match back.waits.marks.last_mut() {
            Some((marked, last)) if *marked == at => *last = seq,
            _ => back.waits.marks.push((at, seq)),
        }
        group.appended = seq;
        group.last_frame = filling;
    }

    /// Sends an Accept. If its batch is in a WAL frame, the outbox references the frame instead of copying it.
    fn send_accept(&mut self, at: GroupIdx, to: MemberId, message: Message<Payload>) {
        let (uid, now_us) = (self.groups[at].names.uid, self.now_us());
        let Message::Accept { value, .. } = &message else { unreachable!("send_accept takes only Accepts") };
        let framed = match &value.body {
            Body::Batch(payload) => payload.framed(),
            Body::Noop | Body::EpochStart | Body::Configuration(_) => None,
        };
        let part = match framed {
            Some((frame, span)) => Part::Shared(frame, span.start, span.end),
            None => {
                let mut record = Vec::new();
                wire::append_message(&mut record, uid, &message);
                Part::Owned(record)
            }
        };
        let Some(peer) = self.peer_of(at, to) else {
            // The voter's node has never connected, or now runs a different replica.
            return self.groups[at].replica.disconnected(to);
        };
        // An open WAL frame cannot be sent yet, and later Accepts must not overtake it.
        if let Some(filling) = self.frames.filling.back_mut() {
            filling.sends.push((peer as u16, part));
        } else if !self.peers[peer].push_bulk(part, now_us) {
            self.groups[at].replica.disconnected(to);
        }
    }

    fn send_vote(&mut self, peer: u16, at: GroupIdx, vote: &Vote<Payload>, wal_us: u32) {
        let (uid, now_us) = (self.groups[at].names.uid, self.now_us());
        let log_end = self.writer.durable_through();
        let peer = &mut self.peers[peer as usize];
        match vote {
            Vote::Accepted { ballot, up_to, stable } => {
                let ack = Ack { uid, ballot: *ballot, up_to: *up_to, stable: *stable, wal_us };
                peer.push_ack(&ack, log_end, now_us);
            }
            vote => peer.push_control(|out| wire::append_vote(out, uid, vote, log_end), now_us),
        }
    }

    /// Stops the shard with a fatal error.
    pub(crate) fn fail(&mut self, reason: String) {
        self.fatal = Some(reason);
    }

    // ---- events ----

    /// Handles a complete wire frame from a peer.
    pub(crate) fn on_peer_frame(&mut self, connection: u64, kind: u8, body: &[u8]) {
        let Some(at) = self.peers.iter().position(|p| p.connection == Some(connection)) else { return };
        self.peers[at].heard_ns = self.now_ns;
        let handled = match kind {
            RECORDS => self.on_records(at, body),
            ACKS => self.on_acks(at, body),
            HEARTBEAT => self.on_heartbeat(at, body, Way::Connection),
            HEARTBEAT_ACK => Heartbeat::decode(body).map(|ack| {
                self.note_support(at, ack.support, ack.sent_ns);
                self.note_silent_lane(at);
            }),
            LANE => self.on_lane_offer(at, body),
            wire::points::ROUND..=wire::points::POINTS_ANSWER => self.on_list(at, kind, body),
            wire::introductions::INTRODUCTIONS => self.on_introductions(body),
            wire::placement::PLACEMENT => self.on_placement(at, body),
            wire::forwarding::FORWARDING => self.on_forwarding(at, connection, body),
            _ => Err(wire::Malformed("the kind of frame")),
        };
        if let Err(malformed) = handled {
            tracing::debug!(peer = self.peers[at].node, %malformed, "closing a connection");
            self.peers[at].fault = Some("the peer sent a malformed message: run the same release at both ends");
            self.notices.push(Notice::Close(connection));
        }
    }

    fn on_records(&mut self, peer: usize, body: &[u8]) -> Result<(), wire::Malformed> {
        let votes = self.may_vote();
        let groups = self.places_ahead(unchecked_uids(body));
        let group = |step: usize| *groups.get(step)?;
        for (step, record) in Records::new(body).enumerate() {
            self.prefetch(Work::Event, step, group);
            let (header, record_body, range) = record.map_err(|_| wire::Malformed("a record"))?;
            let start = range.start + RECORD_HEADER_BYTES;
            let incoming = wire::decode_record(&header, body, start..start + record_body.len())?;
            if let Incoming::Named(replica) = incoming {
                self.on_named(peer, header.uid, replica)?;
                continue;
            }
            let Some(at) = self.groups.find_uid_again(header.uid, group(step)) else {
                if header.uid == wire::placement::GREETING {
                    self.on_greeting(peer);
                }
                // The group is unknown here, which does not prove that it was dropped.
                continue;
            };
            let member = self.address(at, peer);
            match incoming {
                _ if !self.is_counterpart(at, &self.peers[peer]) => {}
                Incoming::Message(message) if !votes && !matches!(message, Message::LearnRequest { .. }) => {
                    self.defer_announcement(header.uid, peer, message);
                }
                Incoming::Vote(..) | Incoming::Hint(_) if !votes => {}
                Incoming::Hint(hint) => self.act(at, &[], |r, out| r.receive_hint(member, hint, out)),
                Incoming::Message(message) if self.withholds_message(at, peer, &message) => {}
                Incoming::Message(message) if !self.has_disk_for(at, &message) => {}
                Incoming::Vote(vote, _) if self.withholds_vote(at, peer, &vote) => {}
                Incoming::Message(message) => {
                    // Backpressure: drop values while memory is full. The sender retransmits them.
                    if self.has_memory_for(at, &message) {
                        let progress = Progress::of(&message, &header);
                        self.note_answer(at, progress, range.len());
                        self.note_order(at, &message);
                        self.act(at, body, |r, out| r.receive(member, message, out));
                        self.note_progress(at, member, progress);
                        self.show_interest(at);
                    } else {
                        mark(Mark::MemoryFull);
                    }
                }
                Incoming::Vote(vote, log_end) => {
                    self.note_log_end(peer, log_end);
                    self.note_successor(at, &vote);
                    self.act(at, body, |r, out| r.receive_vote(member, vote, out));
                }
                // A witness's apply state is useless to a replica that lacks the trimmed entries.
                Incoming::State(_) if self.replica_of(at, peer).is_witness() => {}
                Incoming::State(state) => self.install(at, peer, state),
                Incoming::Checkpoint(message) => self.on_checkpoint_message(at, peer, message),
                Incoming::Applied { slot, chain } => self.on_applied(at, peer, slot, chain),
                Incoming::Named(_) => unreachable!("Named is handled above"),
            }
        }
        Ok(())
    }

    fn on_acks(&mut self, peer: usize, body: &[u8]) -> Result<(), wire::Malformed> {
        let (log_end, acks) = Ack::decode_all(body)?;
        self.note_log_end(peer, log_end);
        let groups = self.places_ahead(acks.clone().map(|ack| ack.uid));
        let group = |step: usize| *groups.get(step)?;
        for (step, ack) in acks.enumerate() {
            self.prefetch(Work::Event, step, group);
            let Some(at) = self.groups.find_uid_again(ack.uid, group(step)) else { continue };
            let member = self.address(at, peer);
            let group = &mut self.groups[at];
            let needed = (group.replica.quorums().phase_2 - 1).max(1);
            let run = group.pending.iter_mut().filter(|p| p.times.acknowledged == 0);
            for pending in run.take_while(|p| p.slot <= ack.up_to && p.origin == ack.ballot) {
                pending.acks += 1;
                if pending.acks >= needed {
                    pending.times.acknowledged = self.now_ns;
                    pending.times.remote_wal = u64::from(ack.wal_us) * 1000;
                }
            }
            let vote = Vote::Accepted { ballot: ack.ballot, up_to: ack.up_to, stable: ack.stable };
            self.act(at, &[], |r, out| r.receive_vote(member, vote, out));
            self.end_lingering(at);
        }
        Ok(())
    }

    /// Runs timers and periodic work.
    pub(crate) fn tick(&mut self) {
        self.forwarding.tick();
        self.sleepers.wake(self.now_ns);
        self.retry_prepare();
        if !self.started {
            return;
        }
        self.stock_up();
        self.find_silent_peers();
        self.take_announcements();
        self.fire_timers();
        self.send_heartbeats();
        if self.now_ns >= self.beat_due_ns {
            self.beat_due_ns = self.now_ns + BEAT_NS;
            self.beat_groups();
        }
        self.expire_queues();
        self.expire_reads();
        self.interest.expire(self.now_ns);
        self.expire_uploads();
        self.follow_changes();
        self.end_groups();
        self.follow_orders();
        self.expire_sessions();
        self.take_checkpoints();
        self.clean();
        self.tick_transfers();
        self.follow_placements();
        self.step_moves();
        self.step_placement();
        self.mark_quiet_log();
    }

    /// The maintenance tick: leaders without a quorum, commit announcements, and reclaiming memory and WAL space.
    fn beat_groups(&mut self) {
        self.leave_lost_groups();
        self.announce();
        self.release_cache_behind();
        self.give_groups_home();
        self.look_through_log();
        self.take_checkpoints_ahead();
        self.step_trims();
    }

    /// Handles a disk completion.
    pub(crate) fn on_disk(&mut self, done: DiskDone) -> Result<(), WalError> {
        if let DiskDone::Read { request, result } = done {
            if let Some(purpose) = self.reads.under_way.remove(&request) {
                self.on_read(purpose, result);
            }
            return Ok(());
        }
        let mut events = Vec::new();
        let starved = self.writer.starved().is_some();
        self.writer.on_done(done, &mut self.disk_ops, &mut events)?;
        self.note_starved(starved);
        for event in events {
            match event {
                WalEvent::Durable { through } => self.on_durable(through),
                WalEvent::Rolled { generation } => {
                    let filled = self.writer.segments().rev().nth(1).map_or(0, |segment| segment.bytes_used);
                    self.cleaning.segment_filled(filled, self.writer.bytes_live());
                    self.schedule_summaries();
                    self.rolled = true;
                    self.fence_segment();
                    if !self.started {
                        tracing::info!(generation, "the log is open");
                        self.started = true;
                        self.take_over_own();
                        for at in self.groups.indexes() {
                            self.arm_timer(at, true);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn on_durable(&mut self, through: u64) {
        assert!(through <= self.writer.durable_through(), "votes are released only by durable frames");
        while let Some(flying) = self.frames.flying.front()
            && flying.sequence <= through
        {
            let Flying { id, submitted_ns, waits, .. } =
                self.frames.flying.pop_front().expect("the queue is not empty");
            assert!(self.frames.flying.front().is_none_or(|next| next.id == id + 1), "frames complete in id order");
            self.made.note_durable(id);
            let wal_us = ((self.now_ns - submitted_ns.min(self.now_ns)) / 1000) as u32;
            self.elections.write_ns = self.now_ns.saturating_sub(submitted_ns);
            self.measures.log_sync.record_weighted(self.now_ns.saturating_sub(submitted_ns), 1);
            for (step, (at, seq)) in waits.marks.iter().copied().enumerate() {
                self.prefetch(Work::Durable, step, |step| waits.marks.get(step).map(|(at, _)| *at));
                let group = &mut self.groups[at];
                assert!(seq <= group.appended, "a record that was never appended cannot be durable");
                group.durable = seq;
                for pending in &mut group.pending {
                    if pending.times.durable == 0 && pending.times.closed <= submitted_ns {
                        pending.times.durable = self.now_ns;
                    }
                }
                if group.replica.awaits_durable() {
                    self.act(at, &[], |r, out| r.durable(seq, out));
                }
                self.restore_machines(at);
            }
            for (peer, at, vote) in &waits.votes {
                self.send_vote(*peer, *at, vote, wal_us);
            }
        }
    }

    // ---- queries and shutdown ----

    /// The node that leads a group, if known.
    pub(crate) fn leader_of(&self, at: GroupIdx) -> Option<u64> {
        let replica = &self.groups[at].replica;
        Some(replica.configuration().voter(replica.leader()?.member)?.node)
    }

    /// Begins shutdown: new proposals are rejected.
    pub(crate) fn stop(&mut self) {
        self.stopping = true;
        self.stop = Stop { began_ns: self.now_ns, last_frame: self.frames.newest() };
    }

    /// Whether a stopping shard has completed its proposals and persisted all records appended before shutdown began.
    /// Readers may have seen those records, and with a witness they may be the only other copy. Later records are not
    /// awaited: under load shutdown would never finish.
    pub(crate) fn may_end(&mut self) -> bool {
        self.is_idle() && (self.frames.waits(self.stop.last_frame).is_none() || is_any(AnyBug::StopsWriteNothing))
    }

    /// Steps down in all groups for shutdown, and fails all pending requests.
    pub(crate) fn resign_all(&mut self) {
        for at in self.groups.indexes() {
            self.act(at, &[], |r, out| r.quorum_lost(out));
            self.wake_readers(at);
        }
        self.forwarding.fail_all();
        self.fail_points();
        self.fail_transfers();
        self.fail_trims();
    }

    /// Drops all pending requests, so that their callers see that no response will come.
    pub(crate) fn abandon(&mut self) {
        self.proposals.completions.clear();
        self.reads.under_way.clear();
        self.large.abandon();
        self.feeding.abandon();
        (self.deferred, self.sleepers) = Default::default();
        self.forwarding.fail_all();
        self.placing = Placing::default();
        self.groups.abandon();
    }

    pub(crate) fn shard_number(&self) -> usize {
        self.shard.0
    }

    /// The outbox of a connection to a peer or a client.
    pub(crate) fn outbox(&mut self, connection: u64) -> Option<&mut links::Outgoing> {
        if let Some(peer) = self.peers.iter_mut().find(|p| p.connection == Some(connection)) {
            return Some(&mut peer.outbox);
        }
        self.clients.outbox(connection)
    }

    // ---- the turn ----

    /// The first half of a turn: applies chosen slots, responds to their proposers, and lets producers refill.
    ///
    /// # Errors
    /// The fatal error that stops this shard, such as a failed state machine.
    pub(crate) fn complete(&mut self) -> Result<(), String> {
        self.resume_deferred();
        self.apply_chosen();
        self.step_gathers();
        self.release_held();
        self.cut_short();
        self.follow_directories();
        self.follow_assignments();
        if let Some(fatal) = &self.fatal {
            return Err(fatal.clone());
        }
        self.deliver_completions();
        self.proposals.refill.expire(self.now_ns);
        self.step_submitters();
        self.answer_placement_orders();
        self.serve_points();
        self.lend_machines();
        self.step_transfers();
        if !self.proposals.completions.is_empty() {
            // A stopping node has just rejected proposals that can no longer reach a quorum.
            self.deliver_completions();
        }
        Ok(())
    }

    /// Whether any proposal completed since the last [`Shard::flush`].
    pub(crate) fn has_answered(&self) -> bool {
        self.proposals.completed > 0
    }

    /// Whether the last turn deferred work for fairness, so that another turn is needed even without an event.
    pub(crate) fn wants_turn(&self) -> bool {
        self.large.goes_on() || self.forwarding.wants_turn() && self.proposals.refill.wait(self.now_ns).is_none()
    }

    /// The second half of a turn: closes batches, starts WAL frames, fills outboxes. `now_ns` is a fresh clock reading.
    pub(crate) fn flush(&mut self, now_ns: u64) {
        let completed = std::mem::take(&mut self.proposals.completed);
        if completed > 0 {
            self.phases.complete.record_weighted(now_ns.saturating_sub(self.now_ns), completed);
        }
        self.now_ns = now_ns;
        self.send_requests();
        self.write_summaries();
        self.start_frames();
        self.release_cache();
        self.send_points();
        let (now_us, log_end) = (self.now_us(), self.writer.durable_through());
        for at in 0..self.peers.len() {
            let fits = self.peers[at].flush(now_us, log_end);
            if let (true, Some(connection)) = (self.peers[at].stuck, self.peers[at].connection) {
                self.peers[at].fault = Some("send stalled: the peer is connected but is not reading");
                self.notices.push(Notice::Close(connection));
                continue;
            }
            if !fits {
                mark(Mark::OutboxFull);
                self.pause_peer(at);
            } else if self.peers[at].full && self.peers[at].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2 {
                mark(Mark::OutboxDrained);
                self.peers[at].full = false;
                self.groups.indexes().for_each(|group| self.connect(group, at));
                self.peers[at].flush(now_us, log_end);
            }
        }
    }

    // ---- the WAL ----

    /// Estimated memory for the slots' WAL locations and first entry indexes, in bytes.
    fn index_bytes(&self) -> usize {
        self.index.memory_bytes() / 3 * 5
    }
}

/// Splits a record read from the WAL into its header and body.
fn record_of(record: &[u8]) -> Option<(RecordHeader, &[u8])> {
    let header = RecordHeader::decode(record).ok()?;
    Some((header, record.get(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + header.body_len as usize)?))
}

/// Like [`record_of`], for a record that holds a value. A compaction copy is returned as a learned value.
fn read_back(record: &[u8]) -> Option<(RecordHeader, &[u8])> {
    let (header, body) = record_of(record)?;
    match header.kind {
        kind::ACCEPT | kind::LEARNED => Some((header, body)),
        kind::KEPT => {
            let [slot, ballot, origin, _, chosen, client, sequence] = header.numbers;
            let numbers = [slot, ballot, origin, 0, chosen, client, sequence];
            Some((RecordHeader { kind: kind::LEARNED, numbers, ..header }, body))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;

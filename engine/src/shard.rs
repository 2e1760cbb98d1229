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

pub(crate) mod apply;
pub(crate) mod catalog;
pub(crate) mod catch_up;
pub(crate) mod clients;
pub(crate) mod context;
pub(crate) mod group;
pub(crate) mod groups;
pub(crate) mod leadership;
pub(crate) mod peers;
pub(crate) mod reads;
pub(crate) mod request;
pub(crate) mod requests;
pub(crate) mod storage;
pub(crate) mod writes;

use std::sync::Arc;

use synod_core::planted::{AnyBug, is_any};
use synod_core::{Action, Message, Replica, Vote};
use synod_wal::index::Index;
use synod_wal::ops::DiskDone;
use synod_wal::record::{RECORD_HEADER_BYTES, Records, unchecked_uids};
use synod_wal::writer::{WalError, WalEvent, Writer};

use crate::api::limits::*;
use crate::api::shard_map::Placement;
use crate::codec::wire;
use crate::codec::wire::{ACKS, Ack, HEARTBEAT, HEARTBEAT_ACK, Heartbeat, Incoming, LANE, RECORDS};
use crate::config::Config;
use crate::data_dir::meta::MovedGroup;
use crate::data_dir::seen::Seen;
use crate::marks::{Mark, mark};
use crate::metrics::RecordWeighted;
use crate::state::group_idx::GroupIdx;
use crate::state::large::Cutting;
use crate::state::payload::Payload;
use apply::Applier;
use catalog::Catalog;
use catalog::dynamic_groups::{MadeGroups, Maker};
use catalog::placement::on_greeting;
use catch_up::CatchUp;
use catch_up::checkpoints::CheckpointPolicy;
use catch_up::divergence::on_applied;
use catch_up::limit::{Progress, Rate};
use clients::Clients;
use context::Context;
use group::Group;
use groups::Groups;
use groups::prefetch::Work;
use leadership::heartbeats::BEAT_NS;
use leadership::membership::note_configuration;
use leadership::transfer::note_order;
use leadership::{Leadership, tell_leader};
use peers::peer::Outgoing;
use peers::udp_heartbeats::Way;
use peers::{PEER_LOST_NS, Peers};
use reads::Reads;
use request::Notice;
use requests::producers::Producers;
use requests::sleepers::Sleepers;
use storage::Storage;
use storage::cache::Memory;
use storage::frames::Flying;
use storage::retention::Retention;
use writes::Writes;
use writes::admission::Admission;
use writes::sessions::Expiry;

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

    /// The current shard of every group on the node.
    pub(crate) placement: Arc<Placement>,
    /// The node's persisted records of migrated groups.
    pub(crate) moved: &'a [MovedGroup],
    pub(crate) config: Config,
    /// This shard's number.
    pub(crate) shard: usize,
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
    pub(crate) cx: Context,
    pub(crate) groups: Groups,
    pub(crate) clients: Clients,
    pub(crate) peers: Peers,
    pub(crate) storage: Storage,
    pub(crate) applier: Applier,
    pub(crate) catch_up: CatchUp,
    pub(crate) writes: Writes,
    pub(crate) leadership: Leadership,
    pub(crate) reads: Reads,
    pub(crate) catalog: Catalog,
    pub(crate) producers: Producers,
    actions: Vec<Action<Payload>>,
    sleepers: Sleepers,
    beat_due_ns: u64,
    stop: Stop,
}

impl Shard {
    pub(crate) fn new(parts: Parts<'_>) -> Self {
        let cx = Context::new(parts.config, parts.shard, parts.placement, parts.seed);
        let made = MadeGroups::new(parts.maker, &parts.groups, parts.moved, (cx.shard_map, cx.shard));
        let retention = Retention::within(parts.retain_bytes, parts.index_bytes_max, &cx.config);
        Self {
            groups: Groups::new(parts.groups, cx.shard_map, cx.shard),
            clients: Clients::default(),
            peers: Peers::new(&parts.peers, parts.seen, parts.seed, &cx),
            storage: Storage::new(parts.writer, parts.index, parts.memory, retention),
            applier: Applier::default(),
            catch_up: CatchUp::new(parts.checkpoints, parts.catch_up_limit),
            writes: Writes::new(parts.admission, parts.cutting, parts.expiry),
            leadership: Leadership::new(parts.clock_drift_percent),
            reads: Reads::default(),
            catalog: Catalog::new(made),
            cx,
            producers: Producers::default(),
            sleepers: Sleepers::default(),
            actions: Vec::new(),
            beat_due_ns: 0,
            stop: Stop::default(),
        }
    }

    /// Opens the WAL. Elections begin once it is open.
    pub(crate) fn start(&mut self, spares: usize) {
        self.cx.measures.started_ns = self.cx.now_ns;
        self.storage.wait_before_voting(&self.cx);
        self.leadership.wait_before_promising(&self.cx, &self.peers, &self.storage);
        self.storage.open_stock(spares);
        self.catalog.look_at_placed(&self.cx, &self.groups, &mut self.peers);
        for at in self.groups.indexes() {
            self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        }
    }

    /// Passes an event to a group's replica and performs the resulting actions. `received` is the receive buffer that
    /// holds the event's values.
    fn act(
        &mut self,
        at: GroupIdx,
        received: &[u8],
        event: impl FnOnce(&mut Replica<Payload>, &mut Vec<Action<Payload>>),
    ) {
        if self.groups[at].is_gone() || self.groups[at].still {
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
        self.leadership.arm_timer(at, rearm, &mut self.cx, &mut self.groups, &self.peers);
        self.leadership.note_election(&mut self.groups[at]);
        tell_leader(&mut self.groups[at], &mut self.cx);
    }

    fn perform(&mut self, at: GroupIdx, action: Action<Payload>, received: &[u8], rearm: &mut bool) {
        match action {
            Action::Persist { seq, chosen, record } => {
                if let synod_core::Record::Accept { .. } = record {
                    self.catch_up.note_live_traffic(&self.cx);
                }
                if let Some(spare) =
                    self.storage.persist(at, (seq, chosen), &record, received, &mut self.cx, &mut self.groups)
                {
                    self.writes.recycle(spare);
                }
            }
            Action::Send { to, message: Message::Accept { ballot, first, slot, chosen, value } } => {
                self.storage.send_accept(
                    &mut self.groups[at],
                    to,
                    Message::Accept { ballot, first, slot, chosen, value },
                    &self.cx,
                    &mut self.peers,
                );
            }
            Action::Send { to, message: Message::LearnRequest { .. } } => {
                self.catch_up.ask_to_learn(at, to, &self.cx, &mut self.groups, &mut self.peers)
            }
            Action::Send { to, message } => self.peers.send_message(&self.groups[at], to, &message, &self.cx),
            Action::SendAfter { seq, to, vote } => {
                let Some(peer) = self.peers.peer_of(&self.groups[at], to) else { return };
                self.storage.send_vote_after(at, seq, (peer as u16, vote), &self.cx, &self.groups, &mut self.peers);
            }
            Action::Chosen { up_to } => self.on_chosen(at, up_to),
            Action::ServeLearn { to, from, bytes } => {
                if let Some(peer) =
                    self.peers.peer_of(&self.groups[at], to).filter(|peer| self.peers.shares(&self.groups[at], *peer))
                {
                    self.serve_learn(at, peer as u16, from, bytes as usize);
                }
            }
            Action::Elected { ballot } => {
                let group = &mut self.groups[at];
                group.election.on_elected();
                tracing::debug!(group = group.names.id, %ballot, "elected leader");
                self.writes.expiry().begin(at, group.apply.slot, self.cx.now_ns);
                self.leadership.note_stray(at, &self.cx, &mut self.groups);
                self.leadership.beat(at, &mut self.groups);
            }
            Action::SteppedDown { ballot } => {
                tracing::debug!(group = self.groups[at].names.id, %ballot, "stepped down as leader");
                self.writes.fail_in_flight(at, &mut self.groups);
            }
            Action::Follows { ballot } => {
                let peer = self.peers.peer_of(&self.groups[at], ballot.member);
                if let Some(peer) = peer {
                    // A message from this leader has just arrived.
                    self.peers.peer_lives(peer, &self.cx);
                }
                let group = &mut self.groups[at];
                group.follow(peer);
            }
            Action::Reconfigured => note_configuration(&self.groups[at], &self.cx),
            Action::CaughtUp { learner } => self.give_vote(at, learner),
            Action::RestartTimer => *rearm = true,
        }
    }

    /// Handles a complete wire frame from a peer.
    pub(crate) fn on_peer_frame(&mut self, connection: u64, kind: u8, body: &[u8]) {
        let Some(at) = self.peers.peer_with(connection) else { return };
        self.peers[at].heard_ns = self.cx.now_ns;
        let handled = match kind {
            RECORDS => self.on_records(at, body),
            ACKS => self.on_acks(at, body),
            HEARTBEAT => self.on_heartbeat(at, body, Way::Connection),
            HEARTBEAT_ACK => Heartbeat::decode(body).map(|ack| {
                self.peers.note_support(at, ack.support, ack.sent_ns, &self.cx);
                self.peers.note_silent_lane(at);
            }),
            LANE => self.peers.on_lane_offer(at, body, &self.cx),
            wire::points::ROUND..=wire::points::POINTS_ANSWER => self.on_list(at, kind, body),
            wire::introductions::INTRODUCTIONS => self.peers.on_introductions(body, &mut self.cx),
            wire::placement::PLACEMENT => self.on_placement(at, body),
            wire::forwarding::FORWARDING => self.on_forwarding(at, connection, body),
            _ => Err(wire::Malformed("the kind of frame")),
        };
        if let Err(malformed) = handled {
            tracing::debug!(peer = self.peers[at].node, %malformed, "closing a connection");
            self.peers[at].fault = Some("the peer sent a malformed message: run the same release at both ends");
            self.cx.notices.push(Notice::Close(connection));
        }
    }

    fn on_records(&mut self, peer: usize, body: &[u8]) -> Result<(), wire::Malformed> {
        let votes = self.storage.may_vote(&self.cx, &self.peers);
        let groups = self.groups.places_ahead(unchecked_uids(body));
        let group = |step: usize| *groups.get(step)?;
        for (step, record) in Records::new(body).enumerate() {
            self.groups.prefetch(Work::Event, step, group);
            let (header, record_body, range) = record.map_err(|_| wire::Malformed("a record"))?;
            let start = range.start + RECORD_HEADER_BYTES;
            let incoming = wire::decode_record(&header, body, start..start + record_body.len())?;
            if let Incoming::Named(replica) = incoming {
                self.on_named(peer, header.uid, replica)?;
                continue;
            }
            let Some(at) = self.groups.find_uid_again(header.uid, group(step)) else {
                if header.uid == wire::placement::GREETING {
                    on_greeting(peer, &self.cx, &mut self.peers);
                }
                // The group is unknown here, which does not prove that it was dropped.
                continue;
            };
            let member = self.peers.address(&self.groups[at], peer);
            match incoming {
                _ if !self.peers.is_counterpart(&self.groups[at], &self.peers[peer]) => {}
                Incoming::Message(message) if !votes && !matches!(message, Message::LearnRequest { .. }) => {
                    self.storage.defer_announcement(header.uid, peer, message, &self.cx, &self.peers);
                }
                Incoming::Vote(..) | Incoming::Hint(_) if !votes => {}
                Incoming::Hint(hint) => self.act(at, &[], |r, out| r.receive_hint(member, hint, out)),
                Incoming::Message(message)
                    if self.leadership.withholds_message(
                        &mut self.groups[at],
                        peer,
                        &message,
                        &self.cx,
                        &self.peers,
                        &self.storage,
                    ) => {}
                Incoming::Message(message) if !self.storage.has_disk_for(&self.groups[at], &message, &self.cx) => {}
                Incoming::Vote(vote, _)
                    if self.leadership.withholds_vote(&self.groups[at], peer, &vote, &self.cx, &self.peers) => {}
                Incoming::Message(message) => {
                    // Backpressure: drop values while memory is full. The sender retransmits them.
                    if self.storage.has_memory_for(&self.groups[at], &message) {
                        let progress = Progress::of(&message, &header);
                        self.catch_up.note_answer(&mut self.groups[at], progress, range.len(), &self.cx);
                        note_order(&mut self.groups[at], &message, &self.peers);
                        self.act(at, body, |r, out| r.receive(member, message, out));
                        self.note_progress(at, member, progress);
                        self.reads.show_interest(at, &self.cx, &self.groups, &mut self.peers);
                    } else {
                        mark(Mark::MemoryFull);
                    }
                }
                Incoming::Vote(vote, log_end) => {
                    self.peers.note_log_end(peer, log_end);
                    self.leadership.note_successor(&mut self.groups[at], &vote);
                    self.act(at, body, |r, out| r.receive_vote(member, vote, out));
                }
                // A witness's apply state is useless to a replica that lacks the trimmed entries.
                Incoming::State(_) if self.peers.replica_of(&self.groups[at], peer).is_witness() => {}
                Incoming::State(state) => self.install(at, peer, state),
                Incoming::Checkpoint(message) => self.on_checkpoint_message(at, peer, message),
                Incoming::Applied { slot, chain } => {
                    on_applied(&mut self.groups[at], peer, slot, chain, &mut self.cx, &mut self.peers)
                }
                Incoming::Named(_) => unreachable!("Named is handled above"),
            }
        }
        Ok(())
    }

    fn on_acks(&mut self, peer: usize, body: &[u8]) -> Result<(), wire::Malformed> {
        let (log_end, acks) = Ack::decode_all(body)?;
        self.peers.note_log_end(peer, log_end);
        let groups = self.groups.places_ahead(acks.clone().map(|ack| ack.uid));
        let group = |step: usize| *groups.get(step)?;
        for (step, ack) in acks.enumerate() {
            self.groups.prefetch(Work::Event, step, group);
            let Some(at) = self.groups.find_uid_again(ack.uid, group(step)) else { continue };
            let member = self.peers.address(&self.groups[at], peer);
            let group = &mut self.groups[at];
            let needed = (group.replica.quorums().phase_2 - 1).max(1);
            group.proposals.time_ack(&ack, needed, self.cx.now_ns);
            let vote = Vote::Accepted { ballot: ack.ballot, up_to: ack.up_to, stable: ack.stable };
            self.act(at, &[], |r, out| r.receive_vote(member, vote, out));
            self.leadership.end_lingering(at, &mut self.groups);
        }
        Ok(())
    }

    /// Runs timers and periodic work.
    pub(crate) fn tick(&mut self) {
        self.writes.forwarding().tick();
        self.sleepers.wake(self.cx.now_ns);
        self.retry_prepare();
        if !self.cx.started {
            return;
        }
        self.storage.stock_up(&self.cx, &self.peers);
        self.find_silent_peers();
        self.take_announcements();
        self.fire_timers();
        self.send_heartbeats();
        if self.cx.now_ns >= self.beat_due_ns {
            self.beat_due_ns = self.cx.now_ns + BEAT_NS;
            self.beat_groups();
        }
        self.writes.expire_queues(&self.cx, &mut self.groups);
        self.expire_reads();
        self.reads.expire_interest(self.cx.now_ns);
        self.clients.expire_uploads(&self.cx);
        self.follow_changes();
        self.end_groups();
        self.catalog.follow_orders(&mut self.cx, &self.groups, &mut self.clients);
        self.expire_sessions();
        self.catch_up.take_checkpoints(
            &mut self.cx,
            &mut self.groups,
            &self.peers,
            &mut self.storage,
            &mut self.applier,
        );
        self.storage.clean(self.catalog.is_migrating(), &self.cx, &mut self.groups);
        self.catch_up.tick_transfers(&self.cx, &mut self.groups, &mut self.peers);
        self.follow_placements();
        self.step_moves();
        self.step_placement();
        self.storage.mark_quiet_log(&self.cx);
    }

    /// The maintenance tick: leaders without a quorum, commit announcements, and reclaiming memory and WAL space.
    fn beat_groups(&mut self) {
        self.leave_lost_groups();
        self.announce();
        self.storage.release_cache_behind(&mut self.groups);
        self.leadership.give_groups_home(&self.cx, &mut self.groups, &self.peers);
        self.look_through_log();
        self.catch_up.take_checkpoints_ahead(&self.cx, &mut self.groups, &self.storage);
        self.storage.step_trims(&mut self.cx, &self.groups, &mut self.clients);
    }

    /// Handles a disk completion.
    pub(crate) fn on_disk(&mut self, done: DiskDone) -> Result<(), WalError> {
        if let DiskDone::Read { request, result } = done {
            if let Some(purpose) = self.storage.finish_read(request) {
                self.on_read(purpose, result);
            }
            return Ok(());
        }
        for event in self.storage.on_write_done(done, &self.cx, &self.groups)? {
            match event {
                WalEvent::Durable { through } => self.on_durable(through),
                WalEvent::Rolled { generation } => {
                    self.storage.on_rolled(&self.groups);
                    if !self.cx.started {
                        tracing::info!(generation, "the log is open");
                        self.cx.started = true;
                        self.take_over_own();
                        for at in self.groups.indexes() {
                            self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn on_durable(&mut self, through: u64) {
        while let Some(Flying { id, submitted_ns, waits, .. }) = self.storage.pop_durable(through) {
            self.catalog.note_durable(id);
            let sync_ns = self.cx.now_ns.saturating_sub(submitted_ns);
            let wal_us = (sync_ns / 1000) as u32;
            self.leadership.note_sync(sync_ns);
            self.cx.measures.log_sync.record_weighted(sync_ns, 1);
            for (step, (at, seq)) in waits.marks.iter().copied().enumerate() {
                self.groups.prefetch(Work::Durable, step, |step| waits.marks.get(step).map(|(at, _)| *at));
                let group = &mut self.groups[at];
                group.records.set_durable(seq);
                group.proposals.time_durable(submitted_ns, self.cx.now_ns);
                if group.replica.awaits_durable() {
                    self.act(at, &[], |r, out| r.durable(seq, out));
                }
                self.catch_up.restore_machines(at, &mut self.groups);
            }
            for (peer, at, vote) in &waits.votes {
                self.storage.send_vote(&self.groups[*at], *peer, vote, wal_us, &self.cx, &mut self.peers);
            }
        }
    }

    /// Begins shutdown: new proposals are rejected.
    pub(crate) fn stop(&mut self) {
        self.cx.stopping = true;
        self.stop = Stop { began_ns: self.cx.now_ns, last_frame: self.storage.frames().newest() };
    }

    /// Whether a stopping shard has completed its proposals and persisted all records appended before shutdown began.
    /// Readers may have seen those records, and with a witness they may be the only other copy. Later records are not
    /// awaited: under load shutdown would never finish.
    pub(crate) fn may_end(&mut self) -> bool {
        self.writes.is_idle(&self.groups)
            && (self.storage.is_durable(self.stop.last_frame) || is_any(AnyBug::StopsWriteNothing))
    }

    /// Steps down in all groups for shutdown, and fails all pending requests.
    pub(crate) fn resign_all(&mut self) {
        for at in self.groups.indexes() {
            self.act(at, &[], |r, out| r.quorum_lost(out));
            self.wake_readers(at);
        }
        self.writes.forwarding().fail_all();
        self.fail_points();
        self.leadership.fail_transfers(&mut self.cx, &mut self.groups, &mut self.clients, &mut self.peers);
        self.storage.fail_trims(&mut self.cx, &mut self.clients);
    }

    /// Drops all pending requests, so that their callers see that no response will come.
    pub(crate) fn abandon(&mut self) {
        self.storage.abandon();
        self.applier.abandon();
        self.sleepers = Sleepers::default();
        self.writes.abandon();
        self.catalog.abandon();
        self.groups.abandon();
    }

    /// The outbox of a connection to a peer or a client.
    pub(crate) fn outbox(&mut self, connection: u64) -> Option<&mut Outgoing> {
        if let Some(peer) = self.peers.iter_mut().find(|p| p.connection == Some(connection)) {
            return Some(&mut peer.outbox);
        }
        self.clients.outbox(connection)
    }

    /// The first half of a turn: applies chosen slots, responds to their proposers, and lets producers refill.
    ///
    /// # Errors
    /// The fatal error that stops this shard, such as a failed state machine.
    pub(crate) fn complete(&mut self) -> Result<(), String> {
        self.resume_deferred();
        self.apply_chosen();
        self.step_gathers();
        self.writes.release_held(&mut self.groups, &self.applier);
        self.writes.cut_short(&mut self.groups);
        self.follow_directories();
        self.follow_assignments();
        self.cx.check_failure()?;
        self.deliver_completions();
        self.writes.refill().expire(self.cx.now_ns);
        self.step_submitters();
        self.catalog.answer_placement_orders(&self.cx, &self.groups);
        self.serve_points();
        self.applier.lend_machines(&mut self.groups);
        self.step_transfers();
        if self.writes.completions() > 0 {
            // A stopping node has just rejected proposals that can no longer reach a quorum.
            self.deliver_completions();
        }
        Ok(())
    }

    /// Whether the last turn deferred work for fairness, so that another turn is needed even without an event.
    pub(crate) fn wants_turn(&self) -> bool {
        self.applier.reassembly().goes_on() || self.writes.wants_turn(self.cx.now_ns)
    }

    /// The second half of a turn: closes batches, starts WAL frames, fills outboxes. `now_ns` is a fresh clock reading.
    pub(crate) fn flush(&mut self, now_ns: u64) {
        self.writes.record_completed(now_ns, &mut self.cx);
        self.cx.now_ns = now_ns;
        self.send_requests();
        self.storage.write_summaries(&self.groups);
        self.start_frames();
        self.storage.release_cache(&self.cx, &mut self.groups);
        self.reads.send_points(&self.cx, &self.groups, &mut self.peers);
        let (now_us, log_end) = (self.cx.now_us(), self.storage.writer().durable_through());
        for at in 0..self.peers.len() {
            let fits = self.peers[at].flush(now_us, log_end);
            if let (true, Some(connection)) = (self.peers[at].stuck, self.peers[at].connection) {
                self.peers[at].fault = Some("send stalled: the peer is connected but is not reading");
                self.cx.notices.push(Notice::Close(connection));
                continue;
            }
            if !fits {
                mark(Mark::OutboxFull);
                self.peers.pause_peer(at, &mut self.groups);
            } else if self.peers[at].full && self.peers[at].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2 {
                mark(Mark::OutboxDrained);
                self.peers[at].full = false;
                self.groups.indexes().for_each(|group| self.connect(group, at));
                self.peers[at].flush(now_us, log_end);
            }
        }
    }

    /// The deadline of the next tick; 0 while any work is in progress, which needs every tick. Timers not considered
    /// here wait for the idle shard's periodic tick.
    pub(crate) fn next_tick_ns(&self) -> u64 {
        if self.is_busy() {
            return 0;
        }
        let peers = self.peers.iter().flat_map(|peer| {
            let lost = (!peer.lost).then_some(peer.beat_ns + self.cx.timeouts.scaled(PEER_LOST_NS));
            lost.into_iter().chain(peer.connection.map(|_| peer.heartbeat_due_ns))
        });
        let timers = self.leadership.next_deadline_ns(self.beat_due_ns);
        peers.chain(timers).chain(self.storage.quiet_mark_ns()).min().unwrap_or(u64::MAX)
    }

    fn is_busy(&self) -> bool {
        self.cx.stopping
            || self.storage.is_busy()
            || self.applier.is_busy()
            || self.catch_up.is_busy()
            || self.writes.is_busy()
            || self.leadership.is_busy()
            || self.reads.is_busy()
            || self.catalog.is_busy()
            || self.producers.are_any()
            || self.sleepers.is_any()
    }
}

#[cfg(test)]
mod tests;

//! One core's share of a node: its groups, its WAL and its outboxes.
//!
//! Sans-IO: the driver feeds in events (peer bytes, disk completions, proposals, ticks) with the current time, and
//! carries out the resulting disk operations and sends. After each set of events it runs one *turn*:
//! [`Shard::complete`], then [`Shard::flush`]. One commit spans several turns:
//!
//! 1. A proposal joins its group's open batch ([`writes`]).
//! 2. The leader's [`Shard::flush`] closes the batch into a slot, and passes its Accept to the disk and the followers.
//! 3. A follower appends the Accept ([`Shard::on_peer_frame`]), and votes once it is durable ([`Shard::on_disk`]).
//! 4. The leader counts its own durable write and the followers' votes. With a quorum, the slot is chosen.
//! 5. [`Shard::complete`] applies the slot and responds to the proposer, whose next proposal can join the same turn.
//!
//! The state is divided into parts, each of which imports only earlier ones: [`context`], [`group`], [`groups`],
//! [`peers`], [`clients`], [`storage`], [`apply`], [`catch_up`], [`writes`], [`leadership`], [`reads`], [`request`],
//! [`catalog`], [`requests`]. The parts are private: drivers use [`driver`]. Steps that span parts are methods of
//! [`Shard`], in `steps.rs` files.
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
pub(crate) mod driver;
pub(crate) mod group;
pub(crate) mod groups;
pub(crate) mod leadership;
pub(crate) mod peers;
pub(crate) mod reads;
pub(crate) mod request;
pub(crate) mod requests;
mod steps;
pub(crate) mod storage;
pub(crate) mod writes;

use std::ops::Range;
use std::sync::Arc;

use synod_core::{Action, Body, MemberId, Message, Record, Replica, Vote};
use synod_wal::index::Index;
use synod_wal::ops::DiskDone;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader, Records, unchecked_uids};
use synod_wal::writer::{WalError, WalEvent, Writer};

use self::catch_up::learners::learner_lacks_state;
use crate::api::limits::PEER_OUTBOX_BYTES_MAX;
use crate::api::shard_table::ShardTable;
use crate::codec::wire::{self, ACKS, Ack, HEARTBEAT, HEARTBEAT_ACK, Heartbeat, Incoming, RECORDS, UDP_OFFER};
use crate::config::Config;
use crate::data_dir::meta::MigratedGroup;
use crate::data_dir::seen::PeerWatermarks;
use crate::marks::{Mark, mark};
use crate::metrics::RecordWeighted;
use crate::state::group_idx::GroupIdx;
use crate::state::large::SplitLimits;
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;
use apply::Applier;
use catalog::Catalog;
use catalog::dynamic_groups::{DynamicGroups, GroupFactory};
use catalog::migration::repair_traffic::{pass_on_for_repair, serves_repair};
use catalog::placement::on_greeting;
use catch_up::CatchUp;
use catch_up::checkpoints::CheckpointPolicy;
use catch_up::limit::{CatchUpProgress, RateLimit};
use clients::Clients;
use context::due::Part;
use context::{Context, Notice};
use group::Group;
use groups::Groups;
use groups::prefetch::{FAR, PrefetchFor};
use leadership::Leadership;
use leadership::heartbeats::MAINTENANCE_TICK_NS;
use leadership::membership::on_reconfigured;
use peers::udp_heartbeats::HeartbeatPath;
use peers::{PEER_LOST_NS, Peers};
use reads::Reads;
use requests::producers::Producers;
use requests::sleepers::Sleepers;
use storage::Storage;
use storage::space::Space;
use storage::wal::Wal;
use storage::wal::cache::MemoryLimits;
use storage::wal::frames::{InFlightFrame, LastRecord};
use storage::wal::ledger::{ANY_BYTES, Grant, Purpose};
use writes::Writes;
use writes::admission::Admission;
use writes::sessions::Expiry;

/// The inputs of [`Shard::new`].
pub(crate) struct ShardParts<'a> {
    /// The ids of the other nodes.
    pub(crate) peers: Vec<u64>,
    /// Tracks the highest WAL frame of each peer that a received vote depends on.
    pub(crate) seen: Arc<PeerWatermarks>,
    /// Includes the shard's catalog groups.
    pub(crate) groups: Vec<Group>,
    pub(crate) factory: GroupFactory,
    pub(crate) writer: Writer,
    pub(crate) index: Index,
    pub(crate) seed: u64,
    pub(crate) memory: MemoryLimits,
    pub(crate) split_limits: SplitLimits,
    pub(crate) retain_bytes: u64,
    pub(crate) index_bytes_max: usize,
    pub(crate) expiry: Expiry,
    /// Limits on how long proposals may queue.
    pub(crate) admission: Admission,
    pub(crate) checkpoints: CheckpointPolicy,
    /// Rate limit for catch-up; `None` is unlimited.
    pub(crate) catch_up_limit: Option<RateLimit>,
    /// The assumed bound on clock drift between nodes.
    pub(crate) clock_drift_percent: u64,
    /// The current shard of every group on the node.
    pub(crate) shard_table: Arc<ShardTable>,
    /// The node's persisted records of the groups that migrated between its shards.
    pub(crate) migrated: &'a [MigratedGroup],
    pub(crate) config: Config,
    /// This shard's number.
    pub(crate) shard: usize,
}

/// The record in which a peer's message arrived.
struct ReceivedRecord<'a> {
    header: &'a RecordHeader,
    /// The size of the record, with its header.
    bytes: usize,
    /// The receive buffer, which holds the message's values.
    buffer: &'a [u8],
}

/// How long a stopping shard waits for in-flight proposals and WAL writes.
pub(crate) const SHUTDOWN_TIMEOUT_NS: u64 = 1_000_000_000;

/// One core's share of a node: its groups, WAL and connections. See the [module](self) for how they work together.
pub(crate) struct Shard {
    cx: Context,
    groups: Groups,
    clients: Clients,
    peers: Peers,
    storage: Storage,
    applier: Applier,
    catch_up: CatchUp,
    writes: Writes,
    leadership: Leadership,
    reads: Reads,
    catalog: Catalog,
    producers: Producers,
    /// A buffer for [`Self::step_replica`]; empty between events.
    actions: Vec<Action<Payload>>,
    sleepers: Sleepers,
    ticked_ns: u64,
    maintenance_due_ns: u64,
    /// When shutdown began.
    stopped_ns: u64,
}

impl Shard {
    pub(crate) fn new(parts: ShardParts<'_>) -> Self {
        let cx = Context::new(parts.config, parts.shard, parts.shard_table, parts.seed);
        let dynamic = DynamicGroups::new(parts.factory, &parts.groups, parts.migrated, cx.shard_map, cx.shard);
        let wal = Wal::new(parts.writer, parts.index, parts.index_bytes_max, parts.memory);
        let groups = Groups::new(parts.groups, cx.shard_map, cx.shard);
        let mut leadership = Leadership::new(parts.clock_drift_percent);
        for group in groups.iter() {
            leadership.add_group(group, &cx.config);
        }
        Self {
            groups,
            clients: Clients::new(cx.config.connection_bytes()),
            peers: Peers::new(&parts.peers, parts.seen, parts.seed, &cx),
            storage: Storage::new(wal, Space::new(parts.retain_bytes)),
            applier: Applier::default(),
            catch_up: CatchUp::new(parts.checkpoints, parts.catch_up_limit),
            writes: Writes::new(parts.admission, parts.split_limits, parts.expiry),
            leadership,
            reads: Reads::default(),
            catalog: Catalog::new(dynamic),
            cx,
            producers: Producers::default(),
            sleepers: Sleepers::default(),
            actions: Vec::new(),
            ticked_ns: 0,
            maintenance_due_ns: 0,
            stopped_ns: 0,
        }
    }

    /// Opens the WAL. Elections begin once it is open.
    pub(crate) fn start(&mut self, spares: usize) {
        self.cx.counters.started_ns = self.cx.now_ns;
        self.ticked_ns = self.cx.now_ns;
        self.storage.wal.wait_before_voting(&self.cx);
        self.leadership.wait_before_promising(&self.cx, &self.peers, &self.storage);
        self.storage.space.open_wal(spares, &self.groups, &mut self.storage.wal);
        self.catalog.schedule_all_placed(&self.groups);
        self.catalog.start_reads.start(&self.cx, &self.groups, &mut self.peers, &mut self.reads);
        self.cx.due.mark(Part::Catalog);
        for idx in self.groups.indexes() {
            self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            self.reads.audit_machine(idx, &self.cx, &self.groups, &mut self.peers);
            self.writes.forwarding.upkeep.schedule(&self.groups[idx]);
        }
    }

    /// First half of an event loop turn: applies chosen slots, responds to proposers, and lets producers refill.
    ///
    /// # Errors
    /// The fatal error that stops this shard, such as a failed state machine.
    pub(crate) fn complete(&mut self) -> Result<(), String> {
        // Apply the chosen slots, and collect their proposals' outcomes.
        self.resume_deferred();
        if self.applier.has_chosen() {
            self.apply_chosen();
            self.writes.record_slot_times(&mut self.cx);
        }
        self.step_reassemblies();
        self.writes.release_deferred_outcomes(&self.groups, &self.applier);
        self.writes.abort_stale_large(&self.groups);

        if self.is_due(Part::Catalog) {
            self.reconcile_groups();
        }

        // Respond, unless the shard has failed. Producers and submitters may propose again at once.
        self.cx.check_failure()?;
        self.leadership.new_leaders.report_ready(&self.cx, &self.groups);
        self.deliver_completions();
        self.step_submitters();
        // Reads come after `apply_chosen`: a leader issues a read index only once it has applied all chosen slots.
        if self.is_due(Part::Reads) {
            self.serve_reads();
        }
        if self.is_due(Part::Catalog) {
            self.step_catalog_calls();
        }

        // Pass chosen entries to the apply threads, and advance leadership transfers.
        self.applier.start_apply_jobs(&mut self.groups);
        self.step_transfers();
        if self.writes.completions() > 0 {
            // A stopping node has just rejected proposals that can no longer reach a quorum.
            self.deliver_completions();
        }
        self.finish_log_calls();
        self.clients.send_ready_responses(&mut self.cx);

        // Not in `flush`, where a vote or an Accept would wait for it.
        self.storage.wal.evict_cache(&self.cx, &mut self.groups);
        self.groups.recycle(|idx| self.catalog.is_arriving(idx));
        Ok(())
    }

    #[inline]
    fn is_due(&self, part: Part) -> bool {
        debug_assert!(self.cx.due.has(part) || !self.has_turn_work(part), "a part that has work is marked");
        self.cx.due.has(part)
    }

    fn has_turn_work(&self, part: Part) -> bool {
        match part {
            Part::Catalog => self.catalog.has_turn_work(),
            Part::Reads => self.reads.has_turn_work() || self.clients.has_streams(),
        }
    }

    fn clear_if_idle(&self, part: Part) {
        if !self.has_turn_work(part) {
            self.cx.due.clear(part);
        }
    }

    /// Creates, deletes and moves groups as the applied catalog commands require.
    #[inline(never)]
    fn reconcile_groups(&mut self) {
        self.reconcile_catalogs();
        self.reconcile_replicas();
        self.catalog.discard_unclaimed_machines(&self.cx);
    }

    #[inline(never)]
    fn serve_reads(&mut self) {
        self.resume_postponed_reads();
        self.serve_streams();
        self.serve_index_reads();
        self.clear_if_idle(Part::Reads);
    }

    /// Advances drops, and the calls that wait for a catalog.
    #[inline(never)]
    fn step_catalog_calls(&mut self) {
        if self.cx.started {
            self.step_drops();
        }
        self.catalog.complete_group_commands(&mut self.cx, &self.groups, &mut self.clients);
        self.catalog.complete_placement_commands(&self.cx, &self.groups);
        self.resume_lookups();
        self.step_handle_commands();
        self.clear_if_idle(Part::Catalog);
    }

    /// Second half of an event loop turn: closes batches, starts WAL frames, fills outboxes. `now_ns` is read afresh.
    pub(crate) fn flush(&mut self, now_ns: u64) {
        self.writes.record_completed(now_ns, &mut self.cx);
        self.cx.now_ns = now_ns;
        self.send_queued_learns();

        // Close batches into slots, and submit WAL frames. Their Accepts are queued for the followers.
        self.storage.summaries.write_summaries(&self.groups, &mut self.storage.wal);
        self.storage.pages.write_pages(&mut self.groups, &mut self.storage.wal, &mut self.storage.scan);
        if self.storage.compaction.is_compaction_urgent(&self.storage.wal) {
            self.step_urgent_compaction();
        }
        self.start_wal_frames();

        // Send: one batch of messages per peer.
        self.reads.send_read_index_requests(&self.cx, &self.groups, &mut self.peers);
        self.writes.send_fragments(&mut self.peers);
        for peer in self.peers.indexes() {
            self.flush_peer(peer);
        }
    }

    /// Packs the messages for a peer into wire frames. Replication to the peer pauses while its outbox is full.
    fn flush_peer(&mut self, peer: PeerIdx) {
        let log_end = self.storage.wal.essential_end();
        let fits = self.peers[peer].flush(log_end);
        if self.peers[peer].send_stalled
            && let Some(connection) = self.peers[peer].connection
        {
            self.peers[peer].close_reason = Some("send stalled: the peer is connected but is not reading");
            self.cx.notices.push(Notice::Close(connection));
        } else if !fits {
            mark(Mark::OutboxFull);
            self.peers.pause_peer(peer, &mut self.groups);
        } else if self.peers[peer].outbox_full && self.peers[peer].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2 {
            mark(Mark::OutboxDrained);
            self.peers[peer].outbox_full = false;
            for idx in self.groups.indexes() {
                self.notify_connected(idx, peer);
            }
            self.peers[peer].flush(log_end);
        }
    }

    /// Runs timers and periodic work. Most of it waits until the WAL is open.
    pub(crate) fn tick(&mut self) {
        self.ticked_ns = self.cx.now_ns;
        self.producers.due = true;
        // Ticks retry the catalog's unfinished work.
        self.cx.due.mark(Part::Catalog);
        self.writes.forwarding.tick(self.cx.now_ns);
        self.sleepers.wake(self.cx.now_ns);
        self.retry_preallocation();
        if !self.cx.started {
            return;
        }
        self.storage.wal.watch_segment(&self.cx);
        self.storage.space.replenish_spares(&self.cx, &self.peers, &mut self.storage.wal);
        self.peers.adapt_to_links(!self.storage.wal.is_memory_low(), &mut self.cx);
        self.writes.scheduler.on_tick(&self.peers, self.cx.now_ns);

        // Detect failures, elect leaders, and maintain leadership.
        self.check_peer_timeouts();
        self.fire_timers();
        self.send_heartbeats();
        if self.cx.now_ns >= self.maintenance_due_ns {
            self.maintenance_due_ns = self.cx.now_ns + MAINTENANCE_TICK_NS;
            self.maintenance_tick();
        }

        // Time out requests, and advance admin commands.
        self.writes.expire_queues(&self.cx);
        self.abort_entries_without_room();
        self.end_unfinished_entries();
        self.step_repairs();
        self.expire_reads();
        self.expire_relayed();
        self.reads.expire_hint_subscriptions(self.cx.now_ns);
        self.clients.check_stalls(&mut self.cx);
        self.step_membership_changes();
        self.expire_sessions();

        // Background work: checkpoints, compaction, and moving groups.
        let Self { cx, groups, peers, storage, applier, catch_up, writes, catalog, .. } = self;
        writes.forwarding.upkeep.tick(cx, groups, peers);
        catch_up.take_checkpoints(cx, groups, storage, applier);
        storage.compaction.step_compaction(catalog.is_migrating(), cx, groups, &mut storage.wal, &mut storage.scan);
        storage.scrub.step_scrub(cx, groups, &mut storage.wal);
        storage.cursor_exchange.tick(cx, groups, peers);
        storage.summaries.step_interim_summaries(cx, groups, &storage.wal);
        catch_up.tick_checkpoint_transfers(cx, groups, peers);
        self.reconcile_migrations();
        self.step_migrations();
        self.step_placement();
        self.storage.wal.append_idle_marker(&self.cx);
    }

    /// The maintenance tick: checks leaders' quorums, announces commit indexes, and reclaims memory and WAL space.
    fn maintenance_tick(&mut self) {
        self.check_quorums();
        self.announce_commits();
        self.leadership.send_resignations(&self.cx, &self.groups, &mut self.peers);
        self.storage.wal.reclaim_memory(&self.cx, &mut self.groups);
        self.leadership.watch_machines(&self.cx, &self.groups, &mut self.peers);
        let room = self.catalog.reported_room();
        self.leadership.return_to_preferred_leaders(room, &self.cx, &self.groups, &self.peers, &self.storage);
        self.scan_retention();
        self.leadership.hand_over_without_room(&self.cx, &self.groups, &self.peers, &self.storage);
        self.catch_up.take_checkpoints_ahead(&self.cx, &mut self.groups, &self.storage);
        self.storage.step_trims(&mut self.cx, &self.groups, &mut self.clients);
    }

    /// The deadline of the next tick; 0 while busy. Timers not considered here wait for an idle shard's periodic tick.
    pub(crate) fn next_tick_ns(&self) -> u64 {
        if self.is_busy() {
            return 0;
        }
        let mut due_ns = self.leadership.next_deadline_ns(self.maintenance_due_ns);
        for peer in self.peers.iter() {
            if !peer.liveness.lost {
                due_ns = due_ns.min(peer.liveness.heartbeat_ns + peer.timeouts(&self.cx).scaled(PEER_LOST_NS));
            }
            if peer.connection.is_some() {
                due_ns = due_ns.min(peer.liveness.heartbeat_due_ns);
            }
        }
        let maintenance_ns = if self.is_replicating() { self.maintenance_due_ns } else { u64::MAX };
        due_ns.min(maintenance_ns).min(self.storage.wal.idle_marker_due_ns().unwrap_or(u64::MAX))
    }

    /// Whether a group has a membership change or a leadership transfer, for which a caller may wait.
    fn has_admin_command(&self, idx: GroupIdx) -> bool {
        self.leadership.has_change(idx) || self.leadership.transfer(idx).is_some()
    }

    /// Whether rounds are in progress. Messages and completions drive them, so maintenance ticks are enough.
    fn is_replicating(&self) -> bool {
        self.leadership.has_active_groups() || self.writes.has_slots_in_flight() || !self.storage.wal.frames().is_idle()
    }

    /// Whether any component has work in progress that needs every tick.
    fn is_busy(&self) -> bool {
        self.cx.stopping
            || self.peers.iter().any(|peer| peer.has_long_backlog())
            || self.storage.is_busy()
            || self.applier.is_busy()
            || self.catch_up.is_busy()
            || self.writes.is_busy()
            || self.leadership.is_busy()
            || self.reads.is_busy()
            || self.catalog.is_busy()
            || !self.producers.is_empty()
            || self.sleepers.has_timers()
    }

    /// Like [`Self::step_granted`], for an event that brings no value.
    fn step_replica(&mut self, idx: GroupIdx, event: impl FnOnce(&mut Replica<Payload>, &mut Vec<Action<Payload>>)) {
        self.step_granted(&self.storage.wal.ledger().grant_sequel(), idx, &[], event);
    }

    /// Passes an event to a group's replica and performs the resulting actions. `received` is the receive buffer that
    /// holds the event's values.
    #[inline(never)]
    fn step_granted(
        &mut self,
        grant: &Grant,
        idx: GroupIdx,
        received: &[u8],
        event: impl FnOnce(&mut Replica<Payload>, &mut Vec<Action<Payload>>),
    ) {
        let Some(replica) = self.groups[idx].live_replica() else { return };
        let mut actions = std::mem::take(&mut self.actions);
        debug_assert!(actions.is_empty(), "the previous event's actions were all performed");
        event(replica, &mut actions);
        let mut rearm = false;
        for action in actions.drain(..) {
            self.perform_action(grant, idx, action, received, &mut rearm);
        }
        self.actions = actions;
        if rearm {
            self.restart_timer(idx);
        } else {
            self.arm_timer(idx);
        }
        self.leadership.end_election_if_decided(&self.groups[idx]);
        self.leadership.report_leader(&self.groups[idx], &mut self.cx);
    }

    /// Performs one of a replica's actions. Sets `rearm` if the replica's timer must restart.
    fn perform_action(
        &mut self,
        grant: &Grant,
        idx: GroupIdx,
        action: Action<Payload>,
        received: &[u8],
        rearm: &mut bool,
    ) {
        let Self { cx, groups, peers, storage, catch_up, writes, leadership, .. } = self;
        match action {
            Action::Persist { seq, chosen, record } => {
                if let Record::Accept { value, .. } = &record {
                    catch_up.record_live_traffic(cx);
                    if let Body::Batch(batch) = &value.body {
                        writes.on_accepted(&groups[idx], batch.header(), cx.now_ns);
                    }
                }
                storage.wal.persist(grant, (seq, chosen, &record), received, cx, &mut groups[idx]);
            }
            Action::Send { to, message: accept @ Message::Accept { .. } } => {
                storage.wal.send_accept(&mut groups[idx], to, accept, peers)
            }
            Action::Send { to, message: Message::LearnRequest { .. } } => {
                catch_up.request_learn(idx, to, cx, groups, peers)
            }
            Action::Send { to, message } => peers.send_message(&groups[idx], to, &message),
            Action::SendAfter { to, vote } => {
                let Some(peer) = peers.peer_of(&groups[idx], to) else { return };
                storage.wal.send_vote_when_durable(&groups[idx], peer, vote, peers);
            }
            Action::Chosen { up_to } => self.on_chosen(idx, up_to),
            Action::ServeLearn { to, from, bytes } => {
                if let Some(peer) = peers.peer_of(&groups[idx], to)
                    && peers.peer_has_replica(&groups[idx], peer)
                {
                    self.serve_learn(idx, peer, from, bytes as usize);
                }
            }
            Action::Elected { ballot } => {
                let group = &mut groups[idx];
                tracing::debug!(group = group.ids.id, %ballot, "elected leader");
                writes.expiry.on_leadership(idx, &group.apply, cx.now_ns);
                leadership.on_elected(idx, cx);
                self.inherit_claim(idx);
                self.begin_expected_restore(idx);
            }
            Action::SteppedDown { ballot } => {
                tracing::debug!(group = groups[idx].ids.id, %ballot, "stepped down as leader");
                writes.fail_in_flight(idx, groups);
                leadership.on_stepped_down(idx, ballot, cx);
            }
            Action::Follows { ballot } => {
                let peer = peers.peer_of(&groups[idx], ballot.member());
                if let Some(peer) = peer {
                    // A message from this leader has just arrived.
                    peers.mark_peer_up(peer, cx);
                }
                leadership.follow(idx, peer);
            }
            Action::Reconfigured => on_reconfigured(&groups[idx], cx),
            Action::CaughtUp { from, bytes, .. } if learner_lacks_state(&groups[idx], from, bytes) => {}
            Action::CaughtUp { learner, lags, .. } => self.promote_learner(idx, learner, lags),
            Action::RestartTimer => *rearm = true,
        }
    }

    /// Handles a complete wire frame from a peer.
    pub(crate) fn on_peer_frame(&mut self, connection: u64, kind: u8, body: &[u8]) {
        let Some(peer) = self.peers.peer_by_connection(connection) else { return };
        self.peers[peer].liveness.received_ns = self.cx.now_ns;
        let handled = match kind {
            RECORDS => self.on_records(peer, body),
            ACKS => self.on_acks(peer, body),
            HEARTBEAT => self.on_heartbeat(peer, body, HeartbeatPath::Connection),
            HEARTBEAT_ACK => Heartbeat::decode(body).map(|ack| {
                self.peers.on_heartbeat_response(peer, ack.support, ack.sent_ns, &self.cx);
                self.peers.warn_if_udp_blocked(peer);
            }),
            UDP_OFFER => self.peers.on_udp_offer(peer, body),
            wire::read_index::ROUND..=wire::read_index::READ_INDEX_RESPONSE => {
                self.on_read_index_message(peer, kind, body)
            }
            wire::read_index::APPLY_DELAYS => {
                self.leadership.on_apply_delays(self.peers[peer].node, body, &self.cx, &self.groups)
            }
            wire::registrations::REGISTRATIONS => self.peers.on_registrations(body, &mut self.cx),
            wire::addresses::ADDRESSES => self.peers.on_addresses(body, &mut self.cx),
            wire::placement::PLACEMENT => self.on_placement(peer, body),
            wire::forwarding::FORWARDING => self.on_forwarding(peer, connection, body),
            _ => Err(wire::Malformed("the kind of frame")),
        };
        if let Err(malformed) = handled {
            tracing::debug!(peer = self.peers[peer].node, %malformed, "closing a connection");
            self.peers[peer].close_reason =
                Some("the peer sent a malformed message: run the same release at both ends");
            self.cx.notices.push(Notice::Close(connection));
        }
    }

    /// Handles a wire frame of records: Paxos messages and votes, and catch-up traffic.
    fn on_records(&mut self, peer: PeerIdx, body: &[u8]) -> Result<(), wire::Malformed> {
        let may_vote = self.storage.may_vote(&self.cx, &self.peers);
        let for_all = if may_vote { self.storage.wal.grant(Purpose::Value, || ANY_BYTES) } else { None };
        self.storage.wal.expect_records(body.len());
        let resolved = self.groups.resolve(unchecked_uids(body).map(|uid| self.groups.find_uid(uid)));
        let idx_at = |step: usize| *resolved.get(step)?;
        for (step, record) in Records::new(body).enumerate() {
            if let Some(idx) = idx_at(step + FAR) {
                self.groups.prefetch(PrefetchFor::Accept, idx);
            }
            let Ok((header, record_body, range)) = record else { return Err(wire::Malformed("a record")) };
            let idx = self.groups.find_uid_again(header.uid, idx_at(step));
            // The fast path handles the leader's next Accept. Any other record takes the general path.
            let is_accepted = match (idx, &for_all) {
                (Some(idx), Some(grant)) => self.accept_next(grant, idx, peer, &header, record_body).is_some(),
                _ => false,
            };
            if !is_accepted {
                self.on_record(idx, peer, may_vote, body, range)?;
            }
        }
        self.storage.wal.expect_records(0);
        Ok(())
    }

    /// Handles any intact record, at `range` in its wire frame's `body`.
    #[inline(never)]
    fn on_record(
        &mut self,
        idx: Option<GroupIdx>,
        peer: PeerIdx,
        may_vote: bool,
        body: &[u8],
        range: Range<usize>,
    ) -> Result<(), wire::Malformed> {
        let header = RecordHeader::decode_unchecked(&body[range.start..]);
        let start = range.start + RECORD_HEADER_BYTES;
        let record_body = &body[start..][..header.body_len as usize];
        let incoming = wire::decode_record(&header, body, start..start + record_body.len())?;
        if let Incoming::ReplicaId(replica) = incoming {
            return self.on_replica_id(peer, header.uid, replica);
        }
        let Some(idx) = idx else {
            if header.uid == wire::placement::GREETING {
                on_greeting(peer, &header, &self.cx, &mut self.peers);
                self.catalog.send_initial_members(peer, &self.cx, &mut self.peers);
            }
            pass_on_for_repair(
                self.peers[peer].node,
                header.uid,
                &incoming,
                &body[range],
                &self.cx,
                &mut self.catalog.mail,
            );
            // The group is unknown here, which does not prove that it was dropped.
            return Ok(());
        };
        if !self.peers.is_counterpart(&self.groups[idx], &self.peers[peer]) {
            if serves_repair(&incoming) {
                self.on_relayed_record(idx, self.peers[peer].node, &body[range]);
            }
            return Ok(());
        }
        let member = self.peers.member_id_of(&self.groups[idx], peer);
        match incoming {
            _ if self.on_repair_record(idx, peer, &incoming, &header, record_body) => {}
            Incoming::Damaged(_) | Incoming::Doubtful | Incoming::Copy => {}
            Incoming::Wanted(slots) => self.serve_wanted(idx, peer, &slots),
            Incoming::Holdings(floor, holdings) => self.on_holdings(idx, peer, floor, holdings),
            Incoming::Message(message) if !may_vote && !matches!(message, Message::LearnRequest { .. }) => {}
            Incoming::Vote(..) | Incoming::Hint(_) if !may_vote => {}
            Incoming::State(_) | Incoming::Checkpoint(_)
                if self.storage.wal.grant(Purpose::Control, || 0).is_none() => {}
            Incoming::Hint(hint) => self.step_replica(idx, |replica, out| replica.receive_hint(member, hint, out)),
            Incoming::Vote(vote, _)
                if self.leadership.withholds_vote(&self.groups[idx], peer, &vote, &self.cx, &self.peers) => {}
            Incoming::Message(message) => {
                let record = ReceivedRecord { header: &header, bytes: range.len(), buffer: body };
                self.on_message(idx, peer, member, message, record);
            }
            Incoming::Vote(vote, log_end) => {
                self.peers.record_peer_log_end(peer, log_end);
                self.leadership.defer_to_transfer_target(&self.groups[idx], &vote);
                if matches!(vote, Vote::Report { .. }) {
                    self.on_report(idx);
                }
                let grant = self.storage.wal.ledger().grant_sequel();
                self.step_granted(&grant, idx, body, |replica, out| replica.receive_vote(member, vote, out));
            }
            // A witness's apply state is useless to a replica that lacks the trimmed entries.
            Incoming::State(_) if self.peers.replica_of(&self.groups[idx], peer).is_witness() => {}
            Incoming::State(state) => self.on_log_start(idx, peer, state),
            Incoming::Checkpoint(message) => self.on_checkpoint_message(idx, peer, message),
            Incoming::Applied { slot, chain } => {
                self.catch_up.on_peer_checksum(&mut self.groups[idx], peer, slot, chain, &mut self.cx, &mut self.peers)
            }
            Incoming::ReplicaId(_) => unreachable!("a replica id is handled above"),
        }
        Ok(())
    }

    /// Passes a peer's message to a replica, unless a lease or backpressure forbids it: the sender retransmits.
    fn on_message(
        &mut self,
        idx: GroupIdx,
        peer: PeerIdx,
        member: MemberId,
        message: Message<Payload>,
        record: ReceivedRecord<'_>,
    ) {
        let Self { cx, groups, peers, storage, catch_up, leadership, .. } = self;
        if let Message::PreVote { .. } = message {
            peers.relay_commit_index(&groups[idx], peer, cx);
        }
        if leadership.withholds_message(&groups[idx], peer, &message, cx, peers, storage) {
            return;
        }
        let Some(grant) = storage.grant_for(&groups[idx], &message, cx, groups) else {
            return catch_up.on_dropped_for_room(&groups[idx], member, &message);
        };
        if !storage.wal.has_memory_for(&groups[idx], &message) {
            return mark(Mark::MemoryFull);
        }
        let progress = CatchUpProgress::from_message(&message, record.header);
        catch_up.account_learned(&mut groups[idx], progress, record.bytes, cx);
        leadership.pin_if_manual_transfer(&groups[idx], &message, peers);
        self.step_granted(&grant, idx, record.buffer, |replica, out| replica.receive(member, message, out));
        self.update_catch_up(idx, member, progress);
        self.reads.subscribe_to_hints(idx, &self.cx, &self.groups, &mut self.peers);
    }

    /// Handles a wire frame of acknowledgements: followers' votes for Accepts.
    fn on_acks(&mut self, peer: PeerIdx, body: &[u8]) -> Result<(), wire::Malformed> {
        let (log_end, acks) = Ack::decode_all(body)?;
        self.peers.record_peer_log_end(peer, log_end);
        let resolved = self.groups.resolve(acks.clone().map(|ack| self.groups.find_uid(ack.uid)));
        let idx_at = |step: usize| *resolved.get(step)?;
        for (step, ack) in acks.enumerate() {
            self.prefetch(PrefetchFor::Vote, idx_at(step + FAR));
            if let Some(idx) = self.groups.find_uid_again(ack.uid, idx_at(step)) {
                self.count_vote(idx, peer, ack);
            }
        }
        Ok(())
    }

    /// Handles a disk completion.
    pub(crate) fn on_disk(&mut self, done: DiskDone) -> Result<(), WalError> {
        if let DiskDone::Read { request, result } = done {
            self.storage.check_read(request, &result, &mut self.cx, &mut self.groups);
            if let Some(purpose) = self.storage.wal.finish_read(request) {
                self.on_read(purpose, result);
            }
            return Ok(());
        }
        let has_new_spare = matches!(done, DiskDone::Prepared { result: Ok(()), .. });
        for event in self.storage.on_write_done(done, &self.cx, &self.groups)? {
            match event {
                WalEvent::Durable { through } => self.on_durable(through),
                WalEvent::Rolled { generation } => {
                    self.storage.on_rolled(&self.groups);
                    if !self.cx.started {
                        self.on_wal_open(generation);
                    }
                }
            }
        }
        if has_new_spare {
            self.resume_learners();
        }
        Ok(())
    }

    /// Starts the groups' timers, once the WAL can persist promises.
    fn on_wal_open(&mut self, generation: u64) {
        tracing::info!(generation, "the log is open");
        self.cx.started = true;
        self.install_local_checkpoints();
        for idx in self.groups.indexes() {
            self.restart_timer(idx);
        }
    }

    /// Reports durable records to their replicas, and sends the votes that waited for them.
    fn on_durable(&mut self, through: u64) {
        while let Some(InFlightFrame { id, submitted_ns, waiters, .. }) = self.storage.wal.pop_durable(through) {
            self.catalog.on_durable(id, &self.cx);
            self.writes.scheduler.on_frame_durable(self.cx.now_ns);
            let sync_ns = self.cx.now_ns.saturating_sub(submitted_ns);
            let wal_us = (sync_ns / 1000) as u32;
            self.leadership.record_sync_time(sync_ns);
            self.storage.wal.record_write_latency(sync_ns);
            self.cx.counters.log_sync.record_weighted(sync_ns, 1);
            for (step, &LastRecord { group: idx, seq, is_awaited }) in waiters.last_records.iter().enumerate() {
                match waiters.last_records.get(step + FAR) {
                    Some(far) if far.is_awaited => self.prefetch(PrefetchFor::Vote, Some(far.group)),
                    Some(far) => self.groups.prefetch(PrefetchFor::Record, far.group),
                    None => {}
                }
                self.groups[idx].records.set_durable(seq);
                if is_awaited {
                    self.writes.proposals_of(idx).record_durable_time(submitted_ns, self.cx.now_ns);
                    self.count_own_votes(idx, seq);
                }
            }
            self.catch_up.restore_installed(&mut self.groups);
            self.storage.wal.release_votes(waiters, wal_us, &self.groups, &mut self.peers);
        }
    }

    /// Begins shutdown: new proposals are rejected.
    pub(crate) fn stop(&mut self) {
        self.cx.stopping = true;
        // In case the proposals outlast the timeout, and the WAL is not closed.
        if self.cx.started && !self.writes.is_idle() {
            self.storage.summaries.queue_interim_summaries(&self.groups, &self.storage.wal);
        }
        self.stopped_ns = self.cx.now_ns;
    }

    /// Whether a stopping shard has completed its proposals and closed its WAL. Readers may have seen the last records,
    /// and with a witness they may be the only other copy.
    pub(crate) fn is_drained(&mut self) -> bool {
        self.writes.is_idle() && (!self.cx.started || self.close_wal())
    }

    /// Steps down in all groups for shutdown, and fails all pending requests.
    pub(crate) fn resign_all(&mut self) {
        for idx in self.groups.indexes() {
            self.step_replica(idx, |replica, out| replica.quorum_lost(out));
            self.wake_readers(idx);
        }
        self.writes.forwarding.fail_all();
        self.fail_index_reads();
        self.leadership.fail_transfers(&mut self.cx, &self.groups, &mut self.clients, &mut self.peers);
        self.storage.fail_trims(&mut self.cx, &mut self.clients);
    }

    /// Drops all pending requests, so that their callers see that no response will come.
    pub(crate) fn abandon(&mut self) {
        self.storage.abandon();
        self.applier.abandon();
        self.sleepers = Sleepers::default();
        self.writes.abandon();
        self.leadership = Leadership::default();
        self.reads = Reads::default();
        self.catalog.abandon();
        self.groups.abandon();
    }
}

#[cfg(test)]
mod tests;

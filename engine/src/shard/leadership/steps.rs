//! The leadership steps that drive a replica or span components: commit announcements, timers and elections, quorum
//! checks, membership changes, heartbeats, leadership transfers and graceful shutdown.

use std::collections::btree_map::Entry;

use synod_core::{MemberId, Timer};

use super::Wakeup;
use super::announcements::{IDLE_TICKS, LINGERING_PER_TICK, QUIESCE_TICKS, REANNOUNCE_TICKS, send_hint};
use super::elections::{ElectionState, QUORUM_RECHECK_NS, QuorumCheck};
use super::heartbeats::HEARTBEAT_NS;
use super::membership::{ChangeStage, POLL_NS, PendingChange, change_outcome, check_change, room_error};
use super::transfer::evacuation::TRANSFER_TIMEOUT_NS;
use super::transfer::room::yields_leadership;
use super::transfer::shutdown::OnLeft;
use super::transfer::{CAMPAIGN_RETRY_NS, LeaderTransfer, TAKE_OVER_NS, TransferStage};
use crate::api::membership::{MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{GroupId, NodeId, Overload, Rejection, TransferError};
use crate::api::placement::{Move, NodeLayout};
use crate::codec::wire::placement::PlacementMessage;
use crate::codec::wire::{self, ACCEPTS_DATAGRAMS, Heartbeat};
use crate::marks::{Mark, mark};
use crate::shard::catalog::placement::layout::node_layouts;
use crate::shard::catalog::placement::replicas::is_on_roster;
use crate::shard::catalog::start_reads::awaits_catalog;
use crate::shard::catch_up::learners::notify_learners;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::timeouts::QUORUM_LOST_NS;
use crate::shard::peers::peer::Peer;
use crate::shard::peers::udp_heartbeats::HeartbeatPath;
use crate::shard::writes::batches::OpenBatch;
use crate::shard::writes::forwarding::locator;
use crate::shard::{SHUTDOWN_TIMEOUT_NS, Shard};
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements;

impl Shard {
    /// Arms the timer that the replica needs. If a timer of that kind is armed, it keeps its deadline.
    #[inline]
    pub(crate) fn arm_timer(&mut self, idx: GroupIdx) {
        let rearm = false;
        self.leadership.arm_timer(&self.groups[idx], rearm, &mut self.cx, &self.peers, &self.catch_up);
    }

    /// Arms the timer that the replica needs, with a new deadline.
    #[inline]
    pub(crate) fn restart_timer(&mut self, idx: GroupIdx) {
        let rearm = true;
        self.leadership.arm_timer(&self.groups[idx], rearm, &mut self.cx, &self.peers, &self.catch_up);
    }

    /// Restarts a candidate's timer when a promise reports a value. On a narrow link, another attempt would only queue
    /// the same reports behind those in flight.
    pub(crate) fn on_report(&mut self, idx: GroupIdx) {
        if self.leadership.timers[idx].state == ElectionState::Running && self.leadership.timer(idx) == Timer::Election
        {
            self.restart_timer(idx);
        }
    }

    /// Sends the commit indexes of active groups, and lets idle groups quiesce. Called on each maintenance tick.
    pub(crate) fn announce_commits(&mut self) {
        let are_many =
            self.leadership.active_groups.len() + self.leadership.lingering.len() > self.leadership.active_groups_max;
        let rolled = self.storage.take_rolled();
        let mut active = std::mem::take(&mut self.leadership.active_groups);
        active.retain(|idx| self.tick_active_group(*idx, are_many, rolled));
        // Keep the groups that became active meanwhile.
        active.append(&mut self.leadership.active_groups);
        self.leadership.active_groups = active;
        self.announce_lingering();
    }

    /// Counts a maintenance tick for an active group, and sends its commit index if that is due. Returns whether the
    /// group stays active.
    #[inline]
    fn tick_active_group(&mut self, idx: GroupIdx, are_many: bool, rolled: bool) -> bool {
        let group = &self.groups[idx];
        let announcer = &mut self.leadership.announcers[idx];
        let Some(earlier_ticks) = announcer.idle_ticks else { return false };
        let ticks = earlier_ticks + 1;
        announcer.idle_ticks = Some(ticks);
        let became_idle = ticks == IDLE_TICKS;
        if ticks >= IDLE_TICKS && !group.replica.leads() {
            announcer.idle_ticks = None;
            return false;
        }
        let quiesce_ticks = if are_many { QUIESCE_TICKS } else { IDLE_TICKS };
        if ticks < quiesce_ticks {
            // A busy group's Accepts carry the commit index, but not the watermark that all voters have persisted.
            // The voters need that watermark to trim their logs.
            announcer.busy_ticks += 1;
            // Staggered by group: announcing all at once would delay commits.
            let stagger = if are_many { idx.position() as u32 } else { 0 };
            let is_watermark_due =
                rolled || announcer.busy_ticks.wrapping_add(stagger).is_multiple_of(REANNOUNCE_TICKS);
            if is_watermark_due {
                self.step_replica(idx, |replica, out| {
                    replica.heartbeat(false, out);
                });
                notify_learners(&self.groups[idx], &mut self.peers);
            } else if became_idle && self.writes[idx].open().is_empty() {
                send_hint(&self.groups[idx], &mut self.peers);
            }
            return true;
        }
        let is_repeat = ticks.is_multiple_of(REANNOUNCE_TICKS);
        let is_drained = group.replica.log().last() == group.replica.log().chosen();
        if is_repeat && are_many && is_drained {
            announcer.idle_ticks = None;
            self.leadership.linger(idx, &self.cx);
            return false;
        }
        let mut is_quiescent = false;
        self.step_replica(idx, |replica, out| is_quiescent = replica.heartbeat(is_repeat, out));
        if became_idle || ticks == quiesce_ticks {
            notify_learners(&self.groups[idx], &mut self.peers);
        }
        if is_quiescent {
            self.leadership.announcers[idx].idle_ticks = None;
            self.catch_up.broadcast_final_checksum(&self.groups[idx], &mut self.peers);
        }
        !is_quiescent
    }

    /// Repeats the commit indexes of a bounded number of lingering groups.
    fn announce_lingering(&mut self) {
        for _ in 0..LINGERING_PER_TICK {
            let Some(&Wakeup { due_ns, idx }) = self.leadership.lingering.front() else { return };
            if due_ns > self.cx.now_ns {
                return;
            }
            self.leadership.lingering.pop_front();
            let announcer = &mut self.leadership.announcers[idx];
            let was_lingering = std::mem::take(&mut announcer.lingers);
            // The group was removed or is active again.
            if !was_lingering || announcer.idle_ticks.is_some() {
                continue;
            }
            let mut is_quiescent = false;
            self.step_replica(idx, |replica, out| is_quiescent = replica.heartbeat(true, out));
            if is_quiescent {
                self.catch_up.broadcast_final_checksum(&self.groups[idx], &mut self.peers);
            } else {
                self.leadership.linger(idx, &self.cx);
            }
        }
    }

    /// Fires expired timers and starts elections.
    pub(crate) fn fire_timers(&mut self) {
        let grace_ns = self.leadership.grace_ns(&self.cx, &self.peers);
        while let Some(&Wakeup { due_ns, idx }) = self.leadership.elections.timers.first()
            && due_ns + grace_ns <= self.cx.now_ns
        {
            self.leadership.elections.timers.pop_first();
            let election = &mut self.leadership.timers[idx];
            debug_assert_eq!(election.timer_queued, Some(due_ns), "a group has one entry in the timer set");
            election.timer_queued = None;
            if election.timer.deadline_ns == Some(due_ns) {
                election.timer.deadline_ns = None;
                self.on_timer_expired(idx);
            } else {
                // The timer was restarted or turned off after this wake-up was queued.
                self.leadership.queue_timer(idx);
            }
        }
        self.begin_elections();
    }

    /// Handles a timer that has reached its deadline. An election is only queued here, so that the limit on
    /// concurrent elections applies.
    #[inline]
    fn on_timer_expired(&mut self, idx: GroupIdx) {
        let timer = self.leadership.timer(idx);
        // The fast path for votes (`on_tally`) leaves the progress timer armed when the last slot is chosen, because the
        // next slot usually follows soon. If none has, the leader is idle and nothing has timed out. The timer is turned
        // off, so that the next proposal arms it again.
        if timer == Timer::Progress && self.groups[idx].replica.timer() == Timer::Off {
            self.arm_timer(idx);
            return;
        }
        // An election that has timed out makes room for the queued ones.
        self.leadership.end_election(idx);
        let is_election = timer == Timer::Election;
        // The preferred leader is queued even while votes are blocked, so that it goes first.
        let is_early = is_election && self.leadership.timers[idx].early_tries > 0;
        let must_wait = self.storage.wal.is_stuck(&self.cx)
            || (!self.storage.may_vote(&self.cx, &self.peers) && !is_early)
            || self.catch_up.is_learn_queued(idx, timer);
        if must_wait {
            mark(Mark::TimerPutOff);
            self.restart_timer(idx);
        } else if is_election {
            if self.leadership.timers[idx].state != ElectionState::Due {
                self.leadership.timers[idx].state = ElectionState::Due;
                self.leadership.elections.due.push_back(idx);
            }
        } else {
            if timer == Timer::Learn {
                self.catch_up.count_timeout(idx);
                locator::ask_for_leader(&self.groups[idx], &mut self.peers);
            }
            self.step_replica(idx, |replica, out| replica.timeout(out));
            if self.leadership.timers[idx].timer.deadline_ns.is_none() {
                self.restart_timer(idx);
            }
        }
    }

    /// Starts queued elections, up to the limit on concurrent elections.
    fn begin_elections(&mut self) {
        if !self.leadership.elections.has_due()
            || !self.storage.may_vote(&self.cx, &self.peers)
            || self.storage.wal.is_stuck(&self.cx)
        {
            return;
        }
        while let Some(idx) = self.leadership.elections.due.front().copied() {
            let group = &mut self.groups[idx];
            if !group.is_live() || !self.leadership.timers[idx].timer.is_expired_election() {
                // Stale entry: the group was removed or frozen, or its replica has heard from a leader or a candidate. A
                // leadership transfer can leave a group with two entries, and the first may have started an election.
                self.leadership.elections.due.pop_front();
                if self.leadership.timers[idx].state == ElectionState::Due {
                    self.leadership.timers[idx].state = ElectionState::None;
                }
                continue;
            }
            if self.leadership.elections.running >= self.leadership.elections.max {
                mark(Mark::ElectionWaits);
                return;
            }
            self.leadership.elections.due.pop_front();
            self.leadership.timers[idx].state = ElectionState::None;
            // Lease promises are checked only now, since one may have been made while the group was queued.
            let must_not_campaign = self.leadership.must_not_campaign(group, &self.cx, &self.peers)
                || yields_leadership(group, &self.cx, &self.peers, &self.storage.wal)
                || awaits_catalog(group, &self.cx)
                || self.leadership.is_leaving();
            // A witness's election is only a leader query, which casts no vote.
            if must_not_campaign && !group.replica.is_witness() {
                mark(Mark::ElectionPutOff);
                self.restart_timer(idx);
                continue;
            }
            self.leadership.timers[idx].state = ElectionState::Running;
            self.leadership.timers[idx].early_tries = self.leadership.timers[idx].early_tries.saturating_sub(1);
            self.leadership.elections.running += 1;
            // The new ballot must exceed the log's last epoch: the batches of a lower epoch would be void.
            group.replica.campaign_above(group.apply.epoch());
            self.step_replica(idx, |replica, out| replica.timeout(out));
            if self.leadership.timers[idx].timer.is_expired_election() {
                self.restart_timer(idx);
            }
        }
    }

    /// CheckQuorum: steps down in groups whose phase-2 quorum is unresponsive, or if the WAL is stalled.
    pub(crate) fn check_quorums(&mut self) {
        let is_wal_stuck = self.storage.wal.is_stuck(&self.cx);
        let is_silent = |peer: &Peer| {
            peer.need.by_this_shard
                && self.cx.now_ns >= peer.liveness.acked_ns + peer.timeouts(&self.cx).scaled(QUORUM_LOST_NS)
        };
        let silent: Vec<PeerIdx> = self.peers.indexes().filter(|peer| is_silent(&self.peers[*peer])).collect();
        // Do not rescan all groups on every maintenance tick while the same peers stay down.
        let last_check = &self.leadership.elections.quorum_check;
        let is_checked = silent == last_check.silent_peers && self.cx.now_ns < last_check.repeat_ns;
        let is_wal_usable = !is_wal_stuck && !self.storage.wal.is_disk_full();
        if is_wal_usable && (silent.is_empty() || is_checked) {
            return;
        }
        let repeat_ns = self.groups.next_sweep_ns(QUORUM_RECHECK_NS, &self.cx);
        self.leadership.elections.quorum_check = QuorumCheck { silent_peers: silent, repeat_ns };
        for idx in self.groups.indexes() {
            let group = &self.groups[idx];
            let replica = &group.replica;
            if !replica.leads() {
                continue;
            }
            let must_step_down = is_wal_stuck
                || yields_leadership(group, &self.cx, &self.peers, &self.storage.wal)
                || self.peers.heard_from(group, replica.configuration(), &self.cx) < replica.quorums().phase_2;
            if must_step_down {
                self.step_replica(idx, |replica, out| replica.quorum_lost(out));
            }
        }
    }

    /// Promotes a learner that has caught up with this leader. It replaces its node's previous replica, which no longer
    /// exists.
    pub(crate) fn promote_learner(&mut self, idx: GroupIdx, learner: MemberId, lags: bool) {
        let Some(node_idx) = learner.learner_peer() else { return };
        let Some(peer) = self.peers.counterpart(&self.groups[idx], node_idx) else { return };
        if !self.peers.is_current_incarnation(&self.groups[idx], peer) {
            return;
        }
        // Without room it would never get the rest.
        if !lags || self.peers[peer].lacks_room().is_none() {
            self.propose_change(idx, Some(peer));
        }
        let node = self.peers[peer].node;
        let replica = self.peers.replica_of(&self.groups[idx], peer);
        let group = &self.groups[idx];
        // Wait until enough voters of the new configuration are reachable: otherwise it could not elect a leader.
        if let Some(next) = group.replica.configuration().replace(node, replica)
            && self.peers.has_quorums(group, &next, &self.cx)
        {
            tracing::info!(group = group.ids.id, node, %replica, "a new replica has caught up: promoting it to voter");
            self.step_replica(idx, |replica, out| {
                replica.reconfigure(next, out);
            });
        }
    }

    /// Starts a membership change, if this node leads the group and `version` is the current configuration.
    pub(crate) fn change_membership(
        &mut self,
        id: GroupId,
        version: u64,
        change: MembershipChange,
        deadline_ns: u64,
        reply: ReplyTo<MembershipOutcome>,
    ) {
        let Some(idx) = self.groups.find_group_or_catalog(id) else {
            let rejection = self.catalog.absent_rejection(id, &self.cx, &self.groups, &self.peers);
            self.clients.send_response(reply, Err(rejection.into()), &mut self.cx);
            return;
        };
        let has_change = self.leadership.has_change(idx);
        let checked = check_change(&self.groups[idx], has_change, version, change, &self.cx, &self.peers);
        match checked.and_then(|()| self.first_stage(idx, change)) {
            Err(error) => self.clients.send_response(reply, Err(error), &mut self.cx),
            Ok(stage) => {
                let pending =
                    PendingChange { change, version, stage, since_ns: self.cx.now_ns, deadline_ns, poll_ns: 0, reply };
                self.leadership.changes.insert(idx, pending);
                // These changes add no voter that would have to catch up first.
                if let MembershipChange::Remove(_) | MembershipChange::Quorum(_) = change {
                    self.propose_change(idx, None);
                }
            }
        }
    }

    /// The stage in which a membership change starts. A group placed on specific nodes needs a replica move.
    fn first_stage(&self, idx: GroupIdx, change: MembershipChange) -> Result<ChangeStage, MembershipError> {
        let group = &self.groups[idx];
        if !group.is_placed() && !is_on_roster(group, &self.cx) {
            return Ok(ChangeStage::Waiting);
        }
        let Some(placed) = &group.placed else { return Err(MembershipError::Busy) };
        let assignment = &placed.assignment;
        let is_stable =
            assignment.stage == placements::Stage::Settled && assignment.version >= group.apply.catalog.followed();
        if !is_stable {
            return Err(MembershipError::Busy);
        }
        let id = group.ids.id;
        let mut nodes = assignment.nodes();
        match change {
            MembershipChange::Quorum(_) => return Ok(ChangeStage::Waiting),
            MembershipChange::Add(node) | MembershipChange::AddWitness(node) => nodes.push(node),
            MembershipChange::Remove(node) => nodes.retain(|other| *other != node),
            MembershipChange::Replace(old, node) => {
                for listed in &mut nodes {
                    if *listed == old {
                        *listed = node;
                    }
                }
            }
        }
        let new_peer =
            change.node().filter(|node| !assignment.wants(*node)).and_then(|node| self.peers.peer_on(group, node));
        if let Some(error) = new_peer.and_then(|peer| room_error(group, &self.peers[peer], &self.cx, &self.storage)) {
            return Err(error);
        }
        // A catalog on another shard ignores a request for an ineligible node, which then times out.
        let catalog = self.groups.catalog_of(id).into_iter();
        let mut layouts =
            catalog.flat_map(|(idx, _)| node_layouts(idx, &self.cx, &self.groups, &self.peers, &self.storage));
        let is_ineligible = |layout: &NodeLayout| {
            layout.obstacle().is_some() && nodes.contains(&layout.node) && !assignment.wants(layout.node)
        };
        match layouts.find(is_ineligible) {
            Some(layout) => Err(MembershipError::NotCaughtUp(layout.node)),
            None => Ok(ChangeStage::MoveRequested(Move { group: id, version: assignment.version, nodes })),
        }
    }

    /// Completes a pending membership change before this replica is deleted: the change may be its own removal.
    pub(crate) fn end_own_removal(&mut self, idx: GroupIdx) {
        if self.leadership.has_change(idx) {
            self.step_membership_changes();
        }
    }

    /// Proposes the group's waiting membership change, if possible. `caught_up` is a peer that has just caught up.
    fn propose_change(&mut self, idx: GroupIdx, caught_up: Option<PeerIdx>) {
        let group = &self.groups[idx];
        let Some(pending) = self.leadership.changes.get(&idx) else { return };
        if !matches!(pending.stage, ChangeStage::Waiting) {
            return;
        }
        // The group may have been placed on specific nodes while the change waited.
        if group.is_placed() && pending.change.node().is_some() {
            return;
        }
        let configuration = group.replica.configuration();
        if configuration.version != pending.version {
            return;
        }
        let next = match (pending.change, caught_up.map(|peer| &self.peers[peer])) {
            (MembershipChange::Add(node) | MembershipChange::AddWitness(node), Some(peer)) if peer.node == node => {
                let replica = self.peers.replica_on(group, peer);
                let wants_witness = pending.change == MembershipChange::AddWitness(node);
                if replica.is_witness() == wants_witness { configuration.add(node, replica) } else { None }
            }
            (MembershipChange::Replace(old, node), Some(peer)) if peer.node == node => {
                configuration.exchange(old, node, self.peers.replica_on(group, peer))
            }
            (MembershipChange::Remove(node), _) => configuration.remove(node),
            (MembershipChange::Quorum(phase_2), _) => configuration.resize(phase_2),
            _ => None,
        };
        let is_banned = caught_up.is_some_and(|peer| self.peers.is_banned(self.peers[peer].node, &self.cx));
        let Some(next) = next else { return };
        // A configuration without reachable quorums would stop the group. A banned node is about to be removed.
        if !self.peers.has_quorums(group, &next, &self.cx) || is_banned {
            return;
        }
        let Some(epoch) = group.replica.epoch() else { return };
        let mut proposed = false;
        self.step_replica(idx, |replica, out| proposed = replica.reconfigure(next.clone(), out));
        let group = &mut self.groups[idx];
        if proposed && let Some(pending) = self.leadership.changes.get_mut(&idx) {
            tracing::info!(group = group.ids.id, change = ?pending.change, "proposed a membership change");
            pending.stage = ChangeStage::Proposed(next, epoch);
        }
    }

    /// Advances pending membership changes, and responds to those that have ended.
    pub(crate) fn step_membership_changes(&mut self) {
        for idx in Vec::from_iter(self.leadership.changes.keys().copied()) {
            self.propose_change(idx, None);
            self.poll_new_voter(idx);
            if let Entry::Occupied(mut pending) = self.leadership.changes.entry(idx)
                && let Some(outcome) =
                    change_outcome(idx, pending.get_mut(), &self.cx, &self.groups, &self.peers, &self.storage)
            {
                self.clients.send_response(pending.remove().reply, outcome, &mut self.cx);
            }
        }
    }

    /// Polls the new voter's progress, or repeats the request to the catalog.
    fn poll_new_voter(&mut self, idx: GroupIdx) {
        let pending = self.leadership.changes.get_mut(&idx).expect("a reconfiguring group has a change");
        if self.cx.now_ns < pending.poll_ns {
            return;
        }
        pending.poll_ns = self.cx.now_ns + POLL_NS;
        match &pending.stage {
            ChangeStage::Waiting => notify_learners(&self.groups[idx], &mut self.peers),
            ChangeStage::MoveRequested(request) => {
                let request = request.clone();
                self.send_to_catalog(request.group, PlacementMessage::Wish(request));
            }
            ChangeStage::Proposed(..) | ChangeStage::InEffect(_) => {}
        }
    }

    /// Sends the heartbeats that are due.
    pub(crate) fn send_heartbeats(&mut self) {
        for peer in self.peers.indexes() {
            if self.cx.now_ns >= self.peers[peer].liveness.heartbeat_due_ns {
                self.send_heartbeat(peer);
            }
        }
    }

    fn send_heartbeat(&mut self, peer: PeerIdx) {
        self.peers[peer].liveness.heartbeat_due_ns = self.cx.now_ns + HEARTBEAT_NS;
        if self.storage.wal.is_stuck(&self.cx) {
            mark(Mark::LogStuck);
            return;
        }
        let mut heartbeat = self.heartbeat_for(peer, self.cx.now_ns);
        // In a heartbeat this field advertises UDP. Only in an acknowledgement does it carry a lease grant.
        heartbeat.support = self.peers.udp.advertisement();
        self.peers.push_heartbeat(peer, &heartbeat.encode(), &self.cx);
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        peer: PeerIdx,
        body: &[u8],
        path: HeartbeatPath,
    ) -> Result<(), wire::Malformed> {
        let heartbeat = Heartbeat::decode(body)?;
        self.peers[peer].liveness.heartbeat_ns = self.cx.now_ns;
        self.peers.mark_peer_up(peer, &self.cx);
        self.leadership.update_peer_health(peer, &heartbeat, &self.cx, &mut self.peers);
        if path == HeartbeatPath::Connection && heartbeat.support == ACCEPTS_DATAGRAMS {
            self.peers.offer_udp(peer);
        }
        if !self.storage.wal.is_stuck(&self.cx) {
            let mut ack = self.heartbeat_for(peer, heartbeat.sent_ns);
            ack.support = self.peers.renew_lease_grant(peer, &self.cx);
            self.peers.push_heartbeat_ack(peer, &ack.encode(), path);
        }
        // Piggyback a heartbeat that is due soon on the acknowledgement.
        if self.cx.started && self.cx.now_ns + HEARTBEAT_NS / 2 >= self.peers[peer].liveness.heartbeat_due_ns {
            self.send_heartbeat(peer);
        }
        Ok(())
    }

    fn heartbeat_for(&self, peer: PeerIdx, sent_ns: u64) -> Heartbeat {
        let Self { cx, groups, peers, storage, writes, leadership, .. } = self;
        let full = storage.wal.is_disk_full();
        let condition = leadership.condition_for(peer, cx, groups, peers, storage, writes);
        Heartbeat { sent_ns, condition, full, support: 0 }
    }

    /// Transfers a group's leadership at a caller's request.
    pub(crate) fn transfer(
        &mut self,
        id: GroupId,
        to: NodeId,
        timeout_ns: u64,
        reply: ReplyTo<Result<(), TransferError>>,
    ) {
        let result = match self.groups.find(id) {
            None => Err(TransferError::UnknownGroup(id)),
            Some(_) if self.cx.stopping => Err(TransferError::Stopping),
            Some(idx) => {
                match self.leadership.begin_transfer(idx, to, timeout_ns, &self.cx, &self.groups, &self.peers) {
                    Ok(true) => {
                        let transfer =
                            self.leadership.transfers.groups.get_mut(&idx).expect("the transfer has just begun");
                        transfer.reply = Some(reply);
                        return;
                    }
                    Ok(false) => Ok(()),
                    Err(error) => Err(error),
                }
            }
        };
        self.clients.send_response(reply, result, &mut self.cx);
    }

    /// Steps down so that another node is elected. Returns false if this node does not lead the group.
    pub(crate) fn resign(&mut self, id: GroupId) -> bool {
        let Some(idx) = self.groups.find(id) else { return false };
        let leads = self.groups[idx].replica.epoch().is_some();
        if leads {
            // Let the other voters campaign first.
            self.leadership.timers[idx].early_tries = 0;
            self.leadership.preferences[idx].transferred_here = None;
            self.step_replica(idx, |replica, out| replica.quorum_lost(out));
        }
        leads
    }

    /// Advances leadership transfers and graceful shutdown. Called once per event loop turn.
    pub(crate) fn step_transfers(&mut self) {
        self.leadership.watch_disk(&self.cx, &self.peers, &mut self.storage);
        let is_evacuated = self.leadership.evacuate(&self.cx, &self.groups, &self.peers);
        if self.leadership.transfers.is_busy() {
            for idx in Vec::from_iter(self.leadership.transfers.groups.keys().copied()) {
                if let Some(result) = self.step_transfer(idx) {
                    let Self { cx, groups, peers, clients, leadership, .. } = self;
                    leadership.end_transfer(&groups[idx], result, cx, clients, peers);
                }
            }
        }
        self.consent_to_shutdowns();
        self.reject_late_proposals();
        self.leadership.step_leaving(is_evacuated, &self.cx, &self.peers);
    }

    /// Advances a group's leadership transfer, and returns its result once it has ended.
    fn step_transfer(&mut self, idx: GroupIdx) -> Option<Result<(), TransferError>> {
        let now_ns = self.cx.now_ns;
        let group = &mut self.groups[idx];
        let &LeaderTransfer { peer, ballot, deadline_ns, stage, .. } = self.leadership.transfer(idx)?;
        let campaign_sent_ns = match stage {
            TransferStage::CampaignRequested { sent_ns } => Some(sent_ns),
            TransferStage::Probing { .. } | TransferStage::Paused => None,
        };
        let expired = deadline_ns <= now_ns;
        if group.replica.epoch() != Some(ballot) {
            return match group.leader_node() {
                Some(node) if node == self.peers[peer].node => Some(Ok(())),
                None if !expired => None,
                leader => Some(Err(TransferError::NotLeader { leader })),
            };
        }
        if expired {
            mark(Mark::TransferFailed);
            return Some(Err(TransferError::TimedOut));
        }
        if campaign_sent_ns.is_none() && self.peers[peer].fitness.is_leaving() {
            return Some(Err(TransferError::NotReady(self.peers[peer].node)));
        }
        let member = self.peers.member_id_of(group, peer);
        let is_request_due = campaign_sent_ns.is_none_or(|sent_ns| sent_ns + CAMPAIGN_RETRY_NS <= now_ns);
        // Finish a partly proposed large entry first.
        let is_mid_entry = self.writes[idx].open().front().is_some_and(OpenBatch::has_begun);
        let lag = group.replica.lag_of(member)?;
        let transfer = self.leadership.transfers.groups.get_mut(&idx)?;
        transfer.pause_if_target_keeps_up(group, lag, now_ns);
        if !transfer.pauses_proposals() {
            return None;
        }
        if is_mid_entry && self.leadership.avoids_leadership() {
            // Extend the timeout: a large entry is slow on a slow disk, and later proposals would wait anyway.
            let transfer = self.leadership.transfers.groups.get_mut(&idx)?;
            if transfer.reply.is_none() {
                transfer.deadline_ns = transfer.deadline_ns.max(now_ns + TRANSFER_TIMEOUT_NS);
            }
        }
        if is_request_due && !is_mid_entry && lag == 0 {
            // From here on, the transfer's target may become leader at any time: voters let its Prepare override their
            // lease promises. So the lease must end before the request to campaign is sent.
            self.leadership.give_up_lease(group, &self.peers);
            debug_assert!(!self.leadership.holds_lease(group, &self.cx, &self.peers));
            let taken_over_ns =
                now_ns + self.cx.timeouts.scaled(TAKE_OVER_NS) + self.leadership.election_sync_ns(group, &self.peers);
            let transfer = self.leadership.transfers.groups.get_mut(&idx)?;
            transfer.stage = TransferStage::CampaignRequested { sent_ns: now_ns };
            if campaign_sent_ns.is_none() && transfer.reply.is_none() {
                // The request to campaign cannot be withdrawn: proposals that resumed now would get unknown outcomes.
                transfer.deadline_ns = transfer.deadline_ns.max(taken_over_ns);
            }
            let pins_leadership = transfer.reply.is_some();
            self.step_replica(idx, |replica, out| replica.transfer_leadership(member, pins_leadership, out));
        }
        None
    }

    /// Starts a graceful shutdown. `on_left` is called when its first phase, the leadership transfers, ends.
    pub(crate) fn begin_leaving(&mut self, on_left: OnLeft) {
        self.leadership.start_leaving(on_left, self.cx.now_ns);
        if self.cx.started {
            for peer in self.peers.indexes() {
                self.send_heartbeat(peer);
            }
        }
    }

    /// Tells peers that are shutting down to proceed once no in-flight proposal or leadership transfer needs them.
    fn consent_to_shutdowns(&mut self) {
        if self.cx.now_ns >= self.leadership.transfers.peers_leave_until_ns {
            return;
        }
        for peer in self.peers.indexes() {
            let fitness = &self.peers[peer].fitness;
            if !fitness.is_leaving() || fitness.has_our_consent() || !self.peers[peer].is_up() {
                continue;
            }
            let is_successor = |transfer: &LeaderTransfer| transfer.peer == peer;
            let needs_vote = |idx: GroupIdx| {
                !self.writes[idx].in_flight().is_empty()
                    && self.leadership.quorum_is_leaving(&self.groups[idx], &self.cx, &self.peers)
            };
            if !self.leadership.transfers.groups.values().any(is_successor) && !self.groups.indexes().any(needs_vote) {
                self.peers[peer].fitness.give_consent();
                self.send_heartbeat(peer);
            }
        }
    }

    /// Rejects the queued proposals that might not be chosen before a shutdown ends: once proposed, their outcomes would
    /// be unknown. Those of a stopping peer cannot wait for the queue's timeout either. Called once a turn.
    fn reject_late_proposals(&mut self) {
        if !self.cx.stopping && self.cx.now_ns >= self.leadership.transfers.peers_leave_until_ns {
            return;
        }
        let is_late = |idx: &GroupIdx| {
            self.is_stop_half_over() || self.leadership.quorum_is_leaving(&self.groups[*idx], &self.cx, &self.peers)
        };
        let rejection = if self.cx.stopping { Rejection::Stopping } else { Overload::Wait.rejection() };
        for idx in Vec::from_iter(self.writes.queued_groups().filter(is_late)) {
            self.writes.reject_open(idx, rejection);
        }
    }

    fn is_stop_half_over(&self) -> bool {
        self.cx.stopping && self.cx.now_ns >= self.stopped_ns + SHUTDOWN_TIMEOUT_NS / 2
    }

    /// Whether a submitter's attempt at this peer, or at this shard, might get no verdict because of a shutdown, and no
    /// later leader would give one in time.
    pub(crate) fn withholds_attempts(&self, idx: Option<GroupIdx>, leader: Option<PeerIdx>) -> bool {
        let Some(peer) = leader else { return self.cx.stopping };
        let quorum_is_leaving = |idx| self.leadership.quorum_is_leaving(&self.groups[idx], &self.cx, &self.peers);
        if self.is_stop_half_over() {
            return true;
        }
        self.peers[peer].fitness.is_leaving() && (self.leadership.is_leaving() || idx.is_some_and(quorum_is_leaving))
    }
}

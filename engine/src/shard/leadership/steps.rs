//! Steps that drive a replica or span many parts: timers, announcements, heartbeats, transfers and membership changes.

use synod_core::planted::{AnyBug, Bug, is, is_any};
use synod_core::{MemberId, Timer};

use super::announcements::{ANNOUNCE_AGAIN_BEATS, PAUSE_BEATS, SETTLE_BEATS, UNSETTLED_MAX, send_hint};
use super::elections::{Election, QUORUM_LOST_NS, SILENT_AGAIN_NS};
use super::heartbeats::HEARTBEAT_NS;
use super::leases::give_up_lease;
use super::membership::{ASK_NS, PendingChange, Stage, check_change, outcome_of_change};
use super::transfer::evacuation::TRY_NS;
use super::transfer::shutdown::{Leaving, OnLeft};
use super::transfer::{ORDER_AGAIN_NS, TAKE_OVER_NS, Transfer, holds_proposals};
use crate::api::membership::{MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{GroupId, NodeId, Rejection, TransferError};
use crate::api::placement::{Move, NodeLayout};
use crate::codec::wire;
use crate::codec::wire::placement::PlacementMessage;
use crate::codec::wire::{Heartbeat, TAKES_DATAGRAMS};
use crate::marks::{Mark, mark};
use crate::shard::catalog::placement::layout::node_layouts;
use crate::shard::catch_up::divergence::tell_last_chain;
use crate::shard::catch_up::learners::tell_learners;
use crate::shard::group::OpenBatch;
use crate::shard::peers::peer::Peer;
use crate::shard::peers::udp_heartbeats::Way;
use crate::shard::request::ReplyTo;
use crate::shard::{STOP_NS, Shard};
use crate::state::group_idx::GroupIdx;
use crate::state::placements;
use crate::state::placements::Assignment;

impl Shard {
    /// Called on each maintenance tick.
    pub(crate) fn announce(&mut self) {
        let are_many = self.leadership.beating.len() + self.leadership.lingering.len() > self.leadership.unsettled_max;
        let settle_beats = if are_many && !is_any(AnyBug::PausesAreRecorded) { SETTLE_BEATS } else { PAUSE_BEATS };
        let rolled = self.storage.take_rolled();
        self.leadership.prefetch_beating(&self.groups);
        let mut beating = std::mem::take(&mut self.leadership.beating);
        beating.retain(|at| {
            let group = &mut self.groups[*at];
            let Some(beats) = &mut group.announcing.beats else { return false };
            *beats += 1;
            let (beats, pauses) = (*beats, *beats == PAUSE_BEATS);
            if beats >= PAUSE_BEATS && !group.replica.leads() {
                group.announcing.beats = None;
                return false;
            }
            if beats < settle_beats {
                // A busy group's Accepts carry the commit index, but not the watermark that all voters have persisted.
                // The voters need that watermark to trim their logs.
                group.announcing.busy_beats += 1;
                // Staggered by group: announcing all at once would delay commits.
                let turn = group.announcing.busy_beats.wrapping_add(if are_many { at.position() as u32 } else { 0 });
                let due = rolled || turn.is_multiple_of(ANNOUNCE_AGAIN_BEATS);
                if due && !is(Bug::BusyGroupsAreNotTold) {
                    self.act(*at, &[], |r, out| {
                        r.heartbeat(false, out);
                    });
                    tell_learners(&self.groups[*at], &self.cx, &mut self.peers);
                } else if pauses && !group.proposals.dirty() {
                    send_hint(&self.groups[*at], &self.cx, &mut self.peers);
                }
                return true;
            }
            let again = beats.is_multiple_of(ANNOUNCE_AGAIN_BEATS);
            let is_drained = group.replica.log().last() == group.replica.log().chosen();
            if again && are_many && is_drained && !is_any(AnyBug::GroupsNeverLinger) {
                group.announcing.beats = None;
                self.leadership.linger(*at, &self.cx, &mut self.groups);
                return false;
            }
            let mut settled = false;
            self.act(*at, &[], |r, out| settled = r.heartbeat(again, out));
            if pauses || beats == settle_beats {
                tell_learners(&self.groups[*at], &self.cx, &mut self.peers);
            }
            if settled {
                self.groups[*at].announcing.beats = None;
                tell_last_chain(&mut self.groups[*at], &self.cx, &mut self.peers);
            }
            !settled
        });
        beating.append(&mut self.leadership.beating);
        self.leadership.beating = beating;
        self.announce_lingering();
    }

    fn announce_lingering(&mut self) {
        for _ in 0..UNSETTLED_MAX / ANNOUNCE_AGAIN_BEATS as usize {
            let Some(&(_, at)) = self.leadership.lingering.front().filter(|(due_ns, _)| *due_ns <= self.cx.now_ns)
            else {
                return;
            };
            self.leadership.lingering.pop_front();
            let group = &mut self.groups[at];
            // The group was removed or is active again.
            if !std::mem::take(&mut group.announcing.lingers) || group.announcing.beats.is_some() {
                continue;
            }
            let mut settled = false;
            self.act(at, &[], |r, out| settled = r.heartbeat(true, out));
            if settled {
                tell_last_chain(&mut self.groups[at], &self.cx, &mut self.peers)
            } else {
                self.leadership.linger(at, &self.cx, &mut self.groups)
            }
        }
    }

    /// Fires expired timers and starts elections.
    pub(crate) fn fire_timers(&mut self) {
        let grace_ns = self.leadership.grace_ns(&self.cx, &self.peers);
        while let Some((deadline, at)) = self.leadership.elections.timers.first().copied()
            && deadline + grace_ns <= self.cx.now_ns
        {
            self.leadership.elections.timers.pop_first();
            let group = &mut self.groups[at];
            group.election.timer_queued = None;
            if group.election.timer.1.take_if(|due| *due == deadline).is_none() {
                self.leadership.queue_timer(at, &mut self.groups);
                continue;
            }
            self.leadership.end_election(&mut self.groups[at]);
            let election = self.groups[at].election.timer.0 == Timer::Election;
            // The preferred leader is queued even while votes are blocked, so that it goes first.
            let early = election && self.groups[at].election.early_tries > 0;
            if self.storage.wal_stuck(&self.cx)
                || self.storage.yields(&self.groups[at], &self.cx, &self.peers)
                || !self.storage.may_vote(&self.cx, &self.peers) && !early
                || self.groups[at].learn_waits()
            {
                mark(Mark::TimerPutOff);
                self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
            } else if election {
                let group = &mut self.groups[at];
                if group.election.state != Election::Due {
                    group.election.state = Election::Due;
                    self.leadership.elections.due.push_back(at);
                }
            } else {
                self.groups[at].asking.count_timeout();
                self.act(at, &[], |r, out| r.timeout(out));
                if self.groups[at].election.timer.1.is_none() {
                    self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
                }
            }
        }
        self.begin_elections();
    }

    /// Starts queued elections, up to the limit.
    fn begin_elections(&mut self) {
        if !self.leadership.elections.is_any_due()
            || !self.storage.may_vote(&self.cx, &self.peers)
            || self.storage.wal_stuck(&self.cx)
        {
            return;
        }
        while let Some(at) = self.leadership.elections.due.front().copied() {
            let group = &mut self.groups[at];
            if group.election.timer != (Timer::Election, None) {
                // Stale entry: the replica has since heard from a leader or a candidate.
                self.leadership.elections.due.pop_front();
                group.election.state = Election::None;
                continue;
            }
            if self.leadership.elections.running >= self.leadership.elections.max {
                mark(Mark::ElectionWaits);
                return;
            }
            self.leadership.elections.due.pop_front();
            group.election.state = Election::None;
            if self.leadership.must_not_campaign(&self.groups[at], &self.cx, &self.peers)
                || self.storage.yields(&self.groups[at], &self.cx, &self.peers)
                || self.leadership.is_leaving()
            {
                mark(Mark::ElectionPutOff);
                self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
                continue;
            }
            self.groups[at].election.state = Election::Running;
            self.leadership.elections.running += 1;
            let tries = &mut self.groups[at].election.early_tries;
            *tries = tries.saturating_sub(1);
            let group = &mut self.groups[at];
            group.replica.campaign_above(group.apply.epoch());
            self.act(at, &[], |r, out| r.timeout(out));
            if self.groups[at].election.timer == (Timer::Election, None) {
                self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
            }
        }
    }

    /// CheckQuorum: steps down in groups whose phase-2 quorum is unresponsive, or if the WAL is stalled.
    pub(crate) fn leave_lost_groups(&mut self) {
        let all_gone = self.storage.wal_stuck(&self.cx);
        let silent =
            |peer: &Peer| peer.needed && self.cx.now_ns >= peer.answered_ns + self.cx.timeouts.scaled(QUORUM_LOST_NS);
        let silent: Vec<usize> = (0..self.peers.len()).filter(|at| silent(&self.peers[*at])).collect();
        // Do not rescan all groups on every maintenance tick while the same peers stay down.
        let noticed = silent == self.leadership.elections.silent_peers.0
            && self.cx.now_ns < self.leadership.elections.silent_peers.1;
        if !all_gone && self.storage.writer().starved().is_none() && (silent.is_empty() || noticed) {
            return;
        }
        self.leadership.elections.silent_peers = (silent, self.groups.next_sweep_ns(SILENT_AGAIN_NS, &self.cx));
        for at in self.groups.indexes() {
            let replica = &self.groups[at].replica;
            let quorums = replica.quorums();
            if replica.leads()
                && (all_gone
                    || self.storage.yields(&self.groups[at], &self.cx, &self.peers)
                    || self.peers.reachable(&self.groups[at], replica.configuration(), &self.cx) < quorums.phase_2)
            {
                self.act(at, &[], |r, out| r.quorum_lost(out));
            }
        }
    }

    /// Promotes a learner that has caught up with this leader. It replaces its node's previous replica, which no longer
    /// exists.
    pub(crate) fn give_vote(&mut self, at: GroupIdx, learner: MemberId) {
        let Some(place) = learner.learner_peer().and_then(|node| self.peers.counterpart(&self.groups[at], node)) else {
            return;
        };
        if !self.peers.is_current(&self.groups[at], place) {
            return;
        }
        self.propose_change(at, Some(place));
        let (node, replica) = (self.peers[place].node, self.peers.replica_of(&self.groups[at], place));
        let group = &self.groups[at];
        // Wait until enough voters of the new configuration are reachable: otherwise it could not elect a leader.
        let next = group
            .replica
            .configuration()
            .replace(node, replica)
            .filter(|next| self.peers.works(&self.groups[at], next, &self.cx));
        if let Some(next) = next {
            tracing::info!(group = group.names.id, node, %replica, "a new replica has caught up: promoting it to voter");
            self.act(at, &[], |r, out| {
                r.reconfigure(next, out);
            });
        }
    }

    /// Starts a membership change, if this node leads the group and `version` is the current configuration.
    pub(crate) fn change_membership(
        &mut self,
        id: GroupId,
        version: u64,
        change: MembershipChange,
        until_ns: u64,
        reply: ReplyTo<MembershipOutcome>,
    ) {
        let checked = match self.groups.find_group_or_catalog(id) {
            None => Err(self.catalog.not_here(id, &self.cx, &self.groups, &self.peers).into()),
            Some(at) => check_change(&self.groups[at], version, change, &self.cx, &self.peers)
                .and_then(|()| Ok((at, self.first_stage(at, change)?))),
        };
        match checked {
            Err(error) => self.clients.answer(reply, Err(error), &mut self.cx),
            Ok((at, stage)) => {
                let pending = PendingChange { change, stage, until_ns, ask_ns: 0, reply };
                self.groups[at].change = Some(Box::new(pending));
                self.leadership.changing.push(at);
                if let MembershipChange::Remove(_) | MembershipChange::Quorum(_) = change {
                    self.propose_change(at, None);
                }
            }
        }
    }

    fn first_stage(&self, at: GroupIdx, change: MembershipChange) -> Result<Stage, MembershipError> {
        let group = &self.groups[at];
        if !group.is_placed() {
            return Ok(Stage::Waits);
        }
        let assignment = group.placed.as_ref().map(|placed| placed.assignment());
        let is_settled =
            |of: &&Assignment| of.stage == placements::Stage::Settled && of.version >= group.apply.directory.followed();
        let assignment = assignment.filter(is_settled).ok_or(MembershipError::Busy)?;
        let (id, mut nodes) = (group.names.id, assignment.nodes());
        match change {
            MembershipChange::Quorum(_) => return Ok(Stage::Waits),
            MembershipChange::Add(node) | MembershipChange::AddWitness(node) => nodes.push(node),
            MembershipChange::Remove(node) => nodes.retain(|of| *of != node),
            MembershipChange::Replace(old, node) => nodes.iter_mut().filter(|of| **of == old).for_each(|of| *of = node),
        }
        let (directory, _) = self.groups.directory_of(id).expect("it has placed the group");
        let is_closed =
            |of: &NodeLayout| of.obstacle().is_some() && nodes.contains(&of.node) && !assignment.wants(of.node);
        match node_layouts(directory, &self.cx, &self.groups, &self.peers, &self.storage).into_iter().find(is_closed) {
            Some(closed) => Err(MembershipError::NotCaughtUp(closed.node)),
            None => Ok(Stage::Wished(Move { group: id, version: assignment.version, nodes })),
        }
    }

    /// Completes a pending change before this replica is deleted: the change may be its own removal.
    pub(crate) fn end_own_removal(&mut self, at: GroupIdx) {
        if self.leadership.changing.contains(&at) {
            self.follow_changes();
        }
    }

    /// Proposes the group's waiting change, if possible. `caught_up` is a peer that has just caught up.
    fn propose_change(&mut self, at: GroupIdx, caught_up: Option<usize>) {
        let group = &self.groups[at];
        let Some(pending) = &group.change else { return };
        // The group may have been placed while the change waited.
        if !matches!(pending.stage, Stage::Waits) || group.is_placed() && pending.change.node().is_some() {
            return;
        }
        let configuration = group.replica.configuration();
        let next = match (pending.change, caught_up.map(|peer| &self.peers[peer])) {
            (MembershipChange::Add(node) | MembershipChange::AddWitness(node), Some(peer)) if peer.node == node => {
                let replica = self.peers.replica_on(&self.groups[at], peer);
                let witness = pending.change == MembershipChange::AddWitness(node);
                configuration.add(node, replica).filter(|_| replica.is_witness() == witness)
            }
            (MembershipChange::Replace(old, node), Some(peer)) if peer.node == node => {
                configuration.exchange(old, node, self.peers.replica_on(&self.groups[at], peer))
            }
            (MembershipChange::Remove(node), _) => configuration.remove(node),
            (MembershipChange::Quorum(phase_2), _) => configuration.resize(phase_2),
            _ => None,
        };
        let is_fenced = caught_up.is_some_and(|peer| self.peers.is_fenced(self.peers[peer].node, &self.cx));
        let Some(next) = next.filter(|next| self.peers.works(&self.groups[at], next, &self.cx) && !is_fenced) else {
            return;
        };
        let Some(epoch) = group.replica.epoch() else { return };
        let mut proposed = false;
        self.act(at, &[], |r, out| proposed = r.reconfigure(next.clone(), out));
        let group = &mut self.groups[at];
        if proposed && let Some(pending) = &mut group.change {
            tracing::info!(group = group.names.id, change = ?pending.change, "a change of voters is proposed");
            pending.stage = Stage::Proposed(next, epoch);
        }
    }

    /// Advances pending changes, and responds to those that have ended.
    pub(crate) fn follow_changes(&mut self) {
        for at in std::mem::take(&mut self.leadership.changing) {
            self.propose_change(at, None);
            self.ask_new_voter(at);
            match outcome_of_change(at, &self.cx, &mut self.groups, &self.peers) {
                None => self.leadership.changing.push(at),
                Some(outcome) => {
                    let pending = self.groups[at].change.take().expect("it is followed");
                    self.clients.answer(pending.reply, outcome, &mut self.cx);
                }
            }
        }
    }

    /// Polls the new voter's progress, or repeats the request to the catalog.
    fn ask_new_voter(&mut self, at: GroupIdx) {
        let pending = self.groups[at].change.as_mut().expect("it is followed");
        if self.cx.now_ns < pending.ask_ns {
            return;
        }
        pending.ask_ns = self.cx.now_ns + ASK_NS;
        match &pending.stage {
            Stage::Waits => tell_learners(&self.groups[at], &self.cx, &mut self.peers),
            Stage::Wished(wish) => {
                let wish = wish.clone();
                self.tell_directory(wish.group, PlacementMessage::Wish(wish));
            }
            Stage::Proposed(..) | Stage::Governs(_) => {}
        }
    }

    /// Sends the heartbeats that are due.
    pub(crate) fn send_heartbeats(&mut self) {
        for peer in 0..self.peers.len() {
            if self.cx.now_ns >= self.peers[peer].heartbeat_due_ns {
                self.send_heartbeat(peer);
            }
        }
    }

    fn send_heartbeat(&mut self, peer: usize) {
        self.peers[peer].heartbeat_due_ns = self.cx.now_ns + HEARTBEAT_NS;
        if self.storage.wal_stuck(&self.cx) {
            mark(Mark::LogStuck);
            return;
        }
        let mut heartbeat = self.heartbeat_of(peer, self.cx.now_ns);
        heartbeat.support = self.peers.lanes().announcement();
        self.peers.push_question(peer, &heartbeat.encode(), &self.cx);
    }

    pub(crate) fn on_heartbeat(&mut self, peer: usize, body: &[u8], way: Way) -> Result<(), wire::Malformed> {
        let heartbeat = Heartbeat::decode(body)?;
        self.peers[peer].beat_ns = self.cx.now_ns;
        self.peers.peer_lives(peer, &self.cx);
        self.leadership.note_health(peer, &heartbeat, &self.cx, &mut self.peers);
        if way == Way::Connection && heartbeat.support == TAKES_DATAGRAMS {
            self.peers.offer_lane(peer, &self.cx);
        }
        if !self.storage.wal_stuck(&self.cx) {
            let mut ack = self.heartbeat_of(peer, heartbeat.sent_ns);
            ack.support = self.peers.grant_support(peer, &self.cx);
            self.peers.push_answer(peer, &ack.encode(), way, &self.cx);
        }
        // Piggyback a heartbeat that is due soon on the acknowledgement.
        if self.cx.started && self.cx.now_ns + HEARTBEAT_NS / 2 >= self.peers[peer].heartbeat_due_ns {
            self.send_heartbeat(peer);
        }
        Ok(())
    }

    fn heartbeat_of(&self, peer: usize, sent_ns: u64) -> Heartbeat {
        let full = self.storage.writer().starved().is_some();
        Heartbeat {
            sent_ns,
            condition: Some(self.leadership.condition_for(
                peer,
                &self.cx,
                &self.groups,
                &self.peers,
                &self.storage,
                &self.writes,
            )),
            full,
            support: 0,
        }
    }

    /// Transfers a group's leadership at a caller's request.
    pub(crate) fn transfer(
        &mut self,
        id: GroupId,
        to: NodeId,
        timeout_ns: u64,
        reply: ReplyTo<Result<(), TransferError>>,
    ) {
        let refused = match self.groups.find(id) {
            None => Err(TransferError::UnknownGroup(id)),
            Some(_) if self.cx.stopping => Err(TransferError::Stopping),
            Some(at) => {
                match self.leadership.begin_transfer(at, to, timeout_ns, &self.cx, &mut self.groups, &self.peers) {
                    Ok(true) => {
                        let transfer = self.groups[at].transfer.as_mut().expect("it has just begun");
                        transfer.reply = Some(reply);
                        return;
                    }
                    Ok(false) => Ok(()),
                    Err(error) => Err(error),
                }
            }
        };
        self.clients.answer(reply, refused, &mut self.cx);
    }

    /// Steps down so that another node is elected. Returns false if this node does not lead the group.
    pub(crate) fn resign(&mut self, id: GroupId) -> bool {
        let Some(at) = self.groups.find(id) else { return false };
        let leads = self.groups[at].replica.epoch().is_some();
        if leads {
            // Let the other voters campaign first.
            self.groups[at].election.early_tries = 0;
            self.groups[at].preference.sent_here = None;
            self.act(at, &[], |r, out| r.quorum_lost(out));
        }
        leads
    }

    /// Advances transfers, evacuation and graceful shutdown. Called once a turn.
    pub(crate) fn step_transfers(&mut self) {
        self.leadership.watch_disk(&self.cx, &self.peers, &mut self.storage);
        let is_evacuated = self.leadership.evacuate(&self.cx, &mut self.groups, &self.peers);
        for at in std::mem::take(&mut self.leadership.transfers.groups) {
            match self.step_transfer(at) {
                None => self.leadership.transfers.groups.push(at),
                Some(end) => self.leadership.end_transfer(
                    &mut self.groups[at],
                    end,
                    &mut self.cx,
                    &mut self.clients,
                    &mut self.peers,
                ),
            }
        }
        self.release_peers();
        self.reject_late_proposals();
        self.leadership.step_leaving(is_evacuated, &self.cx, &self.peers);
    }

    fn step_transfer(&mut self, at: GroupIdx) -> Option<Result<(), TransferError>> {
        let now_ns = self.cx.now_ns;
        let group = &self.groups[at];
        let Transfer { peer, ballot, until_ns, ordered_ns, .. } = group.transfer.as_ref().expect("it is in the list");
        let (peer, ordered_ns) = (*peer, *ordered_ns);
        let expired = *until_ns <= now_ns;
        if group.replica.epoch() != Some(*ballot) {
            let leader = self.groups[at].leader_of();
            return match leader {
                Some(node) if node == self.peers[peer].node => Some(Ok(())),
                None if !expired => None,
                leader => Some(Err(TransferError::NotLeader { leader })),
            };
        }
        if expired {
            mark(Mark::TransferFailed);
            return Some(Err(TransferError::TimedOut));
        }
        if ordered_ns.is_none() && self.peers[peer].fitness.is_leaving() {
            return Some(Err(TransferError::NotReady(self.peers[peer].node)));
        }
        let member = self.peers.address(&self.groups[at], peer);
        let due = ordered_ns.is_none_or(|since| since + ORDER_AGAIN_NS <= now_ns);
        // Finish a partly proposed large entry first.
        let cuts = group.proposals.open().front().is_some_and(OpenBatch::has_begun);
        let lag = group.replica.lags(member);
        let holds = holds_proposals(&mut self.groups[at], lag, &self.cx);
        if holds && cuts && self.leadership.shuns_leadership() {
            // Extend the timeout: the parts take long on a slow disk, and later proposals would wait for them anyway.
            let transfer = self.groups[at].transfer.as_mut().expect("it is under way");
            if transfer.reply.is_none() {
                transfer.until_ns = transfer.until_ns.max(now_ns + TRY_NS);
            }
        }
        if holds && due && !cuts && lag == Some(0) {
            // From here on, the target may become leader at any time.
            give_up_lease(&mut self.groups[at], &self.peers);
            // Earlier releases do not know that a node is shutting down, and would transfer the group straight back.
            let awaits_restart = self.leadership.is_leaving() && self.groups[at].preference.preferred == self.cx.node;
            let taken_over_ns = now_ns
                + self.cx.timeouts.scaled(TAKE_OVER_NS)
                + self.leadership.election_sync_ns(&self.groups[at], &self.peers);
            let transfer = self.groups[at].transfer.as_mut().expect("it is under way");
            if transfer.ordered_ns.replace(now_ns).is_none() && transfer.reply.is_none() {
                // The request to campaign cannot be withdrawn: proposals that resumed now would get unknown outcomes.
                transfer.until_ns = transfer.until_ns.max(taken_over_ns);
            }
            let stays = transfer.reply.is_some() || awaits_restart;
            self.act(at, &[], |r, out| r.order(member, stays, out));
        }
        None
    }

    /// Starts a graceful shutdown. `on_left` is called when the phase ends.
    pub(crate) fn begin_leaving(&mut self, on_left: OnLeft) {
        let now_ns = self.cx.now_ns;
        self.leadership.transfers.leaving =
            Some(Leaving { began_ns: now_ns, progress_ns: now_ns, transferred: 0, on_left: Some(on_left) });
        self.leadership.transfers.evacuation.restart();
        if self.cx.started {
            (0..self.peers.len()).for_each(|peer| self.send_heartbeat(peer));
        }
    }

    /// Releases leaving peers once no in-flight proposal or transfer needs them. Called once a turn.
    fn release_peers(&mut self) {
        if self.cx.now_ns >= self.leadership.transfers.peers_leave_until_ns {
            return;
        }
        for peer in 0..self.peers.len() {
            let fitness = &self.peers[peer].fitness;
            if !fitness.is_leaving() || fitness.is_released() || !self.peers[peer].is_up() {
                continue;
            }
            let is_successor = |at: &GroupIdx| self.groups[*at].transfer.as_ref().is_some_and(|of| of.peer == peer);
            let needs_vote = |at: GroupIdx| {
                !self.groups[at].proposals.pending().is_empty()
                    && self.leadership.quorum_is_leaving(&self.groups[at], &self.cx, &self.peers)
            };
            if !self.leadership.transfers.groups.iter().any(is_successor) && !self.groups.indexes().any(needs_vote) {
                self.peers[peer].fitness.release();
                self.send_heartbeat(peer);
            }
        }
    }

    /// Rejects a stopping shard's queued proposals that might not be chosen before the shutdown times out: once
    /// proposed, their outcomes would be unknown. Called once a turn.
    fn reject_late_proposals(&mut self) {
        if self.cx.stopping {
            let is_late = |at: &GroupIdx| {
                self.cx.now_ns >= self.stop.began_ns + STOP_NS / 2
                    || self.leadership.quorum_is_leaving(&self.groups[*at], &self.cx, &self.peers)
            };
            let late: Vec<GroupIdx> = self.writes.queued_groups().filter(is_late).collect();
            late.into_iter().for_each(|at| self.writes.reject_open(at, Rejection::Stopping, &mut self.groups));
        }
    }
}

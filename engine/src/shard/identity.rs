//! Maps peers to group members, and installs a peer's apply state in place of trimmed slots.
//!
//! A connection belongs to one WAL of a peer, and thus to one replica of each group in that WAL. A group's
//! configuration maps replica ids to member ids. A replica outside the configuration is addressed as a learner, and its
//! votes do not count.

use synod_core::{Configuration, MemberId, ReplicaId};
use synod_wal::ops::DiskError;

use super::group::{GroupKind, GroupNames, Lacking};
use super::links::Peer;
use super::placement::Placed;
use super::reads::Purpose;
use super::{Part, Shard, record_of};
use crate::codec::persist::base_of;
use crate::codec::wire;
use crate::data_dir::peers::Genesis;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::replica_in;

/// How long a replica keeps requesting entries that some peers have trimmed, before it installs a peer's apply state
/// and leaves a gap in its log.
const ASK_FOR_ENTRIES_NS: u64 = 5_000_000_000;

impl Shard {
    /// The member id by which a group addresses a peer's replica.
    pub(super) fn address(&self, at: GroupIdx, peer: usize) -> MemberId {
        let configuration = self.groups[at].replica.configuration();
        configuration.member_of(self.replica_of(at, peer)).unwrap_or_else(|| MemberId::learner(self.peers[peer].place))
    }

    /// The id of a group's replica on a peer.
    pub(super) fn replica_of(&self, at: GroupIdx, peer: usize) -> ReplicaId {
        self.replica_on(at, &self.peers[peer])
    }

    /// Like [`Shard::replica_of`]. For a migrated group the id is unknown until the peer announces it: the handshake's
    /// rules cover only groups whose home is this shard.
    pub(super) fn replica_on(&self, at: GroupIdx, peer: &Peer) -> ReplicaId {
        if !self.is_counterpart(at, peer) {
            return ReplicaId(0);
        }
        let GroupNames { uid, home, .. } = self.groups[at].names;
        let by_rule = || if self.shard_map.shard_of(home) == self.shard.0 { peer.names.of(home) } else { 0 };
        replica_in(ReplicaId(peer.names.of_named(uid).unwrap_or_else(by_rule)), peer.stay_in(uid))
    }

    /// Whether this node is a witness: its replicas store votes but no entries.
    pub(crate) fn is_witness(&self) -> bool {
        self.made.maker.config.is_witness(self.node)
    }

    /// The peer that a group addresses as `member`, provided that the peer runs exactly that replica.
    pub(super) fn peer_of(&self, at: GroupIdx, member: MemberId) -> Option<usize> {
        if let Some(place) = member.learner_peer() {
            return self.counterpart(at, place);
        }
        let voter = self.groups[at].replica.voter(member)?;
        self.peer_on(at, voter.node).filter(|peer| self.replica_of(at, *peer) == voter.replica)
    }

    /// Sets the initial voters, including this node's first replica, of all groups of one of the cluster's original
    /// shards. Called once: when the shard is created, or after mutual contact with the last initial member. A group
    /// does not vote until its initial members are known.
    pub(crate) fn found(&mut self, first_shard: usize, genesis: &Genesis) {
        let mut founders = genesis.clone();
        founders.sort_unstable();
        let config = &self.made.maker.config;
        let other_kind =
            founders.iter().find(|(node, replica)| config.is_witness(*node) != ReplicaId(*replica).is_witness());
        if let Some((node, replica)) = other_kind {
            let is = if ReplicaId(*replica).is_witness() { "is a witness" } else { "is not a witness" };
            self.fatal = Some(format!(
                "node {node} {is} according to its data directory, but this node's config disagrees: correct \
                 `witnesses`, which must be the same on all nodes"
            ));
            return;
        }
        let genesis = Configuration::genesis(founders.into_iter().map(|(node, replica)| (node, ReplicaId(replica))));
        self.made.found(first_shard, &genesis);
        let first_shards = self.shard_map.first_shards;
        for at in self.groups.indexes() {
            let group = &self.groups[at];
            if group.names.home % first_shards != first_shard as u64 {
                continue;
            }
            let genesis = match group.kind {
                GroupKind::Configured => {
                    let phase_2 = self.made.maker.config.phase_2;
                    genesis.clone().with_phase_2(phase_2).expect("phase_2 is at most the member count")
                }
                GroupKind::Made(slot) => match self.birth_of(group.names.home, slot) {
                    Some(birth) => birth.sized(genesis.clone()),
                    None => continue,
                },
                GroupKind::Directory | GroupKind::Gone => genesis.clone(),
            };
            self.act(at, &[], |r, out| r.found(genesis, out));
        }
    }

    pub(super) fn note_configuration(&mut self, at: GroupIdx) {
        let group = &self.groups[at];
        let configuration = group.replica.configuration();
        if configuration.version > 0 {
            let voters: Vec<u64> = configuration.voters.iter().map(|voter| voter.node).collect();
            let (version, votes) = (configuration.version, group.replica.votes());
            tracing::info!(group = group.names.id, version, ?voters, votes, "membership changed");
            self.tell_configuration(at);
        }
    }

    /// Promotes a learner that has caught up with this leader. It replaces its node's previous replica, which no longer
    /// exists.
    pub(super) fn give_vote(&mut self, at: GroupIdx, learner: MemberId) {
        let Some(place) = learner.learner_peer().and_then(|node| self.counterpart(at, node)) else { return };
        if !self.is_current(at, place) {
            return;
        }
        self.propose_change(at, Some(place));
        let (node, replica) = (self.peers[place].node, self.replica_of(at, place));
        let group = &self.groups[at];
        // Wait until enough voters of the new configuration are reachable: otherwise it could not elect a leader.
        let next = group.replica.configuration().replace(node, replica).filter(|next| self.works(at, next));
        if let Some(next) = next {
            tracing::info!(group = group.names.id, node, %replica, "a new replica has caught up: promoting it to voter");
            self.act(at, &[], |r, out| {
                r.reconfigure(next, out);
            });
        }
    }

    // ---- state transfer for trimmed slots ----

    /// Sends a peer the apply state that replaces a group's trimmed slots. If the group retains entries, this is the
    /// state at the start of the log, so that the peer can fetch the retained slots. Otherwise it is the newest state.
    pub(super) fn send_state(&mut self, at: GroupIdx, peer: u16) {
        let group = &self.groups[at];
        let is_kept = self.keep_of(group).is_some() && !self.replica_of(at, peer as usize).is_witness();
        let begin =
            group.anchor_at(group.gone).filter(|anchor| is_kept && anchor.sequence <= self.writer.durable_through());
        match begin.map(|anchor| anchor.place) {
            Some(place) => self.read_disk(vec![place], Purpose::Begin { group: at, peer }),
            None => self.send_newest_state(at, peer),
        }
    }

    pub(super) fn on_begin_read(&mut self, at: GroupIdx, peer: u16, result: Vec<Result<Vec<u8>, DiskError>>) {
        let uid = self.groups[at].names.uid;
        let record = result.into_iter().next().and_then(Result::ok);
        let state = record.as_deref().and_then(record_of).and_then(|(header, body)| base_of(&header, body));
        match state {
            Some((state, true)) => self.push_state(peer, uid, &state),
            _ => self.send_newest_state(at, peer),
        }
    }

    fn send_newest_state(&mut self, at: GroupIdx, peer: u16) {
        let group = &self.groups[at];
        let (uid, state) = (group.names.uid, group.apply.settled());
        self.push_state(peer, uid, &state);
    }

    fn push_state(&mut self, peer: u16, uid: u128, state: &ApplyState) {
        let mut record = Vec::new();
        wire::append_state(&mut record, uid, state);
        let now_us = self.now_us();
        self.peers[peer as usize].push_bulk(Part::Owned(record), now_us);
    }

    /// Installs a peer's apply state in place of slots that the peer has trimmed and this replica lacks.
    pub(super) fn install(&mut self, at: GroupIdx, peer: usize, state: ApplyState) {
        let sharers = self.sharers(at);
        // A lagging state machine still needs the current log. The replica will retry.
        let is_behind = self.is_applying(at) && self.groups[at].machine_next < self.groups[at].apply.next_index;
        let group = &mut self.groups[at];
        let is_restored = group.checkpoints.away || group.checkpoints.restore.is_some();
        if !group.replica.can_install(state.slot) || is_restored || is_behind {
            return;
        }
        // The first index that this replica lacks. If this peer has trimmed it, another peer may still have it.
        let begins = if group.has_machine() { group.machine_next } else { group.apply.next_index };
        if begins < state.next_index && !group.replica.is_witness() {
            let now_ns = self.now_ns;
            let (has_machine, lacking) = (group.has_machine(), &mut group.lacking);
            if lacking.from != begins {
                *lacking = Lacking { from: begins, since_ns: now_ns, without: Default::default(), nearest: u64::MAX };
            }
            let is_new_report = lacking.without.insert(peer);
            lacking.nearest = lacking.nearest.min(state.next_index);
            let is_nearest = lacking.nearest == state.next_index;
            let (without, since_ns) = (&lacking.without, lacking.since_ns);
            let is_without = |at: usize| without.contains(&at);
            if has_machine {
                if !sharers.into_iter().all(is_without) {
                    return;
                }
                if group.placed.is_some() && !group.replica.votes() {
                    // Not fatal: the group continues on its current nodes, and this node's other groups are unaffected.
                    if is_new_report {
                        tracing::error!(
                            group = group.names.id,
                            "cannot move a replica to this node: its log is trimmed, and its state machine takes no checkpoints"
                        );
                    }
                    return;
                }
                self.fatal = Some(format!(
                    "the state machine of group {} needs index {begins}, and the other replicas have trimmed their logs \
                     up to index {}: restore its data from a backup that holds index {} or later",
                    group.names.id,
                    state.next_index - 1,
                    state.next_index - 1
                ));
                return;
            }
            let is_new =
                |placed: &&Placed| group.stay > 0 && placed.assignment.wants(self.node) && !group.replica.votes();
            // Bound the wait: this replica may be a voter without knowing it, and be needed to elect a leader.
            if group.placed.as_deref().filter(is_new).is_some_and(|placed| !placed.may_skip(without))
                && now_ns < since_ns + 6 * ASK_FOR_ENTRIES_NS
            {
                return;
            }
            // Installing leaves a gap for readers, so first try the peers that may have the entries, up to a timeout.
            let may_have = |at: usize| self.peers[at].connection.is_some() && !is_without(at);
            if now_ns < since_ns + ASK_FOR_ENTRIES_NS && sharers.into_iter().any(may_have) {
                return;
            }
            // The peer whose log begins earliest is preferred.
            if now_ns < since_ns + 2 * ASK_FOR_ENTRIES_NS && !is_nearest {
                return;
            }
        }
        self.install_state(at, state);
    }

    /// Like [`Shard::install`], but unconditional: the state machine needs no skipped entry, or gets a checkpoint.
    pub(super) fn install_state(&mut self, at: GroupIdx, mut state: ApplyState) {
        self.cancel_queued_checkpoint(at);
        let group = &mut self.groups[at];
        // Checkpoints, and states from older releases, lack the retention policy.
        state.keep = state.keep.or(group.apply.keep);
        let (slot, configuration) = (state.slot, state.configuration.clone().unwrap_or_default());
        if !group.has_machine() {
            group.machine_next = state.next_index;
        }
        group.apply = state;
        group.gone = slot;
        group.indexes.clear();
        group.anchors.clear();
        group.bases.clear();
        self.index.trim(group.names.uid, slot.0);
        tracing::info!(group = group.names.id, %slot, "installed a peer's state in place of trimmed slots");
        self.act(at, &[], |r, out| {
            r.install(slot, configuration, out);
        });
        let group = &self.groups[at];
        if group.kind == GroupKind::Directory {
            self.made.note_applied(group.names.home);
        }
    }
}

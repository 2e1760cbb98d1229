//! Placement commands: the catalog's leader validates each request, chooses nodes, and proposes the result.
//!
//! Invariant: at most one placement command per group is in flight.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use synod_core::Slot;
use synod_core::planted::{AnyBug, is_any};

use crate::api::groups::{DIRECTORY_NUMBERS, GroupError};
use crate::api::limits::{DIRECTORY_BYTES_MAX, GROUP_ORDERS_MAX};
use crate::api::outcome::{GroupId, NodeId, Outcome, Overload, ProposeError, Rejection};
use crate::api::placement::choice::{Counts, choose};
use crate::api::placement::{Move, NodeLayout, Order, PlacementError, PlacementOutcome, Policy, Replicas};
use crate::api::shard_map::ShardMap;
use crate::client::texts::ALREADY_MOVING;
use crate::codec::wire::placement::PlacementMessage;
use crate::shard::Shard;
use crate::shard::links::Peer;
use crate::shard::request::Callback;
use crate::state::directory::{self, GroupDirectory};
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Command, Stage};

/// Space that a full catalog reserves for replica moves. In-flight commands fit into the rest of a frame.
const MOVES_BYTES_MAX: usize = 176 << 10;
/// The timeout of a command on behalf of a group's leader. Until then it blocks other commands for the group.
const HEARD_NS: u64 = 5_000_000_000;
/// A peer that does not respond to the greeting within this time runs a release without placement.
const GREETING_NS: u64 = 1_000_000_000;

/// A placement command in flight.
struct Pending {
    directory: GroupIdx,
    command: Command,
    told: Arc<OnceLock<Outcome>>,
    until_ns: u64,
    reply: Callback<PlacementOutcome>,
}

impl Pending {
    fn group(&self) -> Option<GroupId> {
        match self.command {
            Command::Make { id, .. } | Command::Set { id, .. } | Command::Settle { id, .. } => Some(id),
            _ => None,
        }
    }
}

/// A catalog's size and its replica count per node. Cached, so that a large catalog is not recounted for each command.
#[derive(Default)]
struct Census {
    /// The catalog slot at which the cache expires.
    until: u64,
    bytes: usize,
    counts: Counts,
}

#[derive(Default)]
pub(super) struct Orders {
    pending: Vec<Pending>,
    /// By the catalog's group index.
    censuses: BTreeMap<GroupIdx, Census>,
}

impl Orders {
    pub(super) fn is_any(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn is_for(&self, id: GroupId) -> bool {
        self.pending.iter().any(|of| of.group() == Some(id))
    }

    pub(super) fn names(&self, node: NodeId) -> bool {
        self.pending.iter().any(
            |of| matches!(&of.command, Command::Make { nodes, .. } | Command::Set { nodes, .. } if nodes.contains(&node)),
        )
    }

    /// The nodes that in-flight commands will drain in a catalog.
    fn draining(&self, directory: GroupIdx) -> impl Iterator<Item = NodeId> {
        self.pending.iter().filter_map(move |of| match of.command {
            Command::Drain { node, drained: true } if of.directory == directory => Some(node),
            _ => None,
        })
    }
}

impl Shard {
    /// Proposes a command, in pieces, to a catalog or a group. `reply` gets the outcome of the last piece.
    pub(in crate::shard) fn propose_command(
        &mut self,
        at: GroupIdx,
        command: &Command,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        self.propose_command_with(at, command, None, reply)
    }

    fn propose_command_with(
        &mut self,
        at: GroupIdx,
        command: &Command,
        token: Option<u64>,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), Rejection> {
        let pieces = command.pieces();
        let (last, others) = pieces.split_last().expect("a command has bytes");
        others.iter().try_for_each(|piece| self.propose_order(at, directory::Order::Piece(*piece), drop))?;
        self.propose_order_with(at, directory::Order::Piece(*last), token, reply)
    }

    /// Executes an admin command, if this node leads the responsible catalog.
    pub(crate) fn place(&mut self, order: &Order, until_ns: u64, reply: Callback<PlacementOutcome>) {
        self.place_with(order, None, until_ns, reply);
    }

    /// Executes an admin command with a client's idempotency token.
    pub(in crate::shard) fn place_with(
        &mut self,
        order: &Order,
        token: Option<u64>,
        until_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        match self.command_for(order, None) {
            Ok((directory, command)) => self.submit(directory, command, token, until_ns, reply),
            Err(error) => reply(Err(error)),
        }
    }

    /// Handles a group leader's message to the catalog's leader. The sender retries until it sees the effect.
    pub(super) fn hear_as_directory(&mut self, message: PlacementMessage) {
        let heard = match message {
            PlacementMessage::Wish(wish) => self.command_for(&Order::Move(wish), Some(Policy::Pinned)).ok(),
            PlacementMessage::Settled { id, version } => self.leading(id).ok().and_then(|place| {
                let assignment = self.groups[place].apply.directory.assignment(id)?;
                let is_news = assignment.stage != Stage::Settled && !self.placing.orders.is_for(id);
                is_news.then_some((place, Command::Settle { id, version }))
            }),
            _ => None,
        };
        if let Some((directory, command)) = heard {
            self.submit(directory, command, None, self.now_ns + HEARD_NS, Box::new(drop));
        }
    }

    fn submit(
        &mut self,
        directory: GroupIdx,
        command: Command,
        token: Option<u64>,
        until_ns: u64,
        reply: Callback<PlacementOutcome>,
    ) {
        let told = Arc::new(OnceLock::new());
        let tell = Arc::clone(&told);
        match self.propose_command_with(directory, &command, token, move |outcome| {
            tell.set(outcome).expect("it is told once")
        }) {
            Ok(()) => self.placing.orders.pending.push(Pending { directory, command, told, until_ns, reply }),
            Err(rejection) => reply(Err(rejection.into())),
        }
    }

    /// The index of the catalog of group `key`, if it accepts a command on this node now.
    fn leading(&self, key: GroupId) -> Result<GroupIdx, Rejection> {
        let (place, _) = self.directory_of(key).ok_or(Rejection::UnknownGroup)?;
        self.admit_command(place)?;
        if self.placing.orders.pending.len() >= GROUP_ORDERS_MAX {
            return Err(Overload::Group.rejection());
        }
        Ok(place)
    }

    fn command_for(&mut self, order: &Order, policy: Option<Policy>) -> Result<(GroupIdx, Command), PlacementError> {
        let place = self.leading(order.key())?;
        let is_awaited =
            |peer: &Peer| peer.is_up() && peer.profile.is_none() && self.now_ns < peer.greeted_ns + GREETING_NS;
        if self.groups[place].apply.directory.placements().is_none() && self.counterparts(place).any(is_awaited) {
            return Err(Overload::Wait.rejection().into());
        }
        self.take_census(place);
        let mut nodes = self.node_layouts(place);
        self.mark_crowded(place, &mut nodes);
        let command = self.check_order(place, &nodes, order, policy).map_err(PlacementError::Refused)?;
        if let Command::Make { nodes: chosen, .. } | Command::Set { nodes: chosen, .. } = &command {
            for node in nodes.into_iter().filter(|of| of.up && chosen.contains(&of.node)) {
                self.register(place, node);
            }
            self.placing.orders.censuses.entry(place).or_default().counts.add(chosen.iter().copied());
        }
        Ok((place, command))
    }

    /// Marks nodes as full whose segments have no room for another group's summary.
    fn mark_crowded(&self, place: GroupIdx, nodes: &mut [NodeLayout]) {
        let counts = &self.placing.orders.censuses[&place].counts;
        let peers = self.counterparts(place).filter_map(|peer| Some((peer.node, peer.profile.as_ref()?.groups_max)));
        for (node, groups_max) in peers.chain([(self.node, self.profile().groups_max)]) {
            if let Ok(at) = nodes.binary_search_by_key(&node, |of| of.node) {
                nodes[at].full |= counts.replicas(node) as u64 >= groups_max;
            }
        }
    }

    /// Records a node's replica id and zone in the catalog, unless they are already recorded or in flight.
    fn register(&mut self, place: GroupIdx, NodeLayout { node, zone, .. }: NodeLayout) {
        let directory = &self.groups[place];
        let peer = self.peer_on(place, node).map(|peer| &self.peers[peer]);
        let replica = peer.map_or(&self.made.maker.names, |peer| &peer.names).of(directory.names.home);
        let known = directory.apply.directory.placements().and_then(|all| all.nodes.get(&node));
        let is_known = known.is_some_and(|known| (known.replica, &known.zone) == (replica, &zone));
        let command = Command::Node { node, replica, zone };
        let pending = &self.placing.orders.pending;
        if !is_known && !pending.iter().any(|of| (of.directory, &of.command) == (place, &command)) {
            self.submit(place, command, None, self.now_ns + HEARD_NS, Box::new(drop));
        }
    }

    fn take_census(&mut self, place: GroupIdx) {
        let (state, Orders { pending, censuses }) = (&self.groups[place].apply, &mut self.placing.orders);
        let census = censuses.entry(place).or_default();
        if state.slot.0 < census.until {
            return;
        }
        let bytes = 8 * state.directory.numbers().count();
        *census = Census { until: state.slot.0 + (bytes >> 12) as u64, bytes, counts: Counts::default() };
        for assignment in state.directory.placements().iter().flat_map(|all| all.groups.values()) {
            census.counts.add(assignment.wanted.iter().map(|of| of.node));
        }
        for of in pending.iter().filter(|of| of.directory == place) {
            if let Command::Make { id, nodes, .. } = &of.command
                && state.directory.find(*id).is_none()
            {
                census.counts.add(nodes.iter().copied());
            }
        }
    }

    fn check_order(
        &self,
        place: GroupIdx,
        nodes: &[NodeLayout],
        order: &Order,
        policy: Option<Policy>,
    ) -> Result<Command, String> {
        let (id, directory) = (order.key(), &self.groups[place].apply.directory);
        self.check_releases(place, directory, order)?;
        let replicas = match order {
            Order::Drain { node, .. } | Order::DrainBeside { node, .. } if nodes.iter().all(|of| of.node != *node) => {
                return Err(format!("there is no node {node}: see `synod status --placement`"));
            }
            &Order::Drain { node, drained, .. } => return Ok(Command::Drain { node, drained }),
            Order::DrainBeside { node, drained, .. } => return self.check_drain(place, nodes, *node, drained),
            Order::Create { replicas, .. } | Order::Place { replicas, .. } => replicas,
            Order::Move(Move { nodes, .. }) => &Replicas::Nodes(nodes.clone()),
        };
        let census = &self.placing.orders.censuses[&place];
        self.check_group(directory, census, id, matches!(order, Order::Create { .. }))?;
        // Each catalog counts only its own groups, so each starts at different nodes to spread the load.
        let mut nodes = nodes.to_vec();
        let first = 3 * self.shard_map.directory(id) as usize % nodes.len();
        nodes.rotate_left(first);
        if let Order::Create { phase_2, .. } = *order {
            let nodes = choose(&nodes, &census.counts, (&[], phase_2), replicas)?;
            return Ok(Command::Make { id, phase_2, policy: replicas.policy(), nodes });
        }
        let now = self.group_layout(directory, id);
        let (policy, replaces) = match order {
            Order::Move(Move { version, .. }) if *version != now.version => return Err(overtaken(id)),
            Order::Place { force, .. } => (replicas.policy(), *force),
            _ => {
                let drains = nodes.iter().any(|of| of.drained && now.nodes.contains(&of.node));
                (policy.or(now.policy).unwrap_or(Policy::Free), drains)
            }
        };
        if now.moving && !replaces {
            return Err(format!("group {id} {ALREADY_MOVING}: wait for that, or replace the move (`--force`)"));
        }
        // Only a node with a replica knows the group's quorum sizes.
        let phase_2 = self.groups.find(id).map_or(0, |at| self.groups[at].replica.configuration().phase_2);
        let holders: Vec<NodeId> =
            directory.assignment(id).map_or(now.nodes, |of| of.holders().map(|of| of.node).collect());
        let nodes = choose(&nodes, &census.counts, (&holders, phase_2), replicas)?;
        Ok(Command::Set { id, version: now.version, policy, nodes })
    }

    /// Rejects a drain if nodes other than the `expected` ones are drained: its groups might have nowhere to move.
    fn check_drain(
        &self,
        place: GroupIdx,
        nodes: &[NodeLayout],
        node: NodeId,
        expected: &[NodeId],
    ) -> Result<Command, String> {
        let applied = nodes.iter().filter(|of| of.drained).map(|of| of.node);
        let in_flight = self.placing.orders.draining(place).filter(|_| !is_any(AnyBug::DrainsInFlightAreIgnored));
        let drained: Vec<NodeId> = applied.chain(in_flight).collect();
        match drained.iter().find(|other| !expected.contains(other)) {
            // A retry finds the node already drained; the first attempt passed this check.
            Some(other) if !drained.contains(&node) => {
                Err(format!("node {other} was drained in the meantime: plan again"))
            }
            _ => Ok(Command::Drain { node, drained: true }),
        }
    }

    fn check_group(
        &self,
        directory: &GroupDirectory,
        census: &Census,
        id: GroupId,
        is_new: bool,
    ) -> Result<(), String> {
        let (is_configured, is_made) = (id <= self.shard_map.groups, directory.find(id).is_some());
        let errors = [
            (id == 0 || id >= DIRECTORY_NUMBERS, GroupError::BadNumber(id)),
            (is_new && is_configured, GroupError::Configured(id)),
            (is_new && is_made, GroupError::Exists(id)),
            (self.placing.orders.is_for(id), GroupError::Busy),
            (!is_new && !is_configured && !is_made || directory.is_ending(id), GroupError::UnknownGroup(id)),
        ];
        if let Some((_, error)) = errors.into_iter().find(|(holds, _)| *holds) {
            return Err(error.to_string());
        }
        let is_apart = |shards: usize| !ShardMap { shards: shards as u64, ..self.shard_map }.is_with_directory(id);
        let mut sizes = self.other_sizes().chain([(self.node, self.shard.1)]);
        if let Some((node, shards)) = sizes.find(|(_, shards)| is_apart(*shards)) {
            let first = self.shard_map.first_shards;
            return Err(format!(
                "group {id} of the config can be placed only while `shards` divides {first}, its first value: node \
                 {node} has {shards}"
            ));
        }
        if census.bytes >= DIRECTORY_BYTES_MAX + directory.assignment(id).map_or(0, |_| MOVES_BYTES_MAX) {
            return Err(format!("directory {} is full: drop some of its groups", self.shard_map.directory(id)));
        }
        Ok(())
    }

    /// Before a catalog's first placement, every node must have reported that it supports placement.
    fn check_releases(&self, place: GroupIdx, directory: &GroupDirectory, order: &Order) -> Result<(), String> {
        let needs_all = |node| {
            format!("node {node} needs all groups (`groups_everywhere`, or an earlier `synod kv`): none can be placed")
        };
        if self.profile().groups_everywhere {
            return Err(needs_all(self.node));
        }
        let gives_up = matches!(order, Order::Drain { node, drained: true, .. } | Order::DrainBeside { node, .. } if !self.is_up(*node));
        for peer in self.counterparts(place) {
            let node = peer.node;
            match &peer.profile {
                Some(profile) if profile.groups_everywhere => return Err(needs_all(node)),
                None if directory.placements().is_none() && peer.is_up() => {
                    return Err(format!(
                        "node {node} runs an older release: upgrade all nodes before you place groups"
                    ));
                }
                None if directory.placements().is_none() && !gives_up => {
                    return Err(format!(
                        "node {node} cannot be reached, and may run an older release: start it, or if it is gone for \
                         good, say so with `synod balance --drain {node}`"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Responds to the commands that have completed or timed out.
    pub(in crate::shard) fn answer_placement_orders(&mut self) {
        let (now_ns, stopping) = (self.now_ns, self.stopping);
        let is_over = |of: &mut Pending| of.told.get().is_some() || of.until_ns <= now_ns || stopping;
        for of in self.placing.orders.pending.extract_if(.., is_over) {
            let directory = &self.groups[of.directory].apply.directory;
            let outcome = match (of.told.get(), of.group()) {
                // The group may have been moved or dropped since.
                (Some(Ok(at)), Some(id)) if self.made.receipts.covers(id, Slot(at.slot)) => Ok(at.slot),
                (Some(Ok(at)), Some(id)) if directory.version_of(id) != at.slot => {
                    Err(PlacementError::Refused(overtaken(id)))
                }
                (Some(Ok(at)), _) => Ok(at.slot),
                (Some(Err(ProposeError::Rejected(rejection))), _) => Err((*rejection).into()),
                (Some(Err(ProposeError::Superseded)), _) => Err(Rejection::NotLeader { leader: None }.into()),
                _ => Err(PlacementError::Unknown),
            };
            (of.reply)(outcome);
        }
    }
}

fn overtaken(id: GroupId) -> String {
    format!("another order has changed group {id} in the meantime: look again")
}

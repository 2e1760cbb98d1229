//! Exchanges a group's [shared cursors](crate::state::cursors) with its other replicas.
//!
//! A replica retains its log for each reader: from its own cursor if it has one, or else from the shared cursor. So a
//! program may use one name on all nodes, each at its own pace. A client's reader has one position in the group instead:
//! it also advances the own cursor of a replica that has missed the client's update.
//!
//! An update is sent at once. Replicas that miss it get it when they catch up, or with the next periodic exchange.

use crate::codec::wire::placement::PlacementMessage;
use crate::shard::context::{Context, Notice};
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::cursors::{CursorVersion, NamedVersion};
use crate::state::peer_idx::PeerIdx;

const EXCHANGE_INTERVAL_NS: u64 = 5_000_000_000;

#[derive(Default)]
pub(crate) struct CursorExchange {
    due_ns: u64,
}

impl CursorExchange {
    pub(crate) fn tick(&mut self, cx: &mut Context, groups: &mut Groups, peers: &mut Peers) {
        if cx.now_ns < self.due_ns {
            return;
        }
        self.due_ns = groups.next_sweep_ns(EXCHANGE_INTERVAL_NS, cx);
        for group in groups.iter_mut() {
            // These cursors were stored by an earlier release, or were dropped only on other nodes.
            let is_unshared = |name: &str| group.retention.pins.shared.get(name).index.is_none();
            let unshared = group.own_cursors().filter(|(name, _)| is_unshared(name));
            for (name, index) in Vec::from_iter(unshared.map(|(name, index)| (name.to_owned(), index))) {
                publish(group, &name, Some(index), cx, peers);
            }
            broadcast(group, &group.retention.pins.shared.current(), peers);
        }
    }
}

/// Shares a change of this replica's own cursor; `None` drops the reader.
pub(super) fn publish(group: &mut Group, name: &str, index: Option<u64>, cx: &mut Context, peers: &mut Peers) {
    let update = group.retention.pins.shared.set(name, index);
    share(group, name, update, cx, peers);
}

/// Shares a change of this replica's own cursor, which the other replicas' own cursors follow.
pub(super) fn publish_for_all(group: &mut Group, name: &str, index: u64, cx: &mut Context, peers: &mut Peers) {
    let update = group.retention.pins.shared.set_for_all(name, index);
    share(group, name, update, cx, peers);
}

fn share(group: &mut Group, name: &str, update: Option<NamedVersion>, cx: &mut Context, peers: &mut Peers) {
    let was_void = group.retention.pins.shared.set_void(name, false);
    if was_void || update.is_some() {
        persist(group, cx);
    }
    broadcast(group, update.as_slice(), peers);
}

/// Drops a reader on all replicas, also on those that are down now.
pub(super) fn end_reader(group: &mut Group, name: &str, cx: &mut Context, peers: &mut Peers) {
    if let Some(update) = group.retention.pins.shared.ending(name) {
        merge(group, name, update);
        persist(group, cx);
        broadcast(group, &[(name.to_owned(), update)], peers);
    }
}

/// Takes an update, and returns whether it was new. A later generation voids this replica's own cursor, which a new reader
/// of that name would otherwise skip to.
fn merge(group: &mut Group, name: &str, update: CursorVersion) -> bool {
    let has_own = group.has_own_cursor(name);
    let pins = &mut group.retention.pins;
    let is_of_later_reader = update.generation > pins.shared.get(name).generation;
    let is_new = pins.shared.merge(name, update);
    if is_new && is_of_later_reader && has_own {
        pins.by_name.remove(name);
        pins.shared.set_void(name, true);
    }
    if is_new {
        group.follow_shared_cursors();
    }
    is_new
}

/// Sends all readers to a replica that catches up, and so may be new.
pub(crate) fn send_readers(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    send(group, peer, &group.retention.pins.shared.current(), peers);
}

/// Takes a peer's updates, and responds to the outdated ones.
pub(crate) fn on_updates(
    group: &mut Group,
    peer: PeerIdx,
    updates: Vec<NamedVersion>,
    cx: &mut Context,
    peers: &mut Peers,
) {
    let mut has_changed = false;
    let mut later = Vec::new();
    for (name, update) in updates {
        has_changed |= merge(group, &name, update);
        let known = group.retention.pins.shared.get(&name);
        if known > update {
            later.push((name, known));
        }
    }
    if has_changed {
        persist(group, cx);
    }
    send(group, peer, &later, peers);
}

pub(super) fn persist(group: &Group, cx: &mut Context) {
    cx.notices.push(Notice::SharedCursors(group.ids.id, group.ids.uid, group.retention.pins.shared.clone()));
}

fn broadcast(group: &Group, updates: &[NamedVersion], peers: &mut Peers) {
    if !updates.is_empty() {
        for peer in peers.replica_peers(group) {
            send(group, peer, updates, peers);
        }
    }
}

fn send(group: &Group, peer: PeerIdx, updates: &[NamedVersion], peers: &mut Peers) {
    if updates.is_empty() {
        return;
    }
    if shares_with(group, peer, peers) {
        peers.send_placement(peer, &PlacementMessage::Cursors { uid: group.ids.uid, updates: updates.to_vec() });
    }
}

fn shares_with(group: &Group, peer: PeerIdx, peers: &Peers) -> bool {
    peers[peer].connection.is_some() && !peers.replica_of(group, peer).is_witness()
}

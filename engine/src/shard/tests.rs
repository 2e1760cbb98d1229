//! Tests of a single shard, without a disk or responsive peers.

use std::io;
use std::sync::{Arc, Mutex};

use synod_transport::Decoder;
use synod_transport::datagram::Datagram;
use synod_transport::lane::LaneOffer;
use synod_wal::ops::{DiskDone, DiskOp};
use synod_wal::recover::SegmentSource;

use super::Shard;
use super::context::Notice;
use super::context::events::Event;
use super::context::timeouts::QUORUM_LOST_NS;
use super::leadership::elections::QUORUM_RECHECK_NS;
use super::leadership::heartbeats::{HEARTBEAT_NS, MAINTENANCE_TICK_NS};
use super::leadership::membership::membership;
use super::peers::peer::PeerHello;
use super::peers::udp_heartbeats::HeartbeatPath;
use super::peers::{PEER_LOST_NS, PEER_SILENT_NS};
use super::reads::read_index::{IndexRead, IndexReadReply};
use super::storage::space::spare_segments::SPARE_EVERY_NS;
use super::storage::wal::cache::MemoryLimits;
use super::storage::wal::wal_end::VOTE_WAIT_NS;
use super::writes::batches::{ProposalReply, ProposalRun};
use crate::api::limits::*;
use crate::api::placement::Policy;
use crate::api::shard_map::{ReplicaIds, ShardOf};
use crate::api::shard_table::ShardTable;
use crate::checkpoint::files::SystemFiles;
use crate::checkpoint::store::Store;
use crate::codec::wire::registrations::{REGISTRATIONS, encode};
use crate::codec::wire::{self, HEARTBEAT, HEARTBEAT_ACK, Heartbeat, UDP_OFFER};
use crate::config::introductions::NodeRegistration;
use crate::config::{Config, Member};
use crate::metrics::Datagrams;
use crate::start::assemble::{ShardSpec, assemble};
use crate::state::group_idx::GroupIdx;
use crate::state::large::SplitLimits;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::{Assignment, Holder, Stage};

const FIRST_PEER: PeerIdx = PeerIdx::new(0);

/// An empty data directory.
struct EmptyDir;

impl SegmentSource for EmptyDir {
    fn generations(&mut self) -> io::Result<Vec<u64>> {
        Ok(Vec::new())
    }

    fn len(&mut self, _: u64) -> io::Result<u64> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn read_at(&mut self, _: u64, _: u64, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn name(&self, generation: u64) -> String {
        generation.to_string()
    }
}

/// The shard of node 1 of three, just started on an empty data directory.
fn started() -> Shard {
    started_with(1)
}

/// Like [`started`], with this many groups.
pub(super) fn started_with(groups: u64) -> Shard {
    let mut shard = assembled(groups);
    shard.start(2);
    shard
}

/// Like [`started`], with an open WAL.
pub(super) fn opened() -> Shard {
    let mut shard = started_with(1);
    while shard.storage.wal.writer().open_generation().is_none() {
        let done = match shard.storage.wal.disk_ops().remove(0) {
            DiskOp::Prepare { generation, .. } => DiskDone::Prepared { generation, result: Ok(()) },
            DiskOp::Write { ticket, .. } => DiskDone::Written { ticket, result: Ok(()) },
            op => panic!("{op:?} is no part of opening a WAL"),
        };
        shard.on_disk(done).unwrap();
    }
    shard
}

/// The shard before it is started.
fn assembled(groups: u64) -> Shard {
    let address = |node: u64| format!("127.0.0.1:{node}").parse().unwrap();
    let members = (1..=3).map(|node| Member { node, address: address(node) }).collect();
    let config = Config { groups, ..Config::new(7, 1, "", members) };
    let dir = tempfile::tempdir().unwrap();
    let files = SystemFiles::open(dir.path().join("checkpoints")).unwrap();
    let mut store = Store::open(Box::new(files), 7).unwrap();
    let spec = ShardSpec {
        superblock: Default::default(),
        boot: 1,
        shard: 0,
        log: 1,
        names: ReplicaIds::all(1),
        shard_table: Arc::new(ShardTable::new(config.shard_map(), [])),
        groups: (1..=config.groups).collect(),
        moved: Vec::new(),
        segment_bytes: 4 * MIB,
        memory: MemoryLimits { cache_bytes: 1 << 20, ..MemoryLimits::new(&config) },
        split_limits: SplitLimits::default(),
        seed: 1,
        initial_members: vec![(0, vec![(1, 1), (2, 2), (3, 3)])],
        is_initial_member: true,
        seen: Arc::default(),
        machines_file: Arc::default(),
        pull_bytes: 1 << 20,
    };
    assemble(&config, &spec, &mut EmptyDir, &mut store, None).unwrap().0
}

/// The handshake of a single-shard peer whose WAL has this id.
fn hello(log: u128) -> PeerHello {
    PeerHello {
        shard: ShardOf { shard: 0, shards: 1 },
        version: synod_transport::hello::PROTOCOL_VERSION_MAX,
        boot: 1,
        log,
        replica_ids: ReplicaIds::all(log),
        seen: 0,
        lost: None,
    }
}

/// Connects a peer that has seen votes backed by this shard's WAL up to frame `seen`.
fn connect(shard: &mut Shard, node: u64, seen: u64) {
    shard.peer_connected(node, node, PeerHello { seen, ..hello(u128::from(node)) });
}

/// How many segment preallocations the shard has requested since the last call.
fn preallocations(shard: &mut Shard) -> usize {
    shard.storage.wal.disk_ops().drain(..).filter(|op| matches!(op, DiskOp::Prepare { .. })).count()
}

#[test]
fn after_a_restart_spare_segments_are_added_one_at_a_time() {
    let mut new = assembled(1);
    new.start(8);
    let all = preallocations(&mut new);
    assert!(all >= 8, "a new log has them at once");
    let mut shard = assembled(1);
    shard.storage.wal.set_recovered_end(1);
    shard.start(8);
    shard.cx.started = true;
    let mut requested = preallocations(&mut shard);
    assert!(requested < 5, "{requested} of {all} are requested at once");
    for _ in 0..20 {
        shard.tick();
        let more = preallocations(&mut shard);
        shard.tick();
        assert!(more <= 1 && preallocations(&mut shard) == 0, "one at a time");
        requested += more;
        shard.cx.now_ns += SPARE_EVERY_NS;
    }
    assert_eq!(requested, all);
}

#[test]
fn votes_wait_until_all_peers_have_connected() {
    let mut shard = started();
    assert!(!shard.storage.may_vote(&shard.cx, &shard.peers));
    connect(&mut shard, 2, 0);
    assert!(!shard.storage.may_vote(&shard.cx, &shard.peers), "node 3 may know of votes that were lost");
    connect(&mut shard, 3, 0);
    assert!(shard.storage.may_vote(&shard.cx, &shard.peers));
    // The peers have already reported, so the shard does not wait again when they disconnect.
    shard.disconnected(2);
    shard.disconnected(3);
    assert!(shard.storage.may_vote(&shard.cx, &shard.peers));
}

#[test]
fn votes_wait_only_until_the_timeout() {
    let mut shard = started();
    let began = shard.cx.now_ns;
    connect(&mut shard, 2, 0);
    shard.cx.now_ns = began + VOTE_WAIT_NS - 1;
    assert!(!shard.storage.may_vote(&shard.cx, &shard.peers));
    shard.cx.now_ns += 1;
    assert!(shard.storage.may_vote(&shard.cx, &shard.peers), "node 3 may never come");
}

/// Even over the same connection: the peer's process may only have been suspended.
#[test]
fn events_report_a_peer_that_is_lost_and_returns() {
    let mut shard = started();
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&events);
    shard.cx.listener = Some(Arc::new(move |event: &Event| sink.lock().unwrap().push(event.clone())));
    shard.cx.started = true;
    connect(&mut shard, 2, 0);
    shard.cx.now_ns += PEER_LOST_NS + 1;
    shard.tick();
    let heartbeat = Heartbeat { sent_ns: 1, condition: Default::default(), full: false, support: 0 };
    for _ in 0..2 {
        shard.on_heartbeat(FIRST_PEER, &heartbeat.encode(), HeartbeatPath::Connection).unwrap();
    }
    let (connected, lost) = (Event::PeerConnected { shard: 0, node: 2 }, Event::PeerLost { shard: 0, node: 2 });
    assert_eq!(*events.lock().unwrap(), [connected.clone(), lost, connected]);
}

/// Otherwise no election would start: the node is up, so its group still appears to have a leader.
#[test]
fn a_leader_whose_directory_is_replaced_leads_no_longer() {
    let mut shard = started();
    shard.peer_connected(2, 2, hello(22));
    shard.leadership.follow(GroupIdx::new(0), Some(FIRST_PEER));
    shard.peer_connected(2, 4, hello(22));
    assert_eq!(
        shard.leadership.followed_peer(GroupIdx::new(0)),
        Some(FIRST_PEER),
        "only its connection is another one"
    );
    shard.peer_connected(2, 5, hello(23));
    assert_eq!(shard.leadership.followed_peer(GroupIdx::new(0)), None);
}

#[test]
fn a_wal_that_ends_before_a_frame_seen_by_a_peer_has_lost_votes() {
    let mut shard = started();
    shard.storage.wal.set_recovered_end(7);
    connect(&mut shard, 2, 7);
    assert!(!shard.storage.wal.has_lost_votes() && shard.complete().is_ok());
    connect(&mut shard, 3, 8);
    assert!(shard.storage.wal.has_lost_votes());
    let fatal = shard.complete().unwrap_err();
    assert!(fatal.contains("ends with frame 7, but node 3 has seen votes that depend on frame 8"), "{fatal}");
}

#[test]
fn on_first_contact_only_recovered_frames_count() {
    // This process has written nothing durably yet, and recovery has found nine frames.
    let mut shard = started();
    shard.storage.wal.set_recovered_end(9);
    assert_eq!(shard.storage.wal.writer().durable_through(), 0);
    shard.storage.wal.check_own_log(2, 9, true, &mut shard.cx);
    assert!(!shard.storage.wal.has_lost_votes());
    // On later connections, the peer's claim is compared with the WAL's current end.
    shard.storage.wal.check_own_log(2, 1, false, &mut shard.cx);
    assert!(shard.storage.wal.has_lost_votes());
}

#[test]
fn a_reconnecting_peer_is_compared_with_the_current_wal_end() {
    let mut shard = started();
    shard.storage.wal.set_recovered_end(9);
    connect(&mut shard, 2, 9);
    shard.disconnected(2);
    connect(&mut shard, 2, 1);
    assert!(shard.storage.wal.has_lost_votes(), "this process has made nothing durable, and a vote has left");
}

fn heartbeat(sent_ns: u64, full: bool) -> [u8; 32] {
    Heartbeat { sent_ns, condition: Default::default(), full, support: wire::ACCEPTS_DATAGRAMS }.encode()
}

#[test]
fn a_stale_heartbeat_does_not_update_the_disk_state() {
    let mut shard = started();
    connect(&mut shard, 2, 0);
    shard.on_heartbeat(FIRST_PEER, &heartbeat(20, false), HeartbeatPath::Datagram).unwrap();
    shard.on_heartbeat(FIRST_PEER, &heartbeat(10, true), HeartbeatPath::Connection).unwrap();
    assert!(!shard.peers[FIRST_PEER].disk_full);
    shard.on_heartbeat(FIRST_PEER, &heartbeat(30, true), HeartbeatPath::Connection).unwrap();
    assert!(shard.peers[FIRST_PEER].disk_full);
    // A new connection may come from a host whose clock has restarted.
    connect(&mut shard, 2, 0);
    shard.on_heartbeat(FIRST_PEER, &heartbeat(1, false), HeartbeatPath::Connection).unwrap();
    assert!(!shard.peers[FIRST_PEER].disk_full);
}

/// A shard with a UDP socket and a connection to node 2, which has offered UDP heartbeats.
fn with_udp(own_token: u128) -> Shard {
    let mut shard = started();
    shard.peers.udp.open(7, Box::new(move || own_token));
    connect(&mut shard, 2, 0);
    shard.on_heartbeat(FIRST_PEER, &heartbeat(1, false), HeartbeatPath::Connection).unwrap();
    shard.peers.on_udp_offer(FIRST_PEER, &LaneOffer { port: 8, token: 5 }.encode()).unwrap();
    shard
}

/// Drains the outbox for node 2, and returns the kinds of its wire frames.
fn sent(shard: &mut Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    let taken: Result<bool, ()> = shard.peers[FIRST_PEER].outbox.flush_with(|slices| {
        slices.iter().for_each(|slice| bytes.extend_from_slice(slice));
        Ok(slices.iter().map(|slice| slice.len()).sum())
    });
    assert_eq!(taken, Ok(true));
    let (mut decoder, mut kinds, mut bytes) = (Decoder::new(), Vec::new(), &bytes[..]);
    while !bytes.is_empty() {
        bytes = &bytes[decoder.push(bytes)..];
        while let Some(frame) = decoder.next().unwrap() {
            kinds.push(frame.header.kind);
        }
    }
    kinds
}

/// Nothing else shows that the connection is alive.
#[test]
fn a_heartbeat_goes_over_the_connection_once_a_second_although_datagrams_are_enough() {
    let mut shard = with_udp(9);
    assert_eq!(sent(&mut shard), [UDP_OFFER, HEARTBEAT_ACK]);
    let (mut by_datagram, mut by_connection) = (0, Vec::new());
    for sequence in 1..=30 {
        shard.cx.now_ns += HEARTBEAT_NS;
        shard.send_heartbeats();
        by_connection.extend(sent(&mut shard));
        let datagrams = std::mem::take(&mut shard.peers.udp.outgoing);
        let [outgoing] = &datagrams[..] else { panic!("a heartbeat to node 2: {datagrams:?}") };
        let request = Datagram::decode(&outgoing.bytes).unwrap();
        assert_eq!((outgoing.port, request.token, request.sequence, request.kind), (8, 5, sequence, HEARTBEAT));
        by_datagram += 1;
        let response = Datagram { kind: HEARTBEAT_ACK, sequence, token: 9, body: request.body };
        assert!(shard.on_datagram(&response.encode()) && !shard.on_datagram(&response.encode()));
        assert_eq!(shard.peers[FIRST_PEER].liveness.acked_ns, shard.cx.now_ns);
    }
    // The first heartbeat uses both TCP and UDP, since UDP is not yet known to work.
    assert_eq!((by_datagram, by_connection), (30, vec![HEARTBEAT; 3]));
    let expected = Datagrams { sent: 30, taken: 30, stale: 30, refused: 0, peers: 1 };
    assert_eq!(shard.peers.datagrams(), expected);
}

#[test]
fn a_datagram_counts_only_while_its_connection_lasts() {
    let mut shard = with_udp(9);
    let body = heartbeat(2, false);
    let datagram = |sequence| Datagram { kind: HEARTBEAT, sequence, token: 9, body: &body }.encode();
    assert!(shard.on_datagram(&datagram(1)));
    assert_eq!(shard.peers.udp.outgoing.len(), 1, "it is answered by datagram");
    shard.disconnected(2);
    let heartbeat_ns = shard.peers[FIRST_PEER].liveness.heartbeat_ns;
    shard.cx.now_ns += 1_000_000;
    assert!(!shard.on_datagram(&datagram(2)));
    assert_eq!((shard.peers[FIRST_PEER].liveness.heartbeat_ns, shard.peers.udp.outgoing.len()), (heartbeat_ns, 1));
}

#[test]
fn a_shard_without_a_udp_socket_ignores_offers() {
    let mut shard = started();
    connect(&mut shard, 2, 0);
    shard.on_heartbeat(FIRST_PEER, &heartbeat(1, false), HeartbeatPath::Connection).unwrap();
    shard.peers.on_udp_offer(FIRST_PEER, &LaneOffer { port: 8, token: 5 }.encode()).unwrap();
    shard.cx.now_ns += HEARTBEAT_NS;
    shard.send_heartbeats();
    assert_eq!(sent(&mut shard), [HEARTBEAT_ACK, HEARTBEAT]);
    assert!(shard.peers.udp.outgoing.is_empty());
    assert!(shard.peers.on_udp_offer(FIRST_PEER, b"no offer").is_err());
}

/// A leader whose connections hang cannot commit, even if its datagrams arrive.
#[test]
fn a_peer_whose_connection_is_silent_is_lost_although_its_datagrams_come() {
    let mut shard = with_udp(9);
    shard.cx.started = true;
    let began = shard.cx.now_ns;
    for sequence in 1.. {
        shard.cx.now_ns += HEARTBEAT_NS;
        let body = heartbeat(1 + sequence, false);
        assert!(shard.on_datagram(&Datagram { kind: HEARTBEAT, sequence, token: 9, body: &body }.encode()));
        shard.tick();
        let closed = shard.cx.notices.iter().any(|notice| matches!(notice, Notice::Close(2)));
        assert_eq!((closed, shard.peers[FIRST_PEER].liveness.lost), (shard.cx.now_ns > began + PEER_SILENT_NS, closed));
        if closed {
            return;
        }
    }
}

fn introduction(node: u64, port: u16, witness: bool) -> NodeRegistration {
    NodeRegistration { node, address: ([127, 0, 0, 1], port).into(), witness, version: 1 }
}

fn nodes(shard: &Shard) -> Vec<u64> {
    shard.peers.iter().map(|peer| peer.node).collect()
}

#[test]
fn an_abandoned_shard_drops_waiting_proposals_and_reads() {
    let (mut shard, caller) = (started_with(1), std::sync::Arc::new(()));
    let [proposer, reader] = [caller.clone(), caller.clone()];
    let reply = ProposalReply::Callback(Box::new(move |_| drop(proposer)));
    let run = ProposalRun { reply, tag: 0, count: 1, submitted_ns: 0, handle: None };
    shard.queue_proposal(GroupIdx::new(0), crate::Entries::one(b"x").unwrap(), None, run);
    let reply = IndexReadReply::Callback(Box::new(move |_| drop(reader)));
    shard.start_index_read(1, IndexRead::new(crate::Consistency::Quorum, u64::MAX, Default::default(), reply));
    assert_eq!(std::sync::Arc::strong_count(&caller), 3);
    shard.abandon();
    assert_eq!(std::sync::Arc::strong_count(&caller), 1);
}

#[test]
fn a_placed_group_keeps_its_preferred_leader_when_a_node_registers() {
    let (mut shard, idx) = (started_with(3), GroupIdx::new(0));
    let wanted = [3, 1].map(|node| Holder { node, incarnation: 0 }).into();
    shard.assign(
        idx,
        Assignment { version: 1, policy: Policy::Free, stage: Stage::Settled, wanted, leaving: Vec::new() },
    );
    shard.set_registrations(vec![introduction(4, 10, false)].into());
    assert_eq!(shard.leadership.preferred(idx), 3);
}

#[test]
fn a_registered_node_is_appended_to_the_peers() {
    let mut shard = started_with(3);
    let preferred = |shard: &Shard| {
        shard.groups.iter().take(3).map(|group| shard.leadership.preferred(group.idx)).collect::<Vec<_>>()
    };
    assert_eq!(preferred(&shard), [2, 3, 1]);
    // Nodes 1 and 3 are in the config, which takes precedence.
    let list =
        [introduction(1, 7, true), introduction(0xfff, 8, true), introduction(3, 9, true), introduction(4, 10, false)];
    shard.set_registrations(Vec::from(list).into());
    assert_eq!(nodes(&shard), [2, 3, 0xfff, 4]);
    let witnesses = |shard: &Shard| shard.cx.config.witnesses.clone();
    assert_eq!(witnesses(&shard), [0xfff]);
    assert_eq!(
        membership(&shard.groups[GroupIdx::new(0)], &shard.cx, &shard.peers).learners,
        [4, 0xfff],
        "the initial members vote"
    );
    assert_eq!(shard.peers.registrations(), list);
    assert_eq!(
        preferred(&shard),
        [2, 3, 4],
        "as on a node that is started with all of them, of which one is a witness"
    );
    // Nodes may change their role, but keep their position in the peer list.
    let list = [introduction(5, 11, false), introduction(4, 12, true), introduction(0xfff, 8, false)];
    shard.set_registrations(Vec::from(list).into());
    assert_eq!(nodes(&shard), [2, 3, 0xfff, 4, 5]);
    assert_eq!(witnesses(&shard), [4]);
    let address = |node| shard.cx.config.members.iter().find(|member| member.node == node).unwrap().address;
    assert_eq!((address(4).port(), address(3).port()), (12, 3));
}

#[test]
fn the_maximum_number_of_registered_nodes_become_peers() {
    let mut shard = started();
    shard.set_registrations(
        (4..4 + INTRODUCED_MAX as u64).map(|node| introduction(node, node as u16, false)).collect::<Vec<_>>().into(),
    );
    assert_eq!(shard.peers.len(), 2 + INTRODUCED_MAX);
    shard.cx.started = true;
    shard.cx.now_ns += QUORUM_LOST_NS + 1;
    shard.tick();
    assert_eq!(
        shard.leadership.silent_peers(),
        Vec::from_iter((0..2 + INTRODUCED_MAX).map(PeerIdx::new)),
        "none of them was ever heard"
    );
    connect(&mut shard, 3 + INTRODUCED_MAX as u64, 0);
    shard.cx.now_ns += QUORUM_RECHECK_NS + MAINTENANCE_TICK_NS;
    shard.tick();
    assert_eq!(
        shard.leadership.silent_peers(),
        Vec::from_iter((0..1 + INTRODUCED_MAX).map(PeerIdx::new)),
        "the last one was"
    );
}

#[test]
fn only_new_registrations_from_a_peer_reach_the_driver() {
    let mut shard = started();
    connect(&mut shard, 2, 0);
    let mut receive = |body: &[u8]| {
        shard.on_peer_frame(2, REGISTRATIONS, body);
        let notices = std::mem::take(&mut shard.cx.notices);
        if let [Notice::Registrations(list)] = &notices[..] {
            shard.set_registrations(list.clone());
        }
        format!("{notices:?}")
    };
    let known = [introduction(4, 7, false)];
    assert!(receive(&encode(&known)).contains("list: [NodeRegistration { node: 4"));
    assert_eq!(receive(&encode(&known)), "[]", "it is known now");
    assert_eq!(receive(&[1; 39]), "[Close(2)]");
}

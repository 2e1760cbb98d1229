//! Per-peer state: the connection, its send queues, and liveness timestamps. A *peer* is one shard of another node.
//!
//! Invariants:
//! - Nothing is queued for a peer without a connection.
//! - Bulk records are sent in order; control records and acknowledgements may overtake them.

pub(crate) mod greeting;
mod liveness;
mod need;
mod process;
mod send_queues;

use std::rc::Rc;

use rustc_hash::FxHashMap;
use synod_transport::frame::FRAME_BODY_BYTES_MAX;
use synod_transport::outbox::Outbox;
use synod_wal::frame::SharedFrame;

use super::flow::Link;
use super::grants::{IssuedGrant, ReceivedGrant};
use super::health::Fitness;
use super::identity::Identity;
use super::udp_heartbeats::UdpChannel;
use crate::api::limits::{PEER_OUTBOX_BYTES_MAX, SHARD_WINDOW_BYTES};
use crate::api::outcome::Overload;
use crate::api::shard_map::{ReplicaIds, ShardOf};
use crate::codec::wire::Ack;
use crate::codec::wire::placement::RoomReport;
use crate::shard::context::Context;
use crate::shard::context::timeouts::{QUORUM_LOST_NS, Timeouts};
use greeting::Greeting;
use liveness::Liveness;
use need::ConnectionNeed;
use process::PeerProcess;
use send_queues::SendQueues;

/// The limit of an outbox's control queue. A promise reports all unchosen values, which may be a leader's whole window.
pub(crate) const CONTROL_BYTES_MAX: usize = PEER_OUTBOX_BYTES_MAX + SHARD_WINDOW_BYTES;
/// Small records are merged up to this size, since a vectored write takes few chunks.
const MERGED_BYTES_MAX: usize = 32 << 10;

// Any range of a WAL frame fits into a wire frame.
const _: () = assert!(synod_wal::frame::FRAME_BYTES_MAX <= FRAME_BODY_BYTES_MAX as usize);

/// An outbox's zero-copy reference to a sealed WAL frame.
#[derive(Clone, Debug)]
pub(crate) struct FrameRef(pub(crate) Rc<SharedFrame>);

impl AsRef<[u8]> for FrameRef {
    fn as_ref(&self) -> &[u8] {
        self.0.sealed_bytes()
    }
}

/// Consecutive records to send to a peer, in order.
#[derive(Clone, Debug)]
pub(crate) enum RecordChunk {
    /// A byte range of a WAL frame.
    Shared(Rc<SharedFrame>, u32, u32),
    /// Records encoded for this peer.
    Owned(Vec<u8>),
}

impl RecordChunk {
    /// Appends `next` if it follows in the same WAL frame, or if both are small copies. Returns whether it did.
    #[inline(always)]
    pub(crate) fn extend(&mut self, next: &Self) -> bool {
        match (self, next) {
            (Self::Shared(frame, _, end), Self::Shared(other, start, next_end))
                if Rc::ptr_eq(frame, other) && end == start =>
            {
                *end = *next_end
            }
            (Self::Owned(bytes), Self::Owned(next)) if bytes.len() + next.len() <= MERGED_BYTES_MAX => {
                bytes.extend_from_slice(next)
            }
            _ => return false,
        }
        true
    }

    /// Copies the records out of their WAL frame, which need not be sealed.
    pub(crate) fn into_owned(self) -> Self {
        let Self::Shared(frame, start, end) = self else { return self };
        Self::Owned(frame.with_bytes(|bytes| bytes[start as usize..end as usize].to_vec()))
    }

    /// Whether the records are a small part of their WAL frame.
    fn is_sliver(&self) -> bool {
        let Self::Shared(frame, ..) = self else { return false };
        self.len() <= frame.with_bytes(<[u8]>::len) / 8
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Shared(_, start, end) => (end - start) as usize,
            Self::Owned(bytes) => bytes.len(),
        }
    }
}

/// More bytes than this in an outbox are not just this turn's short messages.
const BACKLOG_BYTES: usize = 1 << 10;

/// The outbox of one connection.
pub(crate) type PeerOutbox = Outbox<FrameRef>;

/// One shard of another node.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) node: u64,
    /// The node's index in the [`NodeTable`](super::counterparts::NodeTable).
    pub(crate) node_idx: usize,
    /// The peer's shard number and count; `None` if retired because its node was resharded or removed.
    pub(crate) shard: Option<ShardOf>,
    pub(super) process: PeerProcess,
    pub(super) identity: Identity,
    pub(crate) greeting: Greeting,
    pub(crate) need: ConnectionNeed,
    /// The peer reports a full disk.
    pub(crate) disk_full: bool,
    /// Its last report on this connection.
    pub(crate) room: Option<Box<RoomReport>>,
    pub(crate) connection: Option<u64>,
    /// The highest protocol version of the process at the other end of `connection`.
    pub(crate) version: u16,
    pub(crate) outbox: PeerOutbox,
    /// The UDP heartbeat channel, if both ends support one.
    pub(crate) udp: Option<UdpChannel>,
    pub(crate) liveness: Liveness,
    pub(crate) link: Link,
    /// Backpressure: the outbox overflowed, and replication to the peer pauses until it drains.
    pub(crate) outbox_full: bool,
    /// Even a control message did not fit into the outbox: the connection must be closed.
    pub(crate) send_stalled: bool,
    /// Why the connection is being closed, for the operator.
    pub(crate) close_reason: Option<&'static str>,
    /// This shard's lease grant to the peer's leaders.
    pub(crate) issued_grant: IssuedGrant,
    /// The peer's lease grant to this shard's leaders.
    pub(crate) received_grant: ReceivedGrant,
    pub(crate) fitness: Fitness,
    /// The records that are not yet in the outbox.
    queues: SendQueues,
}

/// A peer's handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PeerHello {
    pub(crate) shard: ShardOf,
    /// The peer's highest protocol version.
    pub(crate) version: u16,
    /// Identifies the peer's process: changes when the peer restarts.
    pub(crate) boot: u64,
    /// The id of the peer's WAL.
    pub(crate) log: u128,
    /// The replica ids of the peer's groups.
    pub(crate) replica_ids: ReplicaIds,
    /// The last frame of this shard's current WAL that votes seen by the peer depend on; 0 for none.
    pub(crate) seen: u64,
    /// Set if the peer has seen votes from before a resharding that were not copied: (last frame copied, last frame
    /// seen).
    pub(crate) lost: Option<(u64, u64)>,
}

impl Peer {
    /// The limit at which the peer stops accepting entries, if it has reached one.
    pub(crate) fn lacks_room(&self) -> Option<Overload> {
        if self.disk_full {
            Some(Overload::Disk)
        } else if self.fitness.is_wal_full() {
            Some(Overload::Log)
        } else {
            None
        }
    }

    pub(crate) fn new(node: u64, node_idx: usize, shard: ShardOf, issued_grant: IssuedGrant) -> Self {
        Self {
            node,
            node_idx,
            shard: Some(shard),
            process: PeerProcess::default(),
            identity: Identity { replica_ids: ReplicaIds::all(0), incarnations: FxHashMap::default() },
            greeting: Greeting::default(),
            need: ConnectionNeed::default(),
            disk_full: false,
            room: None,
            connection: None,
            version: 0,
            outbox: PeerOutbox::with_limits(CONTROL_BYTES_MAX, PEER_OUTBOX_BYTES_MAX),
            udp: None,
            liveness: Liveness::default(),
            link: Link::default(),
            outbox_full: false,
            send_stalled: false,
            close_reason: None,
            issued_grant,
            received_grant: ReceivedGrant::default(),
            fitness: Fitness::default(),
            queues: SendQueues::default(),
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.connection.is_some() && !self.liveness.lost
    }

    /// Whether heartbeats pass in both directions. A peer with a stalled WAL does not acknowledge them.
    pub(crate) fn responds(&self, cx: &Context) -> bool {
        self.is_up() && self.has_responded(cx)
    }

    pub(super) fn has_responded(&self, cx: &Context) -> bool {
        cx.now_ns < self.liveness.acked_ns + self.timeouts(cx).scaled(QUORUM_LOST_NS)
    }

    /// The failure detector's timeouts for this peer. A distant peer does not delay the failover from a near one.
    pub(crate) fn timeouts(&self, cx: &Context) -> Timeouts {
        cx.timeouts.over(self.link.round_trip_ns())
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(super) fn incarnation_of(&self, uid: u128) -> u64 {
        self.identity.incarnations.get(&uid).copied().unwrap_or(0)
    }

    /// Resets the connection state and drops all queued messages.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
        self.udp = None;
        self.fitness.on_disconnected();
        self.outbox_full = false;
        self.send_stalled = false;
        self.close_reason = None;
        self.outbox.clear();
        self.queues.clear();
    }

    /// Queues a control record, which may overtake the queued replication traffic. Dropped if there is no connection.
    pub(crate) fn push_control(&mut self, append: impl FnOnce(&mut Vec<u8>)) {
        if self.connection.is_some() {
            self.queues.push_control(append);
            if self.queues.must_pack_control() {
                self.flush_control();
            }
        }
    }

    /// Queues an acknowledgement that depends on this shard's WAL up to frame `log_end`.
    #[inline]
    pub(crate) fn push_ack(&mut self, ack: &Ack, log_end: u64) {
        if self.connection.is_some() {
            self.queues.push_ack(ack);
            if self.queues.must_pack_acks() {
                self.flush_acks(log_end);
            }
        }
    }

    /// Queues records that must arrive in order. Returns false if the outbox is full or there is no connection.
    pub(crate) fn push_bulk(&mut self, chunk: RecordChunk) -> bool {
        if self.connection.is_none() || self.outbox_full {
            return false;
        }
        if self.queues.must_pack_bulk_before(&chunk) && !self.flush_bulk() {
            return false;
        }
        self.queues.push_bulk(chunk);
        true
    }

    /// Whether bytes wait for a long link.
    pub(crate) fn has_long_backlog(&self) -> bool {
        self.link.round_trip_ns() > 0 && !self.outbox.is_empty()
    }

    /// Queued bytes that are not yet in a wire frame.
    #[cfg(feature = "simulation")]
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.queues.bytes()
    }

    /// Queues a wire frame ahead of the replication traffic in the outbox.
    #[inline(always)]
    pub(super) fn push_control_frame(&mut self, frame: Vec<u8>) {
        if self.outbox.push_control(frame).is_err() {
            self.send_stalled = true;
        }
    }

    fn flush_acks(&mut self, log_end: u64) {
        if let Some(frame) = self.queues.pack_acks(log_end) {
            self.push_control_frame(frame);
        }
    }

    fn flush_control(&mut self) {
        if let Some(frame) = self.queues.pack_control() {
            self.push_control_frame(frame);
        }
    }

    /// Moves the bulk records to the outbox. Returns false if they did not fit, and were dropped.
    fn flush_bulk(&mut self) -> bool {
        if !self.queues.has_bulk() {
            return true;
        }
        let has_backlog = self.outbox.queued_bytes() > BACKLOG_BYTES;
        let fits = self.outbox.push_bulk(self.queues.pack_bulk(has_backlog)).is_ok();
        if !fits {
            self.outbox_full = true;
        }
        fits
    }

    /// Packs everything that was queued in this turn into wire frames. Returns false if the outbox has just become full.
    ///
    /// `log_end` is this shard's last durable WAL frame, which covers all queued acknowledgements.
    pub(crate) fn flush(&mut self, log_end: u64) -> bool {
        if self.queues.is_empty() {
            return true;
        }
        assert!(self.connection.is_some(), "nothing is queued without a connection");
        self.flush_acks(log_end);
        self.flush_control();
        let was_full = self.outbox_full;
        self.flush_bulk() || was_full
    }
}

#[cfg(test)]
mod tests {
    use synod_core::{Ballot, MemberId, Slot};
    use synod_transport::frame::Decoder;

    use super::*;

    #[test]
    fn a_few_records_behind_a_backlog_do_not_keep_their_frame() {
        let mut peer = Peer::new(2, 0, ShardOf { shard: 0, shards: 1 }, IssuedGrant::starting_at(7));
        peer.connection = Some(1);
        let buffer = synod_wal::buf::AlignedBuf::new(4 << 10);
        let frame = SharedFrame::new(synod_wal::frame::Frame::new(buffer));
        for number in 0..16 {
            frame.push(&crate::codec::persist::arrival_header(1, number), &[]);
        }
        let mut send = |chunk| assert!(peer.push_bulk(chunk) && peer.flush(0));
        send(RecordChunk::Owned(vec![0; 2 * BACKLOG_BYTES]));
        send(RecordChunk::Shared(Rc::clone(&frame), 0, 64));
        assert_eq!(Rc::strong_count(&frame), 1);
    }

    #[test]
    fn acknowledgements_of_very_many_groups_take_several_frames() {
        const GROUPS: u128 = 50_000;
        let mut peer = Peer::new(2, 0, ShardOf { shard: 0, shards: 1 }, IssuedGrant::starting_at(7));
        peer.connection = Some(1);
        let ballot = Ballot::new(1, MemberId(1));
        for uid in 0..GROUPS {
            peer.push_ack(&Ack { uid, ballot, up_to: Slot(1), stable: Slot(0), wal_us: 3 }, 9);
        }
        assert!(peer.flush(9));
        let (mut sent, mut next) = (Vec::new(), 0);
        let taken: Result<bool, ()> = peer.outbox.flush_with(|slices| {
            slices.iter().for_each(|slice| sent.extend_from_slice(slice));
            Ok(slices.iter().map(|slice| slice.len()).sum())
        });
        assert_eq!(taken, Ok(true));
        let (mut decoder, mut frames, mut sent) = (Decoder::new(), 0, &sent[..]);
        while !sent.is_empty() {
            sent = &sent[decoder.push(sent)..];
            while let Some(frame) = decoder.next().unwrap() {
                let (log_end, acks) = Ack::decode_all(frame.body).unwrap();
                frames += 1;
                assert_eq!(log_end, 9);
                for ack in acks {
                    assert_eq!(ack.uid, next);
                    next += 1;
                }
            }
        }
        assert_eq!(next, GROUPS);
        assert!((2..20).contains(&frames), "{frames} frames");
    }
}

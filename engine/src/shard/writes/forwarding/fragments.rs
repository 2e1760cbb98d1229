//! Carries forwarding messages of any size to peers: in order, in fragments, and as fast as the outboxes drain.
//!
//! Invariant: a connection has at most one partly sent and one partly received message.

use std::collections::{BTreeMap, VecDeque};

use synod_transport::frame::append_frame_with;
use synod_transport::outbox::Chunk;

use crate::api::batch::Entries;
use crate::api::limits::{LARGE_BYTES_MAX, MESSAGE_BYTES_MAX, PEER_OUTBOX_BYTES_MAX};
use crate::codec::wire::Malformed;
use crate::codec::wire::forwarding::{FORWARDING, ForwardMessage, GroupName};
use crate::shard::peers::Peers;

/// An encoded message, and how many of its bytes are sent.
struct Outgoing {
    body: Vec<u8>,
    sent: usize,
}

#[derive(Default)]
pub(crate) struct Fragments {
    /// By connection, oldest first.
    queued: BTreeMap<u64, VecDeque<Outgoing>>,
    queued_bytes: usize,
    bytes_max: Option<usize>,
    arriving: BTreeMap<u64, Vec<u8>>,
}

impl Fragments {
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = Some(bytes);
    }

    pub(crate) fn is_sending(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Queues a message. Returns false if too many bytes are queued.
    pub(crate) fn push(&mut self, connection: u64, group: GroupName, message: &ForwardMessage, tail: &Entries) -> bool {
        let has_room = self.queued_bytes < self.bytes_max.unwrap_or(LARGE_BYTES_MAX);
        if has_room {
            let mut body = Vec::with_capacity(tail.body_bytes() + 128);
            message.append(group, tail, &mut body);
            self.queued_bytes += body.len();
            self.queued.entry(connection).or_default().push_back(Outgoing { body, sent: 0 });
        }
        has_room
    }

    /// Fills up to half of each outbox, and leaves the rest for replication.
    pub(crate) fn send(&mut self, fragment_bytes: usize, peers: &mut Peers) {
        self.queued.retain(|connection, messages| {
            let Some(peer) = peers.peer_by_connection(*connection) else {
                self.queued_bytes -= messages.iter().map(|message| message.body.len()).sum::<usize>();
                return false;
            };
            let outbox = &mut peers[peer].outbox;
            while outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2
                && let Some(Outgoing { body, sent }) = messages.front_mut()
            {
                let piece = &body[*sent..body.len().min(*sent + fragment_bytes)];
                if outbox.push_bulk([Chunk::Owned(frame_of(piece, body.len()))]).is_err() {
                    break;
                }
                *sent += piece.len();
                if *sent == body.len() {
                    self.queued_bytes -= body.len();
                    messages.pop_front();
                }
            }
            !messages.is_empty()
        });
    }

    /// Adds a fragment of a message of `total` bytes, and returns the message once it is complete.
    pub(super) fn receive(
        &mut self,
        connection: u64,
        total: usize,
        piece: &[u8],
    ) -> Result<Option<Vec<u8>>, Malformed> {
        let body = self.arriving.entry(connection).or_default();
        // A message of one fragment could nest without limit.
        if total > MESSAGE_BYTES_MAX || body.len() + piece.len() > total || piece.len() == total {
            return Err(Malformed("the size of a fragment"));
        }
        body.reserve_exact(total - body.len());
        body.extend_from_slice(piece);
        Ok(if body.len() == total { self.arriving.remove(&connection) } else { None })
    }

    pub(super) fn forget_connection(&mut self, connection: u64) {
        self.arriving.remove(&connection);
    }
}

fn frame_of(piece: &[u8], total: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(piece.len() + 128);
    append_frame_with(&mut frame, FORWARDING, 0, |out| {
        if piece.len() == total {
            return out.extend_from_slice(piece);
        }
        let tail = Entries::one(piece).expect("a fragment is small");
        ForwardMessage::Fragment { total: total as u32 }.append((0, None), &tail, out);
    });
    frame
}

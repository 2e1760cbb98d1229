//! One end of the UDP heartbeat channel (the *lane*) beside a connection. Sans-IO.
//!
//! Over the connection, each end sends its UDP port and a random *token* that datagrams must carry. The channel and its
//! token end with the connection. Datagrams carry requests and responses; a response proves that UDP works both ways.
//!
//! Invariants:
//! - [`Lane::take`] accepts only increasing sequence numbers, so it drops duplicated and reordered datagrams.
//! - [`Lane::ask`] relies on UDP alone only while fewer than [`UNANSWERED_MAX`] earlier requests are unanswered.

use zerocopy::little_endian::{U16, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::datagram::Datagram;

/// After this many consecutive unanswered UDP heartbeats, heartbeats are also sent over the TCP connection.
pub const UNANSWERED_MAX: u32 = 2;
/// The encoded size of a [`LaneOffer`].
pub const LANE_OFFER_BYTES: usize = 24;

/// The UDP port and token that one end of a connection advertises to the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneOffer {
    /// The UDP port, never 0.
    pub port: u16,
    /// The token that datagrams must carry, never 0.
    pub token: u128,
}

/// The bytes of a [`LaneOffer`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct OfferLayout {
    token: U128,
    port: U16,
    /// Must be zero.
    reserved: [u8; 6],
}

const _: () = assert!(size_of::<OfferLayout>() == LANE_OFFER_BYTES);

impl LaneOffer {
    /// Encodes the offer as the body of a wire frame.
    #[must_use]
    pub fn encode(&self) -> [u8; LANE_OFFER_BYTES] {
        let mut bytes = [0; LANE_OFFER_BYTES];
        let layout = OfferLayout::mut_from_bytes(&mut bytes).expect("the layout has the offer's size");
        layout.token.set(self.token);
        layout.port.set(self.port);
        bytes
    }

    /// Parses a wire frame's body; `None` if it is not a valid UDP port and token.
    #[must_use]
    pub fn decode(body: &[u8]) -> Option<Self> {
        let layout = OfferLayout::ref_from_bytes(body).ok()?;
        let offer = Self { port: layout.port.get(), token: layout.token.get() };
        let is_valid = offer.port > 0 && offer.token > 0 && layout.reserved == [0; 6];
        is_valid.then_some(offer)
    }
}

/// One end of a UDP heartbeat channel.
#[derive(Clone, Debug)]
pub struct Lane {
    /// The token that the other end's datagrams carry.
    token: u128,
    /// The other end's UDP port and token, once received.
    to: Option<LaneOffer>,
    /// The sequences of the last datagram sent and the last accepted.
    sent: u64,
    accepted: u64,
    /// Heartbeats sent since the last response.
    unanswered: u32,
    /// Whether datagrams get through.
    is_working: bool,
}

impl Lane {
    /// A channel that accepts datagrams with this token, until its connection ends.
    #[must_use]
    pub fn new(token: u128) -> Self {
        Self { token, to: None, sent: 0, accepted: 0, unanswered: 0, is_working: false }
    }

    /// The token that the other end's datagrams must carry.
    #[must_use]
    pub fn token(&self) -> u128 {
        self.token
    }

    /// Records the other end's UDP port and token.
    pub fn open(&mut self, to: LaneOffer) {
        self.to = Some(to);
    }

    /// The destination port and bytes of the next datagram; `None` until the other end's port has arrived.
    ///
    /// # Panics
    /// When the body is longer than [`DATAGRAM_BODY_BYTES_MAX`](crate::datagram::DATAGRAM_BODY_BYTES_MAX).
    #[must_use]
    pub fn next(&mut self, kind: u8, body: &[u8]) -> Option<(u16, Vec<u8>)> {
        let LaneOffer { port, token } = self.to?;
        self.sent += 1;
        Some((port, Datagram { kind, sequence: self.sent, token, body }.encode()))
    }

    /// Whether to accept a datagram with this channel's token: only if it is newer than all earlier ones.
    pub fn take(&mut self, sequence: u64) -> bool {
        let newer = sequence > self.accepted;
        self.accepted = self.accepted.max(sequence);
        newer
    }

    /// Counts a heartbeat sent by UDP. Returns false if it must also be sent over the TCP connection.
    pub fn ask(&mut self) -> bool {
        if self.is_silent() {
            self.is_working = false;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        self.is_working
    }

    /// Records that an accepted datagram was a response.
    pub fn on_response(&mut self) {
        self.unanswered = 0;
        self.is_working = true;
    }

    /// Whether datagrams get through, as far as is known.
    #[must_use]
    pub fn is_working(&self) -> bool {
        self.is_working
    }

    /// Whether [`UNANSWERED_MAX`] consecutive UDP heartbeats are unanswered.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.unanswered >= UNANSWERED_MAX
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn offers_come_back_and_what_is_none_is_refused() {
        let offer = LaneOffer { port: 0x0102, token: 7 << 64 | 9 };
        let bytes = offer.encode();
        assert_eq!(bytes[..18], [9, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2, 1]);
        assert_eq!(LaneOffer::decode(&bytes), Some(offer));
        assert_eq!(LaneOffer::decode(&bytes[1..]), None);
        assert_eq!(LaneOffer::decode(&LaneOffer { port: 0, ..offer }.encode()), None);
        assert_eq!(LaneOffer::decode(&LaneOffer { token: 0, ..offer }.encode()), None);
        let mut longer = bytes;
        longer[23] = 1;
        assert_eq!(LaneOffer::decode(&longer), None);
    }

    #[test]
    fn nothing_is_sent_before_the_other_end_has_told_where_to() {
        let mut lane = Lane::new(5);
        assert_eq!(lane.next(5, b"question"), None);
        lane.open(LaneOffer { port: 9, token: 7 });
        for sequence in 1..4 {
            let (port, bytes) = lane.next(5, b"question").unwrap();
            let expected = Datagram { kind: 5, sequence, token: 7, body: b"question" };
            assert_eq!((port, Datagram::decode(&bytes)), (9, Ok(expected)));
        }
    }

    #[test]
    fn a_lane_carries_from_an_answer_on_until_answers_fail_to_come() {
        let mut lane = Lane::new(5);
        assert!(!lane.ask() && !lane.is_working(), "nothing is known of it");
        lane.on_response();
        assert!(lane.is_working());
        for _ in 0..UNANSWERED_MAX {
            assert!(!lane.is_silent() && lane.ask());
        }
        assert!(lane.is_silent() && !lane.ask() && !lane.is_working());
        assert!(!lane.ask(), "it stays so until one is answered");
        lane.on_response();
        assert!(lane.ask() && !lane.is_silent());
    }

    proptest! {
        /// However datagrams are lost, duplicated and reordered: those let in are in the order of sending, each once,
        /// and the newest of all that arrived is among them.
        #[test]
        fn what_is_let_in_is_in_order(came in prop::collection::vec(1u64..50, 1..200)) {
            let mut lane = Lane::new(5);
            let taken: Vec<u64> = came.iter().copied().filter(|sequence| lane.take(*sequence)).collect();
            prop_assert!(taken.windows(2).all(|pair| pair[0] < pair[1]));
            prop_assert_eq!(taken.last(), came.iter().max());
        }

        #[test]
        fn random_bytes_never_panic(body in prop::collection::vec(any::<u8>(), 0..40)) {
            if let Some(offer) = LaneOffer::decode(&body) {
                prop_assert_eq!(&offer.encode()[..], &body[..]);
            }
        }
    }
}

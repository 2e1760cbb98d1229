//! Wire frames that nodes and tools of release 0.1.3 have sent each other, one of each sort, are still understood.

use synod_transport::frame::Decoder;
use synod_transport::hello::{Hello, HelloReply, Role, judge_release};
use synod_transport::{KIND_HELLO, KIND_HELLO_REPLY};
use synod_wal::record::{RECORD_HEADER_BYTES, Records};

use crate::codec::wire::forwarding::{FORWARDING, ForwardMessage};
use crate::codec::wire::placement::{PLACEMENT, PlacementMessage};
use crate::codec::wire::read_index::{self, APPLY_DELAYS, ROUND};
use crate::codec::wire::{self, ACKS, Ack, CLIENT_REPLY, CLIENT_REQUEST, HEARTBEAT, HEARTBEAT_ACK, Heartbeat, RECORDS};
use crate::protocol::log_requests::{LogReply, LogRequest};
use crate::protocol::submissions::{SubmitRequest, SubmitResponse};
use crate::protocol::v1::{ReplyV1, Request};

fn is_understood(kind: u8, body: &[u8]) -> bool {
    match kind {
        KIND_HELLO => {
            let hello = Hello::decode(body).unwrap();
            hello.role != Role::Peer || judge_release(&hello, &Hello::extension_in(body)).is_ok()
        }
        KIND_HELLO_REPLY => HelloReply::decode(body).unwrap().facts.is_some(),
        RECORDS => Records::new(body).map(Result::unwrap).all(|(header, record_body, range)| {
            let start = range.start + RECORD_HEADER_BYTES;
            wire::decode_record(&header, body, start..start + record_body.len()).is_ok()
        }),
        ACKS => Ack::decode_all(body).is_ok(),
        // Equal bytes show that our heartbeats have the capabilities that the release looks for.
        HEARTBEAT | HEARTBEAT_ACK => {
            let ours = Heartbeat::decode(body).unwrap().encode();
            let hearsay = 1 << 5;
            ours[..12] == body[..12] && ours[12] == body[12] | hearsay && ours[13..] == body[13..]
        }
        ROUND..=APPLY_DELAYS => read_index::decode(body).is_ok(),
        PLACEMENT => PlacementMessage::decode(body).is_ok(),
        FORWARDING => ForwardMessage::decode(body).is_ok(),
        CLIENT_REQUEST => {
            Request::decode(body).is_ok() || LogRequest::decode(body).is_some() || SubmitRequest::decode(body).is_some()
        }
        CLIENT_REPLY => {
            ReplyV1::decode(body).is_ok() || LogReply::decode(body).is_some() || SubmitResponse::decode(body).is_some()
        }
        _ => false,
    }
}

#[test]
fn the_messages_of_release_0_1_3_are_understood() {
    let mut rest = &include_bytes!("../../tests/golden/wire-0.1.3.bin")[..];
    let mut decoder = Decoder::new();
    let mut frames = 0;
    while !rest.is_empty() {
        rest = &rest[decoder.push(rest)..];
        while let Some(frame) = decoder.next().unwrap() {
            assert!(is_understood(frame.header.kind, frame.body), "{:?}: {:x?}", frame.header, frame.body);
            frames += 1;
        }
    }
    assert_eq!(frames, 78);
}

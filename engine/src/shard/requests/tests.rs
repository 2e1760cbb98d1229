//! Tests of how a single shard responds to clients.

use synod_transport::Decoder;
use synod_transport::frame::FRAME_BODY_BYTES_MAX;

use crate::api::binding::Binding;
use crate::api::groups::catalog_group;
use crate::api::limits::{GROUPS_TOLD_MAX, LOG_READS_MAX};
use crate::api::outcome::{Committed, ExecutedBatch, Rejection};
use crate::api::reads::{Consistency, ReadError};
use crate::codec::wire::CLIENT_REQUEST;
use crate::protocol::v1::{ReplyV1, Request, SHARDS};
use crate::shard::Shard;
use crate::shard::clients::replies::ReplyTo;
use crate::shard::context::Notice;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::reads::read_index::IndexReadReply;
use crate::shard::request::ShardRequest;
use crate::shard::tests::started_with;
use crate::state::group_idx::GroupIdx;

/// The client's connection id.
const CLIENT: u64 = 100;

/// A shard with this many groups, and a client.
fn with_client(groups: u64) -> Shard {
    let mut shard = started_with(groups);
    assert!(shard.clients.add(CLIENT, Some(synod_transport::tls::Access::Admin)));
    shard
}

/// Takes the replies queued for the client, with their request ids.
fn replies(shard: &mut Shard) -> Vec<(u64, ReplyV1)> {
    let mut bytes = Vec::new();
    let taken: Result<bool, ()> = shard.clients.outbox(CLIENT).unwrap().flush_with(|slices| {
        slices.iter().for_each(|slice| bytes.extend_from_slice(slice));
        Ok(slices.iter().map(|slice| slice.len()).sum())
    });
    assert_eq!(taken, Ok(true));
    let (mut decoder, mut replies, mut bytes) = (Decoder::new(), Vec::new(), &bytes[..]);
    while !bytes.is_empty() {
        bytes = &bytes[decoder.push(bytes)..];
        while let Some(frame) = decoder.next().unwrap() {
            replies.push((frame.header.tag, ReplyV1::decode(frame.body).unwrap()));
        }
    }
    replies
}

fn ask(shard: &mut Shard, id: u64, request: &Request) {
    shard.on_client_frame(CLIENT, CLIENT_REQUEST, id, &request.encode());
}

#[test]
fn a_reply_that_no_frame_holds_is_a_failure() {
    let mut shard = with_client(1);
    let bytes = vec![0; FRAME_BODY_BYTES_MAX as usize];
    shard.clients.reply(
        RequestAddress { connection: CLIENT, request: 7 },
        &ReplyV1::Part { index: 1, part: 0, parts: 2, next_index: 2, bytes },
        &mut shard.cx,
    );
    let [(7, ReplyV1::Failed { text })] = &replies(&mut shard)[..] else { panic!("another answer") };
    assert!(text.contains("longer than"), "{text}");
}

#[test]
fn a_client_that_takes_no_answers_holds_bounded_memory_and_keeps_its_connection() {
    let mut shard = with_client(1);
    let committed = Committed { slot: 1, first_index: 1, count: 1 };
    for request in 0..7 {
        let executed = ExecutedBatch { committed, answers: vec![Some(vec![0; 15 << 20])] };
        shard.clients.respond(
            RequestAddress { connection: CLIENT, request },
            crate::shard::clients::submissions::submit_response(Ok(executed)),
            &mut shard.cx,
        );
    }
    assert_eq!(shard.clients.outbox(CLIENT).unwrap().queued_bytes() >> 20, 4 * 15);
    assert!(!shard.cx.notices.iter().any(|notice| matches!(notice, Notice::Close(_))));
}

#[test]
fn rejected_uploads_retry_one_after_another() {
    let mut shard = with_client(1);
    let hint = |now_ms: u64| match shard.clients.reject_upload(now_ms * 1_000_000) {
        Rejection::Overloaded { retry_after_ms, .. } => retry_after_ms,
        other => panic!("{other}"),
    };
    assert_eq!([0, 0, 0, 100, 5000].map(hint), [100, 200, 300, 300, 100]);
}

#[test]
fn all_of_very_many_groups_are_told_of_page_by_page() {
    const GROUPS: u64 = 20_000;
    let mut shard = with_client(GROUPS);
    let (mut told, mut pages) = (Vec::new(), 0);
    loop {
        ask(&mut shard, 1, &Request::Info { group: SHARDS, behind: told.last().copied().unwrap_or(0) });
        let [(1, ReplyV1::Info { groups, .. })] = &replies(&mut shard)[..] else { panic!("another answer") };
        if groups.is_empty() {
            break;
        }
        told.extend(groups.iter().map(|info| info.group));
        pages += 1;
    }
    assert!(told.into_iter().eq(1..=GROUPS));
    assert_eq!(pages, GROUPS.div_ceil(GROUPS_TOLD_MAX as u64));
}

#[test]
fn one_group_is_told_of_alone() {
    let mut shard = with_client(3);
    for (group, expected) in [(2, vec![2]), (catalog_group(0), vec![catalog_group(0)]), (4, vec![])] {
        ask(&mut shard, 1, &Request::Info { group, behind: 0 });
        let [(1, ReplyV1::Info { groups, .. })] = &replies(&mut shard)[..] else { panic!("another answer") };
        assert_eq!(groups.iter().map(|info| info.group).collect::<Vec<_>>(), expected);
    }
}

/// Starts reads without a timeout, both directly from the client and as if forwarded by another shard.
fn wait_for_ever(shard: &mut Shard, id: u64) {
    ask(shard, id, &Request::Read { group: 1, from_index: 1, bytes_max: 1, wait_ms: u32::MAX });
    ask(shard, id, &Request::ReadPoint { group: 1, consistency: Consistency::AtLeast(1), wait_ms: u32::MAX });
    let client = shard.clients.liveness(CLIENT);
    let (bytes_max, wait_ns) = (1, u64::MAX);
    let reply = ReplyTo::Callback(Box::new(drop));
    shard.on_request(
        1,
        ShardRequest::Read {
            binding: Binding::default(),
            from_index: 1,
            bytes_max,
            wait_ns,
            waited_ns: 0,
            whole: false,
            client: client.clone(),
            reply,
        },
    );
    let (consistency, reply) = (Consistency::AtLeast(1), IndexReadReply::Callback(Box::new(|_| ())));
    shard.on_request(1, ShardRequest::ReadPoint { consistency, wait_ns, client, reply });
}

#[test]
fn reads_that_wait_end_with_their_connection() {
    let mut shard = with_client(1);
    shard.cx.started = true;
    wait_for_ever(&mut shard, 1);
    shard.tick();
    shard.serve_index_reads();
    assert_eq!(shard.reads.sizes(), [2, 2]);
    shard.disconnected(CLIENT);
    shard.tick();
    shard.serve_index_reads();
    assert_eq!(shard.reads.sizes(), [0, 0]);
}

#[test]
fn no_more_reads_wait_than_may() {
    let mut shard = with_client(1);
    let read = Request::Read { group: 1, from_index: 1, bytes_max: 1, wait_ms: u32::MAX };
    (0..LOG_READS_MAX as u64).for_each(|id| ask(&mut shard, id, &read));
    assert!(replies(&mut shard).is_empty());
    ask(&mut shard, 7, &read);
    let refused = ReplyV1::Failed { text: ReadError::Overloaded.to_string() };
    assert_eq!(replies(&mut shard), [(7, refused)]);
    // A read keeps waiting after a spurious wake-up.
    shard.wake_readers(GroupIdx::new(0));
    assert!(replies(&mut shard).is_empty());
    assert_eq!(shard.reads.sizes()[1], LOG_READS_MAX);
}

//! Entries that a client submits: they take the way of [`Handle::submit_batch_once`](crate::Handle::submit_batch_once).

use synod_transport::frame::encode_frame;
use synod_transport::outbox::Chunk;

use super::Clients;
use crate::api::limits::CLIENT_OUTBOX_BYTES_MAX;
use crate::api::outcome::ExecutedBatch;
use crate::api::submit::SubmitError;
use crate::client::message::Response;
use crate::client::protocol::{ReplyV1, rejected};
use crate::client::submissions::{ANSWERS_BYTES_MAX, Answer, RESPONSE_BYTES_MAX, SubmitResponse};
use crate::codec::wire::CLIENT_REPLY;

/// Answers may fill an outbox beyond its usual size while all outboxes of the shard together hold less than this.
const OUTBOXES_BYTES_MAX: usize = 64 << 20;
/// The outbox's lane for answers. It never refuses a response for whose answers there is room.
pub(super) const LANE_BYTES_MAX: usize = OUTBOXES_BYTES_MAX + RESPONSE_BYTES_MAX;

/// The response to a submission. Answers that cannot be sent are freed before it waits in a mailbox.
pub(super) fn response(outcome: Result<ExecutedBatch, SubmitError>) -> Response {
    Response::Submit(match outcome {
        Ok(ExecutedBatch { committed, answers }) => {
            let answers = answers.into_iter().map(|answer| answer.map_or(Answer::None, Answer::Bytes));
            let mut response = SubmitResponse::Executed(committed, answers.collect());
            response.limit_answers(ANSWERS_BYTES_MAX);
            response
        }
        Err(SubmitError::Rejected(rejection)) => return Response::V1(rejected(rejection)),
        Err(SubmitError::Unknown) => return Response::V1(ReplyV1::Unknown),
        Err(SubmitError::AnswerLost(committed)) => SubmitResponse::AnswersLost(committed),
        Err(SubmitError::NeedsUpgrade(node)) => SubmitResponse::NeedsUpgrade(node),
        Err(SubmitError::IdReused) => SubmitResponse::IdReused,
        Err(SubmitError::IdOutdated) => SubmitResponse::IdOutdated,
    })
}

impl Clients {
    /// Queues a response with the answers that there is room for. Returns it instead if it has none, and so is short: a client
    /// that has asked for too much still learns its outcomes.
    pub(super) fn queue_answers(
        &mut self,
        connection: u64,
        request: u64,
        mut response: SubmitResponse,
        now_us: u64,
    ) -> Option<SubmitResponse> {
        let own_room = CLIENT_OUTBOX_BYTES_MAX.saturating_sub(self.outbox(connection)?.queued_bytes());
        if response.answers_bytes() > own_room {
            let queued_bytes = self.connections.values().map(|(outbox, ..)| outbox.queued_bytes()).sum();
            response.limit_answers(OUTBOXES_BYTES_MAX.saturating_sub(queued_bytes).max(own_room));
        }
        if response.answers_bytes() == 0 {
            return Some(response);
        }
        let outbox = self.outbox(connection)?;
        for body in response.encode_in_parts() {
            let frame = Chunk::Owned(encode_frame(CLIENT_REPLY, request, &body));
            outbox.push_bulk([frame], now_us).expect("the lane has room for these answers and their frames");
        }
        self.ready.push(connection);
        None
    }
}

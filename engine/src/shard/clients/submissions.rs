//! Responses to client submissions, which follow the path of
//! [`Handle::submit_batch_once`](crate::Handle::submit_batch_once).

use synod_transport::frame::encode_frame;
use synod_transport::outbox::Chunk;

use super::Clients;
use crate::api::limits::CLIENT_OUTBOX_BYTES_MAX;
use crate::api::outcome::ExecutedBatch;
use crate::api::submit::SubmitError;
use crate::codec::wire::CLIENT_REPLY;
use crate::protocol::message::Response;
use crate::protocol::submissions::{
    ANSWERS_BYTES_MAX, Answer, FENCED, MERGED_ANSWERS_BYTES_MAX, RESPONSE_BYTES_MAX, SEALED, SubmitResponse,
};
use crate::protocol::v1::{ReplyV1, rejected};
use crate::shard::context::request_address::RequestAddress;

/// State machine responses may exceed one outbox's limit while the shard's outboxes total less than this.
const OUTBOXES_BYTES_MAX: usize = 64 << 20;
/// Capacity of a client outbox's queue for large responses. Large enough for any response that passed the check against
/// `OUTBOXES_BYTES_MAX`.
pub(super) const BULK_BYTES_MAX: usize = OUTBOXES_BYTES_MAX + RESPONSE_BYTES_MAX;

/// Builds the response to a submission. Drops oversized state machine responses now, before they occupy a mailbox.
pub(crate) fn submit_response(outcome: Result<ExecutedBatch, SubmitError>) -> Response {
    response_within(ANSWERS_BYTES_MAX, outcome)
}

/// Likewise, for calls that the client has merged.
pub(crate) fn merged_response(outcome: Result<ExecutedBatch, SubmitError>) -> Response {
    response_within(MERGED_ANSWERS_BYTES_MAX, outcome)
}

fn response_within(answers_bytes_max: usize, outcome: Result<ExecutedBatch, SubmitError>) -> Response {
    Response::Submit(match outcome {
        Ok(ExecutedBatch { committed, answers }) => {
            let answers = answers.into_iter().map(|answer| answer.map_or(Answer::None, Answer::Bytes));
            let mut response = SubmitResponse::Executed(committed, answers.collect());
            response.limit_answers(answers_bytes_max);
            response
        }
        Err(SubmitError::Rejected(rejection)) => return Response::V1(rejected(rejection)),
        Err(SubmitError::Unknown) => return Response::V1(ReplyV1::Unknown),
        Err(SubmitError::AnswerLost(committed)) => SubmitResponse::AnswersLost(committed),
        Err(SubmitError::NeedsUpgrade(node)) => SubmitResponse::NeedsUpgrade(node),
        Err(SubmitError::Fenced) => return Response::V1(FENCED),
        Err(SubmitError::Sealed) => return Response::V1(SEALED),
        Err(error @ (SubmitError::EmptyBatch | SubmitError::ZeroTimeout | SubmitError::IdLifetimeTooShort { .. })) => {
            return Response::V1(ReplyV1::Failed { text: error.to_string() });
        }
        Err(SubmitError::IdReused) => SubmitResponse::IdReused,
        Err(SubmitError::IdOutdated) => SubmitResponse::IdOutdated,
        Err(SubmitError::IdExpired) => SubmitResponse::IdExpired,
    })
}

impl Clients {
    /// Queues a response with as many state machine responses as fit. If none remain, returns the now short response
    /// for the caller to send, so that the client still learns the outcome.
    pub(super) fn queue_responses(
        &mut self,
        address: RequestAddress,
        mut response: SubmitResponse,
    ) -> Option<SubmitResponse> {
        let own_room = CLIENT_OUTBOX_BYTES_MAX.saturating_sub(self.outbox(address.connection)?.queued_bytes());
        if response.answers_bytes() > own_room {
            let queued_bytes = self.connections.values().map(|client| client.outbox.queued_bytes()).sum();
            response.limit_answers(OUTBOXES_BYTES_MAX.saturating_sub(queued_bytes).max(own_room));
        }
        if response.answers_bytes() == 0 {
            return Some(response);
        }
        let client = self.connections.get_mut(&address.connection)?;
        for body in response.encode_in_parts() {
            let frame = Chunk::Owned(encode_frame(CLIENT_REPLY, address.request, &body));
            client.backlog.on_queued(body.len(), &self.sending);
            client.outbox.push_bulk([frame]).expect("the bulk queue has room for this response");
        }
        self.ready.push(address.connection);
        None
    }
}

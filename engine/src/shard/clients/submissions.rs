//! Entries that a client submits: they take the way of [`Handle::submit_batch_once`](crate::Handle::submit_batch_once).

use crate::api::outcome::ExecutedBatch;
use crate::api::submit::SubmitError;
use crate::client::message::Response;
use crate::client::protocol::{ReplyV1, rejected};
use crate::client::submissions::{ANSWERS_BYTES_MAX, Answer, SubmitResponse};

/// The response to a submission. It holds no more than a frame does, while it waits in a mailbox.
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

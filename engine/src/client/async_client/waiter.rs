//! Requests that a [connection](super::connection) sends together, and the way back for their responses.
//!
//! Invariant: each request gets at most one outcome, whatever the node sends.

use std::time::{Duration, Instant};

use smallvec::{SmallVec, smallvec};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::CallError;
use super::window::InFlight;
use crate::clock::now_ns;
use crate::codec::wire::log_calls::LogOutcome;
use crate::protocol::message::Response;
use crate::protocol::submissions::SubmitResponse;

/// Why a request got no response.
#[derive(Clone)]
pub(super) enum Lost {
    Unsent(CallError),
    /// The node may have executed the request.
    InFlight(CallError),
}

impl From<Lost> for CallError {
    fn from((Lost::Unsent(error) | Lost::InFlight(error)): Lost) -> Self {
        error
    }
}

/// The bodies of requests that are sent together.
#[derive(Default)]
pub(super) struct Bodies {
    bytes: Vec<u8>,
    ends: SmallVec<[usize; 1]>,
}

impl Bodies {
    pub(super) fn one(body: Vec<u8>) -> Self {
        Self { ends: smallvec![body.len()], bytes: body }
    }

    pub(super) fn push(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        encode(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |end| &self.bytes[std::mem::replace(&mut start, *end)..*end])
    }
}

/// Where the responses to [`Bodies`] go.
pub(super) enum Respond {
    One(Option<oneshot::Sender<Result<Response, Lost>>>),
    /// The requests have consecutive numbers.
    Each {
        to: mpsc::UnboundedSender<Numbered>,
        first_number: u64,
    },
}

pub(super) struct Numbered {
    pub(super) number: u64,
    pub(super) response: Result<Response, Lost>,
}

/// Awaits the responses to requests that were sent together.
pub(super) struct Waiter {
    respond: Respond,
    is_answered: SmallVec<[bool; 8]>,
    unanswered: usize,
    /// The node's own timeout, which runs once a pong has shown that the requests have arrived.
    wait: Duration,
    arrived: Option<Instant>,
    request_bytes: usize,
    /// Held until the responses arrive, even if the caller was cancelled.
    reservation: Reservation,
}

impl Waiter {
    pub(super) fn new(bodies: &Bodies, mut reservation: Reservation, wait: Duration, respond: Respond) -> Self {
        let (unanswered, request_bytes) = (bodies.ends.len(), bodies.bytes.len());
        if let Some(request) = &mut reservation.request {
            request.shrink_to(request_bytes);
        }
        let is_answered = smallvec![false; unanswered];
        Self { respond, is_answered, unanswered, wait, arrived: None, request_bytes, reservation }
    }

    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes
    }

    pub(super) fn is_done(&self) -> bool {
        self.unanswered == 0
    }

    pub(super) fn on_arrived(&mut self, now: Instant) {
        self.arrived.get_or_insert(now);
    }

    pub(super) fn is_overdue(&self, grace: Duration, now: Instant) -> bool {
        self.arrived.is_some_and(|at| at + self.wait + grace < now)
    }

    pub(super) fn on_response(&mut self, position: u64, response: Response) {
        let is_committed = matches!(
            response,
            Response::Submit(SubmitResponse::Executed(..) | SubmitResponse::Log(LogOutcome::Done(_)))
        );
        // Before the caller learns of it, since the size of its next batch follows the window.
        if is_committed
            && self.unanswered == 1
            && let Some(request) = &self.reservation.request
        {
            request.on_committed(now_ns());
        }
        self.answer(usize::try_from(position).unwrap_or(usize::MAX), Ok(response));
    }

    /// Passes on the outcome of the request at this position, unless it has one.
    fn answer(&mut self, position: usize, response: Result<Response, Lost>) {
        match self.is_answered.get_mut(position) {
            Some(is_answered @ false) => *is_answered = true,
            _ => return,
        }
        self.unanswered -= 1;
        match &mut self.respond {
            Respond::One(to) => {
                if let Some(to) = to.take() {
                    let _ = to.send(response);
                }
            }
            Respond::Each { to, first_number } => {
                let _ = to.send(Numbered { number: *first_number + position as u64, response });
            }
        }
    }

    pub(super) fn fail(&mut self, lost: &Lost) {
        (0..self.is_answered.len()).for_each(|position| self.answer(position, Err(lost.clone())));
    }
}

/// Room for requests and their responses.
pub(super) struct Reservation {
    pub(super) _response: OwnedSemaphorePermit,
    pub(super) request: Option<InFlight>,
}

//! Requests that a [connection](super::connection) sends together, and the way back for their responses.
//!
//! Invariant: each request gets at most as many outcomes as it has submissions, whatever the node sends. Only a
//! [bundle](crate::protocol::bundles) has several.

use std::time::{Duration, Instant};

use smallvec::SmallVec;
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
    ends: SmallVec<usize, 1>,
    /// The number of outcomes that each request gets.
    outcomes: SmallVec<usize, 1>,
}

impl Bodies {
    pub(super) fn one(body: Vec<u8>) -> Self {
        Self { ends: [body.len()].into(), outcomes: [1].into(), bytes: body }
    }

    pub(super) fn push(&mut self, outcomes: usize, encode: impl FnOnce(&mut Vec<u8>)) {
        encode(&mut self.bytes);
        self.ends.push(self.bytes.len());
        self.outcomes.push(outcomes);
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
    /// The first submission of a bundle that the response is for. A loss is for all that are left.
    pub(super) position: usize,
    pub(super) response: Result<Response, Lost>,
}

/// Awaits the responses to requests that were sent together.
pub(super) struct Waiter {
    respond: Respond,
    /// The outcomes that each request still lacks.
    missing: SmallVec<usize, 1>,
    /// The requests that lack any.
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
        let unanswered = bodies.ends.len();
        let request_bytes = bodies.bytes.len();
        if let Some(request) = &mut reservation.request {
            request.shrink_to(request_bytes);
        }
        Self { respond, missing: bodies.outcomes.clone(), unanswered, wait, arrived: None, request_bytes, reservation }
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
        self.arrived.is_some_and(|arrived| arrived + self.wait + grace < now)
    }

    /// `request` counts from the first of these requests.
    pub(super) fn on_response(&mut self, request: usize, position: usize, response: Response) {
        let outcomes = match &response {
            Response::Submit(SubmitResponse::Executed(_, answers)) => answers.len(),
            _ => 1,
        };
        if !self.count(request, outcomes) {
            return;
        }
        let is_committed = matches!(
            response,
            Response::Submit(SubmitResponse::Executed(..) | SubmitResponse::Log(LogOutcome::Done(_)))
        );
        // Before the caller learns of it, since the size of its next batch follows the window.
        if is_committed
            && self.is_done()
            && let Some(request) = &self.reservation.request
        {
            request.on_committed(now_ns());
        }
        self.pass_on(request, position, Ok(response));
    }

    /// Counts outcomes of a request. Returns whether it has lacked any.
    fn count(&mut self, request: usize, outcomes: usize) -> bool {
        let Some(missing) = self.missing.get_mut(request).filter(|missing| **missing > 0) else { return false };
        *missing = missing.saturating_sub(outcomes);
        if *missing == 0 {
            self.unanswered -= 1;
        }
        true
    }

    fn pass_on(&mut self, request: usize, position: usize, response: Result<Response, Lost>) {
        match &mut self.respond {
            Respond::One(to) => {
                if let Some(to) = to.take() {
                    let _ = to.send(response);
                }
            }
            Respond::Each { to, first_number } => {
                let _ = to.send(Numbered { number: *first_number + request as u64, position, response });
            }
        }
    }

    pub(super) fn fail(&mut self, lost: &Lost) {
        for request in 0..self.missing.len() {
            if self.count(request, usize::MAX) {
                self.pass_on(request, 0, Err(lost.clone()));
            }
        }
    }
}

/// Room for requests and their responses.
pub(super) struct Reservation {
    pub(super) _response: OwnedSemaphorePermit,
    pub(super) request: Option<InFlight>,
}

//! Queries of state machines.
//!
//! Concurrent short queries of one group form a *batch*, which shares a task, its timers, a route and a write. On the
//! wire each is a call of its own.
//!
//! Invariants:
//! - A batch takes no query after its first attempt has begun, so each query is served after its call.
//! - A batch's queries have the same consistency and timeout, so none waits for a condition of another.

use std::future::poll_fn;
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustc_hash::FxHashMap;
use tokio::sync::mpsc;

use super::connection::{Connection, OVERHEAD_BYTES, SMALL_BYTES};
use super::log_link::{ClientLink, outcome_in};
use super::waiter::{Bodies, Numbered, Respond};
use super::{AsyncClient, CallError, lock};
use crate::api::batch::Entries;
use crate::api::error::Error;
use crate::api::log::LogError;
use crate::api::outcome::GroupId;
use crate::api::reads::Consistency;
use crate::api::responses::{Responder, Response, Responses};
use crate::api::yielding::yield_now;
use crate::client::background::Ended;
use crate::client::budget::Budget;
use crate::client::log::attempts::Attempts;
use crate::client::log::{Link, Log};
use crate::client::retry::Deadline;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::protocol::submissions::put_log_call;

/// A future that is kept holds the memory of its whole batch's responses.
const QUERIES_MAX: usize = 128;

type Outcome = Result<Vec<u8>, Error>;

impl AsyncClient {
    /// Passes a request to [`StateMachine::query_bytes`](crate::StateMachine::query_bytes) at a replica that satisfies
    /// `consistency`, and returns the response. That replica is the leader, or one [in the client's zone](Self::with_zone).
    ///
    /// # Errors
    /// As for [`Handle::query_bytes`](crate::Handle::query_bytes).
    pub async fn query_bytes(
        &self,
        group: GroupId,
        consistency: Consistency,
        request: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let link = || ClientLink::new(Arc::clone(&self.readers), self.budget.clone(), group);
        if request.len() > SMALL_BYTES {
            let log = Log::new(link(), Arc::clone(&self.background), self.timeout);
            // Boxed, so that it does not inflate the common path's future.
            return Box::pin(log.query(consistency, request)).await;
        }
        let terms = Terms { group, consistency, timeout: self.timeout };
        let mut response = self.queries.join(terms, request, |batch| {
            self.background.spawn(run(Arc::clone(&self.queries), BatchLink { link: link(), batch }));
        });
        poll_fn(|context| response.poll(context.waker())).await
    }
}

/// What the queries of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Terms {
    group: GroupId,
    consistency: Consistency,
    timeout: Duration,
}

type Key = (GroupId, Discriminant<Consistency>);

impl Terms {
    fn key(self) -> Key {
        (self.group, discriminant(&self.consistency))
    }
}

/// The batches that take queries. Only its task keeps a batch, so the callers get an outcome even if the runtime ends.
#[derive(Default)]
pub(super) struct OpenBatches(Mutex<FxHashMap<Key, Weak<Batch>>>);

impl OpenBatches {
    /// Adds a query to an open batch, or passes a new batch to `start`.
    fn join(&self, terms: Terms, request: &[u8], start: impl FnOnce(Arc<Batch>)) -> Response<Outcome> {
        let mut open = lock(&self.0);
        let newest = open.entry(terms.key()).or_default();
        if let Some(batch) = newest.upgrade()
            && let Some(response) = batch.add(terms, request)
        {
            drop(open);
            return response;
        }
        let batch = Arc::new(Batch::new(terms));
        let response = batch.add(terms, request).expect("an empty batch has room");
        *newest = Arc::downgrade(&batch);
        drop(open);
        start(batch);
        response
    }

    fn close(&self, batch: &Arc<Batch>) {
        let mut open = lock(&self.0);
        let key = batch.terms.key();
        if open.get(&key).is_some_and(|newest| newest.as_ptr() == Arc::as_ptr(batch)) {
            open.remove(&key);
        }
    }
}

struct Batch {
    terms: Terms,
    responses: Arc<Responses<Outcome>>,
    queries: Mutex<Queries>,
}

#[derive(Default)]
struct Queries {
    requests: Entries,
    /// For each request; `None` once its caller has an outcome, or has dropped its future.
    callers: Vec<Option<Responder<Outcome>>>,
}

impl Batch {
    fn new(terms: Terms) -> Self {
        let responses = Responses::new(|| Err(LogError::Unavailable(Ended.to_string()).into()), 1);
        Self { terms, responses, queries: Mutex::default() }
    }

    fn add(&self, terms: Terms, request: &[u8]) -> Option<Response<Outcome>> {
        let Queries { requests, callers } = &mut *lock(&self.queries);
        let number = callers.len();
        if terms != self.terms || number == QUERIES_MAX || requests.bytes.len() + request.len() > SMALL_BYTES {
            return None;
        }
        requests.append_one(request);
        callers.push(Some(self.responses.responder(number as u32..number as u32 + 1)));
        Some(self.responses.response(number))
    }

    /// Forgets the queries whose futures were dropped. Returns whether any is left.
    fn retain_awaited(&self) -> bool {
        let callers = &mut lock(&self.queries).callers;
        for caller in callers.iter_mut() {
            caller.take_if(|caller| !caller.is_awaited());
        }
        callers.iter().any(Option::is_some)
    }

    /// Sends the queries that have no outcome yet, and gives each caller its response. Returns what has kept a query
    /// from its response, if anything.
    async fn attempt(&self, to: &Connection, call: LogCall) -> Result<LogOutcome, CallError> {
        let (bodies, numbers) = self.encode(call);
        let reservation = to.reserve(0, SMALL_BYTES + numbers.len() * OVERHEAD_BYTES).await?;
        let (sender, mut responses) = mpsc::unbounded_channel();
        let respond = Respond::Each { to: sender, first_number: 0 };
        to.send_all(reservation, bodies, Duration::from_nanos(call.wait_ns()), respond);
        let mut obstacle = Ok(LogOutcome::Done(0));
        while let Some(Numbered { number, response, .. }) = responses.recv().await {
            match outcome_in(response, to) {
                Ok(LogOutcome::Queried(response)) => {
                    self.finish(numbers[number as usize], response.map_err(Error::from))
                }
                other => obstacle = other,
            }
        }
        obstacle
    }

    /// The calls of the queries that have no outcome, and their numbers in the batch.
    fn encode(&self, call: LogCall) -> (Bodies, Vec<usize>) {
        let Queries { requests, callers } = &*lock(&self.queries);
        let mut bodies = Bodies::default();
        let mut numbers = Vec::with_capacity(callers.len());
        let mut entry = Entries::new();
        for (number, request) in requests.iter().enumerate().filter(|(number, _)| callers[*number].is_some()) {
            entry.clear();
            entry.append_one(request);
            bodies.push(1, |out| put_log_call(out, self.terms.group, &call, &entry));
            numbers.push(number);
        }
        (bodies, numbers)
    }

    fn finish(&self, number: usize, outcome: Outcome) {
        let caller = lock(&self.queries).callers[number].take();
        if let Some(caller) = caller {
            caller.respond_once(outcome);
        }
    }

    fn fail(&self, error: &Error) {
        let callers = std::mem::take(&mut lock(&self.queries).callers);
        for caller in callers.into_iter().flatten() {
            caller.respond_once(Err(error.clone()));
        }
    }
}

/// Sends a batch's queries in place of a call's entries. The outcome is `Done` once no caller waits.
struct BatchLink {
    link: ClientLink,
    batch: Arc<Batch>,
}

impl Link for BatchLink {
    fn budget(&self) -> &Budget {
        self.link.budget()
    }

    fn call(&self, call: LogCall, _: Arc<Entries>) -> BoxFuture<'_, LogOutcome> {
        Box::pin(async move {
            if !self.batch.retain_awaited() {
                return LogOutcome::Done(0);
            }
            self.link.route(call, async |to, _| self.batch.attempt(&to, call).await).await
        })
    }
}

/// A batch's task.
async fn run(open: Arc<OpenBatches>, link: BatchLink) {
    let batch = Arc::clone(&link.batch);
    // tokio runs a new task next, so every query would be sent alone.
    yield_now().await;
    open.close(&batch);
    let Terms { consistency, timeout, .. } = batch.terms;
    let is_done = |outcome: &LogOutcome| matches!(outcome, LogOutcome::Done(_)).then_some(());
    let attempts = Attempts::new(Arc::new(link), Operation::Query(consistency), Arc::default());
    if let Err(error) = attempts.run(Deadline::after(timeout), is_done).await {
        batch.fail(&error.into());
    }
}

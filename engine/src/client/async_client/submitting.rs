//! The task that owns a group's submissions: it sends their [requests](Request), retries them across nodes, and times
//! them out.
//!
//! A request is *ready*, then *boarding* with others while they wait for one [`Clearance`], then *in flight*. After a
//! transient failure it is *paused*, and then ready again. So requests share the cost of an attempt, but each ends or
//! is retried alone.
//!
//! Invariant: the task never waits for a caller.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rustc_hash::FxHashMap;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep};

use super::CallError;
use super::batching::{Batcher, Load};
use super::call::Call;
use super::clearance::Clearance;
use super::connection::Connection;
use super::inbox::Receiver;
use super::request::{Attempt, Request};
use super::routing::{Attempted, Router};
use super::waiter::{Bodies, Lost, Numbered, Respond};
use crate::api::outcome::GroupId;
use crate::client::flow::RETRY_NS;
use crate::client::retry::{Failure, GRACE};
use crate::clock::now_ns;
use crate::protocol::message::Response;
use crate::protocol::submissions::SubmitResponse;
use crate::protocol::v1::{RejectionV1, ReplyV1};

/// A *sweep* visits all calls, to end those that have timed out or were abandoned. These limit the time between sweeps.
const SWEEP_NS_MIN: u64 = 10_000_000;
const SWEEP_NS_MAX: u64 = 1_000_000_000;
/// A task ends, and forgets its estimates, when its group has had no call for this long.
const IDLE_NS: u64 = 60_000_000_000;
const GRACE_NS: u64 = GRACE.as_nanos() as u64;

pub(super) async fn run(router: Arc<Router>, group: GroupId, inbox: Receiver) {
    let mut task = Task::new(router, group, inbox);
    let mut timer = pin!(sleep(Duration::ZERO));
    poll_fn(|context| task.poll(context, timer.as_mut())).await;
}

struct Task {
    router: Arc<Router>,
    group: GroupId,
    /// The uid of a dynamic group, as last reported.
    uid: Option<u128>,
    inbox: Receiver,
    batcher: Batcher,
    ready: VecDeque<Request>,
    boarding: Option<Boarding>,
    flights: Vec<Flight>,
    /// By the end of their pause.
    paused: BTreeMap<u64, Vec<Request>>,
    respond: mpsc::UnboundedSender<Numbered>,
    responses: mpsc::UnboundedReceiver<Numbered>,
    /// The number of attempts so far.
    attempts: u64,
    /// The calls that were committed since the last call arrived. Their callers will probably return.
    committed_calls: usize,
    last_call_ns: u64,
    sweep_ns: u64,
    /// The time that the timer is set to.
    timer_ns: u64,
}

struct Boarding {
    requests: Vec<Request>,
    clearance: BoxFuture<'static, Attempted<Clearance>>,
}

/// The requests in flight on one connection.
struct Flight {
    connection: Connection,
    /// By the numbers of their attempts.
    requests: FxHashMap<u64, Sent>,
    /// Ready once the node is silent and has a successor.
    successor: BoxFuture<'static, ()>,
}

struct Sent {
    request: Request,
    attempt: Attempt,
}

impl Task {
    fn new(router: Arc<Router>, group: GroupId, inbox: Receiver) -> Self {
        let (respond, responses) = mpsc::unbounded_channel();
        Self {
            router,
            group,
            uid: None,
            inbox,
            batcher: Batcher::new(),
            ready: VecDeque::new(),
            boarding: None,
            flights: Vec::new(),
            paused: BTreeMap::new(),
            respond,
            responses,
            attempts: 0,
            committed_calls: 0,
            last_call_ns: now_ns(),
            sweep_ns: now_ns() + IDLE_NS,
            timer_ns: u64::MAX,
        }
    }

    fn poll(&mut self, context: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<()> {
        self.receive(context);
        // A lone caller's latency matters more than a batch that will not form.
        let expects_more = self.committed_calls > 1 || !self.flights.is_empty();
        let Some(calls) = self.inbox.take(context, expects_more) else { return Poll::Ready(()) };
        let now_ns = now_ns();
        self.admit(calls, now_ns);
        self.resume(now_ns);
        if self.sweep_ns <= now_ns {
            let is_idle = !self.sweep(now_ns) && self.last_call_ns + IDLE_NS <= now_ns;
            if is_idle && self.inbox.try_close() {
                return Poll::Ready(());
            }
        }
        self.send(context, now_ns);
        self.leave_silent_nodes(context, now_ns);

        // A timer that fires early costs less than moving it each time.
        let wake_ns = self.paused.keys().next().map_or(self.sweep_ns, |due_ns| self.sweep_ns.min(*due_ns));
        if wake_ns < self.timer_ns {
            self.timer_ns = wake_ns;
            timer.as_mut().reset(Instant::now() + Duration::from_nanos(wake_ns.saturating_sub(now_ns)));
        }
        if timer.poll(context).is_ready() {
            self.timer_ns = u64::MAX;
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn admit(&mut self, calls: Vec<Call>, now_ns: u64) {
        let Some(deadline_ns) = calls.iter().map(Call::deadline_ns).min() else { return };
        self.sweep_ns = self.sweep_ns.min(deadline_ns.clamp(now_ns + SWEEP_NS_MIN, now_ns + SWEEP_NS_MAX));
        self.last_call_ns = now_ns;
        self.committed_calls = 0;
        for call in calls {
            self.batcher.push(call);
        }
    }

    fn resume(&mut self, now_ns: u64) {
        while let Some(paused) = self.paused.first_entry()
            && *paused.key() <= now_ns
        {
            self.ready.extend(paused.remove());
        }
    }

    /// Sends requests until none is ready, or they must wait.
    fn send(&mut self, context: &mut Context<'_>, now_ns: u64) {
        while let Some(mut boarding) = self.boarding.take().or_else(|| self.board(now_ns)) {
            match boarding.clearance.poll_unpin(context) {
                Poll::Pending => {
                    self.boarding = Some(boarding);
                    return;
                }
                Poll::Ready(Ok(clearance)) => self.send_cleared(boarding.requests, clearance),
                Poll::Ready(Err(Failure::Transient(error, pause))) => {
                    // The other ready requests would meet the same obstacle.
                    for request in boarding.requests.into_iter().chain(std::mem::take(&mut self.ready)) {
                        self.pause(request, error.clone(), pause, now_ns);
                    }
                }
                // The other ready requests may be newer than this error: their group may exist by now.
                Poll::Ready(Err(Failure::Final(error))) => {
                    for request in boarding.requests {
                        self.fail(request, &error);
                    }
                }
            }
        }
    }

    fn board(&mut self, now_ns: u64) -> Option<Boarding> {
        while let Some(batch) = self.batcher.next_batch(now_ns) {
            self.ready.push_back(batch);
        }
        self.ready.extend(self.batcher.next_keyed());
        let mut load: Load = self.batcher.load_of(self.ready.front()?);
        let mut count = 1;
        for request in self.ready.iter().skip(1) {
            let more = load + self.batcher.load_of(request);
            if !self.batcher.fits(more) {
                break;
            }
            load = more;
            count += 1;
        }
        let requests = Vec::from_iter(self.ready.drain(..count));
        let clearance = Clearance::obtain(Arc::clone(&self.router), self.group, load, self.uid).boxed();
        Some(Boarding { requests, clearance })
    }

    fn send_cleared(&mut self, requests: Vec<Request>, clearance: Clearance) {
        if let Some(uid) = clearance.uid
            && !uid.is_cached
        {
            self.uid = Some(uid.value);
        }
        let position = self.flight_on(&clearance.connection);
        let in_flight = &mut self.flights[position].requests;
        in_flight.reserve(requests.len());
        let respond = Respond::Each { to: self.respond.clone(), first_number: self.attempts };
        let mut bodies = Bodies::default();
        let mut wait = Duration::ZERO;
        for mut request in requests {
            let Some(attempt) = request.begin_attempt(self.group, &clearance, &mut bodies) else {
                self.batcher.release(&request);
                continue;
            };
            wait = wait.max(attempt.wait);
            in_flight.insert(self.attempts, Sent { request, attempt });
            self.attempts += 1;
        }
        if !bodies.is_empty() {
            clearance.connection.send_all(clearance.reservation, bodies, wait, respond);
        }
    }

    /// The position of a connection's flight.
    fn flight_on(&mut self, connection: &Connection) -> usize {
        if let Some(position) = self.flights.iter().position(|flight| flight.connection.is_same(connection)) {
            return position;
        }
        let router = Arc::clone(&self.router);
        let group = self.group;
        let watched = connection.clone();
        let successor = async move { router.successor(group, &watched).await }.boxed();
        self.flights.push(Flight { connection: connection.clone(), requests: FxHashMap::default(), successor });
        self.flights.len() - 1
    }

    fn receive(&mut self, context: &mut Context<'_>) {
        let mut responses = Vec::new();
        while self.responses.poll_recv_many(context, &mut responses, usize::MAX).is_ready() {}
        if responses.is_empty() {
            return;
        }
        let now_ns = now_ns();
        for response in responses {
            self.on_response(response, now_ns);
        }
        // The newest flight is on the connection that later requests will take.
        if let Some(flight) = self.flights.last() {
            self.batcher.adapt(flight.connection.window.batch_bytes());
        }
        self.flights.retain(|flight| !flight.requests.is_empty());
    }

    fn on_response(&mut self, Numbered { number, position, response }: Numbered, now_ns: u64) {
        let found = self
            .flights
            .iter_mut()
            .enumerate()
            .find_map(|(index, flight)| Some((index, flight.requests.remove(&number)?)));
        // The request may have timed out, or left for another node.
        let Some((flight, Sent { mut request, attempt })) = found else { return };
        if !request.is_bundle() {
            return self.end_attempt(flight, Sent { request, attempt }, response, now_ns);
        }
        match response {
            Ok(Response::Submit(SubmitResponse::Executed(committed, answers))) => {
                self.batcher.on_committed(&request, &answers, now_ns);
                self.committed_calls += answers.len();
                request.succeed_from(position, committed, answers);
            }
            Ok(response) => {
                if let Some(request) = request.take_call(position) {
                    self.end_attempt(flight, Sent { request, attempt }, Ok(response), now_ns);
                }
            }
            Err(lost) => {
                for request in request.unbundle() {
                    self.end_attempt(flight, Sent { request, attempt }, Err(lost.clone()), now_ns);
                }
                return;
            }
        }
        if request.has_open_calls() {
            self.flights[flight].requests.insert(number, Sent { request, attempt });
        }
    }

    fn end_attempt(&mut self, flight: usize, sent: Sent, response: Result<Response, Lost>, now_ns: u64) {
        let Sent { mut request, attempt } = sent;
        let connection = &self.flights[flight].connection;
        if let Ok(Response::V1(ReplyV1::Rejected { rejection: RejectionV1::GroupDropped, .. })) = response {
            self.uid = None;
        }
        if request.drop_refused_date(attempt, &response) {
            self.router.set_log_end(self.group, None);
            return self.pause(request, CallError::timed_out(self.group), Duration::from_nanos(RETRY_NS), now_ns);
        }
        match request.on_response(self.group, attempt, response, connection, now_ns) {
            Ok(executed) => {
                if request.sender().is_some() {
                    self.router.set_log_end(self.group, Some(executed.next_index()));
                }
                self.batcher.on_committed(&request, &executed.answers, now_ns);
                self.batcher.release(&request);
                self.committed_calls += request.calls().len();
                request.succeed(executed);
            }
            Err(Failure::Final(error)) => self.fail(request, &error),
            Err(Failure::Transient(error, pause)) => {
                self.router.avoid(self.group, connection.member.node, &error);
                self.pause(request, error, pause, now_ns);
            }
        }
    }

    fn leave_silent_nodes(&mut self, context: &mut Context<'_>, now_ns: u64) {
        self.flights.retain(|flight| !flight.requests.is_empty());
        while let Some(position) =
            self.flights.iter_mut().position(|flight| flight.successor.poll_unpin(context).is_ready())
        {
            let Flight { connection, requests, .. } = self.flights.remove(position);
            let error = connection.no_answer();
            self.router.avoid(self.group, connection.member.node, &error);
            for request in requests.into_values().flat_map(|sent| sent.request.unbundle()) {
                self.pause(request, error.clone(), Duration::ZERO, now_ns);
            }
        }
    }

    fn pause(&mut self, mut request: Request, error: CallError, pause: Duration, now_ns: u64) {
        request.on_obstacle(error);
        self.paused.entry(now_ns + pause.as_nanos() as u64).or_default().push(request);
    }

    fn fail(&mut self, mut request: Request, error: &CallError) {
        self.batcher.release(&request);
        match request.take_suspects(error) {
            Some(calls) => self.batcher.bisect(calls),
            None => request.fail(error),
        }
    }

    /// Returns whether any call is left.
    fn sweep(&mut self, now_ns: u64) -> bool {
        let Self { group, batcher, .. } = self;
        let mut earliest_ns = batcher.expire(*group, now_ns);
        let mut keeps = |request: &mut Request, grace_ns: u64| {
            let Some(deadline_ns) = request.expire(*group, now_ns.saturating_sub(grace_ns)) else {
                batcher.release(request);
                return false;
            };
            earliest_ns = Some(deadline_ns.min(earliest_ns.unwrap_or(u64::MAX)));
            true
        };
        self.ready.retain_mut(|request| keeps(request, 0));
        self.ready.shrink_to(2 * self.ready.len());
        for requests in self.paused.values_mut().chain(self.boarding.as_mut().map(|boarding| &mut boarding.requests)) {
            requests.retain_mut(|request| keeps(request, 0));
        }
        for flight in &mut self.flights {
            flight.requests.retain(|_, sent| {
                // A node that is about to time out too knows whether the request may have taken effect.
                let grace_ns = if sent.attempt.end_ns() <= now_ns + GRACE_NS { GRACE_NS } else { 0 };
                keeps(&mut sent.request, grace_ns)
            });
        }
        self.sweep_ns = match earliest_ns {
            Some(earliest_ns) => earliest_ns.clamp(now_ns + SWEEP_NS_MIN, now_ns + SWEEP_NS_MAX),
            None => now_ns + IDLE_NS,
        };
        earliest_ns.is_some()
    }
}

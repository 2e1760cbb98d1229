//! A multiplexed connection to one node. A task owns the socket, matches responses to requests, and pings the node to
//! detect a hang or a partition.
//!
//! Invariants: a request fails as [`Lost::Unsent`] only if none of its bytes was sent. The outstanding responses are
//! expected to fit into the node's send queue; otherwise the node would close the connection or omit answers.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use synod_transport::frame::{Decoder, append_frame};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Interval, MissedTickBehavior};

use super::CallError;
use super::socket::AsyncSocket;
use super::waiter::{Bodies, Lost, Reservation, Respond, Waiter};
use super::window::{self, Window};
use crate::api::limits::{APPEND_PART_BYTES_MAX, CLIENT_BODY_BYTES_MAX, CLIENT_OUTBOX_BYTES_MAX};
use crate::api::outcome::GroupId;
use crate::client::connector::refusal_in;
use crate::client::contacts::is_forming;
use crate::client::error::lost;
use crate::client::flow::SILENCE;
use crate::client::retry::GRACE;
use crate::client::{CONNECT_TIMEOUT, Connector, ErrorKind, RESPONSE_TIMEOUT};
use crate::clock::now_ns;
use crate::codec::wire::{CLIENT_REPLY, CLIENT_REQUEST};
use crate::config::Member;
use crate::protocol::bundles::split_tag;
use crate::protocol::message::Response;
use crate::protocol::submissions::{RESPONSE_BYTES_MAX, SubmitRequest, SubmitResponse, TERMS_GROUP, Terms, fragments};
use crate::protocol::v1::{ReplyV1, Request};

/// The limit on the expected bytes of outstanding responses.
const RESPONSES_BYTES_MAX: usize = CLIENT_OUTBOX_BYTES_MAX / 4 * 3;
/// Covers a wire frame's header and a short response.
pub(super) const OVERHEAD_BYTES: usize = 256;
/// A request of up to this size does not queue for the [`Window`].
pub(super) const SMALL_BYTES: usize = 4 << 10;
/// The time between pings.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// A node that is silent for this many ping intervals is considered failed. None pass while this process is paused.
const SILENT_INTERVALS_MAX: usize = 8;
/// That limit while a ping may queue behind long requests, on a slow link or under the node's backpressure. The link's
/// latency adds to it, or until that is measured, an interval for each `SMALL_BYTES` of up to a fragment.
const LOADED_INTERVALS_MAX: usize = 24;
/// An idle connection is closed after this many ping intervals.
const IDLE_INTERVALS_MAX: usize = 240;

/// Submissions use separate connections, so that they do not queue behind long reads.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    Reads,
    Submissions,
}

#[derive(Clone)]
enum State {
    Connecting,
    /// For submissions, holds the node's last reported clock and retry window, and the local time of the report.
    Open(Option<(Terms, u64)>),
    Closed(CallError, Instant),
}

pub(super) type PendingResponse = oneshot::Receiver<Result<Response, Lost>>;

type Outgoing = (Bodies, Waiter);

/// The room that the response to a request takes.
fn room_for(request_bytes: usize, response_bytes: usize) -> usize {
    (request_bytes.min(SMALL_BYTES) + response_bytes + OVERHEAD_BYTES).min(RESPONSES_BYTES_MAX)
}

#[derive(Clone)]
pub(super) struct Connection {
    pub(super) member: Member,
    requests: mpsc::UnboundedSender<Outgoing>,
    responses: Arc<Semaphore>,
    pub(super) window: Arc<Window>,
    is_silent: watch::Receiver<bool>,
    state: watch::Receiver<State>,
    version: Arc<OnceLock<u16>>,
}

impl Connection {
    /// Starts connecting to the shard of `group`. `report` is called with each observation of the node's reachability.
    pub(super) fn open(
        connector: Arc<Connector>,
        member: Member,
        group: GroupId,
        purpose: Purpose,
        report: impl Fn(bool) + Send + 'static,
    ) -> Self {
        let (requests, queue) = mpsc::unbounded_channel();
        let (publish, state) = watch::channel(State::Connecting);
        let (silence, is_silent) = watch::channel(false);
        let window = Arc::<Window>::default();
        let mut callers = Callers {
            queue,
            silence,
            window: Arc::clone(&window),
            in_flight: BTreeMap::new(),
            state: publish,
            report: Box::new(report),
        };
        let version = Arc::<OnceLock<u16>>::default();
        let said_version = Arc::clone(&version);
        tokio::spawn(async move {
            let mut dialing = pin!(dial(connector, member, group, purpose));
            let early = tokio::time::timeout(SILENCE, &mut dialing).await;
            callers.silence.send_replace(early.is_err());
            let dialled = match early {
                Ok(dialled) => dialled,
                Err(_) => dialing.await,
            };
            let end = match dialled {
                Ok((version, socket)) => {
                    said_version.get_or_init(|| version);
                    let mut task = Task::new(member, socket, group, purpose, &mut callers);
                    poll_fn(|context| task.poll(context)).await
                }
                Err(error) => Err(error),
            };
            let error = match end {
                Ok(()) => lost(member, "the idle connection is closed").into(),
                Err(error) => {
                    (callers.report)(false);
                    error
                }
            };
            callers.fail(error).await;
        });
        let responses = Arc::new(Semaphore::new(RESPONSES_BYTES_MAX));
        Self { member, requests, window, is_silent, responses, state, version }
    }

    /// The node's highest protocol version; 0 before the connection is open.
    pub(super) fn version(&self) -> u16 {
        self.version.get().copied().unwrap_or(0)
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.requests.same_channel(&other.requests)
    }

    /// Whether the connection has been closed for at least this long.
    pub(super) fn is_closed_for(&self, time: Duration) -> bool {
        matches!(&*self.state.borrow(), State::Closed(_, since) if since.elapsed() >= time)
    }

    /// Waits until the node has sent nothing for [`SILENCE`].
    pub(super) async fn silence(&self) {
        if self.is_silent.clone().wait_for(|is_silent| *is_silent).await.is_err() {
            std::future::pending().await
        }
    }

    /// Cancels a call on this connection once `end` is ready.
    pub(super) async fn until<T>(&self, end: impl Future, call: impl Future<Output = T>) -> Result<T, CallError> {
        match select(pin!(call), pin!(end)).await {
            Either::Left((outcome, _)) => Ok(outcome),
            Either::Right(_) => Err(self.no_answer()),
        }
    }

    /// Waits until the connection is open or has failed.
    pub(super) async fn opened(&self) {
        if matches!(*self.state.borrow(), State::Connecting) {
            let _ = self.state.clone().wait_for(|state| !matches!(state, State::Connecting)).await;
        }
    }

    /// Whether [`Connection::reserve`] would not wait for other requests.
    pub(super) fn has_room(&self, bytes: usize, response_bytes: usize) -> bool {
        let fits_window = bytes <= SMALL_BYTES || !self.window.state().is_full();
        fits_window && room_for(bytes, response_bytes) <= self.responses.available_permits()
    }

    /// Waits until the connection is open, and has room for a request and its response.
    pub(super) async fn reserve(&self, bytes: usize, response_bytes: usize) -> Result<Reservation, CallError> {
        self.opened().await;
        let request = if bytes > SMALL_BYTES { Some(self.window.enter(bytes).await) } else { None };
        let bytes = room_for(bytes, response_bytes) as u32;
        let permit = Arc::clone(&self.responses).acquire_many_owned(bytes).await.expect("it is never closed");
        let is_open = matches!(*self.state.borrow(), State::Open(_));
        if is_open { Ok(Reservation { _response: permit, request }) } else { Err(self.failure()) }
    }

    /// The node's retry window, and in `clock_ns` a lower bound on its current clock.
    pub(super) fn terms(&self) -> Result<Terms, CallError> {
        let State::Open(Some((terms, received_ns))) = *self.state.borrow() else { return Err(self.failure()) };
        Ok(Terms { clock_ns: terms.clock_ns.saturating_add(now_ns() - received_ns), ..terms })
    }

    /// Sends a request at once; `wait` is its node-side timeout.
    pub(super) fn send(
        &self,
        reservation: Reservation,
        body: Vec<u8>,
        wait: Duration,
    ) -> impl Future<Output = Result<Response, Lost>> {
        let pending = self.start(reservation, body, wait);
        async { pending.await.unwrap_or_else(|_| Err(Lost::InFlight(self.failure()))) }
    }

    /// Sends a stream's read, if there is room. The node queues only one such response at a time, which fits into
    /// the rest of its outbox.
    pub(super) fn start_stream_read(&self, request: &Request) -> Option<PendingResponse> {
        if self.requests.is_closed() {
            return None;
        }
        let permit = Arc::clone(&self.responses).try_acquire_many_owned(OVERHEAD_BYTES as u32).ok()?;
        Some(self.start(Reservation { _response: permit, request: None }, request.encode(), Duration::ZERO))
    }

    fn start(&self, reservation: Reservation, body: Vec<u8>, wait: Duration) -> PendingResponse {
        let (respond, response) = oneshot::channel();
        self.send_all(reservation, Bodies::one(body), wait, Respond::One(Some(respond)));
        response
    }

    /// Sends at least one request; `wait` is their longest node-side timeout. Each gets exactly one outcome.
    pub(super) fn send_all(&self, reservation: Reservation, bodies: Bodies, wait: Duration, respond: Respond) {
        let waiter = Waiter::new(&bodies, reservation, wait, respond);
        if let Err(mpsc::error::SendError((_, mut waiter))) = self.requests.send((bodies, waiter)) {
            waiter.fail(&Lost::Unsent(self.failure()));
        }
    }

    /// Sends a read-only request whose response has up to `response_bytes`. A `Failed` response becomes an error.
    pub(super) async fn query(
        &self,
        body: Vec<u8>,
        response_bytes: usize,
        wait: Duration,
    ) -> Result<Response, CallError> {
        match self.send(self.reserve(0, response_bytes).await?, body, wait).await? {
            Response::V1(ReplyV1::Failed { text }) => Err(CallError::reported(self.member.node, &text)),
            response => Ok(response),
        }
    }

    pub(super) fn unexpected(&self, response: &Response) -> CallError {
        CallError::unexpected(self.member.node, response)
    }

    pub(super) fn no_answer(&self) -> CallError {
        lost(self.member, "does not answer").into()
    }

    fn failure(&self) -> CallError {
        match &*self.state.borrow() {
            State::Closed(error, _) => error.clone(),
            State::Connecting | State::Open(_) => lost(self.member, "the connection has ended").into(),
        }
    }
}

/// Returns the node's protocol version too. DNS lookups and handshakes block, so they run on a blocking thread.
async fn dial(
    connector: Arc<Connector>,
    member: Member,
    group: GroupId,
    purpose: Purpose,
) -> Result<(u16, AsyncSocket), CallError> {
    let dialled = tokio::task::spawn_blocking(move || connector.shake_hands(member, group, CONNECT_TIMEOUT)).await;
    match dialled.map_err(|error| lost(member, error))?? {
        Ok((reply, _)) if is_forming(&reply) => {
            Err(lost(member, "it waits for the cluster's other initial members: start all of them").into())
        }
        Ok((reply, socket)) => Ok((reply.version_max, AsyncSocket::new(socket).map_err(|error| lost(member, error))?)),
        // `Denied` is final for a submission, so report it only for lookups, which go on to try the other nodes.
        Err(error) if purpose == Purpose::Reads && refusal_in(&error).is_some() => {
            Err(CallError::new(ErrorKind::Denied, lost(member, error)))
        }
        Err(error) => Err(lost(member, error).into()),
    }
}

/// The request id of all pings.
const PING: u64 = 0;
/// The request id of all fragments but a request's last. Their responses only show that the node is alive.
const FRAGMENT: u64 = u64::MAX;

/// The socket task's end of a [`Connection`].
struct Callers {
    queue: mpsc::UnboundedReceiver<Outgoing>,
    /// By the tag of their first request.
    in_flight: BTreeMap<u64, Waiter>,
    state: watch::Sender<State>,
    silence: watch::Sender<bool>,
    window: Arc<Window>,
    report: Box<dyn Fn(bool) + Send>,
}

impl Callers {
    async fn fail(mut self, error: CallError) {
        self.state.send_replace(State::Closed(error.clone(), Instant::now()));
        for mut waiter in self.in_flight.into_values() {
            waiter.fail(&Lost::InFlight(error.clone()));
        }
        self.queue.close();
        while let Some((_, mut waiter)) = self.queue.recv().await {
            waiter.fail(&Lost::Unsent(error.clone()));
        }
    }
}

/// A ping that awaits its pong.
struct SentPing {
    sent_at: Instant,
    /// The last request before the ping.
    last_tag: u64,
    /// The window when the ping was sent.
    window: window::State,
}

/// The owner of an open socket.
struct Task<'a> {
    member: Member,
    socket: AsyncSocket,
    callers: &'a mut Callers,
    decoder: Decoder,
    /// The parts of a long response received so far.
    parts: Vec<u8>,
    /// Encoded wire frames; the first `sent` bytes have been written.
    output: Vec<u8>,
    sent: usize,
    has_yielded: bool,
    last_tag: u64,
    purpose: Purpose,
    ping: Vec<u8>,
    outstanding_ping: Option<SentPing>,
    ticks: Interval,
    silent_ticks: usize,
    idle_ticks: usize,
}

impl<'a> Task<'a> {
    fn new(member: Member, socket: AsyncSocket, group: GroupId, purpose: Purpose, callers: &'a mut Callers) -> Self {
        let ping = match purpose {
            Purpose::Reads => {
                callers.state.send_replace(State::Open(None));
                Request::Info { group, behind: 0 }.encode()
            }
            // Open only after the first pong, which has the terms.
            Purpose::Submissions => SubmitRequest::Terms { group: TERMS_GROUP }.encode(),
        };
        let mut ticks = tokio::time::interval(PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            member,
            socket,
            callers,
            decoder: Decoder::new(),
            parts: Vec::new(),
            output: Vec::new(),
            sent: 0,
            has_yielded: false,
            last_tag: PING,
            purpose,
            ping,
            outstanding_ping: None,
            ticks,
            silent_ticks: 0,
            idle_ticks: 0,
        }
    }

    /// Ready with `Ok` when the connection is no longer needed.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        self.receive(context)?;
        while self.ticks.poll_tick(context).is_ready() {
            self.tick()?;
        }
        let expects_more = !self.callers.in_flight.is_empty();
        let last_tag = self.last_tag;
        while let Poll::Ready(outgoing) = self.callers.queue.poll_recv(context) {
            let Some((bodies, waiter)) = outgoing else { return Poll::Ready(Ok(())) };
            self.idle_ticks = 0;
            self.callers.in_flight.insert(self.last_tag + 1, waiter);
            for body in bodies.iter() {
                self.queue_request(body);
            }
        }
        // tokio runs a woken task next. On a busy connection, the other runnable tasks first get to join this write.
        self.has_yielded = expects_more && last_tag < self.last_tag && !self.has_yielded;
        if self.has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.transmit(context)?;
        if self.idle_ticks > IDLE_INTERVALS_MAX { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn queue_request(&mut self, body: &[u8]) {
        self.last_tag += 1;
        if body.len() <= CLIENT_BODY_BYTES_MAX as usize {
            return append_frame(&mut self.output, CLIENT_REQUEST, self.last_tag, body);
        }
        let mut fragments = fragments(body);
        while let Some(fragment) = fragments.next() {
            let tag = if fragments.len() == 0 { self.last_tag } else { FRAGMENT };
            append_frame(&mut self.output, CLIENT_REQUEST, tag, &fragment);
        }
    }

    fn failed(&self, reason: impl ToString) -> CallError {
        lost(self.member, reason).into()
    }

    fn transmit(&mut self, context: &mut Context<'_>) -> Result<(), CallError> {
        let mut unsent = &self.output[self.sent..];
        if let Poll::Ready(Err(error)) = self.socket.poll_send(context, &mut unsent) {
            return Err(self.failed(error));
        }
        self.sent = self.output.len() - unsent.len();
        if self.sent >= unsent.len() {
            self.output.drain(..std::mem::take(&mut self.sent));
        }
        Ok(())
    }

    fn receive(&mut self, context: &mut Context<'_>) -> Result<(), CallError> {
        while let Poll::Ready(read) = self.socket.poll_read(context, self.decoder.space()) {
            match read.map_err(|error| self.failed(error))? {
                0 => return Err(self.failed("closed the connection")),
                bytes => self.decoder.filled(bytes),
            }
            self.silent_ticks = 0;
            while let Some(frame) = self.decoder.next().map_err(|error| lost(self.member, error))? {
                let tag = frame.header.tag;
                let response = if frame.header.kind == CLIENT_REPLY { Response::decode(frame.body) } else { None };
                self.on_response(tag, response)?;
            }
        }
        Ok(())
    }

    fn on_response(&mut self, tag: u64, response: Option<Response>) -> Result<(), CallError> {
        let response = match response {
            Some(Response::Submit(SubmitResponse::Part { bytes, .. }))
                if self.parts.len() + bytes.len() > RESPONSE_BYTES_MAX =>
            {
                None
            }
            Some(Response::Submit(SubmitResponse::Part { is_last, bytes })) => {
                self.parts.extend_from_slice(&bytes);
                if !is_last {
                    return Ok(());
                }
                Response::decode(&std::mem::take(&mut self.parts))
            }
            response => response,
        };
        let response = response.ok_or_else(|| self.failed("sent an invalid response"))?;
        if tag == PING {
            return self.on_pong(&response);
        } else if tag == FRAGMENT {
            self.callers.window.on_progress(now_ns());
            return Ok(());
        }
        let (tag, position) = split_tag(tag);
        let Some((&first_tag, waiter)) = self.callers.in_flight.range_mut(..=tag).next_back() else { return Ok(()) };
        waiter.on_response((tag - first_tag) as usize, position, response);
        if waiter.is_done() {
            self.callers.in_flight.remove(&first_tag);
        }
        Ok(())
    }

    fn on_pong(&mut self, response: &Response) -> Result<(), CallError> {
        if let Some(SentPing { sent_at, last_tag, window }) = self.outstanding_ping.take() {
            let now = Instant::now();
            self.callers.window.on_pong(window, now - sent_at);
            for (_, waiter) in self.callers.in_flight.range_mut(..=last_tag) {
                waiter.on_arrived(now);
            }
        }
        match response {
            _ if self.purpose == Purpose::Reads => {}
            Response::Submit(SubmitResponse::Terms(terms)) => {
                self.callers.state.send_replace(State::Open(Some((*terms, now_ns()))));
            }
            Response::V1(ReplyV1::Failed { text }) => return Err(CallError::reported(self.member.node, text)),
            _ => return Err(CallError::unexpected(self.member.node, response)),
        }
        (self.callers.report)(true);
        Ok(())
    }

    fn tick(&mut self) -> Result<(), CallError> {
        let bytes: usize = self.callers.in_flight.values().map(Waiter::request_bytes).sum();
        let now = Instant::now();
        let window = self.callers.window.state();
        let intervals_max = match window.progress_ns {
            _ if bytes <= SMALL_BYTES => SILENT_INTERVALS_MAX,
            0 => LOADED_INTERVALS_MAX + bytes.min(APPEND_PART_BYTES_MAX) / SMALL_BYTES,
            _ => LOADED_INTERVALS_MAX + 4 * window.latency.div_duration_f64(PING_INTERVAL) as usize,
        };
        if self.silent_ticks >= intervals_max {
            return Err(self.failed("does not answer"));
        }
        let grace = if self.purpose == Purpose::Reads { RESPONSE_TIMEOUT } else { GRACE };
        self.callers.in_flight.retain(|_, waiter| {
            let is_lost = waiter.is_overdue(grace, now);
            if is_lost {
                waiter.fail(&Lost::InFlight(lost(self.member, "does not answer").into()));
            }
            !is_lost
        });
        self.silent_ticks += 1;
        if self.callers.in_flight.is_empty() {
            self.idle_ticks += 1;
        }
        let is_silent = PING_INTERVAL * self.silent_ticks as u32 > SILENCE;
        self.callers.silence.send_if_modified(|was_silent| std::mem::replace(was_silent, is_silent) != is_silent);
        self.output.shrink_to(2 * bytes);
        if self.outstanding_ping.is_none() {
            self.outstanding_ping = Some(SentPing { sent_at: now, last_tag: self.last_tag, window });
            append_frame(&mut self.output, CLIENT_REQUEST, PING, &self.ping);
        }
        Ok(())
    }
}

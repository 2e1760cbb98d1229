//! RPC between the programs that embed a cluster's nodes: see [`Handle::call`](crate::Handle::call).
//!
//! A caller dials the callee's port, and the connection carries only that caller's requests and their responses. Each
//! end has a sender thread and a receiver thread, so no shard is involved. The threads start with the first call.
//!
//! Invariants: requests are sent at most once, and arrive in call order. A connection closes after [`SILENCE_MAX`]
//! without traffic, and within a second once the other node is no longer [admitted](Network::admits).

mod in_flight;
mod outbox;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, Weak};
use std::thread;
use std::time::Duration;

use synod_transport::net::messages::{KIND_PART, Message, MessageReader, MessageStream};
use synod_transport::net::socket::Socket;
use synod_transport::tls::Proof;

use crate::api::calls::{Call, RpcError};
use crate::api::oneshot::Completer;
use crate::api::outcome::NodeId;
use crate::client::Connector;
use crate::platform::threads;
pub(crate) use in_flight::CallOutcome;
use in_flight::InFlight;
use outbox::Outbox;

const KIND_PING: u8 = KIND_PART + 1;
const KIND_REQUEST: u8 = KIND_PART + 2;
const KIND_RESPONSE: u8 = KIND_PART + 3;
const KIND_NO_RESPONSE: u8 = KIND_PART + 4;
const KIND_NO_HANDLER: u8 = KIND_PART + 5;

/// Either end of a connection sends a ping after being idle this long.
const PING_PERIOD: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// After a failed dial, calls fail with the same error for this long.
const REDIAL_PAUSE: Duration = Duration::from_millis(100);

pub(crate) type Handler = Arc<dyn Fn(Call) + Send + Sync>;

/// The node's services that calls depend on.
pub(crate) trait Network: Send + Sync {
    /// Connects and performs the handshake. Blocks.
    fn dial_for_calls(&self, node: NodeId) -> Result<Socket, RpcError>;
    /// Connects to the nodes as a client, in this node's name.
    fn connector(&self) -> Connector;
    /// Whether a node is a member, and its certificate is not revoked.
    fn admits(&self, node: NodeId, proof: Option<&Proof>) -> bool;
}

/// A node's RPC calls, incoming and outgoing.
#[derive(Default)]
pub(crate) struct Calls {
    network: OnceLock<Weak<dyn Network>>,
    handler: RwLock<Option<Handler>>,
    in_flight: InFlight,
    links: Mutex<Links>,
}

// Keeps `Handle` unwind safe. The network is set once, and all other state is behind locks or atomic.
impl std::panic::RefUnwindSafe for Calls {}

#[derive(Default)]
struct Links {
    is_stopped: bool,
    has_timer: bool,
    outgoing: HashMap<NodeId, Outgoing>,
    incoming: HashMap<NodeId, Arc<Outbox>>,
}

enum Outgoing {
    /// Connected or connecting.
    Open(Arc<Outbox>),
    Failed(RpcError),
}

fn spawn(run: impl FnOnce() + Send + 'static) -> Result<(), RpcError> {
    super::cpus::as_helper(|| threads::spawn("synod-calls", run))
        .map(drop)
        .map_err(|error| RpcError::Unreachable(format!("cannot start a thread for the connection: {error}")))
}

fn stopping() -> RpcError {
    RpcError::Unreachable("this node is stopping".into())
}

impl Calls {
    fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock().expect("no holder panics")
    }

    pub(super) fn network(&self) -> Option<Arc<dyn Network>> {
        self.network.get()?.upgrade()
    }

    pub(crate) fn start(&self, network: Weak<dyn Network>) {
        self.network.get_or_init(|| network);
    }

    /// Fails all calls and closes all connections. Their threads exit soon after.
    pub(crate) fn stop(&self) {
        let links = std::mem::replace(&mut *self.links(), Links { is_stopped: true, ..Links::default() });
        for outbox in links.incoming.values() {
            outbox.close();
        }
        for link in links.outgoing.values() {
            if let Outgoing::Open(outbox) = link {
                outbox.close();
            }
        }
        self.in_flight.stop();
        self.set_handler(None);
    }

    pub(crate) fn set_handler(&self, handler: Option<Handler>) {
        let _previous = std::mem::replace(&mut *self.handler.write().expect("no holder panics"), handler);
    }

    pub(crate) fn call(
        self: &Arc<Self>,
        node: NodeId,
        body: Vec<u8>,
        deadline_ns: u64,
        caller: Completer<CallOutcome>,
    ) {
        // Register the call under the lock, so that a closing connection sees all of its calls.
        let mut links = self.links();
        let outbox = match self.link_to(node, &mut links) {
            Ok(outbox) => outbox,
            Err(error) => {
                drop(links);
                return caller.complete(Err(error));
            }
        };
        let tag = self.in_flight.add(node, deadline_ns, caller);
        let is_taken = outbox.push(Message { kind: KIND_REQUEST, tag, body });
        drop(links);
        if !is_taken {
            self.in_flight.end(tag, Err(RpcError::Overloaded));
        }
    }

    fn link_to(self: &Arc<Self>, node: NodeId, links: &mut Links) -> Result<Arc<Outbox>, RpcError> {
        match links.outgoing.get(&node) {
            Some(Outgoing::Open(outbox)) => return Ok(Arc::clone(outbox)),
            Some(Outgoing::Failed(error)) => return Err(error.clone()),
            None if links.is_stopped => return Err(stopping()),
            None => {}
        }
        if !links.has_timer {
            let calls = Arc::clone(self);
            spawn(move || calls.in_flight.run_timer())?;
            links.has_timer = true;
        }
        let outbox = Arc::new(Outbox::default());
        let calls = Arc::clone(self);
        let of_thread = Arc::clone(&outbox);
        spawn(move || calls.run_outgoing(node, &of_thread))?;
        links.outgoing.insert(node, Outgoing::Open(Arc::clone(&outbox)));
        Ok(outbox)
    }

    fn run_outgoing(self: Arc<Self>, node: NodeId, outbox: &Arc<Outbox>) {
        let dialled = self.network().ok_or_else(stopping).and_then(|network| network.dial_for_calls(node));
        let (of_calls, of_link) = match dialled {
            Ok(socket) => {
                self.run_connection(node, socket, outbox, |Message { kind, tag, body }| match kind {
                    KIND_RESPONSE => self.in_flight.end(tag, Ok(body)),
                    KIND_NO_RESPONSE => self.in_flight.end(tag, Err(RpcError::NoResponse)),
                    KIND_NO_HANDLER => self.in_flight.end(tag, Err(RpcError::NoHandler)),
                    _ => {}
                });
                (RpcError::NoResponse, RpcError::Unreachable("the connection broke".into()))
            }
            Err(error) => (error.clone(), error),
        };
        let mut links = self.links();
        if let Some(link) = links.outgoing.get_mut(&node) {
            *link = Outgoing::Failed(of_link);
        }
        let tags = self.in_flight.tags_for(node);
        drop(links);
        for tag in tags {
            self.in_flight.end(tag, Err(of_calls.clone()));
        }
        thread::sleep(REDIAL_PAUSE);
        self.links().outgoing.remove(&node);
    }

    /// Serves a caller's connection, replacing that node's previous one.
    pub(crate) fn accept(self: &Arc<Self>, node: NodeId, socket: Socket) {
        let outbox = Arc::new(Outbox::default());
        let mut links = self.links();
        if links.is_stopped {
            return;
        }
        if let Some(previous) = links.incoming.insert(node, Arc::clone(&outbox)) {
            previous.close();
        }
        let calls = Arc::clone(self);
        let serve = move || calls.run_connection(node, socket, &outbox, |message| calls.handle(node, message, &outbox));
        // If the thread cannot start, the caller sees the connection close and redials.
        let _ = spawn(serve);
    }

    fn handle(&self, from: NodeId, Message { kind, tag, body }: Message, outbox: &Arc<Outbox>) {
        if kind != KIND_REQUEST {
            return;
        }
        let empty = move |kind| Message { kind, tag, body: Vec::new() };
        let Some(handler) = self.handler.read().expect("no holder panics").clone() else {
            outbox.push(empty(KIND_NO_HANDLER));
            return;
        };
        let outbox = Arc::clone(outbox);
        let respond = move |response: Option<Vec<u8>>| {
            let is_queued = match response {
                Some(body) => outbox.push(Message { kind: KIND_RESPONSE, tag, body }),
                None => false,
            };
            if !is_queued {
                outbox.push(empty(KIND_NO_RESPONSE));
            }
        };
        handler(Call::new(from, body, Box::new(respond)));
    }

    /// Sends and receives messages until the connection closes.
    fn run_connection(&self, node: NodeId, socket: Socket, outbox: &Outbox, on_message: impl Fn(Message) + Send) {
        let (stream, reader) = MessageStream::new(socket, SILENCE_MAX);
        let is_admitted = || self.network().is_some_and(|network| network.admits(node, stream.proof()));
        let receive = move |mut reader: MessageReader| {
            // A panic in the handler also closes the connection.
            let _closes = Closes(outbox);
            // The handler is dropped before the connection closes.
            let on_message = on_message;
            while let Ok(message) = reader.receive() {
                on_message(message);
            }
        };
        thread::scope(|scope| {
            let spawned =
                threads::spawn_with("synod-calls", |builder| builder.spawn_scoped(scope, move || receive(reader)));
            let Ok(receiver) = spawned else { return };
            while let Some(mut messages) = outbox.take(PING_PERIOD) {
                if messages.is_empty() {
                    messages.push(Message { kind: KIND_PING, tag: 0, body: Vec::new() });
                }
                if !is_admitted() || stream.send(messages).is_err() {
                    break;
                }
            }
            stream.shutdown();
            let _ = receiver.join();
        });
    }
}

struct Closes<'a>(&'a Outbox);

impl Drop for Closes<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

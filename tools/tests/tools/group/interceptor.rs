//! Runs a command through proxies that hold back one of its requests, so that a test can act in between two of its steps.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};

use synod::client::log_requests::LogRequest;
use synod::client::protocol::ReplyV1;
use synod_sim::free_addresses;
use synod_transport::{Decoder, encode_frame};

use crate::cluster::TestCluster;
use crate::process::{Finished, PATIENCE, Running, arg};

/// Wire frame kinds.
const CLIENT_REQUEST: u8 = 7;
const CLIENT_REPLY: u8 = 8;

struct Frame {
    kind: u8,
    tag: u64,
    body: Vec<u8>,
}

struct End {
    stream: TcpStream,
    decoder: Decoder,
}

impl End {
    fn new(stream: TcpStream) -> Self {
        Self { stream, decoder: Decoder::new() }
    }

    fn receive(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.decoder.next().ok()? {
                return Some(Frame { kind: frame.header.kind, tag: frame.header.tag, body: frame.body.to_vec() });
            }
            let read = self.stream.read(self.decoder.space()).ok().filter(|read| *read > 0)?;
            self.decoder.filled(read);
        }
    }

    fn send(&mut self, frame: &Frame) -> Option<()> {
        self.stream.write_all(&encode_frame(frame.kind, frame.tag, &frame.body)).ok()
    }
}

/// One connection. The tools have one request in flight at a time.
struct Proxy {
    client: End,
    node: End,
}

/// Which request to hold back, and who gets it; `None` once that has happened.
type Trap = Arc<Mutex<Option<(fn(LogRequest) -> bool, Sender<(Proxy, Frame)>)>>>;

impl Proxy {
    fn exchange(&mut self, request: &Frame) -> Option<Frame> {
        self.node.send(request)?;
        self.node.receive()
    }

    fn run(mut self, trap: &Trap) -> Option<()> {
        loop {
            let request = self.client.receive()?;
            let body = if request.kind == CLIENT_REQUEST { &request.body[..] } else { &[] };
            let step = LogRequest::decode(body);
            let sprung = trap.lock().unwrap().take_if(|(is_it, _)| step.is_some_and(*is_it));
            if let Some((_, held)) = sprung {
                return held.send((self, request)).ok();
            }
            let response = self.exchange(&request)?;
            self.client.send(&response)?;
        }
    }
}

/// A command that waits for the response to a request which no node has seen yet.
pub(crate) struct Held {
    command: Running,
    proxy: Proxy,
    request: Frame,
    trap: Trap,
}

impl Held {
    /// Runs a command up to the first request of a kind.
    pub(crate) fn at(cluster: &TestCluster, command: &str, is_it: fn(LogRequest) -> bool) -> Self {
        let (held, holding) = mpsc::channel();
        let trap: Trap = Arc::new(Mutex::new(Some((is_it, held))));
        let file = cluster.write_false_file(|file| {
            for member in &mut file.members {
                let node = std::mem::replace(&mut member.address, free_addresses(1)[0]);
                let (listener, trap) = (TcpListener::bind(member.address).unwrap(), Arc::clone(&trap));
                std::thread::spawn(move || {
                    for client in listener.incoming().flatten() {
                        let (Ok(node), trap) = (TcpStream::connect(node), Arc::clone(&trap)) else { continue };
                        std::thread::spawn(move || Proxy { client: End::new(client), node: End::new(node) }.run(&trap));
                    }
                });
            }
        });
        let command = Running::start(&command.split(' ').chain(["--cluster", arg(&file)]).collect::<Vec<_>>());
        let (proxy, request) = holding.recv_timeout(PATIENCE).expect("the command sends such a request");
        Self { command, proxy, request, trap }
    }

    /// Resumes the command until its next matching request.
    pub(crate) fn next(self, is_it: fn(LogRequest) -> bool) -> Self {
        let Self { command, mut proxy, request, trap } = self;
        let (held, holding) = mpsc::channel();
        *trap.lock().unwrap() = Some((is_it, held));
        let response = proxy.exchange(&request).expect("the node answers");
        proxy.client.send(&response);
        let shared = Arc::clone(&trap);
        std::thread::spawn(move || proxy.run(&shared));
        let (proxy, request) = holding.recv_timeout(PATIENCE).expect("the command sends such a request");
        Self { command, proxy, request, trap }
    }

    /// Lets the node act on the request, and loses the response.
    pub(crate) fn deliver(&mut self) {
        self.proxy.exchange(&self.request).expect("the node answers");
    }

    /// Resumes the command normally.
    pub(crate) fn release(mut self) -> Finished {
        let response = self.proxy.exchange(&self.request).expect("the node answers");
        self.respond(&response)
    }

    /// Responds with an error instead of the node.
    pub(crate) fn fail(self, error: impl ToString) -> Finished {
        let body = ReplyV1::Failed { text: error.to_string() }.encode().to_vec();
        let tag = self.request.tag;
        self.respond(&Frame { kind: CLIENT_REPLY, tag, body })
    }

    /// Breaks the connection.
    pub(crate) fn cut(self) -> Finished {
        drop(self.proxy);
        self.command.finish()
    }

    fn respond(mut self, response: &Frame) -> Finished {
        // The command may have given up on this connection.
        let _ = self.proxy.client.send(response);
        std::thread::spawn(move || self.proxy.run(&Trap::default()));
        self.command.finish()
    }
}

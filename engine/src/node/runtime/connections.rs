//! A shard's peer and client connections: registering, reading, writing and closing them.

use std::cell::Cell;
use std::rc::Rc;

use synod_transport::Socket;
use synod_transport::frame::Decoder;
use synod_transport::net::connection::Connection;
use synod_transport::tls::{Access, Proof};

use super::Driver;
use super::tasks::Signal;
use crate::api::limits::CLIENT_BODY_BYTES_MAX;
use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;
use crate::api::yielding::yield_now;
use crate::node::dialers::DialerEvent;
use crate::node::shard_pairs::Pair;
use crate::shard::Shard;
use crate::shard::peers::peer::PeerHello;

/// The other end of a connection to a peer.
#[derive(Clone, Copy)]
pub(super) struct RemoteShard {
    pub(super) node: NodeId,
    shard: ShardOf,
}

/// A connection to a peer or a client.
pub(super) struct Link {
    connection: Rc<Connection>,
    /// `None` for a client.
    pub(super) peer: Option<RemoteShard>,
    /// The remote end's certificate, with TLS.
    proof: Option<Proof>,
    /// The socket's send buffer filled up, so the writer task takes over.
    blocked: Cell<bool>,
    write: Signal,
    /// Ends the wait for a receive buffer.
    read: Signal,
    closed: Cell<bool>,
}

impl Driver {
    /// Flushes the outboxes as far as the sockets allow without blocking.
    pub(super) fn send_all(&self, shard: &mut Shard) {
        let links = self.links.borrow();
        shard.flush_outboxes(|id, outbox| {
            if let Some(link) = links.get(&id).filter(|link| !link.blocked.get()) {
                self.send(id, link, outbox);
            }
        });
    }

    fn send(&self, id: u64, link: &Rc<Link>, outbox: &mut crate::shard::peers::peer::PeerOutbox) {
        match outbox.flush_with(|slices| link.connection.try_send(slices)) {
            Ok(true) if !link.connection.has_unsent() => {}
            Ok(_) => {
                link.blocked.set(true);
                link.write.set();
            }
            Err(error) => {
                tracing::debug!(connection = id, %error, "a connection broke while sending");
                link.connection.shutdown();
            }
        }
    }

    /// `access` is a client's role.
    pub(super) fn add_link(self: &Rc<Self>, stream: Socket, peer: Option<(u64, PeerHello)>, access: Option<Access>) {
        let proof = stream.proof().cloned();
        let connection = match Connection::from_socket(stream) {
            Ok(connection) => connection,
            Err(error) => {
                tracing::warn!(%error, "cannot set up a new connection");
                if let Some((node, hello)) = peer {
                    self.notify_dialer(RemoteShard { node, shard: hello.shard }, |pair| {
                        DialerEvent::Broken(pair, error.to_string())
                    });
                }
                return;
            }
        };
        let id = self.next_link.get();
        self.next_link.set(id + 1);
        let link = Rc::new(Link {
            connection,
            peer: peer.as_ref().map(|(node, hello)| RemoteShard { node: *node, shard: hello.shard }),
            proof,
            blocked: Cell::new(false),
            write: Signal::default(),
            read: Signal::default(),
            closed: Cell::new(false),
        });
        let mut old = None;
        let mut refused = false;
        self.event(|shard| match peer {
            Some((node, hello)) => {
                old = shard.connection_to(node, hello.shard);
                shard.peer_connected(node, id, hello);
            }
            None => refused = !shard.on_client_connected(id, access),
        });
        if refused {
            tracing::warn!("too many client connections: rejecting a new one");
            return link.connection.shutdown();
        }
        if let Some(old) = old.and_then(|old| self.links.borrow_mut().remove(&old)) {
            // The new connection replaces the peer's old one, so there is no need to redial.
            old.closed.set(true);
            old.connection.shutdown();
            old.write.set();
        }
        self.links.borrow_mut().insert(id, Rc::clone(&link));
        if let Some(peer) = link.peer {
            self.notify_dialer(peer, DialerEvent::Connected);
        }
        self.spawner.spawn(Rc::clone(self).read(id, Rc::clone(&link)));
        self.spawner.spawn(Rc::clone(self).write(id, link));
        // The certificate may have been revoked since the handshake.
        self.close_if_revoked(id);
    }

    pub(super) fn close_if_revoked(&self, id: u64) {
        let proof = self.links.borrow().get(&id).and_then(|link| link.proof.clone());
        if let Some(tls) = &self.tls
            && let Some(proof) = proof
            && tls.is_revoked(&proof)
        {
            self.close_link(id, "its certificate is revoked");
        }
    }

    async fn read(self: Rc<Self>, id: u64, link: Rc<Link>) {
        let mut decoder = match link.peer {
            Some(_) => Decoder::new(),
            None => Decoder::with_body_bytes_max(CLIENT_BODY_BYTES_MAX),
        };
        // The size of the buffer that the shard has granted to a client.
        let mut reserved = None;
        let why = loop {
            let space = decoder.space();
            let room = space.len();
            let has_more = match link.connection.read(space).await {
                Ok(0) => break "the peer closed the connection".to_owned(),
                Ok(bytes) => {
                    decoder.filled(bytes);
                    bytes == room
                }
                Err(error) => {
                    tracing::debug!(connection = id, %error, "a connection broke");
                    break format!("the connection broke: {error}");
                }
            };
            let mut has_frame = false;
            let invalid = self.event(|shard| {
                loop {
                    match decoder.next() {
                        Ok(Some(frame)) if link.peer.is_some() => {
                            shard.on_peer_frame(id, frame.header.kind, frame.body);
                        }
                        Ok(Some(frame)) => shard.on_client_frame(id, frame.header.kind, frame.header.tag, frame.body),
                        Ok(None) => return None,
                        Err(error) => return Some(error),
                    }
                    has_frame = true;
                }
            });
            if let Some(error) = invalid {
                if link.peer.is_none() {
                    tracing::warn!(connection = id, %error, "a client sent an invalid wire frame: closing its connection");
                }
                break format!("the peer sent an invalid wire frame: {error}");
            }
            if reserved.is_some() && !has_frame {
                self.shard.borrow_mut().on_receive_progress(id);
            } else if link.peer.is_none() && (reserved.is_some() || decoder.long_buffer_bytes().is_some()) {
                reserved = decoder.long_buffer_bytes();
                self.reserve_buffer(id, &link, &mut decoder).await;
                if link.closed.get() {
                    return;
                }
            }
            if has_more {
                // A peer that sends continuously must not starve the other tasks.
                yield_now().await;
            }
        };
        self.close_link(id, &why);
    }

    /// Returns a client's enlarged receive buffer, and waits for the one that its next wire frame needs, if any.
    /// Meanwhile, TCP's flow control holds the client back.
    async fn reserve_buffer(&self, id: u64, link: &Link, decoder: &mut Decoder) {
        let wanted = decoder.long_buffer_bytes();
        let may_read = link.closed.get() || self.event(|shard| shard.reserve_receive_buffer(id, wanted));
        if !may_read || wanted != Some(decoder.buffer_bytes()) {
            decoder.shrink();
        }
        if !may_read || wanted.is_none() {
            link.connection.shrink();
        }
        if !may_read {
            link.read.wait().await;
        }
    }

    pub(super) fn resume_reading(&self, id: u64) {
        if let Some(link) = self.links.borrow().get(&id) {
            link.read.set();
        }
    }

    /// The writer task: resumes sending after the socket's send buffer filled up.
    async fn write(self: Rc<Self>, id: u64, link: Rc<Link>) {
        loop {
            link.write.wait().await;
            if link.closed.get() {
                return;
            }
            // Await sending one chunk; then the event loop resumes vectored sends.
            let piece = self.shard.borrow_mut().outbox(id).map(|outbox| outbox.copy_pinned(64 << 10));
            if let Some(piece) = piece.filter(|piece| !piece.is_empty()) {
                match link.connection.write_some(&piece).await {
                    Ok(sent) => {
                        if let Some(outbox) = self.shard.borrow_mut().outbox(id)
                            && !link.closed.get()
                        {
                            outbox.advance(sent);
                        }
                    }
                    Err(_) => {
                        link.connection.shutdown();
                        return;
                    }
                }
            }
            if link.connection.flush().await.is_err() {
                return link.connection.shutdown();
            }
            link.blocked.set(false);
            self.event(|shard| shard.on_writable(id));
        }
    }

    /// `why` is the reason to log, unless the shard has recorded a more specific one.
    pub(super) fn close_link(&self, id: u64, why: &str) {
        let Some(link) = self.links.borrow_mut().remove(&id) else { return };
        link.closed.set(true);
        link.connection.shutdown();
        link.write.set();
        link.read.set();
        let fault = self.event(|shard| shard.on_closed(id));
        if let Some(peer) = link.peer {
            self.notify_dialer(peer, |pair| DialerEvent::Broken(pair, fault.unwrap_or(why).to_owned()));
        }
    }

    fn notify_dialer(&self, remote: RemoteShard, event: impl FnOnce(Pair) -> DialerEvent) {
        let own = self.shard.borrow().number();
        (self.peers)(remote.node, event(Pair { own, peer: remote.shard }));
    }

    pub(super) fn close_links(&self) {
        for (_, link) in self.links.borrow_mut().drain() {
            link.closed.set(true);
            link.connection.shutdown();
        }
    }
}

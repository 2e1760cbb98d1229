//! Binds a node's listen address, and accepts connections there.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use synod_transport::hello::{Extension, Hello, HelloReply, HelloStatus, Role};
use synod_transport::net::listen::{Listener, reply};
use synod_transport::net::socket::Socket;
use synod_transport::net::transport::Transport;

use super::registration::RegistrarMessage;
use super::{Node, Shared, descriptors};
use crate::config::{Config, hosts};
use crate::platform::threads;

impl Node {
    /// Starts the RPC service, and then serves the handshakes of peers and clients.
    pub(super) fn accept_connections(&mut self, shared: Arc<Shared>, mut listener: Listener) -> io::Result<()> {
        if !shared.config.allow_plaintext
            && shared.config.takes_plaintext()
            && let Err(error) = listener.keep_out_other_users()
        {
            tracing::warn!(%error, "this system does not tell who connects, so all its users can use the node: set up TLS");
        }
        let senders = self.senders.clone();
        let dialers = Arc::clone(&self.dialers);
        let guard = Arc::clone(&shared);
        let calls = Arc::clone(&self.handle.calls);
        calls.start(Arc::<Shared>::downgrade(&shared));
        let listener = listener.guarded(shared.tls.clone(), move |from, reason| {
            if guard.count_rejection(reason) {
                tracing::warn!(from, reason, "a connection is refused");
            }
        });
        let reserve = Arc::clone(&self.handle.descriptors);
        reserve.set_aside(shared.config.shards, shared.members().len() - 1);
        let registrar = self.registrar.clone();
        let welcome = move |hello: Hello, extension: Extension<'_>, stream: Socket| {
            if hello.role == Role::Client
                && let Some(Err(error)) = stream.tcp().map(|socket| reserve.check(socket))
            {
                shared.refused.fetch_add(1, Ordering::Relaxed);
                let busy = HelloReply::bare(HelloStatus::Busy, shared.config.node, &error.to_string());
                let _ = reply(&stream, &busy);
                return;
            }
            // This attempt is still refused. The next one finds the node known.
            if let Some(newcomer) = shared.newcomer(&hello, &extension) {
                registrar.send(RegistrarMessage::Gossip(newcomer));
            }
            if let Some(event) = shared.welcome(&hello, extension, stream, &senders, &calls) {
                dialers.notify(hello.node, event);
            }
        };
        let serving = threads::with_signals_blocked(|| listener.serve_with(descriptors::handshake_limits(), welcome))?;
        self.listener = Some(serving);
        Ok(())
    }
}

/// Binds this node's listen address. If a host name resolves to several addresses, uses the first that is local.
pub(super) fn listen(
    config: &Config,
    transport: Option<&dyn Transport>,
    dns_timeout: Duration,
) -> io::Result<Listener> {
    let bind = |at| match transport {
        Some(transport) => Listener::over(transport, at),
        None => Listener::bind(at),
    };
    let address = config.listen_address();
    let bound = hosts::resolve(address, dns_timeout).and_then(|found| {
        let mut failure = None;
        for at in found.into_iter().filter(|at| config.allows(*at)) {
            match bind(at) {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                    failure.get_or_insert(error);
                }
                bound => {
                    if at.ip().is_loopback() && !hosts::is_loopback(address) {
                        // Many systems map their own host name to loopback in /etc/hosts.
                        let address = hosts::show(address);
                        tracing::warn!(address, %at, "this node's host name resolves to loopback: set `listen` so that other hosts can connect");
                    }
                    return bound;
                }
            }
        }
        Err(failure.unwrap_or_else(|| hosts::plaintext(address)))
    });
    bound.map_err(|error| {
        let kind = error.kind();
        let may_be_remote = hosts::is_name(address) || kind == io::ErrorKind::AddrNotAvailable;
        if config.listen.is_some() || !may_be_remote {
            return error;
        }
        // The address may be valid for the other nodes, for example behind NAT.
        let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
        io::Error::new(
            kind,
            format!("{error}. If peers dial an address that is not local to this host, set `listen = \"{any}\"`"),
        )
    })
}

//! One thread's connections, the requests in flight on them, and the route to each replica that the thread uses.
//!
//! Invariants: every request ends exactly once, with a response or with the loss of its connection; a route always
//! names an open connection.

use std::time::Duration;

use rustc_hash::FxHashMap;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use smallvec::SmallVec;
use synod::client::protocol::ReplyV1;
use synod::client::{Connector, PolledClient};
use synod::clock::now_ns;

use super::discovery::{Discovery, Endpoint, Found, Survey, Wanted};
use crate::account::Reason;

/// A connection with this many unsent bytes takes no more requests.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// After this long without a response, the leaders may have changed although the connection is open. The engine's clients
/// wait as long before they ask the other nodes.
const SUSPECT_AFTER_NS: u64 = 500_000_000;
/// After this long without a response, a connection is closed.
const RESPONSE_TIMEOUT_NS: u64 = 30_000_000_000;
/// The longest sleep, which is also the delay in noticing a request to stop.
const SLEEP_MAX: Duration = Duration::from_millis(20);
const SLEEP_MAX_WHILE_SEARCHING: Duration = Duration::from_millis(1);

/// A connection, and the caller's data for each of its requests in flight.
pub(super) struct Link<T> {
    endpoint: Endpoint,
    client: PolledClient,
    in_flight: FxHashMap<u64, T>,
    next_id: u64,
    /// The last time at which a response arrived, or none was expected.
    responsive_ns: u64,
    /// Why the connection is to be closed.
    broken: Option<Reason>,
}

impl<T> Link<T> {
    /// Registers a request. Returns the connection to queue it on, and its id.
    pub(super) fn begin(&mut self, request: T) -> (&mut PolledClient, u64) {
        self.next_id += 1;
        self.in_flight.insert(self.next_id, request);
        (&mut self.client, self.next_id)
    }

    pub(super) fn is_full(&self) -> bool {
        QUEUED_BYTES_MAX <= self.client.queued_bytes()
    }

    fn silent_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.responsive_ns)
    }
}

/// A request that has ended.
pub(super) struct Ended<T> {
    pub(super) request: T,
    pub(super) from: Endpoint,
    /// An error if the connection was closed first.
    pub(super) response: Result<ReplyV1, Reason>,
}

/// A thread's connections. A *target* is a position in the list of wanted replicas.
pub(super) struct Links<T> {
    links: Vec<Link<T>>,
    /// By target: the position in `links`.
    routes: Vec<Option<usize>>,
    lacks_routes: bool,
    discovery: Discovery,
}

impl<T> Links<T> {
    pub(super) fn new(cluster: &Connector, wanted: Wanted, survey: &Survey) -> Self {
        let found = Found::new(cluster, survey, &wanted, &[].into());
        let routes = vec![None; wanted.replicas.len()];
        let discovery = Discovery::start(cluster.clone(), wanted);
        let mut links = Self { links: Vec::new(), routes, lacks_routes: true, discovery };
        links.adopt(found);
        links
    }

    /// The connection to a target, if it has a route.
    pub(super) fn route(&mut self, target: usize) -> Option<&mut Link<T>> {
        Some(&mut self.links[self.routes[target]?])
    }

    /// Searches for a target again, unless it has already moved: a late rejection says nothing about the new route.
    pub(super) fn reroute(&mut self, target: usize, from: Endpoint) {
        if self.route(target).is_some_and(|link| link.endpoint == from) {
            (self.routes[target], self.lacks_routes) = (None, true);
        }
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = &T> {
        self.links.iter().flat_map(|link| link.in_flight.values())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.links.iter().all(|link| link.in_flight.is_empty())
    }

    /// Sends the queued requests, waits for responses for at most `sleep`, and adds the ended requests to `ended`.
    /// Returns whether targets can take requests that could not before.
    pub(super) fn exchange(&mut self, mut sleep: Duration, ended: &mut Vec<Ended<T>>) -> bool {
        let mut has_room = false;
        for link in self.links.iter_mut().filter(|link| link.client.has_unsent()) {
            let was_full = link.is_full();
            if link.client.flush().is_err() {
                link.broken = Some(Reason::ConnectionLost);
            }
            has_room |= was_full && !link.is_full();
        }
        if has_room {
            sleep = Duration::ZERO;
        }
        let events = self.wait(sleep);
        let now_ns = now_ns();
        for (link, events) in self.links.iter_mut().zip(events) {
            if !events.difference(PollFlags::OUT).is_empty() {
                let received = link.client.receive(|id, response| {
                    let (from, response) = (link.endpoint, Ok(response));
                    ended.extend(link.in_flight.remove(&id).map(|request| Ended { request, from, response }));
                });
                if let Err(error) = received {
                    tracing::info!(%error, "a connection is lost");
                    link.broken = Some(Reason::ConnectionLost);
                }
                link.responsive_ns = now_ns;
            } else if link.in_flight.is_empty() {
                link.responsive_ns = now_ns;
            }
            if RESPONSE_TIMEOUT_NS < link.silent_ns(now_ns) {
                link.broken = Some(Reason::NoResponse);
            }
        }
        if let Some(found) = self.discovery.result() {
            self.adopt(found);
            has_room = true;
        }
        self.close_broken(ended);
        let is_suspect = |link: &Link<T>| SUSPECT_AFTER_NS < link.silent_ns(now_ns);
        if !self.discovery.is_searching() && (self.lacks_routes || self.links.iter().any(is_suspect)) {
            self.discovery.search(self.links.iter().map(|link| link.endpoint).collect());
        }
        has_room
    }

    fn wait(&self, sleep: Duration) -> SmallVec<PollFlags, 16> {
        let flags =
            |link: &Link<T>| if link.client.has_unsent() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        let mut fds: SmallVec<_, 16> = self.links.iter().map(|link| PollFd::new(&link.client, flags(link))).collect();
        let sleep = sleep.min(if self.discovery.is_searching() { SLEEP_MAX_WHILE_SEARCHING } else { SLEEP_MAX });
        // A signal ends the wait early, with no events.
        let _ = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: sleep.subsec_nanos().into() }));
        fds.iter().map(PollFd::revents).collect()
    }

    fn adopt(&mut self, found: Found) {
        let now_ns = now_ns();
        self.links.extend(found.connections.into_iter().map(|(endpoint, client)| Link {
            endpoint,
            client,
            in_flight: FxHashMap::default(),
            next_id: 0,
            responsive_ns: now_ns,
            broken: None,
        }));
        for (route, endpoint) in self.routes.iter_mut().zip(found.endpoints) {
            let Some(new) = self.links.iter().position(|link| Some(link.endpoint) == endpoint) else { continue };
            match *route {
                None => *route = Some(new),
                // The old node hangs. Its requests must end first, or later entries could overtake them.
                Some(old) if old != new && SUSPECT_AFTER_NS < self.links[old].silent_ns(now_ns) => {
                    self.links[old].broken = Some(Reason::NoResponse);
                }
                Some(_) => {}
            }
        }
        self.lacks_routes = self.routes.contains(&None);
    }

    fn close_broken(&mut self, ended: &mut Vec<Ended<T>>) {
        while let Some((broken, reason)) = self.links.iter().enumerate().find_map(|(at, link)| Some((at, link.broken?)))
        {
            let Link { in_flight, endpoint: from, .. } = self.links.remove(broken);
            ended.extend(in_flight.into_values().map(|request| Ended { request, from, response: Err(reason) }));
            for route in &mut self.routes {
                *route = route.filter(|link| *link != broken).map(|link| link - usize::from(broken < link));
            }
            self.lacks_routes = self.routes.contains(&None);
        }
    }

    /// Closes all connections, which ends their requests.
    pub(super) fn close(&mut self, ended: &mut Vec<Ended<T>>) {
        for link in &mut self.links {
            link.broken = Some(Reason::NoResponse);
        }
        self.close_broken(ended);
    }
}

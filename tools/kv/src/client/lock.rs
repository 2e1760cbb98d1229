//! The lock client: acquires a lock, renews its lease, and detects when the lease can no longer be trusted.

use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redis::cluster::ClusterClient;
use redis::{RedisError, RedisResult};

use super::Endpoint;
use super::route::Route;
use crate::cluster::random;
use crate::store::locks::usable_ms;

/// The maximum request timeout. A short lease uses a shorter timeout, to leave time to try other nodes.
const TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a waiter polls its queue position.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a lock could not be acquired.
#[derive(Debug, thiserror::Error)]
#[error("cannot acquire the lock: {0}")]
pub struct LockError(String);

impl From<RedisError> for LockError {
    fn from(error: RedisError) -> Self {
        Self(error.to_string())
    }
}

impl From<super::Error> for LockError {
    fn from(error: super::Error) -> Self {
        Self(error.to_string())
    }
}

/// A client for the store's distributed locks.
pub struct LockClient {
    nodes: Vec<Endpoint>,
}

impl LockClient {
    /// Creates a client for the store at these addresses. One reachable node is enough.
    ///
    /// # Errors
    /// If `nodes` is empty.
    pub fn new(nodes: &[SocketAddr]) -> Result<Self, LockError> {
        let nodes = nodes.iter().map(|address| address.to_string().parse()).collect::<Result<Vec<_>, _>>();
        Self::with_endpoints(&nodes?)
    }

    /// Like [`new`](Self::new), with authentication or TLS. All endpoints must have the same user and certificates.
    ///
    /// # Errors
    /// If `nodes` is empty.
    pub fn with_endpoints(nodes: &[Endpoint]) -> Result<Self, LockError> {
        if nodes.is_empty() {
            return Err(LockError("no node address was given".into()));
        }
        Ok(Self { nodes: nodes.to_vec() })
    }

    /// Acquires a lock, waiting in FIFO order. Returns `None` if `timeout` expires first.
    ///
    /// The lock is held until the result is dropped. If this process dies or is partitioned, the lock is released when
    /// the `lease` expires, which must be between 100 ms and a day.
    ///
    /// # Errors
    /// If no node responds within `timeout`, or `lease` is out of range.
    pub fn lock(&self, name: &str, lease: Duration, timeout: Duration) -> Result<Option<HeldLock>, LockError> {
        self.lock_while(name, lease, |waited| waited < timeout)
    }

    /// Like [`lock`](Self::lock), but waits while `keep_waiting`, called with the elapsed time, returns true.
    ///
    /// # Errors
    /// As for [`lock`](Self::lock).
    pub fn lock_while(
        &self,
        name: &str,
        lease: Duration,
        mut keep_waiting: impl FnMut(Duration) -> bool,
    ) -> Result<Option<HeldLock>, LockError> {
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        let request_timeout = (lease / 20).clamp(Duration::from_millis(100), TIMEOUT_MAX);
        let mut cluster = ClusterClient::builder(self.nodes.iter().map(|node| node.info().clone()));
        if let Some(certificates) = self.nodes[0].certificates()? {
            cluster = cluster.certs(certificates);
        }
        let cluster =
            cluster.connection_timeout(request_timeout).response_timeout(request_timeout).retries(1).build()?;
        let owner = format!("{:016x}{:016x}", random(), random());
        let route = Route::new(cluster, self.nodes.clone(), request_timeout);
        let mut claimant = Claimant { route, name: name.into(), owner, lease_ms };
        let begin = synod::clock::uptime();
        let waits = keep_waiting(Duration::ZERO);
        loop {
            let sent = synod::clock::uptime();
            match claimant.take(waits) {
                // A slow response would leave too little of the lease, so renew it first.
                Ok((token, 0)) if synod::clock::uptime() - sent < lease / 3 => {
                    return Ok(Some(HeldLock::keep(claimant, token, sent)));
                }
                Ok((_, 0)) => {}
                Ok((_, position)) if position < 0 => return Ok(None),
                Ok(_) => {
                    // A waiter keeps its queue position only while it renews its lease.
                    while synod::clock::uptime() - sent < lease / 3
                        && keep_waiting(synod::clock::uptime() - begin)
                        && claimant.position().unwrap_or(0) > 0
                    {
                        thread::sleep(POLL_INTERVAL);
                    }
                }
                Err(error) => {
                    let is_final = matches!(error.code(), Some("ERR" | "NOPERM"))
                        || !(keep_waiting(synod::clock::uptime() - begin) || claimant.route.has_alternative());
                    if is_final {
                        claimant.leave();
                    }
                    // The cluster client does not report why it cannot connect, so check the credentials.
                    for node in &self.nodes {
                        node.check_login(request_timeout)?;
                    }
                    if is_final {
                        let nodes = Vec::from_iter(self.nodes.iter().map(Endpoint::to_string)).join(", ");
                        return Err(LockError(format!("{error} (store at {nodes})")));
                    }
                    thread::sleep(RETRY_DELAY);
                    continue;
                }
            }
            if !keep_waiting(synod::clock::uptime() - begin) {
                claimant.leave();
                return Ok(None);
            }
        }
    }
}

/// One owner's requests for a lock, as its holder or as a waiter.
struct Claimant {
    route: Route,
    name: String,
    owner: String,
    lease_ms: u64,
}

impl Claimant {
    fn send<T: redis::FromRedisValue>(&mut self, command: &str, more: &[&str]) -> RedisResult<T> {
        self.route.query(redis::cmd(command).arg(&self.name).arg(&self.owner).arg(more))
    }

    /// Sends `LOCK.TAKE`. Returns the token, and the queue position: 0 for the holder, -1 if not queued.
    fn take(&mut self, waits: bool) -> RedisResult<(u64, i64)> {
        let lease_ms = self.lease_ms.to_string();
        let more = [&lease_ms[..], "nowait"];
        self.send("lock.take", if waits { &more[..1] } else { &more })
    }

    fn position(&mut self) -> RedisResult<i64> {
        self.send("lock.place", &[])
    }

    /// Best effort: if the request is lost, the lease expires.
    fn leave(&mut self) {
        let _: RedisResult<i64> = self.send("lock.leave", &[]);
    }
}

struct State {
    /// Until this uptime, no other client can hold the lock.
    until: Duration,
    is_lost: bool,
    is_released: bool,
}

type Shared = Arc<(Mutex<State>, Condvar)>;

fn state(shared: &Shared) -> MutexGuard<'_, State> {
    shared.0.lock().expect("no holder panics")
}

/// A guard for a held lock, whose lease a background thread renews. Dropping it releases the lock.
pub struct HeldLock {
    token: u64,
    shared: Shared,
    thread: Option<JoinHandle<()>>,
}

impl HeldLock {
    fn keep(mut claimant: Claimant, token: u64, sent: Duration) -> Self {
        let usable = Duration::from_millis(usable_ms(claimant.lease_ms));
        let begun = State { until: sent + usable, is_lost: false, is_released: false };
        let shared: Shared = Arc::new((Mutex::new(begun), Condvar::new()));
        let for_thread = Arc::clone(&shared);
        let renew = move || {
            let mut pause = usable / 3;
            loop {
                let (state_now, _) = for_thread
                    .1
                    .wait_timeout_while(state(&for_thread), pause, |state| !state.is_released)
                    .expect("no holder panics");
                if state_now.is_released || state_now.is_lost {
                    drop(state_now);
                    return claimant.leave();
                }
                drop(state_now);
                let sent = synod::clock::uptime();
                let result = claimant.take(false);
                let mut state = state(&for_thread);
                match result {
                    Ok((same, 0)) if same == token && sent < state.until => state.until = sent + usable,
                    // The lease expired, and another client may have acquired the lock.
                    Ok(_) => state.is_lost = true,
                    Err(_) => state.is_lost |= synod::clock::uptime() >= state.until,
                }
                pause = if result.is_ok() { usable / 3 } else { RETRY_DELAY.min(usable / 10) };
                for_thread.1.notify_all();
            }
        };
        let thread = thread::Builder::new().name("synod-lock".into()).spawn(renew).ok();
        Self { token, shared, thread }
    }

    /// The fencing token, greater than any earlier holder's. Pass it to the protected resource: if that rejects tokens
    /// below the highest it has seen, a holder that has unknowingly lost the lock is harmless.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether the lease is still valid, so that no other client can hold the lock now.
    pub fn is_held(&self) -> bool {
        let state = state(&self.shared);
        !state.is_lost && synod::clock::uptime() < state.until
    }

    /// Waits up to `limit` for the lock to be lost, and returns whether it is. The lock counts as lost a tenth of the
    /// lease before another client can acquire it.
    pub fn wait_until_lost(&self, limit: Duration) -> bool {
        let end = synod::clock::uptime() + limit;
        let mut state = state(&self.shared);
        loop {
            let now = synod::clock::uptime();
            if state.is_lost || now >= state.until {
                return true;
            }
            if now >= end {
                return false;
            }
            let pause = end.min(state.until) - now;
            state = self.shared.1.wait_timeout(state, pause).expect("no holder panics").0;
        }
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        state(&self.shared).is_released = true;
        self.shared.1.notify_all();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

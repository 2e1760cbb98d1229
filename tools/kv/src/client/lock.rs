//! The client's side of a lock: it takes it, keeps the lease going, and knows when it can no longer rely on it.

use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redis::cluster::{ClusterClient, ClusterConnection};
use redis::{RedisError, RedisResult};

use super::Endpoint;
use crate::cluster::random;
use crate::store::locks::usable_ms;

/// The most that a node may take to answer. With a short lease it is less: others must be asked in time.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long to wait before a failed request is sent again.
const PAUSE: Duration = Duration::from_millis(100);
/// How often somebody who waits looks whether it is its turn.
const LOOK: Duration = Duration::from_millis(20);

/// Why a lock cannot be taken.
#[derive(Debug, thiserror::Error)]
#[error("the store does not give the lock: {0}")]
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

/// Takes locks of a store.
pub struct LockClient {
    nodes: Vec<Endpoint>,
}

impl LockClient {
    /// A client for the store that these nodes serve; one of them is enough if it can be reached.
    ///
    /// # Errors
    /// If there is no node.
    pub fn new(nodes: &[SocketAddr]) -> Result<Self, LockError> {
        let nodes = nodes.iter().map(|address| address.to_string().parse()).collect::<Result<Vec<_>, _>>();
        Self::with_endpoints(&nodes?)
    }

    /// Like [`new`](Self::new), for a store with passwords or TLS. All must have the same user and certificates.
    ///
    /// # Errors
    /// If there is no node.
    pub fn with_endpoints(nodes: &[Endpoint]) -> Result<Self, LockError> {
        if nodes.is_empty() {
            return Err(LockError("no node of it is named".into()));
        }
        Ok(Self { nodes: nodes.to_vec() })
    }

    /// Takes a lock, or waits for it. Who comes first gets it first. `None` if it was not to be had in this time.
    ///
    /// The lock is kept until the result is dropped. If this process ends or is cut off, others get it once the lease is over: from
    /// 100 ms to a day.
    ///
    /// # Errors
    /// If no node answers in this time, or the lease is too short or too long.
    pub fn lock(&self, name: &str, lease: Duration, patience: Duration) -> Result<Option<HeldLock>, LockError> {
        self.lock_while(name, lease, |waited| waited < patience)
    }

    /// Like [`lock`](Self::lock), but waits while `goes_on` says so. It is told for how long it has waited.
    ///
    /// # Errors
    /// As for [`lock`](Self::lock).
    pub fn lock_while(
        &self,
        name: &str,
        lease: Duration,
        mut goes_on: impl FnMut(Duration) -> bool,
    ) -> Result<Option<HeldLock>, LockError> {
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        let answer = (lease / 20).clamp(Duration::from_millis(100), ANSWER_MAX);
        let mut cluster = ClusterClient::builder(self.nodes.iter().map(|node| node.info().clone()));
        if let Some(certificates) = self.nodes[0].certificates()? {
            cluster = cluster.certs(certificates);
        }
        let cluster = cluster.connection_timeout(answer).response_timeout(answer).retries(1).build()?;
        let owner = format!("{:016x}{:016x}", random(), random());
        let mut turn = Turn { cluster, connection: None, name: name.into(), owner, lease_ms };
        let (begin, waits) = (synod::uptime(), goes_on(Duration::ZERO));
        loop {
            let sent = synod::uptime();
            match turn.take(waits) {
                // After a late answer little would be left of the lease.
                Ok((token, 0)) if synod::uptime() - sent < lease / 3 => {
                    return Ok(Some(HeldLock::keep(turn, token, sent)));
                }
                Ok((_, 0)) => {}
                Ok((_, before)) if before < 0 => return Ok(None),
                Ok(_) => {
                    // It keeps its place for as long as it asks once within the lease.
                    while synod::uptime() - sent < lease / 3
                        && goes_on(synod::uptime() - begin)
                        && turn.place().unwrap_or(0) > 0
                    {
                        thread::sleep(LOOK);
                    }
                }
                Err(error) if matches!(error.code(), Some("ERR" | "NOPERM")) || !goes_on(synod::uptime() - begin) => {
                    turn.leave();
                    return Err(error.into());
                }
                Err(_) => {
                    // The cluster's client does not say why it has no connection.
                    self.nodes.iter().try_for_each(|node| node.check_login(answer))?;
                    thread::sleep(PAUSE);
                    continue;
                }
            }
            if !goes_on(synod::uptime() - begin) {
                turn.leave();
                return Ok(None);
            }
        }
    }
}

/// Somebody who holds a lock or waits for it.
struct Turn {
    cluster: ClusterClient,
    connection: Option<ClusterConnection>,
    name: String,
    owner: String,
    lease_ms: u64,
}

impl Turn {
    fn ask<T: redis::FromRedisValue>(&mut self, command: &str, more: &[&str]) -> RedisResult<T> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.cluster.get_connection()?,
        };
        let told = redis::cmd(command).arg(&self.name).arg(&self.owner).arg(more).query(&mut connection);
        // After an error a new connection finds out anew who leads.
        self.connection = told.is_ok().then_some(connection);
        told
    }

    /// The token, and how many are before this one; -1 if it does not wait.
    fn take(&mut self, waits: bool) -> RedisResult<(u64, i64)> {
        let lease_ms = self.lease_ms.to_string();
        let more = [&lease_ms[..], "nowait"];
        self.ask("lock.take", if waits { &more[..1] } else { &more })
    }

    fn place(&mut self) -> RedisResult<i64> {
        self.ask("lock.place", &[])
    }

    /// If nobody hears it, the lease ends by itself.
    fn leave(&mut self) {
        let _: RedisResult<i64> = self.ask("lock.leave", &[]);
    }
}

struct State {
    /// Until then nobody else can have the lock.
    until: Duration,
    is_lost: bool,
    is_released: bool,
}

type Shared = Arc<(Mutex<State>, Condvar)>;

fn state(shared: &Shared) -> MutexGuard<'_, State> {
    shared.0.lock().expect("nobody panics with it")
}

/// A lock that is held, as long as its lease can be kept going. Dropping it gives it to the next one.
pub struct HeldLock {
    token: u64,
    shared: Shared,
    thread: Option<JoinHandle<()>>,
}

impl HeldLock {
    fn keep(mut turn: Turn, token: u64, sent: Duration) -> Self {
        let usable = Duration::from_millis(usable_ms(turn.lease_ms));
        let begun = State { until: sent + usable, is_lost: false, is_released: false };
        let shared: Shared = Arc::new((Mutex::new(begun), Condvar::new()));
        let of_thread = Arc::clone(&shared);
        let renew = move || {
            let mut pause = usable / 3;
            loop {
                let (state_now, _) = of_thread
                    .1
                    .wait_timeout_while(state(&of_thread), pause, |state| !state.is_released)
                    .expect("nobody panics with it");
                if state_now.is_released || state_now.is_lost {
                    drop(state_now);
                    return turn.leave();
                }
                drop(state_now);
                let sent = synod::uptime();
                let told = turn.take(false);
                let mut state = state(&of_thread);
                match told {
                    Ok((same, 0)) if same == token && sent < state.until => state.until = sent + usable,
                    // The store has given it to others meanwhile.
                    Ok(_) => state.is_lost = true,
                    Err(_) => state.is_lost |= synod::uptime() >= state.until,
                }
                pause = if told.is_ok() { usable / 3 } else { PAUSE.min(usable / 10) };
                of_thread.1.notify_all();
            }
        };
        let thread = thread::Builder::new().name("synod-lock".into()).spawn(renew).ok();
        Self { token, shared, thread }
    }

    /// A number that is greater than that of everybody who has held this lock before. Give it to the resource that the lock
    /// protects: if that refuses smaller ones than it has seen, a holder that has lost the lock without knowing does no harm.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether nobody else can have the lock now.
    pub fn is_held(&self) -> bool {
        let state = state(&self.shared);
        !state.is_lost && synod::uptime() < state.until
    }

    /// Waits until the lock is lost, for at most this long; whether it is. That is a tenth of the lease before others can have it.
    pub fn wait_until_lost(&self, limit: Duration) -> bool {
        let end = synod::uptime() + limit;
        let mut state = state(&self.shared);
        loop {
            let now = synod::uptime();
            if state.is_lost || now >= state.until {
                return true;
            }
            if now >= end {
                return false;
            }
            let pause = end.min(state.until) - now;
            state = self.shared.1.wait_timeout(state, pause).expect("nobody panics with it").0;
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

//! State shared by all connections, and the thread that reloads files and reports metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use synod::monitoring::Report;

use super::Settings;
use super::files::Watched;
use super::tls::Credentials;
use super::users::{Login, Users};
use crate::cluster::Cluster;
use crate::script::cache::Scripts;

const WATCH_PERIOD: Duration = Duration::from_millis(500);
/// Delays the reply to a wrong password, to slow down guessing.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(100);

/// A count of live [`GaugeGuard`]s.
#[derive(Default)]
pub(super) struct Gauge(Arc<AtomicUsize>);

/// Decrements its gauge on drop.
pub(super) struct GaugeGuard(Arc<AtomicUsize>);

impl Gauge {
    pub(super) fn count(&self) -> GaugeGuard {
        self.0.fetch_add(1, Ordering::SeqCst);
        GaugeGuard(Arc::clone(&self.0))
    }

    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[derive(Default)]
pub(super) struct Stats {
    pub(super) clients: Gauge,
    pub(super) blocked: Gauge,
    pub(super) subscribers: Gauge,
    /// Connections with commands in progress.
    pub(super) busy: Gauge,
    pub(super) connections: AtomicU64,
    pub(super) commands: AtomicU64,
    pub(super) refused_logins: AtomicU64,
    /// Clients disconnected for exceeding an output buffer limit.
    pub(super) overflows: AtomicU64,
}

pub(super) struct Service {
    pub(super) cluster: Arc<Cluster>,
    pub(super) settings: Settings,
    pub(super) since: Instant,
    pub(super) stats: Stats,
    pub(super) scripts: Scripts,
    /// The total size of the replies queued for all clients.
    pub(super) unsent_bytes: AtomicUsize,
    pub(super) tls: Option<Watched<Credentials>>,
    users: Option<Watched<Users>>,
    /// Incremented whenever the users file changes.
    users_version: AtomicU64,
    /// Serializes slow password hashes, so that a flood of guesses occupies at most one core.
    hashing: tokio::sync::Mutex<()>,
}

impl Service {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        settings: Settings,
        users: Option<Watched<Users>>,
        tls: Option<Watched<Credentials>>,
    ) -> Self {
        Self {
            cluster,
            settings,
            since: Instant::now(),
            stats: Stats::default(),
            scripts: Scripts::default(),
            unsent_bytes: 0.into(),
            tls,
            users,
            users_version: 0.into(),
            hashing: tokio::sync::Mutex::new(()),
        }
    }

    /// Marks a connection as busy. `None` during shutdown, when no new command may start.
    pub(super) fn busy(&self) -> Option<GaugeGuard> {
        // Count before the check: a shutdown sets its flag first, and then waits for the counted connections.
        let guard = self.stats.busy.count();
        if self.cluster.is_stopping() { None } else { Some(guard) }
    }

    pub(super) fn has_users(&self) -> bool {
        self.users.is_some()
    }

    pub(super) fn users_version(&self) -> u64 {
        self.users_version.load(Ordering::Acquire)
    }

    /// Looks a login up again after the users file has changed. `None` if it was removed.
    pub(super) fn renew(&self, login: &Login) -> Option<Arc<Login>> {
        self.users.as_ref()?.get().successor(login)
    }

    pub(super) async fn log_in(&self, name: &[u8], password: &[u8]) -> Option<Arc<Login>> {
        let mut logins = self.users.as_ref()?.get().logins(name).to_vec();
        logins.sort_by_key(|login| login.is_slow());
        for login in logins {
            let _turn = if login.is_slow() { Some(self.hashing.lock().await) } else { None };
            let is_right = if login.is_slow() {
                let login = Arc::clone(&login);
                let password = password.to_vec();
                self.cluster.runtime.blocking(move || login.accepts(&password)).await
            } else {
                login.accepts(password)
            };
            if is_right {
                return Some(login);
            }
        }
        self.stats.refused_logins.fetch_add(1, Ordering::Relaxed);
        self.cluster.runtime.sleep(WRONG_PASSWORD_DELAY).await;
        None
    }

    pub(super) fn watch(&self) {
        let mut logged = Vec::new();
        while !self.cluster.is_stopping() {
            let users = self.users.as_ref().map(Watched::reload);
            if matches!(users, Some(Ok(true))) {
                self.users_version.fetch_add(1, Ordering::Release);
            }
            let errors = users.into_iter().chain(self.tls.as_ref().map(Watched::reload)).filter_map(Result::err);
            let explain =
                |error| format!("{error}. The store still uses the file's earlier contents, but would fail to restart");
            let problems: Vec<String> = errors.map(explain).collect();
            for problem in problems.iter().filter(|problem| !logged.contains(*problem)) {
                tracing::warn!("{problem}");
            }
            self.cluster
                .handle
                .report("synod-kv", problems.iter().fold(self.report(problems.is_empty()), Report::problem));
            logged = problems;
            thread::park_timeout(WATCH_PERIOD);
        }
    }

    fn report(&self, are_files_ok: bool) -> Report {
        let usage = self.cluster.topology.usage();
        let stats = &self.stats;
        let gauges = [
            ("synod_kv_keys", "Keys in this node's replicas.", usage.keys),
            ("synod_kv_expiring_keys", "Keys in this node's replicas that have a TTL.", usage.expiring),
            ("synod_kv_memory_bytes", "Memory used by this node's keys.", usage.bytes),
            ("synod_kv_memory_limit_bytes", "Memory limit, at which writes are rejected.", usage.bytes_max),
            ("synod_kv_clients", "Connected clients.", stats.clients.get()),
            ("synod_kv_blocked_clients", "Clients waiting in a blocking pop.", stats.blocked.get()),
            ("synod_kv_subscribers", "Clients that have subscribed to channels.", stats.subscribers.get()),
            ("synod_kv_unsent_bytes", "Size of unsent replies.", self.unsent_bytes.load(Ordering::Relaxed)),
            ("synod_kv_files_ok", "Whether the users file and the TLS files are valid.", are_files_ok.into()),
        ];
        let counters = [
            ("synod_kv_commands", "Client commands processed.", &stats.commands),
            ("synod_kv_refused_logins", "Logins rejected for a wrong user name or password.", &stats.refused_logins),
            ("synod_kv_overflowed_clients", "Clients disconnected for not reading replies.", &stats.overflows),
        ];
        let report = gauges
            .into_iter()
            .fold(Report::default(), |report, (name, help, value)| report.gauge(name, help, value as f64));
        let mut report = counters
            .into_iter()
            .fold(report, |report, (name, help, value)| report.counter(name, help, value.load(Ordering::Relaxed)));
        if self.tls.as_ref().is_some_and(|tls| tls.get().has_expired()) {
            report = report.unready("the certificate of the store's client port has expired: renew it");
        }
        match usage.is_full {
            true if usage.bytes < usage.bytes_max => report.problem(
                "the disk has no room for the store's next checkpoint, so it rejects new data: delete keys, or free \
                 disk space",
            ),
            true => report
                .problem("the store's memory is full, so it rejects new data: delete keys, or raise `--memory-mib`"),
            false => report,
        }
    }
}

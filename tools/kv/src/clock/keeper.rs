//! Reads the other nodes' clocks at their ports for clients, sets the server's [`Clock`](super::Clock), and says what is wrong.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use redis::{Connection, RedisResult};
use synod::monitoring::Report;
use synod::{GroupId, NodeId, time_text};

use super::vote::{TOLERANCE_US, Vote};
use super::{AHEAD_MS_MAX, monotonic_us, own_offset_us, system_us};
use crate::machine::FORMAT_VERSION;
use crate::reply::Reply;
use crate::server::Shared;

/// The command by which nodes ask each other. The reply is the node's own clock in microseconds, and its [`FORMAT_VERSION`].
pub(crate) const NAME: &str = "synod.clock";
/// How often clocks are read, and how often until the server has a time.
const PERIOD: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_millis(50);
/// A slower response says too little about the time.
const TIMEOUT: Duration = Duration::from_secs(1);
/// For how long a reading counts.
const READING_AGE_MAX: Duration = Duration::from_secs(2);
/// For how long a majority of clocks may be missing although groups have leaders, before the server goes on without and says so.
const GRACE: Duration = Duration::from_secs(3);

pub(crate) fn reply() -> Reply {
    Reply::List(vec![Reply::Whole(system_us() as i64), Reply::Whole(FORMAT_VERSION.into())])
}

#[derive(Clone, Copy)]
struct Reading {
    offset_us: i64,
    format: u32,
    taken: Instant,
}

#[derive(Default)]
pub(crate) struct Keeper(Mutex<State>);

#[derive(Default)]
struct State {
    readings: BTreeMap<NodeId, Reading>,
    vote: Vote,
    is_agreed: bool,
    /// Since when there is a leader, but no majority of clocks.
    unconfirmed_since: Option<Instant>,
    /// The group whose time is latest, and that time.
    foremost: (GroupId, u64),
    /// The kinds of problems that were last logged.
    logged: [bool; 3],
}

/// Starts the threads, which end with the server. A frozen node holds up only its own.
pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<()> {
    shared.keeper.review(shared);
    let builder = || thread::Builder::new().name("synod-kv-clock".into());
    for (node, address) in peers(shared) {
        let shared = Arc::clone(shared);
        builder().spawn(move || read_clock(&shared, node, address))?;
    }
    let shared = Arc::clone(shared);
    builder().spawn(move || {
        while !shared.is_stopping() {
            shared.keeper.review(&shared);
            thread::sleep(if shared.clock.is_ready() { PERIOD / 2 } else { RETRY });
        }
    })?;
    Ok(())
}

fn peers(shared: &Shared) -> impl Iterator<Item = (NodeId, SocketAddr)> {
    let all = shared.settings.nodes.iter().map(|(node, address)| (*node, *address));
    all.filter(|(node, _)| *node != shared.handle.node())
}

fn read_clock(shared: &Shared, node: NodeId, address: SocketAddr) {
    let mut connection = None;
    while !shared.is_stopping() {
        let asked = connection.take().map_or_else(|| connect(address), Ok).and_then(|mut of| Ok((ask(&mut of)?, of)));
        if let Ok((reading, open)) = asked {
            connection = Some(open);
            if reading.taken.elapsed() < TIMEOUT {
                shared.keeper.state().readings.insert(node, reading);
                shared.keeper.review(shared);
            }
        } else {
            // It may come back with another clock, or another release.
            shared.keeper.state().readings.remove(&node);
        }
        thread::sleep(if connection.is_some() || shared.clock.is_ready() { PERIOD } else { RETRY });
    }
}

fn connect(address: SocketAddr) -> RedisResult<Connection> {
    let connection = redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

fn ask(connection: &mut Connection) -> RedisResult<Reading> {
    let (taken, before) = (Instant::now(), monotonic_us());
    let (time_us, format) = match redis::cmd(NAME).query::<(i64, u32)>(connection) {
        // A node of 3b0b169 answers `TIME` by its own clock.
        Err(error) if error.code().is_some() => {
            let (seconds, micros): (i64, i64) = redis::cmd("time").query(connection)?;
            (seconds.saturating_mul(1_000_000).saturating_add(micros), 1)
        }
        answer => answer?,
    };
    Ok(Reading { offset_us: time_us.clamp(0, i64::MAX / 2) - before.midpoint(monotonic_us()), format, taken })
}

impl Keeper {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("nobody panics with it")
    }

    pub(crate) fn is_agreed(&self) -> bool {
        self.state().is_agreed
    }

    /// Whether a node is up and can apply entries of this release's format.
    pub(crate) fn is_current(&self, node: NodeId) -> bool {
        self.state().readings.get(&node).is_some_and(|reading| reading.format >= FORMAT_VERSION)
    }

    pub(crate) fn set_foremost(&self, group: GroupId, now_ms: u64) {
        self.state().foremost = (group, now_ms);
    }

    fn review(&self, shared: &Shared) {
        // This waits for a shard.
        let has_leader = !self.is_agreed() && shared.handle.leader(1).is_some();
        let (state, clock) = (&mut *self.state(), &shared.clock);
        state.readings.retain(|_, reading| reading.taken.elapsed() < READING_AGE_MAX);
        let offsets: Vec<i64> = state.readings.values().map(|reading| reading.offset_us).collect();
        let (own, nodes) = (own_offset_us(), 1 + peers(shared).count());
        let floor = i64::try_from(state.foremost.1).unwrap_or(i64::MAX).saturating_mul(1000) - monotonic_us();
        let verdict = state.vote.take(own, &offsets, nodes, floor);
        clock.offset_us.store(verdict.offset_us, Ordering::Relaxed);
        state.is_agreed = verdict.is_agreed;
        let is_unconfirmed = !verdict.is_agreed && has_leader;
        state.unconfirmed_since = is_unconfirmed.then(|| state.unconfirmed_since.unwrap_or_else(Instant::now));
        let lacks_majority = state.unconfirmed_since.is_some_and(|since| since.elapsed() > GRACE);
        clock.is_ready.fetch_or(verdict.is_agreed || lacks_majority, Ordering::Release);

        let error_us = own - verdict.offset_us;
        let ahead_ms = state.foremost.1.saturating_sub(clock.now_ms());
        let problems = [
            (verdict.is_agreed && error_us.abs() > TOLERANCE_US).then(|| {
                format!("its clock is {} that of most nodes, so the store ignores it: set it right", distance(error_us))
            }),
            lacks_majority.then(|| no_majority(shared, state, own)),
            (clock.is_ready() && ahead_ms > AHEAD_MS_MAX).then(|| group_ahead(shared, state, ahead_ms)),
        ];
        let kinds = problems.each_ref().map(Option::is_some);
        let logged = std::mem::replace(&mut state.logged, kinds);
        for (problem, _) in problems.iter().zip(logged).filter(|(_, is_logged)| !is_logged) {
            problem.iter().for_each(|problem| tracing::warn!(node = shared.handle.node(), "{problem}"));
        }
        if kinds != logged && !kinds.contains(&true) {
            tracing::info!("the store's clocks are right again");
        }
        let (offset, is_ok) = (error_us as f64 / 1e6, f64::from(!kinds.contains(&true)));
        let report = Report::default()
            .gauge("synod_kv_clock_offset_seconds", "This node's clock minus the time that the store goes by.", offset)
            .gauge("synod_kv_clock_ok", "Whether this node's clock, most clocks and the groups' times agree.", is_ok);
        shared.handle.report(NAME, problems.into_iter().flatten().fold(report, Report::problem));
    }
}

fn distance(error_us: i64) -> String {
    let time = time_text(Duration::from_secs((error_us.unsigned_abs() + 500_000) / 1_000_000));
    format!("{time} {}", if error_us > 0 { "ahead of" } else { "behind" })
}

fn no_majority(shared: &Shared, state: &State, own: i64) -> String {
    let of_peer = |(node, address)| match state.readings.get(&node).map(|reading| reading.offset_us - own) {
        None => Some(format!("node {node} does not answer at {address}")),
        Some(error_us) if error_us.abs() <= TOLERANCE_US => None,
        Some(error_us) => Some(format!("the clock of node {node} is {} this one", distance(error_us))),
    };
    let peers: Vec<String> = peers(shared).filter_map(of_peer).collect();
    format!("no majority of the clocks agrees, so keys may expire at the wrong time: {}", peers.join(", "))
}

fn group_ahead(shared: &Shared, state: &State, ahead_ms: u64) -> String {
    let is_missing = |node: &NodeId| state.readings.get(node).is_none_or(|reading| reading.format < FORMAT_VERSION);
    let missing: String =
        peers(shared).map(|of| of.0).filter(is_missing).map(|of| format!(", also node {of}")).collect();
    format!(
        "a wrong clock has left the time of group {} {} ahead, so its keys do not expire; its leader sets the time back once \
         most clocks agree and all nodes are up and run this release{missing}",
        state.foremost.0,
        time_text(Duration::from_secs((ahead_ms + 500) / 1000)),
    )
}

//! Runs a change of nodes: its retries, its threads and its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, mpsc};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::NodeProgress;
use super::steps::{Goal, Step};
use crate::api::error::{Error, ErrorKind};
use crate::api::groups::name_of;
use crate::api::outcome::GroupId;
use crate::client::retry::{Deadline, PAUSE};
use crate::client::{Client, ClientError, lock};
use crate::platform::threads;

/// How many groups change at once.
const WORKERS_MAX: usize = 8;
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// An attempt is short at first, so that its obstacle is reported soon. It grows for slow links and large clusters.
const ATTEMPT_MIN: Duration = Duration::from_secs(2);
const ATTEMPT_MAX: Duration = Duration::from_secs(60);
/// A refusal without a known cause counts after this long: a registration or a command may still be on its way.
const DOUBT: Duration = Duration::from_secs(5);

pub(super) type Attempt<T> = Result<Outcome<T>, ClientError>;

pub(super) enum Outcome<T> {
    Done(T),
    /// The attempt has changed the cluster, and the next one follows at once.
    Changed,
    /// What the cluster has yet to do.
    Waits(String),
    /// Only an operator can remove the obstacle.
    Refused(ErrorKind, String),
}

#[derive(Default)]
struct State {
    groups: usize,
    done: BTreeSet<GroupId>,
    /// By group; `None` is the call as a whole.
    obstacles: BTreeMap<Option<GroupId>, String>,
    /// How many attempts have not ended a step.
    repeats: usize,
}

pub(super) struct Job<'a> {
    deadline: Deadline,
    is_wanted: &'a (dyn Fn() -> bool + Sync),
    has_failed: AtomicBool,
    state: Mutex<State>,
}

impl<'a> Job<'a> {
    pub(super) fn new(timeout: Duration, is_wanted: &'a (dyn Fn() -> bool + Sync)) -> Self {
        Self {
            deadline: Deadline::after(timeout),
            is_wanted,
            has_failed: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// Does `work` on another thread, and reports each change of the progress on this one.
    pub(super) fn run(
        &self,
        report: &mut dyn FnMut(&NodeProgress),
        work: impl FnOnce() -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        thread::scope(|scope| {
            let (is_running, ended) = mpsc::channel::<()>();
            let worker = spawn(scope, move || {
                let _is_running = is_running;
                work()
            })?;
            let mut reported = NodeProgress::default();
            loop {
                let has_ended = ended.recv_timeout(REPORT_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout);
                let progress = self.progress();
                if progress != reported {
                    report(&progress);
                    reported = progress;
                }
                if has_ended {
                    return join(worker);
                }
            }
        })
    }

    fn progress(&self) -> NodeProgress {
        let state = lock(&self.state);
        let obstacle = state.obstacles.values().next().cloned();
        NodeProgress { done: state.done.len(), groups: state.groups.max(state.done.len()), obstacle }
    }

    pub(super) fn set_groups(&self, groups: usize) {
        lock(&self.state).groups = groups;
    }

    /// Runs the steps, some at once. Returns whether any of them was not done at its first attempt.
    pub(super) fn run_steps(&self, client: &Client, goal: Goal, steps: &[Step]) -> Result<bool, Error> {
        let before = lock(&self.state).repeats;
        let next = AtomicUsize::new(0);
        let failure = Mutex::new(None);
        let connector = client.connector();
        let work = || {
            let mut client = connector.client();
            while let Some(step) = steps.get(next.fetch_add(1, Ordering::Relaxed)) {
                if let Err(error) = self.repeat(&mut client, Some(step.group()), |client| step.attempt(client, goal)) {
                    // The first error is the cause of the others.
                    lock(&failure).get_or_insert(error);
                    return self.has_failed.store(true, Ordering::Relaxed);
                }
                if !matches!(step, Step::AwaitCopy(..) | Step::AwaitState(_)) {
                    lock(&self.state).done.insert(step.group());
                }
            }
        };
        thread::scope(|scope| {
            // Fewer threads only take longer.
            let helpers = Vec::from_iter((1..steps.len().min(WORKERS_MAX)).flat_map(|_| spawn(scope, work)));
            work();
            for helper in helpers {
                join(helper);
            }
        });
        match lock(&failure).take() {
            Some(error) => Err(error),
            None => Ok(lock(&self.state).repeats > before),
        }
    }

    /// Repeats a call until it succeeds, is refused, or the time is up.
    pub(super) fn retry<T>(
        &self,
        client: &mut Client,
        mut call: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, Error> {
        self.repeat(client, None, |client| call(client).map(Outcome::Done))
    }

    pub(super) fn repeat<T>(
        &self,
        client: &mut Client,
        group: Option<GroupId>,
        mut attempt: impl FnMut(&mut Client) -> Attempt<T>,
    ) -> Result<T, Error> {
        let about = |text: &dyn ToString| match group {
            Some(group) => format!("{}: {}", name_of(group), text.to_string()),
            None => text.to_string(),
        };
        let mut limit = ATTEMPT_MIN;
        let mut doubted_since = None;
        let mut obstacle = about(&"no node has responded");
        let outcome = loop {
            if !(self.is_wanted)() || self.has_failed.load(Ordering::Relaxed) {
                break Err(Error::new(
                    ErrorKind::Stopping,
                    "this node is stopping, or was removed: repeat the call at another",
                ));
            }
            if self.deadline.has_passed() {
                break Err(Error::new(
                    ErrorKind::Unavailable,
                    format!("the change is not complete in time: {obstacle}"),
                ));
            }
            let call = client.begin_call(limit.min(self.deadline.left()));
            let attempted = attempt(client);
            let has_timed_out = call.has_passed();
            drop(call);
            match attempted {
                Ok(Outcome::Done(value)) => break Ok(value),
                Ok(Outcome::Refused(kind, text)) => break Err(Error::new(kind, about(&text))),
                Ok(Outcome::Changed) => {
                    lock(&self.state).repeats += 1;
                    continue;
                }
                Ok(Outcome::Waits(text)) => {
                    doubted_since = None;
                    obstacle = about(&text);
                }
                Err(error) => {
                    let kind = if error.is_of_other_cluster() { ErrorKind::Denied } else { error.kind() };
                    if !may_pass(kind, &mut doubted_since) {
                        break Err(Error::new(kind, about(&error)));
                    }
                    if has_timed_out {
                        limit = (2 * limit).min(ATTEMPT_MAX);
                    }
                    // The deadline has cut this attempt short, so the one before says more.
                    if !self.deadline.has_passed() || !lock(&self.state).obstacles.contains_key(&group) {
                        obstacle = about(&error);
                    }
                }
            }
            let mut state = lock(&self.state);
            state.repeats += 1;
            state.obstacles.insert(group, obstacle.clone());
            drop(state);
            thread::sleep(PAUSE.min(self.deadline.left()));
        };
        lock(&self.state).obstacles.remove(&group);
        outcome
    }
}

/// Whether a later attempt may succeed after a failure of this kind.
fn may_pass(kind: ErrorKind, doubted_since: &mut Option<Instant>) -> bool {
    match kind {
        ErrorKind::Invalid | ErrorKind::Overloaded | ErrorKind::Denied | ErrorKind::NeedsUpgrade => false,
        ErrorKind::Other | ErrorKind::NotFound => doubted_since.get_or_insert_with(Instant::now).elapsed() < DOUBT,
        _ => {
            *doubted_since = None;
            true
        }
    }
}

fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>, Error> {
    threads::spawn_with("synod-admin", |builder| builder.spawn_scoped(scope, work))
        .map_err(|error| Error::new(ErrorKind::Io, format!("cannot start a thread: {error}")))
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
